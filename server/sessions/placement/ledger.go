package placement

import (
	"container/heap"
	"fmt"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// ledger is the planner's projection of the cluster after the steps planned so far. It refers to
// nodes, sessions and shared runs (see SharedRun) by their indexes in the Usage.
//
// A target is a node that may receive data. Each target has a fair share of the cluster's bytes,
// hot sessions and hit traffic, and its load is its relative excess over that share.
type ledger struct {
	usage *Usage
	opts  Options
	index map[ids.NodeID]int32
	nodes []nodeEntry
	owner []int32          // node index per session; -1 if unknown
	runs  map[runKey]int32 // for each copy of a shared run, the node's sessions that include it
	order targetHeap       // the targets, least loaded first

	// Totals over the eligible targets, computed by recomputeShares.
	total struct{ bytes, hot, traffic, budget, targets int64 }
}

// nodeEntry is the projected state of one node.
type nodeEntry struct {
	usage     *NodeUsage
	isTarget  bool    // may receive data
	isLeaving bool    // is being drained, so the targets will share its load
	bytes     int64   // bytes that belong to sessions
	hot       int64   // sessions used within Options.HotWindow
	empty     int64   // idle sessions without a size that a drain has placed here
	traffic   int64   // hit throughput in bytes per second
	load      float64 // excess over the fair share; 0.2 is 20%
	heapIndex int     // -1 if not in the heap
}

// runKey identifies the copy of a shared run on one node.
type runKey struct{ run, node int32 }

// newLedger returns the ledger before any step. It fails if the usage is inconsistent.
func newLedger(usage *Usage, opts Options) (*ledger, error) {
	l := &ledger{
		usage: usage,
		opts:  opts.withDefaults(),
		index: make(map[ids.NodeID]int32, len(usage.Nodes)),
		runs:  map[runKey]int32{},
	}

	l.nodes = make([]nodeEntry, len(usage.Nodes))
	for i := range usage.Nodes {
		node := &usage.Nodes[i]
		if _, duplicate := l.index[node.ID]; duplicate {
			return nil, fmt.Errorf("node %s is named twice", node.ID)
		}

		l.index[node.ID] = int32(i)
		l.nodes[i] = nodeEntry{
			usage:     node,
			isTarget:  node.Status == topology.Up && !node.DirectoryOnly,
			bytes:     node.SessionBytes,
			traffic:   node.HitBytesPerSecond,
			heapIndex: -1,
		}
	}

	// Record where the shared runs are before adding the sessions, which count themselves as their
	// users.
	for run := range usage.Shared {
		for _, runCopy := range usage.Shared[run].Copies {
			if i, known := l.index[runCopy.Node]; known {
				l.runs[runKey{int32(run), i}] = 0
			}
		}
	}

	l.owner = make([]int32, len(usage.Sessions))
	for i := range usage.Sessions {
		if err := l.addSession(i); err != nil {
			return nil, err
		}
	}
	return l, nil
}

// addSession adds session i to its owner's count of hot sessions and to the users of its shared runs.
func (l *ledger) addSession(i int) error {
	session := &l.usage.Sessions[i]
	owner, known := l.index[session.Owner]

	// A session whose owner is not in the usage is ignored by the planner.
	if !known {
		l.owner[i] = -1
		return nil
	}

	l.owner[i] = owner
	if l.isHot(session) {
		l.nodes[owner].hot++
	}

	for _, run := range session.Shared {
		if run < 0 || int(run) >= len(l.usage.Shared) {
			return fmt.Errorf("session %s shares run %d of %d", session.ID, run, len(l.usage.Shared))
		}
		if l.holds(owner, run) {
			l.runs[runKey{run, owner}]++
		}
	}
	return nil
}

// isHot reports whether a session was used within Options.HotWindow.
func (l *ledger) isHot(s *SessionUsage) bool { return s.Idle < l.opts.HotWindow }

// name returns the display name of node i.
func (l *ledger) name(i int32) string {
	if n := l.nodes[i].usage; n.Name != "" {
		return n.Name
	}
	return l.nodes[i].usage.ID.Short()
}

// recomputeShares recomputes the shares and rebuilds the target heap.
func (l *ledger) recomputeShares() {
	l.total.bytes = 0
	l.total.hot = 0
	l.total.traffic = 0
	l.total.budget = 0
	l.total.targets = 0
	for i := range l.nodes {
		e := &l.nodes[i]
		if e.isTarget || e.isLeaving {
			l.total.bytes += e.bytes
			l.total.hot += e.hot
			l.total.traffic += e.traffic
		}
		if e.isTarget {
			l.total.budget += e.usage.Budget.Sum()
			l.total.targets++
		}
	}

	// Loads are relative to the totals, so they can be computed only now.
	l.order = targetHeap{l: l, nodes: l.order.nodes[:0]}
	for i := range l.nodes {
		if e := &l.nodes[i]; e.isTarget {
			e.load = l.loadWith(e, e.bytes, e.hot, e.traffic)
			e.heapIndex = len(l.order.nodes)
			l.order.nodes = append(l.order.nodes, int32(i))
		}
	}
	heap.Init(&l.order)
}

// Minimum denominators for load, so that tiny shares do not turn noise into imbalance.
const (
	minFairFill        = 0.02 // of a node's budget
	minFairHotSessions = 5    // sessions
	minFairTraffic     = 1e7  // bytes per second
)

// loadWithout returns the load that a node would have after one of its sessions has left.
func (l *ledger) loadWithout(e *nodeEntry, s *SessionUsage) float64 {
	hot := e.hot
	if l.isHot(s) {
		hot--
	}
	return l.loadWith(e, e.bytes-s.Bytes.Sum(), hot, e.traffic-s.HitBytesPerSecond)
}

// loadWith returns the load that a node would have with the given session bytes, hot sessions and
// hit traffic: the weighted mean of its relative excess over its fair share of each.
func (l *ledger) loadWith(e *nodeEntry, bytes, hot, traffic int64) float64 {
	w := &l.opts.Weights
	budget := float64(e.usage.Budget.Sum())
	share := budget / max(1, float64(l.total.budget))
	load := w.Bytes*excess(bytes, float64(l.total.bytes)*share, minFairFill*budget) +
		w.HotSessions*excess(hot, float64(l.total.hot)*share, minFairHotSessions) +
		w.HitTraffic*excess(traffic, float64(l.total.traffic)/float64(max(1, l.total.targets)), minFairTraffic)
	return load / (w.Bytes + w.HotSessions + w.HitTraffic)
}

// excess returns by what fraction amount exceeds fair. floor is the smallest denominator.
func excess(amount int64, fair, floor float64) float64 {
	return (float64(amount) - fair) / max(fair, floor, 1)
}

// holds reports whether a node has a copy of a shared run.
func (l *ledger) holds(node, run int32) bool {
	_, present := l.runs[runKey{run, node}]
	return present
}

// missingBytes returns the bytes of a session that a target lacks.
func (l *ledger) missingBytes(s *SessionUsage, from, to int32) int64 {
	bytes := s.Bytes.Sum()
	for _, r := range s.Shared {
		if l.holds(from, r) && !l.holds(to, r) {
			bytes += l.usage.Shared[r].Bytes
		}
	}
	return bytes
}

// move applies a session's migration to the ledger.
func (l *ledger) move(i int, to int32) {
	s := &l.usage.Sessions[i]
	from := l.owner[i]
	source := &l.nodes[from]
	target := &l.nodes[to]
	source.bytes -= s.Bytes.Sum()
	target.bytes += l.missingBytes(s, from, to)

	// A shared run is copied to the target once, and leaves the source with its last user.
	for _, r := range s.Shared {
		if l.holds(from, r) || l.holds(to, r) {
			l.runs[runKey{r, to}]++
		}
		if key := (runKey{r, from}); l.runs[key] > 1 {
			l.runs[key]--
		} else if l.holds(from, r) {
			source.bytes -= l.usage.Shared[r].Bytes
			delete(l.runs, key)
		}
	}

	// Transfer the session's hot count and traffic. The totals stay as they are until recomputeShares.
	l.owner[i] = to
	if l.isHot(s) {
		source.hot--
		target.hot++
	}

	source.traffic -= s.HitBytesPerSecond
	target.traffic += s.HitBytesPerSecond
	l.updateLoad(from)
	l.updateLoad(to)
}

// updateLoad recomputes the load of node i and its position in the heap.
func (l *ledger) updateLoad(i int32) {
	if e := &l.nodes[i]; e.isTarget {
		e.load = l.loadWith(e, e.bytes, e.hot, e.traffic)
		if e.heapIndex >= 0 {
			heap.Fix(&l.order, e.heapIndex)
		}
	}
}

// targetHeap orders targets by load, then by index.
type targetHeap struct {
	l     *ledger
	nodes []int32
}

func (h *targetHeap) Len() int { return len(h.nodes) }

func (h *targetHeap) Less(i, j int) bool {
	a, b := h.nodes[i], h.nodes[j]
	if x, y := h.l.nodes[a].load, h.l.nodes[b].load; x != y {
		return x < y
	}
	return a < b
}

func (h *targetHeap) Swap(i, j int) {
	h.nodes[i], h.nodes[j] = h.nodes[j], h.nodes[i]
	h.l.nodes[h.nodes[i]].heapIndex, h.l.nodes[h.nodes[j]].heapIndex = i, j
}

func (h *targetHeap) Push(x any) {
	i := x.(int32)
	h.l.nodes[i].heapIndex = len(h.nodes)
	h.nodes = append(h.nodes, i)
}

func (h *targetHeap) Pop() any {
	i := h.nodes[len(h.nodes)-1]
	h.nodes = h.nodes[:len(h.nodes)-1]
	h.l.nodes[i].heapIndex = -1
	return i
}
