package sessions

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/migrate"
	"github.com/kvtier/kvtier/server/placement"
)

// Bounds of moves.
const (
	maxRunning  = 1024 // moves that run or wait for their turn
	maxEnded    = 1024 // moves of which the end is remembered
	defaultMove = 10 * time.Minute
	maxMove     = 24 * time.Hour
	pollEvery   = 100 * time.Millisecond
	pollSoonest = 2 * time.Millisecond
	maxAwaiting = 16 // answers that wait for the end of a move; others are given at once

	// silentAfter the source was heard last the record alone tells, for up to silentFor:
	// the target takes over from a source that is down by then.
	silentAfter = 2 * time.Second
	silentFor   = 30 * time.Second
)

// moves are the moves of the sessions that this node owns.
type moves struct {
	slots    chan struct{} // of those that run at a time
	awaiting chan struct{} // a token for each answer that waits
	wg       sync.WaitGroup

	mu      sync.Mutex
	closed  bool
	running map[string]*move
	ended   map[string]*kvtierv1.MoveProgress
	order   []string // keys of ended, oldest first
	endings endings

	failed failedMoves
}

func (v *moves) init(most int) {
	v.slots, v.awaiting = make(chan struct{}, most), make(chan struct{}, maxAwaiting)
	v.running, v.ended = map[string]*move{}, map[string]*kvtierv1.MoveProgress{}
}

// close lets no more moves begin and waits for those that run, which end with the
// Manager's context.
func (v *moves) close() {
	v.mu.Lock()
	v.closed = true
	v.mu.Unlock()
	v.wg.Wait()
}

// recorded tells the move of a session, if there is one, that its record changed.
func (v *moves) recorded(full string) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	x := v.running[full]
	if x != nil {
		x.wake()
	}
	return x != nil
}

// drives reports whether a session is being moved by this node.
func (v *moves) drives(full string) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.running[full] != nil
}

func (v *moves) recordedAll() {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, x := range v.running {
		x.wake()
	}
}

// finish remembers how a move ended.
func (v *moves) finish(x *move, p *kvtierv1.MoveProgress) {
	v.mu.Lock()
	defer v.mu.Unlock()
	defer close(x.ended)
	if v.running[x.full] == x {
		delete(v.running, x.full)
	}
	v.endings.count(p)
	if _, again := v.ended[x.full]; !again {
		v.order = append(v.order, x.full)
	}
	if x.stray && v.ended[x.full] != nil {
		return // that is how the move ended which somebody asked for
	}
	v.ended[x.full] = p
	if len(v.order) > maxEnded {
		delete(v.ended, v.order[0])
		v.order = v.order[1:]
	}
}

// options of one move.
type moveOptions struct {
	rate   int64       // bytes a second; 0: no limit of its own
	until  time.Time   // given up then, wherever it is but at its commit
	wanted paging.Tier // of the target
	who    string      // asked for it; "": nobody, or a plan
}

// left is the time that is left for the move; never 0, which would be the default.
func (o *moveOptions) left() time.Duration { return max(time.Until(o.until), time.Millisecond) }

// BeginMove starts to move a session, which is named "tenant/name", to a node, from
// whichever node owns it, and returns once it is begun: it goes on by itself and ends
// within a time. rate 0: no limit of its own. Errors: paging.ErrNotFound,
// paging.ErrInvalid (it is there already, or moves already), paging.ErrNoSpace (the node
// takes nothing), paging.ErrUnavailable.
func (m *Manager) BeginMove(ctx context.Context, full string, to placement.NodeID, rate int64, within time.Duration) error {
	if err := m.ready(); err != nil {
		return err
	}
	q := &kvtierv1.MigrateSessionRequest{To: to.String(), MaxBytesPerSecond: uint64(max(0, rate)), Deadline: durationpb.New(within)}
	_, _, err := m.migrateAt(ctx, full, q)
	return err
}

// MoveProgress tells how the last move of a session is that a node ran, which owned it
// then. paging.ErrNotFound: none is remembered there.
func (m *Manager) MoveProgress(ctx context.Context, at placement.NodeID, full string) (*kvtierv1.MoveProgress, error) {
	if err := m.ready(); err != nil {
		return nil, err
	}
	return m.moveAt(ctx, at, full, false)
}

// AwaitMove is MoveProgress once the move has ended, or after pollEvery.
func (m *Manager) AwaitMove(ctx context.Context, at placement.NodeID, full string) (*kvtierv1.MoveProgress, error) {
	if err := m.ready(); err != nil {
		return nil, err
	}
	return m.moveAt(ctx, at, full, true)
}

// moveAt asks a node how the last move of a session is that it ran; with awaitEnd it
// answers once that has ended, or after pollEvery.
func (m *Manager) moveAt(ctx context.Context, at placement.NodeID, full string, awaitEnd bool) (*kvtierv1.MoveProgress, error) {
	if at == m.cfg.Self {
		if awaitEnd {
			m.awaitEnd(ctx, full)
		}
		return m.moveHere(full)
	}
	progress, err := m.cluster.Peer(at).GetMigration(ctx, &kvtierv1.GetMigrationRequest{Session: full, AwaitEnd: awaitEnd})
	return progress, m.forwardError(at, full, err)
}

// awaitEnd waits until the move of a session that this node runs has ended, for pollEvery
// at most, and not at all if many do.
func (m *Manager) awaitEnd(ctx context.Context, full string) {
	m.moves.mu.Lock()
	x := m.moves.running[full]
	m.moves.mu.Unlock()
	if x == nil {
		return
	}
	select {
	case m.moves.awaiting <- struct{}{}:
	default:
		return
	}
	defer func() { <-m.moves.awaiting }()
	wait := time.NewTimer(pollEvery)
	defer wait.Stop()
	select {
	case <-x.ended:
	case <-wait.C:
	case <-ctx.Done():
	case <-m.ctx.Done():
	}
}

// CancelMove ends the move of a session, if there is one.
func (m *Manager) CancelMove(ctx context.Context, full string) error {
	if err := m.ready(); err != nil {
		return err
	}
	x := m.lookup(ctx, full)
	switch {
	case x == nil:
		return m.absent(full)
	case ownerOf(x) == m.cfg.Self:
		m.cancelHere(full)
		return nil
	}
	tenant, name := splitName(full)
	_, err := m.cluster.Peer(ownerOf(x)).CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Tenant: tenant, Session: name})
	return m.forwardError(ownerOf(x), full, err)
}

// CancelMigration is CancelMove for callers of the service, who are remembered.
func (m *Manager) CancelMigration(ctx context.Context, r *kvtierv1.CancelMigrationRequest) (*kvtierv1.CancelMigrationResponse, error) {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return nil, err
	}
	a := &kvtierv1.CancelMigrationResponse{}
	x := m.lookup(ctx, full)
	if x == nil {
		return nil, m.absent(full)
	}
	under, err := m.moveAt(ctx, ownerOf(x), full, false)
	if err != nil && !errors.Is(err, paging.ErrNotFound) {
		return nil, err
	}
	if err := m.CancelMove(ctx, full); err != nil || under == nil || under.GetEnded() || r.GetAsker() == "" {
		return a, err
	}
	if err := m.cluster.Directory().Audit(ctx, r.GetAsker(), "session move cancelled", full, ""); err != nil {
		return nil, fmt.Errorf("the move of session %q ends, but the audit trail does not say so: %w", r.GetSession(), err)
	}
	return a, nil
}

func (m *Manager) cancelHere(full string) {
	m.moves.mu.Lock()
	x := m.moves.running[full]
	m.moves.mu.Unlock()
	if x != nil {
		x.giveUp("cancelled")
	}
}

// moveHere tells how the last move of a session is that this node ran.
func (m *Manager) moveHere(full string) (*kvtierv1.MoveProgress, error) {
	m.moves.mu.Lock()
	defer m.moves.mu.Unlock()
	if x := m.moves.running[full]; x != nil {
		return x.progress, nil
	}
	if p := m.moves.ended[full]; p != nil {
		return p, nil
	}
	return nil, fmt.Errorf("no move of session %q is remembered here: %w", full, paging.ErrNotFound)
}

// underWay tells how far the move of a session is that this node runs; nil: there is none.
func (m *Manager) underWay(full string) *kvtierv1.MoveProgress {
	m.moves.mu.Lock()
	defer m.moves.mu.Unlock()
	if x := m.moves.running[full]; x != nil {
		return x.progress
	}
	return nil
}

// Migrate moves a session and sends how far it is, at least once a second, until it has
// ended, or ctx has, or send fails: the move goes on then.
func (m *Manager) Migrate(ctx context.Context, r *kvtierv1.MigrateSessionRequest, send func(*kvtierv1.MigrateSessionResponse) error) error {
	full, _, err := m.named(r.GetTenant(), r.GetSession(), nil)
	if err != nil {
		return err
	}
	to, err := m.FindNode(r.GetTo())
	var source placement.NodeID
	var plan *kvtierv1.MovePlan
	if err == nil {
		q := proto.CloneOf(r)
		q.To = to.String()
		source, plan, err = m.migrateAt(ctx, full, q)
	}
	if err != nil {
		if !r.GetDryRun() {
			m.auditFailure(r.GetAsker(), moveRefused, full, fmt.Sprintf("to %s: %v", r.GetTo(), err)) //nolint:contextcheck // the record outlives the call
		}
		return err
	}
	first := &kvtierv1.MigrateSessionResponse{Message: &kvtierv1.MigrateSessionResponse_Plan{Plan: plan}}
	if err := send(first); err != nil || r.GetDryRun() {
		return err
	}
	begun, heard, last := time.Now(), time.Now(), time.Time{}
	epoch := plan.GetSession().GetEpoch()
	var before *kvtierv1.MoveProgress
	for {
		asked := time.Now()
		p, err := m.moveAt(ctx, source, full, true)
		if err == nil {
			heard = time.Now()
		} else if time.Since(heard) >= silentAfter {
			p, err = m.toldByRecord(ctx, full, epoch, to, before, err)
		}
		if err != nil && time.Since(heard) >= silentFor {
			return fmt.Errorf("how the move of session %q is cannot be told (it ends by itself; kvtier sessions show tells who owns it): %w", r.GetSession(), err)
		}
		if err == nil && (p.GetEnded() || time.Since(last) >= pollEvery && !proto.Equal(p, before) || time.Since(last) >= time.Second) {
			last, before = time.Now(), p
			if err := send(&kvtierv1.MigrateSessionResponse{Message: &kvtierv1.MigrateSessionResponse_Progress{Progress: p}}); err != nil || p.GetEnded() {
				return err
			}
		}
		select {
		case <-time.After(min(max(asked.Sub(begun)/32, pollSoonest), pollEvery) - time.Since(asked)): // where the answer did not wait for the end, that is told 3 % late at most
		case <-ctx.Done():
			return ctx.Err()
		case <-m.ctx.Done():
			return fmt.Errorf("this node stops: %w", paging.ErrClosed)
		}
	}
}

// toldByRecord is how the move of a session ended of which the source tells nothing, as
// far as the record and the new owner say that; else why. before is what was heard last.
func (m *Manager) toldByRecord(ctx context.Context, full string, epoch uint64, to placement.NodeID, before *kvtierv1.MoveProgress, why error) (*kvtierv1.MoveProgress, error) {
	x := m.record(full)
	p := &kvtierv1.MoveProgress{State: migrate.Aborted.String(), Ended: true, Owner: x.GetOwner(), Epoch: x.GetEpoch(), Round: before.GetRound(), SentBytes: before.GetSentBytes()}
	switch {
	case x == nil && m.caughtUp():
		p.Why = "the session was closed, or its time is over"
	case x.GetEpoch() != epoch+1: // none yet, or more than one owner since
		return nil, why
	case ownerOf(x) == to:
		// By the last step of the move, or by itself as the source is down: then it may lack some.
		tenant, session := splitName(full)
		at, err := m.Get(ctx, &kvtierv1.GetSessionRequest{Tenant: tenant, Session: session, Usage: true})
		if err != nil || at.GetSession().GetAtOwner() == nil && at.GetSession().GetAbsentBlocks() == 0 && x.GetChain().GetBlocks() > 0 {
			return nil, why // it does not tell yet
		}
		p.State, p.NowhereBlocks = migrate.Done.String(), at.GetSession().GetAbsentBlocks()
	default:
		rec, _ := m.node(ownerOf(x))
		p.Why = "the owner is down; node " + rec.Name + " took the session over"
	}
	return p, nil
}

// migrateAt has the owner begin a move, or tell what it would take, and says who that is.
func (m *Manager) migrateAt(ctx context.Context, full string, q *kvtierv1.MigrateSessionRequest) (placement.NodeID, *kvtierv1.MovePlan, error) {
	x := m.lookup(ctx, full)
	if x == nil {
		return placement.NodeID{}, nil, m.absent(full)
	}
	owner := ownerOf(x)
	if owner == m.cfg.Self {
		a, err := m.migrateHere(ctx, full, q)
		return owner, a, err
	}
	q.Tenant, q.Session = splitName(full)
	plan, err := m.cluster.Peer(owner).StartMigration(ctx, q)
	return owner, plan, m.forwardError(owner, full, err)
}

// bring moves a session to this node.
func (m *Manager) bring(ctx context.Context, x *directory.Session, who string) error {
	full := x.GetSession()
	owner := ownerOf(x)
	q := &kvtierv1.MigrateSessionRequest{To: m.cfg.Self.String(), Asker: who}
	if deadline, ok := ctx.Deadline(); ok {
		q.Deadline = durationpb.New(max(time.Second, time.Until(deadline)))
	}
	q.Tenant, q.Session = splitName(full)
	if _, err := m.cluster.Peer(owner).StartMigration(ctx, q); err != nil && targetOf(x) != m.cfg.Self {
		return m.forwardError(owner, full, err)
	}
	for {
		wait, cancel := context.WithTimeout(ctx, pollEvery)
		y, err := m.await(wait, full, func(y *directory.Session) bool { return y == nil || y.GetEpoch() > x.GetEpoch() })
		cancel()
		if err == nil {
			if y == nil {
				return notFound(full)
			}
			return nil
		}
		if ctx.Err() != nil || m.ctx.Err() != nil {
			return err
		}
		if !m.serves(owner) {
			return nil // it is taken over instead
		}
		p, err := m.moveAt(ctx, owner, full, false)
		if errors.Is(err, paging.ErrNotFound) && targetOf(m.record(full)) != m.cfg.Self {
			p, err = &kvtierv1.MoveProgress{Ended: true, Why: "its node was started anew before the move began"}, nil
		}
		if err == nil && p.GetEnded() && p.GetState() != migrate.Done.String() {
			return fmt.Errorf("session %q stays at its node: %s: %w", full, p.GetWhy(), paging.ErrUnavailable)
		}
	}
}

// migrateHere begins a move of a session that this node owns, or tells what it would
// take. The answer is the plan.
func (m *Manager) migrateHere(ctx context.Context, full string, q *kvtierv1.MigrateSessionRequest) (*kvtierv1.MovePlan, error) {
	var to placement.NodeID
	if b, err := hex.DecodeString(q.GetTo()); err != nil || copy(to[:], b) != len(to) {
		return nil, fmt.Errorf("node %q to move session %q to: %w", q.GetTo(), full, paging.ErrInvalid)
	}
	within := cmp.Or(q.GetDeadline().AsDuration(), defaultMove)
	o := moveOptions{rate: int64(q.GetMaxBytesPerSecond()), until: time.Now().Add(within), wanted: paging.Tier(q.GetTier()), who: q.GetAsker()}
	if within < 0 || within > maxMove || o.rate < 0 || o.wanted != paging.TierNone && o.wanted != paging.TierRAM && o.wanted != paging.TierHBM {
		return nil, fmt.Errorf("a move within %v to tier %v: it may take up to %v and goes to RAM or HBM: %w", within, o.wanted, maxMove, paging.ErrInvalid)
	}
	rec, ok := m.node(to)
	_, name := splitName(full)
	switch {
	case !ok:
		return nil, fmt.Errorf("node %s is not in the cluster: %w", to.Short(), paging.ErrNotFound)
	case to == m.cfg.Self:
		return nil, fmt.Errorf("session %q is at node %s already: %w", name, rec.Name, paging.ErrInvalid)
	case rec.State == kvtierv1.NodeState_NODE_STATE_DOWN:
		return nil, fmt.Errorf("node %s is down: start it, or name another: %w", rec.Name, paging.ErrUnavailable)
	case rec.State != kvtierv1.NodeState_NODE_STATE_UP:
		return nil, fmt.Errorf("node %s takes no sessions, as it is %s: name another, or have it take part again (kvtier undrain %s): %w",
			rec.Name, directory.StateName(rec.State), rec.Name, paging.ErrUnavailable)
	}
	x := m.record(full)
	if x == nil {
		return nil, notFound(full)
	}
	plan, err := m.planMove(ctx, x, to, o.rate, q.GetDryRun())
	if errors.Is(err, errSilent) {
		m.log.Warn("the target of a move does not answer", "session", full, "to", to.Short(), "err", err)
		return nil, fmt.Errorf("node %s does not answer (kvtier nodes tells how it is): %w", rec.Name, paging.ErrUnavailable)
	} else if err != nil {
		return nil, err
	}
	plan.TargetName = rec.Name
	if !q.GetDryRun() {
		if err := m.beginMove(x, to, o); err != nil { //nolint:contextcheck // the move outlives the call
			return nil, err
		}
	}
	return plan, nil
}

// errSilent is a target that does not answer.
var errSilent = errors.New("the target does not answer")

// planMove tells what a move would take. The link is tried out for a dry run alone: a move
// that begins finds out by itself.
func (m *Manager) planMove(ctx context.Context, x *directory.Session, to placement.NodeID, rate int64, dry bool) (*kvtierv1.MovePlan, error) {
	names, err := m.namesOf(ctx, x)
	if err != nil {
		return nil, err
	}
	ns, err := m.layout(namespaceOf(x))
	if err != nil {
		return nil, err
	}
	lack, err := m.lacking(ctx, ns, names, to, false)
	if errors.Is(err, paging.ErrUnavailable) {
		return nil, fmt.Errorf("%w: %w", errSilent, err)
	} else if err != nil {
		return nil, err
	}
	tokens := int64(len(lack.rows)) * int64(ns.Layout.BlockTokens)
	var speed float64
	if dry {
		speed = m.cluster.EstimateBandwidth(ctx, to)
	}
	for _, limit := range []int64{rate, m.cluster.RateLimiter().Rate()} {
		if limit > 0 && (speed == 0 || float64(limit) < speed) {
			speed = float64(limit)
		}
	}
	a := migrate.Advise(lack.bytes, tokens, migrate.Rates{PrefillTokensPerSecond: m.cfg.PrefillRate(namespaceOf(x)), BytesPerSecond: speed})
	return &kvtierv1.MovePlan{
		Session: m.info(x), LackingBlocks: uint64(len(lack.rows)), LackingBytes: uint64(lack.bytes), LackingTokens: uint64(tokens), NowhereBlocks: uint64(lack.nowhere),
		CopyTime: durationpb.New(a.Copy), RecomputeTime: durationpb.New(a.Recompute), RecomputeIsCheaper: a.Cheaper,
	}, nil
}

// beginMove starts the move of a session that this node owns.
func (m *Manager) beginMove(x *directory.Session, to placement.NodeID, o moveOptions) error {
	v := newMove(m, x.GetSession(), to, o)
	if err := m.add(v); err != nil {
		return err
	}
	go func() { // owner: the Manager; exits with the move; bound: maxRunning
		defer m.moves.wg.Done()
		if !v.turn() {
			return
		}
		defer func() { <-m.moves.slots }()
		limits := m.cfg.Limits
		limits.Within = o.left() // it waited for its turn
		machine, actions := migrate.Start(v.id, toRecord(x), to, limits, time.Now())
		v.run(machine, actions)
	}()
	return nil
}

// add enters a move, unless the session moves already. Its goroutine is counted.
func (m *Manager) add(v *move) error {
	m.moves.mu.Lock()
	defer m.moves.mu.Unlock()
	if other := m.moves.running[v.full]; other != nil {
		_, name := splitName(v.full)
		return fmt.Errorf("session %q is being moved to node %s already: cancel that first: %w", name, other.to.Short(), paging.ErrInvalid)
	}
	if len(m.moves.running) >= maxRunning || m.moves.closed {
		return fmt.Errorf("%d moves run or wait here already: %w", len(m.moves.running), paging.ErrUnavailable)
	}
	m.moves.running[v.full] = v
	m.moves.wg.Add(1)
	if !v.stray && m.moves.ended[v.full] != nil {
		delete(m.moves.ended, v.full)
		m.moves.order = slices.DeleteFunc(m.moves.order, func(full string) bool { return full == v.full })
	}
	return nil
}

// optionsOf are those with which the move of a session was begun.
func (m *Manager) optionsOf(x *directory.Session) moveOptions {
	within := defaultMove
	if until := x.GetMoveUntilUnixMs(); until != 0 {
		m.directory().Read(func(s *directory.State) { within = time.Duration(until-s.NowMillis()) * time.Millisecond })
	}
	return moveOptions{rate: int64(x.GetMoveBytesPerSecond()), until: time.Now().Add(within), wanted: paging.Tier(x.GetMoveTier()), who: x.GetMover()}
}

// resume goes on with a move that the directory tells of and that no one drives: of a
// run of this process that ended, or (not at a start) of a command that came so late
// that its move was given up; that one is ended.
func (m *Manager) resume(x *directory.Session, start bool) {
	o := m.optionsOf(x)
	limits := m.cfg.Limits
	limits.Within = o.left()
	machine, actions, ok := migrate.Resume(toRecord(x), m.cfg.Self, limits, time.Now())
	if !ok {
		return
	}
	v := newMove(m, x.GetSession(), targetOf(x), o)
	v.id, v.seen, v.stray = machine.Move(), true, !start
	if err := m.add(v); err != nil {
		if !errors.Is(err, paging.ErrInvalid) {
			m.log.Warn("a move is not taken up again yet", "session", x.GetSession(), "err", err)
		}
		return
	}
	m.log.Info("move of a session is taken up again", "session", x.GetSession(), "to", v.to.Short(), "to be ended", !start)
	if !start {
		v.giveUp("nobody drives it any more")
	}
	go func() { // owner: the Manager; exits with the move; bound: maxRunning
		defer m.moves.wg.Done()
		v.run(machine, actions)
	}()
}

// toRecord is what the machine wants to know of a session.
func toRecord(x *directory.Session) (r migrate.Record) {
	if x == nil {
		return r
	}
	r.Owner, r.Target, r.Epoch = ownerOf(x), targetOf(x), placement.Epoch(x.GetEpoch())
	copy(r.Move[:], x.GetMove())
	switch x.GetState() {
	case kvtierv1.SessionState_SESSION_STATE_MIGRATING:
		r.Phase = migrate.Moving
	case kvtierv1.SessionState_SESSION_STATE_FROZEN:
		r.Phase = migrate.Frozen
	default:
		r.Phase = migrate.Active
	}
	return r
}
