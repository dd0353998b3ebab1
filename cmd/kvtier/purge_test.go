package main

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

// Invalid selections and dry runs leave the stored block in place, and a real purge removes it.
func TestPurgeCommands(t *testing.T) {
	socket := startServe(t)
	storeBlock(t, socket)

	runCommands(t, socket, []commandCase{
		{"namespaces", exitOK, "kvtier-test"},
		{"tenants -o json", exitOK, `"blocks": "1"`},
		{"purge --status", exitOK, "nothing has been purged"},
		{"purge", exitUsage, "select what to purge"},
		{"purge --all --tenant default", exitUsage, "cannot be combined"},
		{"purge --tenant= --model kvtier-test --yes", exitUsage, "--tenant must not be empty"},
		{"purge --model other --yes", exitFailed, `nothing matches model "other"`},
		{
			"purge --namespace 0000000000000000000000000000000000000000000000000000000000000000 --yes",
			exitFailed,
			"unknown",
		},
		{"purge --model kvtier-test --dry-run", exitOK, "nothing was purged"},
		{"namespaces -o json", exitOK, `"blocks": "1"`},
		{"purge --model kvtier-test --yes", exitOK, "done"},
		{"namespaces -o json", exitOK, `"blocks": "0"`},
		{"purge --status -o json", exitOK, `"state": "done"`},
	})
}

// A purge fails while a configured disk cannot be erased, and says how to get rid of that disk. It is
// recorded although nothing matches, because that disk may be the only one that knows the model.
func TestPurgeNamesAnOfflineDisk(t *testing.T) {
	socket := startServe(t, "--nvme", "16MiB", "--nvme-dir", "/missing/disk")
	kvtier(t, "purge", "--model", "m", "--yes", "--timeout", "1ms", "--socket", socket)

	testutil.Eventually(t, "the status names the disk and the remedy", func() bool {
		code, _, stderr := kvtier(t, "purge", "--status", "--socket", socket)
		if code == exitOK {
			t.Fatal("purge --status succeeded without the disk")
		}
		return strings.Contains(stderr, "/missing/disk") && strings.Contains(stderr, "nvme-dir")
	})
}

// An object store that cannot be listed may hold the model, so its purge is recorded and stays pending.
func TestPurgeWaitsForTheObjectStore(t *testing.T) {
	socket := startServe(t, "--object-store", "file:///missing/bucket", "--object-store-size", "1GiB")
	kvtier(t, "purge", "--model", "m", "--yes", "--timeout", "1ms", "--socket", socket)

	testutil.Eventually(t, "the status names the directory", func() bool {
		code, _, stderr := kvtier(t, "purge", "--status", "--socket", socket)
		if code == exitOK {
			t.Fatal("purge --status succeeded without the object store")
		}
		return strings.Contains(stderr, "/missing/bucket") && !strings.Contains(stderr, "nodes remove")
	})
}

// The bucket holds no aliases, so a purge by another name cannot reach a model that no node knows.
func TestPurgeWarnsOfUnknownStoredModels(t *testing.T) {
	dir := t.TempDir()
	store := []string{"--object-store", "file://" + dir, "--object-store-size", "1GiB", "--object-store-poll", "50ms"}
	warns := func(socket string, args ...string) bool {
		_, _, stderr := kvtier(t, append([]string{"purge", "--dry-run", "--socket", socket}, args...)...)
		return strings.Contains(stderr, "1 other model(s) that no node knows")
	}

	first := startServe(t, store...)
	ns, hash := writeBlock(t, first)
	if _, err := openClient(
		t,
		first,
	).Retain(
		t.Context(),
		ns,
		[]paging.BlockHash{hash},
		client.Retention{Priority: 1},
	); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the block is stored", func() bool {
		packs, _ := filepath.Glob(filepath.Join(dir, "packs/*/*/*/*"))
		return len(packs) > 0 && !strings.HasSuffix(packs[0], ".tmp")
	})

	second := startServe(t, append(store, "--object-store-epoch", "2")...)
	testutil.Eventually(t, "the purge warns", func() bool { return warns(second, "--model", "served") })
	if warns(second, "--model", "kvtier-test") || warns(second, "--tenant", "default") {
		t.Error("warned although the purge reaches the model")
	}
	storeBlock(t, second)
	if warns(second, "--model", "served") {
		t.Error("warned of a model that the node knows")
	}
}

func TestPurgeWarnsOfOldVersions(t *testing.T) {
	store := s3test.Start(t)
	socket := startServe(t, "--object-store", store.URL, "--object-store-size", "1GiB", "--object-store-poll", "50ms")
	versioning := func(status string) s3test.Fault {
		return s3test.Reply(200, "<VersioningConfiguration><Status>"+status+"</Status></VersioningConfiguration>")
	}
	for want, fault := range map[string]s3test.Fault{
		"versioning is enabled":   versioning("Enabled"),
		"versioning is suspended": versioning("Suspended"),
		"cannot tell":             s3test.Refuse(403, "AccessDenied"),
		"NotImplemented":          s3test.Refuse(501, "NotImplemented"),
	} {
		store.Inject(fault.On("GET", "versioning"))
		code, stdout, stderr := kvtier(t, "purge", "--all", "--yes", "--socket", socket)
		if code != exitOK || !strings.Contains(stdout, "warning") || !strings.Contains(stderr, want) {
			t.Errorf("exit code %d, want %q:\n%s%s", code, want, stdout, stderr)
		}
	}

	store.Inject(nil)
	testutil.Eventually(t, "the warning clears", func() bool {
		code, stdout, stderr := kvtier(t, "purge", "--status", "--socket", socket)
		return code == exitOK && !strings.Contains(stdout+stderr, "warning")
	})
}
