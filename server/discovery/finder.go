package discovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
	"github.com/kvtier/kvtier/server/peer"
	"github.com/kvtier/kvtier/server/placement"
)

const (
	maxConcurrentProbes = 64
	maxReportedErrors   = 3
)

// Finder acts for a node that has no cluster yet. Its exported fields must not change once it is in
// use. It is safe for concurrent use, except that calls of Elect must not overlap.
type Finder struct {
	Join     []string // host:port; may include this node
	Resolver Resolver
	// Ask is peer.Mux.Discover of this node's peer port.
	Ask func(ctx context.Context, address, founder string) (peer.Introduction, error)

	mu           sync.Mutex
	founder      string // peer address of the node that has reserved this one
	reservations uint64 // how often one was granted
}

// Reserve reserves this node for a founder, unless another has it already. It returns the founder
// that holds the reservation, if any. An empty argument only queries.
func (f *Finder) Reserve(founder string) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	if founder != "" && (f.founder == "" || f.founder == founder) {
		f.founder = founder
		f.reservations++
	}
	return f.founder
}

func (f *Finder) reservation() (founder string, number uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.founder, f.reservations
}

// release ends a reservation, unless it has been renewed since.
func (f *Finder) release(number uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.reservations == number {
		f.founder = ""
	}
}

// Node is another node that responded.
type Node struct {
	peer.Introduction
	Address string
}

// Survey is the outcome of asking every join address.
type Survey struct {
	Members []Node // they belong to a cluster
	Waiting []Node // they do not
	errs    []error
}

// Survey asks every join address, and the founder that has reserved this node, for its cluster.
func (f *Finder) Survey(ctx context.Context) Survey {
	addresses, err := f.Resolver.Resolve(ctx, f.Join)
	founder, number := f.reservation()
	if founder != "" && !slices.Contains(addresses, founder) {
		addresses = append(addresses, founder)
	}

	s := f.queryAll(ctx, addresses, "")
	if err != nil {
		s.errs = append(s.errs, err)
	}

	// A founder keeps its own reservation for as long as it may still create a cluster.
	if slices.ContainsFunc(s.Waiting, func(n Node) bool { return n.Address == founder && n.Founder != founder }) {
		f.release(number)
	}
	return s
}

// queryAll contacts the addresses in parallel, and reserves them if founder is set.
func (f *Finder) queryAll(ctx context.Context, addresses []string, founder string) (s Survey) {
	intros := make([]peer.Introduction, len(addresses))
	errs := make([]error, len(addresses))
	var probes errgroup.Group
	probes.SetLimit(maxConcurrentProbes)
	for i, address := range addresses {
		probes.Go(func() error {
			intros[i], errs[i] = f.Ask(ctx, address, founder)
			return nil
		})
	}
	_ = probes.Wait() // the errors are in errs

	for i, address := range addresses {
		switch {
		case errors.Is(errs[i], peer.ErrSelf):
		case errs[i] != nil:
			s.errs = append(s.errs, errs[i])
		case intros[i].Cluster != "":
			s.Members = append(s.Members, Node{intros[i], address})
		default:
			s.Waiting = append(s.Waiting, Node{intros[i], address})
		}
	}
	return s
}

// Size returns the number of distinct nodes that wait for a cluster, including this one.
func (s Survey) Size() int {
	ids := map[placement.NodeID]bool{}
	for _, n := range s.Waiting {
		ids[n.Node] = true
	}
	return len(ids) + 1
}

// Seed returns a member of the cluster to join. Otherwise its error tells the operator why there is
// none. It is paging.ErrIncompatible if there are several clusters.
func (s Survey) Seed() (Node, error) {
	if len(s.Members) == 0 {
		reason := fmt.Sprintf("no join address belongs to a cluster (%s waiting); if this is a new one, "+
			"run kvtier cluster init", units.Count(s.Size(), "node"))
		if len(s.errs) > 0 {
			reason += "; " + s.failures()
		}
		return Node{}, errors.New(reason)
	}

	first := s.Members[0]
	for _, n := range s.Members {
		if n.Cluster != first.Cluster {
			return Node{}, fmt.Errorf("the join addresses belong to different clusters (%s to %s, %s to %s); "+
				"stop the nodes of one, or correct join: %w",
				first.Address, first.Cluster, n.Address, n.Cluster, paging.ErrIncompatible)
		}
	}
	return first, nil
}

// failures describes, in one line, the addresses that could not be asked.
func (s Survey) failures() string {
	text := "not every join address responded"
	for _, err := range s.errs[:min(len(s.errs), maxReportedErrors)] {
		text += fmt.Sprintf("; %q", err)
	}
	if more := len(s.errs) - maxReportedErrors; more > 0 {
		text += fmt.Sprintf("; and %d more", more)
	}
	return text
}

// Election configures Elect.
type Election struct {
	Self   string // this node's advertised peer address
	Expect int    // the minimum number of nodes, including this one
	Force  bool   // ignore the addresses that cannot be asked
}

// Elect decides whether this node may create the cluster, given a survey that found no member. If
// it returns nil, the caller must create it, because the reservations are never released.
//
// Otherwise it returns paging.ErrUnavailable, and the caller may try again with a new survey.
func (f *Finder) Elect(ctx context.Context, s Survey, e Election) (err error) {
	if len(s.errs) > 0 && !e.Force {
		return fmt.Errorf("%s; a cluster may exist there, so start those nodes, or use --force if none of "+
			"them belongs to one: %w", s.failures(), paging.ErrUnavailable)
	}
	if s.Size() < e.Expect {
		return fmt.Errorf("found %d of %d expected nodes at the join addresses: %w",
			s.Size(), e.Expect, paging.ErrUnavailable)
	}

	// checkHolder fails if another founder has reserved a node. Force overrides the reservation only
	// if that founder is gone.
	checkHolder := func(holder string) error {
		if holder == e.Self {
			return nil
		}
		if e.Force && len(f.queryAll(ctx, []string{holder}, "").errs) > 0 {
			return nil
		}
		return fmt.Errorf("the node at %s is creating the cluster: %w", holder, paging.ErrUnavailable)
	}

	// Reserve this node first, so that the others can tell that their reservations are still in use.
	holder, number := f.reservation()
	if holder != "" {
		if err := checkHolder(holder); err != nil {
			return err
		}
		f.release(number)
	}
	if holder := f.Reserve(e.Self); holder != e.Self {
		return fmt.Errorf("the node at %s is creating the cluster: %w", holder, paging.ErrUnavailable)
	}
	defer func() {
		if err != nil {
			_, number := f.reservation()
			f.release(number)
		}
	}()

	var addresses []string
	for _, n := range s.Waiting {
		addresses = append(addresses, n.Address)
	}
	reserved := f.queryAll(ctx, addresses, e.Self)
	switch {
	case len(reserved.Members) > 0:
		return fmt.Errorf(
			"the node at %s has just joined a cluster: %w",
			reserved.Members[0].Address,
			paging.ErrUnavailable,
		)
	case len(reserved.errs) > 0:
		return fmt.Errorf("%s: %w", reserved.failures(), paging.ErrUnavailable)
	}

	for _, n := range reserved.Waiting {
		if err := checkHolder(n.Founder); err != nil {
			return err
		}
	}
	return nil
}
