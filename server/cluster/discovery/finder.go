package discovery

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

const (
	maxConcurrentProbes = 64
	maxReportedErrors   = 3
)

// Finder searches for a cluster on behalf of a node that has none yet. It also stores which founder
// has reserved that node; see the package comment.
//
// Its exported fields must not change once it is in use. It is safe for concurrent use, except that
// calls of Elect must not overlap.
type Finder struct {
	Join     []string // host:port; may include this node
	Resolver Resolver
	// Probe queries the node at address and, if founder is set, tries to reserve that node for
	// founder. In production it is the Discover method of this node's peer.Mux.
	Probe func(ctx context.Context, address, founder string) (peer.Introduction, error)

	mu      sync.Mutex
	founder string // peer address of the node that has reserved this one
	version uint64 // incremented each time a reservation is made or renewed
}

// Reserve reserves this node for founder, unless another founder has already reserved it. It
// returns the founder that now holds the reservation, if any. With an empty founder, it changes
// nothing.
func (f *Finder) Reserve(founder string) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	if founder != "" && (f.founder == "" || f.founder == founder) {
		f.founder = founder
		f.version++
	}
	return f.founder
}

// currentReservation returns the founder that has reserved this node, or "", and the version to
// pass to releaseReservation.
func (f *Finder) currentReservation() (founder string, version uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.founder, f.version
}

// releaseReservation ends the reservation, unless it has been made again or renewed since version was
// read.
func (f *Finder) releaseReservation(version uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.version == version {
		f.founder = ""
	}
}

// Node is another node that responded.
type Node struct {
	peer.Introduction
	Address string
}

// Survey holds the responses from one round of querying every join address.
type Survey struct {
	Members []Node  // nodes that belong to a cluster
	Waiting []Node  // nodes that do not belong to one yet
	errs    []error // for the addresses that did not resolve or respond
}

// Survey queries every join address, and the founder that has reserved this node, for the cluster
// that it belongs to. If that founder has given up, Survey also ends the reservation.
func (f *Finder) Survey(ctx context.Context) Survey {
	addresses, err := f.Resolver.Resolve(ctx, f.Join)
	founder, version := f.currentReservation()
	if founder != "" && !slices.Contains(addresses, founder) {
		addresses = append(addresses, founder)
	}

	s := f.queryAll(ctx, addresses, "")
	if err != nil {
		s.errs = append(s.errs, err)
	}

	// A founder keeps itself reserved for as long as it may still create a cluster. If it no longer
	// does, it has given up, so release this node too.
	if slices.ContainsFunc(s.Waiting, func(n Node) bool { return n.Address == founder && n.Founder != founder }) {
		f.releaseReservation(version)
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
			intros[i], errs[i] = f.Probe(ctx, address, founder)
			return nil
		})
	}
	_ = probes.Wait() // the errors are in errs

	// Sort the responses by cluster membership. The join addresses may include this node's own,
	// which is ignored.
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
	ids := map[ids.NodeID]bool{}
	for _, n := range s.Waiting {
		ids[n.Node] = true
	}
	return len(ids) + 1
}

// Seed returns a member of the cluster to join. If the survey found no member, the error tells the
// operator why. If it found several clusters, the error is paging.ErrIncompatible.
func (s Survey) Seed() (Node, error) {
	switch {
	case len(s.Members) == 0 && len(s.errs) > 0:
		// A cluster may exist at a silent address, so do not advise creating one.
		return Node{}, errors.New(s.describeErrors())
	case len(s.Members) == 0:
		return Node{}, fmt.Errorf("no join address belongs to a cluster (%s waiting); if this is a new one, "+
			"run kvtier cluster init", units.Count(s.Size(), "node"))
	}

	// A server that was away during a recovery still belongs to the old cluster, which does not count unless it
	// still works. The recovery was then a mistake, and only the operator can choose between the two.
	seed := s.Members[0]
	for _, n := range s.Members {
		if Supersedes(n.Cluster, seed.Cluster) {
			seed = n
		}
	}
	for _, n := range s.Members {
		missedRecovery := Supersedes(seed.Cluster, n.Cluster) && !n.HasLeader
		if n.Cluster != seed.Cluster && !missedRecovery {
			return Node{}, fmt.Errorf("the join addresses belong to different clusters (%s to %s, %s to %s); "+
				"stop the nodes of one, or correct join: %w",
				seed.Address, seed.Cluster, n.Address, n.Cluster, paging.ErrIncompatible)
		}
	}
	return seed, nil
}

// describeErrors describes, in one line, the addresses that did not respond.
func (s Survey) describeErrors() string {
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
	Force  bool   // ignore the addresses that do not respond
}

// Elect decides whether this node may create the cluster, given a survey that found no member. If
// it returns nil, the caller must create it, because the reservations are never released.
//
// Otherwise it returns paging.ErrUnavailable, and the caller may try again with a new survey.
func (f *Finder) Elect(ctx context.Context, survey Survey, election Election) (err error) {
	if len(survey.errs) > 0 && !election.Force {
		return fmt.Errorf("%s; a cluster may exist there, so start those nodes, or use --force if none of "+
			"them belongs to one: %w", survey.describeErrors(), paging.ErrUnavailable)
	}
	if survey.Size() < election.Expect {
		return fmt.Errorf("found %d of %d expected nodes at the join addresses: %w",
			survey.Size(), election.Expect, paging.ErrUnavailable)
	}

	// checkHolder fails if another founder has reserved a node. Force overrides the reservation only
	// if that founder is gone.
	checkHolder := func(holder string) error {
		if holder == election.Self {
			return nil
		}
		if election.Force && len(f.queryAll(ctx, []string{holder}, "").errs) > 0 {
			return nil
		}
		return fmt.Errorf("the node at %s is creating the cluster: %w", holder, paging.ErrUnavailable)
	}

	// Reserve this node first. The other nodes check that reservation to learn whether this founder
	// is still active.
	holder, version := f.currentReservation()
	if holder != "" {
		if err := checkHolder(holder); err != nil {
			return err
		}
		f.releaseReservation(version)
	}
	if holder := f.Reserve(election.Self); holder != election.Self {
		return fmt.Errorf("the node at %s is creating the cluster: %w", holder, paging.ErrUnavailable)
	}
	defer func() {
		if err != nil {
			_, version := f.currentReservation()
			f.releaseReservation(version)
		}
	}()

	// Reserve every waiting node. The election succeeds only if all of them respond and none is
	// held by another founder (but see checkHolder for Force).
	var addresses []string
	for _, n := range survey.Waiting {
		addresses = append(addresses, n.Address)
	}
	reserved := f.queryAll(ctx, addresses, election.Self)
	switch {
	case len(reserved.Members) > 0:
		return fmt.Errorf("the node at %s has just joined a cluster: %w",
			reserved.Members[0].Address, paging.ErrUnavailable)
	case len(reserved.errs) > 0:
		return fmt.Errorf("%s: %w", reserved.describeErrors(), paging.ErrUnavailable)
	}

	for _, n := range reserved.Waiting {
		if err := checkHolder(n.Founder); err != nil {
			return err
		}
	}
	return nil
}
