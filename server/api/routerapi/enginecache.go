package routerapi

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/auth"
)

const (
	engineRefreshInterval = time.Second
	engineRefreshWait     = 50 * time.Millisecond // from the start of a refresh, for the peers' answers
	engineListIdleTimeout = time.Minute
	maxEngineLists        = 1024 // a tenant's further models are not cached
)

// engineCache remembers the engines of this node's peers, for the lookups that list every engine.
//
// A router makes such a lookup for each inference request. If each lookup called every peer, a large
// cluster would make tens of thousands of calls per second, the slowest peer would delay every request,
// and a peer that missed the timeout would lose its traffic. Instead, the lookups of a model share one
// refresh per engineRefreshInterval, and a peer that is slow but reachable keeps its last answer.
//
// Owners, pins and drains are not cached. The cache is safe for concurrent use.
type engineCache struct {
	locator *locate.Locator
	limiter *auth.FairLimiter // counts the lists

	mu    sync.Mutex
	lists map[tenantModel]*engineList
}

type tenantModel struct{ tenant, model string }

// engineList holds the peers' engines for one tenant and model. It is guarded by engineCache.mu.
type engineList struct {
	byPeer map[ids.NodeID][]*instance // each peer's last answer

	refreshStarted time.Time
	isRefreshing   bool
	ready          <-chan struct{} // closed when lookups stop waiting for the latest refresh
}

// peerEngines returns the engines of the reachable peers. isServedHere says that this node has an engine
// for the model.
func (c *engineCache) peerEngines(ctx context.Context, key tenantModel, isServedHere bool) map[ids.NodeID][]*instance {
	node := c.locator.Cluster.Node()
	if node == nil {
		return map[ids.NodeID][]*instance{}
	}

	c.mu.Lock()
	list := c.lists[key]
	if list == nil {
		list = &engineList{byPeer: map[ids.NodeID][]*instance{}}
		if err := c.limiter.TryAcquire(key.tenant, 1); err == nil {
			c.lists[key] = list
		}
	}
	if !list.isRefreshing && time.Since(list.refreshStarted) >= engineRefreshInterval {
		c.startRefreshLocked(ctx, key, list, isServedHere)
	}
	ready := list.ready
	c.mu.Unlock()

	<-ready // within the locator's QueryTimeout

	c.mu.Lock()
	engines := maps.Clone(list.byPeer)
	c.mu.Unlock()
	maps.DeleteFunc(engines, func(id ids.NodeID, _ []*instance) bool { return !node.Reachable(id) })
	return engines
}

// startRefreshLocked asks every reachable peer for its engines, in the background.
func (c *engineCache) startRefreshLocked(ctx context.Context, key tenantModel, list *engineList, isServedHere bool) {
	// A new list has no earlier answers to fall back on, so its lookups wait for the whole refresh.
	wait := engineRefreshWait
	if list.refreshStarted.IsZero() {
		wait = c.locator.QueryTimeout
	}

	// Other lookups share the refresh, so it outlives the one that starts it.
	ctx = context.WithoutCancel(ctx)
	waiting, stopWaiting := context.WithTimeout(ctx, wait)
	list.ready = waiting.Done()
	list.refreshStarted = time.Now()
	list.isRefreshing = true

	go func() {
		defer stopWaiting()
		c.refresh(ctx, key, list, isServedHere)
	}()
}

// refresh records each peer's answer as soon as it arrives.
func (c *engineCache) refresh(ctx context.Context, key tenantModel, list *engineList, isServedHere bool) {
	req := &kvtierv1.ListInstancesRequest{Tenant: key.tenant, Model: key.model}
	asked := map[ids.NodeID]bool{}
	c.locator.QueryPeers(ctx, func(ctx context.Context, id ids.NodeID, peer kvtierv1.PeerServiceClient) {
		resp, err := peer.ListInstances(ctx, req)

		c.mu.Lock()
		defer c.mu.Unlock()
		asked[id] = true
		if err == nil {
			list.byPeer[id] = resp.GetInstances()
		}
	})

	c.mu.Lock()
	defer c.mu.Unlock()
	list.isRefreshing = false
	maps.DeleteFunc(list.byPeer, func(id ids.NodeID, engines []*instance) bool {
		return !asked[id] || len(engines) == 0
	})

	// An API client can name any model, so only the models that have an engine take up space.
	if len(list.byPeer) == 0 && !isServedHere {
		c.removeLocked(key, list)
	}
}

// sweep removes the lists that no lookup has used recently.
func (c *engineCache) sweep(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, list := range c.lists {
		if now.Sub(list.refreshStarted) >= engineListIdleTimeout {
			c.removeLocked(key, list)
		}
	}
}

// removeLocked removes a list, if the cache holds it.
func (c *engineCache) removeLocked(key tenantModel, list *engineList) {
	if c.lists[key] == list {
		delete(c.lists, key)
		c.limiter.Release(key.tenant, 1)
	}
}
