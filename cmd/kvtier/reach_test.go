package main

import (
	"encoding/json"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
)

// addresses starts a node of a cluster and returns its ports for clients and for nodes.
func addresses(t *testing.T, args ...string) (rpc, peers string) {
	t.Helper()
	socket := startServe(t, append(args, "--bootstrap", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0")...)
	for {
		_, stdout, stderr := kvtier(t, "nodes", "-o", "json", "--socket", socket)
		var out struct{ Nodes []admin.NodeStatus }
		if err := json.Unmarshal([]byte(stdout), &out); err != nil || t.Context().Err() != nil {
			t.Fatalf("%v: %s%s", err, stdout, stderr)
		}
		if n := out.Nodes; len(n) == 1 && n[0].RPCAddress != "" {
			return n[0].RPCAddress, n[0].PeerAddress
		}
	}
}

// Who asks a node in the wrong way is told what answers, and what to change.
func TestWrongTLSIsTold(t *testing.T) {
	dir := t.TempDir()
	for _, args := range []string{"ca --dir " + dir, "issue --node n --host 127.0.0.1 --dir " + dir, "ca --dir " + dir + "/other"} {
		if code, _, stderr := kvtier(t, append([]string{"cert"}, strings.Fields(args)...)...); code != exitOK {
			t.Fatal(stderr)
		}
	}
	ca, other := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "other", "ca.pem")
	cert := []string{"--tls-cert", filepath.Join(dir, "node-n.pem"), "--tls-key", filepath.Join(dir, "node-n-key.pem"), "--tls-ca", ca}
	secure, peers := addresses(t, cert...)
	strict, _ := addresses(t, append(cert, "--tls-client-auth")...)
	plain, plainPeers := addresses(t)
	for _, x := range []struct{ args, want string }{
		{secure, "it speaks TLS: --tls-ca"},
		{secure + " --tls", "signed by an authority that is not trusted here"},
		{secure + " --tls-ca " + other, "signed by an authority that is not trusted here"},
		{secure + " --tls-ca " + ca + " --tls-name gpu-7", "is for 127.0.0.1, not for gpu-7"},
		{strict + " --tls-ca " + ca, "--tls-cert and --tls-key name it"},
		{plain + " --tls-ca " + ca, "it speaks no TLS"},
		{peers, notGRPC},
		{peers + " --tls-ca " + ca, notGRPC},
		{plainPeers, notGRPC},
		{"127.0.0.1:1", "nothing answers at 127.0.0.1:1: connect: connection refused"},
	} {
		code, _, stderr := kvtier(t, strings.Fields("tiers --address "+x.args)...)
		if code != exitFailed || !strings.Contains(stderr, x.want) {
			t.Errorf("--address %s: exit %d, want %q\n%s", x.args, code, x.want, stderr)
		}
	}
}
