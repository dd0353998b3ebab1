package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/sessions/placement"
	"github.com/kvtier/kvtier/tier/speed"
)

// remote is this node's state for one peer: its control and bulk connections, which are dialed on
// demand, and the health, round-trip time and throughput estimates by which a fetch chooses among
// sources. It is safe for concurrent use.
type remote struct {
	// Immutable.
	t        *Transport
	id       ids.NodeID
	inflight *budget // bytes requested and not yet received

	assignedBytes atomic.Int64  // bytes of pages currently assigned to this source
	dialing       chan struct{} // held while dialing; capacity 1
	degraded      atomic.Bool   // speed.Excluded, for readers without the lock

	// Guarded by Transport.speedMu.
	speed     speed.Meter
	sample    *PageRequest // what a probe requests; nil until the peer has delivered pages
	sampledAt time.Time

	mu struct {
		sync.Mutex
		health         placement.Health
		rtt            time.Duration
		bytesPerSecond float64   // bytes per second over all connections
		unsampledBytes int64     // received since sampledAt
		sampledAt      time.Time // when speed was last updated
		backlog        int64     // bytes that the peer still has to send to other nodes
		totalBacklog   int64     // the same, including this node
		control        *control
		bulk           []*download // nil where there is no connection
		turn           int         // index in bulk of the connection that was used last
		lastUsed       time.Time
		probing        bool // Transport.redial is running
	}
}

func newRemote(t *Transport, id ids.NodeID) *remote {
	p := &remote{
		t:        t,
		id:       id,
		inflight: newBudget(min(t.cfg.PeerBytes, t.cfg.TotalBytes)),
		dialing:  make(chan struct{}, 1),
	}
	p.mu.bulk = make([]*download, t.cfg.BulkConns)
	p.mu.lastUsed = time.Now()
	return p
}

// movingAverage updates an exponential moving average with weight 1/8.
func movingAverage[T time.Duration | float64](average, sample T) T {
	if average == 0 {
		return sample
	}
	return average + (sample-average)/8
}

// candidate describes the peer for source selection.
func (p *remote) candidate() placement.Source {
	p.mu.Lock()
	defer p.mu.Unlock()
	return placement.Source{
		Node: p.id, RoundTrip: p.mu.rtt, QueuedBytes: p.assignedBytes.Load() + p.mu.backlog,
		BytesPerSecond: p.mu.bytesPerSecond, Excluded: p.mu.health.Unhealthy(), Degraded: p.degraded.Load(),
	}
}

func (p *remote) isUnhealthy() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mu.health.Unhealthy()
}

// releaseBudget returns bytes to the per-peer and global budgets.
func (p *remote) releaseBudget(bytes int64) {
	p.inflight.release(bytes)
	p.t.inflight.release(bytes)
}

// setBacklogLocked records the peer's reported backlog, minus this node's own share.
func (p *remote) setBacklogLocked(backlog int64) {
	p.mu.totalBacklog = backlog
	p.mu.backlog = max(backlog-p.assignedBytes.Load(), 0)
}

// recordResponse updates the estimates after a completed request.
func (p *remote) recordResponse(bytes int64, took time.Duration, backlog int64) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.mu.health = p.mu.health.AfterSuccess()
	now := time.Now()
	p.mu.lastUsed = now
	p.mu.unsampledBytes += bytes

	// Requests on parallel connections may finish almost together. Such a short interval would
	// inflate the rate, so its bytes carry over to the next sample.
	interval := min(took, now.Sub(p.mu.sampledAt))
	if p.mu.unsampledBytes > 0 && interval > 0 && interval >= took/2 {
		p.mu.bytesPerSecond = movingAverage(p.mu.bytesPerSecond, float64(p.mu.unsampledBytes)/interval.Seconds())
		p.mu.unsampledBytes = 0
		p.mu.sampledAt = now
	}
	p.setBacklogLocked(backlog)
}

// recordPong updates the estimates after a ping.
func (p *remote) recordPong(took time.Duration, backlog int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.rtt = movingAverage(p.mu.rtt, max(took, 1))
	p.setBacklogLocked(backlog)
}

// markUnhealthy excludes the peer from source selection and closes its connections.
func (p *remote) markUnhealthy(err error) {
	p.mu.Lock()
	wasUnhealthy := p.mu.health.Unhealthy()
	p.mu.health = p.mu.health.AfterFailure(time.Now())
	control := p.mu.control
	bulk := append([]*download(nil), p.mu.bulk...)
	p.mu.control = nil
	clear(p.mu.bulk)
	p.mu.Unlock()

	p.closeConns(control, bulk)
	p.t.metrics.peerFailures.Add(1)
	if !wasUnhealthy {
		p.t.log.Warn("peer marked unhealthy", "node", p.id.Short(), "error", err)
	}
}

// closeConns closes the given connections, any of which may be nil.
func (p *remote) closeConns(control *control, bulk []*download) {
	if control != nil {
		closeQuietly(control.conn)
	}
	for _, d := range bulk {
		if d != nil {
			closeQuietly(d.conn)
		}
	}
}

// closeAll closes all connections to the peer.
func (p *remote) closeAll() {
	p.mu.Lock()
	control := p.mu.control
	bulk := append([]*download(nil), p.mu.bulk...)
	p.mu.Unlock()
	p.closeConns(control, bulk)
}

// onBulkClosed records the end of a bulk connection, and marks the peer unhealthy if peerFailed is
// set. Losing an unused connection is not a failure: it timed out, or the peer restarted.
func (p *remote) onBulkClosed(d *download, err error, peerFailed bool) {
	p.mu.Lock()
	current := false
	for i := range p.mu.bulk {
		if p.mu.bulk[i] == d {
			p.mu.bulk[i], current = nil, true
		}
	}
	p.mu.Unlock()

	// Only a connection that was still in use can report a failure, so that the connections that
	// markUnhealthy closes do not report it again.
	if peerFailed && current && p.t.ctx.Err() == nil {
		p.t.metrics.recordClose(err)
		p.markUnhealthy(err)
	}
}

// bulkConn returns the next bulk connection in round-robin order, dialing if necessary.
func (p *remote) bulkConn(ctx context.Context) (*download, error) {
	p.mu.Lock()
	p.mu.turn = (p.mu.turn + 1) % len(p.mu.bulk)
	index := p.mu.turn
	p.mu.Unlock()

	d, err := p.existingBulkConn(index)
	if d != nil || err != nil {
		return d, err
	}

	// Only one dial to a peer runs at a time, so that concurrent batches do not open duplicate
	// connections.
	if err := p.lockDial(ctx); err != nil {
		return nil, err
	}
	defer func() { <-p.dialing }()

	if d, err = p.existingBulkConn(index); d != nil || err != nil { // a concurrent caller dialed first
		return d, err
	}

	conn, err := p.dial(ctx, peer.Bulk)
	if err != nil {
		return nil, err
	}

	d = newDownload(p, conn)
	p.mu.Lock()
	p.mu.bulk[index] = d
	p.mu.Unlock()

	if !p.t.startConn(conn, func() { _ = d.out.run(); closeQuietly(conn) }, d.run) {
		return nil, fmt.Errorf("node %s: %w", p.id.Short(), paging.ErrClosed)
	}
	return d, nil
}

// existingBulkConn returns the bulk connection at an index, or nil if it must be dialed. It fails
// if the peer is unhealthy.
func (p *remote) existingBulkConn(index int) (*download, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mu.health.Unhealthy() {
		return nil, fmt.Errorf("node %s is marked unhealthy: %w", p.id.Short(), paging.ErrUnavailable)
	}
	p.mu.lastUsed = time.Now()
	return p.mu.bulk[index], nil
}

// lockDial waits until no other dial to the peer is running. To unlock, receive from p.dialing.
func (p *remote) lockDial(ctx context.Context) error {
	select {
	case p.dialing <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// dial connects to the peer. A failure marks the peer unhealthy, unless it was caused by ctx.
func (p *remote) dial(ctx context.Context, kind peer.Kind) (*peer.Conn, error) {
	dialCtx, cancel := context.WithTimeout(ctx, p.t.cfg.StallTimeout)
	defer cancel()
	conn, err := p.t.cfg.Mux.DialKind(dialCtx, p.id, kind)
	if err != nil && ctx.Err() == nil && !errors.Is(err, paging.ErrClosed) {
		p.markUnhealthy(err)
	}
	return conn, err
}

// PeerState is a Transport's view of a peer.
type PeerState struct {
	Node           ids.NodeID
	Unhealthy      bool          // excluded from source selection after a failure
	Failures       int           // consecutive failures
	RTT            time.Duration // round-trip time; 0 if unknown
	BytesPerSecond float64       // 0 if unknown
	InFlightBytes  int64         // requested and not yet received
	SpeedProblem   string        // why the peer is too slow, if it is
}

func (p *remote) state() PeerState {
	p.t.speedMu.Lock()
	problem := p.speed.Problem()
	p.t.speedMu.Unlock()

	inFlight := p.inflight.inUse()
	p.mu.Lock()
	defer p.mu.Unlock()
	return PeerState{
		Node: p.id, Unhealthy: p.mu.health.Unhealthy(), Failures: p.mu.health.Failures, RTT: p.mu.rtt,
		BytesPerSecond: p.mu.bytesPerSecond, InFlightBytes: inFlight, SpeedProblem: problem,
	}
}
