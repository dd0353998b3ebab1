package transport

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// Transport fetches pages from peers and serves local pages to them. It owns the state that all
// connections share: the byte budgets and one remote per peer. The package comment
// describes the protocol. It is safe for concurrent use.
type Transport struct {
	cfg         Config
	log         *slog.Logger
	ctx         context.Context // ends with Close
	cancel      context.CancelFunc
	running     sync.WaitGroup // calls, connections, the prober
	inflight    *budget        // bytes requested from all peers and not yet received
	serveBudget *budget        // bytes pinned for peers
	probes      *budget        // one permit per running probe of a main link
	metrics     counters

	speedMu sync.Mutex // guards the speed fields of all remotes, which are judged together

	mu struct {
		sync.Mutex
		closed bool
		peers  map[ids.NodeID]*remote
		conns  map[*peer.Conn]struct{}
	}
}

// Open starts serving control and bulk connections on cfg.Mux.
func Open(cfg Config) (*Transport, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}

	t := &Transport{
		cfg: cfg, log: cfg.Logger, inflight: newBudget(cfg.TotalBytes), serveBudget: newBudget(cfg.ServeBytes),
		probes: newBudget(maxProbes),
	}

	t.ctx, t.cancel = context.WithCancel(context.Background())
	t.mu.peers = map[ids.NodeID]*remote{}
	t.mu.conns = map[*peer.Conn]struct{}{}
	if cfg.Store != nil {
		cfg.Store.remote.t = t
	}
	t.running.Go(t.probeLoop)
	if cfg.Mux != nil {
		cfg.Mux.Handle(peer.Control, t.serveControl)
		cfg.Mux.Handle(peer.Bulk, t.serveBulk)
	}
	return t, nil
}

// Close fails outstanding pages with paging.ErrClosed and waits for all goroutines. Close the
// Source afterwards. It is idempotent.
func (t *Transport) Close() error {
	t.mu.Lock()
	isFirstClose := !t.mu.closed
	t.mu.closed = true
	t.cancel() // first, so that the closed connections are not mistaken for peer failures
	for conn := range t.mu.conns {
		closeQuietly(conn)
	}
	t.mu.Unlock()

	if !isFirstClose {
		return nil
	}

	if t.cfg.Mux != nil {
		t.cfg.Mux.Handle(peer.Control, nil)
		t.cfg.Mux.Handle(peer.Bulk, nil)
	}
	t.running.Wait()
	return nil
}

// self returns the local node's ID.
func (t *Transport) self() ids.NodeID { return t.cfg.Mux.ID() }

// closeQuietly closes a connection that is being abandoned. Its reader and writer see the error.
func closeQuietly(c io.Closer) { _ = c.Close() }

// inflightCost returns how much an n-byte page counts against the in-flight budgets. The cost is
// capped at the smaller budget, so that an oversized page can still be fetched, alone.
func (t *Transport) inflightCost(n int64) int64 { return min(n, t.cfg.PeerBytes, t.cfg.TotalBytes) }

// batchLimit returns the size limit of a multi-page request.
func (t *Transport) batchLimit() int64 { return t.inflightCost(maxBatchBytes) }

// serverIdleTimeout is the idle timeout of incoming connections. It is longer than the dialer's, so
// that a request never races with the server closing the connection.
func (t *Transport) serverIdleTimeout() time.Duration { return 2 * t.cfg.IdleTimeout }

// beginWork registers work that Close must wait for. It returns false after Close.
func (t *Transport) beginWork() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return false
	}
	t.running.Add(1)
	return true
}

// trackConn registers a connection until untrackConn. It returns false after Close.
func (t *Transport) trackConn(conn *peer.Conn) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mu.closed {
		return false
	}
	t.running.Add(1)
	t.mu.conns[conn] = struct{}{}
	return true
}

func (t *Transport) untrackConn(conn *peer.Conn) {
	t.mu.Lock()
	delete(t.mu.conns, conn)
	t.mu.Unlock()
	t.running.Done()
}

// startConn starts the writer and reader of an outgoing connection. After Close, it closes the
// connection and returns false.
func (t *Transport) startConn(conn *peer.Conn, writer, reader func()) bool {
	if !t.trackConn(conn) {
		closeQuietly(conn)
		return false
	}
	t.running.Go(writer)
	t.running.Go(func() {
		reader()
		t.untrackConn(conn)
	})
	return true
}

// remote returns the state of a source, creating it if necessary. It returns nil for the local node,
// beyond maxPeers, and for new peers after Close.
func (t *Transport) remote(id ids.NodeID) *remote {
	if t.cfg.Store != nil && id == StoreID {
		return t.cfg.Store.remote
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.mu.peers[id]
	if p == nil && !t.mu.closed && id != t.self() && len(t.mu.peers) < maxPeers {
		p = newRemote(t, id)
		t.mu.peers[id] = p
	}
	return p
}

// Reachable reports whether a node is eligible as a source. It is false from a failure until a
// probe succeeds or the node restarts, and true for a node that was never contacted.
func (t *Transport) Reachable(id ids.NodeID) bool {
	t.mu.Lock()
	p := t.mu.peers[id]
	t.mu.Unlock()
	return p == nil || !p.carrier.isUnhealthy()
}

// ObserveIncarnation records an incarnation of a node. A higher one than before makes the node eligible at once.
// Its failures were those of an earlier process, and the next probe may be seconds away.
func (t *Transport) ObserveIncarnation(id ids.NodeID, incarnation ids.Incarnation) {
	t.mu.Lock()
	p := t.mu.peers[id]
	t.mu.Unlock()
	if p != nil {
		p.links.observeIncarnation(incarnation)
	}
}

// Peers returns the state of recently used peers, in no particular order.
func (t *Transport) Peers() []PeerState {
	var out []PeerState
	for _, p := range t.peers() {
		out = append(out, p.state())
	}
	return out
}

// peers returns a snapshot of the known peers.
func (t *Transport) peers() []*remote {
	t.mu.Lock()
	defer t.mu.Unlock()
	out := make([]*remote, 0, len(t.mu.peers))
	for _, p := range t.mu.peers {
		out = append(out, p)
	}
	return out
}

// probeLoop pings healthy peers, redials unhealthy ones, forgets unused ones and judges the speed of
// all, until Close.
func (t *Transport) probeLoop() {
	tick := time.NewTicker(t.cfg.probeInterval())
	defer tick.Stop()

	for {
		select {
		case <-t.ctx.Done():
			return
		case now := <-tick.C:
			for _, p := range t.peers() {
				if p.isUnused(now) {
					t.removePeer(p)
				} else {
					p.carrier.check(now)
				}
			}
			t.judgePeers(now)
			if t.cfg.Store != nil {
				t.cfg.Store.check(now)
			}
		}
	}
}

// removePeer forgets a peer and closes its connections.
func (t *Transport) removePeer(p *remote) {
	t.mu.Lock()
	delete(t.mu.peers, p.id)
	t.mu.Unlock()
	p.links.close()
}

// isProtocolError reports whether err was caused by invalid data from the peer.
func isProtocolError(err error) bool {
	return errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrCorrupt)
}

// isTimeout reports whether err is an I/O timeout.
func isTimeout(err error) bool {
	var timeout net.Error
	return errors.As(err, &timeout) && timeout.Timeout()
}

// isTruncated reports whether a connection ended in the middle of a frame.
func isTruncated(err error) bool { return errors.Is(err, io.ErrUnexpectedEOF) }
