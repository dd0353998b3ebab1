package cluster

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/server/placement"
)

func TestHints(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		h, err := newHints()
		if err != nil {
			t.Fatal(err)
		}
		defer h.close()

		k := placement.BlockKey{1}
		other := placement.BlockKey{2}
		a := placement.NodeID{1}
		b := placement.NodeID{2}
		h.recordPeerMiss(k, a)
		h.peerMisses.Wait()
		if !h.hasPeerMiss(k, a) || h.hasPeerMiss(k, b) || h.hasPeerMiss(other, a) {
			t.Error("a peer miss must apply to exactly one block and node")
		}

		time.Sleep(peerMissTTL + time.Second)
		if h.hasPeerMiss(k, a) {
			t.Error("the peer miss did not expire")
		}
		if h.recordLocalMiss(k, time.Now()) {
			t.Error("the first local miss flagged a stale claim")
		}

		h.localMisses.Wait()
		if h.recordLocalMiss(k, time.Now().Add(staleClaimDelay-time.Millisecond)) ||
			!h.recordLocalMiss(k, time.Now().Add(staleClaimDelay)) ||
			h.recordLocalMiss(other, time.Now().Add(staleClaimDelay)) {
			t.Error("a repeated local miss did not flag a stale claim")
		}

		h.close() // late calls must be harmless
		h.recordPeerMiss(k, a)
		if h.hasPeerMiss(k, a) || h.recordLocalMiss(k, time.Now()) {
			t.Error("got a hint after close")
		}
	})
}
