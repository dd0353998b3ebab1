package client_test

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// network describes a simulated network between a client and a node.
type network struct {
	rtt            time.Duration
	bytesPerSecond int   // from the node to the client; 0 is unlimited
	delayedCall    int64 // if not 0, the nth unary call is delayed by a second
}

// withNetwork runs test in fake time over the given network, with default client timeouts: the
// circuit breaker opens after about 50ms of silence, and a page stream may be idle for 5s.
func withNetwork(t *testing.T, link network, test func(*testing.T, *fakeNode, client.Config)) {
	synctest.Test(t, func(t *testing.T) {
		n := newFakeNode(t)
		n.namespaces = map[paging.NamespaceID]*paging.Namespace{}
		n.pages = map[pageKey]*storedPage{}
		var calls atomic.Int64
		server := grpc.NewServer(
			grpc.WaitForHandlers(true),
			grpc.KeepaliveEnforcementPolicy(wire.ServerEnforcement()),
			grpc.UnaryInterceptor(
				func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
					time.Sleep(link.rtt)
					if calls.Add(1) == link.delayedCall {
						time.Sleep(time.Second)
					}
					return handle(ctx, req)
				},
			),
			grpc.StreamInterceptor(
				func(srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
					time.Sleep(link.rtt)
					return handle(srv, stream)
				},
			),
		)
		kvtierv1.RegisterPagesServiceServer(server, n)
		listener := bufconn.Listen(64 << 10)
		served := make(chan error)
		go func() { served <- server.Serve(freezableListener{slowListener{listener, link.bytesPerSecond}, n}) }()
		t.Cleanup(func() {
			n.unfreeze()
			server.Stop()
			if err := <-served; err != nil {
				t.Error(err)
			}
			for _, e := range n.extents {
				e.mem.Close()
			}
		})

		test(t, n, client.Config{Address: "far:1", Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}})
	})
}

// slowListener limits the write rate of the connections that it accepts, unless the rate is 0.
type slowListener struct {
	net.Listener
	bytesPerSecond int
}

func (l slowListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil || l.bytesPerSecond == 0 {
		return conn, err
	}
	return slowConn{conn, l.bytesPerSecond}, nil
}

// slowConn limits the write rate, packet by packet.
type slowConn struct {
	net.Conn
	bytesPerSecond int
}

func (c slowConn) Write(b []byte) (int, error) {
	sent := 0
	for packet := range slices.Chunk(b, 1400) {
		time.Sleep(time.Duration(len(packet)) * time.Second / time.Duration(c.bytesPerSecond))
		n, err := c.Conn.Write(packet)
		sent += n
		if err != nil {
			return sent, err
		}
	}
	return sent, nil
}

func TestHighLatencyDoesNotTripBreaker(t *testing.T) {
	const rtt = 300 * time.Millisecond
	withNetwork(t, network{rtt: rtt}, func(t *testing.T, n *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		hashes := chain(1, 4)
		mustWrite(t, c, ns, hashes)
		lease := mustFetch(t, c, ns, hashes)
		readErr := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
		if readErr != nil || lease.UsableBlocks != 4 {
			t.Errorf("got %d usable blocks, want 4; error: %v", lease.UsableBlocks, readErr)
		}

		// The breaker still opens once the node hangs.
		n.freeze()
		start := time.Now()
		if _, err := c.Lookup(t.Context(), ns, hashes, paging.PartSet{}); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("call to a frozen node: got %v, want ErrUnavailable", err)
		}
		if took := time.Since(start); took > 50*time.Millisecond+3*rtt { // a response may still be in transit
			t.Errorf("a frozen node delayed a call for %v", took)
		}
	})
}

// A hung node delays fetches by at most the stall timeout, and commits by at most one idle timeout.
func TestNodeHangsDuringPageStreams(t *testing.T) {
	withNetwork(t, network{}, func(t *testing.T, node *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		hashes := chain(1, 4)
		mustWrite(t, c, ns, hashes)
		node.freeze()
		start := time.Now()
		for range 3 {
			_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
			if !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("fetch from a frozen node: got %v, want ErrUnavailable", err)
			}
		}

		if took := time.Since(start); took > 50*time.Millisecond {
			t.Errorf("a frozen node delayed fetches for %v", took)
		}

		node.unfreeze()
		if err := c.Ready(t.Context()); err != nil {
			t.Fatal(err)
		}

		// The first commit hits the idle timeout and opens the breaker for the others.
		reservations := make([]*client.Reservation, 3)
		for i := range reservations {
			var err error
			reservations[i], err = c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(2+i, 4)})
			if err != nil {
				t.Fatal(err)
			}
		}

		node.freeze()
		start = time.Now()
		for i, want := range []error{paging.ErrExpired, paging.ErrUnavailable, paging.ErrUnavailable} {
			if _, err := reservations[i].Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, want) {
				t.Errorf("commit %d to a frozen node: %v, want %v", i, err, want)
			}
		}

		if took := time.Since(start); took > 5*time.Second+50*time.Millisecond {
			t.Errorf("a frozen node delayed commits for %v", took)
		}
	})
}

// One slow probe during the handshake must not lengthen the stall timeout.
func TestRoundTripEstimateIgnoresOutlier(t *testing.T) {
	withNetwork(t, network{delayedCall: 2}, func(t *testing.T, n *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		n.freeze()
		start := time.Now()
		if _, err := c.Lookup(t.Context(), ns, chain(1, 1), paging.PartSet{}); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("call to a frozen node: got %v, want ErrUnavailable", err)
		}
		if took := time.Since(start); took > 50*time.Millisecond {
			t.Errorf("a frozen node delayed a call for %v", took)
		}
	})
}

// A durable commit may be idle until its deadline, but must not keep the breaker from opening.
func TestOtherTransfersDoNotMaskHungNode(t *testing.T) {
	withNetwork(t, network{}, func(t *testing.T, n *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		reservations := make([]*client.Reservation, 3)
		for i := range reservations {
			var err error
			reservations[i], err = c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(i, 1)})
			if err != nil {
				t.Fatal(err)
			}
		}

		// startCommit starts a commit with a 20s deadline and returns a channel for its result.
		startCommit := func(reservation *client.Reservation, durable bool) <-chan error {
			done := make(chan error, 1)
			go func() {
				ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
				defer cancel()
				_, err := reservation.Commit(ctx, client.CommitOptions{Durable: durable})
				done <- err
			}()
			return done
		}

		// A durable commit survives a freeze that is longer than the 5s idle timeout.
		n.freeze()
		durableResult := startCommit(reservations[0], true /* durable */)
		time.Sleep(7 * time.Second)
		n.unfreeze()
		if err := <-durableResult; err != nil {
			t.Errorf("durable commit delayed by less than its deadline: %v", err)
		}

		// When an ordinary commit times out, the breaker opens and fails the durable one too.
		n.freeze()
		start := time.Now()
		durableResult = startCommit(reservations[1], true /* durable */)
		if err := <-startCommit(reservations[2], false /* durable */); !errors.Is(err, paging.ErrExpired) {
			t.Errorf("commit to a frozen node: got %v, want ErrExpired", err)
		}
		if err := <-durableResult; !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("durable commit to a frozen node: got %v, want ErrUnavailable", err)
		}

		if took := time.Since(start); took > 5*time.Second+50*time.Millisecond {
			t.Errorf("a frozen node delayed commits for %v", took)
		}
	})
}

func TestStalledStreamFailsAtIdleTimeout(t *testing.T) {
	withNetwork(t, network{}, func(t *testing.T, n *fakeNode, cfg client.Config) {
		cfg.StallTimeout = time.Minute
		c := openClient(t, cfg)
		reservation, err := c.Reserve(
			t.Context(),
			client.ReserveRequest{Namespace: registerNamespace(t, c), Hashes: chain(1, 1)},
		)
		if err != nil {
			t.Fatal(err)
		}

		n.freeze()
		start := time.Now()
		if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrExpired) {
			t.Errorf("commit to a frozen node: got %v, want ErrExpired", err)
		}
		if took := time.Since(start); took != 5*time.Second {
			t.Errorf("a frozen node delayed a commit for %v, want the idle timeout of 5s", took)
		}
	})
}

// The breaker stays closed while pages keep arriving, even though other responses queue behind them
// for longer than the stall timeout.
func TestSlowTransferDoesNotTripBreaker(t *testing.T) {
	withNetwork(t, network{bytesPerSecond: 50_000}, func(t *testing.T, _ *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		hashes := chain(1, 10)
		mustWrite(t, c, ns, hashes)
		done := make(chan error)
		go func() {
			lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
			if err == nil {
				err = errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
			}
			done <- err
		}()

		time.Sleep(time.Second) // the transfer takes four seconds
		start := time.Now()
		if _, err := c.Lookup(t.Context(), ns, hashes, paging.PartSet{}); err != nil {
			t.Errorf("lookup during a transfer: %v", err)
		}
		if took := time.Since(start); took < 50*time.Millisecond {
			t.Errorf("the lookup took %v: it did not wait behind pages", took)
		}

		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// A node drops unused, empty namespaces after a day. A remote client has no attachment that would
// keep them, so it registers them again periodically.
func TestNamespacesAreRegisteredAgain(t *testing.T) {
	withNetwork(t, network{}, func(t *testing.T, n *fakeNode, cfg client.Config) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		n.mu.Lock()
		clear(n.namespaces)
		n.mu.Unlock()
		time.Sleep(12 * time.Hour)
		if _, err := c.Lookup(t.Context(), ns, chain(1, 4), paging.PartSet{}); err != nil {
			t.Error(err)
		}
	})
}
