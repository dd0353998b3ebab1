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
	node         int32     // index into ledger.nodes
	missingBytes int64     // bytes to copy
	tiers        TierBytes // those bytes by destination tier
	score        float64   // lower is better
}

// chooser picks the target node of a session's migration. It prefers nodes with a low load and
// nodes that already hold the session's shared blocks. Sessions and nodes are identified by their
// indexes in the ledger.
type chooser struct {
	ledger    *ledger
	needsDisk bool // the session must fit on the target's disks
	// tooLarge, if not 0, is a session size known to fit on no target. It is used only during a
	// drain, where free space never grows.
	minUnplaceableBytes int64
	popped              []int32 // scratch space for tryLeastLoaded
}

// evaluate scores node to as the target of session i. It returns false if the session does not fit
// there, or if accepts rejects the node's resulting load.
func (c *chooser) evaluate(i int, to int32, accepts func(load float64) bool) (choice, bool) {
	l := c.ledger
	session := &l.usage.Sessions[i]
	from := l.owner[i]
	target := &l.nodes[to]
	if !target.isTarget || to == from {
		return choice{}, false
	}

	// Only the bytes that the target lacks need room there.
	missingBytes := l.missingBytes(session, from, to)
	tiers, fits := target.assignToTiers(missingBytes)
	if !fits || (c.needsDisk && (!target.usage.HasDisks() || missingBytes.Sum() > l.roomOf(to))) {
		return choice{}, false
	}

	load := l.loadAfter(session, to, missingBytes.Sum())
	if !accepts(load) {
		return choice{}, false
	}

	sessionBytes := max(1, session.Bytes.Sum()+l.sharedBytes(session))

	// Add a penalty for the fraction of the session that must be copied. A target that has none of
	// it scores as if its load were higher by Options.Slack.
	score := load + l.opts.Slack*float64(missingBytes.Sum())/float64(sessionBytes)
	return choice{node: to, missingBytes: missingBytes.Sum(), tiers: tiers, score: score}, true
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
func (c *chooser) choose(i int, exhaustive bool, accepts func(load float64) bool) (best choice, ok bool) {
	ledger := c.ledger
	session := &ledger.usage.Sessions[i]
	if ownBytes := session.Bytes.Sum(); exhaustive && c.minUnplaceableBytes > 0 && ownBytes >= c.minUnplaceableBytes {
		return choice{}, false
	}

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
		var maxRoom int64
		for to := range ledger.nodes {
			if entry := &ledger.nodes[to]; entry.isTarget && int32(to) != ledger.owner[i] {
				consider(int32(to))
				maxRoom = max(maxRoom, entry.freeBytes())
			}
		}

		// Remember that no target has this much room, so that larger sessions skip the full scan.
		if !ok {
			c.minUnplaceableBytes = maxRoom + 1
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
