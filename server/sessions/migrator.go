package sessions

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

const (
	maxRunningMigrations    = 1024 // running or queued; for the tenants together, and again for operators
	maxEndedMigrations      = 1024 // finished migrations whose result is kept
	defaultMigrationTimeout = 10 * time.Minute
	maxMigrationTimeout     = 24 * time.Hour
	preemptTimeout          = 10 * time.Second // for a tenant's migration to stop
	pollInterval            = 100 * time.Millisecond
	minPollInterval         = 2 * time.Millisecond
	maxLongPolls            = 16 // concurrent long polls; further ones return immediately

	// If the source stops responding, progress is inferred from the record after sourceSilentAfter.
	// By sourceSilentTimeout, the target has taken over from a failed source.
	sourceSilentAfter   = 2 * time.Second
	sourceSilentTimeout = 30 * time.Second
)

// migrator queues and runs this node's outgoing migrations, and keeps their recent results.
type migrator struct {
	*env
	records *recordView
	hashes  *hashStore

	slots     fairslots.Pool // one per running migration
	longPolls chan struct{}  // one permit per long poll
	wg        sync.WaitGroup

	mu         sync.Mutex
	closed     bool
	running    map[string]*migration                  // running or queued, by session
	ended      map[string]*kvtierv1.MigrationProgress // final progress, by session
	endedOrder []string                               // keys of ended, oldest first
	preempting map[string]int                         // by session, the operators' migrations that are about to start
	outcomes   outcomeCounts

	auditLimit auditLimiter
}

func newMigrator(e *env, records *recordView, hashes *hashStore) *migrator {
	return &migrator{
		env:        e,
		records:    records,
		hashes:     hashes,
		slots:      fairslots.Pool{Slots: e.cfg.MaxMigrations, Overcommit: true},
		longPolls:  make(chan struct{}, maxLongPolls),
		running:    map[string]*migration{},
		preempting: map[string]int{},
		ended:      map[string]*kvtierv1.MigrationProgress{},
	}
}

// close rejects new migrations and waits for running ones, which stop with the Service's context.
func (m *migrator) close() {
	m.mu.Lock()
	m.closed = true
	m.mu.Unlock()
	m.wg.Wait()
}

// notifyChanged wakes a session's migration after a record change. It reports whether there is one.
func (m *migrator) notifyChanged(fullName string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	mg := m.running[fullName]
	if mg != nil {
		mg.wake()
	}
	return mg != nil
}

// isRunning reports whether this node is migrating a session.
func (m *migrator) isRunning(fullName string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.running[fullName] != nil
}

// notifyAll wakes every migration, after a change that may affect any record.
func (m *migrator) notifyAll() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, mg := range m.running {
		mg.wake()
	}
}

// finish unregisters a migration, keeps its result and wakes those who wait for its end.
func (m *migrator) finish(mg *migration, p *kvtierv1.MigrationProgress) {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer close(mg.ended)

	if m.running[mg.fullName] == mg {
		delete(m.running, mg.fullName)
	}

	m.outcomes.count(p)
	if _, exists := m.ended[mg.fullName]; !exists {
		m.endedOrder = append(m.endedOrder, mg.fullName)
	}

	// An orphan is a migration that was resumed only to be aborted.
	if mg.orphan && m.ended[mg.fullName] != nil {
		return // keep the result of the migration that was actually requested
	}

	m.ended[mg.fullName] = p

	// Keep a bounded number of results, and forget the oldest first.
	if len(m.endedOrder) > maxEndedMigrations {
		delete(m.ended, m.endedOrder[0])
		m.endedOrder = m.endedOrder[1:]
	}
}

// migrationOptions holds the settings of one migration. They are also stored in the session's
// record, so that they survive a restart.
type migrationOptions struct {
	rate      int64       // bytes per second; 0 means only the node's limit applies
	deadline  time.Time   // aborts the migration, unless it is already committing
	tier      paging.Tier // tier on the target
	requester string      // for the audit log; empty for plans
	pin       bool        // pin the session to the target
}

// isByTenant reports whether the session's tenant requested the migration, not an operator or a plan.
func (opts *migrationOptions) isByTenant() bool {
	return strings.HasPrefix(opts.requester, dirstate.EnginePrefix)
}

// movesOnlyOwnership reports whether the session is following a request. That request borrows the pages that it
// needs, like any other. Every migration but such a one pins its session.
func (opts *migrationOptions) movesOnlyOwnership() bool { return !opts.pin }

// remaining returns the time until the deadline. It is never 0, which would select the default.
func (opts *migrationOptions) remaining() time.Duration {
	return max(time.Until(opts.deadline), time.Millisecond)
}

// getProgress gets a migration's progress from its source, which may be this node. With awaitEnd it
// is a long poll.
func (m *migrator) getProgress(
	ctx context.Context,
	source ids.NodeID,
	fullName string,
	awaitEnd bool,
) (*kvtierv1.MigrationProgress, error) {
	if source == m.cfg.Self {
		if awaitEnd {
			m.awaitEnd(ctx, fullName)
		}
		return m.localProgress(fullName)
	}

	progress, err := m.cluster.Peer(source).GetMigration(ctx,
		&kvtierv1.GetMigrationRequest{Session: fullName, AwaitEnd: awaitEnd})
	return progress, m.forwardError(source, fullName, err)
}

// awaitEnd waits up to pollInterval for a local migration to end.
func (m *migrator) awaitEnd(ctx context.Context, fullName string) {
	m.mu.Lock()
	mg := m.running[fullName]
	m.mu.Unlock()

	if mg == nil {
		return
	}

	// Bound the number of blocked callers. The others return at once and poll again later.
	select {
	case m.longPolls <- struct{}{}:
	default:
		return
	}
	defer func() { <-m.longPolls }()

	wait := time.NewTimer(pollInterval)
	defer wait.Stop()

	select {
	case <-mg.ended:
	case <-wait.C:
	case <-ctx.Done():
	case <-m.ctx.Done():
	}
}

// abortLocal cancels this node's migration of a session, if there is one.
func (m *migrator) abortLocal(fullName string) {
	m.mu.Lock()
	mg := m.running[fullName]
	m.mu.Unlock()
	if mg != nil {
		mg.abort("cancelled")
	}
}

// localProgress returns the state of this node's latest migration of a session.
func (m *migrator) localProgress(fullName string) (*kvtierv1.MigrationProgress, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if mg := m.running[fullName]; mg != nil {
		return mg.progress, nil
	}
	if p := m.ended[fullName]; p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("no known migration of session %q on this node: %w", fullName, paging.ErrNotFound)
}

// runningProgress returns the progress of a running local migration, or nil.
func (m *migrator) runningProgress(fullName string) *kvtierv1.MigrationProgress {
	m.mu.Lock()
	defer m.mu.Unlock()
	if mg := m.running[fullName]; mg != nil {
		return mg.progress
	}
	return nil
}

// startAtOwner starts or plans a migration on the session's owner, and returns the owner and the
// plan.
func (m *migrator) startAtOwner(
	ctx context.Context,
	fullName string,
	req *kvtierv1.MigrateSessionRequest,
) (ids.NodeID, *kvtierv1.MigrationPlan, error) {
	rec := m.records.lookup(ctx, fullName)
	if rec == nil {
		return ids.NodeID{}, nil, m.unknownSessionError(fullName)
	}

	owner := ownerOf(rec)
	if owner == m.cfg.Self {
		plan, err := m.startLocal(ctx, fullName, req)
		return owner, plan, err
	}

	req.Tenant, req.Session = splitName(fullName)
	plan, err := m.cluster.Peer(owner).StartMigration(ctx, req)
	return owner, plan, m.forwardError(owner, fullName, err)
}

// migrateToSelf migrates a session to this node and waits for the owner to change.
func (m *migrator) migrateToSelf(ctx context.Context, rec *dirstate.Session, requester string) error {
	fullName := rec.GetSession()
	owner := ownerOf(rec)
	req := &kvtierv1.MigrateSessionRequest{To: m.cfg.Self.String(), Requester: requester, FollowsRequest: true}

	// Give the migration the caller's deadline, so that it does not run on long after Open has
	// failed.
	if deadline, ok := ctx.Deadline(); ok {
		req.Deadline = durationpb.New(max(time.Second, time.Until(deadline)))
	}

	req.Tenant, req.Session = splitName(fullName)

	// A failure to start is harmless if the session is already migrating here.
	if _, err := m.cluster.Peer(owner).StartMigration(ctx, req); err != nil && targetOf(rec) != m.cfg.Self {
		return m.forwardError(owner, fullName, err)
	}

	for {
		// Wait for a new epoch, and check at intervals that the migration has not failed.
		wait, cancel := context.WithTimeout(ctx, pollInterval)
		latest, err := m.records.await(wait, fullName,
			func(latest *dirstate.Session) bool { return latest == nil || latest.GetEpoch() > rec.GetEpoch() })
		cancel()
		if err == nil {
			if latest == nil {
				return notFound(fullName)
			}
			return nil
		}

		if m.ctx.Err() != nil {
			return err
		}
		if ctx.Err() != nil {
			return fmt.Errorf("session %q is still migrating here, or is queued on its owner; try again: %w: %w",
				req.GetSession(), paging.ErrUnavailable, ctx.Err())
		}
		if !m.isServing(owner) {
			return nil // the caller takes it over instead
		}

		// If neither the owner nor the record knows of the migration, the owner lost it before
		// proposing its first step.
		p, err := m.getProgress(ctx, owner, fullName, false /* awaitEnd */)
		if errors.Is(err, paging.ErrNotFound) && targetOf(m.records.get(fullName)) != m.cfg.Self {
			p = &kvtierv1.MigrationProgress{Ended: true, Reason: "the owner restarted before the migration began"}
			err = nil
		}
		if err == nil && p.GetEnded() && p.GetState() != migrate.Done.String() {
			return fmt.Errorf("session %q was not migrated: %s: %w", fullName, p.GetReason(), paging.ErrUnavailable)
		}
	}
}

// startLocal validates and plans the migration of an owned session, and starts it unless this is a
// dry run.
func (m *migrator) startLocal(
	ctx context.Context,
	fullName string,
	req *kvtierv1.MigrateSessionRequest,
) (*kvtierv1.MigrationPlan, error) {
	var to ids.NodeID
	if b, err := hex.DecodeString(req.GetTo()); err != nil || copy(to[:], b) != len(to) {
		return nil, fmt.Errorf("invalid target node %q for session %q: %w", req.GetTo(), fullName, paging.ErrInvalid)
	}

	// The deadline starts now, so it includes any time that the migration spends in the queue.
	timeout := cmp.Or(req.GetDeadline().AsDuration(), defaultMigrationTimeout)
	opts := migrationOptions{
		rate:      int64(req.GetMaxBytesPerSecond()),
		deadline:  time.Now().Add(timeout),
		tier:      paging.Tier(req.GetTier()),
		requester: req.GetRequester(),
		pin:       !req.GetFollowsRequest(),
	}

	validTier := opts.tier == paging.TierNone || opts.tier == paging.TierRAM || opts.tier == paging.TierHBM
	if timeout < 0 || timeout > maxMigrationTimeout || opts.rate < 0 || !validTier {
		return nil, fmt.Errorf(
			"invalid migration deadline %v or tier %v: the limit is %v, and the tier must be RAM or HBM: %w",
			timeout, opts.tier, maxMigrationTimeout, paging.ErrInvalid)
	}

	// Only a node that is up accepts sessions. The other cases differ in the advice that they give.
	node, ok := m.nodeRecord(to)
	_, name := splitName(fullName)
	switch {
	case !ok:
		return nil, fmt.Errorf("node %s is not in the cluster: %w", to.Short(), paging.ErrNotFound)
	case to == m.cfg.Self:
		return nil, fmt.Errorf("session %q is already on node %s: %w", name, node.Name, paging.ErrInvalid)
	case node.State == kvtierv1.NodeState_NODE_STATE_DOWN:
		return nil, fmt.Errorf("node %s is down; start it or choose another: %w", node.Name, paging.ErrUnavailable)
	case node.State != kvtierv1.NodeState_NODE_STATE_UP:
		return nil, fmt.Errorf("node %s (%s) accepts no sessions; choose another or run \"kvtier undrain %s\": %w",
			node.Name, node.StateName(), node.Name, paging.ErrUnavailable)
	case node.DirectoryOnly():
		return nil, directoryOnlyError(node.Name)
	case node.Stopping():
		return nil, fmt.Errorf("node %s is shutting down; choose another: %w", node.Name, paging.ErrUnavailable)
	}

	rec := m.records.get(fullName)
	if rec == nil {
		return nil, notFound(fullName)
	}
	if req.GetFollowsRequest() && !m.mayMigrateOnRequest(rec, to) {
		return nil, m.movedError(rec) // the requesting node's replica may not reflect the pin yet
	}

	// The estimate queries the target, so it also detects an unresponsive one before the migration
	// starts. But the query makes the target adopt the blocks that it has borrowed.
	var err error
	plan := &kvtierv1.MigrationPlan{Session: m.sessionInfo(rec)}
	switch {
	case opts.movesOnlyOwnership():
	case m.isForDrain(&opts) && !req.GetDryRun():
		// Nobody reads a drain's estimates, and they would walk thousands of abandoned chains.
		_, err = m.queryForEstimate(ctx, rec, []paging.BlockHash{decodeChainEnd(rec.GetChain()).Tip}, to)
	default:
		plan, err = m.estimate(ctx, rec, to, opts.rate, req.GetDryRun())
	}
	if errors.Is(err, errTargetUnresponsive) {
		m.log.Warn("migration target is not responding", "session", fullName, "to", to.Short(), "error", err)
		return nil, fmt.Errorf("node %s is not responding; check it with \"kvtier nodes\": %w",
			node.Name, paging.ErrUnavailable)
	} else if err != nil {
		return nil, err
	}

	plan.TargetName = node.Name
	switch {
	case req.GetDryRun():
	case opts.isByTenant():
		err = m.launch(rec, to, opts) //nolint:contextcheck // the migration outlives the call
	default:
		err = m.launchPreempting(ctx, rec, to, opts)
	}
	if err != nil {
		return nil, err
	}
	return plan, nil
}

// launchPreempting is launch for an operator. It first aborts the tenant's own migration of the
// session, and keeps the tenant from starting another.
func (m *migrator) launchPreempting(
	ctx context.Context,
	rec *dirstate.Session,
	to ids.NodeID,
	opts migrationOptions,
) error {
	fullName := rec.GetSession()
	m.mu.Lock()
	m.preempting[fullName]++
	other := m.running[fullName]
	m.mu.Unlock()

	defer func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		if m.preempting[fullName]--; m.preempting[fullName] == 0 {
			delete(m.preempting, fullName)
		}
	}()

	if other != nil && other.opts.isByTenant() {
		other.abort("an operator is migrating the session")
		ctx, cancel := context.WithTimeout(ctx, preemptTimeout)
		defer cancel()
		select {
		case <-other.ended:
		case <-ctx.Done():
		}

		// The abort comes too late for a migration that is already committing.
		var err error
		rec, err = m.records.await(ctx, fullName,
			func(latest *dirstate.Session) bool { return targetOf(latest) == ids.NodeID{} })
		switch {
		case err != nil:
			return fmt.Errorf("the tenant's migration of session %q has not stopped yet; try again: %w",
				fullName, paging.ErrUnavailable)
		case rec == nil:
			return notFound(fullName)
		case ownerOf(rec) != m.cfg.Self:
			return m.movedError(rec)
		}
	}
	return m.launch(rec, to, opts) //nolint:contextcheck // the migration outlives the call
}

var errTargetUnresponsive = errors.New("the target is not responding")

// queryForEstimate asks a target which blocks it lacks. It returns errTargetUnresponsive if there is no answer.
func (m *migrator) queryForEstimate(
	ctx context.Context,
	rec *dirstate.Session,
	hashes []paging.BlockHash,
	to ids.NodeID,
) (missingBlocks, error) {
	missing, err := m.findMissing(ctx, rec, hashes, to, false /* skipUnreadable */)
	if errors.Is(err, paging.ErrUnavailable) {
		err = fmt.Errorf("%w: %w", errTargetUnresponsive, err)
	}
	return missing, err
}

// isForDrain reports whether a migration with these options is a plan's, and moves its session off a cordoned node.
func (m *migrator) isForDrain(opts *migrationOptions) bool {
	self, _ := m.nodeRecord(m.cfg.Self)
	return self.Cordoned() && opts.requester == ""
}

// estimate returns the size and expected duration of a migration. It probes the link only for a dry
// run.
func (m *migrator) estimate(
	ctx context.Context,
	rec *dirstate.Session,
	to ids.NodeID,
	rate int64,
	dryRun bool,
) (*kvtierv1.MigrationPlan, error) {
	hashes, err := m.hashes.readAll(ctx, rec)
	if err != nil {
		return nil, err
	}

	ns, err := m.namespace(namespaceOf(rec))
	if err != nil {
		return nil, err
	}

	// Only the blocks that the target lacks have to be copied, or else recomputed there.
	missing, err := m.queryForEstimate(ctx, rec, hashes, to)
	if err != nil {
		return nil, err
	}

	tokens := int64(len(missing.rows)) * int64(ns.Layout.BlockTokens)

	// The expected speed is the lowest of the link's bandwidth, the migration's limit and the
	// node's limit. Zero means unknown or unlimited.
	var speed float64
	if dryRun {
		speed = m.cluster.EstimateBandwidth(ctx, to)
	}

	for _, limit := range []int64{rate, m.cluster.RateLimiter().Rate()} {
		if limit > 0 && (speed == 0 || float64(limit) < speed) {
			speed = float64(limit)
		}
	}

	advice := migrate.Advise(missing.bytes, tokens,
		migrate.Rates{PrefillTokensPerSecond: m.cfg.PrefillRate(namespaceOf(rec)), BytesPerSecond: speed})
	return &kvtierv1.MigrationPlan{
		Session:            m.sessionInfo(rec),
		MissingBlocks:      uint64(len(missing.rows)),
		MissingBytes:       uint64(missing.bytes),
		MissingTokens:      uint64(tokens),
		LostBlocks:         uint64(len(missing.unavailable)),
		CopyTime:           durationpb.New(advice.Copy),
		RecomputeTime:      durationpb.New(advice.Recompute),
		RecomputeIsCheaper: advice.RecomputeIsCheaper,
	}, nil
}

// launch registers a migration and runs it in the background.
func (m *migrator) launch(rec *dirstate.Session, to ids.NodeID, opts migrationOptions) error {
	mg := newMigration(m, rec.GetSession(), to, opts)
	if err := m.register(mg); err != nil {
		return err
	}

	go func() {
		defer m.wg.Done()
		release := mg.waitForSlot()
		if release == nil {
			return
		}
		defer release()
		limits := m.cfg.Limits
		limits.Timeout = opts.remaining() // time spent in the queue counts
		fsm, actions := migrate.Start(mg.id, toMigrateRecord(rec), to, limits, time.Now())
		mg.run(fsm, actions)
	}()
	return nil
}

// register adds a migration unless the session already has one. On success, the caller must call
// wg.Done when it ends.
func (m *migrator) register(mg *migration) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	if other := m.running[mg.fullName]; other != nil {
		_, name := splitName(mg.fullName)
		return fmt.Errorf("session %q is already migrating to node %s; cancel that first: %w",
			name, other.to.Short(), paging.ErrInvalid)
	}

	if mg.opts.isByTenant() && m.preempting[mg.fullName] > 0 {
		return fmt.Errorf("an operator is migrating session %q: %w", mg.fullName, paging.ErrUnavailable)
	}
	if m.closed {
		return fmt.Errorf("this node is shutting down: %w", paging.ErrUnavailable)
	}
	if err := m.checkShareLocked(mg.owner()); err != nil {
		return err
	}

	m.running[mg.fullName] = mg
	m.wg.Add(1)

	// The new migration supersedes the result of the previous one.
	if !mg.orphan && m.ended[mg.fullName] != nil {
		delete(m.ended, mg.fullName)
		m.endedOrder = slices.DeleteFunc(m.endedOrder, func(fullName string) bool { return fullName == mg.fullName })
	}
	return nil
}

// checkShareLocked returns paging.ErrUnavailable if an owner may queue no further migration.
func (m *migrator) checkShareLocked(owner string) error {
	var own, byTenants int64
	for _, mg := range m.running {
		if mg.owner() == owner {
			own++
		}
		if mg.owner() != fairslots.Operator {
			byTenants++
		}
	}

	fits := own < maxRunningMigrations
	if owner != fairslots.Operator {
		fits = paging.WithinShare(own, byTenants, 1, maxRunningMigrations)
	}
	if !fits {
		return fmt.Errorf("%d such migrations are already running or queued: %w", own, paging.ErrUnavailable)
	}
	return nil
}

// optionsOf recovers a migration's options from the session record.
func (m *migrator) optionsOf(rec *dirstate.Session) migrationOptions {
	timeout := defaultMigrationTimeout

	// The recorded deadline is on the directory's clock, so convert it through the time remaining.
	if until := rec.GetMigrationDeadlineUnixMs(); until != 0 {
		m.directory().Read(
			func(dir *dirstate.State) { timeout = time.Duration(until-dir.NowMillis()) * time.Millisecond })
	}

	return migrationOptions{
		rate:      int64(rec.GetMigrationBytesPerSecond()),
		deadline:  time.Now().Add(timeout),
		tier:      paging.Tier(rec.GetMigrationTier()),
		requester: rec.GetMigrationRequester(),
		pin:       rec.GetMigrationPins(),
	}
}

// resume picks up a migration that the directory reflects but that is not running. At startup it was
// interrupted by the restart and continues. Otherwise it is an orphan, left by a delayed proposal,
// and is aborted.
func (m *migrator) resume(rec *dirstate.Session, startup bool) {
	opts := m.optionsOf(rec)
	limits := m.cfg.Limits
	limits.Timeout = opts.remaining()
	fsm, actions, ok := migrate.Resume(toMigrateRecord(rec), m.cfg.Self, limits, time.Now())
	if !ok {
		return
	}

	// Keep the ID from the record, because the directory accepts only the steps of that migration.
	mg := newMigration(m, rec.GetSession(), targetOf(rec), opts)
	mg.id = fsm.ID()
	mg.seenInReplica = true
	mg.orphan = !startup
	if err := m.register(mg); err != nil {
		// ErrInvalid means that the session already has a running migration.
		if !errors.Is(err, paging.ErrInvalid) {
			m.log.Warn("cannot resume migration yet", "session", rec.GetSession(), "error", err)
		}
		return
	}

	m.log.Info("resuming session migration", "session", rec.GetSession(), "to", mg.to.Short(), "orphaned", !startup)
	if !startup {
		mg.abort("orphaned migration")
	}

	go func() {
		defer m.wg.Done()
		mg.run(fsm, actions)
	}()
}

// toMigrateRecord converts a session record for the state machine.
func toMigrateRecord(rec *dirstate.Session) (r migrate.Record) {
	if rec == nil {
		return r
	}

	r.Owner = ownerOf(rec)
	r.Target = targetOf(rec)
	r.Epoch = ids.Epoch(rec.GetEpoch())
	copy(r.MigrationID[:], rec.GetMigration())
	switch rec.GetState() {
	case kvtierv1.SessionState_SESSION_STATE_MIGRATING:
		r.Phase = migrate.Migrating
	case kvtierv1.SessionState_SESSION_STATE_FROZEN:
		r.Phase = migrate.Frozen
	default:
		r.Phase = migrate.Active
	}
	return r
}
