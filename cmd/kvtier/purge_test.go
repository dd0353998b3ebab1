package main

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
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
