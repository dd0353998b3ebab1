package drain

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

const (
	migrationTimeout = 30 * time.Minute // per session
	stallDelay       = 2 * time.Second  // before repeating a round that made no progress
	rateWindow       = 5 * time.Second  // for the reported throughput
	maxRateSamples   = 64
	countInterval    = time.Second
	// retireVoterTimeout limits the wait for another node to replace a drained one as a Raft voter.
	// It exceeds the 10 s that the directory waits before replacing a failed voter.
	retireVoterTimeout = 30 * time.Second
	// minRetireTime is how long the vote may take to move even if the offers have used up the drain's time.
	minRetireTime = 5 * time.Second
)

// driver executes one plan while this node is the leader. Its loop observes the cluster, calls
// decide and acts on the decision.
//
// A drain has rounds and attempts. A round is one list of steps in the plan's record. An attempt is
// one run of the evacuation, in which the draining node offers its blocks.
// The driver's own state is not replicated; a new leader continues from the record.
type driver struct {
	r    *Runner
	plan []byte

	// Owned by run.
	attempt            uint32                     // current evacuation attempt
	stalledRounds      int                        // consecutive rounds without progress
	lastFailure        string                     // the last migration failure of an earlier round
	migratedSessions   int64                      // sessions migrated when the round began
	minRemainingBlocks uint64                     // fewest blocks that any attempt left
	evacuatedBytes     uint64                     // bytes copied by all attempts of all rounds
	retireStart        time.Time                  // when the transfer of the node's Raft vote was first requested
	evacuationStatus   *kvtierv1.EvacuateResponse // latest report of the current attempt, or nil
	lastReport         time.Time                  // when an attempt was last started or polled; zero if its age is unknown
	silentSince        time.Time                  // since when those calls have failed; zero if the last one succeeded
	samples            []rateSample               // for the reported throughput
	blockingCount      sessionCount               // cached by blockingSessions
	countedAt          time.Time                  // zero if blockingCount is stale
	countDecreasedAt   time.Time                  // when the backups and takeovers in blockingCount last decreased
	failingSince       map[route]time.Time        // since when migrations on a route have failed to start

	mu       sync.Mutex
	progress *kvtierv1.PlanProgress // the latest progress, for Status
}

// route is a source and a target.
type route struct{ from, to ids.NodeID }

// rateSample is the cumulative bytes copied at a point in time.
type rateSample struct {
	time  time.Time
	bytes int64
}

// run drives the plan until it ends, this node loses leadership or the Runner closes.
func (d *driver) run() {
	d.attempt = 1
	d.minRemainingBlocks = math.MaxUint64
	d.failingSince = map[route]time.Time{}
	for {
		// Read the record on every iteration, because an operator may have cancelled or changed the
		// plan.
		p := d.r.plan(d.plan)
		switch {
		case p == nil:
			return
		case dirstate.PlanEnded(p):
			d.r.directory().EndRetirement(toNodeID(p.GetNode()))
			d.abortMigrations(p)
			return
		case !d.r.isLeader():
			return
		}

		interval := driveInterval
		if d.iterate(p) {
			interval = busyDriveInterval
		}
		if !sleep(d.r.ctx, interval) {
			return
		}
	}
}

// abortMigrations cancels the migrations still running for a failed or cancelled plan.
func (d *driver) abortMigrations(p *dirstate.Plan) {
	if p.GetState() == planDone {
		return
	}

	// Ending a plan marks its unfinished steps as skipped.
	for _, step := range p.GetSteps() {
		if step.GetState() != stepSkipped {
			continue
		}
		if err := d.abortMigration(step); err != nil && !errors.Is(err, paging.ErrNotFound) {
			d.r.log.Warn("could not cancel a migration of an ended plan", "session", step.GetSession(), "error", err)
		}
	}
}

// abortMigration cancels a step's migration if it is running.
func (d *driver) abortMigration(step *kvtierv1.PlanStep) error {
	// If the session is gone or has another owner, this step's migration is already over.
	current, known := d.r.session(step.GetSession())
	if !known || current.owner != toNodeID(step.GetFrom()) {
		return nil
	}

	ctx, cancel := context.WithTimeout(d.r.ctx, callTimeout)
	defer cancel()

	// Abort only a migration that its source reports as running.
	progress, err := d.r.cfg.Sessions.MigrationProgress(ctx, current.owner, step.GetSession())
	if err != nil || progress.GetEnded() {
		return err
	}
	return d.r.cfg.Sessions.AbortMigration(ctx, step.GetSession())
}

// iterate observes, decides and acts once. It reports whether migrations are running or were due
// to start.
func (d *driver) iterate(p *dirstate.Plan) (migrating bool) {
	ctx := d.r.ctx
	d.evacuatedBytes = max(d.evacuatedBytes, p.GetEvacuatedBytes()) // an earlier leader may have recorded more
	obs := d.observe(ctx, p)
	dec := decide(p, obs)

	// Record the step results before acting, because the decision assumes them.
	if len(dec.results) > 0 {
		_, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_UpdatePlanSteps{
			UpdatePlanSteps: &kvtierv1.UpdatePlanSteps{
				Plan:    d.plan,
				Round:   p.GetRound(),
				Results: dec.results,
			},
		}})
		if err != nil {
			return false // no quorum; try again later
		}
	}

	if dec.newState != planDone && !dec.evacuate {
		d.retireStart = time.Time{} // the directory may restore the vote meanwhile
	}

	switch {
	case dec.newState != 0:
		clear(d.failingSince)
		d.changeState(ctx, p, &dec)
	case dec.replan:
		d.nextRound(ctx, p)
	case dec.evacuate:
		d.evacuate(ctx, p)
	}

	attempted := d.startSteps(ctx, p, &dec)
	d.publishProgress(p, obs, &dec)
	return attempted || len(obs.migrations) > 0
}

// changeState proposes the plan's new state. Before a drain is marked done, it makes sure that the
// node is safe to stop.
func (d *driver) changeState(ctx context.Context, p *dirstate.Plan, dec *decision) {
	change := &kvtierv1.SetPlanState{Plan: d.plan, State: dec.newState, Reason: dec.reason}
	if dec.newState == planDone && p.GetKind() == drainKind {
		// Replace the node as a Raft voter, so that stopping it cannot cost the quorum.
		retired := d.r.directory().RetireVoter(toNodeID(p.GetNode()))
		if d.retireStart.IsZero() {
			d.retireStart = time.Now()
		}

		waited, isBeforeDeadline := time.Since(d.retireStart), d.stepTimeout(p) > time.Second
		hasTime := waited < minRetireTime || (waited < retireVoterTimeout && isBeforeDeadline)

		// A cluster that is shutting down needs no quorum afterwards. Dedicated voters outlive their pool, though.
		isClusterEnding := d.blockingCount.allAreLeaving && d.r.directory().MinVoters() == 1
		needsVote := !retired && !isClusterEnding
		switch {
		case needsVote && hasTime:
			return // retry on the next iteration
		case time.Since(d.lastReport) > quickPassDuration && isBeforeDeadline: // engines may have written more since
			d.nextAttempt()
			return
		case !d.confirmNoSessions(ctx, p):
			return
		case needsVote:
			change.State = planFailed
			change.Reason = "no other node took the node's Raft vote, so stopping it may lose the directory's quorum; " +
				"start or add a node that can vote (see kvtier nodes), and drain again"
		case !retired && !d.blockingCount.isLastNode: // all nodes are leaving, but some still need the directory
			change.Reason = joinNotes(
				"stopping the node now may lose the directory's quorum (see kvtier nodes)", change.Reason)
		}
	}
	if p.GetKind() == drainKind && (change.State == planDone || change.State == planFailed) {
		d.describeRemaining(ctx, p, change)
	}

	_, err := d.r.propose(ctx,
		&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetPlanState{SetPlanState: change}})
	if err == nil {
		d.r.log.Info("plan changed",
			"plan", fmt.Sprintf("%x", d.plan[:4]), "state", change.State.String(), "reason", change.GetReason())
	}
}

// confirmNoSessions recounts the draining node's sessions after a read barrier. A new leader's
// replica may lag, and the operator will stop the node based on this answer.
func (d *driver) confirmNoSessions(ctx context.Context, p *dirstate.Plan) bool {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	// The empty read only waits for the local replica to catch up. The count then locks the
	// directory one shard at a time.
	err := d.r.directory().ReadLatest(ctx, func(*dirstate.State) {})
	d.countedAt = time.Time{}
	n := d.blockingSessions(p)
	return err == nil && n.owned+n.backups == 0
}

// describeRemaining adds to the end of a drain what stopping its node would lose.
func (d *driver) describeRemaining(ctx context.Context, p *dirstate.Plan, end *kvtierv1.SetPlanState) {
	node, result := toNodeID(p.GetNode()), d.evacuationStatus
	end.EvacuatedBytes = d.evacuatedBytes
	end.RemainingBytes = result.GetRemainingBytes()
	end.Left = result.GetLeft()
	if end.GetState() == planDone {
		return
	}

	n := d.r.countSessions(node)
	end.RemainingSessions = uint64(n.owned + n.staying)
	if result.GetEnded() && n.owned == 0 {
		return
	}

	data := "an unknown amount of unreplicated data (the node is not responding)"
	if usage, err := d.r.getNodeUsage(ctx, node, defaultHotWindow); err == nil {
		end.RemainingBytes = usage.GetUnreplicatedBytes()
		data = units.FormatBytes(int64(end.GetRemainingBytes())) + " that no other node holds"
	}
	end.Reason += fmt.Sprintf("; left: %s, and %s", units.Count(n.owned+n.staying, "session"), data)
}

// session returns a session's ownership from the local replica.
func (r *Runner) session(name string) (current ownership, known bool) {
	r.directory().Read(func(s *dirstate.State) {
		if rec, ok := s.Session(name); ok {
			current = ownership{toNodeID(rec.GetOwner()), rec.GetEpoch()}
			known = true
		}
	})
	return current, known
}

// observe collects the input for decide.
func (d *driver) observe(ctx context.Context, p *dirstate.Plan) *observation {
	r := d.r
	obs := &observation{
		migrations:       map[int]*kvtierv1.MigrationProgress{},
		session:          r.session,
		stalledRounds:    d.stalledRounds,
		reason:           d.lastFailure,
		evacuationStatus: d.evacuationStatus,
	}
	if !d.silentSince.IsZero() {
		obs.silentFor = time.Since(d.silentSince)
	}

	// Take one snapshot of the nodes and the clock, so that decide sees a consistent view.
	nodes := map[ids.NodeID]dirstate.Node{}
	r.directory().Read(func(s *dirstate.State) {
		obs.nowMillis = s.NowMillis()
		for _, n := range s.Nodes() {
			nodes[n.ID] = n
		}
	})

	obs.node = func(id ids.NodeID) (kvtierv1.NodeState, string, time.Duration) {
		n, ok := nodes[id]
		if !ok {
			return 0, id.Short(), 0
		}
		return n.State, n.Name, time.Duration(obs.nowMillis-n.SinceMillis) * time.Millisecond
	}

	// Ask the sources for the progress of the running migrations. After a source times out, skip
	// its other migrations.
	getProgress := r.cfg.Sessions.AwaitMigration
	timedOut := map[ids.NodeID]bool{}
	unfinished := false
	for i, step := range p.GetSteps() {
		if dirstate.StepEnded(step) {
			continue
		}

		unfinished = true
		from := toNodeID(step.GetFrom())
		if step.GetState() != stepRunning || timedOut[from] {
			continue
		}

		callCtx, cancel := context.WithTimeout(ctx, callTimeout)
		if m, err := getProgress(callCtx, from, step.GetSession()); err == nil {
			obs.migrations[i] = m
		} else if errors.Is(err, paging.ErrNotFound) { // the source restarted
			obs.migrations[i] = &kvtierv1.MigrationProgress{
				Ended:  true,
				Reason: "the source node has no record of the migration",
			}
		}

		timedOut[from] = callCtx.Err() != nil
		cancel()
		getProgress = r.cfg.Sessions.MigrationProgress // long-poll only the oldest migration
	}

	// Counting sessions scans the whole directory, and the count matters only once the round's
	// migrations have ended.
	if unfinished {
		d.countedAt = time.Time{}
	} else if p.GetKind() == drainKind {
		obs.sessions = d.blockingSessions(p)
		obs.blockedFor = time.Since(d.countDecreasedAt)
	}
	return obs
}

// blockingSessions returns a cached count of the sessions that block a drain. Counting scans the
// whole directory, so it is rate-limited and skipped while a node without sessions evacuates,
// because it gets no new ones.
func (d *driver) blockingSessions(p *dirstate.Plan) sessionCount {
	// The last node's sessions must move after all if a peer appears, and its evacuation then waits for that. It
	// may also become the owner of the sessions that it backs up.
	hasSessions := d.blockingCount.owned+d.blockingCount.staying+d.blockingCount.backups > 0
	copying := d.evacuationStatus != nil && !d.evacuationStatus.GetEnded() && !hasSessions
	if now := time.Now(); d.countedAt.IsZero() || (!copying && now.Sub(d.countedAt) >= countInterval) {
		before := d.blockingCount.backups + d.blockingCount.awaitingTakeover
		d.blockingCount = d.r.countSessions(toNodeID(p.GetNode()))
		d.countedAt = now
		if d.blockingCount.backups+d.blockingCount.awaitingTakeover < before || before == 0 ||
			d.countDecreasedAt.IsZero() {
			d.countDecreasedAt = now
		}
	}
	return d.blockingCount
}

// countSessions counts the sessions that block draining a node.
func (r *Runner) countSessions(node ids.NodeID) (n sessionCount) {
	states := map[ids.NodeID]kvtierv1.NodeState{}
	upNodes, targets := 0, 0
	keepsHashes := map[ids.NodeID]bool{} // the directory-only nodes in service
	n.isLastNode = true
	r.directory().Read(func(s *dirstate.State) {
		for _, rec := range s.Nodes() {
			states[rec.ID] = rec.State
			if rec.ID != node && rec.State != kvtierv1.NodeState_NODE_STATE_LEFT {
				n.isLastNode = false
			}
			if rec.State == nodeUp {
				upNodes++
			}
			switch {
			case rec.State != nodeUp || rec.Stopping():
			case rec.DirectoryOnly():
				keepsHashes[rec.ID] = true
			default:
				targets++
			}
		}
	})

	n.onlyStoreIsLeft = targets == 0 && r.cfg.ObjectStore != nil
	n.allAreLeaving = n.onlyStoreIsLeft && upNodes == 0

	// Count the sessions that the node owns or is receiving, and those that it only backs up.
	r.eachSession(func(rec *dirstate.Session, _ int64) {
		owner := toNodeID(rec.GetOwner())
		state := states[owner]
		switch {
		case owner == node && n.onlyStoreIsLeft && rec.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE:
			n.staying++

			// A later node can reopen the session only if a directory-only node has its hashes.
			lacksBackup := rec.GetChain().GetBlocks() > 0 && !keepsHashes[toNodeID(rec.GetBackup())]
			if lacksBackup && len(keepsHashes) > 0 {
				n.backups++
			}
		case owner == node || (len(rec.GetTarget()) > 0 && toNodeID(rec.GetTarget()) == node):
			n.owned++
			if rec.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
				n.migrating++
				if state == nodeDown || state == 0 {
					n.awaitingTakeover++
				}
			}
		case len(rec.GetBackup()) == 0 || toNodeID(rec.GetBackup()) != node:
			// The session does not involve the node.
		case state == nodeDown || state == 0: // 0 means removed
			n.backups++
			n.ownerDownBackups++
		case upNodes > 1 || (upNodes == 1 && state != nodeUp): // only if another node could hold the backup
			n.backups++
		}
	})
	return n
}

// startSteps starts the selected migrations, records the results, and reports whether there were
// any.
//
// The order matters if the leader crashes in between. The next leader takes over an unrecorded
// migration, whereas a running step without a migration would count as failed.
func (d *driver) startSteps(ctx context.Context, p *dirstate.Plan, dec *decision) bool {
	var results []*kvtierv1.StepResult
	skipRoute := map[route]bool{}
	for _, i := range dec.start {
		step := p.GetSteps()[i]
		rt := routeOf(step)
		if skipRoute[rt] {
			continue
		}

		callCtx, cancel := context.WithTimeout(ctx, callTimeout)

		// A failed start may mean that the migration is already running, so ask the source before
		// failing the step.
		err := d.r.cfg.Sessions.StartMigration(callCtx, step.GetSession(), rt.to, dec.rate, d.stepTimeout(p))
		if err != nil {
			m, progressErr := d.r.cfg.Sessions.MigrationProgress(callCtx, rt.from, step.GetSession())
			if progressErr == nil && !m.GetEnded() {
				err = nil // already started, perhaps by a previous leader
			}
		}

		timedOut := callCtx.Err() != nil
		cancel()
		result := &kvtierv1.StepResult{Step: uint32(i), State: stepRunning}
		switch {
		case ctx.Err() != nil:
			return false
		case errors.Is(err, paging.ErrUnavailable), errors.Is(err, context.DeadlineExceeded):
			// These errors may be temporary, so the step stays pending until the route has been
			// failing for nodeDownTimeout.
			failures := d.recordRouteFailure(p, rt, err)
			skipRoute[rt] = timedOut || len(failures) > 0 // otherwise the error may be specific to this session
			results = append(results, failures...)
			continue
		case err != nil:
			result.State = stepFailed
			result.Reason = err.Error()
		}
		delete(d.failingSince, rt)
		results = append(results, result)
	}

	if len(results) == 0 {
		return false
	}
	_, err := d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_UpdatePlanSteps{
		UpdatePlanSteps: &kvtierv1.UpdatePlanSteps{Plan: d.plan, Round: p.GetRound(), Results: results}}})
	if err != nil {
		d.r.log.Warn("failed to record plan progress", "error", err)
	}
	return true
}

func routeOf(step *kvtierv1.PlanStep) route {
	return route{toNodeID(step.GetFrom()), toNodeID(step.GetTo())}
}

// recordRouteFailure notes that a migration could not start, for example because of a partial
// partition. After nodeDownTimeout it fails all pending steps on the route together.
func (d *driver) recordRouteFailure(p *dirstate.Plan, rt route, err error) (out []*kvtierv1.StepResult) {
	if d.failingSince[rt].IsZero() {
		d.failingSince[rt] = time.Now()
	}
	if time.Since(d.failingSince[rt]) < nodeDownTimeout {
		return nil
	}

	for i, step := range p.GetSteps() {
		if step.GetState() == stepPending && routeOf(step) == rt {
			out = append(out, &kvtierv1.StepResult{
				Step:   uint32(i),
				State:  stepFailed,
				Reason: fmt.Sprintf("could not start the migration for %v: %v", nodeDownTimeout, err),
			})
		}
	}
	return out
}

// stepTimeout returns the timeout for a migration, capped by the plan's deadline.
func (d *driver) stepTimeout(p *dirstate.Plan) time.Duration {
	timeout := migrationTimeout
	if ms := p.GetOptions().GetDeadlineMs(); ms > 0 {
		var now int64
		d.r.directory().Read(func(s *dirstate.State) { now = s.NowMillis() })
		timeout = min(timeout, time.Duration(p.GetStartedUnixMs()+int64(ms)-now)*time.Millisecond)
	}
	return max(timeout, time.Second)
}

// madeProgress reports whether a round migrated a session or left fewer blocks than ever before.
// Bytes copied do not count, because the targets may have evicted them.
func (d *driver) madeProgress(p *dirstate.Plan) bool {
	migratedSessions := int64(p.GetMigratedSessions())
	for _, step := range p.GetSteps() {
		if step.GetState() == stepDone {
			migratedSessions++
		}
	}

	progressed := migratedSessions > d.migratedSessions
	d.migratedSessions = max(d.migratedSessions, migratedSessions)
	if d.evacuationStatus.GetEnded() && d.evacuationStatus.GetRemainingBlocks() < d.minRemainingBlocks {
		progressed = true
		d.minRemainingBlocks = d.evacuationStatus.GetRemainingBlocks()
	}
	return progressed
}

// nextRound replans the rest of a drain.
func (d *driver) nextRound(ctx context.Context, p *dirstate.Plan) {
	// Pause after a round without progress, so that a temporary problem does not use up maxStalls
	// at once.
	if d.madeProgress(p) {
		d.stalledRounds = 0
	} else {
		d.stalledRounds++
		if !sleep(ctx, stallDelay) {
			return
		}
	}

	// Remember why migrations failed, because the new round replaces the steps that record it.
	d.lastFailure = lastFailureReason(p, d.lastFailure)
	usage, _, err := d.r.gatherDrainUsage(ctx, p.GetOptions(), toNodeID(p.GetNode()))
	if err != nil {
		d.r.log.Warn("cannot replan drain: collecting usage failed", "error", err)
		return
	}

	// Exclude targets that the draining node cannot reach, even if the leader can.
	for i := range usage.Nodes {
		if since, ok := d.failingSince[route{toNodeID(p.GetNode()), usage.Nodes[i].ID}]; ok &&
			time.Since(since) >= nodeDownTimeout {
			usage.Nodes[i].Status = topology.Down
		}
	}

	plan, err := placement.PlanDrain(usage, toNodeID(p.GetNode()), d.r.toPlannerOptions(p.GetOptions()))
	if err != nil {
		d.r.log.Warn("cannot replan drain: planning failed", "error", err)
		return
	}

	d.nextAttempt()
	_, err = d.r.propose(ctx, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_StartPlanRound{
		StartPlanRound: &kvtierv1.StartPlanRound{
			Plan:           d.plan,
			Round:          p.GetRound() + 1,
			Steps:          proposalSteps(toProposal(plan)),
			EvacuatedBytes: d.evacuatedBytes,
		},
	}})
	if err != nil {
		d.r.log.Warn("cannot replan drain: committing the round failed", "error", err)
		return
	}

	// The new round's routes start without failures.
	clear(d.failingSince)
}

// nextAttempt discards the current attempt's report. If that attempt has ended, the next call of
// evacuate starts a new one.
func (d *driver) nextAttempt() {
	if d.evacuationStatus.GetEnded() {
		d.attempt++
		d.lastReport = time.Now()
	}
	d.evacuationStatus = nil
}

// evacuate starts or polls the evacuation on the draining node.
func (d *driver) evacuate(ctx context.Context, p *dirstate.Plan) {
	if !d.retireStart.IsZero() {
		d.r.directory().RetireVoter(toNodeID(p.GetNode())) // renew the request, or the vote is restored
	}

	// The draining node reads the plan's options from its own replica.
	req := &kvtierv1.EvacuateRequest{Plan: d.plan, Attempt: d.attempt, EvacuatedBytes: d.evacuatedBytes}

	// After a failed call, the next iteration asks again.
	resp, err := d.r.requestEvacuation(ctx, toNodeID(p.GetNode()), req)
	if err != nil {
		d.silentSince = cmp.Or(d.silentSince, time.Now())
		return
	}

	// A later attempt was started by a previous leader, or restarted with new options.
	d.attempt = max(d.attempt, resp.GetAttempt())
	d.evacuationStatus, d.silentSince = resp, time.Time{}
	d.evacuatedBytes = max(d.evacuatedBytes, evacuatedBytes(resp))
	if !d.lastReport.IsZero() || !resp.GetEnded() { // an attempt first seen as ended may be arbitrarily old
		d.lastReport = time.Now()
	}
}

// publishProgress updates the progress that Status reports.
func (d *driver) publishProgress(p *dirstate.Plan, obs *observation, dec *decision) {
	var migratedBytes uint64 // in this round
	live := &kvtierv1.PlanProgress{Activity: dec.status}
	for i, step := range p.GetSteps() {
		live.Bytes += step.GetBytes()
		if dirstate.StepEnded(step) {
			migratedBytes += step.GetDoneBytes()
		} else {
			migratedBytes += obs.migrations[i].GetSentBytes()
		}
	}

	// DoneBytes includes earlier rounds and attempts, whereas Bytes covers only the current ones.
	live.DoneBytes = p.GetCopiedBytes() - p.GetEvacuatedBytes() + d.evacuatedBytes + migratedBytes
	live.Bytes += d.evacuationStatus.GetCopiedBytes() + d.evacuationStatus.GetRemainingBytes()

	// Estimate the throughput over a sliding window, and from it the remaining time.
	now := time.Now()
	d.samples = append(d.samples, rateSample{now, int64(live.GetDoneBytes())})
	for len(d.samples) > maxRateSamples || (len(d.samples) > 2 && now.Sub(d.samples[0].time) > rateWindow) {
		d.samples = d.samples[1:]
	}

	if elapsed := now.Sub(d.samples[0].time).Seconds(); elapsed > 0 {
		live.BytesPerSecond = uint64(max(0, float64(int64(live.GetDoneBytes())-d.samples[0].bytes)/elapsed))
	}

	// Subtract only what the current round and attempt have copied, because Bytes excludes the
	// earlier ones.
	remaining := int64(live.GetBytes()) - int64(migratedBytes+d.evacuationStatus.GetCopiedBytes())
	if remaining > 0 && live.GetBytesPerSecond() > 0 {
		live.TimeRemaining = durationpb.New(
			time.Duration(float64(remaining) / float64(live.GetBytesPerSecond()) * float64(time.Second)))
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	d.progress = live
}

// localProgress returns the progress of a plan that this node drives.
func (r *Runner) localProgress(req *kvtierv1.GetPlanProgressRequest) (*kvtierv1.PlanProgress, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	r.mu.Lock()
	d := r.mu.drivers[string(req.GetPlan())]
	r.mu.Unlock()

	if d == nil {
		return nil, fmt.Errorf("this node does not drive that plan: %w", paging.ErrNotFound)
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	return cmp.Or(d.progress, &kvtierv1.PlanProgress{}), nil
}
