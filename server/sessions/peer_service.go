package sessions

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// PeerService returns a server that handles the session methods of the PeerService and leaves all
// others to next.
func (s *Service) PeerService(next kvtierv1.PeerServiceServer) kvtierv1.PeerServiceServer {
	return peerService{PeerServiceServer: next, service: s}
}

// peerService serves the session RPCs that nodes send to each other. The embedded server handles
// all other methods.
type peerService struct {
	kvtierv1.PeerServiceServer
	service *Service
}

// PutSessionHashes stores hashes for which this node is the backup or the migration target.
func (p peerService) PutSessionHashes(
	ctx context.Context,
	req *kvtierv1.PutSessionHashesRequest,
) (*kvtierv1.PutSessionHashesResponse, error) {
	if err := p.service.checkRunning(); err != nil {
		return nil, err
	}
	return &kvtierv1.PutSessionHashesResponse{}, p.service.hashes.storeBackup(ctx, req)
}

// GetSessionHashes returns a range of the stored hashes, limited to those that verify against the
// chain in the request.
func (p peerService) GetSessionHashes(
	_ context.Context,
	req *kvtierv1.GetSessionHashesRequest,
) (*kvtierv1.GetSessionHashesResponse, error) {
	if err := p.service.checkRunning(); err != nil {
		return nil, err
	}

	hashes, verified, err := p.service.cfg.Store.LongestVerified(req.GetSession(), decodeChainEnd(req.GetChain()))
	if err != nil {
		return nil, err
	}

	from := min(req.GetFromBlock(), verified)
	to := min(req.GetToBlock(), verified)
	if to < from || to-from > hashesPerCall {
		return nil, fmt.Errorf("invalid block range %d to %d: %w", from, to, paging.ErrInvalid)
	}
	return &kvtierv1.GetSessionHashesResponse{BlockHashes: paging.PackHashes(hashes[from:to])}, nil
}

// NotifyOwner is called by a migration's source to report that this node is now the owner, before
// the local replica reflects it.
func (p peerService) NotifyOwner(
	ctx context.Context,
	req *kvtierv1.NotifyOwnerRequest,
) (*kvtierv1.NotifyOwnerResponse, error) {
	if err := p.service.checkReady(); err != nil {
		return nil, err
	}

	rec := req.GetRecord()
	if ownerOf(rec) != p.service.cfg.Self || rec.GetSession() == "" {
		return nil, fmt.Errorf("node %s sent a session record that names another node as the owner: %w",
			peer.Caller(ctx).Short(), paging.ErrInvalid)
	}

	p.service.records.setProvisional(rec)
	p.service.hashes.needsBackupRepair.Store(true) // the new epoch has no backup yet
	return &kvtierv1.NotifyOwnerResponse{}, nil
}

// GetSessionUsage reports which tiers hold the blocks of sessions that this node owns.
func (p peerService) GetSessionUsage(
	ctx context.Context,
	req *kvtierv1.GetSessionUsageRequest,
) (*kvtierv1.GetSessionUsageResponse, error) {
	if err := p.service.checkReady(); err != nil {
		return nil, err
	}
	if n := len(req.GetSessions()); n > maxPageSize {
		return nil, fmt.Errorf("request names %d sessions, limit is %d: %w", n, maxPageSize, paging.ErrInvalid)
	}
	return &kvtierv1.GetSessionUsageResponse{Sessions: p.service.localUsages(ctx, req.GetSessions())}, nil
}

// GetMigration returns the progress of this node's latest migration of a session. It does not
// require ownership, because the source still reports a migration that has finished.
func (p peerService) GetMigration(
	ctx context.Context,
	req *kvtierv1.GetMigrationRequest,
) (*kvtierv1.MigrationProgress, error) {
	if err := p.service.checkReady(); err != nil {
		return nil, err
	}
	return p.service.migrator.getProgress(ctx, p.service.cfg.Self, req.GetSession(), req.GetAwaitEnd())
}

// GetSession and the methods below serve calls that another node forwarded to the session's owner.
func (p peerService) GetSession(
	ctx context.Context,
	req *kvtierv1.GetSessionRequest,
) (*kvtierv1.GetSessionResponse, error) {
	if _, err := p.checkOwner(req.GetTenant(), req.GetSession()); err != nil {
		return nil, err
	}
	return p.service.Get(ctx, req)
}

func (p peerService) HintSession(
	ctx context.Context,
	req *kvtierv1.HintSessionRequest,
) (*kvtierv1.HintSessionResponse, error) {
	if _, err := p.checkOwner(req.GetTenant(), req.GetSession()); err != nil {
		return nil, err
	}
	return p.service.Hint(ctx, req)
}

func (p peerService) StartMigration(
	ctx context.Context,
	req *kvtierv1.MigrateSessionRequest,
) (*kvtierv1.MigrationPlan, error) {
	fullName, err := p.checkOwner(req.GetTenant(), req.GetSession())
	if err != nil {
		return nil, err
	}
	return p.service.migrator.startLocal(ctx, fullName, req)
}

func (p peerService) CancelMigration(
	_ context.Context,
	req *kvtierv1.CancelMigrationRequest,
) (*kvtierv1.CancelMigrationResponse, error) {
	fullName, err := p.checkOwner(req.GetTenant(), req.GetSession())
	if err != nil {
		return nil, err
	}
	p.service.migrator.abortLocal(fullName)
	return &kvtierv1.CancelMigrationResponse{}, nil
}

// checkOwner returns the full name of a session that this node owns. A forwarded call for a session
// that has migrated fails with paging.ErrMoved instead of being forwarded again.
func (p peerService) checkOwner(tenant, session string) (string, error) {
	fullName, _, err := p.service.parseRequest(tenant, session, nil)
	if err != nil {
		return "", err
	}

	switch rec := p.service.records.get(fullName); {
	case rec == nil:
		return "", p.service.unknownSessionError(fullName)
	case ownerOf(rec) != p.service.cfg.Self:
		return "", p.service.movedError(rec)
	}
	return fullName, nil
}
