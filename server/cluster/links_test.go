package cluster

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// Whichever node probes the other, a fault of TLS is reported as one.
func TestProbesNameFaultsOfTLS(t *testing.T) {
	t.Parallel()
	ca := peertest.NewAuthority(t)
	certificateOf := func(id ids.NodeID) *peer.TLS {
		return &peer.TLS{Certificate: ca.Issue(peer.NodeName(id), nil), Roots: ca.Roots}
	}
	sound, faulty := ids.NodeID{1}, ids.NodeID{2}

	for name, tc := range map[string]struct {
		tls   *peer.TLS
		cause string
	}{
		"certificate of another node": {certificateOf(ids.NodeID{3}), "certificate"},
		"no TLS":                      {nil, "both nodes use TLS"},
	} {
		t.Run(name, func(t *testing.T) {
			monitors := map[ids.NodeID]*linkMonitor{}
			for id, tls := range map[ids.NodeID]*peer.TLS{sound: certificateOf(sound), faulty: tc.tls} {
				mux, err := peer.OpenMux(peer.MuxConfig{
					ID: id, Cluster: "c", Listen: "127.0.0.1:0", TLS: tls, HandshakeTimeout: time.Minute,
					Resolve: func(to ids.NodeID) (string, bool) { return monitors[to].mux.Addr().String(), true },
				})
				if err != nil {
					t.Fatal(err)
				}
				defer mux.Close()
				monitors[id] = newLinkMonitor(mux, time.Minute, nil, slog.New(slog.DiscardHandler))
			}

			for from, to := range map[ids.NodeID]ids.NodeID{sound: faulty, faulty: sound} {
				_, err := monitors[from].probe(t.Context(), to)
				if err == nil || !strings.Contains(err.Error(), tc.cause) || strings.Contains(err.Error(), "firewall") {
					t.Errorf("probe from node %s: got %v, want %q and no firewall", from.Short(), err, tc.cause)
				}
			}
		})
	}
}
