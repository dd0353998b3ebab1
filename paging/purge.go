package paging

import (
	"fmt"
	"slices"
	"strings"
)

// Selector selects namespaces. A field that is zero matches everything.
type Selector struct {
	Tenant    string
	Model     string
	Namespace NamespaceID
}

// Matches reports whether s selects the namespace ns, whose ID is id.
func (s Selector) Matches(id NamespaceID, ns *Namespace) bool {
	return s.Covers(Selector{Tenant: ns.Tenant, Model: ns.Layout.Model, Namespace: id})
}

// Covers reports whether s selects everything that other does.
func (s Selector) Covers(other Selector) bool {
	return (s.Tenant == "" || s.Tenant == other.Tenant) &&
		(s.Model == "" || s.Model == other.Model) &&
		(s.Namespace == NamespaceID{} || s.Namespace == other.Namespace)
}

// String describes the selection for operators.
func (s Selector) String() string {
	var terms []string
	if s.Tenant != "" {
		terms = append(terms, fmt.Sprintf("tenant %q", s.Tenant))
	}
	if s.Model != "" {
		terms = append(terms, fmt.Sprintf("model %q", s.Model))
	}
	if s.Namespace != (NamespaceID{}) {
		terms = append(terms, "namespace "+s.Namespace.String()[:16])
	}
	if len(terms) == 0 {
		return "all namespaces"
	}
	return strings.Join(terms, ", ")
}

// Selection selects the namespaces that any of its selectors does.
type Selection []Selector

// Matches reports whether s selects the namespace ns, whose ID is id.
func (s Selection) Matches(id NamespaceID, ns *Namespace) bool {
	return slices.ContainsFunc(s, func(one Selector) bool { return one.Matches(id, ns) })
}

// Purge records that the selected namespaces were cleared and have started a new generation.
type Purge struct {
	Selector
	Generation uint64

	// Standalone marks a purge that a node made outside any cluster. It does not spread to a cluster
	// that the node joins.
	Standalone bool
}

// MaxPurges limits the length of a PurgeList.
const MaxPurges = 1024

// ErrTooManyPurges means that a PurgeList is full. It also matches ErrNoSpace.
var ErrTooManyPurges = fmt.Errorf("%d different selectors have been purged; purge a whole tenant, or everything, "+
	"to merge them: %w", MaxPurges, ErrNoSpace)

// PurgeList determines the generation of every namespace, a number that each purge of the namespace
// raises. A page is only valid in the generation in which it was stored, so a purge also
// invalidates pages on a disk or node that is offline at the time.
//
// The list is immutable and in ascending order of generation.
type PurgeList []Purge

// Latest returns the generation of the most recent purge, or 0.
func (l PurgeList) Latest() uint64 {
	if len(l) == 0 {
		return 0
	}
	return l[len(l)-1].Generation
}

// GenerationOf returns the generation of the most recent purge that selects a namespace, or 0.
func (l PurgeList) GenerationOf(id NamespaceID, ns *Namespace) uint64 {
	for _, p := range slices.Backward(l) {
		if p.Matches(id, ns) {
			return p.Generation
		}
	}
	return 0
}

// With returns the list after another purge, without the entries that it supersedes. It returns
// ErrTooManyPurges if that would exceed MaxPurges.
//
// Generations follow the clock, so that none is reused after the list has been lost or rolled back.
func (l PurgeList) With(s Selector, nowUnixMillis int64) (PurgeList, error) {
	next := slices.DeleteFunc(slices.Clone(l), func(p Purge) bool { return s.Covers(p.Selector) })
	if len(next) >= MaxPurges {
		return nil, ErrTooManyPurges
	}
	return append(next, Purge{Selector: s, Generation: max(l.Latest()+1, uint64(max(nowUnixMillis, 0)))}), nil
}

// Includes reports whether l has p, or a later purge that supersedes it.
func (l PurgeList) Includes(p Purge) bool {
	return slices.ContainsFunc(l, func(q Purge) bool { return q.Generation >= p.Generation && q.Covers(p.Selector) })
}

// Merge returns l with the purges of other that it does not include. Each keeps its generation if
// that is above all of l's, and otherwise becomes the next one, so that a node whose Latest has
// reached a generation has always applied that purge.
func (l PurgeList) Merge(other PurgeList) PurgeList {
	if slices.Equal(l, other) {
		return l // the usual case, without the quadratic search
	}

	for _, p := range other {
		if l.Includes(p) {
			continue
		}

		// A purge must never be lost, so one that does not fit is widened to everything.
		next, err := l.With(p.Selector, int64(p.Generation))
		if err != nil {
			next, _ = l.With(Selector{}, int64(p.Generation))
		}
		next[len(next)-1].Standalone = p.Standalone
		l = next
	}
	return l
}

// WithoutStandalone returns the purges that were made in a cluster.
func (l PurgeList) WithoutStandalone() PurgeList {
	return slices.DeleteFunc(slices.Clone(l), func(p Purge) bool { return p.Standalone })
}
