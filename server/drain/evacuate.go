package drain

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

const (
	defaultOfferTime  = 10 * time.Minute // for the offers, unless the drain has a deadline
	loadTimeout       = 5 * time.Minute  // for the disks; those of a full-size node take under half of it
	claimTimeout      = 5 * time.Second  // for the targets' claims to reach the local replica
	minPollInterval   = 4 * time.Millisecond
	maxPollInterval   = 50 * time.Millisecond
	maxFullPasses     = 4               // that reach the end of the backlog
	maxExtraPasses    = 32              // beyond those that the size of the backlog requires
	quickPassDuration = 2 * time.Second // a pass this short misses few new writes
)

// evacuation is one attempt by a draining node to move its blocks to peers. The leader's driver starts the attempt and
// polls its progress.
//
// Blocks are offered in passes: each pass selects the best ones that have not moved (backlog.go), and
// offers them to the peers as a spill does (offers.go).
type evacuation struct {
	r        *Runner
	plan     []byte
	attempt  uint32
	options  *kvtierv1.PlanOptions
	began    time.Time // of the drain, on the local clock
	sessions []string  // that the node has owned or backed up during the drain
	backlog  *backlog  // shared by the attempts of one plan
	cancel   context.CancelFunc
	ended    chan struct{}

	// Owned by run.
	storeErr error // ends the attempt's uploads

	mu       sync.Mutex
	progress *kvtierv1.EvacuateResponse
	targets  map[ids.NodeID]*target
}

// evacuateLocal starts the requested attempt if necessary and returns its progress.
func (r *Runner) evacuateLocal(ctx context.Context, req *kvtierv1.EvacuateRequest) (*kvtierv1.EvacuateResponse, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}
	job, err := r.ensureEvacuation(ctx, req)
	if err != nil {
		return nil, err
	}
	return job.snapshot(), nil
}

// ensureEvacuation returns the current attempt if it satisfies req. Otherwise it stops that attempt
// and starts a new one.
//
//nolint:contextcheck // the attempt outlives the call
func (r *Runner) ensureEvacuation(ctx context.Context, req *kvtierv1.EvacuateRequest) (*evacuation, error) {
	// Accept the request only for a drain of this node that the local replica reflects. The leader
	// retries if the replica lags.
	p := r.plan(req.GetPlan())
	if p == nil || dirstate.PlanEnded(p) || toNodeID(p.GetNode()) != r.cfg.Self {
		return nil, fmt.Errorf("no active drain for this node in the local directory replica: %w",
			paging.ErrUnavailable)
	}

	r.mu.Lock()
	job := r.mu.job
	r.mu.Unlock()

	attempt := req.GetAttempt()
	earlierBytes := req.GetEvacuatedBytes()
	blocks, sessions := newBacklog(), []string(nil)
	if job != nil {
		// The driver polls with the same request, so usually the running attempt is the answer. A
		// replacement gets a higher number, by which the driver recognizes it.
		if bytes.Equal(job.plan, req.GetPlan()) {
			if job.attempt >= attempt && proto.Equal(job.options, p.GetOptions()) && !job.wasInterrupted() {
				return job, nil
			}
			attempt = max(attempt, job.attempt+1)
		}

		// Wait for the old attempt without r.mu. It uses the backlog until it has ended.
		job.cancel()
		select {
		case <-job.ended:
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		if bytes.Equal(job.plan, req.GetPlan()) {
			blocks, sessions = job.backlog, job.sessions
			earlierBytes = max(earlierBytes, evacuatedBytes(job.snapshot()))
		}
	}

	sessions = r.involvedSessions(p, sessions)
	elapsed := time.Duration(r.directory().NowMillis()-p.GetStartedUnixMs()) * time.Millisecond

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.ctx.Err() != nil {
		return nil, fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
	}
	if r.mu.job != job { // a concurrent call started one
		return r.mu.job, nil
	}

	job = &evacuation{
		r:        r,
		plan:     req.GetPlan(),
		attempt:  attempt,
		options:  p.GetOptions(),
		began:    time.Now().Add(-elapsed),
		sessions: sessions,
		backlog:  blocks,
		ended:    make(chan struct{}),
		progress: &kvtierv1.EvacuateResponse{Attempt: attempt, EarlierBytes: earlierBytes},
		targets:  map[ids.NodeID]*target{},
	}

	jobCtx, cancel := context.WithCancel(r.ctx)
	job.cancel = cancel
	r.mu.job = job
	r.loops.Go(func() {
		defer close(job.ended)
		defer cancel()
		job.run(jobCtx)
	})
	r.loops.Go(func() {
		defer cancel()
		for sleep(jobCtx, driveInterval) && job.isPlanActive() {
		}
	})
	return job, nil
}

// involvedSessions returns the sessions that this node owns or backs up, or that p is moving, along with known ones.
func (r *Runner) involvedSessions(p *dirstate.Plan, known []string) []string {
	names := slices.Clone(known)
	for _, step := range p.GetSteps() {
		names = append(names, step.GetSession())
	}
	r.eachSession(func(rec *dirstate.Session, _ int64) {
		if toNodeID(rec.GetOwner()) == r.cfg.Self {
			names = append(names, rec.GetSession())
		}
	})
	slices.Sort(names)
	return slices.Compact(names)
}

// evacuatedBytes returns the bytes that an attempt and all earlier ones have copied.
func evacuatedBytes(status *kvtierv1.EvacuateResponse) uint64 {
	return status.GetEarlierBytes() + status.GetCopiedBytes()
}

// wasInterrupted reports whether the attempt stopped without a result, because its plan appeared to
// have ended.
func (e *evacuation) wasInterrupted() bool {
	select {
	case <-e.ended:
		return !e.snapshot().GetEnded()
	default:
		return false
	}
}

// snapshot returns a copy of the attempt's progress.
func (e *evacuation) snapshot() *kvtierv1.EvacuateResponse {
	e.mu.Lock()
	defer e.mu.Unlock()
	return proto.CloneOf(e.progress)
}

// updateProgress calls f to modify the progress under the lock.
func (e *evacuation) updateProgress(f func(p *kvtierv1.EvacuateResponse)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	f(e.progress)
}

// isPlanActive reports whether the plan is still running. An unknown plan counts as running, because
// the replica may be replaying its log.
func (e *evacuation) isPlanActive() bool {
	p := e.r.plan(e.plan)
	return p == nil || !dirstate.PlanEnded(p)
}

// timeLeft returns how much longer blocks may move.
func (e *evacuation) timeLeft() time.Duration {
	limit := defaultOfferTime
	if e.r.newReplicaFinder().onlyStoreIsLeft() {
		limit = maxOptionDuration
	}
	return cmp.Or(time.Duration(e.options.GetDeadlineMs())*time.Millisecond, limit) - time.Since(e.began)
}

// run makes the attempt. If ctx ends, it reports no result, so that ensureEvacuation starts a new one if needed.
func (e *evacuation) run(ctx context.Context) {
	e.backlog.forgetFailures()

	// After a restart, a scan misses the blocks on the disks that are still loading.
	hasLoaded := await(ctx, min(loadTimeout, e.timeLeft()/2), func() bool { return !e.r.tier.Recovering() })

	if len(e.sessions) > 0 { // their pages move before the first pass, and the progress needs a total meanwhile
		e.planPass(ctx, e.r.newReplicaFinder())
	}

	// Pages should follow their sessions, but a session that is stuck must not use up their time.
	sessionsHaveLeft := func() bool { return e.r.countSessions(e.r.cfg.Self).owned == 0 }
	await(ctx, min(blockedTimeout, e.timeLeft()/2), sessionsHaveLeft)
	e.offerSessions(ctx)
	unoffered := e.runPasses(ctx)
	if !sessionsHaveLeft() && await(ctx, maxOptionDuration, sessionsHaveLeft) {
		unoffered = e.runPasses(ctx)
	}

	// The end of the drain withdraws this node's claims, so those of the copies should be visible by then.
	var left tally
	var finder *replicaFinder
	allClaimed := await(ctx, claimTimeout, func() bool {
		finder, left = e.r.newReplicaFinder(), maps.Clone(e.backlog.lost)
		return e.backlog.countLeft(ctx, finder, unoffered, left)
	})
	if ctx.Err() != nil {
		return
	}
	result := left.result(finder.onlyStoreIsLeft())
	if !hasLoaded { // what it leaves is unknown, so the attempt must not succeed
		result.RemainingBlocks++
		result.Reason = "a disk is still loading; wait until kvtier tiers shows it as ready, and drain again"
	}

	// The plan's record truncates the reason, so the most important notes come first.
	notes := []string{result.GetReason()}
	if e.storeErr != nil {
		notes = slices.Insert(notes, 0, "object store: "+e.storeErr.Error())
	} else if n := e.backlog.uploaded; n > 0 {
		notes = append(notes, units.Count(n, "block")+" went to the object store")
	}
	if !allClaimed {
		notes = append(notes, "the directory does not list some copies, so other nodes miss them; see max-claims")
	}
	if finder.misplaced > 0 {
		notes = append(notes, "skipped the pages of "+units.Count(finder.misplaced, "block")+
			" that an engine wrote at conflicting positions")
	}
	e.updateProgress(func(p *kvtierv1.EvacuateResponse) {
		p.Ended, p.Reason, p.Left = true, joinNotes(notes...), result.GetLeft()
		p.RemainingBlocks, p.RemainingBytes = result.GetRemainingBlocks(), result.GetRemainingBytes()
	})
}

// runPasses offers the blocks. It returns the cause to report for those that it has not offered.
func (e *evacuation) runPasses(ctx context.Context) kvtierv1.LeftCause {
	fullPasses := 0
	for range maxExtraPasses + int(e.r.tier.Metrics().Blocks)/maxPassBlocks {
		start, timeLeft, finder := time.Now(), e.timeLeft(), e.r.newReplicaFinder()
		if ctx.Err() != nil || timeLeft <= 0 {
			break
		}
		blocks, totalBytes, isAll := e.planPass(ctx, finder)

		// A pass gets half of the time, so that the last ones take what the engines have written meanwhile.
		passCtx, cancel := context.WithTimeout(ctx, min(e.timeLeft(), max(timeLeft/2, quickPassDuration)))
		e.offerAll(passCtx, finder, slices.Values(groupBlocks(blocks, min(e.batchBytes(), totalBytes/minGroups))))
		e.upload(passCtx, blocks)
		isFull := isAll && passCtx.Err() == nil
		cancel()
		if !isFull {
			continue
		}

		// The second pass confirms the first, whose refusals may have been temporary. After that, a busy engine would
		// keep the drain going forever.
		if fullPasses++; fullPasses == 1 && e.timeLeft() > 2*quickPassDuration {
			e.backlog.forgetFailures()
		} else if fullPasses == maxFullPasses || time.Since(start) < quickPassDuration {
			return leftWrittenLate
		}
	}
	return leftDeadline
}

// planPass returns the results of backlog.selectBest, and reports the total as the bytes that remain.
func (e *evacuation) planPass(ctx context.Context, finder *replicaFinder) ([]unreplicatedBlock, int64, bool) {
	blocks, totalBytes, isAll := e.backlog.selectBest(ctx, finder, e.mayUpload)
	e.updateProgress(func(p *kvtierv1.EvacuateResponse) { p.RemainingBytes = uint64(totalBytes) })
	return blocks, totalBytes, isAll
}

// mayUpload reports whether the object store could still take a block. Blocks beyond its capacity would only evict
// hotter ones.
func (e *evacuation) mayUpload(b *unreplicatedBlock) bool {
	store := e.r.cfg.ObjectStore
	if store == nil || e.storeErr != nil || e.backlog.storeBytes+b.bytes > store.CapacityBytes() {
		return false
	}
	_, limits := e.r.tier.LimitsOf(b.id.Namespace)
	return !limits.RAMOnly
}

// upload saves those of blocks in the object store that no peer has taken.
func (e *evacuation) upload(ctx context.Context, blocks []unreplicatedBlock) {
	var toSave []paging.BlockID
	blocks = slices.DeleteFunc(blocks, func(b unreplicatedBlock) bool {
		if e.backlog.hasMoved(b.id) || !e.mayUpload(&b) {
			return true
		}
		e.backlog.storeBytes += b.bytes
		toSave = append(toSave, b.id)
		return false
	})
	if len(toSave) == 0 {
		return
	}

	isKept, err := e.r.cfg.ObjectStore.Save(ctx, toSave)
	wasCutShort := err != nil && ctx.Err() != nil
	if !wasCutShort {
		e.storeErr = err
	} else if e.r.newReplicaFinder().onlyStoreIsLeft() {
		e.backlog.forgetFailures() // the cause is the deadline, not the store
	}
	for _, b := range blocks {
		if isKept[b.id] {
			e.backlog.markUploaded(b.id)
			continue
		}
		if err != nil {
			e.backlog.storeBytes -= b.bytes
		}
		if wasCutShort {
			e.backlog.forget(b.id)
		}
	}
}

// joinNotes joins the notes that are not empty into one line.
func joinNotes(notes ...string) string {
	return strings.Join(slices.DeleteFunc(notes, func(note string) bool { return note == "" }), "; ")
}

// await polls isDone, at least once, and reports whether it became true within timeout. It polls quickly at first, because
// each offer to a disk waits for its flush. An expensive poll is repeated less often.
func await(ctx context.Context, timeout time.Duration, isDone func() bool) bool {
	for began := time.Now(); ; {
		start := time.Now()
		if isDone() {
			return true
		}
		waited := time.Since(began)
		pause := max(min(waited/2, maxPollInterval), minPollInterval, 4*time.Since(start))
		if waited >= timeout || !sleep(ctx, min(pause, timeout-waited)) {
			return false
		}
	}
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}
