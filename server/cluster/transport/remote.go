package transport

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/tier/speed"
)

// remote is this node's state for one source, whatever carries its pages: its in-flight budget, and
// the round-trip time and throughput estimates by which a fetch chooses among sources. It is safe for
// concurrent use.
type remote struct {
	// Immutable.
	t        *Transport
	id       ids.NodeID
	carrier  carrier
	links    *peerLinks // the carrier of a peer; nil for the store
	inflight *budget    // bytes requested and not yet received; likewise

	assignedBytes atomic.Int64 // bytes of pages currently assigned to this source
	degraded      atomic.Bool  // speed.Excluded, for readers without the lock

	// Guarded by Transport.speedMu.
	speed     speed.Meter
	sample    *PageRequest // what a probe requests; nil until the peer has delivered pages
	sampledAt time.Time

	excusedUntil time.Time // likewise guarded; requests that start earlier are not judged

	mu struct {
		sync.Mutex
		rtt          time.Duration
		rate         speed.Rate // of a peer over all connections, or of one request to the store
		backlog      int64      // bytes that the peer still has to send to other nodes
		totalBacklog int64      // the same, including this node
		lastUsed     time.Time
	}
}

func newRemote(t *Transport, id ids.NodeID) *remote {
	p := &remote{t: t, id: id, inflight: newBudget(min(t.cfg.PeerBytes, t.cfg.TotalBytes))}
	p.links = newPeerLinks(p)
	p.carrier = p.links
	p.mu.lastUsed = time.Now()
	return p
}

func (p *remote) isStore() bool { return p.links == nil }

// cost returns how much a page counts against the in-flight budgets. The store limits its own requests, so
// that it cannot hold the budget of the peers.
func (p *remote) cost(bytes int) int64 {
	if p.isStore() {
		return 0
	}
	return p.t.inflightCost(int64(bytes))
}

// candidate describes the source for selection. Requests to the store cost money and read whole ranges,
// so it does not share a prompt with a peer that works.
func (p *remote) candidate() topology.Source {
	rank := topology.RankPeer
	if p.isStore() {
		rank = topology.RankStore
	} else if p.degraded.Load() {
		rank = topology.RankDegraded
	}

	excluded := p.carrier.isUnhealthy()
	p.mu.Lock()
	defer p.mu.Unlock()
	return topology.Source{
		Node: p.id, RoundTrip: p.mu.rtt, QueuedBytes: p.assignedBytes.Load() + p.mu.backlog,
		BytesPerSecond: p.mu.rate.BytesPerSecond(), Excluded: excluded, Rank: rank,
	}
}

// markUsed postpones the time at which the source is forgotten.
func (p *remote) markUsed() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.mu.lastUsed = time.Now()
}

// isUnused reports whether the source can be forgotten.
func (p *remote) isUnused(now time.Time) bool {
	inFlight := p.inflight.inUse()
	p.mu.Lock()
	defer p.mu.Unlock()
	return inFlight == 0 && now.Sub(p.mu.lastUsed) > peerIdleTimeout
}

// releaseBudget returns bytes to the per-peer and global budgets.
func (p *remote) releaseBudget(user budgetUser, bytes int64) {
	if bytes > 0 {
		p.inflight.releaseFor(user, bytes)
		p.t.inflight.releaseFor(user, bytes)
	}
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

	now := time.Now()
	p.mu.lastUsed = now
	if bytes > 0 {
		p.mu.rate.Record(now.Add(-took), now, float64(bytes))
	}
	p.setBacklogLocked(backlog)
}

// recordPong updates the estimates after a ping.
func (p *remote) recordPong(took time.Duration, backlog int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	took = max(took, 1)
	p.mu.rtt = (7*cmp.Or(p.mu.rtt, took) + took) / 8 // a moving average
	p.setBacklogLocked(backlog)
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
	Links          []LinkState   // the main link first
}

func (p *remote) state() PeerState {
	p.t.speedMu.Lock()
	problem := p.speed.Problem()
	p.t.speedMu.Unlock()

	s := PeerState{Node: p.id, InFlightBytes: p.inflight.inUse(), SpeedProblem: problem}
	p.links.describe(&s)

	p.mu.Lock()
	defer p.mu.Unlock()
	s.RTT, s.BytesPerSecond = p.mu.rtt, p.mu.rate.BytesPerSecond()
	return s
}
