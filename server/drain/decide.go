package drain

import (
	"cmp"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file holds the decision logic of a plan, free of I/O. A drain proceeds in rounds: each round
// migrates sessions, and one that leaves work behind is followed by a new one. Meanwhile the node
// evacuates, which means that it offers its blocks to its peers. A rebalance has only migrations.

// Concurrency limits and timeouts of plan execution.
const (
	maxMigrationsPerNode = 2
	maxMigrationsPerPlan = 8
	// Small migrations are bound by latency, so up to maxSmallMigrations may run while they total at
	// most maxSmallBytes.
	maxSmallMigrations = 32
	maxSmallBytes      = 32 << 20
	nodeDownTimeout    = 30 * time.Second // before the steps involving a down node fail
	maxStalls          = 3                // consecutive drain rounds without progress
	// blockedTimeout limits waiting for backups to move and for takeovers. It exceeds the session
	// service's own repair intervals.
	blockedTimeout = time.Minute
	// windUpTimeout is how long after its deadline a drain may take to count what it leaves. On a full-size node that is
	// short of CPU, the scans take about a minute.
	windUpTimeout = 3 * time.Minute
)

// ownership is a session's owner and epoch.
type ownership struct {
	owner ids.NodeID
	epoch uint64
}

// observation is the input to decide, besides the plan itself.
type observation struct {
	nowMillis int64 // the directory's clock
	// node returns a node's state, its name and the time spent in that state.
	node func(ids.NodeID) (state kvtierv1.NodeState, name string, since time.Duration)
	// session returns a session's ownership, or false if it does not exist.
	session func(string) (ownership, bool)
	// migrations holds the known migration progress by step index.
	migrations map[int]*kvtierv1.MigrationProgress
	// sessions counts the sessions that block a drain.
	sessions sessionCount
	// evacuationStatus is the progress of the latest evacuation attempt, if known.
	evacuationStatus *kvtierv1.EvacuateResponse
	silentFor        time.Duration // how long the requests for that progress have been failing
	stalledRounds    int           // consecutive rounds without progress
	reason           string        // the last migration failure of an earlier round
	// blockedFor is the time since sessions.backups plus sessions.awaitingTakeover last decreased.
	blockedFor time.Duration
}

// sessionCount counts the sessions that involve a node.
type sessionCount struct {
	owned int // owned by the node or migrating to it
	// migrating counts the owned sessions that are migrating in either direction.
	migrating int

	// awaitingTakeover counts the migrating sessions whose source is down. The node must take them
	// over.
	awaitingTakeover int
	// backups counts the sessions whose backup should move off the node. ownerDownBackups counts
	// the subset whose owner is down and so cannot move it.
	backups, ownerDownBackups int

	// onlyStoreIsLeft means that there is an object store, and no node that stores pages is up. The node's
	// sessions then count as staying instead of owned, and their blocks are uploaded like any others.
	onlyStoreIsLeft bool
	// allAreLeaving means that no directory-only node is up either, so that none could take a vote.
	allAreLeaving bool
	// isLastNode means that all other nodes are drained, so that none needs the directory any more.
	isLastNode bool
	staying    int
}

// decision is the output of decide.
type decision struct {
	results  []*kvtierv1.StepResult
	start    []int              // steps to start
	rate     int64              // bytes per second for each; 0 means unlimited
	newState kvtierv1.PlanState // 0 means no change
	reason   string             // reason for newState
	replan   bool               // plan the next round
	evacuate bool               // start or poll the evacuation
	status   string             // one line for the operator
}

const (
	// Short names for protobuf enum values.
	planRunning = kvtierv1.PlanState_PLAN_STATE_RUNNING
	planPaused  = kvtierv1.PlanState_PLAN_STATE_PAUSED
	planDone    = kvtierv1.PlanState_PLAN_STATE_DONE
	planFailed  = kvtierv1.PlanState_PLAN_STATE_FAILED

	drainKind = kvtierv1.PlanKind_PLAN_KIND_DRAIN

	stepPending = kvtierv1.StepState_STEP_STATE_PENDING
	stepRunning = kvtierv1.StepState_STEP_STATE_RUNNING
	stepDone    = kvtierv1.StepState_STEP_STATE_DONE
	stepFailed  = kvtierv1.StepState_STEP_STATE_FAILED
	stepSkipped = kvtierv1.StepState_STEP_STATE_SKIPPED

	nodeUp   = kvtierv1.NodeState_NODE_STATE_UP
	nodeDown = kvtierv1.NodeState_NODE_STATE_DOWN
)

// decide returns the next actions for a running or paused plan. It has no side effects.
func decide(p *dirstate.Plan, obs *observation) decision {
	d := decideSteps(p, obs)
	isDrain, result := p.GetKind() == drainKind, obs.evacuationStatus
	isEnding := d.newState == planDone || d.newState == planFailed

	// The deadline is measured on the directory's clock, so that it survives a change of leader. A drain that has kept
	// its promises by then does not fail. It may have no result yet, because the plan passes to the next leader if the
	// leader itself is drained.
	deadlineMs := int64(p.GetOptions().GetDeadlineMs())
	overdue := time.Duration(obs.nowMillis-p.GetStartedUnixMs()-deadlineMs) * time.Millisecond
	isAnswering := obs.silentFor < nodeDownTimeout
	isWindingUp := d.evacuate && isAnswering && result.GetRemainingBlocks() == 0 && overdue < windUpTimeout
	if deadlineMs > 0 && overdue >= 0 && !isEnding && !isWindingUp {
		cause := joinNotes(d.status, lastFailureReason(p, obs.reason))
		reason := fmt.Sprintf("the deadline has passed (%s); try again with a longer --deadline", cause)
		if result.GetRemainingBlocks() > 0 {
			reason = "the deadline has passed; " + result.GetReason() // which names its own cure
		}
		return decision{results: d.results, newState: planFailed, reason: reason}
	}

	// The evacuation runs from the start, and waits for the sessions itself, so a stuck one cannot hold it up.
	d.evacuate = isDrain && p.GetState() == planRunning && d.newState == 0 && !result.GetEnded()
	return d
}

// decideSteps is decide without the deadline. It asks for the evacuation only if no session is left.
func decideSteps(p *dirstate.Plan, obs *observation) (d decision) {
	// Evaluate every unfinished migration step, and add up what is running on each node.
	perNode := map[ids.NodeID]*inFlight{}
	total := &inFlight{}
	unfinished, pauseReason := 0, ""
	var startable []int
	for i, step := range p.GetSteps() {
		if dirstate.StepEnded(step) {
			continue
		}

		from := toNodeID(step.GetFrom())
		to := toNodeID(step.GetTo())
		for _, id := range []ids.NodeID{from, to} {
			if perNode[id] == nil {
				perNode[id] = &inFlight{}
			}
		}

		state, reason, stepPauseReason := evaluateStep(p, step, obs.migrations[i], obs)

		// Only a change of state has to be recorded in the directory.
		if state != step.GetState() {
			d.results = append(d.results, &kvtierv1.StepResult{
				Step:      uint32(i),
				State:     state,
				Reason:    reason,
				DoneBytes: obs.migrations[i].GetSentBytes(),
			})
		}

		switch {
		case stepPauseReason != "":
			pauseReason = stepPauseReason
			unfinished++
		case state == stepRunning:
			unfinished++
			for _, counter := range []*inFlight{total, perNode[from], perNode[to]} {
				counter.add(step)
			}
		case state == stepPending:
			unfinished++
			startable = append(startable, i)
		}
	}

	// A drain also pauses while its own node is down.
	if pauseReason == "" && p.GetKind() == drainKind {
		if state, name, _ := obs.node(toNodeID(p.GetNode())); state == nodeDown {
			pauseReason = "draining node " + name + " is down"
		}
	}

	// Pausing and resuming take an iteration of their own, so that no step starts before the new
	// state is recorded.
	switch {
	case pauseReason != "":
		d.status = pauseReason
		if p.GetState() == planRunning {
			d.newState = planPaused
			d.reason = pauseReason
		}
		return d
	case p.GetState() == planPaused:
		d.newState = planRunning
		return d
	case unfinished > 0:
		d.selectSteps(p, startable, total, perNode)
		d.status = fmt.Sprintf("moving sessions, %d left in this round", unfinished)
		return d
	case len(d.results) > 0:
		d.status = "moving sessions" // record the last results before judging the round
		return d
	}

	// Every migration of the round has ended and is recorded.
	if p.GetKind() == drainKind {
		d.finishDrain(p, obs)
	} else {
		d.finishRebalance(p)
	}
	return d
}

// evaluateStep returns a migration step's new state and the reason for it. If the plan must pause,
// for example because a node is down, pauseReason says why.
func evaluateStep(
	p *dirstate.Plan,
	step *kvtierv1.PlanStep,
	progress *kvtierv1.MigrationProgress,
	obs *observation,
) (state kvtierv1.StepState, reason, pauseReason string) {
	current, known := obs.session(step.GetSession())
	from := toNodeID(step.GetFrom())
	to := toNodeID(step.GetTo())
	_, ownerName, _ := obs.node(current.owner)
	target, targetName, targetStateAge := obs.node(to)

	// The directory's record of the owner is checked first, because it is authoritative. The source's
	// progress report and the node states matter only while the session is still on the source.
	switch {
	case !known:
		return stepSkipped, "the session was closed or has expired", ""
	case current.owner == to && step.GetState() == stepPending:
		return stepSkipped, "the session is already on " + ownerName, ""
	case current.owner == to && progress.GetLostBlocks() > 0:
		lost := units.Count(int(progress.GetLostBlocks()), "block")
		return stepDone, lost + " could not be read or had been evicted", ""
	case current.owner == to:
		return stepDone, "", ""
	case current.owner != from:
		return stepSkipped, "the session is now on " + ownerName, ""
	case step.GetState() == stepPending && p.GetKind() != drainKind && step.GetEpoch() != current.epoch:
		return stepSkipped, "the session has migrated since the plan was made", ""
	case progress.GetEpoch() > current.epoch:
		return step.GetState(), "", "" // the local replica is behind the source
	case progress.GetEnded() && target == nodeDown && targetStateAge < nodeDownTimeout && p.GetKind() != drainKind:
		// A rebalance retries when the target is back. A drain picks another target instead.
		return stepPending, "", "target node " + targetName + " is down"
	case progress.GetEnded():
		return stepFailed, "migration failed: " + progress.GetReason(), ""
	case target == nodeDown && targetStateAge < nodeDownTimeout:
		return step.GetState(), "", "target node " + targetName + " is down"
	case target != nodeUp:
		return stepFailed, targetName + " is down or cordoned", ""
	}

	// A drain skips this check, because decide pauses it for as long as its source is down.
	if source, name, downFor := obs.node(from); source == nodeDown && p.GetKind() != drainKind {
		if downFor < nodeDownTimeout {
			return step.GetState(), "", "source node " + name + " is down"
		}
		return stepFailed, name + " is down", ""
	}
	return step.GetState(), "", ""
}

// inFlight counts running migrations.
type inFlight struct {
	migrations int
	bytes      uint64
}

// add counts a step's migration as running.
func (counter *inFlight) add(step *kvtierv1.PlanStep) {
	counter.migrations++
	counter.bytes += step.GetBytes()
}

// admits reports whether another migration may start, under the normal limit or the one for small
// migrations. A refusal also uses up the allowance for small migrations, to keep the steps in order.
func (counter *inFlight) admits(step *kvtierv1.PlanStep, limit, smallLimit int) bool {
	if counter.migrations < limit ||
		(counter.migrations < smallLimit && counter.bytes+step.GetBytes() <= maxSmallBytes) {
		return true
	}
	counter.bytes = maxSmallBytes + 1 // keep later small steps from overtaking this one
	return false
}

// selectSteps chooses the steps to start now.
func (d *decision) selectSteps(
	p *dirstate.Plan,
	startable []int,
	total *inFlight,
	inFlightByNode map[ids.NodeID]*inFlight,
) {
	opts := p.GetOptions()
	nodeRate := int64(opts.GetNodeBytesPerSecond())
	totalRate := int64(opts.GetTotalBytesPerSecond())
	perNode := maxMigrationsPerNode
	limit := maxMigrationsPerPlan
	smallLimit := maxSmallMigrations

	// A draining node enforces rate limits itself. In a rebalance, several sources may share a
	// target, so each node gets one migration at a time with its full rate.
	if p.GetKind() != drainKind && (nodeRate > 0 || totalRate > 0) {
		perNode = 1
		smallLimit = 0
		d.rate = nodeRate

		// Each migration runs at d.rate, so the total limit determines how many can run at once.
		if totalRate > 0 {
			if nodeRate == 0 || nodeRate >= totalRate {
				d.rate = totalRate
			}
			limit = min(limit, int(totalRate/d.rate))
		}
	}

	// A step starts only if the plan, its source and its target all have capacity for it.
	for _, i := range startable {
		step := p.GetSteps()[i]
		from := inFlightByNode[toNodeID(step.GetFrom())]
		to := inFlightByNode[toNodeID(step.GetTo())]
		if !total.admits(step, limit, smallLimit) || !from.admits(step, perNode, smallLimit) ||
			!to.admits(step, perNode, smallLimit) {
			continue
		}
		for _, counter := range []*inFlight{total, from, to} {
			counter.add(step)
		}
		d.start = append(d.start, i)
	}
}

// finishRebalance ends a rebalance whose steps have all ended. It fails if any step failed.
func (d *decision) finishRebalance(p *dirstate.Plan) {
	failures, reason := 0, ""
	for _, step := range p.GetSteps() {
		if step.GetState() == stepFailed {
			failures++
			reason = step.GetSession() + ": " + step.GetReason()
		}
	}

	d.newState = planDone
	if failures > 0 {
		d.newState, d.reason = planFailed, fmt.Sprintf("%d of %d sessions were not migrated: %s",
			failures, len(p.GetSteps()), reason)
	}
}

// finishDrain decides what follows a round's migrations: another round, the evacuation, or the end.
func (d *decision) finishDrain(p *dirstate.Plan, obs *observation) {
	if n := obs.sessions.owned; n > 0 {
		// Migrations started outside the drain finish on their own, unless their source is down.
		if n == obs.sessions.migrating {
			d.status = "waiting for " + units.Count(n, "migration") + " started outside the drain (see kvtier sessions)"
			if n == obs.sessions.awaitingTakeover && obs.blockedFor >= blockedTimeout {
				d.newState = planFailed
				d.reason = fmt.Sprintf(
					"the node cannot take over %s from failed sources (see its log); "+
						"start those nodes or open the sessions elsewhere",
					units.Count(n, "session"),
				)
			}
			return
		}

		// Some sessions are on the node and not migrating. Plan another round for them, unless too
		// many rounds have made no progress.
		if obs.stalledRounds >= maxStalls {
			d.newState = planFailed
			d.reason = fmt.Sprintf("%s could not be moved: %s; see kvtier nodes, and drain again",
				units.Count(n, "session"), lastFailureReason(p, cmp.Or(obs.reason, "no other node is up")))
			return
		}
		d.replan, d.status = true, fmt.Sprintf("replanning, %d sessions left", n)
		return
	}

	// No sessions are left, so the evacuation and the session backups decide the outcome.
	result := obs.evacuationStatus
	switch {
	case result == nil || !result.GetEnded():
		d.evacuate = true
		d.status = "offering blocks to the other nodes"
		if obs.silentFor >= callTimeout {
			d.status = "the node does not answer the leader; see kvtier nodes"
		}
	case result.GetRemainingBlocks() == 0 && obs.sessions.backups > 0:
		d.awaitBackups(obs)
	case result.GetRemainingBlocks() == 0:
		d.newState = planDone
		var reason []string
		if n := obs.sessions.staying; n > 0 {
			reason = append(reason, units.Count(n, "session")+" stayed on the node")
		}

		incomplete := 0 // sessions of this round that lost blocks
		for _, step := range p.GetSteps() {
			if step.GetState() == stepDone && step.GetReason() != "" {
				incomplete++
			}
		}

		if incomplete > 0 {
			reason = append(reason,
				"blocks of "+units.Count(incomplete, "session")+" could not be read or had been evicted")
		}

		d.reason = joinNotes(append(reason, result.GetReason())...)
		d.status = "transferring the node's Raft vote"
	case obs.stalledRounds >= maxStalls:
		d.newState, d.reason = planFailed, result.GetReason()
	default:
		d.replan, d.status = true, fmt.Sprintf("replanning, %d blocks left", result.GetRemainingBlocks())
	}
}

// awaitBackups waits for the node's session backups to move. Without them, losing an owner would
// lose its sessions.
func (d *decision) awaitBackups(obs *observation) {
	n := obs.sessions
	d.status = fmt.Sprintf("moving the backups of %s to other nodes", units.Count(n.backups, "session"))
	if obs.blockedFor < blockedTimeout {
		return
	}

	d.newState = planFailed
	d.reason = fmt.Sprintf("no other node accepts the backups of %s; see the owners' logs",
		units.Count(n.backups, "session"))
	if n.ownerDownBackups == n.backups {
		d.reason = fmt.Sprintf(
			"the node has the only record of %s whose owners are down; "+
				"start or remove the owners, or open the sessions elsewhere",
			units.Count(n.backups, "session"),
		)
	}
}

// lastFailureReason returns the reason of the round's last failed step, or fallback.
func lastFailureReason(p *dirstate.Plan, fallback string) string {
	reason := fallback
	for _, step := range p.GetSteps() {
		if step.GetState() == stepFailed {
			reason = step.GetReason()
		}
	}
	return reason
}
