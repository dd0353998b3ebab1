package cluster

import (
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// forecastTimeout limits how long an engine's decision waits for a peer.
const forecastTimeout = 100 * time.Millisecond

// Forecast implements tier.Peers.
func (n *Node) Forecast(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	due time.Time,
) tier.PeerForecast {
	// The transport spreads a hit over its holders, so give each block to the one with the fewest so far.
	holderOf := make([]ids.NodeID, len(hashes))
	assigned := map[ids.NodeID][]paging.BlockHash{}
	isOnlyHolder := map[ids.NodeID]bool{}
	reachability := reachabilityCache{n: n}
	n.visitHolders(ClaimKeys(ns, hashes), func(i int, k ids.BlockKey, holders []dirstate.Holder) {
		candidates := 0
		for _, h := range holders {
			state := reachability.stateOf(h.Node)
			if !state.reachable || state.degraded || n.hints.hasPeerMiss(k, h.Node) {
				continue
			}
			if candidates == 0 || len(assigned[h.Node]) < len(assigned[holderOf[i]]) {
				holderOf[i] = h.Node
			}
			candidates++
		}

		if candidates > 0 {
			assigned[holderOf[i]] = append(assigned[holderOf[i]], hashes[i])
		}
		if candidates == 1 {
			isOnlyHolder[holderOf[i]] = true
		}
	})

	ctx, cancel := context.WithTimeout(ctx, forecastTimeout)
	defer cancel()

	forecast := tier.PeerForecast{Holders: make([]tier.PeerID, len(hashes)), Waits: map[tier.PeerID]time.Duration{}}
	for i, peer := range holderOf {
		forecast.Holders[i] = tier.PeerID(peer)
	}

	// Pages that wait at one holder move to another, so only a peer without an alternative can delay the load.
	var mu sync.Mutex
	var calls sync.WaitGroup
	for peer := range isOnlyHolder {
		calls.Go(func() {
			wait := n.askForWait(ctx, peer, ns, assigned[peer], due)
			mu.Lock()
			defer mu.Unlock()
			forecast.Waits[tier.PeerID(peer)] = wait
		})
	}
	calls.Wait()
	return forecast
}

// askForWait returns a peer's forecast for its disks. It is 0 if the peer does not answer.
func (n *Node) askForWait(
	ctx context.Context,
	peer ids.NodeID,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	due time.Time,
) time.Duration {
	resp, err := n.Peer(peer).GetHeldBlocks(ctx, &kvtierv1.GetHeldBlocksRequest{
		NamespaceId: ns[:],
		BlockHashes: paging.PackHashes(hashes[:min(len(hashes), MaxCallBlocks)]),
		LoadDueIn:   durationpb.New(time.Until(due)),
	})
	if err != nil {
		return 0
	}
	return resp.GetLoadWait().AsDuration()
}
