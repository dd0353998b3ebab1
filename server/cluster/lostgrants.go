package cluster

import (
	"context"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// A lost node cannot count the grants that it has broken, so the leader does. All voters keep each node's latest
// totals, because the lost one may have been the leader.

const grantPollInterval = 2 * time.Second

// grantTotals holds the granted tokens that depend on each node, by tenant.
type grantTotals map[ids.NodeID]map[string]int64

// GetGrantTotals returns the granted tokens that the object store does not keep.
func (s peerService) GetGrantTotals(
	context.Context,
	*kvtierv1.GetGrantTotalsRequest,
) (*kvtierv1.GetGrantTotalsResponse, error) {
	h := s.node.tier.Load()
	if h == nil || h.Recovering() {
		return nil, errStarting
	}

	resp := &kvtierv1.GetGrantTotalsResponse{TokensByTenant: map[string]int64{}}
	for _, t := range h.Tenants() {
		if tokens := t.Grants.Tokens - t.Grants.TokensByStoreState[tier.StoreKept]; tokens > 0 {
			resp.TokensByTenant[t.Tenant] = tokens
		}
	}
	return resp, nil
}

// lostGrantsLoop runs until Close.
func (n *Node) lostGrantsLoop() {
	totals := grantTotals{}
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-time.After(grantPollInterval):
		}

		status := n.Directory().Status()
		if !status.Voter {
			clear(totals)
		} else if status.HasLeader {
			n.countLostGrants(totals, status.Leader == n.cfg.ID)
			n.pollGrants(totals)
		}
	}
}

// pollGrants updates the totals of the peers that are in service and answer.
func (n *Node) pollGrants(totals grantTotals) {
	ctx, cancel := context.WithTimeout(n.ctx, grantPollInterval)
	defer cancel()

	var nodes []dirstate.Node
	n.Directory().Read(func(s *dirstate.State) { nodes = s.AllNodes() })

	var mu sync.Mutex
	var calls sync.WaitGroup
	for _, node := range nodes {
		if node.ID == n.cfg.ID || !node.InService() {
			continue
		}
		calls.Go(func() {
			if resp, err := n.Peer(node.ID).GetGrantTotals(ctx, &kvtierv1.GetGrantTotalsRequest{}); err == nil {
				mu.Lock()
				defer mu.Unlock()
				totals[node.ID] = resp.GetTokensByTenant()
			}
		})
	}
	calls.Wait()
}

// countLostGrants settles the totals of the nodes that were drained or removed, or stayed away for the grace period.
func (n *Node) countLostGrants(totals grantTotals, isLeader bool) {
	var nowMillis int64
	n.Directory().Read(func(s *dirstate.State) { nowMillis = s.NowMillis() })

	for id, byTenant := range totals {
		node, exists := n.nodeRecord(id)
		mayReturn := node.InService() || nowMillis-node.SinceMillis < n.cfg.GracePeriod.Milliseconds()
		if exists && mayReturn && !node.Removed && !node.Drained() {
			continue
		}

		delete(totals, id)
		if isLeader && !node.Drained() && len(byTenant) > 0 {
			n.log.Warn("a node was lost with its grants", "name", node.Name, "node", id.Short(), "tokens", byTenant)
			n.tier.Load().Cluster().CountBrokenGrants(byTenant)
		}
	}
}
