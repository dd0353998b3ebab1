package sessions

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// A session's retention is the eviction priority and TTL of its blocks. The directory stores it in
// the session's record, and the owner applies it to the blocks in its tiers.

// retainChunkBlocks limits the blocks updated each time the tier lock is taken.
const retainChunkBlocks = 4096

// residualRetentionTTL is how long blocks keep their priority after their session is closed or
// migrates away. Other sessions may share them, so hits extend it.
const residualRetentionTTL = time.Hour

// maxPriority is the highest retention priority.
const maxPriority = 100

// residualRetention returns the retention for blocks that a session leaves behind, or nil if r
// needs no change.
func residualRetention(r *kvtierv1.RetainSession) *kvtierv1.RetainSession {
	if r.GetPriority() == 0 || r.GetTtlMs() != 0 {
		return nil
	}
	return &kvtierv1.RetainSession{
		Priority: r.GetPriority(),
		TtlMs:    uint64(residualRetentionTTL.Milliseconds()),
		Refresh:  true,
	}
}

// toTierRetention converts a record's retention to the form that the tiers use.
func toTierRetention(r *kvtierv1.RetainSession) paging.Retention {
	return paging.Retention{
		Priority:     uint8(r.GetPriority()),
		TTL:          durationFromMillis(r.GetTtlMs()),
		RefreshOnHit: r.GetRefresh(),
	}
}

// retentionSettings returns the settings that give blocks their session's retention.
func retentionSettings(rec *dirstate.Session, hashes []paging.BlockHash) []tier.BlockSettings {
	settings := make([]tier.BlockSettings, len(hashes))
	for i := range hashes {
		settings[i] = tier.BlockSettings{Hash: hashes[i], Retention: toTierRetention(rec.GetRetention())}
	}
	return settings
}

// encodeRetention validates a retention from the API and converts it to the form that a record
// stores.
func encodeRetention(r *kvtierv1.Retention) (*kvtierv1.RetainSession, error) {
	if r.GetLowValue() {
		return nil, fmt.Errorf("a session cannot have a low value; set it on its writes: %w", paging.ErrInvalid)
	}

	ttl := r.GetTtl().AsDuration()
	if r.GetPriority() > maxPriority || ttl < 0 || (ttl > 0 && ttl < time.Millisecond) {
		return nil, fmt.Errorf(
			"invalid retention: priority %d, TTL %v; priority must be 0 to %d, and TTL 0 or at least 1 ms: %w",
			r.GetPriority(), ttl, maxPriority, paging.ErrInvalid)
	}

	return &kvtierv1.RetainSession{
		Priority: r.GetPriority(),
		TtlMs:    uint64(ttl.Milliseconds()),
		Refresh:  r.GetRefreshOnHit(),
	}, nil
}

// decodeRetention is the inverse of encodeRetention.
func decodeRetention(r *kvtierv1.RetainSession) *kvtierv1.Retention {
	out := &kvtierv1.Retention{Priority: r.GetPriority(), RefreshOnHit: r.GetRefresh()}
	if r.GetTtlMs() > 0 {
		out.Ttl = durationpb.New(durationFromMillis(r.GetTtlMs()))
	}
	return out
}

// retainBlocks adopts local blocks for a session, and raises them to its priority if it has one. A TTL alone only
// limits the session: applied to the blocks, it would let any session end the priority of a shared prefix.
func (e *env) retainBlocks(rec *dirstate.Session, hashes []paging.BlockHash) {
	e.adoptBlocks(rec, hashes)
	if r := rec.GetRetention(); r.GetPriority() != 0 {
		e.applyRetention(rec, r, hashes, tier.RetainRaise)
	}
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

// applyRetention sets the retention of a session's local blocks.
func (e *env) applyRetention(
	rec *dirstate.Session,
	r *kvtierv1.RetainSession,
	hashes []paging.BlockHash,
	mode tier.RetainMode,
) {
	retention := toTierRetention(r)
	for _, ns := range e.familyIDs(rec) {
		for chunk := range slices.Chunk(hashes, retainChunkBlocks) {
			// This fails only for an unknown namespace, which has no local blocks.
			_, _ = e.tier.Retain(ns, chunk, retention, mode)
		}
	}
}

// Retain changes the retention of a session and of its existing blocks. It is audited if the
// request names a requester.
func (s *Service) Retain(
	ctx context.Context,
	req *kvtierv1.RetainSessionRequest,
) (*kvtierv1.RetainSessionResponse, error) {
	// The owner has the blocks, so it applies the change.
	fullName, owner, err := s.findOwner(ctx, req.GetTenant(), req.GetSession())
	if err != nil {
		return nil, err
	}
	if owner != s.cfg.Self {
		resp, err := s.cluster.Peer(owner).RetainSession(ctx, req)
		return resp, s.forwardError(owner, fullName, err)
	}

	rec, state, release, err := s.hashes.lockOwned(ctx, fullName)
	if err != nil {
		return nil, err
	}
	defer release()

	retention, err := encodeRetention(req.GetRetention())
	if err != nil {
		return nil, err
	}

	// Commit the retention first, so that the blocks change only if the directory accepts it.
	if err := s.setRetention(ctx, rec, retention); err != nil {
		return nil, err
	}

	// A close arrives as this call too, also from release 0.4; see expireRetention. It only limits the session's own
	// priority, and so must neither fetch blocks nor lower a prefix that others value more.
	isClosing := req.GetRequester() == "" && proto.Equal(retention, residualRetention(rec.GetRetention()))
	hashes, err := state.chain.Hashes(0, state.chain.End().Blocks)
	switch {
	case err != nil:
	case isClosing:
		s.applyRetention(rec, retention, hashes, tier.RetainUnlessHigher)
	default:
		state.gatheredPriority.Store(0)
		s.applyRetention(rec, retention, hashes, tier.RetainReplace)
		s.gatherForPriorityLocked(rec, retention, state)
	}
	if requester := req.GetRequester(); requester != "" && err == nil {
		err := s.directory().Audit(
			ctx,
			requester,
			"session retention changed",
			fullName,
			fmt.Sprintf(
				"priority %d, time to live %v",
				retention.GetPriority(),
				durationFromMillis(retention.GetTtlMs()),
			),
		)
		if err != nil {
			return nil, fmt.Errorf("retention of session %q was changed, but writing the audit log failed: %w",
				req.GetSession(), err)
		}
	}
	return &kvtierv1.RetainSessionResponse{}, err
}

// setRetention commits a new retention for an owned session.
func (s *Service) setRetention(ctx context.Context, rec *dirstate.Session, r *kvtierv1.RetainSession) error {
	_, err := s.records.propose(ctx, rec.GetSession(), s.cfg.Self, rec.GetEpoch(),
		&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Retain{Retain: r}})
	if err != nil || r.GetPriority() == rec.GetRetention().GetPriority() {
		return err
	}

	// The next append may follow at once, and gives its blocks the priority that the replica shows.
	ctx, cancel := context.WithTimeout(ctx, replicaLagTimeout)
	defer cancel()
	_, _ = s.records.await(ctx, rec.GetSession(), func(latest *dirstate.Session) bool {
		return latest == nil || latest.GetRetention().GetPriority() == r.GetPriority()
	})
	return nil
}

// expireRetention gives the blocks of a closing session a TTL. It is best effort: on a failed or
// busy owner, they keep their priority.
func (s *Service) expireRetention(ctx context.Context, req *kvtierv1.CloseSessionRequest, rec *dirstate.Session) {
	if residual := residualRetention(rec.GetRetention()); residual != nil {
		ctx, cancel := context.WithTimeout(ctx, replicaLagTimeout)
		defer cancel()
		_, _ = s.Retain(ctx, &kvtierv1.RetainSessionRequest{
			Tenant:    req.GetTenant(),
			Session:   req.GetSession(),
			Retention: decodeRetention(residual),
		})
	}
}

// copySettings passes the priorities of blocks to a session's new owner, and logs and
// audits any that the owner did not apply.
func (m *migrator) copySettings(rec *dirstate.Session, ns paging.NamespaceID, settings []tier.BlockSettings) {
	failedBlocks := len(m.cluster.CopySettings(m.ctx, ids.NodeID(rec.GetOwner()), ns, settings))
	if failedBlocks == 0 || m.ctx.Err() != nil {
		return
	}

	m.log.Warn("the session's new owner did not apply the priority of some blocks",
		"session", rec.GetSession(), "blocks", failedBlocks)
	m.auditFailure("cluster", "block settings lost", rec.GetSession(),
		fmt.Sprintf("the priority of %d blocks was not preserved", failedBlocks))
}
