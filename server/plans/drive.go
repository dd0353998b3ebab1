package plans

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// Bounds of driving.
const (
	moveWithin   = 30 * time.Minute // one session
	stallPause   = 2 * time.Second  // before a round or a try that got nowhere is repeated
	rateOver     = 5 * time.Second  // bandwidth is measured
	maxRateMarks = 64
	countEvery   = time.Second // of the sessions of a node that is drained
	// relievePatience is for the votes of a node that is drained: another one that went down is
	// counted on for 10 s.
	relievePatience = 30 * time.Second
	// lastTry is left before the deadline of a drain that waits for that: to copy what engines
	// wrote meanwhile. The clock of plans is a second coarse.
	lastTry = 3 * time.Second
)

// driver carries out one plan while this node leads.
type driver struct {
	r    *Runner
	plan []byte

	// Owned by run.
	attempt uint32 // to copy
	stalls  int
	reason  string    // why a move failed last, in the rounds before this one
	moved   int64     // sessions, when a round began last
	least   uint64    // blocks that a try to copy left, of all tries
	copied  int64     // by earlier tries of this round
	asked   time.Time // when the node was to give its vote; zero: not yet
	last    *kvtierv1.EvacuateResponse
	told    time.Time // when the node told of its copies last; zero: not of a try that this driver saw going on
	marks   []mark
	count   sessionCount
	counted time.Time         // when; zero: count is not to be used
	lessAt  time.Time         // when those of count that others are to take became less, or were there first
	refused map[way]time.Time // since when no move can be begun, as somebody does not answer

	mu   sync.Mutex
	live *kvtierv1.PlanLive
}

// way is where sessions move from, and where to.
type way struct{ from, to placement.NodeID }

// mark is how many bytes had been copied at a time.
type mark struct {
	at    time.Time
	bytes int64
}

func (d *driver) run() {
	d.attempt, d.least, d.refused = 1, math.MaxUint64, map[way]time.Time{}
	for {
		p := d.r.plan(d.plan)
		switch {
		case p == nil:
			return
		case directory.PlanEnded(p):
			d.stop(p)
			return
		case !d.r.leads():
			return
		}
		every := driveEvery
		if d.step(p) {
			every = driveSoonest
		}
		if !pause(d.r.ctx, every) {
			return
		}
	}
}

// stop ends the moves of a plan that has ended: who ended it may not have known of them.
func (d *driver) stop(p *directory.Plan) {
	if p.GetState() == done {
		return
	}
	for _, x := range p.GetSteps() {
		if x.GetKind() != moveKind || x.GetState() != stepSkipped {
			continue
		}
		ctx, cancel := context.WithTimeout(d.r.ctx, askWithin)
		if at, known := d.r.session(x.GetSession()); known && at.owner == idOf(x.GetFrom()) {
			if m, err := d.r.cfg.Mover.MoveProgress(ctx, at.owner, x.GetSession()); err == nil && !m.GetEnded() {
				if err := d.r.cfg.Mover.CancelMove(ctx, x.GetSession()); err != nil && !errors.Is(err, paging.ErrNotFound) {
					d.r.log.Warn("the move of a session goes on although its plan has ended", "session", x.GetSession(), "err", err)
				}
			}
		}
		cancel()
	}
}

// step looks at the plan once, and does what is to be done. Where moves run it waits a moment
// for the first to end; it says whether they do.
func (d *driver) step(p *directory.Plan) (moving bool) {
	ctx := d.r.ctx
	v := d.see(ctx, p)
	what := decide(p, v)
	if len(what.results) > 0 {
		if _, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_StepPlan{
			StepPlan: &kvtierv1.StepPlan{Plan: d.plan, Round: p.GetRound(), Results: what.results}}}); err != nil {
			return false // without a quorum nothing goes on
		}
	}
	if what.turn != done && !what.evacuate {
		d.asked = time.Time{} // its vote may be given back meanwhile
	}
	switch {
	case what.turn != 0:
		clear(d.refused)
		d.turn(ctx, p, &what)
	case what.again:
		d.nextRound(ctx, p)
	case what.evacuate:
		d.evacuate(ctx, p)
	}
	begun := d.begin(ctx, p, &what)
	d.publish(p, v, &what)
	return begun || len(v.moves) > 0
}

func (d *driver) turn(ctx context.Context, p *directory.Plan, what *decision) {
	c := &kvtierv1.TurnPlan{Plan: d.plan, State: what.turn, Why: what.why, LeftBytes: what.leftBytes}
	if what.turn == done && p.GetKind() == drainKind {
		relieved := d.r.directory().Relieve(idOf(p.GetNode()))
		if d.asked.IsZero() {
			d.asked = time.Now()
		}
		switch {
		case !relieved && time.Since(d.asked) < relievePatience && d.within(p) > lastTry:
			return // it is looked at again
		case time.Since(d.told) > passSoon: // engines wrote meanwhile
			d.tryAnew()
			return
		case !d.emptied(ctx, p):
			return
		}
		if !relieved {
			c.Why = strings.TrimSuffix("stopping it now may cost the directory its quorum (kvtier nodes); "+c.Why, "; ")
		}
	}
	if what.turn == done || what.turn == failed {
		c.CopiedBytes = uint64(d.copied) + d.last.GetCopiedBytes()
	}
	if what.turn == failed {
		if p.GetKind() == drainKind {
			var known bool
			c.LeftSessions, c.LeftBytes, known = d.r.left(ctx, p)
			blocks := placement.SizeText(int64(c.GetLeftBytes())) + " that no other node holds"
			if !known {
				blocks = "what no other node holds: it does not answer, so nobody knows how much that is"
			}
			c.Why = fmt.Sprintf("%s; left: %s, and %s", what.why, placement.CountText(int(c.GetLeftSessions()), "session"), blocks)
		}
	}
	if _, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_TurnPlan{TurnPlan: c}}); err == nil {
		d.r.log.Info("plan changed", "plan", fmt.Sprintf("%x", d.plan[:4]), "state", what.turn.String(), "why", c.GetWhy())
	}
}

// emptied reports whether the node of a drain has to do with no session by all that was committed:
// the replica of a leader that is new may lack the last of it, and a node that is drained
// is stopped.
func (d *driver) emptied(ctx context.Context, p *directory.Plan) bool {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	err := d.r.directory().ReadLatest(ctx, func(*directory.State) {}) // sessions are counted a shard at a time
	d.counted = time.Time{}
	n := d.sessions(p)
	return err == nil && n.owned+n.named == 0
}

// left is what a drain has not done: sessions, and bytes that no other node holds, which only
// the node itself knows.
func (r *Runner) left(ctx context.Context, p *directory.Plan) (sessions, bytes uint64, known bool) {
	node := idOf(p.GetNode())
	if a, err := r.usageAt(ctx, node, &kvtierv1.GetNodeUsageRequest{HotWithinMs: p.GetOptions().GetHotWithinMs()}); err == nil {
		known, bytes = true, a.GetSoleHotBytes()
		if !p.GetOptions().GetDropCold() {
			bytes += a.GetSoleColdBytes()
		}
	}
	return uint64(r.countSessions(node, false).owned), bytes, known
}

// session is where a session is, as the replica has it.
func (r *Runner) session(name string) (at place, known bool) {
	r.directory().Read(func(s *directory.State) {
		if x, ok := s.Session(name); ok {
			at, known = place{idOf(x.GetOwner()), x.GetEpoch()}, true
		}
	})
	return at, known
}

// see gathers what a decision is made from.
func (d *driver) see(ctx context.Context, p *directory.Plan) *seen {
	r := d.r
	v := &seen{moves: map[int]*kvtierv1.MoveProgress{}, session: r.session, stalls: d.stalls, reason: d.reason, evacuated: d.last}
	nodes := map[placement.NodeID]directory.Node{}
	r.directory().Read(func(s *directory.State) {
		v.millis = s.NowMillis()
		for _, n := range s.Nodes() {
			nodes[n.ID] = n
		}
	})
	v.node = func(id placement.NodeID) (kvtierv1.NodeState, string, time.Duration) {
		n, ok := nodes[id]
		if !ok {
			return 0, id.Short(), 0
		}
		return n.State, n.Name, time.Duration(v.millis-n.SinceMillis) * time.Millisecond
	}
	progress, silent, open := r.cfg.Mover.AwaitMove, map[placement.NodeID]bool{}, false
	for i, x := range p.GetSteps() {
		if x.GetKind() != moveKind || directory.StepEnded(x) {
			continue
		}
		open = true
		from := idOf(x.GetFrom())
		if x.GetState() != stepRunning || silent[from] {
			continue
		}
		ask, cancel := context.WithTimeout(ctx, askWithin)
		if m, err := progress(ask, from, x.GetSession()); err == nil {
			v.moves[i] = m
		} else if errors.Is(err, paging.ErrNotFound) { // its node has started anew: so is the move
			v.moves[i] = &kvtierv1.MoveProgress{Ended: true, Why: "its node does not remember it"}
		}
		silent[from] = ask.Err() != nil
		cancel()
		progress = r.cfg.Mover.MoveProgress // they began in this order
	}
	if open {
		d.counted = time.Time{}
	} else if p.GetKind() == drainKind {
		v.sessions, v.held = d.sessions(p), time.Since(d.lessAt)
	}
	return v
}

// sessions counts those that hold a drain up: now and then, as that looks at all of the
// directory, and not while the node copies, for hours perhaps: nothing new is placed there.
func (d *driver) sessions(p *directory.Plan) sessionCount {
	copying := d.last != nil && !d.last.GetEnded()
	if now := time.Now(); d.counted.IsZero() || !copying && now.Sub(d.counted) >= countEvery {
		before := d.count.named + d.count.stranded
		d.count, d.counted = d.r.countSessions(idOf(p.GetNode()), p.GetOptions().GetDropCold()), now
		if d.count.named+d.count.stranded < before || before == 0 || d.lessAt.IsZero() {
			d.lessAt = now
		}
	}
	return d.count
}

// countSessions counts the sessions that hold the drain of a node up; giveUp: not those that
// only their owner, who is down, could give to another node.
func (r *Runner) countSessions(node placement.NodeID, giveUp bool) (n sessionCount) {
	states := map[placement.NodeID]kvtierv1.NodeState{}
	up := 0
	r.directory().Read(func(s *directory.State) {
		for _, x := range s.Nodes() {
			if states[x.ID] = x.State; x.State == nodeUp {
				up++
			}
		}
	})
	r.eachSession(func(x *directory.Session, _ int64) {
		owner := idOf(x.GetOwner())
		state := states[owner]
		switch {
		case owner == node || len(x.GetTarget()) > 0 && idOf(x.GetTarget()) == node:
			n.owned++
			if x.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
				n.moving++
				if state == nodeDown || state == 0 {
					n.stranded++
				}
			}
		case len(x.GetSecond()) == 0 || idOf(x.GetSecond()) != node:
		case state == nodeDown || state == 0: // removed
			if !giveUp {
				n.named, n.orphans = n.named+1, n.orphans+1
			}
		case up > 1 || up == 1 && state != nodeUp: // else there is no other node
			n.named++
		}
	})
	return n
}

// begin begins moves, and then says so: a leader that dies in between leaves a session that
// moves, which the next one finds when it begins that step, or that has moved already. The
// other way round it would leave a step without a move, which has failed. It says whether any began.
func (d *driver) begin(ctx context.Context, p *directory.Plan, what *decision) bool {
	var begun []*kvtierv1.StepResult
	silent := map[way]bool{}
	for _, i := range what.begin {
		x := p.GetSteps()[i]
		w := wayOf(x)
		if silent[w] {
			continue
		}
		ask, cancel := context.WithTimeout(ctx, askWithin)
		err := d.r.cfg.Mover.BeginMove(ask, x.GetSession(), w.to, what.rate, d.within(p))
		if err != nil {
			if m, already := d.r.cfg.Mover.MoveProgress(ask, w.from, x.GetSession()); already == nil && !m.GetEnded() {
				err = nil // it moves: by a leader before this one, or somebody else
			}
		}
		late := ask.Err() != nil
		cancel()
		result := &kvtierv1.StepResult{Step: uint32(i), State: stepRunning}
		switch {
		case ctx.Err() != nil:
			return false
		case errors.Is(err, paging.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
			given := d.refuse(p, w, err)
			silent[w] = late || len(given) > 0 // else it may be this session alone
			begun = append(begun, given...)
			continue
		case err != nil:
			result.State, result.Reason = stepFailed, err.Error()
		}
		delete(d.refused, w)
		begun = append(begun, result)
	}
	if len(begun) == 0 {
		return false
	}
	if _, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_StepPlan{
		StepPlan: &kvtierv1.StepPlan{Plan: d.plan, Round: p.GetRound(), Results: begun}}}); err != nil {
		d.r.log.Warn("plan does not go on", "err", err)
	}
	return true
}

func wayOf(x *kvtierv1.PlanStep) way { return way{idOf(x.GetFrom()), idOf(x.GetTo())} }

// refuse notes that a move cannot be begun now, and returns what that makes of steps: its target may be
// seen by others and not answer the source. It is waited for as one that is down; then all steps of
// that way have failed, not one after another.
func (d *driver) refuse(p *directory.Plan, w way, err error) (out []*kvtierv1.StepResult) {
	if d.refused[w].IsZero() {
		d.refused[w] = time.Now()
	}
	if time.Since(d.refused[w]) < downPatience {
		return nil
	}
	for i, x := range p.GetSteps() {
		if x.GetKind() == moveKind && x.GetState() == stepPending && wayOf(x) == w {
			out = append(out, &kvtierv1.StepResult{Step: uint32(i), State: stepFailed, Reason: fmt.Sprintf("for %v its move could not be begun: %v", downPatience, err)})
		}
	}
	return out
}

// within is how long a move may take: no longer than its plan.
func (d *driver) within(p *directory.Plan) time.Duration {
	within := moveWithin
	if ms := p.GetOptions().GetDeadlineMs(); ms > 0 {
		var now int64
		d.r.directory().Read(func(s *directory.State) { now = s.NowMillis() })
		within = min(within, time.Duration(p.GetStartedUnixMs()+int64(ms)-now)*time.Millisecond)
	}
	return max(within, time.Second)
}

// further reports whether a round got a drain further: sessions moved, or a try to copy left
// less than any before. Bytes that were copied are no measure: others may not have kept them.
func (d *driver) further(p *directory.Plan) bool {
	moved := int64(p.GetMovedSessions())
	for _, x := range p.GetSteps() {
		if x.GetKind() == moveKind && x.GetState() == stepDone {
			moved++
		}
	}
	yes := moved > d.moved
	d.moved = max(d.moved, moved)
	if d.last.GetEnded() && d.last.GetLeftBlocks() < d.least {
		yes, d.least = true, d.last.GetLeftBlocks()
	}
	return yes
}

// nextRound plans anew where the rest goes.
func (d *driver) nextRound(ctx context.Context, p *directory.Plan) {
	if d.further(p) {
		d.stalls = 0
	} else if d.stalls++; !pause(ctx, stallPause) {
		return
	}
	d.reason = lastReason(p, d.reason)
	u, _, err := d.r.gather(ctx, p.GetOptions(), idOf(p.GetNode()))
	if err != nil {
		d.r.log.Warn("a drain is not planned anew", "err", err)
		return
	}
	for i := range u.Nodes { // this node may reach those that the drained one does not
		if since, some := d.refused[way{idOf(p.GetNode()), u.Nodes[i].ID}]; some && time.Since(since) >= downPatience {
			u.Nodes[i].Status = placement.Down
		}
	}
	plan, err := placement.PlanDrain(u, []placement.NodeID{idOf(p.GetNode())}, toOptions(p.GetOptions()))
	if err != nil {
		d.r.log.Warn("a drain is not planned anew", "err", err)
		return
	}
	d.tryAnew()
	if _, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RoundPlan{
		RoundPlan: &kvtierv1.RoundPlan{Plan: d.plan, Round: p.GetRound() + 1, Steps: stepsOf(proposal(plan)), CopiedBytes: uint64(d.copied)}}}); err != nil {
		d.r.log.Warn("a drain is not planned anew", "err", err)
		return
	}
	d.copied = 0
	clear(d.refused)
}

// tryAnew has the node copy once more when its last try has ended.
func (d *driver) tryAnew() {
	d.copied += int64(d.last.GetCopiedBytes())
	if d.last.GetEnded() {
		d.attempt++
		d.told = time.Now()
	}
	d.last = nil
}

// evacuate has the node copy, and asks how far it is.
func (d *driver) evacuate(ctx context.Context, p *directory.Plan) {
	if !d.asked.IsZero() {
		d.r.directory().Relieve(idOf(p.GetNode())) // else its vote is given back
	}
	o := p.GetOptions()
	q := &kvtierv1.EvacuateRequest{Plan: d.plan, Attempt: d.attempt, BytesPerSecond: o.GetNodeBytesPerSecond(), DropCold: o.GetDropCold(), HotWithinMs: o.GetHotWithinMs()}
	if total := o.GetTotalBytesPerSecond(); total > 0 && (q.BytesPerSecond == 0 || total < q.BytesPerSecond) {
		q.BytesPerSecond = total
	}
	for _, x := range p.GetSteps() {
		if x.GetKind() == copyKind {
			q.Targets = append(q.Targets, &kvtierv1.EvacuateTarget{Node: x.GetTo(), Bytes: x.GetBytes()})
		}
	}
	if a, err := d.r.evacuateAt(ctx, idOf(p.GetNode()), q); err == nil {
		if a.GetAttempt() > d.attempt { // of a leader before this one, or the bounds were changed
			d.copied += int64(d.last.GetCopiedBytes())
			d.attempt = a.GetAttempt()
		}
		d.last = a
		if !d.told.IsZero() || !a.GetEnded() { // else it ended who knows when
			d.told = time.Now()
		}
	}
}

// publish has those who ask know how far the plan is.
func (d *driver) publish(p *directory.Plan, v *seen, what *decision) {
	live := &kvtierv1.PlanLive{DoneBytes: p.GetCopiedBytes() + uint64(d.copied), Doing: what.doing}
	for i, x := range p.GetSteps() {
		if x.GetKind() != moveKind {
			continue
		}
		live.Bytes += x.GetBytes()
		if directory.StepEnded(x) {
			live.DoneBytes += x.GetDoneBytes()
		} else {
			live.DoneBytes += v.moves[i].GetSentBytes()
		}
	}
	live.DoneBytes += d.last.GetCopiedBytes()
	if d.last != nil {
		live.Bytes += d.last.GetCopiedBytes() + d.last.GetLeftBytes()
	} else {
		for _, x := range p.GetSteps() {
			if x.GetKind() == copyKind {
				live.Bytes += x.GetBytes()
			}
		}
	}
	now := time.Now()
	d.marks = append(d.marks, mark{now, int64(live.GetDoneBytes())})
	for len(d.marks) > maxRateMarks || len(d.marks) > 2 && now.Sub(d.marks[0].at) > rateOver {
		d.marks = d.marks[1:]
	}
	if took := now.Sub(d.marks[0].at).Seconds(); took > 0 {
		live.BytesPerSecond = uint64(max(0, float64(int64(live.GetDoneBytes())-d.marks[0].bytes)/took))
	}
	if rest := int64(live.GetBytes()) - int64(live.GetDoneBytes()-p.GetCopiedBytes()-uint64(d.copied)); rest > 0 && live.GetBytesPerSecond() > 0 {
		live.Left = durationpb.New(time.Duration(float64(rest) / float64(live.GetBytesPerSecond()) * float64(time.Second)))
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.live = live
}

// localProgress returns the progress of a plan that this node drives.
func (r *Runner) localProgress(q *kvtierv1.GetPlanProgressRequest) (*kvtierv1.PlanLive, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	r.mu.Lock()
	d := r.mu.drivers[string(q.GetPlan())]
	r.mu.Unlock()
	if d == nil {
		return nil, fmt.Errorf("this node does not drive that plan: %w", paging.ErrNotFound)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return cmp.Or(d.live, &kvtierv1.PlanLive{}), nil
}
