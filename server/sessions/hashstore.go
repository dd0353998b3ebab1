package sessions

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// hashStore manages block hashes. It caches the chains of owned sessions in memory, persists them
// in the Store and on a backup node, and recovers them from other nodes when they are missing.
//
// An append takes three steps under the session's lock. persistAndReplicateLocked writes the new
// hashes to the Store and the backup, stageAppend marks the append as pending, and
// commitPendingLocked proposes it to the directory. If the outcome is unknown, the append stays
// pending and is proposed again before any later one.
type hashStore struct {
	*env
	records *recordView

	needsBackupRepair atomic.Bool  // some sessions may have no backup
	takenOver         atomic.Int64 // sessions taken over from failed owners
	lostBlocks        atomic.Int64 // blocks lost in those takeovers

	mu struct {
		sync.Mutex
		cache   map[string]*sessionState
		written map[string]time.Time // see markWritten
		added   int                  // hashes that the cache has gained since shrinkCache
	}
}

func newHashStore(e *env, records *recordView) *hashStore {
	h := &hashStore{env: e, records: records}
	h.mu.cache = map[string]*sessionState{}
	h.mu.written = map[string]time.Time{}
	return h
}

// cachedSessions returns the full names of the sessions that have in-memory state.
func (h *hashStore) cachedSessions() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Keys(h.mu.cache))
}

// lockSession locks a session's in-memory state, creating it if necessary. The lock also
// serializes writes of the session's hashes to the Store.
func (h *hashStore) lockSession(ctx context.Context, fullName string) (state *sessionState, release func(), err error) {
	for {
		h.mu.Lock()
		state = h.mu.cache[fullName]
		if state == nil {
			state = &sessionState{lock: make(chan struct{}, 1)}
			h.mu.cache[fullName] = state
		}

		state.lastUsed = time.Now()
		h.mu.Unlock()

		// Wait for the session without h.mu, because an append keeps the session locked across disk
		// and network I/O.
		select {
		case state.lock <- struct{}{}:
		case <-ctx.Done():
			return nil, nil, fmt.Errorf("session %q is in use: %w: %w", fullName, paging.ErrExpired, ctx.Err())
		}

		h.mu.Lock()
		same := h.mu.cache[fullName] == state // it may have been evicted while we waited
		h.mu.Unlock()

		if same {
			break
		}
		<-state.lock
	}

	// On release, record the session's size under h.mu, so that shrinkCache can read it without
	// locking the session.
	return state, func() {
		h.mu.Lock()
		state.lastUsed = time.Now()
		before := state.hashCount
		state.hashCount = 0
		if state.chain != nil {
			state.hashCount = int(state.chain.End().Blocks)
		}
		h.mu.added += max(0, state.hashCount-before)
		hasGrown := h.mu.added >= maxCachedHashes/2
		h.mu.Unlock()
		<-state.lock

		// Calls for the longest sessions could load gigabytes before the next periodic pass.
		if hasGrown {
			h.shrinkCache()
		}
	}, nil
}

// evict drops a session's in-memory state, unless it is locked.
func (h *hashStore) evict(fullName string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	state := h.mu.cache[fullName]
	if state == nil {
		return
	}

	select {
	case state.lock <- struct{}{}:
		delete(h.mu.cache, fullName)
		<-state.lock
	default: // harmless: the holder rechecks the record, and the directory fences stale changes
	}
}

// loadLocked brings an owned session's state up to date with its record. It returns paging.ErrLost
// if no node has the hashes. The session must be locked.
func (h *hashStore) loadLocked(ctx context.Context, state *sessionState, rec *dirstate.Session) error {
	// The cached state may be ahead of the record, because the replica can apply an append after
	// this node has acknowledged it.
	if state.chain != nil && state.epoch == rec.GetEpoch() && state.sequence >= rec.GetSequence() {
		return nil
	}

	fullName := rec.GetSession()
	end := decodeChainEnd(rec.GetChain())
	stored, err := h.cfg.Store.Hashes(fullName, rec.GetEpoch())
	if err != nil {
		return err
	}

	// If the local copy for this epoch is incomplete, recover it from other epochs or other nodes.
	if paging.VerifiedPrefix(stored, end) < end.Blocks {
		var unreachable ids.NodeID
		if stored, unreachable, err = h.recoverHashes(ctx, rec); err != nil {
			return err
		}

		// Report the hashes as lost only if every node that may have them has responded.
		if uint64(len(stored)) < end.Blocks && unreachable != (ids.NodeID{}) {
			return h.unreachableHolderError(rec, unreachable)
		}
		if uint64(len(stored)) < end.Blocks {
			_, name := splitName(fullName)
			return fmt.Errorf("the hashes of %d of %d blocks of session %q were lost with the nodes that stored "+
				"them; reopen it with the engine's chain, or close it: %w",
				end.Blocks-uint64(len(stored)), end.Blocks, name, paging.ErrLost)
		}

		// Keep the recovered hashes under the current epoch, so that the next load finds them
		// locally.
		if err := h.cfg.Store.Put(fullName, rec.GetEpoch(), 0, stored); err != nil {
			return err
		}
	}

	// Rebuild the state from the committed prefix. The backup is reset, so the next append sends it
	// the whole chain.
	state.chain = paging.NewSessionChain()
	state.epoch = rec.GetEpoch()
	state.sequence = rec.GetSequence()
	state.pending = nil
	state.backup = ids.NodeID{}
	state.backupLen = 0
	state.applied = end
	if at := state.chain.Append(stored[:end.Blocks], end.Tokens); at.Hash != end.Hash {
		state.chain = nil
		return fmt.Errorf("verify hashes of session %q: %w", fullName, paging.ErrCorrupt)
	}

	state.publishLocked()
	uncommitted := stored[end.Blocks:]
	if len(uncommitted) > 0 && rec.GetState() != kvtierv1.SessionState_SESSION_STATE_FROZEN {
		// This node stored these hashes and then failed, perhaps after proposing them. They may
		// still be applied, so they must precede any new append.
		tokens, err := h.tokensOf(rec, len(uncommitted))
		if err != nil {
			return err
		}
		// The earlier write may not have been synced, so make sure that the hashes are durable.
		err = h.cfg.Store.PutIfChanged(fullName, rec.GetEpoch(), end.Blocks, uncommitted)
		if err != nil {
			state.chain = nil
			return err
		}
		state.chain.Append(uncommitted, tokens)
		state.stageAppend(nil)
	}
	return nil
}

// publishLocked makes the end of the committed prefix visible to lock-free readers.
func (state *sessionState) publishLocked() {
	state.committed.Store(&committedChain{state.epoch, state.sequence, state.applied})
}

// shrinkCache evicts the least recently used sessions once the cache is over its limit, down to
// half of it.
func (h *hashStore) shrinkCache() {
	type entry struct {
		fullName string
		used     time.Time
		size     int
	}

	var all []entry
	total := 0
	h.mu.Lock()
	h.mu.added = 0
	for fullName, state := range h.mu.cache {
		all = append(all, entry{fullName, state.lastUsed, state.hashCount})

		// The extra 1 makes sessions without hashes count towards the limit too.
		total += state.hashCount + 1
	}
	h.mu.Unlock()

	if total <= maxCachedHashes {
		return
	}

	slices.SortFunc(all, func(a, b entry) int {
		return cmp.Or(a.used.Compare(b.used), cmp.Compare(a.fullName, b.fullName))
	})

	for _, e := range all {
		if total <= maxCachedHashes/2 {
			return
		}
		h.evict(e.fullName)
		total -= e.size + 1
	}
}

// lockOwned locks and loads a session that this node owns, and returns its record.
func (h *hashStore) lockOwned(
	ctx context.Context,
	fullName string,
) (rec *dirstate.Session, state *sessionState, release func(), err error) {
	state, release, err = h.lockSession(ctx, fullName)
	if err != nil {
		return nil, nil, nil, err
	}

	// Read the record only after locking, because the owner may have changed during the wait.
	rec = h.records.get(fullName)
	owned := false
	switch {
	case rec == nil:
		err = h.unknownSessionError(fullName)
	case !bytes.Equal(rec.GetOwner(), h.cfg.Self[:]):
		err = h.movedError(rec)
	default:
		owned = true
		err = h.loadLocked(ctx, state, rec)
	}
	if err != nil {
		state.chain = nil
		release()

		// lockSession may have just created a cache entry, which only an owned session needs.
		if !owned {
			h.evict(fullName)
		}
		return nil, nil, nil, err
	}
	return rec, state, release, nil
}

// sessionState is the in-memory state of an owned session.
type sessionState struct {
	// lock guards the next group of fields. It is a channel so that waiting can be cancelled.
	lock chan struct{}

	chain         *paging.SessionChain // nil until loaded; includes the pending append
	epoch         uint64
	sequence      uint64                  // of the last append known to be applied
	applied       paging.SessionEnd       // end of the chain after that append
	pending       *kvtierv1.AppendSession // an append whose outcome is unknown
	requestID     []byte                  // makes retries of the pending append idempotent
	backedUpAt    time.Time               // when the backup received the pending append's hashes
	backup        ids.NodeID
	backupLen     uint64 // number of hashes that the backup has
	takeoverEpoch uint64 // epoch of a takeover not yet reported to an engine
	takeoverLost  uint64 // blocks lost in that takeover

	lastUsed  time.Time // guarded by hashStore.mu
	hashCount int       // number of hashes; guarded by hashStore.mu

	committed atomic.Pointer[committedChain] // written under lock, read without it
}

// committedChain is an immutable snapshot of the end of a chain's committed prefix.
type committedChain struct {
	epoch, sequence uint64
	end             paging.SessionEnd
}

// acknowledgedEnd returns the end of rec's chain, including the appends that this node has
// acknowledged but its replica does not reflect yet.
func (h *hashStore) acknowledgedEnd(rec *dirstate.Session) paging.SessionEnd {
	h.mu.Lock()
	defer h.mu.Unlock()

	if state := h.mu.cache[rec.GetSession()]; state != nil {
		if c := state.committed.Load(); c != nil && c.epoch == rec.GetEpoch() && c.sequence > rec.GetSequence() {
			return c.end
		}
	}
	return decodeChainEnd(rec.GetChain())
}

// stageAppend makes the current chain the pending append, under a new request ID.
func (state *sessionState) stageAppend(backup []byte) {
	state.pending = &kvtierv1.AppendSession{
		Sequence: state.sequence + 1,
		Chain:    encodeChainEnd(state.chain.End()),
		Backup:   backup,
	}
	state.requestID = make([]byte, 16)
	_, _ = rand.Read(state.requestID) // never fails
	state.backedUpAt = time.Now()
}

// completeBackupID returns the backup node's ID if it has the whole chain, and otherwise nil.
func completeBackupID(state *sessionState) []byte {
	if state.backup == (ids.NodeID{}) || state.backupLen == 0 || state.backupLen < state.chain.End().Blocks {
		return nil
	}
	return slices.Clone(state.backup[:])
}

// commitPendingLocked proposes the session's pending append, if there is one. The session must be
// locked.
//
// An append has stored its hashes on the owner, and on the backup if there is one, before it is
// proposed, and a proposal that times out may still be committed later. The obvious reaction to a
// timeout is to roll the hashes back and to report a failure. The next append could then store other
// hashes at the same positions, while the directory commits the first one after all. The session's
// record would describe a chain that no node has.
//
// So an append whose outcome is unknown stays in state.pending. The invariant is that a session has at
// most one pending append, and that nothing extends its chain until the directory has given a definite
// answer for that append. Append therefore calls this function before it stages new hashes. The append
// is repeated with the same request ID and sequence number, so the directory applies it at most once.
//
// A definite rejection means that the cached chain differs from the directory's record. If a migration
// has frozen the session, this function takes the hashes back. If the directory expects another
// sequence number, the function loads the chain again from the record. That load stages any stored
// hashes beyond the record as a new pending append, which the loop then proposes. After any other
// rejection, the function discards the cached chain, and the session's next use loads it again.
func (h *hashStore) commitPendingLocked(ctx context.Context, fullName string, state *sessionState) error {
	for state.pending != nil {
		if len(state.pending.GetBackup()) > 0 && time.Since(state.backedUpAt) > sweepGracePeriod/2 {
			// No record names the backup yet, so that node may have deleted the hashes as unused
			// (see sweep). Resend them.
			state.backupLen = 0
			if err := h.persistAndReplicateLocked(ctx, state, fullName, state.chain.End().Blocks); err != nil {
				return err
			}
			state.pending.Backup = completeBackupID(state)
			state.backedUpAt = time.Now()
		}

		// Every retry uses the same request ID, so the directory applies the append at most once.
		result, err := h.records.proposeWithID(ctx, fullName, h.cfg.Self, state.epoch, state.requestID,
			&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Append{Append: state.pending}})
		switch {
		case err == nil:
			state.sequence, state.pending, state.applied = state.pending.GetSequence(), nil, state.chain.End()
			state.publishLocked()
			return nil
		case result == dirstate.Frozen:
			// A migration froze the session first, so this append was rejected.
			return errors.Join(err, h.rollbackAppendLocked(fullName, state))
		case result == dirstate.Invalid && errors.Is(err, paging.ErrUnavailable):
			return err // outcome unknown
		case result == dirstate.Stale || result == dirstate.Gap:
			// The directory has a different sequence: a later one from before a restart, or an
			// earlier one after a snapshot restore. Wait for the replica to reflect it, then reload.
			sequence := state.sequence
			rec, waitErr := h.records.await(ctx, fullName, func(rec *dirstate.Session) bool {
				return rec == nil || rec.GetEpoch() != state.epoch ||
					(result == dirstate.Stale && rec.GetSequence() > sequence) ||
					(result == dirstate.Gap && rec.GetSequence() < sequence)
			})

			state.chain = nil
			state.pending = nil
			if waitErr != nil {
				return errors.Join(err, waitErr)
			}
			if rec == nil || ownerOf(rec) != h.cfg.Self || rec.GetEpoch() != state.epoch {
				return err
			}

			if err := h.loadLocked(ctx, state, rec); err != nil {
				return err
			}
		default:
			// The append was rejected, so the cached chain is ahead of the directory. The next use
			// reloads it.
			state.chain = nil
			state.pending = nil
			return err
		}
	}
	return nil
}

// rollbackAppendLocked undoes a rejected append locally. The next append overwrites the backup's
// copy. The session must be locked.
func (h *hashStore) rollbackAppendLocked(fullName string, state *sessionState) (err error) {
	// The backup may have the rejected hashes too, so count it as having only the committed prefix.
	state.pending, state.backupLen = nil, min(state.backupLen, state.applied.Blocks)
	if state.chain, err = state.chain.Fork(state.applied.Blocks, state.applied.Tokens); err == nil {
		err = h.cfg.Store.Truncate(fullName, state.epoch, state.applied.Blocks)
	}
	if err != nil {
		state.chain = nil
	}
	return err
}

// refresh commits an empty append, which renews the session's backup but not its last-use time. If
// no backup accepts the hashes, it commits nothing and returns paging.ErrUnavailable. Unless preferred
// is zero, that node becomes the backup.
func (h *hashStore) refresh(ctx context.Context, fullName string, preferred ids.NodeID) error {
	_, state, release, err := h.lockOwned(ctx, fullName)
	if err != nil {
		return err
	}
	defer release()

	// Resolve any earlier append first, because only one can be pending.
	if err := h.commitPendingLocked(ctx, fullName, state); err != nil {
		return err
	}

	if preferred != (ids.NodeID{}) && preferred != state.backup {
		state.backup, state.backupLen = preferred, 0
	}

	// Starting at the end of the chain adds no hashes, but sends the backup those that it lacks.
	if err := h.persistAndReplicateLocked(ctx, state, fullName, state.chain.End().Blocks); err != nil {
		return err
	}
	if state.backup == (ids.NodeID{}) {
		return fmt.Errorf("no backup node accepted the hashes: %w", paging.ErrUnavailable)
	}

	state.stageAppend(completeBackupID(state))
	state.pending.Unused = true
	return h.commitPendingLocked(ctx, fullName, state)
}

// readAll returns all of a session's hashes, fetching them from other nodes if necessary.
func (h *hashStore) readAll(ctx context.Context, rec *dirstate.Session) ([]paging.BlockHash, error) {
	// The owner's chain includes any pending append. It is copied because the caller uses it after
	// the session lock is released.
	if ownerOf(rec) == h.cfg.Self {
		_, state, release, err := h.lockOwned(ctx, rec.GetSession())
		if err != nil {
			return nil, err
		}
		defer release()
		hashes, err := state.chain.Hashes(0, state.chain.End().Blocks)
		return slices.Clone(hashes), err
	}

	hashes, _, err := h.recoverHashes(ctx, rec)
	if err == nil && uint64(len(hashes)) < rec.GetChain().GetBlocks() {
		err = fmt.Errorf("only %d of %d block hashes of session %q are currently available: %w",
			len(hashes), rec.GetChain().GetBlocks(), rec.GetSession(), paging.ErrUnavailable)
	}
	return hashes, err
}
