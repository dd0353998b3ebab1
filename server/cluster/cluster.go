package cluster

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/peer"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/server/transport"
	"github.com/kvtier/kvtier/tier"
)

// Members is gossip: hints about who is alive and where.
type Members interface {
	View() *placement.View
	// Changed is closed at the next new view.
	Changed() <-chan struct{}
	// Address is the gossip address that others reach this node at.
	Address() string
	// Tried is closed after the first try to reach others.
	Tried() <-chan struct{}
	// Conflicts counts what was said of nodes at another address than the one known.
	Conflicts() int64
	// Unheard reports that others answer on their peer port, and none of them to gossip.
	Unheard() bool
	// Refused counts what came in and was no gossip of this cluster.
	Refused() int64
	// Twins tells the peer address of a node with this one's identity that others see.
	Twins() <-chan string
	// Leave tells the others that this node does not come back, within a bounded time, and
	// closes.
	Leave() error
	Close() error
}

// Config of a Node. Zero values mean the documented default.
type Config struct {
	ID          placement.NodeID
	Incarnation placement.Incarnation
	Name        string // for people, at most 64 bytes
	Cluster     string // the cluster's UUID
	Dir         string // of the directory's log and snapshots
	Bootstrap   bool   // this node is the first of a new cluster, if Dir is empty

	// Memory and Clock are those of directory.Config, for clusters inside one process.
	Memory *directory.Memory
	Clock  func() time.Time

	PeerListen    string // host:port of the peer port; port 0: any
	PeerAdvertise string // host:port told to others, port 0: that of PeerListen; "": where it listens
	RPCAddress    string // host:port of gRPC, told to others; "": none
	TLS           *peer.TLS
	Insecure      bool
	Network       peer.Network // nil: TCP

	// Gossip starts gossip when the peer port is open. The Node closes what it
	// returns.
	Gossip func(peerAddress string) (Members, error)
	// Capacity is the budget of each tier.
	Capacity []*kvtierv1.TierCapacity

	// PeerService handles the PeerService methods that this package does not implement. If nil,
	// they fail with paging.ErrIncompatible.
	PeerService kvtierv1.PeerServiceServer

	// MoveBandwidth is the most bytes a second that Pace lets go. 0: no limit.
	MoveBandwidth int64

	MaxClaims int64 // claim budget of the directory; 0: its default
	// DownAfter is how long a node may be out of sight before the leader records it
	// as down. 0: 5 s.
	DownAfter time.Duration
	// GraceTime is how long the claims of a node that is down are kept. 0: 10 min.
	GraceTime time.Duration

	Logger *slog.Logger // state changes only; nil: none
}

func (c Config) withDefaults() Config {
	c.DownAfter = cmp.Or(c.DownAfter, 5*time.Second)
	c.GraceTime = cmp.Or(c.GraceTime, 10*time.Minute)
	if c.PeerService == nil {
		c.PeerService = kvtierv1.UnimplementedPeerServiceServer{}
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c
}

// Node is a node's part in a cluster. All methods may be called at the same time
// from many goroutines.
type Node struct {
	cfg  Config
	log  *slog.Logger
	tier atomic.Pointer[tier.Hierarchy] // set by Start

	mux        *peer.Mux
	rpcServer  *peer.Server
	rpcClients *peer.Clients
	members    Members
	gossip     atomic.Pointer[Members] // members, for those who may ask before it is there
	directory  atomic.Pointer[directory.Directory]
	pages      *transport.Transport
	claimer    atomic.Pointer[directory.Claimer] // set by Start; others may ask for pages before
	hints      *hints
	expected   expectations
	pace       Pace

	opened time.Time
	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	loops  sync.WaitGroup
	doubts chan paging.PageID
	names  announcer
	looked time.Time // at all namespaces; owned by tend

	coldest   atomic.Uint64 // warmth below which blocks are not claimed
	unclaimed atomic.Int64
	drained   atomic.Bool // this node was emptied and has left: nothing is claimed
	shared    time.Time   // when shareClaims acted last; owned by tend
}

// New opens the peer port, gossip and this node's replica of the directory. Nothing
// is claimed and no page is served before Start. On error nothing is held. Errors: a
// *TwinError, or those of what is opened.
func New(cfg Config) (_ *Node, err error) {
	cfg = cfg.withDefaults()
	n := &Node{cfg: cfg, log: cfg.Logger, opened: time.Now(), doubts: make(chan paging.PageID, maxDoubts)}
	n.pace.rate = n.moveRate
	n.names.fresh = make(chan *paging.Namespace, maxAnnounced)
	n.ctx, n.cancel = context.WithCancel(context.Background())
	defer func() {
		if err != nil {
			err = errors.Join(err, n.Close())
		}
	}()
	if n.hints, err = newHints(); err != nil {
		return nil, err
	}
	if n.mux, err = peer.OpenMux(peer.MuxConfig{
		ID: cfg.ID, Cluster: cfg.Cluster, Listen: cfg.PeerListen, TLS: cfg.TLS, Insecure: cfg.Insecure,
		Resolve: n.resolve, Gossip: n.gossipAddress, Network: cfg.Network, Logger: cfg.Logger,
	}); err != nil {
		return nil, err
	}
	if n.members, err = cfg.Gossip(n.PeerAddress()); err != nil {
		return nil, err
	}
	n.gossip.Store(&n.members)
	if err = n.refuseTwin(); err != nil {
		return nil, err
	}
	if n.pages, err = transport.Open(transport.Config{Mux: n.mux, Source: (*source)(n), Logger: n.log}); err != nil {
		return nil, err
	}
	n.rpcClients = peer.NewClients(n.mux, n.pages.Monitor)
	n.rpcServer = peer.Serve(n.mux, peerService{PeerServiceServer: cfg.PeerService, node: n})

	d, err := directory.Open(directory.Config{
		ID: cfg.ID, Dir: cfg.Dir, Peers: (*peers)(n), Bootstrap: cfg.Bootstrap, MaxClaims: cfg.MaxClaims, Memory: cfg.Memory, Clock: cfg.Clock, Logger: cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	n.directory.Store(d)
	return n, nil
}

// replica is this node's replica of the directory; nil while it is opened.
func (n *Node) replica() *directory.Directory { return n.directory.Load() }

// PeerAddress is where other nodes reach this one.
func (n *Node) PeerAddress() string {
	return Advertised(n.cfg.PeerAdvertise, n.mux.Addr())
}

// Advertised is what others are told of a port that listens at an address: advertise, with
// that port in place of port 0, or the address itself where advertise is empty.
func Advertised(advertise string, at net.Addr) string {
	host, port, err := net.SplitHostPort(advertise)
	if err != nil {
		return at.String()
	}
	if port == "0" {
		_, port, _ = net.SplitHostPort(at.String()) // an address of a listener has one
	}
	return net.JoinHostPort(host, port)
}

// Start begins to serve pages of h, which was opened with this Node as its Peers
// and Observed, and to claim them. It is called once, before any Fetch of h.
func (n *Node) Start(h *tier.Hierarchy) error {
	n.tier.Store(h)
	claimer, err := directory.NewClaimer(directory.ClaimerConfig{
		Directory: n.replica(), Inventory: (*inventory)(n), Logger: n.log,
		Self: &kvtierv1.JoinNode{
			Node: n.cfg.ID[:], Incarnation: uint64(n.cfg.Incarnation), Name: n.cfg.Name,
			PeerAddress: n.PeerAddress(), RpcAddress: n.cfg.RPCAddress, Capacity: n.cfg.Capacity,
		},
	})
	if err != nil {
		return err
	}
	n.claimer.Store(claimer)
	// Owner: the Node. Exit: Close.
	n.loops.Go(n.claim)
	n.loops.Go(n.check)
	n.loops.Go(n.tend)
	n.loops.Go(n.watchTwins)
	return nil
}

// CaughtUp reports whether the replica of the directory here shows all that was committed
// before this start of the node: it does once it shows that start.
func (n *Node) CaughtUp() bool {
	rec, ok := n.record(n.cfg.ID)
	return ok && rec.Incarnation == n.cfg.Incarnation
}

// ID is the cluster's UUID.
func (n *Node) ID() string { return n.cfg.Cluster }

// GraceTime is how long the claims of a node that is down are kept.
func (n *Node) GraceTime() time.Duration { return n.cfg.GraceTime }

// Directory is this node's replica of the directory.
func (n *Node) Directory() *directory.Directory { return n.replica() }

// Pages is the transport of pages.
func (n *Node) Pages() *transport.Transport { return n.pages }

// Port is the peer port.
func (n *Node) Port() *peer.Mux { return n.mux }

// Claims counts what became of this node's claims.
func (n *Node) Claims() directory.ClaimerMetrics { return n.claimer.Load().Metrics() }

// Holders calls f with the nodes that claim each block, as the local replica has it,
// whether they can be reached or not.
func (n *Node) Holders(ns paging.NamespaceID, names []paging.BlockHash, f func(i int, holders []directory.Holder)) {
	n.holders(ns, names, func(i int, _ placement.BlockKey, holders []directory.Holder) { f(i, holders) })
}

// Members is gossip, for those who show it.
func (n *Node) Members() Members { return n.members }

// Close takes the node out of the cluster without a word, as a crash would: its
// claims stay for the grace time, so that a restart finds them. A node that was drained
// says that it leaves: nobody waits for it. The Hierarchy that it serves is closed after
// it. Idempotent.
func (n *Node) Close() error {
	n.cancel()
	n.loops.Wait()
	if c := n.claimer.Load(); c != nil {
		c.Close()
	}
	var errs []error
	drained := false
	if d := n.replica(); d != nil {
		rec, known := n.record(n.cfg.ID)
		drained = known && rec.State == kvtierv1.NodeState_NODE_STATE_LEFT
		errs = append(errs, d.Close())
	}
	if n.pages != nil {
		n.rpcClients.Close()
		errs = append(errs, n.pages.Close())
		n.rpcServer.Close()
	}
	if drained && n.members != nil {
		if err := n.members.Leave(); err != nil { // the others find out by themselves
			n.log.Info("the other nodes may not know yet that this one leaves", "err", err)
		}
	}
	if n.members != nil {
		errs = append(errs, n.members.Close())
	}
	if n.mux != nil {
		errs = append(errs, n.mux.Close())
	}
	if n.hints != nil {
		n.hints.close()
	}
	return errors.Join(errs...)
}

// resolve tells where a node's peer port is: as gossip says, else as the directory
// has it.
func (n *Node) resolve(id placement.NodeID) (string, bool) {
	if m := n.gossip.Load(); m != nil {
		if info, ok := (*m).View().Find(id); ok && info.PeerAddress != "" {
			return info.PeerAddress, true
		}
	}
	if n.replica() != nil {
		if rec, ok := n.record(id); ok && rec.PeerAddress != "" {
			return rec.PeerAddress, true
		}
	}
	return "", false
}

func (n *Node) gossipAddress() string {
	if m := n.gossip.Load(); m != nil {
		return (*m).Address()
	}
	return ""
}

func (n *Node) record(id placement.NodeID) (rec directory.Node, ok bool) {
	n.replica().Read(func(s *directory.State) {
		for _, x := range s.Nodes() {
			if x.ID == id {
				rec, ok = x, true
			}
		}
	})
	return rec, ok
}

// Peer returns a PeerService client for another node. See peer.Clients.For for its errors.
func (n *Node) Peer(id placement.NodeID) kvtierv1.PeerServiceClient { return n.rpcClients.For(id) }

// peers is what the directory needs of a Node.
type peers Node

// Accept implements directory.Peers.
func (p *peers) Accept(ctx context.Context) (net.Conn, error) { return p.mux.Accept(ctx) }

// Dial implements directory.Peers.
func (p *peers) Dial(ctx context.Context, node placement.NodeID) (net.Conn, error) {
	return p.mux.Dial(ctx, node)
}

// Forward implements directory.Peers.
func (p *peers) Forward(ctx context.Context, leader placement.NodeID, command []byte) (directory.Result, error) {
	resp, err := p.rpcClients.For(leader).Propose(ctx, &kvtierv1.ProposeRequest{Command: command})
	if err != nil {
		return directory.Invalid, err
	}
	return directory.Result(resp.GetResult()), nil
}

// Members implements directory.Peers.
func (p *peers) Members() []placement.Member { return p.members.View().Members(time.Now()) }
