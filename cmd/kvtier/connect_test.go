package main

import (
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// startTCPNode starts a cluster member and returns its client and peer addresses.
func startTCPNode(t *testing.T, args ...string) (rpc, peerAddr string) {
	t.Helper()
	args = append(args, "--bootstrap",
		"--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0")
	socket := startServe(t, args...)

	// The ports are chosen by the kernel, so poll until the node has published its addresses.
	for {
		_, stdout, stderr := kvtier(t, "nodes", "-o", "json", "--socket", socket)
		var out kvtierv1.ListNodesResponse
		if err := protojson.Unmarshal([]byte(stdout), &out); err != nil || t.Context().Err() != nil {
			t.Fatalf("list nodes: %v: %s%s", err, stdout, stderr)
		}
		if n := out.Nodes; len(n) == 1 && n[0].RpcAddress != "" {
			return n[0].RpcAddress, n[0].PeerAddress
		}
	}
}

// notGRPC is part of the error for an address that does not serve the client API.
const notGRPC = "not a kvtier client port"

// Each kind of TLS or port mismatch produces an error that names its cause.
func TestConnectionErrorsAreDiagnosed(t *testing.T) {
	// Create a CA with a node certificate, and a second, unrelated CA.
	dir := t.TempDir()
	for _, args := range []string{
		"ca --dir " + dir,
		"issue --node n --host 127.0.0.1 --dir " + dir,
		"ca --dir " + dir + "/other",
	} {
		if code, _, stderr := kvtier(t, append([]string{"cert"}, strings.Fields(args)...)...); code != exitOK {
			t.Fatal(stderr)
		}
	}

	ca, otherCA := filepath.Join(dir, "ca.pem"), filepath.Join(dir, "other", "ca.pem")
	tlsFlags := []string{
		"--tls-cert", filepath.Join(dir, "node-n.pem"),
		"--tls-key", filepath.Join(dir, "node-n-key.pem"),
		"--tls-ca", ca,
	}

	tlsAddr, peerAddr := startTCPNode(t, tlsFlags...)
	mutualTLSAddr, _ := startTCPNode(t, append(tlsFlags, "--tls-client-auth")...)
	plaintextAddr, plaintextPeerAddr := startTCPNode(t)
	for _, test := range []struct{ args, want string }{
		{tlsAddr, "it requires TLS; use --tls-ca"},
		{tlsAddr + " --tls", "untrusted CA"},
		{tlsAddr + " --tls-ca " + otherCA, "untrusted CA"},
		{tlsAddr + " --tls-ca " + ca + " --tls-name gpu-7", "is for 127.0.0.1, not for gpu-7"},
		{mutualTLSAddr + " --tls-ca " + ca, "use --tls-cert and --tls-key"},
		{plaintextAddr + " --tls-ca " + ca, "it does not use TLS"},
		{peerAddr, notGRPC},
		{peerAddr + " --tls-ca " + ca, notGRPC},
		{plaintextPeerAddr, notGRPC},
		{"127.0.0.1:1", "cannot connect to 127.0.0.1:1: connect: connection refused"},
	} {
		code, _, stderr := kvtier(t, strings.Fields("tiers --address "+test.args)...)
		if code != exitFailed || !strings.Contains(stderr, test.want) {
			t.Errorf("--address %s: exit %d, want %q\n%s", test.args, code, test.want, stderr)
		}
	}
}

// An exported token takes away the rights of the node's own user, so the error must point to it.
func TestDenialNamesTheToken(t *testing.T) {
	socket := startServe(t, "--config", writeConfig(t, `
tenants:
  - name: chat
    tokens: [{secret: secret-of-an-engine}, {secret: secret-of-a-viewer, role: read-only}]
`))
	for _, test := range []struct{ token, command, want string }{
		{"secret-of-an-engine", "status", "an engine of tenant chat"},
		{"secret-of-a-viewer", "undrain n1", "the token is read-only"},
		{"secret-of-nobody", "status", "unknown token"},
	} {
		t.Setenv("KVTIER_TOKEN", test.token)
		_, _, stderr := kvtier(t, append(strings.Fields(test.command), "--socket", socket)...)
		isHelpful := strings.Contains(stderr, test.want) && strings.Contains(stderr, "KVTIER_TOKEN")
		if !isHelpful || strings.Contains(stderr, test.token) {
			t.Errorf("%s: want %q and the variable's name, but not the secret: %s", test.command, test.want, stderr)
		}
	}
}
