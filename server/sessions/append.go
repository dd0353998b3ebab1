package sessions

import (
	"context"
	"fmt"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file extends a session's chain: the list of its block hashes. The owner node keeps the
// hashes in its local Store and copies them to one backup node. The directory holds only the
// session's record, with the chain's length and digest. An append therefore writes the hashes
// first, and then commits the new record through Raft.

// Append adds block hashes to a session and returns once the change is committed. Repeating hashes
// that the session already has is allowed.
//
// After paging.ErrFrozen or paging.ErrUnavailable the engine should retry the same append. Other
// errors are paging.ErrMoved, paging.ErrNotFound, paging.ErrLost, paging.ErrOverQuota, and
// paging.ErrInvalid if the hashes diverge from the chain or leave a gap.
func (s *Service) Append(
	ctx context.Context,
	req *kvtierv1.AppendSessionRequest,
) (*kvtierv1.AppendSessionResponse, error) {
	s.awaitDirectoryRebuild(ctx)
	fullName, hashes, err := s.parseRequest(req.GetTenant(), req.GetSession(), req.GetBlockHashes())
	if err != nil {
		return nil, err
	}

	// The source is set when the engine runs on another node, which then has the new blocks' pages.
	source, hasSource := dirstate.DecodeNodeID(req.GetSource())
	if !hasSource && len(req.GetSource()) > 0 {
		return nil, fmt.Errorf("source node id of %d bytes: %w", len(req.GetSource()), paging.ErrInvalid)
	}

	// Wait until the local directory replica is up to date. If its record were stale and the local
	// Store had lost hashes, an append could overwrite committed hashes on the backup node.
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, fmt.Errorf("session %q: %w", req.GetSession(), err)
	}

	// The session lock serializes appends, and is held until this one has committed.
	rec, state, release, err := s.hashes.lockOwned(ctx, fullName)
	if err != nil {
		return nil, err
	}
	defer release()

	// A request that names an epoch is fenced: it fails if the session has changed owner since.
	if req.GetEpoch() != 0 && req.GetEpoch() != state.epoch {
		return nil, s.movedError(rec)
	}

	// An earlier append with an unknown outcome may be in the Raft log, so commit it first.
	if err := s.hashes.commitPendingLocked(ctx, fullName, state); err != nil {
		return nil, err
	}

	// An engine may repeat hashes, for example when it retries. Only the rest extend the chain.
	oldLen := state.chain.End().Blocks
	added, err := trimOverlap(state.chain, req.GetFirstBlock(), hashes)
	if err != nil {
		return nil, fmt.Errorf("session %q: %w", req.GetSession(), err)
	}
	if len(added) > 0 {
		if rec.GetState() == kvtierv1.SessionState_SESSION_STATE_FROZEN {
			// A frozen session is in the final step of a migration, and its chain must not grow
			// until the migration commits or aborts.
			return nil, fmt.Errorf(
				"session %q is frozen for the last step of a migration: %w",
				req.GetSession(),
				paging.ErrFrozen,
			)
		}
		if err := s.checkBlockQuota(fullName, oldLen, uint64(len(added))); err != nil {
			return nil, err
		}

		tokens, err := s.tokensOf(rec, len(added))
		if err != nil {
			return nil, err
		}

		// Prefetch the pages while the append commits, because the session's next request needs them.
		if hasSource && source != s.cfg.Self {
			//nolint:contextcheck // the copy outlives the call
			s.runInBackground(func() { s.puller.pull(rec, source, oldLen, added) })
		}

		// Persist before proposing: a committed record must never refer to hashes that a crash can
		// lose.
		state.chain.Append(added, tokens)
		if err := s.hashes.persistAndReplicateLocked(ctx, state, fullName, oldLen); err != nil {
			state.chain = nil // memory is ahead of the disk; reload on next use
			return nil, err
		}

		// The record names the backup only if that node has received the whole chain.
		state.stageAppend(completeBackupID(state))
		if err := s.hashes.commitPendingLocked(ctx, fullName, state); err != nil {
			return nil, err
		}

		s.appends.Add(1)
		s.appendedBlocks.Add(int64(len(added)))
		s.supersedeFlushes(rec, state.chain)
	} else if len(hashes) > 0 {
		// An append that only repeats known hashes still goes through the log, because another node
		// may have just closed the session.
		state.stageAppend(completeBackupID(state))
		if err := s.hashes.commitPendingLocked(ctx, fullName, state); err != nil {
			return nil, err
		}
	}

	end := state.chain.End()
	return &kvtierv1.AppendSessionResponse{Blocks: end.Blocks, Tokens: end.Tokens, Epoch: state.epoch}, nil
}

// supersedeFlushes lets the tiers evict the window pages or states that an append to chain has made useless.
func (e *env) supersedeFlushes(rec *dirstate.Session, chain *paging.SessionChain) {
	length := chain.End().Blocks
	for _, ns := range e.familyIDs(rec) {
		e.tier.RecordFlush(ns, int(length), func(first int) []paging.BlockHash {
			hashes, _ := chain.Hashes(uint64(first), length) // fails only beyond the chain's end
			return hashes
		})
	}
}

// checkBlockQuota returns paging.ErrOverQuota if a session cannot grow by more blocks. The tenant's
// total comes from the local replica, so concurrent appends can overshoot it slightly.
func (s *Service) checkBlockQuota(fullName string, current, added uint64) error {
	tenant, name := splitName(fullName)

	// Two limits apply: the length of one session, and the total length of the tenant's sessions.
	if current+added > maxBlocks {
		return fmt.Errorf("session %q has %d blocks and the limit is %d; continue in a new session: %w",
			name, current, maxBlocks, paging.ErrOverQuota)
	}

	limit := s.blockQuota()
	var total uint64
	s.directory().Read(func(dir *dirstate.State) { total = dir.SessionBlocks(tenant) })
	if total+added > limit {
		return fmt.Errorf(
			"session %q: the tenant's sessions have %d blocks and the limit is %d; close some or let them expire: %w",
			name, total, limit, paging.ErrOverQuota)
	}
	return nil
}

// trimOverlap checks hashes, which start at position first, against the chain and returns those
// that extend it.
func trimOverlap(c *paging.SessionChain, first uint64, hashes []paging.BlockHash) ([]paging.BlockHash, error) {
	end := c.End().Blocks
	if first > end {
		return nil, fmt.Errorf("cannot append at block %d: the session ends at block %d: %w",
			first, end, paging.ErrInvalid)
	}

	// The hashes at positions that the chain already has must match it, because a chain is
	// append-only.
	known, err := c.Hashes(first, min(end, first+uint64(len(hashes))))
	if err != nil {
		return nil, err
	}

	for i := range known {
		if known[i] != hashes[i] {
			at := first + uint64(i)
			return nil, fmt.Errorf("block %d is %s, not %s: the chains diverge; "+
				"share the first %d blocks under a new name, or close the session first: %w",
				at, known[i].Short(), hashes[i].Short(), at, paging.ErrInvalid)
		}
	}
	return hashes[len(known):], nil
}
