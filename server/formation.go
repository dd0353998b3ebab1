package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/google/uuid"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/discovery"
	"github.com/kvtier/kvtier/server/peer"
)

const (
	// firstSurveyTimeout is the least time that startup allows the join addresses to respond.
	firstSurveyTimeout = 2 * time.Second

	joinRetryInterval = 500 * time.Millisecond
	joinLogInterval   = time.Minute

	// A waiting node contacts all other nodes in each round, so large clusters retry less often.
	joinRetryPerNode = 20 * time.Millisecond
)

// formation brings a new node into its first cluster. It joins as soon as a cluster appears at the
// join addresses, or creates one on request.
type formation struct {
	joiner *joiner
	ref    *cluster.Ref
	finder *discovery.Finder
	port   *peer.Mux

	// enter starts the node's cluster components, which take over the port.
	enter func(ctx context.Context, port *peer.Mux) error
	// failed receives the error if enter fails. That error is fatal to the node.
	failed chan error

	// lock is held while the node enters a cluster. It is a channel so that waiting can be cancelled.
	lock    chan struct{}
	stopped bool // guarded by lock

	lastLog time.Time // guarded by lock
}

// openFormation opens the peer port, on which the node answers other nodes that look for a cluster.
func openFormation(j *joiner, ref *cluster.Ref, enter func(context.Context, *peer.Mux) error) (*formation, error) {
	finder := &discovery.Finder{Join: j.cfg.Seeds(), Resolver: j.resolver()}
	port, err := peer.OpenMux(peer.MuxConfig{
		ID:       j.identity.Node,
		Listen:   j.cfg.PeerListen,
		TLS:      j.tls,
		Insecure: j.cfg.AllowsInsecure(config.PeerListener),
		Reserve:  finder.Reserve,
		Logger:   j.log,
	})
	if err != nil {
		return nil, fmt.Errorf("cluster: %w", err)
	}

	finder.Ask = port.Discover
	return &formation{
		joiner: j,
		ref:    ref,
		finder: finder,
		port:   port,
		enter:  enter,
		failed: make(chan error, 1),
		lock:   make(chan struct{}, 1),
	}, nil
}

// tryFirst makes one attempt to join, so that a node whose cluster exists is a member from its first
// request.
func (f *formation) tryFirst(ctx context.Context) error {
	surveyCtx, cancel := context.WithTimeout(ctx, max(firstSurveyTimeout, f.joiner.cfg.PeerTimeout))
	defer cancel()
	f.tryJoin(ctx, f.finder.Survey(surveyCtx))

	select {
	case err := <-f.failed:
		return err
	default:
		return nil
	}
}

// joinLoop retries until the node is in a cluster or ctx ends.
func (f *formation) joinLoop(ctx context.Context) {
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
		delay = max(joinRetryInterval, time.Duration(survey.Size())*joinRetryPerNode)
	}
}

// acquire takes the lock. It fails if ctx ends first or the node is stopping.
func (f *formation) acquire(ctx context.Context) (release func(), err error) {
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
func (f *formation) tryJoin(ctx context.Context, survey discovery.Survey) {
	release, err := f.acquire(ctx)
	if err != nil {
		return
	}
	defer release()

	if f.ref.Node() != nil || ctx.Err() != nil {
		return
	}
	if err := f.joinLocked(ctx, survey); err != nil && !f.stopped {
		f.ref.SetWaiting(err.Error())
		if time.Since(f.lastLog) >= joinLogInterval {
			f.lastLog = time.Now()
			f.joiner.log.Warn("cannot join a cluster yet; serving the local cache and retrying", "reason", err)
		}
	}
}

func (f *formation) joinLocked(ctx context.Context, survey discovery.Survey) error {
	seed, err := survey.Seed()
	if err != nil {
		return err
	}

	// The seed may advertise a different address than the one it was reached at, so resolve again.
	record := &datadir.ClusterRecord{Cluster: seed.Cluster, Peers: []string{seed.Address}}
	addresses, err := f.joiner.cfg.ResolveAddresses(ctx, record, seed.Gossip)
	if err != nil {
		return err
	}
	return f.enterLocked(ctx, record, addresses)
}

func (f *formation) enterLocked(ctx context.Context, record *datadir.ClusterRecord, addresses config.Addresses) error {
	f.joiner.record, f.joiner.addresses = record, addresses
	err := f.enter(context.WithoutCancel(ctx), f.port)
	if err != nil {
		f.stopped = true
		f.failed <- err
	}
	return err
}

// initCluster creates the cluster unless it exists. See AdminService.InitCluster for its errors.
func (f *formation) initCluster(
	ctx context.Context,
	req *kvtierv1.InitClusterRequest,
) (*kvtierv1.InitClusterResponse, error) {
	release, err := f.acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()

	if node := f.ref.Node(); node != nil {
		return &kvtierv1.InitClusterResponse{Cluster: node.ID()}, nil
	}

	survey := f.finder.Survey(ctx)
	if len(survey.Members) > 0 {
		if err := f.joinLocked(ctx, survey); err != nil {
			return nil, err
		}
		return &kvtierv1.InitClusterResponse{Cluster: f.ref.Node().ID()}, nil
	}

	// A cancelled survey finds no nodes. With --force, that would wrongly elect this node.
	var others []string
	for _, n := range survey.Waiting {
		others = append(others, n.Address)
	}
	addresses, err := f.joiner.cfg.ResolveAddresses(ctx, nil, others...)
	if err := errors.Join(err, ctx.Err()); err != nil {
		return nil, err
	}

	election := discovery.Election{
		Self:   cluster.Advertised(addresses.Peer, f.port.Addr()),
		Expect: int(req.GetExpect()),
		Force:  req.GetForce(),
	}
	if err := f.finder.Elect(ctx, survey, election); err != nil {
		return nil, err
	}

	record := &datadir.ClusterRecord{Cluster: uuid.NewString()}
	if err := f.enterLocked(ctx, record, addresses); err != nil {
		return nil, err
	}
	return &kvtierv1.InitClusterResponse{Cluster: record.Cluster, Created: true, Nodes: uint32(survey.Size())}, nil
}

// stop waits for a running attempt and prevents further ones. The port stays open.
func (f *formation) stop() {
	f.lock <- struct{}{}
	f.stopped = true
	<-f.lock
}
