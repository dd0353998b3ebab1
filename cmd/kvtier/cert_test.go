package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/auth"
)

// certOutput is the JSON that the cert commands print.
type certOutput struct {
	Identity, Cluster, Certificate, Key, CA string
	NotAfter                                time.Time `json:"notAfter"`
}

// Creates a CA with a node and a client certificate, checks that a node can load them, and then
// covers --force and invalid arguments.
func TestCert(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "certs")
	runCert := func(args ...string) certOutput {
		t.Helper()
		code, stdout, stderr := kvtier(t, append(args, "--dir", dir, "-o", "json")...)
		var c certOutput
		if err := json.Unmarshal([]byte(stdout), &c); err != nil || code != exitOK {
			t.Fatalf("%v: exit %d, %v: %s", args, code, err, stderr)
		}
		return c
	}

	ca := runCert("cert", "ca", "--cluster", "prod")
	if validity := time.Until(ca.NotAfter); validity < 9*365*24*time.Hour || ca.Cluster != "prod" {
		t.Errorf("CA = %+v, want cluster prod and at least 9 years of validity", ca)
	}

	node := runCert("cert", "issue", "--node", "a", "--host", "a.example.org", "--host", "10.0.0.1",
		"--valid-for", "48h")
	if validity := time.Until(node.NotAfter); node.Identity != "kvtier://prod/node/a" || validity > 48*time.Hour ||
		validity < 47*time.Hour {
		t.Errorf("node certificate = %+v, want node a of prod, valid for 48 hours", node)
	}

	engine := runCert("cert", "issue", "--client", "vllm", "--tenant", "chat")
	if engine.Identity != "kvtier://prod/client/vllm?role=engine&tenant=chat" {
		t.Errorf("client certificate = %+v, want an engine of tenant chat", engine)
	}

	// A node can load the generated files.
	for _, c := range []certOutput{node, engine} {
		src, err := auth.LoadCerts(auth.CertFiles{Cert: c.Certificate, Key: c.Key, CA: c.CA}, nil)
		if err != nil || src.Identity().String() != c.Identity {
			t.Errorf("%s does not load with the printed identity: %v", c.Certificate, err)
		}
		for _, f := range []string{c.Certificate, c.Key} {
			if info, err := os.Stat(f); err != nil || info.Mode().Perm() != 0o600 {
				t.Errorf("%s: got mode %v, error %v; want mode 0600", f, info.Mode(), err)
			}
		}
	}

	// Save the node's key, to check below that --force replaces it.
	before, err := os.ReadFile(node.Key)
	if err != nil {
		t.Fatal(err)
	}

	key := filepath.Join(dir, "gossip.key")
	for _, c := range []struct {
		args string
		code int
		want string // substring of stdout or stderr
	}{
		{"cert issue --node a --dir " + dir, exitFailed, "use --force"},
		{"cert ca --dir " + dir, exitFailed, "use --force"},
		{"cert issue --node a --id 00112233445566778899aabbccddeeff --force --dir " + dir, exitOK, "kvtier://prod/node/a"},
		{"cert issue --node b --id 0011 --dir " + dir, exitUsage, "32 hex digits"},
		{"cert issue --dir " + dir, exitUsage, "--client"},
		{"cert issue --node a --client b --dir " + dir, exitUsage, "--client"},
		{"cert issue --node a/b --dir " + dir, exitUsage, "want 1 to 64"},
		{"cert issue --node c --tenant t --dir " + dir, exitUsage, "cannot have a role"},
		{"cert issue --client c --dir " + dir, exitUsage, "requires a tenant"},
		{"cert issue --client c --role root --dir " + dir, exitUsage, "role"},
		{"cert issue --node c --dir " + dir + "/absent", exitFailed, "kvtier cert ca"},
		{"cert ca --cluster a.b --dir " + dir, exitUsage, "cluster"},
		{"cert gossip-key --file " + key, exitOK, key},
		{"cert gossip-key --file " + key, exitFailed, "use --force"},
	} {
		code, stdout, stderr := kvtier(t, strings.Fields(c.args)...)
		if code != c.code || !strings.Contains(stdout+stderr, c.want) {
			t.Errorf("kvtier %s: exit %d, want %d with %q\n%s%s", c.args, code, c.code, c.want, stdout, stderr)
		}
	}

	if after, err := os.ReadFile(node.Key); err != nil || string(after) == string(before) {
		t.Errorf("--force did not replace the key (%v)", err)
	}
	if k, err := auth.ReadGossipKey(key); err != nil || len(k) != auth.GossipKeyBytes {
		t.Errorf("ReadGossipKey = %x, %v; want a key of the full length", k, err)
	}
}
