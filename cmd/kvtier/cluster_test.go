package main

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// The commands that look at a cluster, and those that save and restore its directory.
func TestClusterCommands(t *testing.T) {
	socket := startServe(t, "--bootstrap", "--name", "n1", "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0")
	c := openClient(t, socket)
	layout := paging.Layout{
		Model: "kvtier-test", KVDType: "bfloat16", Attention: "gqa", Layers: 1, EngineLayout: "test", TP: 1, PP: 1, CP: 1,
		HashAlgorithm: paging.HashSGLang, BlockTokens: 2, Parts: []paging.Part{{Name: "kv", PageBytes: 5000, BlocksPerPage: 1}},
	}
	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: layout})
	if err != nil {
		t.Fatal(err)
	}
	names, err := paging.HashTokens(&layout, []uint32{1, 2, 3, 4})
	if err != nil {
		t.Fatal(err)
	}
	nothing := func(int, int, []byte) error { return nil }
	if _, err := c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: names[:1]}, client.CommitOptions{}, nothing); err != nil {
		t.Fatal(err)
	}
	for began := time.Now(); ; { // until the directory knows the node and its block
		_, status, stderr := kvtier(t, "status", "--socket", socket)
		if strings.Contains(strings.Join(strings.Fields(status), " "), "claims 1 of") {
			break
		}
		if time.Since(began) > time.Minute {
			t.Fatalf("the block is not claimed:\n%s%s", status, stderr)
		}
	}
	dir := t.TempDir()
	prompt, saved := filepath.Join(dir, "prompt.json"), filepath.Join(dir, "directory.snap")
	if err := os.WriteFile(prompt, []byte("[1, 2, 3, 4]"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct {
		args string
		code int
		want string
	}{
		{"nodes", exitOK, "n1"},
		{"nodes -o json", exitOK, `"n1"`},
		{"status", exitOK, "voter"},
		{"status -o json", exitOK, `"cluster"`},
		{"explain " + names[0].String(), exitOK, "hit here"},
		{"explain " + prompt, exitUsage, "--namespace"},
		{"explain " + names[0].String()[:16], exitOK, "hit here"},
		{"explain " + prompt + "x", exitUsage, "there is no file " + prompt + "x"},
		{"explain --namespace " + ns.String()[:16] + " " + prompt, exitOK, "1 of 2 blocks could be served"},
		{"explain --namespace " + ns.String()[:16] + " " + names[0].String()[:4], exitOK, "1 of 1 blocks could be served"},
		{"blocks list --namespace " + ns.String()[:4], exitOK, names[0].String()[:16]},
		{"blocks list --namespace xyzw", exitUsage, "hex digits"},
		{"explain --namespace " + ns.String() + " " + prompt, exitOK, "1 of 2 blocks could be served"},
		{"explain --namespace " + ns.String() + " " + prompt + " -o json", exitOK, `"never_stored"`},
		{"snapshot save " + saved, exitOK, "saved"},
		{"snapshot save " + saved, exitUsage, "exists"},
		{"snapshot restore " + saved, exitOK, "1 node"},
		{"snapshot restore " + prompt, exitFailed, "this is no snapshot"},
		{"explain " + names[0].String(), exitOK, "hit here"},
	} {
		code, stdout, stderr := kvtier(t, append(strings.Fields(x.args), "--socket", socket)...)
		if code != x.code || !strings.Contains(stdout+stderr, x.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", x.args, code, x.code, x.want, stdout, stderr)
		}
		if x.code == exitOK && strings.Contains(x.args, "json") && strings.Contains(x.args, "-o") && !json.Valid([]byte(stdout)) {
			t.Errorf("kvtier %s: not JSON:\n%s", x.args, stdout)
		}
	}
}

// Only a cluster that begins anew is restored without a word.
func TestRestoreOfAClusterThatRuns(t *testing.T) {
	if err := errors.Join(mayRestore(nil), mayRestore(&admin.ClusterStatus{NodesSeen: 1})); err != nil {
		t.Error(err)
	}
	if err := mayRestore(&admin.ClusterStatus{NodesSeen: 3}); err == nil || !strings.Contains(err.Error(), "--force") {
		t.Errorf("of three nodes: %v", err)
	}
}
