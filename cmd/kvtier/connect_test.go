package main

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
)

// startTCPNode starts a cluster member and returns its client and peer addresses.
func startTCPNode(t *testing.T, args ...string) (rpc, peers string) {
	t.Helper()
	socket := startServe(
		t,
		append(args, "--bootstrap", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--gossip-listen",
			"127.0.0.1:0")...)
	for {
		_, stdout, stderr := kvtier(t, "nodes", "-o", "json", "--socket", socket)
		var out struct{ Nodes []admin.NodeStatus }
		if err := json.Unmarshal([]byte(stdout), &out); err != nil || t.Context().Err() != nil {
			t.Fatalf("list nodes: %v: %s%s", err, stdout, stderr)
		}
		if n := out.Nodes; len(n) == 1 && n[0].RPCAddress != "" {
			return n[0].RPCAddress, n[0].PeerAddress
		}
	}
}

const notGRPC = "not a kvtier client port"

func TestConnectionErrorsAreDiagnosed(t *testing.T) {
	dir := t.TempDir()
	for _, args := range []string{"ca --dir " + dir, "issue --node n --host 127.0.0.1 --dir " + dir, "ca --dir " + dir + "/other"} {
		if code, _, stderr := kvtier(t, append([]string{"cert"}, strings.Fields(args)...)...); code != exitOK {
			t.Fatal(stderr)
		}
	}

	ca, other := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "other", "ca.pem")
	cert := []string{
		"--tls-cert",
		filepath.Join(dir, "node-n.pem"),
		"--tls-key",
		filepath.Join(dir, "node-n-key.pem"),
		"--tls-ca",
		ca,
	}

	secure, peers := startTCPNode(t, cert...)
	strict, _ := startTCPNode(t, append(cert, "--tls-client-auth")...)
	plain, plainPeers := startTCPNode(t)
	for _, x := range []struct{ args, want string }{
		{secure, "it requires TLS; use --tls-ca"},
		{secure + " --tls", "untrusted CA"},
		{secure + " --tls-ca " + other, "untrusted CA"},
		{secure + " --tls-ca " + ca + " --tls-name gpu-7", "is for 127.0.0.1, not for gpu-7"},
		{strict + " --tls-ca " + ca, "use --tls-cert and --tls-key"},
		{plain + " --tls-ca " + ca, "it does not use TLS"},
		{peers, notGRPC},
		{peers + " --tls-ca " + ca, notGRPC},
		{plainPeers, notGRPC},
		{"127.0.0.1:1", "cannot connect to 127.0.0.1:1: connect: connection refused"},
	} {
		code, _, stderr := kvtier(t, strings.Fields("tiers --address "+x.args)...)
		if code != exitFailed || !strings.Contains(stderr, x.want) {
			t.Errorf("--address %s: exit %d, want %q\n%s", x.args, code, x.want, stderr)
		}
	}
}
