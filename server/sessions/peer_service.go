package sessions

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/peer"
)

// PeerService returns a server that handles the session methods of the PeerService and leaves all
// others to next.
func (m *Manager) PeerService(next kvtierv1.PeerServiceServer) kvtierv1.PeerServiceServer {
	return peerService{PeerServiceServer: next, service: m}
}

type peerService struct {
	kvtierv1.PeerServiceServer
	service *Manager
}

func (p peerService) PutSessionHashes(ctx context.Context, req *kvtierv1.PutSessionHashesRequest) (*kvtierv1.PutSessionHashesResponse, error) {
	if err := p.service.ready(); err != nil {
		return nil, err
	}
	return &kvtierv1.PutSessionHashesResponse{}, p.service.storeBackup(ctx, req)
}

func (p peerService) GetSessionHashes(_ context.Context, req *kvtierv1.GetSessionHashesRequest) (*kvtierv1.GetSessionHashesResponse, error) {
	if err := p.service.ready(); err != nil {
		return nil, err
	}
	hashes, verified, err := p.service.cfg.Store.best(req.GetSession(), endOf(req.GetChain()))
	if err != nil {
		return nil, err
	}

	from := min(req.GetFromBlock(), verified)
	to := min(req.GetToBlock(), verified)
	if to < from || to-from > namesStep {
		return nil, fmt.Errorf("invalid block range %d to %d: %w", from, to, paging.ErrInvalid)
	}
	return &kvtierv1.GetSessionHashesResponse{BlockHashes: packNames(hashes[from:to])}, nil
}

func (p peerService) NotifyOwner(ctx context.Context, req *kvtierv1.NotifyOwnerRequest) (*kvtierv1.NotifyOwnerResponse, error) {
	if err := p.service.ready(); err != nil {
		return nil, err
	}
	rec := req.GetRecord()
	if ownerOf(rec) != p.service.cfg.Self || rec.GetSession() == "" {
		return nil, fmt.Errorf("node %s handed over a session that belongs to another node: %w", peer.Caller(ctx).Short(), paging.ErrInvalid)
	}

	p.service.foresee(rec)
	p.service.arrived(rec)
	return &kvtierv1.NotifyOwnerResponse{}, nil
}

func (p peerService) GetSessionUsage(ctx context.Context, req *kvtierv1.GetSessionUsageRequest) (*kvtierv1.GetSessionUsageResponse, error) {
	if err := p.service.ready(); err != nil {
		return nil, err
	}
	if n := len(req.GetSessions()); n > maxList {
		return nil, fmt.Errorf("request names %d sessions, limit is %d: %w", n, maxList, paging.ErrInvalid)
	}
	return &kvtierv1.GetSessionUsageResponse{Sessions: p.service.usagesHere(ctx, req.GetSessions())}, nil
}

// GetMigration does not require ownership: the source still reports a migration that has finished.
func (p peerService) GetMigration(ctx context.Context, req *kvtierv1.GetMigrationRequest) (*kvtierv1.MoveProgress, error) {
	if err := p.service.ready(); err != nil {
		return nil, err
	}
	return p.service.moveAt(ctx, p.service.cfg.Self, req.GetSession(), req.GetAwaitEnd())
}

func (p peerService) GetSession(ctx context.Context, req *kvtierv1.GetSessionRequest) (*kvtierv1.GetSessionResponse, error) {
	if _, err := p.checkOwner(req.GetTenant(), req.GetSession()); err != nil {
		return nil, err
	}
	return p.service.Get(ctx, req)
}

func (p peerService) RetainSession(ctx context.Context, req *kvtierv1.RetainSessionRequest) (*kvtierv1.RetainSessionResponse, error) {
	if _, err := p.checkOwner(req.GetTenant(), req.GetSession()); err != nil {
		return nil, err
	}
	return p.service.Retain(ctx, req)
}

func (p peerService) ShareSession(ctx context.Context, req *kvtierv1.ShareSessionRequest) (*kvtierv1.ShareSessionResponse, error) {
	if _, err := p.checkOwner(req.GetTenant(), req.GetSession()); err != nil {
		return nil, err
	}
	return p.service.Share(ctx, req)
}

func (p peerService) StartMigration(ctx context.Context, req *kvtierv1.MigrateSessionRequest) (*kvtierv1.MovePlan, error) {
	full, err := p.checkOwner(req.GetTenant(), req.GetSession())
	if err != nil {
		return nil, err
	}
	return p.service.migrateHere(ctx, full, req)
}

func (p peerService) CancelMigration(_ context.Context, req *kvtierv1.CancelMigrationRequest) (*kvtierv1.CancelMigrationResponse, error) {
	full, err := p.checkOwner(req.GetTenant(), req.GetSession())
	if err != nil {
		return nil, err
	}
	p.service.cancelHere(full)
	return &kvtierv1.CancelMigrationResponse{}, nil
}

// checkOwner returns the full name of a session that this node owns. A forwarded call for a session
// that has migrated fails with paging.ErrMoved instead of being forwarded again.
func (p peerService) checkOwner(tenant, session string) (string, error) {
	full, _, err := p.service.named(tenant, session, nil)
	if err != nil {
		return "", err
	}

	switch rec := p.service.record(full); {
	case rec == nil:
		return "", p.service.absent(full)
	case ownerOf(rec) != p.service.cfg.Self:
		return "", p.service.moved(rec)
	}
	return full, nil
}
