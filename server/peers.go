package server

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/admin"
	"github.com/kvtier/kvtier/server/api/routerapi"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/tier"
)

// deferredPeers implements tier.Peers by forwarding to a cluster that is set later. This lets a
// node open its tiers before it joins, so a node that cannot read its data directory never joins.
// Until the cluster is set, no block is found on any peer.
type deferredPeers struct{ cluster cluster.Ref }

// Locate implements tier.Peers.
func (p *deferredPeers) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, peerParts []paging.PartSet) {
	if c := p.cluster.Node(); c != nil {
		c.Locate(ns, hashes, peerParts)
	}
}

// HasUnreachableHolder implements tier.Peers.
func (p *deferredPeers) HasUnreachableHolder(ns paging.NamespaceID, hash paging.BlockHash) bool {
	c := p.cluster.Node()
	return c != nil && c.HasUnreachableHolder(ns, hash)
}

// AskToKeep implements tier.Peers.
func (p *deferredPeers) AskToKeep(ctx context.Context, o tier.Offer) []paging.BlockHash {
	if c := p.cluster.Node(); c != nil {
		return c.AskToKeep(ctx, o)
	}
	return nil
}

// Forecast implements tier.Peers.
func (p *deferredPeers) Forecast(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	due time.Time,
) tier.PeerForecast {
	if c := p.cluster.Node(); c != nil {
		return c.Forecast(ctx, ns, hashes, due)
	}
	return tier.PeerForecast{}
}

// FetchRemote implements tier.Peers.
func (p *deferredPeers) FetchRemote(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) {
	if c := p.cluster.Node(); c != nil {
		c.FetchRemote(ctx, ns, pages, done)
		return
	}
	for i := range pages {
		done(i, 0, paging.ErrUnavailable)
	}
}

var errStarting = fmt.Errorf("node is starting: %w", paging.ErrUnavailable)

// peerQueries implements the PeerService methods with which other nodes collect data for their
// admin and router APIs. Each method forwards to the local service. The peer port opens before
// those services are connected to the cluster, so calls fail with errStarting until ready is set.
type peerQueries struct {
	kvtierv1.UnimplementedPeerServiceServer
	ready  atomic.Bool
	admin  *admin.Service
	router *routerapi.API
	store  *objectstore.Store // nil without one
}

func (q *peerQueries) GetNodeStatus(_ context.Context, _ *kvtierv1.GetNodeStatusRequest) (*kvtierv1.NodeStatus, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	status := &kvtierv1.NodeStatus{}
	q.admin.FillUsage(status)
	return status, nil
}

func (q *peerQueries) GetBlockHistory(
	_ context.Context,
	req *kvtierv1.GetBlockHistoryRequest,
) (*kvtierv1.GetBlockHistoryResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.BlockHistory(req)
}

func (q *peerQueries) ListInstances(
	_ context.Context,
	req *kvtierv1.ListInstancesRequest,
) (*kvtierv1.ListInstancesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.router.ListInstances(req), nil
}

func (q *peerQueries) ResolveEventHashes(
	_ context.Context,
	req *kvtierv1.ResolveEventHashesRequest,
) (*kvtierv1.ResolveEventHashesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.router.ResolveEventHashes(req)
}

func (q *peerQueries) VerifyClaims(
	ctx context.Context,
	req *kvtierv1.VerifyClaimsRequest,
) (*kvtierv1.VerifyClaimsResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.VerifyLocalClaims(ctx, req)
}

func (q *peerQueries) ScrubPages(
	ctx context.Context,
	req *kvtierv1.ScrubPagesRequest,
) (*kvtierv1.ScrubPagesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.ScrubLocalPages(ctx, req)
}

func (q *peerQueries) ListLocalNamespaces(
	_ context.Context,
	req *kvtierv1.ListNamespacesRequest,
) (*kvtierv1.ListNamespacesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.ListLocalNamespaces(req)
}

func (q *peerQueries) ListLocalEngines(
	context.Context,
	*kvtierv1.ListLocalEnginesRequest,
) (*kvtierv1.ListLocalEnginesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return &kvtierv1.ListLocalEnginesResponse{Engines: q.admin.Attachments.EngineNamespaces()}, nil
}

func (q *peerQueries) ListLocalTenants(
	context.Context,
	*kvtierv1.ListTenantsRequest,
) (*kvtierv1.ListTenantsResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.ListLocalTenants(), nil
}

func (q *peerQueries) ListLocalMisses(
	_ context.Context,
	req *kvtierv1.ListMissesRequest,
) (*kvtierv1.ListMissesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.ListLocalMisses(req)
}

func (q *peerQueries) PollTrace(
	ctx context.Context,
	req *kvtierv1.PollTraceRequest,
) (*kvtierv1.PollTraceResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.admin.PollTrace(ctx, req)
}

func (q *peerQueries) GetLocalPurges(
	ctx context.Context,
	req *kvtierv1.GetLocalPurgesRequest,
) (*kvtierv1.GetLocalPurgesResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	if req.GetConfirmQuorum() {
		if err := q.admin.Purges.ApplyCommitted(ctx); err != nil {
			return nil, err
		}
	}
	return q.admin.LocalPurges(), nil
}

func (q *peerQueries) ReservePack(
	ctx context.Context,
	req *kvtierv1.ReservePackRequest,
) (*kvtierv1.ReservePackResponse, error) {
	if !q.ready.Load() {
		return nil, errStarting
	}
	return q.store.ReservePack(ctx, req)
}
