package member

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/internal/loglimit"
)

// With these settings, a 64-node cluster detects a failure in 4 to 6 s.
const (
	probeInterval       = 500 * time.Millisecond
	probeTimeout        = 200 * time.Millisecond
	gossipInterval      = 100 * time.Millisecond
	pushPullInterval    = 10 * time.Second
	suspicionMult       = 3
	suspicionMaxMult    = 2
	reclaimAfter        = 100 * time.Millisecond // after this, a dead node may return with a new address
	forgetAfter         = 24 * time.Hour
	rejoinInterval      = time.Second
	startupJoinWindow   = 15 * time.Second // peers keep our old address until they declare it dead
	failedRetryInterval = 5 * time.Second
	maxFailedPerRetry   = 4 // failed nodes contacted per retry, in rotation
	leaveTimeout        = 2 * time.Second
	warnInterval        = time.Minute
	maxAwareness        = 2 // a slow machine may probe this much slower
	streamTimeout       = 3 * time.Second
	pingAttempts        = 5 // of Probe, each of which waits probeTimeout
	maxViewNodes        = 1024
	maxClusterBytes     = 255
)

// Config configures Members.
type Config struct {
	ID          ids.NodeID
	Incarnation ids.Incarnation
	Name        string // display name
	Cluster     string // cluster UUID, 1 to 255 bytes
	Key         []byte // 16, 24 or 32 bytes; nil disables encryption
	Bind        string // IP literal and port to listen on
	Advertise   string // advertised IP and port; empty means Bind, and port 0 means Bind's port
	PeerAddress string
	RPCAddress  string
	NeverVotes  bool
	Seeds       []string // peer addresses, host:port, of nodes to join
	// Find returns the gossip addresses of the nodes that respond at the given peer addresses. If
	// it is nil, this node never initiates a join.
	Find func(ctx context.Context, peers []string) []string

	Logger *slog.Logger // nil disables logging

	// Transport, if set, replaces the sockets at Bind. Close shuts it down.
	Transport Transport
}

// Transport carries gossip's packets and streams.
type Transport = memberlist.Transport

// Members is the local gossip agent. viewLoop turns memberlist's events into immutable views, and
// rejoinLoop contacts the seeds and failed nodes. It is safe for concurrent use.
type Members struct {
	cfg           Config
	list          *memberlist.Memberlist
	delegate      *delegate
	events        *events
	view          atomic.Pointer[topology.View]
	ctx           context.Context // ends with Close
	cancel        context.CancelFunc
	loops         sync.WaitGroup
	conflicts     *conflicts
	logWriter     *logWriter
	joinAttempted chan struct{}
	lastWarning   time.Time // owned by rejoinLoop

	gossipBlocked atomic.Bool

	mu      sync.Mutex
	changed chan struct{} // closed and replaced at each new view
	closed  bool
}

// Open starts gossip and joins the seeds in the background. Unreachable seeds are not an error.
func Open(cfg Config) (*Members, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}

	ownMeta := meta{
		id:          cfg.ID,
		incarnation: cfg.Incarnation,
		name:        cfg.Name,
		peer:        cfg.PeerAddress,
		rpc:         cfg.RPCAddress,
		neverVotes:  cfg.NeverVotes,
	}

	// Encode the metadata once to validate it, because NodeMeta cannot return an error later.
	_, metaErr := ownMeta.encode()
	writer := &logWriter{log: cfg.Logger, limiter: loglimit.Limiter{Interval: warnInterval}}
	conf, err := memberlistConfig(&cfg, writer)
	if err := errors.Join(metaErr, err); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}

	if conf.Transport == nil {
		if conf.Transport, err = listen(conf); err != nil {
			return nil, fmt.Errorf("gossip on %s: %w", cfg.Bind, err)
		}
	}

	m := &Members{
		cfg:           cfg,
		delegate:      &delegate{},
		events:        newEvents(),
		changed:       make(chan struct{}),
		joinAttempted: make(chan struct{}),
		logWriter:     writer,
	}

	// memberlist.Create already calls the delegates, so they must be complete before it runs.
	m.conflicts = &conflicts{self: cfg.ID.String(), duplicates: make(chan string, 1)}
	m.delegate.meta.Store(&ownMeta)
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.view.Store(&topology.View{})
	conf.Delegate = m.delegate
	conf.Events = m.events
	conf.Conflict = m.conflicts
	if m.list, err = memberlist.Create(conf); err != nil {
		m.cancel()
		return nil, fmt.Errorf("gossip on %s: %w", cfg.Bind, err)
	}

	m.loops.Go(m.viewLoop)
	m.loops.Go(m.rejoinLoop)
	return m, nil
}

// memberlistConfig validates cfg and converts it to memberlist's configuration.
func memberlistConfig(cfg *Config, writer *logWriter) (*memberlist.Config, error) {
	conf := memberlist.DefaultLANConfig()
	var problems []error
	if cfg.Cluster == "" || len(cfg.Cluster) > maxClusterBytes {
		problems = append(problems,
			fmt.Errorf("cluster id of %d bytes, want 1 to %d", len(cfg.Cluster), maxClusterBytes))
	}

	if n := len(cfg.Key); n != 0 && n != 16 && n != 24 && n != 32 {
		problems = append(problems, fmt.Errorf("gossip key of %d bytes, want 16, 24 or 32", n))
	}

	var err error
	if conf.BindAddr, conf.BindPort, err = splitIPPort(cfg.Bind); err != nil {
		problems = append(problems, err)
	}

	// memberlist does not default AdvertisePort to BindPort, so always set both.
	conf.AdvertiseAddr = conf.BindAddr
	conf.AdvertisePort = conf.BindPort
	if cfg.Advertise != "" {
		if conf.AdvertiseAddr, conf.AdvertisePort, err = splitIPPort(cfg.Advertise); err != nil {
			problems = append(problems, err)
		}
		if conf.AdvertisePort == 0 {
			conf.AdvertisePort = conf.BindPort
		}
	}

	if len(problems) > 0 {
		return nil, fmt.Errorf("%w: %w", paging.ErrInvalid, errors.Join(problems...))
	}

	conf.Name = cfg.ID.String()
	conf.Label = cfg.Cluster
	conf.SecretKey = cfg.Key
	conf.ProbeInterval = probeInterval
	conf.ProbeTimeout = probeTimeout
	conf.GossipInterval = gossipInterval
	conf.PushPullInterval = pushPullInterval
	conf.SuspicionMult = suspicionMult
	conf.SuspicionMaxTimeoutMult = suspicionMaxMult
	conf.AwarenessMaxMultiplier = maxAwareness
	conf.DeadNodeReclaimTime = reclaimAfter
	conf.TCPTimeout = streamTimeout
	conf.Transport = cfg.Transport
	conf.Logger = log.New(writer, "", 0)
	return conf, nil
}

// splitIPPort parses ip:port. memberlist does not accept host names.
func splitIPPort(addr string) (ip string, port int, err error) {
	host, service, err := net.SplitHostPort(addr)
	if err != nil || net.ParseIP(host) == nil {
		return "", 0, fmt.Errorf("gossip address %q is not ip:port", addr)
	}
	if port, err = strconv.Atoi(service); err != nil || port < 0 || port > 65535 {
		return "", 0, fmt.Errorf("gossip address %q has no valid port", addr)
	}
	return host, port, nil
}

// logWriter filters memberlist's log and counts dropped packets, which memberlist reports only
// there.
type logWriter struct {
	log     *slog.Logger
	refused atomic.Int64

	mu      sync.Mutex
	limiter loglimit.Limiter
}

func (w *logWriter) Write(line []byte) (int, error) {
	if !bytes.Contains(line, []byte("[ERR]")) && !bytes.Contains(line, []byte("[WARN]")) {
		return len(line), nil
	}

	text := string(bytes.TrimSpace(line))
	w.log.Debug("gossip", "line", text)

	// memberlist appends the sender's address to errors about incoming packets and streams.
	if bytes.Contains(line, []byte(" from=")) {
		w.refused.Add(1)
		w.mu.Lock()
		suppressed, allowed := w.limiter.Allow("", time.Now())
		w.mu.Unlock()

		if allowed {
			w.log.Warn("dropped gossip packet: wrong cluster, wrong key or malformed",
				"suppressed", suppressed, "line", text)
		}
	}
	return len(line), nil
}

// delegate supplies this node's metadata and receives the tokens of Knock.
type delegate struct {
	meta   atomic.Pointer[meta]
	knocks sync.Map // from each expected token to the channel to close
}

// NodeMeta implements memberlist.Delegate.
func (d *delegate) NodeMeta(int) []byte {
	b, err := d.meta.Load().encode()
	if err != nil {
		return nil // unreachable: Open validated it
	}
	return b
}

// NotifyMsg implements memberlist.Delegate.
func (d *delegate) NotifyMsg(token []byte) {
	if arrived, ok := d.knocks.LoadAndDelete(string(token)); ok {
		close(arrived.(chan struct{}))
	}
}

// GetBroadcasts implements memberlist.Delegate.
func (*delegate) GetBroadcasts(int, int) [][]byte { return nil }

// LocalState implements memberlist.Delegate.
func (*delegate) LocalState(bool) []byte { return nil }

// MergeRemoteState implements memberlist.Delegate.
func (*delegate) MergeRemoteState([]byte, bool) {}

// events collects membership changes. Its callbacks run under memberlist's lock and must not block.
type events struct {
	wake chan struct{}

	mu      sync.Mutex
	pending map[string]change // the latest change per node
}

// change is the latest membership event of one node.
type change struct {
	meta    []byte
	address string
	seen    bool // the node is alive
}

func newEvents() *events {
	return &events{wake: make(chan struct{}, 1), pending: map[string]change{}}
}

// record stores a node's latest event and wakes viewLoop.
func (e *events) record(n *memberlist.Node, seen bool) {
	c := change{meta: slices.Clone(n.Meta), address: n.Address(), seen: seen}
	e.mu.Lock()
	e.pending[n.Name] = c
	e.mu.Unlock()
	select {
	case e.wake <- struct{}{}:
	default:
	}
}

// NotifyJoin implements memberlist.EventDelegate.
func (e *events) NotifyJoin(n *memberlist.Node) { e.record(n, true) }

// NotifyUpdate implements memberlist.EventDelegate.
func (e *events) NotifyUpdate(n *memberlist.Node) { e.record(n, true) }

// NotifyLeave implements memberlist.EventDelegate.
func (e *events) NotifyLeave(n *memberlist.Node) { e.record(n, false) }

// drain returns and clears the pending changes.
func (e *events) drain() map[string]change {
	e.mu.Lock()
	defer e.mu.Unlock()
	out := e.pending
	e.pending = map[string]change{}
	return out
}

// conflicts records nodes that are seen at two addresses. memberlist keeps the known address until
// it is dead.
type conflicts struct {
	self       string // name of this node
	count      atomic.Int64
	duplicates chan string // other peer addresses with this node's name; capacity 1
}

// NotifyConflict implements memberlist.ConflictDelegate. It runs under the library's lock.
func (c *conflicts) NotifyConflict(_, other *memberlist.Node) {
	c.count.Add(1)
	if info, err := decodeMeta(other.Meta); err == nil && other.Name == c.self && !info.leaving {
		select {
		case c.duplicates <- info.peer:
		default: // an earlier report is still unread
		}
	}
}

// viewLoop publishes a new view after each batch of changes.
func (m *Members) viewLoop() {
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-m.events.wake:
		}
		m.publish(nextView(m.view.Load(), m.events.drain(), time.Now()))
	}
}

// publish replaces the view and notifies the callers of Changed.
func (m *Members) publish(v *topology.View) {
	m.view.Store(v)
	m.mu.Lock()
	defer m.mu.Unlock()
	close(m.changed)
	m.changed = make(chan struct{})
}

// nextView applies changes to a view. Failed nodes stay in it for a day, so that their downtime is
// known.
func nextView(old *topology.View, changes map[string]change, now time.Time) *topology.View {
	nodes := map[ids.NodeID]topology.NodeInfo{}

	// Views are immutable, so build a new one. Nodes that failed more than forgetAfter ago are left
	// out.
	for _, node := range old.Nodes {
		if node.Seen || now.Sub(node.Since) < forgetAfter {
			nodes[node.ID] = node
		}
	}

	for name, update := range changes {
		id, err := ids.ParseNodeID(name)
		if err != nil {
			continue // not a kvtier node
		}

		node, known := nodes[id]
		if !known && len(nodes) >= maxViewNodes {
			continue
		}

		// Ignore metadata that is malformed or from an older incarnation.
		left := false
		if info, err := decodeMeta(update.meta); err == nil && info.id == id && info.incarnation >= node.Incarnation {
			node.Incarnation = info.incarnation
			node.Name = info.name
			node.PeerAddress = info.peer
			node.GossipAddress = update.address
			node.RPCAddress = info.rpc
			node.NeverVotes = info.neverVotes
			left = info.leaving
		}

		node.ID = id

		// node.Since tracks only changes of liveness, so that a metadata update does not reset a
		// node's downtime.
		if !known || node.Seen != update.seen || node.Left != left {
			node.Since = now
		}

		node.Seen = update.seen
		node.Left = left
		nodes[id] = node
	}

	view := &topology.View{Version: old.Version + 1, Nodes: make([]topology.NodeInfo, 0, len(nodes))}
	for _, node := range nodes {
		view.Nodes = append(view.Nodes, node)
	}
	slices.SortFunc(view.Nodes, func(a, b topology.NodeInfo) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return view
}

// rejoinLoop contacts the seeds after startup and whenever this node is alone. It also keeps
// retrying failed nodes: memberlist forgets them after 30 s, so a longer partition would never
// heal.
func (m *Members) rejoinLoop() {
	tick := time.NewTicker(rejoinInterval)
	defer tick.Stop()

	start := time.Now()
	lastRetry, nextFailed := start, 0
	for first := true; ; first = false {
		var peers []string
		failed, alone := m.failedPeers()
		if len(failed) == 0 && !alone {
			m.gossipBlocked.Store(false)
		}

		// Retry a few failed nodes at a time, in rotation, so that many failures cause no burst of
		// dials.
		if len(failed) > 0 && time.Since(lastRetry) >= failedRetryInterval {
			for i := range min(maxFailedPerRetry, len(failed)) {
				peers = append(peers, failed[(nextFailed+i)%len(failed)])
			}
			lastRetry = time.Now()
			nextFailed += maxFailedPerRetry
		}

		if time.Since(start) < startupJoinWindow || alone {
			peers = append(peers, m.cfg.Seeds...)
		}
		if m.cfg.Find != nil && len(peers) > 0 {
			m.join(m.cfg.Find(m.ctx, peers))
		}

		// Signal the first attempt whether or not it succeeded, so that startup does not wait for
		// it forever.
		if first {
			close(m.joinAttempted)
		}

		select {
		case <-m.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// join contacts nodes one at a time, because memberlist's Join cannot be cancelled and Close waits
// for it.
func (m *Members) join(gossipAddresses []string) {
	var errs []error
	for _, address := range gossipAddresses {
		if m.ctx.Err() != nil {
			return
		}
		if _, err := m.list.Join([]string{address}); err != nil {
			errs = append(errs, err)
		}
	}

	// These addresses came from nodes that answered on their peer port. If every join fails, gossip
	// itself must be blocked.
	if len(gossipAddresses) > 0 {
		m.gossipBlocked.Store(len(errs) == len(gossipAddresses))
	}
	if err := errors.Join(errs...); err != nil && len(errs) == len(gossipAddresses) {
		if now := time.Now(); now.Sub(m.lastWarning) >= warnInterval {
			m.lastWarning = now
			const message = "peers respond on their peer port but not to gossip; " +
				"check the gossip key and that UDP and TCP are open"
			m.cfg.Logger.Warn(message, "gossip", gossipAddresses, "error", err)
		}
	}
}

// failedPeers returns the peer addresses of failed nodes, except addresses that a live node has taken
// over. alone reports that no other node is alive.
func (m *Members) failedPeers() (peers []string, alone bool) {
	alone = true
	addressInUse := map[string]bool{}
	for _, n := range m.view.Load().Nodes {
		switch {
		case n.ID == m.cfg.ID:
			addressInUse[n.PeerAddress] = true
		case n.Seen:
			alone, addressInUse[n.PeerAddress] = false, true
		case !n.Left && n.PeerAddress != "":
			peers = append(peers, n.PeerAddress)
		}
	}
	return slices.DeleteFunc(peers, func(address string) bool { return addressInUse[address] }), alone
}

// The ways in which Probe can fail. A reply to a ping is addressed to the sender's own gossip port, so
// a failed ping does not tell which direction is blocked.
var (
	errNoPing = errors.New("its gossip port does not answer over UDP; " +
		"check the firewalls of both nodes, and their gossip-advertise")
	errNoStream = errors.New("its gossip port accepts no TCP connection; check its firewall and gossip-advertise")
)

// Probe tests the direct path to a node's gossip port, which gossip itself replaces silently with one
// through other nodes. It takes at most a few seconds.
func (m *Members) Probe(node topology.NodeInfo) error {
	address, err := netip.ParseAddrPort(node.GossipAddress)
	if err != nil {
		return fmt.Errorf("its gossip address is invalid: %w", err)
	}

	name := node.ID.String()
	for range pingAttempts {
		if _, err = m.list.Ping(name, net.UDPAddrFromAddrPort(address)); err == nil {
			break
		}
	}
	if err != nil {
		return errNoPing
	}

	// The receiver ignores the message.
	target := &memberlist.Node{Name: name, Addr: address.Addr().AsSlice(), Port: address.Port()}
	if m.list.SendReliable(target, []byte{0}) != nil {
		return errNoStream
	}
	return nil
}

// Knock sends a token to a gossip address over TCP. It takes at most a few seconds. Only the receiver can
// tell whether the token has arrived; see ExpectKnock.
func (m *Members) Knock(address, token string) {
	if to, err := netip.ParseAddrPort(address); err == nil {
		_ = m.list.SendReliable(&memberlist.Node{Addr: to.Addr().AsSlice(), Port: to.Port()}, []byte(token))
	}
}

// ExpectKnock returns a channel that is closed if token arrives before ctx ends.
func (m *Members) ExpectKnock(ctx context.Context, token string) <-chan struct{} {
	arrived := make(chan struct{})
	m.delegate.knocks.Store(token, arrived)
	context.AfterFunc(ctx, func() { m.delegate.knocks.Delete(token) })
	return arrived
}

// View returns the current view, which is never nil.
func (m *Members) View() *topology.View { return m.view.Load() }

// Changed returns a channel that is closed when the view next changes.
func (m *Members) Changed() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// JoinAttempted returns a channel that is closed after the first attempt to join.
func (m *Members) JoinAttempted() <-chan struct{} { return m.joinAttempted }

// Duplicates delivers other peer addresses at which this node's ID was seen. Each is either its own
// previous address or a duplicate process.
func (m *Members) Duplicates() <-chan string { return m.conflicts.duplicates }

// Conflicts counts gossip that placed a known node at a different address.
func (m *Members) Conflicts() int64 { return m.conflicts.count.Load() }

// GossipBlocked reports whether other nodes respond on their peer port but not to gossip.
func (m *Members) GossipBlocked() bool { return m.gossipBlocked.Load() }

// Refused counts packets that were not valid gossip of this cluster.
func (m *Members) Refused() int64 { return m.logWriter.refused.Load() }

// Address returns the advertised gossip address.
func (m *Members) Address() string { return m.list.LocalNode().Address() }

// Leave announces a permanent departure, waiting up to 2 s, and then closes. It does nothing after
// Leave or Close.
func (m *Members) Leave() error { return m.stop(true) }

// Close stops gossip without an announcement. It is idempotent.
func (m *Members) Close() error { return m.stop(false) }

// stop shuts gossip down. If leave is set, it first announces the departure.
func (m *Members) stop(leave bool) error {
	m.mu.Lock()
	closed := m.closed
	m.closed = true
	m.mu.Unlock()

	if closed {
		return nil
	}

	m.cancel()
	var err error
	if leave { // memberlist panics if Leave follows Shutdown
		// Publish the leaving flag in the metadata first, so that peers can tell a departure from a
		// failure.
		info := *m.delegate.meta.Load()
		info.leaving = true
		m.delegate.meta.Store(&info)
		err = errors.Join(m.list.UpdateNode(leaveTimeout/2), m.list.Leave(leaveTimeout/2))
	}

	err = errors.Join(err, m.list.Shutdown())
	m.loops.Wait()
	return err
}
