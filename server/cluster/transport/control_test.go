package transport

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// stubService answers ProbeBandwidth immediately and never answers Propose.
type stubService struct {
	kvtierv1.UnimplementedPeerServiceServer
}

func (stubService) ProbeBandwidth(
	context.Context,
	*kvtierv1.ProbeBandwidthRequest,
) (*kvtierv1.ProbeBandwidthResponse, error) {
	return &kvtierv1.ProbeBandwidthResponse{}, nil
}

func (stubService) Propose(ctx context.Context, _ *kvtierv1.ProposeRequest) (*kvtierv1.ProposeResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// callPeer makes one RPC round trip.
func (n *node) callPeer(ctx context.Context, to *node) error {
	_, err := n.clients.For(to.id).ProbeBandwidth(ctx, &kvtierv1.ProbeBandwidthRequest{})
	return err
}

// TestSilentPeerFailsCallsUntilItRecovers checks that RPCs to a peer that drops all traffic fail
// quickly, and succeed again once it responds.
func TestSilentPeerFailsCallsUntilItRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, defaultTimeouts)
		if err := local.callPeer(t.Context(), a); err != nil {
			t.Fatal(err)
		}

		// The first call waits for the failure detector. The second fails immediately.
		network.blackHole(a.address()).Store(true)
		for _, limit := range []time.Duration{2 * time.Second, 0} {
			start := time.Now()
			err := local.callPeer(t.Context(), a)
			if !errors.Is(err, paging.ErrUnavailable) || time.Since(start) > limit {
				t.Errorf("got %v after %v, want ErrUnavailable within %v", err, time.Since(start), limit)
			}
		}

		network.blackHole(a.address()).Store(false)
		time.Sleep(5 * time.Second)
		if err := local.callPeer(t.Context(), a); err != nil {
			t.Errorf("call after recovery: %v", err)
		}
	})
}

// TestRPCIsNotBlockedByBulkTransfer checks that an RPC completes at once while a page transfer from
// the same peer is stuck.
func TestRPCIsNotBlockedByBulkTransfer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network, a, _, local := startThreeNodes(t, nil)
		a.src.put(hashOf(block0), part0, 4<<20, inRAM)

		// Block the bulk connection after the first MiB of the page.
		resumeRead := make(chan struct{})
		network.onRead(func(_ string, conn *faultyConn, _ []byte) error {
			if conn.kind == peer.Bulk && conn.bytesRead.Load() > 1<<20 {
				<-resumeRead
			}
			return nil
		})

		sink := newSink(t, wantedPage(block0, part0, 4<<20, a))
		var wg sync.WaitGroup
		wg.Go(func() { mustFetch(t, local, sink) })
		synctest.Wait()
		start := time.Now()
		if err := local.callPeer(t.Context(), a); err != nil || time.Since(start) > 0 {
			t.Errorf("got %v after %v, want immediate success", err, time.Since(start))
		}

		network.onRead(nil)
		close(resumeRead)
		wg.Wait()
		sink.checkAllPages()
	})
}

// TestLostConnectionFailsPendingCalls checks that a waiting RPC fails as soon as the peer's
// transport closes.
func TestLostConnectionFailsPendingCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, newFaultyNetwork())
		a := c.add(1, nil)
		local := c.add(2, nil)
		time.AfterFunc(time.Second, func() { _ = a.Close() })
		start := time.Now()
		_, err := local.clients.For(a.id).Propose(t.Context(), &kvtierv1.ProposeRequest{})
		if !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, paging.ErrClosed) {
			t.Errorf("pending call: got %v, want %v", err, paging.ErrUnavailable)
		}

		if took := time.Since(start); took != time.Second {
			t.Errorf("the call failed after %v, want 1s", took)
		}
	})
}

// Nodes with protocol versions N and N-1 interoperate in both directions.
func TestNextVersion(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	withNextVersion := func(m *peer.MuxConfig, _ *Config) {
		m.Versions = func() release.Range { return release.Range{Oldest: release.Current, Newest: release.Current + 1} }
	}

	a, b := c.add(1, withNextVersion), c.add(2, nil)
	for i, pair := range [][2]*node{{a, b}, {b, a}} {
		from, to := pair[0], pair[1]
		from.src.put(hashOf(i), part0, 300000, inRAM)
		from.src.put(hashOf(i), part1, 70000, onDisk)
		sink := newSink(t, wantedPage(i, part0, 300000, from), wantedPage(i, part1, 70000, from))
		mustFetch(t, to, sink)
		sink.checkAllPages()
		if err := to.callPeer(t.Context(), from); err != nil {
			t.Errorf("RPC across versions: %v", err)
		}

		// The nodes settle on the newest version that both support.
		conn, err := to.mux.DialKind(t.Context(), from.id, peer.Control)
		if err != nil {
			t.Fatal(err)
		}
		if conn.Version != release.Current {
			t.Errorf("negotiated version %d, want %d", conn.Version, release.Current)
		}
		closeQuietly(conn)
	}
}

// TestCertificatesReload checks that a running cluster keeps working when its certificate authority
// is replaced.
func TestCertificatesReload(t *testing.T) {
	c := newCluster(t, newFaultyNetwork())
	var mu sync.Mutex
	authority := peertest.NewAuthority(t)

	// tlsProvider returns a function that gives a node's settings under the current authority.
	tlsProvider := func(id ids.NodeID) func() *peer.TLS {
		issued := map[*peertest.Authority]*peer.TLS{}
		return func() *peer.TLS {
			mu.Lock()
			defer mu.Unlock()
			if issued[authority] == nil {
				issued[authority] = issueTLS(authority, peer.NodeName(id), nil)
			}
			return issued[authority]
		}
	}

	configureTLS := func(m *peer.MuxConfig, _ *Config) {
		currentTLS := tlsProvider(m.ID)
		m.TLS = &peer.TLS{
			Certificate: func() (*tls.Certificate, error) { return currentTLS().Certificate() },
			Roots:       func() (*x509.CertPool, error) { return currentTLS().Roots() },
		}
	}

	a := c.add(1, configureTLS)
	b := c.add(2, configureTLS)

	// Each round fetches a page and dials a new connection, and then replaces the authority.
	for round := range 2 {
		a.src.put(hashOf(round), part0, 100000, inRAM)

		// A background handshake that spans the replacement fails, and the transport then redials.
		var sink *testSink
		testutil.Eventually(t, "a fetch under the current authority", func() bool {
			sink = newSink(t, wantedPage(round, part0, 100000, a))
			return b.Fetch(t.Context(), sink.req) == nil && sink.done[0].Err == nil
		})
		sink.checkAllPages()
		conn, err := b.mux.Dial(t.Context(), a.id)
		if err != nil {
			t.Fatal(err)
		}

		closeQuietly(conn)
		mu.Lock()
		authority = peertest.NewAuthority(t)
		mu.Unlock()
	}
}
