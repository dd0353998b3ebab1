package placement

import (
	"container/heap"
)

// maxTargetsTried limits the targets examined per session before falling back to a full scan.
const maxTargetsTried = 16

// Values for the exhaustive parameter of choose.
const exhaustiveSearch, quickSearch = true, false

// choice is a target for a session.
type choice struct {
	node         int32   // index into ledger.nodes
	missingBytes int64   // bytes to copy
	score        float64 // lower is better
}

// chooser picks the target node of a session's migration. It prefers nodes with a low load and
// nodes that already hold the session's shared blocks. Sessions and nodes are identified by their
// indexes in the ledger.
type chooser struct {
	ledger *ledger
	popped []int32 // scratch space for tryLeastLoaded
}

// acceptFunc reports whether a target may receive a session, given the load that it would then have.
type acceptFunc func(target *NodeUsage, load float64) bool

// evaluate scores node to as the target of session i. It returns false if the node is not acceptable.
func (c *chooser) evaluate(i int, to int32, accepts acceptFunc) (choice, bool) {
	l := c.ledger
	session := &l.usage.Sessions[i]
	from := l.owner[i]
	target := &l.nodes[to]
	if !target.isTarget || to == from {
		return choice{}, false
	}

	missingBytes := l.missingBytes(session, from, to)
	load := l.loadAfter(session, to, missingBytes)
	if !accepts(target.usage, load) {
		return choice{}, false
	}

	sessionBytes := max(1, session.Bytes.Sum()+l.sharedBytes(session))

	// Add a penalty for the fraction of the session that must be copied. A target that has none of
	// it scores as if its load were higher by Options.Slack.
	score := load + l.opts.Slack*float64(missingBytes)/float64(sessionBytes)
	return choice{node: to, missingBytes: missingBytes, score: score}, true
}

// sharedBytes returns the size of the prefix that a session shares with others.
func (l *ledger) sharedBytes(s *SessionUsage) (sum int64) {
	for _, r := range s.Shared {
		sum += l.usage.Shared[r].Bytes
	}
	return sum
}

// loadAfter returns the load that node to would have after receiving a session, for which it must
// copy missingBytes.
func (l *ledger) loadAfter(s *SessionUsage, to int32, missingBytes int64) float64 {
	e := &l.nodes[to]
	hot := e.hot
	if l.isHot(s) {
		hot++
	}
	return l.loadWith(e, e.bytes+missingBytes, hot, e.traffic+s.HitBytesPerSecond)
}

// choose picks the best target among the nodes that hold the session's shared blocks and the least
// loaded node that fits. With exhaustive, it finds a target whenever one exists.
func (c *chooser) choose(i int, exhaustive bool, accepts acceptFunc) (best choice, ok bool) {
	ledger := c.ledger
	session := &ledger.usage.Sessions[i]
	consider := func(to int32) bool {
		option, fits := c.evaluate(i, to, accepts)
		if fits && (!ok || option.score < best.score || (option.score == best.score && option.node < best.node)) {
			best = option
			ok = true
		}
		return fits
	}

	// Try the nodes that already hold part of the session.
	for _, run := range session.Shared {
		copies := ledger.usage.Shared[run].Copies
		for k := 0; k < len(copies) && k < maxTargetsTried; k++ {
			if to, known := ledger.index[copies[k].Node]; known {
				consider(to)
			}
		}
	}

	// Try the least loaded nodes and, as a last resort, every node.
	if !c.tryLeastLoaded(consider) && !ok && exhaustive {
		for to := range ledger.nodes {
			consider(int32(to))
		}
	}
	return best, ok
}

// tryLeastLoaded considers targets in order of load until one fits.
func (c *chooser) tryLeastLoaded(consider func(to int32) bool) (found bool) {
	// The heap exposes only its minimum, so pop the targets that do not fit and push them back
	// afterwards.
	h := &c.ledger.order
	c.popped = c.popped[:0]
	for range maxTargetsTried {
		if h.Len() == 0 {
			break
		}
		found = consider(h.nodes[0])
		if found {
			break
		}
		c.popped = append(c.popped, heap.Pop(h).(int32))
	}

	for _, to := range c.popped {
		heap.Push(h, to)
	}
	return found
}
