package server_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster/member"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// allowPlaintextPeers lets a cluster with tenants run without TLS and without a gossip key.
func allowPlaintextPeers(cfg *config.Config) {
	cfg.InsecureListeners = []string{config.PeerListener, config.GossipListener}
}

// A single node with tenants needs no certificates. Without them it rejects every peer, so that
// another user on the same machine cannot pose as a cluster member.
func TestSingleNodeRejectsAllPeers(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(*config.Config) {})
	ca := newTestCA(t, "stranger")
	files := tlsFiles(t)
	ca.writeNodeFiles(files, "n1")
	certFiles := auth.CertFiles{Cert: files.Cert, Key: files.Key, CA: files.CA}
	certs := must(auth.LoadCerts(certFiles, slog.New(slog.DiscardHandler)))

	// The peer port rejects both plaintext and a certificate from an unrelated CA.
	for _, tls := range []*peer.TLS{nil, certs.PeerConfig()} {
		intro, err := peer.Discover(
			t.Context(),
			peer.DiscoverConfig{ID: ids.NodeID{1}, Address: n.PeerAddr(), TLS: tls},
		)
		if err == nil {
			t.Errorf("an untrusted peer discovered the node: %+v", intro)
		}
	}

	// Gossip is closed even to a caller that knows the cluster ID.
	status := must(n.adminClient(t).Status(t.Context()))
	outsider := must(member.Open(member.Config{
		ID:          ids.NodeID{1},
		Incarnation: 1,
		Cluster:     status.Cluster.Cluster,
		Bind:        anyPort,
		PeerAddress: "127.0.0.1:1",
		Seeds:       []string{n.PeerAddr()},
		Find:        func(context.Context, []string) []string { return []string{n.GossipAddr()} },
	}))
	defer outsider.Close()
	testutil.Eventually(t, "the outsider's gossip is refused",
		func() bool { return n.Metrics().Cluster.GossipRefused > 0 })
	if seen := n.Metrics().Cluster.NodesSeen; seen != 1 {
		t.Errorf("got %d nodes in gossip, want 1", seen)
	}
	if warnings := strings.Join(status.Warnings, "\n"); strings.Count(warnings, "admits no other node") != 2 {
		t.Errorf("got warnings %q, want one each for the peer port and gossip", warnings)
	}
}

// A cluster with tenants needs TLS and a gossip key, unless the insecure-listener setting opts the
// peer port and gossip out of them. That applies even on loopback, and even if the node has no join
// address and knows its peers only from its data directory.
func TestLoopbackClusterWithTenantsMustOptOut(t *testing.T) {
	t.Parallel()
	first := startPlaintextNode(t, allowPlaintextPeers)
	second := startPlaintextNode(t, func(cfg *config.Config) {
		allowPlaintextPeers(cfg)
		cfg.Bootstrap, cfg.Join = false, first.PeerAddr()
	})
	testutil.Eventually(t, "the nodes see each other", func() bool { return first.Metrics().Cluster.NodesSeen == 2 })

	warnings := strings.Join(must(second.adminClient(t).Status(t.Context())).Warnings, "\n")
	if !strings.Contains(warnings, "(insecure-listener: peer)") ||
		!strings.Contains(warnings, "(insecure-listener: gossip)") {
		t.Errorf("got warnings %q, want one for each opted-out listener", warnings)
	}
	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}

	// With only one listener opted out, the node refuses to restart and names the other one.
	for _, join := range []string{first.PeerAddr(), ""} {
		for allowed, refused := range map[string]string{
			config.PeerListener: "gossip-listen", config.GossipListener: "peer-listen",
		} {
			cfg := second.Config
			cfg.Join, cfg.InsecureListeners = join, []string{allowed}
			_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
			if !errors.Is(err, paging.ErrInvalid) || !strings.HasPrefix(err.Error(), refused) {
				t.Errorf("join %q with only %s opted out: got %v, want an error about %s", join, allowed, err, refused)
			}
		}
	}
}
