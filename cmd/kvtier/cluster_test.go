package main

import (
	"encoding/base64"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// Runs the cluster-level commands, in order, against a one-node cluster that stores one block.
func TestClusterCommands(t *testing.T) {
	socket := startServe(t, "--bootstrap", "--name", "n1", "--peer-listen", "127.0.0.1:0", "--gossip-listen",
		"127.0.0.1:0")
	c := openClient(t, socket)
	layout := paging.Layout{
		Model:         "kvtier-test",
		KVDType:       "bfloat16",
		Attention:     "gqa",
		Layers:        1,
		EngineLayout:  "test",
		TP:            1,
		PP:            1,
		CP:            1,
		HashAlgorithm: paging.HashSGLang,
		BlockTokens:   2,
		Parts:         []paging.Part{{Name: "kv", PageBytes: 5000, BlocksPerPage: 1}},
	}

	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: layout})
	if err != nil {
		t.Fatal(err)
	}

	// The prompt has two blocks, of which only the first is stored.
	hashes, err := paging.HashTokens(&layout, []uint32{1, 2, 3, 4}, "")
	if err != nil {
		t.Fatal(err)
	}

	noFill := func(int, int, []byte) error { return nil }
	_, err = c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes[:1]},
		client.CommitOptions{}, noFill)
	if err != nil {
		t.Fatal(err)
	}

	// Wait until the directory has a claim for the block: its record that this node holds it.
	testutil.EventuallyWithin(t, time.Minute, "kvtier status reports one claim", func() bool {
		_, status, _ := kvtier(t, "status", "--socket", socket)
		return strings.Contains(strings.Join(strings.Fields(status), " "), "claims 1 of")
	})

	dir := t.TempDir()
	prompt := filepath.Join(dir, "prompt.json")
	snapshotFile := filepath.Join(dir, "directory.snap")
	if err := os.WriteFile(prompt, []byte("[1, 2, 3, 4]"), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, test := range []commandCase{
		{"nodes", exitOK, "n1"},
		{"nodes -o json", exitOK, `"n1"`},
		{"status", exitOK, "voter"},
		{"status -o json", exitOK, `"cluster"`},
		{"explain " + hashes[0].String(), exitOK, "hit here"},
		{"explain " + prompt, exitUsage, "--namespace"},
		{"explain " + hashes[0].String()[:16], exitOK, "hit here"},
		{"explain " + prompt + "x", exitUsage, prompt + "x is neither a file"},
		{"explain --namespace " + ns.String()[:16] + " " + prompt, exitOK, "1 of 2 blocks could be served"},
		{"explain --namespace " + ns.String()[:16] + " " + hashes[0].String()[:4], exitOK,
			"1 of 1 blocks could be served"},
		{"blocks list --namespace " + ns.String()[:4], exitOK, hashes[0].String()[:16]},
		{"explain --namespace kvtier-test " + prompt, exitOK, "1 of 2 blocks could be served"},
		{"blocks list --model kvtier-test --tenant default", exitOK, ns.String()[:16]},
		{"blocks list --model other -o json", exitOK, `"blocks": []`},
		{"blocks list --namespace xyzw", exitUsage, "hex digits"},
		{"explain --namespace " + ns.String() + " " + prompt, exitOK, "1 of 2 blocks could be served"},
		{"explain --namespace " + ns.String() + " " + prompt + " -o json", exitOK, `"VERDICT_NEVER_STORED"`},
		{"snapshot save " + snapshotFile, exitOK, "saved"},
		{"snapshot save " + snapshotFile, exitUsage, "exists"},
		{"snapshot save -", exitOK, "kvtier-test"},
		{"cluster init", exitOK, "already exists"},
		{"explain --namespace " + base64.StdEncoding.EncodeToString(ns[:]) + " " + prompt, exitOK, "never stored"},
		{"blocks inspect " + base64.StdEncoding.EncodeToString(ns[:]) + "/" +
			base64.StdEncoding.EncodeToString(hashes[0][:]), exitOK, hashes[0].String()},
		{"health --wait -o json", exitOK, `"healthy": true`},
		{"nodes remove n1", exitFailed, "would lose quorum"},
		{"undrain n1", exitOK, "was not drained"},
		{"snapshot restore " + snapshotFile, exitOK, "1 node"},
		{"snapshot restore " + prompt, exitFailed, "not a directory snapshot"},
		{"explain " + hashes[0].String(), exitOK, "hit here"},
	} {
		code, stdout, stderr := kvtier(t, append(strings.Fields(test.args), "--socket", socket)...)
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", test.args, code, test.code, test.want, stdout, stderr)
		}
		if test.code == exitOK && strings.Contains(test.args, "-o json") && !json.Valid([]byte(stdout)) {
			t.Errorf("kvtier %s: not JSON:\n%s", test.args, stdout)
		}
	}
}

// Runs the session commands, in order, against a node that owns one session of three blocks.
func TestSessionCommands(t *testing.T) {
	socket := startServe(t, "--bootstrap", "--name", "n1", "--peer-listen", "127.0.0.1:0", "--gossip-listen",
		"127.0.0.1:0")
	c := openClient(t, socket)
	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: paging.Layout{
		Model:         "kvtier-test",
		KVDType:       "bfloat16",
		Attention:     "gqa",
		Layers:        1,
		EngineLayout:  "test",
		TP:            1,
		PP:            1,
		CP:            1,
		HashAlgorithm: "test",
		BlockTokens:   16,
		Parts:         []paging.Part{{Name: "kv", PageBytes: 5000, BlocksPerPage: 1}},
	}})
	if err != nil {
		t.Fatal(err)
	}

	s, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "chat-42", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	if err := s.Append(0, []paging.BlockHash{{1}, {2}, {3}}); err != nil {
		t.Fatal(err)
	}
	if err := s.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}

	for _, test := range []commandCase{
		{"sessions", exitOK, "chat-42"},
		{"sessions --node n1 --tenant default --state active --limit 1 -o json", exitOK, `"blocks": "3"`},
		{"sessions --tenant missing", exitOK, "no sessions"},
		{"sessions --idle 24h", exitOK, "no sessions"},
		{"sessions --state bogus", exitFailed, "want active, migrating or frozen"},
		{"sessions --node n9", exitFailed, "n1"},
		{"sessions show chat-42", exitOK, "0 to 2"},
		{"sessions show chat-42 -o json", exitOK, `"ranges": [`},
		{"sessions show default/chat-42", exitOK, "0 to 2"},
		{"sessions list", exitOK, "chat-42"},
		{"sessions show missing", exitFailed, "does not exist"},
		{"migrate chat-42", exitUsage, "--to NODE"},
		{"migrate chat-42 --to n1 --cancel", exitUsage, "--cancel"},
		{"migrate chat-42 --to n1 --tier tape", exitUsage, "ram or hbm"},
		{"migrate chat-42 --to n1 --dry-run", exitFailed, "already on node n1"},
		{"migrate chat-42 --cancel", exitOK, "is not migrating; node n1 owns it"},
		{"top --once --interval 100ms", exitOK, "n1"},
		{"top --once --interval 100ms -o json", exitOK, `"fetchesPerSecond"`},
		{"top --interval 1ms", exitUsage, "at least 100ms"},
		{"sessions close chat-42", exitOK, "is closed"},
		{"sessions -o json", exitOK, `"sessions": []`},
	} {
		args := append(strings.Fields(test.args), "--socket", socket)
		code, stdout, stderr := kvtier(t, args...)
		if code != test.code || !strings.Contains(stdout+stderr, test.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", test.args, code, test.code, test.want, stdout, stderr)
		}
		if test.code == exitOK && strings.Contains(test.args, "json") && !json.Valid([]byte(stdout)) {
			t.Errorf("kvtier %s: not JSON:\n%s", test.args, stdout)
		}
	}
}
