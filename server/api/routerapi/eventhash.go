package routerapi

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/changefeed"
	"github.com/kvtier/kvtier/tier"
)

// eventHashIndex maps event hashes to this node's block hashes. An event hash is the 64-bit value,
// derived from the block hash, by which an engine names a block in the KV events that routers
// subscribe to. /query_by_hash needs the reverse mapping.
//
// Most nodes never get such a query, so the index is built by a scan on first use and dropped when
// idle. In between, the change feed keeps it current. A stale entry for a removed block is
// harmless: the mapping is still correct, and the query then checks whether any node holds the
// block.
type eventHashIndex struct {
	hier       *tier.Hierarchy
	feed       *changefeed.Feed
	closed     chan struct{}
	rebuild    chan struct{} // signals that the feed lost changes
	maintainer sync.WaitGroup

	mu       sync.Mutex
	blocks   eventHashTable
	previous eventHashTable // the old table; answers queries while a scan refills blocks
	built    chan struct{}  // closed after the first scan; nil while the index is not in use
	lastUsed time.Time
}

// eventHashTable maps a namespace and an event hash to a block hash.
type eventHashTable map[paging.NamespaceID]map[uint64]paging.BlockHash

const (
	indexIdleTimeout = 10 * time.Minute
	buildTimeout     = 250 * time.Millisecond // after this, a query uses the incomplete index
	scanBatch        = 1024                   // blocks added per lock hold
)

func newEventHashIndex(hier *tier.Hierarchy, feed *changefeed.Feed) *eventHashIndex {
	return &eventHashIndex{
		hier:    hier,
		feed:    feed,
		closed:  make(chan struct{}),
		rebuild: make(chan struct{}, 1),
	}
}

// close stops maintaining the index.
func (x *eventHashIndex) close() {
	close(x.closed)
	x.maintainer.Wait()
}

// maintain builds the index and keeps it current until it is idle or closed.
func (x *eventHashIndex) maintain(built chan struct{}) {
	// Subscribe before scanning, so that no change between the two is lost.
	unsubscribe := x.feed.Subscribe(x.apply)
	defer unsubscribe()

	x.scan()
	close(built)

	for !x.dropIfIdle() {
		select {
		case <-x.closed:
			return
		case <-x.rebuild:
			x.scan()
		case <-time.After(indexIdleTimeout):
		}
	}
}

// dropIfIdle frees the index if it has not been used for indexIdleTimeout, and reports whether it
// did.
func (x *eventHashIndex) dropIfIdle() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	if time.Since(x.lastUsed) < indexIdleTimeout {
		return false
	}
	x.blocks = nil
	x.built = nil
	return true
}

// scan builds a new table from all blocks on this node.
func (x *eventHashIndex) scan() {
	x.mu.Lock()
	x.previous = x.blocks
	x.blocks = eventHashTable{}
	x.mu.Unlock()

	batch := make([]tier.BlockState, 0, scanBatch)
	x.hier.ScanBlocks(func(b tier.BlockState) {
		batch = append(batch, b)
		if len(batch) == scanBatch {
			x.apply(batch, false /* missed */)
			batch = batch[:0]
		}
	})
	x.apply(batch, false /* missed */)

	x.mu.Lock()
	x.previous = nil
	x.mu.Unlock()
}

// apply is the changefeed.Handler. It updates the index, and schedules a new scan if the feed
// missed changes.
func (x *eventHashIndex) apply(changes []tier.BlockState, missed bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.blocks == nil {
		return // the next scan sees these changes
	}

	if missed {
		select {
		case x.rebuild <- struct{}{}:
		default:
		}
	}

	// Look each namespace up only once per batch.
	namespaces := map[paging.NamespaceID]*paging.Namespace{}
	for i := range changes {
		id := changes[i].ID.Namespace
		ns, ok := namespaces[id]
		if !ok {
			if ns, ok = x.hier.Namespace(id); !ok {
				delete(x.blocks, id) // the namespace has expired
				continue
			}
			namespaces[id] = ns
		}
		x.blocks.update(&ns.Layout, &changes[i])
	}
}

// update adds a stored block, or removes one that this node no longer holds.
func (t eventHashTable) update(l *paging.Layout, b *tier.BlockState) {
	hash, ok := eventHash(l, &b.ID.Hash)
	if !ok {
		return
	}

	switch blocks := t[b.ID.Namespace]; {
	case b.Parts.IsEmpty():
		delete(blocks, hash)
		if len(blocks) == 0 {
			delete(t, b.ID.Namespace)
		}
	case blocks == nil:
		t[b.ID.Namespace] = map[uint64]paging.BlockHash{hash: b.ID.Hash}
	default:
		blocks[hash] = b.ID.Hash
	}
}

// eventHash derives a block's event hash. It returns false if the layout's algorithm does not allow
// that.
func eventHash(l *paging.Layout, block *paging.BlockHash) (uint64, bool) {
	switch algorithm, _ := l.SplitHashAlgorithm(); algorithm {
	case paging.HashVLLMSHA256:
		return paging.VLLMEventHash(block[:]), true
	case paging.HashSGLang:
		return uint64(paging.SGLangEventHash(*block)), true
	}
	return 0, false
}

// lookup returns the block hash for each event hash, or the zero hash if it is unknown. If the
// index is not in use, it starts building it and waits up to buildTimeout.
func (x *eventHashIndex) lookup(id paging.NamespaceID, hashes []uint64) []paging.BlockHash {
	x.mu.Lock()
	x.lastUsed = time.Now()
	built := x.built
	if built == nil {
		built = make(chan struct{})
		x.built = built
		x.maintainer.Go(func() { x.maintain(built) })
	}
	x.mu.Unlock()

	// Wait for the first scan only briefly. An incomplete index merely shortens the reported prefix.
	select {
	case <-built:
	case <-time.After(buildTimeout):
	}

	x.mu.Lock()
	defer x.mu.Unlock()

	// During a rebuild, the previous table answers for the blocks that have not been scanned yet.
	current, previous := x.blocks[id], x.previous[id]
	blocks := make([]paging.BlockHash, len(hashes))
	for i, h := range hashes {
		blocks[i] = cmp.Or(current[h], previous[h])
	}
	return blocks
}

// maxHashesPerPeerCall keeps a peer's response within the message size limit.
const maxHashesPerPeerCall = 16384

// ResolveEventHashes serves a peer's request to translate event hashes to block hashes.
func (api *API) ResolveEventHashes(
	req *kvtierv1.ResolveEventHashesRequest,
) (*kvtierv1.ResolveEventHashesResponse, error) {
	if len(req.GetNamespaceId()) != len(paging.NamespaceID{}) || len(req.GetEventHashes()) > maxHashesPerPeerCall {
		return nil, invalid("malformed namespace ID or too many event hashes")
	}
	id := paging.NamespaceID(req.GetNamespaceId())
	if _, ok := api.eventHashes.hier.Namespace(id); !ok {
		return nil, paging.ErrUnknownNamespace
	}
	hashes := api.eventHashes.lookup(id, req.GetEventHashes())
	return &kvtierv1.ResolveEventHashesResponse{BlockHashes: paging.PackHashes(hashes)}, nil
}

// resolveChain translates event hashes to block hashes using all nodes. The result ends before the
// first hash that no node knows.
func (api *API) resolveChain(ctx context.Context, ns *paging.Namespace, hashes []uint64) []paging.BlockHash {
	// Siblings have the same block hashes, and each may store a part of the chain.
	blocks := make([]paging.BlockHash, len(hashes))
	for _, member := range append([]*paging.Namespace{ns}, api.locator.Siblings(ns)...) {
		id := member.ID()
		for i, block := range api.eventHashes.lookup(id, hashes) {
			blocks[i] = cmp.Or(blocks[i], block)
		}
		api.resolveOnPeers(ctx, id, hashes, blocks)
	}

	for i, block := range blocks {
		if block == (paging.BlockHash{}) {
			return blocks[:i]
		}
	}
	return blocks
}

// resolveOnPeers asks all peers to translate hashes, and fills in the entries of blocks that are
// still zero.
func (api *API) resolveOnPeers(ctx context.Context, id paging.NamespaceID, hashes []uint64, blocks []paging.BlockHash) {
	var mu sync.Mutex
	api.locator.QueryPeers(ctx, func(ctx context.Context, _ ids.NodeID, peer kvtierv1.PeerServiceClient) {
		for first := 0; first < len(hashes); first += maxHashesPerPeerCall {
			batch := hashes[first:min(first+maxHashesPerPeerCall, len(hashes))]
			resp, err := peer.ResolveEventHashes(ctx,
				&kvtierv1.ResolveEventHashesRequest{NamespaceId: id[:], EventHashes: batch})
			b := resp.GetBlockHashes()
			if err != nil || len(b) != len(batch)*len(paging.BlockHash{}) {
				return
			}

			mu.Lock()
			for i := range batch {
				if block := &blocks[first+i]; *block == (paging.BlockHash{}) {
					copy(block[:], b[i*len(block):])
				}
			}
			mu.Unlock()
		}
	})
}
