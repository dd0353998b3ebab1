package plans

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
)

// Bounds of carrying a plan out.
const (
	movesPerNode = 2                // at a time
	movesAtOnce  = 8                // of a plan
	smallMoves   = 32               // at a time instead, of a node and of a plan, while all of them
	smallBytes   = 32 << 20         // are no more than this: the source has the next at hand
	downPatience = 30 * time.Second // for a target that is down, before its steps fail
	maxStalls    = 3                // rounds of a drain, or tries to copy, that got nowhere
	// namesPatience is for owners to give names to another node, and for a target to take sessions
	// over: longer than they look after them by themselves.
	namesPatience = time.Minute
)

// Where a session is, as the directory has it.
type place struct {
	owner placement.NodeID
	epoch uint64
}

// seen is what a decision about a plan is made from, beside its record.
type seen struct {
	millis int64 // clock of the state machine
	// node tells the state of a node, its name and for how long it has been so.
	node func(placement.NodeID) (state kvtierv1.NodeState, name string, since time.Duration)
	// session tells where a session is; false: there is none.
	session func(string) (place, bool)
	// moves are the moves of steps, as far as somebody tells; by position.
	moves map[int]*kvtierv1.MoveProgress
	// sessions are those that hold a drain up.
	sessions sessionCount
	// evacuated is how the last try to copy is; nil: none was begun, or nobody tells.
	evacuated *kvtierv1.EvacuateResponse
	stalls    int    // rounds and tries that got nowhere
	reason    string // why a move failed in a round before this one
	// held is for how long sessions.named and stranded have not become less.
	held time.Duration
}

// sessionCount is what a node has to do with sessions.
type sessionCount struct {
	owned int // it owns them, or is to own them
	// moving are those of them that move, to it or away from it. While no step does that, somebody
	// else asked for it.
	moving int
	// stranded are those of them that it is to take over, as their owner is down.
	stranded int
	// named are those of others whose names it keeps, and that other nodes could keep; orphans
	// are those of them whose owner is down, so that nobody gives the names to another node.
	named, orphans int
}

// decision is what is to be done about a plan now.
type decision struct {
	results   []*kvtierv1.StepResult
	begin     []int              // moves to begin
	rate      int64              // bytes a second of each; 0: no limit
	turn      kvtierv1.PlanState // state to enter; 0: none
	why       string             // of turn
	again     bool               // plan the next round
	evacuate  bool               // have the node copy, or go on with it
	leftBytes uint64             // of turn
	doing     string             // in one line
}

const (
	running   = kvtierv1.PlanState_PLAN_STATE_RUNNING
	paused    = kvtierv1.PlanState_PLAN_STATE_PAUSED
	done      = kvtierv1.PlanState_PLAN_STATE_DONE
	failed    = kvtierv1.PlanState_PLAN_STATE_FAILED
	drainKind = kvtierv1.PlanKind_PLAN_KIND_DRAIN
	moveKind  = kvtierv1.StepKind_STEP_KIND_MOVE
	copyKind  = kvtierv1.StepKind_STEP_KIND_COPY

	stepPending = kvtierv1.StepState_STEP_STATE_PENDING
	stepRunning = kvtierv1.StepState_STEP_STATE_RUNNING
	stepDone    = kvtierv1.StepState_STEP_STATE_DONE
	stepFailed  = kvtierv1.StepState_STEP_STATE_FAILED
	stepSkipped = kvtierv1.StepState_STEP_STATE_SKIPPED

	nodeUp   = kvtierv1.NodeState_NODE_STATE_UP
	nodeDown = kvtierv1.NodeState_NODE_STATE_DOWN
)

// decide is a pure function of a plan that runs or pauses.
func decide(p *directory.Plan, v *seen) decision {
	d := decision{}
	if ms := p.GetOptions().GetDeadlineMs(); ms > 0 && v.millis >= p.GetStartedUnixMs()+int64(ms) {
		d.turn, d.why = failed, "the deadline has passed"
		return d
	}
	busy, all := map[placement.NodeID]*burden{}, &burden{}
	open, wait := 0, ""
	var startable []int
	for i, x := range p.GetSteps() {
		if x.GetKind() != moveKind || directory.StepEnded(x) {
			continue
		}
		from, to := idOf(x.GetFrom()), idOf(x.GetTo())
		for _, id := range []placement.NodeID{from, to} {
			if busy[id] == nil {
				busy[id] = &burden{}
			}
		}
		state, reason, w := judge(p, x, v.moves[i], v)
		if state != x.GetState() {
			d.results = append(d.results, &kvtierv1.StepResult{Step: uint32(i), State: state, Reason: reason, DoneBytes: v.moves[i].GetSentBytes()})
		}
		switch {
		case w != "":
			wait = w
			open++
		case state == stepRunning:
			open++
			for _, l := range []*burden{all, busy[from], busy[to]} {
				l.add(x)
			}
		case state == stepPending:
			open++
			startable = append(startable, i)
		}
	}
	if wait == "" && p.GetKind() == drainKind {
		if state, name, _ := v.node(idOf(p.GetNode())); state == nodeDown {
			wait = name + ", which is drained, is down"
		}
	}
	switch {
	case wait != "":
		d.doing = wait
		if p.GetState() == running {
			d.turn, d.why = paused, wait
		}
		return d
	case p.GetState() == paused:
		d.turn = running
		return d
	case open > 0:
		d.beginMoves(p, startable, all, busy)
		d.doing = fmt.Sprintf("moving sessions, %d left in this round", open)
		return d
	case len(d.results) > 0:
		d.doing = "moving sessions" // how the last ended counts once it is on record
		return d
	}
	if p.GetKind() == drainKind {
		d.finishDrain(p, v)
	} else {
		d.finishRebalance(p)
	}
	return d
}

// judge says how a move is, why, and what it waits for.
func judge(p *directory.Plan, x *kvtierv1.PlanStep, m *kvtierv1.MoveProgress, v *seen) (state kvtierv1.StepState, reason, wait string) {
	at, known := v.session(x.GetSession())
	from, to := idOf(x.GetFrom()), idOf(x.GetTo())
	_, ownerName, _ := v.node(at.owner)
	target, targetName, since := v.node(to)
	switch {
	case !known:
		return stepSkipped, "it was closed, or its time is over", ""
	case at.owner == to && x.GetState() == stepPending: // before its turn came
		return stepSkipped, "it is at " + ownerName + " already", ""
	case at.owner == to && m.GetNowhereBlocks() > 0:
		return stepDone, placement.CountText(int(m.GetNowhereBlocks()), "block") + " of it could not be read, or had given way", ""
	case at.owner == to:
		return stepDone, "", ""
	case at.owner != from:
		return stepSkipped, "it is at " + ownerName + " by now", ""
	case x.GetState() == stepPending && p.GetKind() != drainKind && x.GetEpoch() != at.epoch:
		return stepSkipped, "it moved meanwhile", ""
	case m.GetEpoch() > at.epoch:
		return x.GetState(), "", "" // its node knows how it ended before this one's replica does
	case m.GetEnded() && target == nodeDown && since < downPatience && p.GetKind() != drainKind:
		return stepPending, "", targetName + ", which sessions move to, is down" // a drain finds another one
	case m.GetEnded():
		return stepFailed, "the move ended: " + m.GetWhy(), ""
	case target == nodeDown && since < downPatience:
		return x.GetState(), "", targetName + ", which sessions move to, is down"
	case target != nodeUp:
		return stepFailed, targetName + " takes nothing: it is down, or taken out", ""
	}
	if source, name, long := v.node(from); source == nodeDown && p.GetKind() != drainKind {
		if long < downPatience {
			return x.GetState(), "", name + ", which sessions move from, is down"
		}
		return stepFailed, name + " is down", ""
	}
	return x.GetState(), "", ""
}

// burden is what moves at a time.
type burden struct {
	moves int
	bytes uint64
}

func (l *burden) add(x *kvtierv1.PlanStep) {
	l.moves++
	l.bytes += x.GetBytes()
}

// takes reports whether a move may begin beside the others: of most, or of small ones.
func (l *burden) takes(x *kvtierv1.PlanStep, most, small int) bool {
	if l.moves < most || l.moves < small && l.bytes+x.GetBytes() <= smallBytes {
		return true
	}
	l.bytes = smallBytes + 1 // nor do smaller ones that come later
	return false
}

// beginMoves chooses what begins now. A node that is drained keeps the limits itself, whatever
// it sends, and also when they change (directory.State.MoveRate). Of a rebalance with a limit a node has one move at a
// time, which has all of its rate: it may be sent to by several.
func (d *decision) beginMoves(p *directory.Plan, startable []int, all *burden, busy map[placement.NodeID]*burden) {
	o := p.GetOptions()
	node, total := int64(o.GetNodeBytesPerSecond()), int64(o.GetTotalBytesPerSecond())
	each, most, small := movesPerNode, movesAtOnce, smallMoves
	if p.GetKind() != drainKind && (node > 0 || total > 0) {
		each, small, d.rate = 1, 0, node
		if total > 0 {
			if node == 0 || node >= total {
				d.rate = total
			}
			most = min(most, int(total/d.rate))
		}
	}
	for _, i := range startable {
		x := p.GetSteps()[i]
		from, to := busy[idOf(x.GetFrom())], busy[idOf(x.GetTo())]
		if !all.takes(x, most, small) || !from.takes(x, each, small) || !to.takes(x, each, small) {
			continue
		}
		for _, l := range []*burden{all, from, to} {
			l.add(x)
		}
		d.begin = append(d.begin, i)
	}
}

func (d *decision) finishRebalance(p *directory.Plan) {
	bad, why := 0, ""
	for _, x := range p.GetSteps() {
		if x.GetState() == stepFailed {
			bad++
			why = x.GetSession() + ": " + x.GetReason()
		}
	}
	d.turn = done
	if bad > 0 {
		d.turn, d.why = failed, fmt.Sprintf("%d of %d sessions stayed: %s", bad, len(p.GetSteps()), why)
	}
}

// finishDrain goes on when no move of the round is left.
func (d *decision) finishDrain(p *directory.Plan, v *seen) {
	if n := v.sessions.owned; n > 0 {
		if n == v.sessions.moving { // each such move ends, at the latest it is given up, unless its owner is down
			d.doing = "waiting for " + placement.CountText(n, "move") + " that the drain did not begin (kvtier sessions)"
			if n == v.sessions.stranded && v.held >= namesPatience {
				d.turn, d.why = failed, fmt.Sprintf("it does not take over %s that moved to it from nodes that are down, its log says why: start those nodes, or open the sessions elsewhere", placement.CountText(n, "session"))
			}
			return
		}
		if v.stalls >= maxStalls {
			d.turn, d.why = failed, fmt.Sprintf("%s could not be moved: %s", placement.CountText(n, "session"), lastReason(p, cmp.Or(v.reason, "no node that is up has room")))
			return
		}
		d.again, d.doing = true, "planning anew where sessions go, "+fmt.Sprint(n)+" left"
		return
	}
	e := v.evacuated
	switch {
	case e == nil || !e.GetEnded():
		d.evacuate = true
		d.doing = "copying what no other node holds"
	case e.GetLeftBlocks() == 0 && v.sessions.named > 0:
		d.awaitNames(v)
	case e.GetLeftBlocks() == 0:
		d.turn = done
		var why []string
		if n := e.GetDroppedBlocks(); n > 0 {
			why = append(why, fmt.Sprintf("%d cold blocks were given up, as was asked", n))
		}
		short := 0 // of this round
		for _, x := range p.GetSteps() {
			if x.GetState() == stepDone && x.GetReason() != "" {
				short++
			}
		}
		if short > 0 {
			why = append(why, "blocks of "+placement.CountText(short, "session")+" could not be read, or had given way")
		}
		if e.GetWhy() != "" {
			why = append(why, e.GetWhy())
		}
		d.why, d.doing = strings.Join(why, "; "), "its vote goes to another node"
		d.settleCopies(p, e)
	case v.stalls >= maxStalls:
		d.turn, d.why = failed, fmt.Sprintf("%s (%s) could not be copied: %s", placement.CountText(int(e.GetLeftBlocks()), "block"), placement.SizeText(int64(e.GetLeftBytes())), e.GetWhy())
		d.settleCopies(p, e)
	default:
		d.again, d.doing = true, fmt.Sprintf("planning anew where blocks go, %d left", e.GetLeftBlocks())
	}
	d.leftBytes = e.GetLeftBytes()
}

// awaitNames waits until other nodes keep the names that this one keeps for the owners of
// sessions: if such an owner is lost, nobody else knows what the session was.
func (d *decision) awaitNames(v *seen) {
	n := v.sessions
	d.doing = fmt.Sprintf("the names of %s are being kept by other nodes", placement.CountText(n.named, "session"))
	if v.held < namesPatience {
		return
	}
	d.turn, d.why = failed, fmt.Sprintf("it keeps the names of %s, which no other node takes from the owners: their logs say why", placement.CountText(n.named, "session"))
	if n.orphans == n.named {
		d.why = fmt.Sprintf("only it knows what %s had whose owners are down: start those, open the sessions elsewhere, or give them up (--drop-cold)", placement.CountText(n.named, "session"))
	}
}

// settleCopies says what became of the copies and drops of a round.
func (d *decision) settleCopies(p *directory.Plan, e *kvtierv1.EvacuateResponse) {
	took := map[placement.NodeID]uint64{}
	for _, t := range e.GetTargets() {
		took[idOf(t.GetNode())] += t.GetBytes()
	}
	dropped := e.GetDroppedBytes()
	for i, x := range p.GetSteps() {
		if x.GetKind() == moveKind || directory.StepEnded(x) {
			continue
		}
		r := &kvtierv1.StepResult{Step: uint32(i), State: stepDone}
		if x.GetKind() == copyKind {
			to := idOf(x.GetTo())
			r.DoneBytes, took[to] = took[to], 0
		} else {
			r.DoneBytes, dropped = dropped, 0
		}
		if e.GetLeftBlocks() > 0 {
			r.State, r.Reason = stepFailed, e.GetWhy()
		}
		d.results = append(d.results, r)
	}
}

// lastReason is why the last move of this round failed, or else of one before it.
func lastReason(p *directory.Plan, before string) string {
	why := before
	for _, x := range p.GetSteps() {
		if x.GetState() == stepFailed {
			why = x.GetReason()
		}
	}
	return why
}
