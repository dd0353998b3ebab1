package clustertest

import (
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// Gossip simulates membership on a Fabric. A node sees the nodes that it can reach, directly or
// through others, and learns of each change after a random delay. Nodes are identified by their
// index in the cluster.
type Gossip struct {
	fabric *Fabric
	seed   uint64

	mu     sync.Mutex
	nodes  map[int]topology.NodeInfo // every node ever started
	up     map[int]bool
	mute   map[int]bool
	frozen bool
}

// The gossip period and the longest delays before a failure or a recovery is noticed.
const (
	GossipInterval   = 200 * time.Millisecond
	MaxFailureDelay  = 4 * time.Second
	MaxRecoveryDelay = time.Second
)

// NewGossip returns simulated gossip on f. seed determines the delays.
func NewGossip(fabric *Fabric, seed uint64) *Gossip {
	return &Gossip{
		fabric: fabric,
		seed:   seed,
		nodes:  map[int]topology.NodeInfo{},
		up:     map[int]bool{},
		mute:   map[int]bool{},
	}
}

// Freeze stops or resumes updates of all views.
func (g *Gossip) Freeze(frozen bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.frozen = frozen
}

// Mute blocks or unblocks a node's gossip without affecting its other traffic.
func (g *Gossip) Mute(i int, mute bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.mute[i] = mute
}

func (g *Gossip) setUp(i int, up bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.up[i] = up
}

// reachableLocked returns the nodes that gossip from node i can reach.
func (g *Gossip) reachableLocked(i int) map[int]bool {
	seen := map[int]bool{i: true}
	for queue := []int{i}; len(queue) > 0; queue = queue[1:] {
		for j, up := range g.up {
			if up && !seen[j] && !g.mute[queue[0]] && !g.mute[j] && g.fabric.Connected(queue[0], j) {
				seen[j] = true
				queue = append(queue, j)
			}
		}
	}
	return seen
}

// Member is one node's gossip; it implements cluster.Members.
type Member struct {
	g          *Gossip
	self       int
	rng        *rand.Rand
	stop       chan struct{}
	loop       sync.WaitGroup
	closeOnce  sync.Once
	duplicates chan string

	mu       sync.Mutex
	view     *topology.View
	changed  chan struct{}
	noticeAt map[int]time.Time // when this member will notice each pending change
}

// Join starts node i's gossip.
func (g *Gossip) Join(i int, info topology.NodeInfo) *Member {
	info.Seen = true
	g.mu.Lock()
	g.nodes[i], g.up[i] = info, true
	g.mu.Unlock()

	m := &Member{
		g:          g,
		self:       i,
		rng:        rand.New(rand.NewPCG(g.seed, uint64(i)<<32|uint64(info.Incarnation))),
		stop:       make(chan struct{}),
		duplicates: make(chan string, 1),
		view:       &topology.View{},
		changed:    make(chan struct{}),
		noticeAt:   map[int]time.Time{},
	}

	m.updateView()
	m.loop.Go(m.run)
	return m
}

// run updates the view every GossipInterval until Close.
func (m *Member) run() {
	tick := time.NewTicker(GossipInterval)
	defer tick.Stop()
	for {
		select {
		case <-m.stop:
			return
		case <-tick.C:
			m.updateView()
		}
	}
}

// updateView compares the view with the true state of the network, and publishes the differences
// whose random delay has passed.
func (m *Member) updateView() {
	m.g.mu.Lock()
	defer m.g.mu.Unlock()

	if m.g.frozen {
		return
	}

	now := time.Now()
	reached := m.g.reachableLocked(m.self)
	m.mu.Lock()
	defer m.mu.Unlock()

	next := &topology.View{Version: m.view.Version + 1}
	viewChanged := false
	const maxIndexGap = 16                        // allows for unused indexes
	for i := range len(m.g.nodes) + maxIndexGap { // index order is also ID order
		info, known := m.g.nodes[i]
		if !known {
			continue
		}

		before, listed := m.view.Find(info.ID)
		info.Seen = m.g.up[i] && reached[i]
		info.Since = now
		unchanged := listed && before.Seen == info.Seen && before.Incarnation == info.Incarnation
		switch {
		case i == m.self && !listed: // a node sees itself at once
			viewChanged = true
		case unchanged, !listed && !info.Seen: // nothing to notice
			delete(m.noticeAt, i)
			info = before
		case m.noticeAt[i].IsZero(): // a new change: choose when it will be noticed
			maxDelay := MaxRecoveryDelay
			if !info.Seen {
				maxDelay = MaxFailureDelay
			}
			m.noticeAt[i] = now.Add(time.Duration(m.rng.Int64N(int64(maxDelay))))
			info = before
		case now.Before(m.noticeAt[i]): // not noticed yet
			info = before
		default: // noticed now
			delete(m.noticeAt, i)
			viewChanged = true
		}

		if info.ID != (ids.NodeID{}) {
			next.Nodes = append(next.Nodes, info)
		}
	}

	if viewChanged {
		m.view = next
		close(m.changed)
		m.changed = make(chan struct{})
	}
}

// View implements cluster.Members.
func (m *Member) View() *topology.View {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view
}

// Changed implements cluster.Members.
func (m *Member) Changed() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// Address implements cluster.Members.
func (m *Member) Address() string { return "gossip" }

// JoinAttempted implements cluster.Members.
func (*Member) JoinAttempted() <-chan struct{} {
	attempted := make(chan struct{})
	close(attempted)
	return attempted
}

// Conflicts implements cluster.Members.
func (*Member) Conflicts() int64 { return 0 }

// Refused implements cluster.Members.
func (*Member) Refused() int64 { return 0 }

// GossipBlocked implements cluster.Members.
func (*Member) GossipBlocked() bool { return false }

// Probe implements cluster.Members.
func (m *Member) Probe(node topology.NodeInfo) error {
	m.g.mu.Lock()
	defer m.g.mu.Unlock()
	for i, other := range m.g.nodes {
		if other.ID == node.ID && (m.g.mute[i] || m.g.mute[m.self]) {
			return errors.New("its gossip port does not answer")
		}
	}
	return nil
}

// Duplicates implements cluster.Members.
func (m *Member) Duplicates() <-chan string { return m.duplicates }

// ReportDuplicate simulates gossip that places this node at another address.
func (m *Member) ReportDuplicate(address string) { m.duplicates <- address }

// Leave implements cluster.Members.
func (m *Member) Leave() error {
	m.g.mu.Lock()
	info := m.g.nodes[m.self]
	info.Left = true
	m.g.nodes[m.self] = info
	m.g.mu.Unlock()
	return m.Close()
}

// Close implements cluster.Members.
func (m *Member) Close() error {
	m.closeOnce.Do(func() {
		m.g.setUp(m.self, false)
		close(m.stop)
		m.loop.Wait()
	})
	return nil
}
