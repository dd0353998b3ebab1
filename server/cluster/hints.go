package cluster

import (
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/dgraph-io/ristretto/v2"

	"github.com/kvtier/kvtier/internal/ids"
)

// This file remembers misses that suggest a wrong claim. A claim is a directory record that a node
// stores a block.

const (
	peerMissTTL     = 2 * time.Second  // how long to skip a peer that lacked a block
	localMissTTL    = 10 * time.Second // how long to remember a request for a block that is not here
	staleClaimDelay = 2 * time.Second  // longer than a claim's release takes to propagate
	maxHints        = 1 << 16
)

// hints caches recent misses in both directions. A peer miss means that a peer lacked a block that
// it claims; fetches then skip that peer for the block. A local miss means that a peer requested a
// block that this node lacks, which suggests a stale claim if it repeats.
//
// Ristretto may drop or delay writes, which is harmless: a lost hint costs one extra request.
type hints struct {
	mu          sync.RWMutex // Ristretto panics if used during Close
	closed      bool
	peerMisses  *ristretto.Cache[uint64, struct{}]  // by block and node
	localMisses *ristretto.Cache[uint64, time.Time] // by block: time of the first request that missed
}

func newHints() (*hints, error) {
	peerMisses, err := ristretto.NewCache(&ristretto.Config[uint64, struct{}]{
		NumCounters:        10 * maxHints,
		MaxCost:            maxHints,
		BufferItems:        64,
		IgnoreInternalCost: true,
	})
	if err != nil {
		return nil, fmt.Errorf("hints: %w", err)
	}

	localMisses, err := ristretto.NewCache(&ristretto.Config[uint64, time.Time]{
		NumCounters:        10 * maxHints,
		MaxCost:            maxHints,
		BufferItems:        64,
		IgnoreInternalCost: true,
	})
	if err != nil {
		peerMisses.Close()
		return nil, fmt.Errorf("hints: %w", err)
	}
	return &hints{peerMisses: peerMisses, localMisses: localMisses}, nil
}

// close releases the caches. Afterwards the other methods record and find nothing.
func (h *hints) close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		return
	}
	h.closed = true
	h.peerMisses.Close()
	h.localMisses.Close()
}

// hintKey combines a block and a node into a key of peerMisses. The multiplier (2^64 divided by the
// golden ratio) spreads the bits of the node ID.
func hintKey(k ids.BlockKey, node ids.NodeID) uint64 {
	return binary.LittleEndian.Uint64(k[:]) ^ binary.LittleEndian.Uint64(node[:])*0x9e3779b97f4a7c15
}

// recordPeerMiss remembers that a node did not have a block.
func (h *hints) recordPeerMiss(k ids.BlockKey, node ids.NodeID) {
	h.mu.RLock()
	defer h.mu.RUnlock()
	if h.closed {
		return
	}
	h.peerMisses.SetWithTTL(hintKey(k, node), struct{}{}, 1, peerMissTTL)
}

// hasPeerMiss reports whether a node recently lacked a block.
func (h *hints) hasPeerMiss(k ids.BlockKey, node ids.NodeID) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()
	if h.closed {
		return false
	}
	_, found := h.peerMisses.Get(hintKey(k, node))
	return found
}

// recordLocalMiss remembers that a peer requested a block that is not here. It reports whether such
// requests have gone on long enough to suggest a stale claim.
func (h *hints) recordLocalMiss(k ids.BlockKey, now time.Time) bool {
	h.mu.RLock()
	defer h.mu.RUnlock()

	if h.closed {
		return false
	}

	key := binary.LittleEndian.Uint64(k[:])

	// The first miss only starts the clock, because the claim's release may still be on its way.
	since, ok := h.localMisses.Get(key)
	if !ok {
		h.localMisses.SetWithTTL(key, now, 1, localMissTTL)
		return false
	}
	return now.Sub(since) >= staleClaimDelay
}
