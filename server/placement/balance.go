package placement

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// PlanRebalance plans migrations from nodes above their fair share to nodes below it. Shares of
// bytes and hot sessions are proportional to capacity, and shares of hit traffic to bandwidth.
// Nothing moves unless a node exceeds its share by Options.Slack.
//
// Plans are stable: after one is executed, the next is empty until usage changes noticeably.
func PlanRebalance(u *Usage, o Options) (*Plan, error) {
	l, err := newLedger(u, o)
	if err != nil {
		return nil, err
	}

	b := balance{l: l, c: chooser{l: l}, plan: &Plan{}, moved: make([]bool, len(u.Sessions))}
	for range maxPasses {
		if !b.runPass() {
			break
		}
	}

	if b.movedTwice {
		if direct, after, ok := collapseMoves(u, o, b.plan); ok {
			b.plan = direct
			l = after
		}
	}
	b.plan.estimateDuration(l)
	return b.plan, nil
}

// maxPasses limits how often shares are recomputed. They change only when shared blocks are
// duplicated.
const maxPasses = 32

type balance struct {
	l          *ledger
	c          chooser
	plan       *Plan
	moved      []bool // sessions that the plan moves
	movedTwice bool
}

// candidate is a session on an overloaded node.
type candidate struct {
	session int
	load    int // binary exponent of the node's load
	size    int // binary exponent of the load that moving the session removes
	idle    time.Duration
}

// runPass moves sessions off overloaded nodes and reports whether any moved.
func (b *balance) runPass() (moved bool) {
	l := b.l
	l.newPass()
	overloaded := make([]bool, len(l.nodes))
	anyOverloaded := false
	for i := range l.nodes {
		if e := &l.nodes[i]; e.target && e.load > l.opts.Slack {
			overloaded[i], anyOverloaded = true, true
		}
	}

	if !anyOverloaded || l.order.Len() < 2 {
		return false
	}

	candidates := b.candidates(overloaded)
	for _, cand := range candidates {
		from := &l.nodes[l.owner[cand.session]]
		if from.load <= l.opts.Slack/2 {
			continue
		}
		if b.plan.atLimit(&l.opts) {
			b.plan.More = true
			return false
		}
		moved = b.tryMove(cand.session) || moved
	}
	return moved
}

// candidates orders the sessions to consider. The most overloaded nodes go first, because space is
// limited. Large sessions precede small ones, which can fill the remainder. Among similar sizes,
// the idlest is the least disruptive.
func (b *balance) candidates(over []bool) []candidate {
	l := b.l
	var out []candidate
	for i, at := range l.owner {
		if at < 0 || !over[at] {
			continue
		}

		s := &l.usage.Sessions[i]
		e := &l.nodes[at]
		hot := e.hot
		if l.hot(s) {
			hot--
		}

		relief := e.load - l.loadWith(e, e.bytes-s.Bytes.Sum(), hot, e.traffic-s.HitBytesPerSecond)
		if relief <= 0 {
			continue
		}

		_, load := math.Frexp(e.load)
		_, size := math.Frexp(relief)
		out = append(out, candidate{i, load, size, s.Idle})
	}

	slices.SortFunc(out, func(x, y candidate) int {
		switch {
		case x.load != y.load:
			return y.load - x.load
		case x.size != y.size:
			return y.size - x.size
		case x.idle != y.idle:
			return cmp.Compare(y.idle, x.idle)
		}
		return cmp.Compare(l.usage.Sessions[x.session].ID, l.usage.Sessions[y.session].ID)
	})
	return out
}

// tryMove moves a session if some target would end up near its share, or no more loaded than the
// source.
func (b *balance) tryMove(i int) bool {
	l := b.l
	from := l.owner[i]
	source := &l.nodes[from]
	s := &l.usage.Sessions[i]
	hot := source.hot
	if l.hot(s) {
		hot--
	}

	after := l.loadWith(source, source.bytes-s.Bytes.Sum(), hot, source.traffic-s.HitBytesPerSecond)

	// Require a margin for small sessions, or a slight change in usage would move them back.
	margin := max(0, l.opts.Slack/4*(1+max(0, after))-2*(source.load-after))
	maxLoad := max(l.opts.Slack/2, after-margin)
	chosen, ok := b.c.choose(i, false, func(load float64) bool { return load <= maxLoad && load < source.load })
	if !ok {
		return false
	}

	reason := l.name(from) + " is " + loadText(source.load) + ", " +
		l.name(chosen.node) + " " + loadText(l.nodes[chosen.node].load)
	if s.Idle >= time.Second {
		reason += "; idle for " + s.Idle.Truncate(time.Second).String()
	}

	l.move(i, chosen.node, chosen.tiers)
	b.movedTwice = b.movedTwice || b.moved[i]
	b.moved[i] = true
	b.plan.add(l, i, from, chosen, reason)
	return true
}
