package server

import (
	"context"
	"fmt"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

// packIndexDivisor is the fraction of index-memory that the index of the object store may add.
const packIndexDivisor = 4

// openObjectStore prepares the object store, if there is one. It makes no request.
func (t *tierSet) openObjectStore() error {
	c := &t.cfg
	if c.ObjectStore == "" {
		return nil
	}
	open := t.opts.Drivers.Bucket
	if open == nil {
		open = bucket.Open
	}
	b, err := open(c.ObjectStore)
	if err != nil {
		return fmt.Errorf("object-store: %w", err)
	}

	t.store = objectstore.New(objectstore.Config{
		Bucket:       b,
		URL:          c.ObjectStore,
		BudgetBytes:  int64(c.ObjectStoreBytes),
		Epoch:        c.ObjectStoreEpoch,
		Bandwidth:    int64(c.ObjectStoreBandwidth),
		Requests:     c.ObjectStoreRequests,
		MaxPacks:     int(c.IndexBytes / packIndexDivisor / objectstore.PackIndexBytes),
		PollInterval: c.ObjectStorePoll,
		StallTimeout: c.PeerTimeout,
		Logger:       t.opts.Logger,
	})
	return nil
}

// startObjectStore connects the object store, if there is one, to the rest of the node.
func (s *Server) startObjectStore() {
	if s.tiers.store == nil {
		return
	}

	s.tiers.store.Connect(objectstore.Node{
		ID:          s.identity.Node,
		Hierarchy:   s.tiers.hier,
		Cluster:     s.member.ref,
		Purges:      s.purges.List,
		AdoptPurges: s.purges.Adopt,
		Changed:     s.tiers.presence.PacksChanged,
	})
	s.workers.Go(func() { s.tiers.store.Run(s.ctx) })
}

// remoteSources implements tier.Peers for a node with an object store. Peers are faster, so the store
// serves only the pages that they lack or fail to deliver.
type remoteSources struct {
	*deferredPeers
	store *objectstore.Store
}

// Locate implements tier.Peers.
func (r remoteSources) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet) {
	r.deferredPeers.Locate(ns, hashes, parts)
	r.store.Locate(ns, hashes, parts)
}

// FetchRemote implements tier.Peers.
func (r remoteSources) FetchRemote(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) {
	// A block's pages are adjacent, so look each block up once.
	var hashes []paging.BlockHash
	blockOf := make([]int, len(pages))
	for i := range pages {
		if i == 0 || pages[i].Hash != pages[i-1].Hash {
			hashes = append(hashes, pages[i].Hash)
		}
		blockOf[i] = len(hashes) - 1
	}
	onPeers, inStore := make([]paging.PartSet, len(hashes)), make([]paging.PartSet, len(hashes))
	r.deferredPeers.Locate(ns, hashes, onPeers)
	r.store.Locate(ns, hashes, inStore)

	var fromPeers, fromStore, failed selectedPages
	for i, page := range pages {
		if inStore[blockOf[i]].Minus(onPeers[blockOf[i]]).Has(page.Part) {
			fromStore.add(i, page)
		} else {
			fromPeers.add(i, page)
		}
	}

	var loads sync.WaitGroup
	defer loads.Wait()
	loads.Go(func() { fromStore.fetch(ctx, r.store.FetchRemote, ns, done) })

	var mu sync.Mutex
	fromPeers.fetch(ctx, r.deferredPeers.FetchRemote, ns, func(i int, sum uint64, err error) {
		if err == nil || !inStore[blockOf[i]].Has(pages[i].Part) {
			done(i, sum, err)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		failed.add(i, pages[i])
	})
	failed.fetch(ctx, r.store.FetchRemote, ns, done)
}

// selectedPages are some pages of a FetchRemote call.
type selectedPages struct {
	pages   []tier.RemotePage
	indexes []int // in the call
}

func (s *selectedPages) add(i int, page tier.RemotePage) {
	s.pages, s.indexes = append(s.pages, page), append(s.indexes, i)
}

// fetch reads the pages from one source, and reports them by their index in the call.
func (s *selectedPages) fetch(
	ctx context.Context,
	source func(context.Context, paging.NamespaceID, []tier.RemotePage, func(int, uint64, error)),
	ns paging.NamespaceID,
	done func(int, uint64, error),
) {
	if len(s.pages) > 0 {
		source(ctx, ns, s.pages, func(i int, sum uint64, err error) { done(s.indexes[i], sum, err) })
	}
}
