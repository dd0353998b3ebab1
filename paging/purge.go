package paging

import (
	"cmp"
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
	Generation uint64 // never changes

	// AdoptedAs is set if the purge was added to its list after one with a higher generation; see Sequence.
	AdoptedAs uint64

	// Standalone marks a purge that a node made outside any cluster. It does not spread to a cluster
	// that the node joins.
	Standalone bool
}

// Sequence orders the purges of a list by when they were added. It answers whether a purge has been applied, and
// whether a write began before it. Only Generation decides which pages are valid.
func (p Purge) Sequence() uint64 { return max(p.Generation, p.AdoptedAs) }

// These limits keep a PurgeList within one message between peers.
const (
	MaxPurges         = 1024
	maxPurgeNameBytes = 768 * MaxPurges // of all tenants and models together
)

// ErrTooManyPurges means that a PurgeList is full. It also matches ErrNoSpace.
var ErrTooManyPurges = fmt.Errorf("too many different selectors have been purged; purge a whole tenant, or "+
	"everything, to merge them: %w", ErrNoSpace)

// PurgeList determines the generation of every namespace, a number that each purge of the namespace
// raises. A page is only valid in the generation in which it was stored, so a purge also
// invalidates pages on a disk or node that is offline at the time.
//
// The list is immutable and in ascending order of Sequence.
type PurgeList []Purge

// Latest returns the Sequence of the purge that was added last, or 0. A node whose Latest has reached a
// purge's has applied it.
func (l PurgeList) Latest() uint64 {
	if len(l) == 0 {
		return 0
	}
	return l[len(l)-1].Sequence()
}

// InForce returns the purge with the highest generation that selects a namespace, or the zero value.
func (l PurgeList) InForce(id NamespaceID, ns *Namespace) (highest Purge) {
	for _, p := range l {
		if p.Generation >= highest.Generation && p.Matches(id, ns) {
			highest = p
		}
	}
	return highest
}

// With returns the list after another purge, without the entries that it supersedes. It returns
// ErrTooManyPurges if the list is full.
//
// Generations follow the clock, so that none is reused after the list has been lost or rolled back.
func (l PurgeList) With(s Selector, nowUnixMillis int64) (PurgeList, error) {
	return l.add(Purge{Selector: s, Generation: max(l.Latest()+1, uint64(max(nowUnixMillis, 0)))})
}

// add is With for a purge that has its generation.
func (l PurgeList) add(p Purge) (PurgeList, error) {
	if p.Sequence() <= l.Latest() {
		p.AdoptedAs = l.Latest() + 1
	}
	next := slices.DeleteFunc(slices.Clone(l), func(q Purge) bool {
		return p.Generation >= q.Generation && p.Covers(q.Selector)
	})
	next = append(next, p)

	nameBytes := 0
	for _, q := range next {
		nameBytes += len(q.Tenant) + len(q.Model)
	}
	if len(next) > MaxPurges || nameBytes > maxPurgeNameBytes {
		return nil, ErrTooManyPurges
	}
	return next, nil
}

// Includes reports whether l has p, or a later purge that supersedes it.
func (l PurgeList) Includes(p Purge) bool {
	return slices.ContainsFunc(l, func(q Purge) bool {
		return q.Generation >= p.Generation && q.Sequence() >= p.Sequence() && q.Covers(p.Selector)
	})
}

// Merge returns l with the purges of other that it does not include. Each keeps its generation, so that
// pages that were stored after it stay valid.
func (l PurgeList) Merge(other PurgeList) PurgeList {
	if slices.Equal(l, other) {
		return l // the usual case, without the quadratic search
	}

	for _, p := range other {
		if l.Includes(p) {
			continue
		}

		// A purge must never be lost, so one that does not fit is widened to everything, and replaces the oldest.
		next, err := l.add(p)
		if err != nil {
			oldest := slices.MinFunc(l, func(a, b Purge) int { return cmp.Compare(a.Generation, b.Generation) })
			p.Selector, p.Generation = Selector{}, max(p.Generation, oldest.Generation)
			next, _ = l.add(p)
		}
		l = next
	}
	return l
}

// WithoutStandalone returns the purges that were made in a cluster.
func (l PurgeList) WithoutStandalone() PurgeList {
	return slices.DeleteFunc(slices.Clone(l), func(p Purge) bool { return p.Standalone })
}
