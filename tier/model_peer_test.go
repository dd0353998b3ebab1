package tier_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// This file adds borrowing, mirrors and a failing peer to the model of model_test.go.

// openPeer starts a peer that has all chains but one.
func (m *modelTest) openPeer(t *testing.T, ns *paging.Namespace) {
	m.peer = &fakePeer{testCache: openCache(t, ns, largeBudget, tier.Config{})}
	m.onPeer = map[paging.BlockHash]paging.PartSet{}
	for chain := range chainCount - 1 {
		hashes := promptHashes(chain, chainLen)
		m.peer.putPrefix(hashes)
		for i, hash := range hashes {
			m.onPeer[hash] = ns.Layout.PagesAt(i, ns.Layout.AllParts())
		}
	}

	var reads atomic.Int64
	m.peer.beforeRead = func(context.Context, tier.RemotePage) error {
		if every := m.peerFailsEvery.Load(); every > 0 && reads.Add(1)%every == 0 {
			time.Sleep(time.Millisecond)
			return paging.ErrUnavailable
		}
		return nil
	}
}

// peerStep performs one random operation of a cluster's member.
func (m *modelTest) peerStep() {
	hashes, first := m.randomRange()
	var err error
	switch m.rng.IntN(11) {
	case 0:
		m.peerFailsEvery.Store([]int64{0, 0, 1, 7}[m.rng.IntN(4)])
		m.peer.fromStore.Store(m.rng.IntN(5) == 0)
	case 1, 2:
		err = m.Adopt(m.nsID, hashes, m.rng.IntN(2) == 0)
	case 3, 4:
		err = m.HoldMirrored(m.nsID, hashes, m.rng.IntN(2) == 0)
	case 5:
		err = m.EndMirror(m.nsID, hashes)
	case 6:
		m.offerToPeers()
	case 7:
		m.readAsPeer(hashes)
	case 8:
		m.Gather(m.nsID, first, hashes, m.rng.IntN(2) == 0)
	default:
		m.randomFetch()
	}
	if err != nil {
		m.t.Fatal(err)
	}
}

// checkPeerWorkEnds checks that all refetches and holds end, whether or not the peer recovers.
func (m *modelTest) checkPeerWorkEnds() {
	for minutes := 0; m.RefetchBacklog()+m.HeldBlocks() > 0; minutes++ {
		if minutes == 600 {
			m.t.Fatalf("%d holds and a refetch backlog of %d are left", m.HeldBlocks(), m.RefetchBacklog())
		}
		time.Sleep(time.Minute)
		m.Tick()
	}
}
