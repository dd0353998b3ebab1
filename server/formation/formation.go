package formation

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/google/uuid"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/dialback"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
)

const (
	// firstSurveyTimeout is the minimum time that startup waits for the join addresses to respond.
	firstSurveyTimeout = 2 * time.Second

	joinRetryInterval = 500 * time.Millisecond
	joinLogInterval   = time.Minute

	// A waiting node contacts all other nodes in each round, so large clusters retry less often.
	joinRetryPerNode = 20 * time.Millisecond
)

// ErrFounderNeverVotes refuses to create a cluster on a node that has the setting never-vote.
var ErrFounderNeverVotes = fmt.Errorf("a node with never-vote cannot create a cluster, because it would be "+
	"the first voter; create the cluster on another node: %w", paging.ErrInvalid)

// Formation handles cluster formation for a node that has never been in a cluster.
//
// The node serves its local cache in the meantime, and periodically runs a survey: it queries all
// of its join addresses to learn which cluster, if any, each node there belongs to. As soon as a
// survey finds a cluster, the node joins it. If there is none, an operator runs "kvtier cluster
// init", and package discovery elects one node, the founder, to create it.
type Formation struct {
	joiner *Joiner
	ref    *cluster.Ref // holds the cluster node once this node has joined
	finder *discovery.Finder
	port   *peer.Mux // the peer port, on which other nodes contact this one
	checks *dialback.Checker

	// startMember starts the node's cluster components, which take ownership of the peer port.
	startMember func(ctx context.Context, port *peer.Mux) error
	// failed receives the error if startMember fails. That error is fatal to the node.
	failed chan error

	// lock is held while the node joins or creates a cluster. It is a channel so that waiting for
	// it can be cancelled.
	lock    chan struct{}
	stopped bool // no further attempts are allowed; guarded by lock

	lastWarning time.Time // when a failed attempt was last logged; guarded by lock
}

// Open opens the peer port, on which the node answers other nodes that look for a cluster.
func Open(
	j *Joiner,
	ref *cluster.Ref,
	checks *dialback.Checker,
	startMember func(context.Context, *peer.Mux) error,
) (*Formation, error) {
	// The finder and the port need each other: the port answers probes through the finder's
	// Reserve, and the finder probes other nodes through the port.
	finder := &discovery.Finder{Join: j.Config.Seeds(), Resolver: j.Resolver()}
	port, err := peer.OpenMux(peer.MuxConfig{
		ID:       j.Identity.Node,
		Listen:   j.Config.PeerListen,
		Links:    j.Links,
		Network:  j.Network,
		TLS:      j.TLS,
		Insecure: j.Config.AllowsInsecure(config.PeerListener),
		Reserve:  finder.Reserve,
		Versions: j.Gate.Range,
		Logger:   j.Log,
	})
	if err != nil {
		return nil, fmt.Errorf("cluster: %w", err)
	}

	finder.Probe = port.Discover
	checks.Use(&dialback.Local{
		Name: j.Config.NodeName(), Port: port, Peers: finder.Join, Resolver: finder.Resolver,
		PeerAddress: func(ctx context.Context, remote string) string {
			addresses, _ := j.Config.ResolveAddresses(ctx, nil, remote) // an unusable choice fails the check
			return cluster.Advertised(addresses.Peer, port.Addr())
		},
	})
	return &Formation{
		joiner:      j,
		ref:         ref,
		finder:      finder,
		port:        port,
		checks:      checks,
		startMember: startMember,
		failed:      make(chan error, 1),
		lock:        make(chan struct{}, 1),
	}, nil
}

// TryJoinAtStartup makes one attempt to join before the node starts serving. If the cluster already
// exists, the node is therefore a member when its first request arrives.
func (f *Formation) TryJoinAtStartup(ctx context.Context) error {
	surveyCtx, cancel := context.WithTimeout(ctx, max(firstSurveyTimeout, f.joiner.Config.PeerTimeout))
	defer cancel()
	f.tryJoin(ctx, f.finder.Survey(surveyCtx))

	select {
	case err := <-f.failed:
		return err
	default:
		return nil
	}
}

// JoinLoop retries until the node is in a cluster or ctx ends.
func (f *Formation) JoinLoop(ctx context.Context) {
	for delay := joinRetryInterval; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(delay):
		}
		if f.ref.Node() != nil {
			return
		}

		survey := f.finder.Survey(ctx)
		f.tryJoin(ctx, survey)

		// Each survey contacts every waiting node, so a larger group retries less often.
		delay = max(joinRetryInterval, time.Duration(survey.Size())*joinRetryPerNode)
	}
}

// acquireLock takes the lock. It fails if ctx ends first or the node is stopping.
func (f *Formation) acquireLock(ctx context.Context) (release func(), err error) {
	select {
	case f.lock <- struct{}{}:
	case <-ctx.Done():
		return nil, fmt.Errorf("this node is busy joining a cluster: %w", paging.ErrUnavailable)
	}

	if f.stopped {
		<-f.lock
		return nil, fmt.Errorf("this node is shutting down: %w", paging.ErrUnavailable)
	}
	return func() { <-f.lock }, nil
}

// tryJoin joins the cluster that a survey has found, or records why it cannot.
func (f *Formation) tryJoin(ctx context.Context, survey discovery.Survey) {
	release, err := f.acquireLock(ctx)
	if err != nil {
		return
	}
	defer release()

	if f.ref.Node() != nil || ctx.Err() != nil {
		return
	}
	if err := f.joinLocked(ctx, survey); err != nil && !f.stopped {
		f.ref.SetWaiting(err.Error())
		if time.Since(f.lastWarning) >= joinLogInterval {
			f.lastWarning = time.Now()
			f.joiner.Log.Warn("cannot join a cluster yet; serving the local cache and retrying", "reason", err)
		}
	}
}

// joinLocked joins the cluster that the survey found. It fails if the survey found no cluster, or
// more than one.
func (f *Formation) joinLocked(ctx context.Context, survey discovery.Survey) error {
	seed, err := survey.Seed()
	if err != nil {
		return err
	}

	// The seed is the member through which this node joins. Its gossip address was unknown at
	// startup and may be on another network, so choose this node's advertised addresses again.
	record := &datadir.ClusterRecord{Cluster: seed.Cluster, Peers: []string{seed.Address}}
	addresses, err := f.joiner.Config.ResolveAddresses(ctx, record, seed.Gossip)
	if err != nil {
		return err
	}
	return f.startMemberLocked(ctx, record, addresses)
}

// startMemberLocked starts the node as a member of the cluster in record. A failure is fatal: it is
// reported on f.failed and prevents further attempts.
func (f *Formation) startMemberLocked(
	ctx context.Context,
	record *datadir.ClusterRecord,
	addresses config.Addresses,
) error {
	f.joiner.Record, f.joiner.Addresses = record, addresses
	err := f.startMember(context.WithoutCancel(ctx), f.port)
	if err != nil {
		f.stopped = true
		f.failed <- err
	}
	return err
}

// InitCluster creates the cluster unless it exists. See AdminService.InitCluster for its errors.
func (f *Formation) InitCluster(
	ctx context.Context,
	req *kvtierv1.InitClusterRequest,
) (*kvtierv1.InitClusterResponse, error) {
	release, err := f.acquireLock(ctx)
	if err != nil {
		return nil, err
	}
	defer release()

	if node := f.ref.Node(); node != nil {
		return &kvtierv1.InitClusterResponse{Cluster: node.ID()}, nil
	}

	// If a cluster already exists at the join addresses, join it instead of creating another.
	survey := f.finder.Survey(ctx)
	if len(survey.Members) > 0 {
		if err := f.joinLocked(ctx, survey); err != nil {
			return nil, err
		}
		return &kvtierv1.InitClusterResponse{Cluster: f.ref.Node().ID()}, nil
	}

	if f.joiner.Config.NeverVote {
		return nil, ErrFounderNeverVotes
	}

	// The election identifies a founder by its address, so two that share one could both win.
	if f.checks.Problems()[f.port.ID()] != nil && !req.GetForce() {
		return nil, fmt.Errorf("no cluster was created: %w", paging.ErrUnavailable)
	}

	// Choose addresses that the other waiting nodes can reach. Also check ctx: a cancelled survey
	// finds no nodes, so with --force this node would wrongly elect itself.
	var waitingAddresses []string
	for _, n := range survey.Waiting {
		waitingAddresses = append(waitingAddresses, n.Address)
	}
	addresses, err := f.joiner.Config.ResolveAddresses(ctx, nil, waitingAddresses...)
	if err := errors.Join(err, ctx.Err()); err != nil {
		return nil, err
	}

	// The election ensures that concurrent calls on different nodes create only one cluster.
	election := discovery.Election{
		Self:   cluster.Advertised(addresses.Peer, f.port.Addr()),
		Expect: int(req.GetExpect()),
		Force:  req.GetForce(),
	}
	if err := f.finder.Elect(ctx, survey, election); err != nil {
		return nil, err
	}

	record := &datadir.ClusterRecord{Cluster: uuid.NewString()}
	if err := f.startMemberLocked(ctx, record, addresses); err != nil {
		return nil, err
	}
	return &kvtierv1.InitClusterResponse{Cluster: record.Cluster, Created: true, Nodes: uint32(survey.Size())}, nil
}

// Stop waits for a running attempt and prevents further ones. The port stays open.
func (f *Formation) Stop() {
	f.lock <- struct{}{}
	f.stopped = true
	<-f.lock
}

// Port returns the peer port. The caller must close it after Stop, even if the node has joined a cluster.
func (f *Formation) Port() *peer.Mux { return f.port }

// Failed returns the channel that receives the error if the node cannot start as a member. That error is fatal to the
// node.
func (f *Formation) Failed() chan error { return f.failed }
