package sessions

import (
	"context"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// This file serves a draining node, whose sessions leave before their pages. Call its methods only after Start.

// Blocks returns the namespaces in which a session may have blocks, and as many of their hashes as can be read now.
func (s *Service) Blocks(ctx context.Context, rec *dirstate.Session) ([]paging.NamespaceID, []paging.BlockHash) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	hashes, _ := s.hashes.readAll(ctx, rec) // the drain offers the other blocks like those of no session
	return s.familyIDs(rec), hashes
}

// SendRetention gives a session's retention to the pages that its new owner has received since the move. They arrive
// with the residual retention that the session left behind.
func (s *Service) SendRetention(ctx context.Context, rec *dirstate.Session) {
	if rec = s.records.get(rec.GetSession()); residualRetention(rec.GetRetention()) == nil {
		return
	}
	family, hashes := s.Blocks(ctx, rec)
	for _, ns := range family {
		s.cluster.CopySettings(ctx, ownerOf(rec), ns, retentionSettings(rec, hashes))
	}
}

// MirrorLags reports whether a mirrored session in use may lack a complete copy on a backup other than this node.
func (s *Service) MirrorLags(ctx context.Context, fullName string) bool {
	rec := s.records.get(fullName)
	if !rec.GetMirror() || s.isIdle(rec) || rec.GetChain().GetBlocks() == 0 {
		return false
	}
	if ownerOf(rec) == s.cfg.Self || backupOf(rec) == s.cfg.Self {
		return true
	}

	tenant, name := splitName(fullName)
	resp, err := s.Get(ctx, &kvtierv1.GetSessionRequest{Tenant: tenant, Session: name})
	return err != nil || resp.GetSession().MirrorLagBlocks == nil || resp.GetSession().GetMirrorLagBlocks() > 0
}
