package cluster

import (
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// Tests that use clustertest must be external, because it imports this package.

const (
	PeerMissTTL           = peerMissTTL
	NamespaceScanInterval = namespaceScanInterval
)

func (n *Node) Claimer() *directory.Claimer { return n.claimer.Load() }

func (n *Node) NodeRecord(id placement.NodeID) (dirstate.Node, bool) { return n.nodeRecord(id) }

func (n *Node) PullSourceCount() int {
	n.pullSources.mu.RLock()
	defer n.pullSources.mu.RUnlock()
	return len(n.pullSources.holders)
}
