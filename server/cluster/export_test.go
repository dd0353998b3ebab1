package cluster

import (
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// Tests that use clustertest must be external, because it imports this package.

const (
	PeerMissTTL           = peerMissTTL
	NamespaceScanInterval = namespaceScanInterval
)

func (n *Node) Claimer() *directory.Claimer { return n.claimer.Load() }

func (n *Node) NodeRecord(id ids.NodeID) (dirstate.Node, bool) { return n.nodeRecord(id) }

func (n *Node) PullSourceCount() int {
	n.pullSources.mu.RLock()
	defer n.pullSources.mu.RUnlock()
	return len(n.pullSources.holders)
}
