//go:build e2e

package sessions

import (
	"bytes"
	"container/list"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

const (
	stepBlocks = 8 // the most that an engine computes before it saves
	stepTime   = time.Millisecond

	fetchTimeout   = time.Second
	sessionTimeout = time.Minute
	sessionTTL     = time.Hour
	retryDelay     = 50 * time.Millisecond
)

// engine models vLLM with the connector, for a dense model. It serves one request at a time, and generates no reply.
type engine struct {
	server *server
	cache  prefixCache

	// As in the connector, sessions are updated in the background, and never delay a request.
	ctx      context.Context
	cancel   context.CancelFunc
	updaters sync.WaitGroup
}

func newEngine(s *server) *engine {
	e := &engine{server: s}
	e.cache = prefixCache{capacity: s.fleet.engineBlocks, blocks: map[paging.BlockHash]*list.Element{}}
	e.ctx, e.cancel = context.WithCancel(context.Background())
	return e
}

func (e *engine) stop() {
	e.cancel()
	e.updaters.Wait()
}

// serve prefills a prompt, and returns the number of blocks that it has computed. session may be empty.
func (e *engine) serve(hashes []paging.BlockHash, session string) (computed int, _ error) {
	saved := make(chan struct{})
	defer close(saved)
	if session != "" {
		e.updaters.Go(func() {
			if err := e.updateSession(session, hashes, saved); err != nil && e.ctx.Err() == nil {
				e.server.fleet.sessionFailures.Add(1)
			}
		})
	}

	cached := e.cache.use(hashes)
	hit, err := e.load(hashes, cached)
	if err != nil {
		return 0, err
	}

	// Unless a load has shown that the node has the prefix, the connector also offers what the engine had cached.
	first := hit
	if hit == cached {
		first = 0
	}
	for first < len(hashes) {
		end := min(max(first, hit)+stepBlocks, len(hashes))
		req := tier.ReserveRequest{Hashes: hashes[first:end], FirstBlock: first}
		if first > 0 {
			req.Parent = hashes[first-1]
		}
		e.server.Save(req, clustertest.Page)
		first = end
		time.Sleep(stepTime)
	}
	return len(hashes) - hit, nil
}

// load fetches and checks the blocks after those that the engine has cached. It returns the length of the whole hit.
func (e *engine) load(hashes []paging.BlockHash, cached int) (hit int, _ error) {
	if cached == len(hashes) {
		return cached, nil
	}

	tiers, ns := e.server.Tiers, e.server.fleet.NamespaceID
	found, err := tiers.Lookup(tier.FetchRequest{Namespace: ns, Hashes: hashes[cached:], FirstBlock: cached})
	if err != nil {
		return 0, err
	}
	end := cached + found.UsableBlocks
	if cached > 0 && end > cached {
		if err := tiers.Touch(tier.FetchRequest{Namespace: ns, Hashes: hashes[:cached]}); err != nil {
			return 0, err
		}
	}

	for hit = cached; hit < end; {
		loaded, err := e.loadChunk(hashes[hit:end], hit)
		if loaded == 0 {
			return hit, err
		}
		hit += loaded
	}
	return hit, nil
}

func (e *engine) loadChunk(hashes []paging.BlockHash, first int) (loaded int, _ error) {
	ctx, cancel := context.WithTimeout(e.ctx, fetchTimeout)
	defer cancel()

	ns := e.server.fleet.NamespaceID
	req := tier.FetchRequest{Namespace: ns, Hashes: hashes, FirstBlock: first, Chunked: true}
	pinned, err := e.server.Tiers.Fetch(ctx, req)
	if err != nil {
		return 0, err
	}
	defer pinned.Release()

	for row := range pinned.UsableBlocks {
		if !bytes.Equal(pinned.Page(row, 0), clustertest.Page(ns, hashes[row])) {
			return 0, fmt.Errorf("node %d returned wrong bytes for block %d", e.server.Index, first+row)
		}
	}
	return pinned.UsableBlocks, nil
}

// updateSession opens a request's session, and appends the prompt once it is
// saved. After a failure, the session's next request appends those blocks too.
func (e *engine) updateSession(name string, hashes []paging.BlockHash, saved <-chan struct{}) error {
	ctx, cancel := context.WithTimeout(e.ctx, sessionTimeout)
	defer cancel()

	local, packed := e.server.sessions, paging.PackHashes(hashes)
	open := &kvtierv1.OpenSessionRequest{
		Session:     name,
		Tenant:      tenant,
		NamespaceId: e.server.fleet.NamespaceID[:],
		BlockHashes: packed,
		Ttl:         durationpb.New(sessionTTL),
		Elsewhere:   kvtierv1.Elsewhere_ELSEWHERE_MIGRATE,
		Requester:   dirstate.EnginePrefix + tenant,
	}
	opened, err := local.Open(ctx, open)
	<-saved

	add := &kvtierv1.AppendSessionRequest{Session: name, Tenant: tenant, BlockHashes: packed, Source: e.server.ID[:]}
	if err == nil {
		_, err = local.Append(ctx, add)
	}
	switch {
	case errors.Is(err, paging.ErrMoved), errors.Is(err, paging.ErrFrozen):
		// A plan, or a request at another server, has moved the session.
		time.Sleep(retryDelay)
		return e.appendAtOwner(ctx, add)

	case errors.Is(err, paging.ErrInvalid):
		// The conversation has changed its history, so the session begins anew.
		end := &kvtierv1.CloseSessionRequest{Session: name, Tenant: tenant}
		if _, err := local.CloseSession(ctx, end); err != nil {
			return err
		}
		open.Pin = opened.GetSession().GetPinned()
		open.PinnedUntil = opened.GetSession().GetPinnedUntil()
		if _, err := local.Open(ctx, open); err != nil {
			return err
		}
		_, err = local.Append(ctx, add)
	}
	return err
}

func (e *engine) appendAtOwner(ctx context.Context, req *kvtierv1.AppendSessionRequest) error {
	var record *dirstate.Session
	fullName := tenant + "/" + req.GetSession()
	e.server.Cluster.Directory().Read(func(s *dirstate.State) { record, _ = s.Session(fullName) })

	for _, owner := range e.server.fleet.Nodes {
		if !bytes.Equal(owner.ID[:], record.GetOwner()) {
			continue
		}
		if _, release, isUp := owner.Acquire(); isUp {
			_, err := owner.sessions.Append(ctx, req)
			release()
			return err
		}
	}
	return paging.ErrUnavailable
}

// prefixCache is an engine's own cache. As vLLM does, it evicts the least recently used prompt from its end.
type prefixCache struct {
	capacity int
	order    list.List // of hashes; the front is evicted first
	blocks   map[paging.BlockHash]*list.Element
}

// use caches a prompt, and returns how many of its leading blocks were cached before.
func (c *prefixCache) use(hashes []paging.BlockHash) (hit int) {
	for hit < len(hashes) && c.blocks[hashes[hit]] != nil {
		hit++
	}
	for _, hash := range slices.Backward(hashes) {
		if element := c.blocks[hash]; element != nil {
			c.order.MoveToBack(element)
		} else {
			c.blocks[hash] = c.order.PushBack(hash)
		}
	}
	for c.order.Len() > c.capacity {
		evicted := c.order.Remove(c.order.Front())
		delete(c.blocks, evicted.(paging.BlockHash))
	}
	return hit
}
