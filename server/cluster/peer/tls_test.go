package peer

import (
	"crypto/x509"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// TestCertificates gives node 2 each kind of valid and invalid certificate, and checks whether it
// can dial node 1 and be dialed by it.
func TestCertificates(t *testing.T) {
	ca := peertest.NewAuthority(t)
	otherCA := peertest.NewAuthority(t)
	node2 := ids.NodeID{2}
	makeExpired := func(cert *x509.Certificate) {
		cert.NotBefore = time.Now().Add(-2 * time.Hour)
		cert.NotAfter = time.Now().Add(-time.Hour)
	}

	makeServerOnly := func(cert *x509.Certificate) { cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth} }
	fromOtherCA := issueTLS(otherCA, NodeName(node2), nil)
	fromOtherCA.Roots = ca.Roots
	for _, tc := range []struct {
		what     string
		tls      *TLS
		refusal  Refusal // node 1's response when node 2 dials
		dialable bool    // node 1 can dial node 2
		cause    string  // in the error of each dial that fails
	}{
		{"valid certificate", issueTLS(ca, NodeName(node2), nil), NotRefused, true, ""},
		{"certificate of another node", issueTLS(ca, NodeName(ids.NodeID{3}), nil), WrongName, false, ""},
		{"wildcard certificate", issueTLS(ca, "*.node.kvtier", nil), WrongName, false, ""},
		{"expired certificate", issueTLS(ca, NodeName(node2), makeExpired), NoTLS, false, "expired; renew it"},
		{"server-only certificate", issueTLS(ca, NodeName(node2), makeServerOnly), NoTLS, true, "it rejected"},
		{"certificate from another CA", fromOtherCA, NoTLS, false, "unknown CA"},
		{"no certificate", nil, NoTLS, false, ""},
	} {
		t.Run(tc.what, func(t *testing.T) {
			nodes := newCluster(t, nil) // use TCP: on an unbuffered pipe, the TLS alert and the hello would deadlock
			validTLS := issueTLS(ca, NodeName(ids.NodeID{1}), nil)
			first := nodes.addNode(1, func(cfg *MuxConfig) { cfg.TLS = validTLS })
			second := nodes.addNode(2, func(cfg *MuxConfig) { cfg.TLS = tc.tls })
			checkCause := func(err error) {
				t.Helper()
				tlsErr, isTLS := errors.AsType[*TLSError](err)
				if err != nil && tc.cause != "" && (!isTLS || !strings.Contains(tlsErr.Reason, tc.cause)) {
					t.Errorf("got %v, want a TLSError with %q", err, tc.cause)
				}
			}

			conn, err := second.mux.Dial(t.Context(), first.id)
			checkCause(err)
			if (err == nil) != (tc.refusal == NotRefused) {
				t.Fatalf("dial to node 1: got %v, want refusal %q", err, tc.refusal)
			}
			if err == nil {
				closeQuietly(conn)
			} else {
				testutil.Eventually(t, "the refusal to be counted",
					func() bool { return first.mux.Metrics().Refused[tc.refusal.String()] == 1 })
			}

			conn, err = first.mux.Dial(t.Context(), second.id)
			checkCause(err)
			if (err == nil) != tc.dialable {
				t.Fatalf("dial from node 1: got %v, want success = %v", err, tc.dialable)
			}
			if err == nil {
				closeQuietly(conn)
			}
		})
	}
}

// TestPlaintextIsLoopbackOnly checks that without TLS, a Mux listens on and dials only loopback
// addresses, unless Insecure is set.
func TestPlaintextIsLoopbackOnly(t *testing.T) {
	resolve := func(ids.NodeID) (string, bool) { return "192.0.2.1:7441", true }
	for _, listen := range []string{"0.0.0.0:0", ":0", "[::]:0", "192.0.2.1:0", "example.org:0"} {
		cfg := MuxConfig{ID: ids.NodeID{1}, Cluster: "c", Listen: listen, Resolve: resolve}
		if m, err := OpenMux(cfg); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("listen on %s: %v, want %v", listen, err, paging.ErrInvalid)
			if err == nil {
				m.Close()
			}
		}
	}

	m, err := OpenMux(MuxConfig{ID: ids.NodeID{1}, Cluster: "c", Listen: "127.0.0.1:0", Resolve: resolve})
	if err != nil {
		t.Fatal(err)
	}
	defer m.Close()

	if _, err := m.Dial(t.Context(), ids.NodeID{2}); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("dial: %v, want %v", err, paging.ErrDenied)
	}

	insecure, err := OpenMux(
		MuxConfig{ID: ids.NodeID{1}, Cluster: "c", Listen: "0.0.0.0:0", Resolve: resolve, Insecure: true},
	)
	if err != nil {
		t.Fatalf("insecure: %v", err)
	}
	defer insecure.Close()
}
