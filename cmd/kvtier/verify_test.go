package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// damagePage flips a bit in the first file under dir that contains page.
func damagePage(t *testing.T, dir string, page []byte) {
	t.Helper()
	found := false
	err := filepath.WalkDir(dir, func(path string, _ os.DirEntry, _ error) error {
		data, _ := os.ReadFile(path)
		offset := bytes.Index(data, page)
		if offset < 0 || found {
			return nil
		}

		found = true
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		defer f.Close()
		if _, err := f.WriteAt([]byte{page[0] ^ 1}, int64(offset)); err != nil {
			return err
		}
		return f.Sync()
	})
	if err != nil || !found {
		t.Fatalf("cannot damage the page: found = %v, error: %v", found, err)
	}
}

func TestVerifyFindsAndRepairsADamagedPage(t *testing.T) {
	disk := t.TempDir()
	socket := startServe(t, "--bootstrap", "--name", "n1", "--peer-listen", "127.0.0.1:0",
		"--gossip-listen", "127.0.0.1:0", "--nvme-dir", disk)
	c := openClient(t, socket)
	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: tiertest.Namespace(1).Layout})
	if err != nil {
		t.Fatal(err)
	}

	// Store one block on disk, with content that damagePage can search for.
	marker := []byte("a recognizable page")
	fill := func(_, _ int, dst []byte) error { copy(dst, marker); return nil }
	_, err = c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: []paging.BlockHash{{0xab}}},
		client.CommitOptions{Durable: true}, fill)
	if err != nil {
		t.Fatal(err)
	}
	damagePage(t, disk, marker)

	runCommands(t, socket, []commandCase{
		{"verify", exitOK, "verifying: 0 of 1 nodes done"},
		{"verify --scrub", exitFailed, "n1: block " + ns.String()[:16] + "/ab00"},
		{"verify --scrub", exitFailed, "disk 0 segment 1 offset 0"},
		{"verify --scrub --max-bandwidth 1MiB/s -o json", exitFailed, `"damagedPages": 1`},
		{"verify --node n1 --scrub --repair", exitOK, "repaired"},
		{"verify --scrub", exitOK, "ok"},
		{"verify --node n9", exitFailed, "not in the cluster"},
		{"verify --max-bandwidth 1MiB", exitUsage, "requires --scrub"},
	})
}

// commandCase is a command line with its expected exit code and a substring of its expected output.
type commandCase struct {
	args string
	code int
	want string
}

// runCommands runs the cases in order against one node.
func runCommands(t *testing.T, socket string, cases []commandCase) {
	t.Helper()
	for _, test := range cases {
		code, stdout, stderr := kvtier(t, append(strings.Fields(test.args), "--socket", socket)...)
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", test.args, code, test.code, test.want, stdout, stderr)
		}
	}
}
