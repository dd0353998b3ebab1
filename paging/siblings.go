package paging

import "slices"

// Each tensor-parallel size has its own namespace, with one part per rank. If the layout has a
// ReshardFormat, an engine can assemble its pages from those of another size. Such namespaces are
// siblings, and together they form a family. The blocks of one chain may be spread over a family.

// MaxSiblings limits how many of a namespace's siblings are consulted.
const MaxSiblings = 8

// Family returns an ID that is equal for n and its siblings, and for no other namespace.
func (n *Namespace) Family() NamespaceID {
	common := *n
	if n.Layout.ReshardFormat != "" {
		common.Layout.TP, common.Layout.Parts = 0, nil
	}
	return common.ID()
}

// Siblings returns the siblings of n among candidates, which may repeat, by ascending
// tensor-parallel size. It returns one per size, and at most MaxSiblings.
func (n *Namespace) Siblings(candidates []*Namespace) (siblings []*Namespace) {
	if n.Layout.ReshardFormat == "" {
		return nil
	}

	family := n.Family()
	for _, other := range candidates {
		mayMatch := other.Layout.ReshardFormat == n.Layout.ReshardFormat && other.Layout.TP != n.Layout.TP
		if mayMatch && other.Family() == family {
			siblings = append(siblings, other)
		}
	}

	slices.SortStableFunc(siblings, func(a, b *Namespace) int { return int(a.Layout.TP) - int(b.Layout.TP) })
	siblings = slices.CompactFunc(siblings, func(a, b *Namespace) bool { return a.Layout.TP == b.Layout.TP })
	return siblings[:min(len(siblings), MaxSiblings)]
}
