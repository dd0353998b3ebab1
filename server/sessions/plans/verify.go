package plans

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions/placement"
	"github.com/kvtier/kvtier/tier"
)

// Claims, the directory's records of which node holds which block, are only hints and do not name
// tiers. A drain therefore finishes only after the other nodes have confirmed directly that they
// hold the blocks. This file implements that check.

const (
	verifyChunkBlocks = 65536            // blocks per round of queries
	flushTimeout      = 10 * time.Second // how long peers may go without flushing a block
)

// blockSet is a compact set of blocks, keyed by 8 bytes of the claim key. It may hold millions.
type blockSet struct {
	keys   []uint64
	sorted bool
}

func (s *blockSet) key(id *paging.BlockID) uint64 {
	k := cluster.ClaimKey(id.Namespace, id.Hash)
	return binary.LittleEndian.Uint64(k[:])
}

func (s *blockSet) add(blocks []tier.BlockState) {
	for i := range blocks {
		s.keys = append(s.keys, s.key(&blocks[i].ID))
	}
	s.sorted = false
}

func (s *blockSet) has(id *paging.BlockID) bool {
	if !s.sorted {
		slices.Sort(s.keys)
		s.sorted = true
	}
	_, found := slices.BinarySearch(s.keys, s.key(id))
	return found
}

// verifyReplicated confirms that peers hold every local block, and waits until they have flushed
// those that are on disk here.
//
// scanned holds the blocks that the preceding copy scan found. remaining lists those of them that
// no peer has confirmed. newlyWritten counts the unconfirmed blocks that were written after the scan.
func (e *evacuation) verifyReplicated(
	ctx context.Context,
	scanned *blockSet,
) (remaining []unreplicatedBlock, newlyWritten int) {
	targets := e.usedTargets()

	// Check the local blocks in chunks, except cold ones that may be dropped. A pending block is
	// claimed by a peer but not yet confirmed. An unclaimed one has no known copy.
	finder := e.r.newReplicaFinder()
	coldCutoff := e.coldBefore()
	var pending, unclaimed []tier.BlockState
	chunk := make([]tier.BlockState, 0, verifyChunkBlocks)
	queryChunk := func() {
		chunkPending, chunkUnclaimed := finder.queryHolders(ctx, chunk, targets)
		pending = append(pending, chunkPending...)
		unclaimed = append(unclaimed, chunkUnclaimed...)
		chunk = chunk[:0]
	}

	e.r.tier.ScanBlocks(func(b tier.BlockState) {
		if int64(b.LastUsed) >= coldCutoff && b.Rank != tier.RankGranted {
			b.Parts = b.Parts.Minus(b.Pageless) // see filterUnreplicated
			chunk = append(chunk, b)
			if len(chunk) == verifyChunkBlocks {
				queryChunk()
			}
		}
	})

	queryChunk()

	// Poll the pending blocks for as long as their number keeps shrinking.
	interval := claimPollInterval
	deadline := time.Now().Add(flushTimeout)
	for len(pending) > 0 && time.Now().Before(deadline) && sleep(ctx, interval) {
		start := time.Now()
		finder = e.r.newReplicaFinder()
		stillPending, lost := finder.queryHolders(ctx, pending, targets)

		// Progress restarts the timeout, so that a slow disk is not mistaken for a failing one.
		if len(stillPending) < len(pending) {
			deadline = time.Now().Add(flushTimeout)
		}
		pending = stillPending
		unclaimed = append(unclaimed, lost...)
		interval = max(claimPollInterval, 4*time.Since(start)) // back off if a poll is expensive
	}

	// A peer that claims a block but still has not confirmed it is presumably unable to flush.
	e.markFailingDisks(finder, pending)

	// A block that the copy scan did not find was written afterwards, so it counts as new and
	// not as a failed copy.
	for _, b := range append(unclaimed, pending...) {
		if ns := finder.namespaces[b.ID.Namespace]; ns == nil || !scanned.has(&b.ID) {
			newlyWritten++
		} else {
			remaining = append(remaining, newUnreplicatedBlock(ns, &b, b.Parts))
		}
	}
	return remaining, newlyWritten
}

// queryHolders asks the nodes that claim the blocks to confirm them, and to flush those that are on
// disk here. It returns the parts that a peer holds but has not flushed yet, and those that none holds.
//
// A directory that has reached its claim limit does not list every copy, so blocks that the drain's
// targets report holding also count as claimed.
func (finder *replicaFinder) queryHolders(
	ctx context.Context,
	blocks []tier.BlockState,
	targets []ids.NodeID,
) (pending, unclaimed []tier.BlockState) {
	// Group the blocks by the nodes that claim them, ignoring nodes whose claims no longer count.
	claims := map[ids.NodeID][]int{}
	unconfirmed := make([]paging.PartSet, len(blocks))
	for i, claimants := range finder.findHolders(blocks) {
		unconfirmed[i] = blocks[i].Parts
		for _, holder := range claimants.Up {
			if finder.trusted[holder.Node] && holder.Parts.Overlaps(blocks[i].Parts) {
				claims[holder.Node] = append(claims[holder.Node], i)
			}
		}
	}

	for node, indexes := range claims {
		finder.queryNode(ctx, node, blocks, indexes, unconfirmed)
	}

	// A claim may list a block that its node lacks, and a target may hold one that is not listed. Ask
	// them all what they hold of the rest.
	claimed := make([]paging.PartSet, len(blocks))
	for i := range blocks {
		claimed[i] = blocks[i].Parts.Minus(unconfirmed[i])
	}
	for _, node := range targets {
		claims[node] = nil
	}
	for node := range claims {
		finder.queryNode(ctx, node, blocks, finder.findUnlisted(ctx, node, blocks, claimed), unconfirmed)
	}

	// A part that a peer holds may still be confirmed after a flush, so it is worth polling.
	for i := range blocks {
		if b := blocks[i]; !unconfirmed[i].IsEmpty() {
			b.Parts = unconfirmed[i]
			if unconfirmed[i].Overlaps(claimed[i]) {
				pending = append(pending, b)
			} else {
				unclaimed = append(unclaimed, b)
			}
		}
	}
	return pending, unclaimed
}

// findUnlisted asks a node about the blocks that are not fully claimed. It adds the parts that the
// node holds to claimed, and returns the indexes of those blocks.
func (finder *replicaFinder) findUnlisted(
	ctx context.Context,
	node ids.NodeID,
	blocks []tier.BlockState,
	claimed []paging.PartSet,
) (found []int) {
	if !finder.trusted[node] {
		return nil
	}

	// One query covers one namespace, so group the blocks by it.
	indexes := map[paging.NamespaceID][]int{}
	hashes := map[paging.NamespaceID][]paging.BlockHash{}
	for i := range blocks {
		if id := blocks[i].ID; !claimed[i].Contains(blocks[i].Parts) {
			indexes[id.Namespace] = append(indexes[id.Namespace], i)
			hashes[id.Namespace] = append(hashes[id.Namespace], id.Hash)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	for ns := range indexes {
		held, _, err := finder.r.cluster.QueryStoredParts(ctx, node, ns, hashes[ns])
		if err != nil {
			continue // the blocks stay unconfirmed
		}
		for j, i := range indexes[ns] {
			if held[j].Overlaps(blocks[i].Parts.Minus(claimed[i])) {
				claimed[i] = claimed[i].Union(held[j])
				found = append(found, i)
			}
		}
	}
	return found
}

// queryNode removes the parts that a node confirms from unconfirmed. The claims of a node that does
// not respond are ignored from then on.
func (finder *replicaFinder) queryNode(
	ctx context.Context,
	node ids.NodeID,
	blocks []tier.BlockState,
	indexes []int,
	unconfirmed []paging.PartSet,
) {
	type queryKey struct {
		ns   paging.NamespaceID
		disk bool
	}

	// Group the blocks by namespace and by whether they must be flushed, because a query takes one
	// namespace and one flush setting.
	indexesByQuery := map[queryKey][]int{}
	for _, i := range indexes {
		if !unconfirmed[i].IsEmpty() { // skip blocks that another node confirmed
			k := queryKey{blocks[i].ID.Namespace, !blocks[i].Disk.IsEmpty()}
			indexesByQuery[k] = append(indexesByQuery[k], i)
		}
	}

	for k, indexes := range indexesByQuery {
		ns := finder.namespaces[k.ns]
		if ns == nil {
			continue // the namespace was just registered
		}

		batch := make([]cluster.Block, len(indexes))
		missing := make([]paging.PartSet, len(indexes))
		for j, i := range indexes {
			batch[j] = cluster.Block{Hash: blocks[i].ID.Hash, Parts: unconfirmed[i], Position: blocks[i].Position}
		}

		callCtx, cancel := context.WithTimeout(ctx, callTimeout)

		// A block that is on disk here must reach the peer's disk too, or the drain would make it
		// less durable.
		query := finder.r.cluster.MissingParts
		if k.disk {
			query = finder.r.cluster.UnflushedParts
		}
		if query(callCtx, node, ns, batch, missing) == nil {
			for j, i := range indexes {
				unconfirmed[i] = missing[j]
			}
		} else {
			delete(finder.trusted, node)
		}
		cancel()
	}
}

// markFailingDisks stops using nodes as targets if they respond but have not flushed the given
// blocks. It samples only the first lookupChunkBlocks of them.
func (e *evacuation) markFailingDisks(finder *replicaFinder, blocks []tier.BlockState) {
	for _, claimants := range finder.findHolders(blocks[:min(len(blocks), lookupChunkBlocks)]) {
		for _, holder := range claimants.Up {
			if finder.trusted[holder.Node] {
				e.failingDisks[holder.Node] = true
			}
		}
	}
}

// queryCapacity returns how many bytes each responsive peer can accept. Sessions and unreplicated
// hot blocks, including those that this drain has already delivered, must not be displaced.
func (e *evacuation) queryCapacity(ctx context.Context, finder *replicaFinder) map[ids.NodeID]int64 {
	hotAge := e.maxHotAge()
	var mu sync.Mutex
	var calls sync.WaitGroup
	capacities := map[ids.NodeID]int64{}
	for id := range finder.up {
		calls.Go(func() {
			usage, err := e.r.getNodeUsage(ctx, id,
				&kvtierv1.GetNodeUsageRequest{HotWindowMs: uint64(hotAge.Milliseconds())})
			if err == nil {
				var node placement.NodeUsage
				decodeUsage(&node, usage)
				mu.Lock()
				defer mu.Unlock()
				capacities[id] = node.RoomForCopies()
			}
		})
	}
	calls.Wait()
	return capacities
}
