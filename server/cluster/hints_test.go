package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// Peer misses apply to one block and node and then expire. Local misses flag a stale claim only
// when they repeat after staleClaimDelay. A claim is a directory record that a node stores a block.
func TestHints(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		h, err := newHints()
		if err != nil {
			t.Fatal(err)
		}
		defer h.close()

		block := ids.BlockKey{1}
		otherBlock := ids.BlockKey{2}
		node := ids.NodeID{1}
		otherNode := ids.NodeID{2}
		h.recordPeerMiss(block, node)
		h.peerMisses.Wait()
		if !h.hasPeerMiss(block, node) || h.hasPeerMiss(block, otherNode) || h.hasPeerMiss(otherBlock, node) {
			t.Error("a peer miss must apply to exactly one block and node")
		}

		time.Sleep(peerMissTTL + time.Second)
		if h.hasPeerMiss(block, node) {
			t.Error("the peer miss did not expire")
		}
		if h.recordLocalMiss(block, time.Now()) {
			t.Error("the first local miss flagged a stale claim")
		}

		h.localMisses.Wait()
		if h.recordLocalMiss(block, time.Now().Add(staleClaimDelay-time.Millisecond)) ||
			!h.recordLocalMiss(block, time.Now().Add(staleClaimDelay)) ||
			h.recordLocalMiss(otherBlock, time.Now().Add(staleClaimDelay)) {
			t.Error("a local miss must flag a stale claim only for the same block and only after staleClaimDelay")
		}

		h.close() // late calls must be harmless
		h.recordPeerMiss(block, node)
		if h.hasPeerMiss(block, node) || h.recordLocalMiss(block, time.Now()) {
			t.Error("got a hint after close")
		}
	})
}
