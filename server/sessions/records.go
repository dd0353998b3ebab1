package sessions

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Limits on provisional records.
const (
	maxProvisional = 4096
	provisionalTTL = 30 * time.Second
)

// recordView is this node's view of the session records: the local directory replica, overlaid
// with ownership changes that are committed but not yet applied here.
type recordView struct {
	*env

	mu struct {
		sync.Mutex
		changed     chan struct{} // closed and replaced when any session changes
		provisional map[string]provisionalRecord
	}
}

// provisionalRecord is a committed record that the local replica does not reflect yet. It is only a
// hint, because the directory validates every change.
type provisionalRecord struct {
	record *dirstate.Session
	at     time.Time
}

func newRecordView(e *env) *recordView {
	v := &recordView{env: e}
	v.mu.changed = make(chan struct{})
	v.mu.provisional = map[string]provisionalRecord{}
	return v
}

// get returns the newest known record of a session, or nil.
func (v *recordView) get(fullName string) (rec *dirstate.Session) {
	v.directory().Read(func(dir *dirstate.State) { rec, _ = dir.Session(fullName) })
	v.mu.Lock()
	defer v.mu.Unlock()

	// A provisional record never revives a session that the replica does not have.
	if provisional := v.mu.provisional[fullName].record; provisional != nil && rec != nil &&
		rec.GetEpoch() < provisional.GetEpoch() {
		return provisional
	}
	return rec
}

// lookup is like get, but waits briefly for a session that another node may have just opened.
func (v *recordView) lookup(ctx context.Context, fullName string) *dirstate.Session {
	if rec := v.get(fullName); rec != nil {
		return rec
	}
	ctx, cancel := context.WithTimeout(ctx, replicaLagTimeout)
	defer cancel()
	rec, _ := v.await(ctx, fullName, func(rec *dirstate.Session) bool { return rec != nil })
	return rec
}

// findOwner returns the node that owns a session.
func (v *recordView) findOwner(ctx context.Context, fullName string) (ids.NodeID, error) {
	rec := v.lookup(ctx, fullName)
	if rec == nil {
		return ids.NodeID{}, v.unknownSessionError(fullName)
	}
	return ownerOf(rec), nil
}

// await waits until a session's record, which may be nil, satisfies wanted.
func (v *recordView) await(
	ctx context.Context,
	fullName string,
	wanted func(*dirstate.Session) bool,
) (*dirstate.Session, error) {
	for {
		// Take the channel before reading the record, so that a change in between is not missed.
		v.mu.Lock()
		changed := v.mu.changed
		v.mu.Unlock()

		rec := v.get(fullName)
		if wanted(rec) {
			return rec, nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return rec, fmt.Errorf("the local directory replica is behind: %w: %w", paging.ErrUnavailable, ctx.Err())
		case <-v.ctx.Done():
			return rec, fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
		}
	}
}

// awaitEpochAfter briefly waits for the replica to reflect a later epoch.
func (v *recordView) awaitEpochAfter(ctx context.Context, fullName string, epoch uint64) {
	ctx, cancel := context.WithTimeout(ctx, replicaLagTimeout)
	defer cancel()
	_, _ = v.await(ctx, fullName, func(rec *dirstate.Session) bool { return rec.GetEpoch() > epoch })
}

// awaitChange waits for the replica to reflect that a session has moved or was closed since rec, and
// reports whether it does.
func (v *recordView) awaitChange(ctx context.Context, rec *dirstate.Session, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := v.await(ctx, rec.GetSession(),
		func(latest *dirstate.Session) bool { return latest.GetEpoch() != rec.GetEpoch() })
	return err == nil
}

// confirmTimeout limits each step of finding out whether the replica's record is out of date.
const confirmTimeout = time.Second

// isOutdated reports whether this node has lost a session that rec says it owns. It finds out by
// proposing an empty command, which the directory checks against the current owner and epoch.
// Without a leader nothing can have changed recently, so it returns false.
func (v *recordView) isOutdated(ctx context.Context, rec *dirstate.Session) bool {
	if !v.directory().Status().HasLeader {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	result, _ := v.propose(ctx, rec.GetSession(), v.cfg.Self, rec.GetEpoch(), &kvtierv1.SessionCommand{})
	return result == dirstate.Unknown || result == dirstate.NotOwner || result == dirstate.Stale
}

// propose commits a session command. It returns the directory's result, and an error unless that is
// OK.
func (v *recordView) propose(
	ctx context.Context,
	fullName string,
	node ids.NodeID,
	epoch uint64,
	c *kvtierv1.SessionCommand,
) (dirstate.Result, error) {
	return v.proposeWithID(ctx, fullName, node, epoch, nil, c)
}

// proposeWithID is like propose, but proposals with the same request ID are applied at most once.
func (v *recordView) proposeWithID(
	ctx context.Context,
	fullName string,
	node ids.NodeID,
	epoch uint64,
	requestID []byte,
	c *kvtierv1.SessionCommand,
) (dirstate.Result, error) {
	c.Session = fullName
	c.Node = node[:]
	c.Epoch = epoch
	result, err := v.directory().Propose(ctx,
		&kvtierv1.DirectoryCommand{RequestId: requestID, Command: &kvtierv1.DirectoryCommand_Session{Session: c}})
	if err != nil {
		return result, err
	}

	// Convert the directory's result to the sentinel error that callers branch on.
	_, name := splitName(fullName)
	switch result {
	case dirstate.OK:
		return result, nil
	case dirstate.Unknown:
		return result, notFound(fullName)
	case dirstate.Frozen:
		return result, fmt.Errorf("session %q is frozen for the last step of a migration: %w", name, paging.ErrFrozen)
	case dirstate.Full:
		return result, fmt.Errorf("session %q: %w", name, paging.ErrNoSpace)
	case dirstate.NotOwner, dirstate.Stale:
		// Name the new owner if the replica already reflects it.
		if rec := v.get(fullName); rec != nil && (ownerOf(rec) != v.cfg.Self || rec.GetEpoch() > epoch) {
			return result, v.movedError(rec)
		}
		return result, fmt.Errorf("session %q is owned by another node, or is in another state: %w", name,
			paging.ErrMoved)
	case dirstate.Gap:
		return result, fmt.Errorf("session %q: the directory is at an earlier state than this node; try again: %w",
			name, paging.ErrUnavailable)
	case dirstate.OwnerAlive:
		return result, fmt.Errorf("session %q: cannot take it over because its owner is not marked down; try again: %w",
			name, paging.ErrUnavailable)
	}
	return result, fmt.Errorf("session %q: directory rejected the change (%v): %w", name, result, paging.ErrInvalid)
}

// setProvisional records a committed ownership change ahead of the replica.
func (v *recordView) setProvisional(rec *dirstate.Session) {
	v.mu.Lock()

	// Dropping a hint is safe, because the replica catches up on its own.
	if len(v.mu.provisional) < maxProvisional {
		v.mu.provisional[rec.GetSession()] = provisionalRecord{rec, time.Now()}
	}
	v.mu.Unlock()
	v.notify()
}

// notify wakes the await calls. Each one reads its own record again.
func (v *recordView) notify() {
	v.mu.Lock()
	defer v.mu.Unlock()
	close(v.mu.changed)
	v.mu.changed = make(chan struct{})
}

// expireProvisional removes the provisional records that are older than provisionalTTL.
func (v *recordView) expireProvisional(now time.Time) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for fullName, provisional := range v.mu.provisional {
		if now.Sub(provisional.at) > provisionalTTL {
			delete(v.mu.provisional, fullName)
		}
	}
}

// provisionalSessions returns the full names of the sessions that have a provisional record.
func (v *recordView) provisionalSessions() []string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Collect(maps.Keys(v.mu.provisional))
}

// dropProvisional removes a provisional record if the replica's record (applied) has reached its
// epoch or no longer exists.
func (v *recordView) dropProvisional(fullName string, applied *dirstate.Session) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if p, ok := v.mu.provisional[fullName]; ok && (applied == nil || applied.GetEpoch() >= p.record.GetEpoch()) {
		delete(v.mu.provisional, fullName)
	}
}
