package placement

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// PlanRebalance plans migrations from nodes above their fair share to nodes below it. Shares of
// bytes and hot sessions are proportional to capacity, and those of hit traffic are equal.
// Nothing moves unless a node exceeds its share by Options.Slack.
//
// Without weights, it evens out the sessions in use, because only they bring load with them.
//
// Plans are stable: after one is executed, the next is empty until usage changes noticeably.
func PlanRebalance(usage *Usage, opts Options) (*Plan, error) {
	opts.Weights = cmp.Or(opts.Weights, Weights{HotSessions: 1})
	planLedger, err := newLedger(usage, opts)
	if err != nil {
		return nil, err
	}

	balancer := rebalancer{
		ledger:  planLedger,
		chooser: chooser{ledger: planLedger},
		plan:    &Plan{},
		moved:   make([]bool, len(usage.Sessions)),
	}
	balancer.run()

	// A later pass may have moved a session again. Copying it twice would be wasteful, so send it
	// directly to its final node.
	if balancer.movedTwice {
		if balancer.plan, err = collapseMoves(usage, opts, balancer.plan); err != nil {
			return nil, err
		}
	}
	balancer.plan.estimateDuration(planLedger)
	return balancer.plan, nil
}

// maxPasses limits how often shares are recomputed. They change only when shared blocks are
// duplicated.
const maxPasses = 32

// rebalancer holds the state of one PlanRebalance call. It works in passes: each pass recomputes
// the fair shares and then greedily moves sessions off the overloaded nodes. A node's load is its
// relative excess over its fair share.
type rebalancer struct {
	ledger     *ledger
	chooser    chooser
	plan       *Plan
	moved      []bool // sessions that the plan moves
	movedTwice bool   // some session has several moves, which collapseMoves merges
}

// candidate is a session on an overloaded node. Loads are rounded to powers of two, so that similar
// values tie and the idle time decides.
type candidate struct {
	session        int
	loadExponent   int // binary exponent of the node's load
	reliefExponent int // binary exponent of the load that moving the session removes
	idle           time.Duration
}

// run evens out the load.
func (b *rebalancer) run() {
	for range maxPasses {
		if !b.runPass() {
			return
		}
	}
}

// runPass moves sessions off overloaded nodes and reports whether any moved.
func (b *rebalancer) runPass() (moved bool) {
	l := b.ledger
	l.recomputeShares()
	overloaded := make([]bool, len(l.nodes))
	anyOverloaded := false
	for i := range l.nodes {
		if e := &l.nodes[i]; e.isTarget && e.load > l.opts.Slack {
			overloaded[i], anyOverloaded = true, true
		}
	}

	if !anyOverloaded || l.order.Len() < 2 {
		return false
	}

	candidates := b.candidates(overloaded)

	// A node must exceed Slack to count as overloaded, but is then unloaded down to half of it.
	// This gap keeps a small change in usage from causing another plan.
	for _, cand := range candidates {
		from := &l.nodes[l.owner[cand.session]]
		if from.load <= l.opts.Slack/2 {
			continue
		}
		if b.plan.atLimit(&l.opts) {
			b.plan.Truncated = true
			return false
		}
		moved = b.tryMove(cand.session) || moved
	}
	return moved
}

// candidates orders the sessions to consider. The most overloaded nodes go first. Large sessions
// precede small ones, which can fill the remainder. Among similar sizes, the most recently used session
// goes first, because it is the most likely to be used again.
func (b *rebalancer) candidates(overloaded []bool) []candidate {
	l := b.ledger
	var out []candidate
	for i, owner := range l.owner {
		if owner < 0 || !overloaded[owner] {
			continue
		}

		session := &l.usage.Sessions[i]
		node := &l.nodes[owner]

		// relief is how much the owner's load would fall without the session. If it would not fall,
		// moving the session is pointless.
		relief := node.load - l.loadWithout(node, session)
		if relief <= 0 {
			continue
		}

		_, loadExponent := math.Frexp(node.load)
		_, reliefExponent := math.Frexp(relief)
		out = append(out, candidate{i, loadExponent, reliefExponent, session.Idle})
	}

	slices.SortFunc(out, func(x, y candidate) int {
		switch {
		case x.loadExponent != y.loadExponent:
			return y.loadExponent - x.loadExponent
		case x.reliefExponent != y.reliefExponent:
			return y.reliefExponent - x.reliefExponent
		case x.idle != y.idle:
			return cmp.Compare(x.idle, y.idle)
		}

		// The ID breaks ties, so that the plan is deterministic.
		return cmp.Compare(l.usage.Sessions[x.session].ID, l.usage.Sessions[y.session].ID)
	})
	return out
}

// tryMove moves session i if some target would end up near its share, or no more loaded than the
// source.
func (b *rebalancer) tryMove(i int) bool {
	l := b.ledger
	from := l.owner[i]
	source := &l.nodes[from]
	session := &l.usage.Sessions[i]

	// Work out the source's load without the session, which limits how loaded the target may become.
	sourceLoadAfter := l.loadWithout(source, session)

	// A small session must leave the target less loaded than the source by a margin, or a slight
	// change in usage would move it back. The margin is a quarter of Slack, scaled by the source's
	// remaining load, and shrinks to 0 as the load that the move removes grows.
	removedLoad := source.load - sourceLoadAfter
	margin := max(0, l.opts.Slack/4*(1+max(0, sourceLoadAfter))-2*removedLoad)
	maxLoad := max(l.opts.Slack/2, sourceLoadAfter-margin)
	chosen, ok := b.chooser.choose(i, quickSearch, func(target *NodeUsage, load float64) bool {
		return load <= maxLoad && load < source.load && session.Bytes.Sum() <= target.Budget.Sum()
	})
	if !ok {
		return false
	}

	reason := l.name(from) + " is " + loadText(source.load) + ", " +
		l.name(chosen.node) + " " + loadText(l.nodes[chosen.node].load)
	if session.Idle >= time.Second {
		reason += "; idle for " + session.Idle.Truncate(time.Second).String()
	}

	b.movedTwice = b.movedTwice || b.moved[i]
	b.moved[i] = true
	b.plan.add(l, i, chosen, reason)
	return true
}
