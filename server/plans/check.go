package plans

import (
	"context"
	"encoding/binary"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// Claims are hints, and tell no tiers. A drain ends by what the nodes themselves say that
// they have: on disk, where this node has it there and they have one.

const (
	askStep    = 65536            // blocks that are asked about together
	keptWithin = 10 * time.Second // for other nodes to write something of what they are asked for to disk
	roomFill   = 0.95             // of a tier's budget is filled, as planners do
)

// blockSet is blocks by the begin of their claim keys: there may be many millions.
type blockSet struct {
	keys   []uint64
	sorted bool
}

func (s *blockSet) key(id *paging.BlockID) uint64 {
	k := cluster.ClaimKey(id.Namespace, id.Hash)
	return binary.LittleEndian.Uint64(k[:])
}

func (s *blockSet) add(blocks []tier.HeldBlock) {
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

// check asks the other nodes for all that this one holds, and waits while their disks take
// it. left is what they have not of the blocks that were here when seen was made; fresh is
// how many came since that nobody else has.
func (e *evacuation) check(ctx context.Context, seen *blockSet) (left []soleBlock, fresh int) {
	h, cold := e.r.holdings(), e.coldBefore()
	var waits, gone []tier.HeldBlock
	step := make([]tier.HeldBlock, 0, askStep)
	flush := func() {
		w, g := h.ask(ctx, step)
		waits, gone, step = append(waits, w...), append(gone, g...), step[:0]
	}
	e.r.tier.HeldBlocks(func(b tier.HeldBlock) {
		if int64(b.Used) >= cold {
			if step = append(step, b); len(step) == askStep {
				flush()
			}
		}
	})
	flush()
	every := claimedEvery
	for until := time.Now().Add(keptWithin); len(waits) > 0 && time.Now().Before(until) && pause(ctx, every); {
		began := time.Now()
		h = e.r.holdings()
		still, lost := h.ask(ctx, waits)
		if len(still) < len(waits) {
			until = time.Now().Add(keptWithin)
		}
		waits, gone = still, append(gone, lost...)
		every = max(claimedEvery, 4*time.Since(began)) // there may be many
	}
	e.doubtDisks(h, waits)
	for _, b := range append(gone, waits...) {
		if ns := h.spaces[b.ID.Namespace]; ns == nil || !seen.has(&b.ID) {
			fresh++
		} else {
			left = append(left, soleOf(ns, &b, b.Parts))
		}
	}
	return left, fresh
}

// ask has those who claim some blocks tell what they have of them, and write to disk what
// is there on disk. waits are parts that somebody claims and has not, or not there yet;
// gone are those that nobody claims.
func (h *holdings) ask(ctx context.Context, blocks []tier.HeldBlock) (waits, gone []tier.HeldBlock) {
	claims := map[placement.NodeID][]int{}
	claimed, open := make([]paging.PartSet, len(blocks)), make([]paging.PartSet, len(blocks))
	for first := 0; first < len(blocks); first += soleStep {
		h.r.directory().Read(func(s *directory.State) {
			var holders []directory.Holder
			for i := first; i < min(first+soleStep, len(blocks)); i++ {
				b := &blocks[i]
				open[i] = b.Parts
				holders = s.Locate(cluster.ClaimKey(b.ID.Namespace, b.ID.Hash), holders[:0])
				for _, x := range holders {
					if h.holds[x.Node] && x.Parts&b.Parts != 0 {
						claimed[i] |= x.Parts
						claims[x.Node] = append(claims[x.Node], i)
					}
				}
			}
		})
	}
	for node, rows := range claims {
		h.askNode(ctx, node, blocks, rows, open)
	}
	for i := range blocks {
		if b := blocks[i]; open[i] != 0 {
			b.Parts = open[i]
			if open[i]&claimed[i] != 0 {
				waits = append(waits, b)
			} else {
				gone = append(gone, b)
			}
		}
	}
	return waits, gone
}

// askNode takes off open what a node has of some rows of blocks. One that does not answer
// holds nothing from then on.
func (h *holdings) askNode(ctx context.Context, node placement.NodeID, blocks []tier.HeldBlock, rows []int, open []paging.PartSet) {
	type kind struct {
		ns   paging.NamespaceID
		disk bool
	}
	kinds := map[kind][]int{}
	for _, i := range rows {
		if open[i] != 0 { // else another node has it
			k := kind{blocks[i].ID.Namespace, blocks[i].Disk != 0}
			kinds[k] = append(kinds[k], i)
		}
	}
	for k, rows := range kinds {
		ns := h.spaces[k.ns]
		if ns == nil {
			continue // came this moment
		}
		some, lacks := make([]cluster.Block, len(rows)), make([]paging.PartSet, len(rows))
		for j, i := range rows {
			some[j] = cluster.Block{Hash: blocks[i].ID.Hash, Parts: open[i], Position: blocks[i].Position}
		}
		within, cancel := context.WithTimeout(ctx, askWithin)
		ask := h.r.cluster.MissingParts
		if k.disk {
			ask = h.r.cluster.UnflushedParts
		}
		if ask(within, node, ns, some, lacks) == nil {
			for j, i := range rows {
				open[i] = lacks[j]
			}
		} else {
			delete(h.holds, node) // it is asked again, or counts as having nothing
		}
		cancel()
	}
}

// doubtDisks notes whose disks do not take blocks that they have, of the nodes that answer.
func (e *evacuation) doubtDisks(h *holdings, blocks []tier.HeldBlock) {
	h.r.directory().Read(func(s *directory.State) {
		for i := range blocks[:min(len(blocks), soleStep)] {
			for _, x := range s.Locate(cluster.ClaimKey(blocks[i].ID.Namespace, blocks[i].ID.Hash), nil) {
				if h.holds[x.Node] {
					e.noDisk[x.Node] = true
				}
			}
		}
	})
}

// rooms asks the other nodes how much they can take: all but what their sessions have and
// what only they have that was used since the drain began, which is what it brought them
// before. A node that does not tell is not in it.
func (e *evacuation) rooms(ctx context.Context, h *holdings) map[placement.NodeID]int64 {
	since := e.hotFor()
	var mu sync.Mutex
	var asked sync.WaitGroup
	rooms := map[placement.NodeID]int64{}
	for id := range h.up {
		asked.Go(func() { // owner: this call; exits within usageWithin; bound: the nodes of a cluster
			if usage, err := e.r.usageAt(ctx, id, &kvtierv1.GetNodeUsageRequest{HotWithinMs: uint64(since.Milliseconds())}); err == nil {
				mu.Lock()
				defer mu.Unlock()
				rooms[id] = roomOf(usage)
			}
		})
	}
	asked.Wait()
	return rooms
}

// roomOf is the room of the tier that blocks stay in: the disk, where there is one.
func roomOf(a *kvtierv1.GetNodeUsageResponse) (room int64) {
	for _, use := range a.GetTiers() { // in order, RAM before NVMe
		if use.GetBudgetBytes() > 0 && use.GetTier() != kvtierv1.Tier_TIER_HBM {
			room = int64(roomFill*float64(use.GetBudgetBytes())) - int64(min(use.GetSessionBytes()+a.GetSoleHotBytes(), math.MaxInt64))
		}
	}
	return max(0, room)
}
