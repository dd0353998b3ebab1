package routerapi

import (
	"context"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// eventHashIndex maps the 64-bit hashes in engines' KV events to this node's block hashes, from
// which they are derived.
//
// Most nodes never get such a query, so the index is not maintained on the write path. It is built
// by a scan on first use, rebuilt when stale, and dropped when idle.
type eventHashIndex struct {
	hier    *tier.Hierarchy
	builder sync.WaitGroup

	mu        sync.Mutex
	blocks    map[paging.NamespaceID]map[uint64]paging.BlockHash
	builtAt   time.Time
	buildTime time.Duration
	lastUsed  time.Time
	building  chan struct{} // closed when the running rebuild finishes; nil if none is running
}

const (
	minRebuildInterval = time.Second // blocks stored since the last build are not found
	rebuildDutyCycle   = 20          // rebuilding uses at most 1/20 of one core
	indexIdleTimeout   = time.Minute
	rebuildTimeout     = 250 * time.Millisecond // after this, a query uses the previous index
)

// sweep drops the index if it is idle.
func (x *eventHashIndex) sweep(now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.blocks != nil && now.Sub(x.lastUsed) >= indexIdleTimeout {
		x.blocks = nil
		x.builtAt = time.Time{}
	}
}

// scan builds the mapping from all blocks on this node.
func (x *eventHashIndex) scan() map[paging.NamespaceID]map[uint64]paging.BlockHash {
	type space struct {
		layout *paging.Layout
		blocks map[uint64]paging.BlockHash
	}

	spaces := map[paging.NamespaceID]*space{}
	out := map[paging.NamespaceID]map[uint64]paging.BlockHash{}
	for _, ns := range x.hier.Namespaces() {
		id := ns.ID()
		blocks := map[uint64]paging.BlockHash{}
		spaces[id], out[id] = &space{&ns.Layout, blocks}, blocks
	}

	x.hier.HeldBlocks(func(b tier.HeldBlock) {
		if s := spaces[b.ID.Namespace]; s != nil {
			if h, ok := eventHash(s.layout, &b.ID.Hash); ok {
				s.blocks[h] = b.ID.Hash
			}
		}
	})
	return out
}

// eventHash derives a block's event hash. It returns false if the layout's algorithm does not allow
// that.
func eventHash(l *paging.Layout, block *paging.BlockHash) (uint64, bool) {
	switch l.HashAlgorithm {
	case paging.HashVLLMSHA256:
		return paging.VLLMEventHash(block[:]), true
	case paging.HashSGLang:
		return uint64(paging.SGLangEventHash(*block)), true
	}
	return 0, false
}

// lookup returns the block hash for each event hash, or the zero hash if it is unknown.
func (x *eventHashIndex) lookup(id paging.NamespaceID, hashes []uint64) []paging.BlockHash {
	x.mu.Lock()
	now := time.Now()
	x.lastUsed = now
	if x.building == nil && now.Sub(x.builtAt) >= max(minRebuildInterval, rebuildDutyCycle*x.buildTime) {
		x.building = make(chan struct{})
		x.builder.Go(func() { x.rebuild(x.building, now) })
	}

	building := x.building
	x.mu.Unlock()
	if building != nil {
		timer := time.NewTimer(rebuildTimeout)
		defer timer.Stop()
		select {
		case <-building:
		case <-timer.C:
		}
	}

	x.mu.Lock()
	byEventHash := x.blocks[id] // immutable once built
	x.mu.Unlock()

	blocks := make([]paging.BlockHash, len(hashes))
	for i, h := range hashes {
		blocks[i] = byEventHash[h]
	}
	return blocks
}

func (x *eventHashIndex) rebuild(done chan struct{}, start time.Time) {
	blocks := x.scan()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.blocks = blocks
	x.builtAt = time.Now()
	x.building = nil
	x.buildTime = x.builtAt.Sub(start)
	close(done)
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

// resolveChain translates event hashes using all nodes, up to the first one that no node knows.
func (api *API) resolveChain(ctx context.Context, id paging.NamespaceID, hashes []uint64) []paging.BlockHash {
	blocks := api.eventHashes.lookup(id, hashes)
	api.resolveOnPeers(ctx, id, hashes, blocks)
	for i, block := range blocks {
		if block == (paging.BlockHash{}) {
			return blocks[:i]
		}
	}
	return blocks
}

// resolveOnPeers fills in the zero entries of blocks.
func (api *API) resolveOnPeers(ctx context.Context, id paging.NamespaceID, hashes []uint64, blocks []paging.BlockHash) {
	var mu sync.Mutex
	api.locator.QueryPeers(ctx, func(ctx context.Context, _ placement.NodeID, peer kvtierv1.PeerServiceClient) {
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
