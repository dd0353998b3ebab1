package placement

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
)

// PlanDrain plans emptying nodes. Sessions migrate in order of importance; then unreplicated blocks
// are copied, hot ones first. It returns ErrUnknownNode, or ErrNoTarget if no other node is up and
// there is no object store.
func PlanDrain(u *Usage, nodes []ids.NodeID, o Options) (*Plan, error) {
	l, err := newLedger(u, o)
	if err != nil {
		return nil, err
	}

	// Exclude all drained nodes from the targets first, so that none receives another's sessions.
	drained := make([]bool, len(u.Nodes))
	for _, id := range nodes {
		i, known := l.index[id]
		if !known {
			return nil, fmt.Errorf("drain %s: %w", id.Short(), ErrUnknownNode)
		}
		drained[i] = true
		l.nodes[i].isTarget = false
	}

	hasTarget := slices.ContainsFunc(l.nodes, func(e nodeEntry) bool { return e.isTarget })
	if !hasTarget && !o.HasObjectStore {
		return nil, fmt.Errorf("drain of %s: no live node would remain to take %d sessions: %w",
			joinNodeNames(l, drained), countSessionsOn(l, drained), ErrNoTarget)
	}

	d := drainPlanner{ledger: l, chooser: chooser{ledger: l}, plan: &Plan{}, drained: drained}
	d.placeSessions()
	for i := range u.Nodes {
		// After the sessions, plan the unreplicated blocks, or leave them to the next plan if this
		// one is full.
		switch n := &u.Nodes[i]; {
		case drained[i] && !d.atLimit():
			d.placeUnreplicated(int32(i))
		case drained[i]:
			d.plan.Truncated = d.plan.Truncated || n.UnreplicatedHotBytes+n.UnreplicatedColdBytes > 0
		}
	}

	// The store takes a session's blocks only from the last node. Elsewhere the session has to move.
	for i := range d.plan.Unplaced {
		u := &d.plan.Unplaced[i]
		u.ToObjectStore = o.HasObjectStore && (u.Session == "" || !hasTarget)
		if !hasTarget {
			u.Reason = "this is the last node in service"
		}
	}
	d.plan.estimateDuration(l)
	return d.plan, nil
}

// joinNodeNames returns the comma-separated names of the selected nodes.
func joinNodeNames(l *ledger, selected []bool) (s string) {
	for i, isSelected := range selected {
		if isSelected && s != "" {
			s += ", "
		}
		if isSelected {
			s += l.name(int32(i))
		}
	}
	return s
}

// countSessionsOn counts the sessions that the selected nodes own.
func countSessionsOn(l *ledger, selected []bool) (n int) {
	for _, owner := range l.owner {
		if owner >= 0 && selected[owner] {
			n++
		}
	}
	return n
}

// drainPlanner holds the state of one PlanDrain call.
type drainPlanner struct {
	ledger  *ledger
	chooser chooser
	plan    *Plan
	drained []bool // by node index
}

// placeSessions assigns targets to the drained nodes' sessions. It retries those that do not fit
// after any progress, because their shared blocks may have reached a target.
func (d *drainPlanner) placeSessions() {
	l := d.ledger
	var pending []int
	for i, owner := range l.owner {
		if owner >= 0 && d.drained[owner] {
			pending = append(pending, i)
		}
	}

	// The most important sessions choose first, in case the targets run out of room.
	slices.SortFunc(
		pending,
		func(a, b int) int { return compareImportance(&l.usage.Sessions[a], &l.usage.Sessions[b]) },
	)
	for madeProgress := true; madeProgress && len(pending) > 0; {
		madeProgress = false
		d.chooser.minUnplaceableBytes = 0
		l.recomputeShares()
		var stillPending []int
		for _, i := range pending {
			if d.atLimit() || !d.placeSession(i) {
				stillPending = append(stillPending, i)
			} else {
				madeProgress = true
			}
		}
		pending = stillPending
	}

	// Sessions left over because of a limit belong in the next plan. Otherwise they do not fit
	// anywhere.
	if d.atLimit() {
		d.plan.Truncated = len(pending) > 0
		return
	}

	for _, i := range pending {
		s := &l.usage.Sessions[i]
		bytes := s.Bytes.Sum() + l.sharedBytes(s)
		d.plan.Unplaced = append(d.plan.Unplaced, UnplacedData{Session: s.ID, Node: s.Owner, Bytes: bytes,
			Reason: "no live node has room for " + units.FormatBytes(bytes)})
	}
}

// compareImportance orders sessions by descending priority, then most recently used first.
func compareImportance(a, b *SessionUsage) int {
	switch {
	case a.Priority != b.Priority:
		return b.Priority - a.Priority
	case a.Idle != b.Idle:
		return cmp.Compare(a.Idle, b.Idle)
	}
	return cmp.Compare(a.ID, b.ID)
}

func (d *drainPlanner) atLimit() bool { return d.plan.atLimit(&d.ledger.opts) }

// atLimit reports whether the plan has reached MaxMigrations or MaxBytes.
func (p *Plan) atLimit(o *Options) bool {
	return (o.MaxMigrations > 0 && len(p.Migrations) >= o.MaxMigrations) || (o.MaxBytes > 0 && p.Bytes >= o.MaxBytes)
}

// placeSession plans the migration of session i. It returns false if no target has room.
func (d *drainPlanner) placeSession(i int) bool {
	l := d.ledger
	from := l.owner[i]
	anyLoad := func(float64) bool { return true }
	chosen, ok := d.chooser.choose(i, exhaustiveSearch, anyLoad)
	if !ok {
		return false
	}

	// The pages of a session on disk should still survive a restart after the drain.
	if l.nodes[from].usage.HasDisks() && !l.nodes[chosen.node].usage.HasDisks() {
		amongDisks := chooser{ledger: l, needsDisk: true}
		if onDisk, ok := amongDisks.choose(i, exhaustiveSearch, anyLoad); ok {
			chosen = onDisk
		}
	}

	s := &l.usage.Sessions[i]
	reason := l.name(from) + " is being drained; " + l.name(chosen.node) + " is " + loadText(l.nodes[chosen.node].load)
	if shared := s.Bytes.Sum() + l.sharedBytes(s) - chosen.missingBytes; shared > 0 {
		reason += " and has " + units.FormatBytes(shared) + " of it"
	}

	l.move(i, chosen.node, chosen.tiers)
	d.plan.add(l, i, from, chosen, reason)
	return true
}

// add appends the migration of session i to the plan.
func (p *Plan) add(l *ledger, i int, from int32, target choice, reason string) {
	s := &l.usage.Sessions[i]
	p.Bytes += target.missingBytes
	p.Migrations = append(p.Migrations, Migration{
		Session: s.ID,
		From:    l.nodes[from].usage.ID,
		To:      l.nodes[target.node].usage.ID,
		Epoch:   s.Epoch,
		Bytes:   target.missingBytes,
		Tiers:   target.tiers,
		Reason:  reason,
	})
}

// placeUnreplicated plans copies or drops of the blocks that only this node holds.
func (d *drainPlanner) placeUnreplicated(from int32) {
	n := d.ledger.nodes[from].usage
	d.spreadCopies(from, n.UnreplicatedHotBytes, true)
	if n.UnreplicatedColdBytes > 0 && d.ledger.opts.DropCold {
		d.plan.Drops = append(d.plan.Drops, BlockDrop{Node: n.ID, Bytes: n.UnreplicatedColdBytes,
			Reason: units.FormatBytes(n.UnreplicatedColdBytes) + " of cold blocks are dropped as requested"})
		return
	}
	d.spreadCopies(from, n.UnreplicatedColdBytes, false)
}

// spreadCopies divides bytes among the targets. Those of a node with disks go to targets with disks first.
func (d *drainPlanner) spreadCopies(from int32, bytes int64, hot bool) {
	l := d.ledger
	var preferred, others []int32
	for i := range l.nodes {
		switch e := &l.nodes[i]; {
		case !e.isTarget:
		case e.usage.HasDisks() || !l.nodes[from].usage.HasDisks():
			preferred = append(preferred, int32(i))
		default:
			others = append(others, int32(i))
		}
	}

	bytes = d.spreadAmong(preferred, from, bytes, hot)
	bytes = d.spreadAmong(others, from, bytes, hot)
	if bytes > 0 {
		kind := "cold"
		if hot {
			kind = "hot"
		}
		d.plan.Unplaced = append(d.plan.Unplaced, UnplacedData{Node: l.nodes[from].usage.ID, Bytes: bytes,
			Reason: "no live node has room for " + units.FormatBytes(bytes) + " of unreplicated " + kind + " blocks"})
	}
}

// spreadAmong divides bytes as evenly as possible among some targets, and returns how many do not fit.
func (d *drainPlanner) spreadAmong(targets []int32, from int32, bytes int64, hot bool) int64 {
	l := d.ledger

	// Fill the smallest target first, so that the others absorb what it cannot take.
	slices.SortStableFunc(targets, func(a, b int32) int { return cmp.Compare(l.roomOf(a), l.roomOf(b)) })
	for k, to := range targets {
		// Offer an equal part of what remains, rounded up.
		shareBytes := min(l.roomOf(to), (bytes+int64(len(targets)-k)-1)/int64(len(targets)-k))
		if shareBytes <= 0 {
			continue
		}

		// Count the copy against the target's room, so that the node's other blocks are planned
		// around it.
		target := &l.nodes[to]
		var tiers TierBytes
		tiers[target.usage.lastTier()] = shareBytes
		target.unevictable = target.unevictable.plus(tiers)
		target.bytes += shareBytes
		bytes -= shareBytes
		d.plan.Bytes += shareBytes
		d.plan.Copies = append(d.plan.Copies, BlockCopy{
			From:   l.nodes[from].usage.ID,
			To:     target.usage.ID,
			Hot:    hot,
			Bytes:  shareBytes,
			Tiers:  tiers,
			Reason: "only " + l.name(from) + " holds these blocks; " + l.name(to) + " takes a share",
		})
	}
	return bytes
}
