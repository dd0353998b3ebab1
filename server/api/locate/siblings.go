package locate

import (
	"context"
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// Siblings returns the namespaces of other tensor-parallel sizes whose pages serve the engines of ns.
func (l *Locator) Siblings(ns *paging.Namespace) []*paging.Namespace {
	if ns.Layout.ReshardFormat == "" {
		return nil
	}

	candidates := l.Hierarchy.Namespaces()
	if l.Cluster.Node() != nil {
		candidates = append(candidates, l.Cluster.Node().Siblings(ns)...)
	}
	return ns.Siblings(candidates)
}

// AddResharded adds to holdings, which describe hashes in ns, the blocks that a node has completely
// in sibling. They count as having all parts of ns. With claimsOnly, it trusts the directory.
func (l *Locator) AddResharded(
	ctx context.Context,
	holdings []*NodeBlocks,
	ns, sibling *paging.Namespace,
	hashes []paging.BlockHash,
	claimsOnly bool,
) []*NodeBlocks {
	all, siblingParts := ns.Layout.AllParts(), sibling.Layout.AllParts()
	for _, found := range l.findHoldings(ctx, sibling.ID(), hashes, claimsOnly) {
		k := slices.IndexFunc(holdings, func(h *NodeBlocks) bool { return h.Node.ID == found.Node.ID })
		if k < 0 {
			k = len(holdings)
			holdings = append(holdings,
				&NodeBlocks{Node: found.Node, Parts: make([]paging.PartSet, len(hashes)), Tiers: found.Tiers})
		}

		h := holdings[k]
		for i := range hashes {
			if !found.Parts[i].Contains(siblingParts) || h.Parts[i].Contains(all) {
				continue
			}
			h.Parts[i] = all
			if h.Tiers != nil {
				h.Tiers[i] = found.Tiers[i]
			}
		}
	}
	return holdings
}
