package cluster

import (
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// Tests that use clustertest must be external, because it imports this package.

const (
	NamespaceScanInterval = namespaceScanInterval
)

func (n *Node) Claimer() *directory.Claimer { return n.claimer.Load() }

func (n *Node) NodeRecord(id ids.NodeID) (dirstate.Node, bool) { return n.nodeRecord(id) }

func (n *Node) PullSourceCount() int {
	n.pullSources.mu.RLock()
	defer n.pullSources.mu.RUnlock()
	return len(n.pullSources.holders)
}

// Scans returns how often the tiers were scanned for claims.
func (n *Node) Scans() uint32 {
	n.claims.mu.Lock()
	defer n.claims.mu.Unlock()
	return n.claims.scans
}

// Rescan scans the tiers for claims at once.
func (n *Node) Rescan() { n.claims.rescan() }

// LoseChanges makes the node forget blocks, as if the change feed had overflowed instead of reporting them.
func (n *Node) LoseChanges(keys ...ids.BlockKey) {
	n.claims.eachKey(slices.Values(keys), func(k ids.BlockKey) { n.claims.putScannedLocked(runs.Block{Key: k}) })
	n.claims.lost.Store(true)
}

// WrapPeerService restarts the node's RPC server, with a wrapper around its handlers.
func (n *Node) WrapPeerService(wrap func(kvtierv1.PeerServiceServer) kvtierv1.PeerServiceServer) {
	n.rpcServer.Close()
	n.rpcServer = peer.Serve(n.mux, wrap(peerService{PeerServiceServer: n.cfg.PeerService, node: n}))
}
