package cluster

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// A node sends a tenant's pages only to peers whose tier.Limits for that tenant are at least as strict as its own.

// refusalReportTime is how long the status shows a refusal, unless the peer's settings are seen to be fixed.
const refusalReportTime = 5 * time.Minute

// laxPeer is a key of Node.laxPeers.
type laxPeer struct {
	node   ids.NodeID
	tenant string
}

// refusalSince returns paging.ErrRefused if a peer was refused a tenant's pages at the given time or later.
func (n *Node) refusalSince(p laxPeer, since time.Time) error {
	if at, ok := n.laxPeers.Load(p); !ok || at.(time.Time).Before(since) {
		return nil
	}
	reason := fmt.Sprintf(
		"peer %s gets no pages of tenant %q, because its max-age or ram-only setting is less strict; "+
			"use the same on all nodes",
		n.Directory().NodeName(p.node),
		p.tenant,
	)
	return refusalError(reason)
}

// LaxPeers describes the peers that were recently refused pages, one line each.
func (n *Node) LaxPeers() (problems []string) {
	for p := range n.laxPeers.Range {
		if err := n.refusalSince(p.(laxPeer), time.Now().Add(-refusalReportTime)); err != nil {
			problems = append(problems, err.Error())
		} else {
			n.laxPeers.Delete(p)
		}
	}
	return problems
}
