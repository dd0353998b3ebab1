package member

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// Times of gossip: a dead node is out of the view in 4 to 6 s at 64 nodes.
const (
	probeInterval   = 500 * time.Millisecond
	probeTimeout    = 200 * time.Millisecond
	gossipInterval  = 100 * time.Millisecond
	pushPull        = 10 * time.Second
	suspicionMult   = 3
	suspicionMost   = 2
	reclaimAfter    = 100 * time.Millisecond // a dead node may come back under its name with another address
	forgetAfter     = 24 * time.Hour
	rejoinEvery     = time.Second
	insistFor       = 15 * time.Second // after a start: others may hold the old address until they find it dead
	lookForLost     = 5 * time.Second
	lostAtOnce      = 4 // nodes that are asked; the next ones the next time
	leaveWithin     = 2 * time.Second
	warnEvery       = time.Minute
	maxAwareness    = 2 // a slow machine may probe this much slower
	streamTimeout   = 3 * time.Second
	maxViewNodes    = 1024
	maxClusterBytes = 255
)

// Config of a Members. Zero values mean the documented default.
type Config struct {
	ID          placement.NodeID
	Incarnation placement.Incarnation
	Name        string // for people
	Cluster     string // the cluster's UUID, 1 to 255 bytes: gossip of another cluster is dropped
	Key         []byte // gossip key, 16, 24 or 32 bytes; nil: not encrypted
	Bind        string // IP literal and port to listen on
	Advertise   string // IP literal and port told to others, port 0: that of Bind; "": Bind
	PeerAddress string
	RPCAddress  string
	Seeds       []string // peer addresses, host:port, of nodes to join
	// Find asks nodes at these peer addresses, and returns the gossip addresses of those that answer. nil if this node
	// looks for no other.
	Find func(ctx context.Context, peers []string) []string

	Logger *slog.Logger // state changes only; nil: none

	transport memberlist.Transport // for tests
}

// Members is this node's part in gossip. All methods may be called at the same
// time from many goroutines.
type Members struct {
	cfg    Config
	list   *memberlist.Memberlist
	own    *delegate
	events *events
	view   atomic.Pointer[placement.View]
	ctx    context.Context // ends with Close
	cancel context.CancelFunc
	loops  sync.WaitGroup
	others *conflicts
	lines  *logWriter
	tried  chan struct{} // closed after the first try to join
	warned time.Time     // owned by rejoin

	unheard atomic.Bool

	mu      sync.Mutex
	changed chan struct{} // closed and replaced at each new view
	closed  bool
}

// Open starts gossip. Seeds that do not answer are no error: a node that is
// alone is the first. On error nothing runs.
func Open(cfg Config) (*Members, error) {
	if cfg.Logger == nil {
		cfg.Logger = slog.New(slog.DiscardHandler)
	}
	own := meta{id: cfg.ID, incarnation: cfg.Incarnation, name: cfg.Name, peer: cfg.PeerAddress, rpc: cfg.RPCAddress}
	_, metaErr := own.encode()
	lines := &logWriter{log: cfg.Logger, told: placement.Seldom{Every: warnEvery}}
	conf, err := libraryConfig(&cfg, lines)
	if err := errors.Join(metaErr, err); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	m := &Members{cfg: cfg, own: &delegate{}, events: newEvents(), changed: make(chan struct{}), tried: make(chan struct{}), lines: lines}
	m.others = &conflicts{self: cfg.ID.String(), twins: make(chan string, 1)}
	m.own.meta.Store(&own)
	m.ctx, m.cancel = context.WithCancel(context.Background())
	m.view.Store(&placement.View{})
	conf.Delegate = m.own
	conf.Events = m.events
	conf.Conflict = m.others
	if m.list, err = memberlist.Create(conf); err != nil {
		m.cancel()
		return nil, fmt.Errorf("gossip on %s: %w", cfg.Bind, err)
	}
	m.loops.Go(m.build)  // owner: Members; exits at Close
	m.loops.Go(m.rejoin) // owner: Members; exits at Close
	return m, nil
}

func libraryConfig(cfg *Config, lines *logWriter) (*memberlist.Config, error) {
	conf := memberlist.DefaultLANConfig()
	var problems []error
	if cfg.Cluster == "" || len(cfg.Cluster) > maxClusterBytes {
		problems = append(problems, fmt.Errorf("cluster id of %d bytes, want 1 to %d", len(cfg.Cluster), maxClusterBytes))
	}
	if n := len(cfg.Key); n != 0 && n != 16 && n != 24 && n != 32 {
		problems = append(problems, fmt.Errorf("gossip key of %d bytes, want 16, 24 or 32", n))
	}
	var err error
	if conf.BindAddr, conf.BindPort, err = literal(cfg.Bind); err != nil {
		problems = append(problems, err)
	}
	// The library takes the port to advertise from its own field even if the
	// other one is set, so both always are.
	conf.AdvertiseAddr, conf.AdvertisePort = conf.BindAddr, conf.BindPort
	if cfg.Advertise != "" {
		if conf.AdvertiseAddr, conf.AdvertisePort, err = literal(cfg.Advertise); err != nil {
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
	conf.ProbeInterval, conf.ProbeTimeout = probeInterval, probeTimeout
	conf.GossipInterval, conf.PushPullInterval = gossipInterval, pushPull
	conf.SuspicionMult, conf.SuspicionMaxTimeoutMult = suspicionMult, suspicionMost
	conf.AwarenessMaxMultiplier = maxAwareness
	conf.DeadNodeReclaimTime = reclaimAfter
	conf.TCPTimeout = streamTimeout
	conf.Transport = cfg.transport
	conf.Logger = log.New(lines, "", 0)
	return conf, nil
}

// literal splits ip:port; the library takes no names.
func literal(addr string) (ip string, port int, err error) {
	host, service, err := net.SplitHostPort(addr)
	if err != nil || net.ParseIP(host) == nil {
		return "", 0, fmt.Errorf("gossip address %q is not ip:port", addr)
	}
	if port, err = strconv.Atoi(service); err != nil || port < 0 || port > 65535 {
		return "", 0, fmt.Errorf("gossip address %q has no valid port", addr)
	}
	return host, port, nil
}

// logWriter keeps the library's debug lines out of the log, and counts what came in and
// was dropped: the library tells of that in its log only, with where it came from.
type logWriter struct {
	log     *slog.Logger
	refused atomic.Int64

	mu   sync.Mutex
	told placement.Seldom
}

func (w *logWriter) Write(line []byte) (int, error) {
	if !bytes.Contains(line, []byte("[ERR]")) && !bytes.Contains(line, []byte("[WARN]")) {
		return len(line), nil
	}
	text := string(bytes.TrimSpace(line))
	w.log.Debug("gossip", "line", text)
	if bytes.Contains(line, []byte(" from=")) {
		w.refused.Add(1)
		w.mu.Lock()
		more, due := w.told.Due("", time.Now())
		w.mu.Unlock()
		if due {
			w.log.Warn("gossip that came in is refused: it is of another cluster or key, or none", "more_like_it", more, "line", text)
		}
	}
	return len(line), nil
}

// delegate says what this node is and takes no messages.
type delegate struct{ meta atomic.Pointer[meta] }

// NodeMeta implements memberlist.Delegate.
func (d *delegate) NodeMeta(int) []byte {
	b, err := d.meta.Load().encode()
	if err != nil {
		return nil // Open has encoded it; leaving changes no length
	}
	return b
}

// NotifyMsg implements memberlist.Delegate.
func (*delegate) NotifyMsg([]byte) {}

// GetBroadcasts implements memberlist.Delegate.
func (*delegate) GetBroadcasts(int, int) [][]byte { return nil }

// LocalState implements memberlist.Delegate.
func (*delegate) LocalState(bool) []byte { return nil }

// MergeRemoteState implements memberlist.Delegate.
func (*delegate) MergeRemoteState([]byte, bool) {}

// events notes what the library says. Its methods run under the library's lock:
// they copy and return.
type events struct {
	wake chan struct{}

	mu  sync.Mutex
	now map[string]change // by name: only the last counts, so it is bounded by the nodes
}

type change struct {
	meta []byte
	seen bool
}

func newEvents() *events {
	return &events{wake: make(chan struct{}, 1), now: map[string]change{}}
}

func (e *events) note(n *memberlist.Node, seen bool) {
	c := change{meta: slices.Clone(n.Meta), seen: seen}
	e.mu.Lock()
	e.now[n.Name] = c
	e.mu.Unlock()
	select {
	case e.wake <- struct{}{}:
	default:
	}
}

// NotifyJoin implements memberlist.EventDelegate.
func (e *events) NotifyJoin(n *memberlist.Node) { e.note(n, true) }

// NotifyUpdate implements memberlist.EventDelegate.
func (e *events) NotifyUpdate(n *memberlist.Node) { e.note(n, true) }

// NotifyLeave implements memberlist.EventDelegate.
func (e *events) NotifyLeave(n *memberlist.Node) { e.note(n, false) }

func (e *events) take() map[string]change {
	e.mu.Lock()
	defer e.mu.Unlock()
	out := e.now
	e.now = map[string]change{}
	return out
}

// conflicts notes what is said of nodes that are at two addresses. Others keep to the
// one they know until it is dead.
type conflicts struct {
	self  string // name of this node
	count atomic.Int64
	twins chan string // peer addresses of those with this node's name; holds one
}

// NotifyConflict implements memberlist.ConflictDelegate. It runs under the library's lock.
func (c *conflicts) NotifyConflict(_, other *memberlist.Node) {
	c.count.Add(1)
	if said, err := decodeMeta(other.Meta); err == nil && other.Name == c.self && !said.leaving {
		select {
		case c.twins <- said.peer:
		default: // one is enough
		}
	}
}

// build makes a new view of what changed.
func (m *Members) build() {
	for {
		select {
		case <-m.ctx.Done():
			return
		case <-m.events.wake:
		}
		m.publish(nextView(m.view.Load(), m.events.take(), time.Now()))
	}
}

func (m *Members) publish(v *placement.View) {
	m.view.Store(v)
	m.mu.Lock()
	defer m.mu.Unlock()
	close(m.changed)
	m.changed = make(chan struct{})
}

// nextView is the view after some changes: a node that is gone stays in it for a
// day, so that others can tell how long it has been.
func nextView(old *placement.View, changes map[string]change, now time.Time) *placement.View {
	nodes := map[placement.NodeID]placement.NodeInfo{}
	for _, n := range old.Nodes {
		if n.Seen || now.Sub(n.Since) < forgetAfter {
			nodes[n.ID] = n
		}
	}
	for name, c := range changes {
		id, err := placement.ParseNodeID(name)
		if err != nil {
			continue // not one of ours: names are ids
		}
		n, known := nodes[id]
		if !known && len(nodes) >= maxViewNodes {
			continue
		}
		left := false
		if said, err := decodeMeta(c.meta); err == nil && said.id == id && said.incarnation >= n.Incarnation {
			n.Incarnation, n.Name, n.PeerAddress, n.RPCAddress = said.incarnation, said.name, said.peer, said.rpc
			left = said.leaving
		}
		if n.ID = id; !known || n.Seen != c.seen || n.Left != left {
			n.Since = now
		}
		n.Seen, n.Left = c.seen, left
		nodes[id] = n
	}
	v := &placement.View{Version: old.Version + 1, Nodes: make([]placement.NodeInfo, 0, len(nodes))}
	for _, n := range nodes {
		v.Nodes = append(v.Nodes, n)
	}
	slices.SortFunc(v.Nodes, func(a, b placement.NodeInfo) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return v
}

// rejoin contacts seeds for some time after the start, and again whenever this node is alone. It looks for nodes that
// were lost as long as they are remembered: the library itself forgets a dead node after half a minute, and both sides of
// a split that lasted longer would stay apart.
func (m *Members) rejoin() {
	tick := time.NewTicker(rejoinEvery)
	defer tick.Stop()
	start := time.Now()
	looked, turn := start, 0
	for first := true; ; first = false {
		var peers []string
		lost, alone := m.lost()
		if len(lost) == 0 && !alone {
			m.unheard.Store(false)
		}
		if len(lost) > 0 && time.Since(looked) >= lookForLost {
			for i := range min(lostAtOnce, len(lost)) {
				peers = append(peers, lost[(turn+i)%len(lost)])
			}
			looked, turn = time.Now(), turn+lostAtOnce
		}
		if time.Since(start) < insistFor || alone {
			peers = append(peers, m.cfg.Seeds...)
		}
		if m.cfg.Find != nil && len(peers) > 0 {
			m.join(m.cfg.Find(m.ctx, peers))
		}
		if first {
			close(m.tried)
		}
		select {
		case <-m.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// join contacts nodes one by one: the library cannot be told to end a try, and Close
// waits for it.
func (m *Members) join(gossip []string) {
	var errs []error
	for _, at := range gossip {
		if m.ctx.Err() != nil {
			return
		}
		if _, err := m.list.Join([]string{at}); err != nil {
			errs = append(errs, err)
		}
	}
	if len(gossip) > 0 {
		m.unheard.Store(len(errs) == len(gossip))
	}
	if err := errors.Join(errs...); err != nil && len(errs) == len(gossip) {
		if now := time.Now(); now.Sub(m.warned) >= warnEvery {
			m.warned = now
			m.cfg.Logger.Warn("nodes that answer on their peer port cannot be reached by gossip: is the gossip key the same, and are UDP and TCP open?", "gossip", gossip, "err", err)
		}
	}
}

// lost are the peer addresses of nodes that are gone and did not leave, but for those which
// other nodes have now.
func (m *Members) lost() (peers []string, alone bool) {
	alone = true
	taken := map[string]bool{}
	for _, n := range m.view.Load().Nodes {
		switch {
		case n.ID == m.cfg.ID:
			taken[n.PeerAddress] = true
		case n.Seen:
			alone, taken[n.PeerAddress] = false, true
		case !n.Left && n.PeerAddress != "":
			peers = append(peers, n.PeerAddress)
		}
	}
	return slices.DeleteFunc(peers, func(at string) bool { return taken[at] }), alone
}

// View is the cluster as it is seen now. Never nil.
func (m *Members) View() *placement.View { return m.view.Load() }

// Changed is closed at the next new view.
func (m *Members) Changed() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// JoinAttempted is closed when this node has tried for the first time to join others: what they
// know of it has been heard.
func (m *Members) JoinAttempted() <-chan struct{} { return m.tried }

// Duplicates tells the peer address at which others see a node of this node's id: itself, as
// it was before it restarted elsewhere, or another process with its identity.
func (m *Members) Duplicates() <-chan string { return m.others.twins }

// Conflicts counts what was said of nodes at another address than the one they are known
// at: they restarted elsewhere, or two have one identity.
func (m *Members) Conflicts() int64 { return m.others.count.Load() }

// GossipBlocked reports that other nodes answer on their peer port, and none of them to gossip.
func (m *Members) GossipBlocked() bool { return m.unheard.Load() }

// Refused counts what came in and was dropped: gossip of another cluster or key, or none.
func (m *Members) Refused() int64 { return m.lines.refused.Load() }

// Address is the gossip address that others reach this node at.
func (m *Members) Address() string { return m.list.LocalNode().Address() }

// Leave tells the others that this node goes in good order, waits for that at
// most 2 s, and stops. Without Leave, after Close, the others find out by
// themselves. A second call, and one after Close, does nothing.
func (m *Members) Leave() error { return m.stop(true) }

// Close stops gossip at once and joins what was started. A second call does
// nothing.
func (m *Members) Close() error { return m.stop(false) }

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
	if leave { // before Shutdown: afterwards the library panics
		said := *m.own.meta.Load()
		said.leaving = true
		m.own.meta.Store(&said)
		err = errors.Join(m.list.UpdateNode(leaveWithin/2), m.list.Leave(leaveWithin/2))
	}
	err = errors.Join(err, m.list.Shutdown())
	m.loops.Wait()
	return err
}
