package tier_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// This file adds borrowing and a failing peer to the model of model_test.go.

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
	hashes, _ := m.randomRange()
	var err error
	switch m.rng.IntN(7) {
	case 0:
		m.peerFailsEvery.Store([]int64{0, 0, 1, 7}[m.rng.IntN(4)])
		m.peer.fromStore.Store(m.rng.IntN(5) == 0)
	case 1, 2:
		_, err = m.Retain(m.nsID, hashes, paging.Retention{Priority: 1, TTL: time.Minute}, tier.RetainRaise)
	case 3:
		m.offerToPeers()
	case 4:
		m.readAsPeer(hashes)
	default:
		m.randomFetch()
	}
	if err != nil {
		m.t.Fatal(err)
	}
}

// checkPeerWorkEnds checks that all refetches end, whether or not the peer recovers.
func (m *modelTest) checkPeerWorkEnds() {
	for minutes := 0; m.RefetchBacklog() > 0; minutes++ {
		if minutes == 600 {
			m.t.Fatalf("a refetch backlog of %d is left", m.RefetchBacklog())
		}
		time.Sleep(time.Minute)
		m.Tick()
	}
}
