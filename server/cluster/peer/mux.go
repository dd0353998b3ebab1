package peer

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	mathrand "math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

const (
	maxHandshakes    = 64 // concurrent incoming handshakes
	raftBacklog      = 16 // Raft connections waiting for Accept
	acceptRetryDelay = 50 * time.Millisecond
)

// MuxConfig configures a Mux.
type MuxConfig struct {
	ID      ids.NodeID
	Cluster string // cluster UUID, up to 255 bytes; other clusters are refused
	Listen  string // host:port; port 0 picks a free port
	// Links lists this node's addresses for page transfers. The Mux listens on each, at the port of Listen.
	Links []netip.Addr
	// TLS secures all connections. If it is nil, only loopback addresses may be used, unless
	// Insecure is set.
	TLS      *TLS
	Insecure bool
	// Resolve returns a node's current peer address. It must be safe for concurrent use and must
	// not block.
	Resolve func(ids.NodeID) (address string, known bool)
	// Gossip returns this node's gossip address for joining nodes. If nil, discovery is disabled.
	Gossip func() string
	// Reserve is set, instead of Cluster, Resolve and Gossip, by a node that has no cluster yet.
	// The Mux then serves only discovery until Join is called. Reserve receives the address of the
	// founder (the node that may create the cluster) that a discovery request names, if any, and
	// returns the founder to put in the reply.
	Reserve func(founder string) string
	// MaxConns limits incoming connections of all kinds. The default is 4,096, which is enough
	// for 64 nodes with the maximum number of links and bulk connections.
	MaxConns int
	// HandshakeTimeout limits the time from connect to welcome. The default is 3 s.
	HandshakeTimeout time.Duration
	Network          Network      // nil means TCP
	Logger           *slog.Logger // nil disables logging

	// Versions returns the protocol versions to offer. The default is release.Supported.
	Versions func() release.Range
}

// withDefaults validates c and fills in its zero fields.
func (c MuxConfig) withDefaults() (MuxConfig, error) {
	var problems []error
	if c.ID == (ids.NodeID{}) {
		problems = append(problems, errors.New("ID is zero"))
	}
	if (c.Cluster == "" && c.Reserve == nil) || len(c.Cluster) > maxClusterBytes {
		problems = append(problems, fmt.Errorf("cluster id of %d bytes, want 1 to %d", len(c.Cluster), maxClusterBytes))
	}
	if c.Resolve == nil && c.Reserve == nil {
		problems = append(problems, errors.New("config field Resolve is nil"))
	}

	if c.TLS != nil && (c.TLS.Certificate == nil || c.TLS.Roots == nil) {
		problems = append(problems, errors.New("TLS needs both a certificate and roots"))
	}
	if c.MaxConns < 0 || c.HandshakeTimeout < 0 {
		problems = append(problems, errors.New("a limit or timeout is negative"))
	}
	if local, err := isLoopback(c.Listen); err != nil {
		problems = append(problems, err)
	} else if !local && c.TLS == nil && !c.Insecure && c.Network == nil {
		problems = append(problems, fmt.Errorf("peer port %s can be reached from other machines without TLS: "+
			"configure TLS, listen on 127.0.0.1, or set --insecure-listener peer", c.Listen))
	}

	if len(problems) > 0 {
		return c, fmt.Errorf("peer port: %w: %w", paging.ErrInvalid, errors.Join(problems...))
	}

	c.MaxConns = cmp.Or(c.MaxConns, 4096)
	c.HandshakeTimeout = cmp.Or(c.HandshakeTimeout, 3*time.Second)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Versions == nil {
		c.Versions = release.Supported
	}
	return c, nil
}

// isLoopback reports whether a host:port address is reachable only from this machine.
func isLoopback(address string) (bool, error) {
	host, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	if err != nil {
		return false, fmt.Errorf("peer address %q is not host:port", address)
	}
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback()), nil
}

// Mux is a node's peer port: listeners that carry connections of every Kind, and the dialer
// for the peer ports of other nodes.
//
// Each incoming connection gets a goroutine, which runs the handshake and then dispatches the
// connection. Raft connections are queued for Accept; other kinds go to the handler set with
// Handle. The port may be reachable by untrusted hosts, so the number of connections, the number of
// unfinished handshakes and the time for each handshake are all limited.
//
// It is safe for concurrent use.
type Mux struct {
	cfg       MuxConfig
	log       *slog.Logger
	processID ids.NodeID     // random; distinguishes processes that share a node ID
	listeners []net.Listener // the one for MuxConfig.Listen first
	links     []string       // see Links
	ctx       context.Context
	cancel    context.CancelFunc
	running   sync.WaitGroup

	raft   chan net.Conn              // waiting for Accept
	joined atomic.Pointer[Membership] // set by Join

	afterDiscovery atomic.Pointer[func(*Conn)] // see AfterDiscovery
	hasLeader      atomic.Bool                 // see SetHasLeader

	accepted    atomic.Int64
	dialsFailed atomic.Int64
	refused     [numRefusals]atomic.Int64

	mu struct {
		sync.Mutex
		closed bool
		conns  map[net.Conn]struct{} // incoming
		// Connections that have not finished their handshake.
		handshaking []net.Conn
		handlers    map[Kind]func(*Conn) // see Handle
	}
}

// Conn is a connection that has completed the handshake.
type Conn struct {
	net.Conn
	Node    ids.NodeID      // the node at the other end
	Version release.Version // negotiated protocol version

	raw net.Conn // the connection below TLS, whose Close never blocks
}

// Close closes the connection immediately, without a TLS shutdown.
func (conn *Conn) Close() error { return cmp.Or(conn.raw, conn.Conn).Close() }

// closeQuietly closes a connection that is being abandoned. Its reader and writer see the error.
func closeQuietly(c io.Closer) { _ = c.Close() }

// OpenMux starts listening. Raft connections queue up for Accept; other kinds are refused until
// they have a handler. An invalid config returns paging.ErrInvalid.
func OpenMux(cfg MuxConfig) (*Mux, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}

	m := &Mux{cfg: cfg, log: cfg.Logger, raft: make(chan net.Conn, raftBacklog)}
	_, _ = rand.Read(m.processID[:]) // never fails: crypto/rand aborts the process instead
	m.mu.conns = map[net.Conn]struct{}{}
	m.mu.handlers = map[Kind]func(*Conn){}

	// Without TLS, only loopback addresses may be dialed unless the operator allows otherwise.
	if m.cfg.Network == nil {
		m.cfg.Network = &TCP{allowRemote: cfg.TLS != nil || cfg.Insecure}
	}

	m.ctx, m.cancel = context.WithCancel(context.Background())
	if err := m.listen(); err != nil {
		return nil, errors.Join(err, m.Close())
	}
	if cfg.Gossip != nil || cfg.Reserve != nil {
		m.mu.handlers[discover] = m.serveDiscovery
	}
	m.running.Go(m.acceptAll)
	return m, nil
}

// acceptAll starts an accept loop for each listener.
func (m *Mux) acceptAll() {
	for _, listener := range m.listeners {
		m.running.Go(func() { m.acceptLoop(listener) })
	}
}

// listen opens the main listener, and one for each link that it does not cover.
func (m *Mux) listen() error {
	listener, err := m.cfg.Network.Listen(m.ctx, m.cfg.Listen)
	if err != nil {
		return fmt.Errorf("peer port on %s: %w", m.cfg.Listen, err)
	}
	m.listeners = append(m.listeners, listener)

	main, _ := netip.ParseAddrPort(listener.Addr().String()) // only a test's Network has other addresses
	for _, ip := range m.cfg.Links {
		address := netip.AddrPortFrom(ip, main.Port()).String()
		m.links = append(m.links, address)
		if main.Addr().IsUnspecified() || main.Addr() == ip {
			continue
		}

		if listener, err = m.cfg.Network.Listen(m.ctx, address); err != nil {
			return fmt.Errorf("peer link on %s: %w", address, err)
		}
		m.listeners = append(m.listeners, listener)
	}
	return nil
}

// Links returns the host:port of each of MuxConfig.Links. The caller must not modify it.
func (m *Mux) Links() []string { return m.links }

// Membership holds the settings of MuxConfig that depend on the cluster.
type Membership struct {
	Cluster string
	Resolve func(ids.NodeID) (address string, known bool)
	Gossip  func() string
}

// Join sets the cluster of a Mux that was opened without one. Call it once, before dialing.
func (m *Mux) Join(membership Membership) { m.joined.Store(&membership) }

// membership returns the settings passed to Join, or else those from the config.
func (m *Mux) membership() Membership {
	if joined := m.joined.Load(); joined != nil {
		return *joined
	}
	return Membership{m.cfg.Cluster, m.cfg.Resolve, m.cfg.Gossip}
}

// ID returns the local node's ID.
func (m *Mux) ID() ids.NodeID { return m.cfg.ID }

// Addr returns the main address that the Mux listens on.
func (m *Mux) Addr() net.Addr { return m.listeners[0].Addr() }

// Close stops listening, closes incoming connections and waits for their handlers. Afterwards
// Accept and Dial return paging.ErrClosed. Close the Mux's users first. It is idempotent.
func (m *Mux) Close() error {
	m.mu.Lock()
	isFirstClose := !m.mu.closed
	m.mu.closed = true
	for c := range m.mu.conns {
		closeQuietly(c)
	}
	m.mu.Unlock()

	if !isFirstClose {
		return nil
	}

	m.cancel()
	var err error
	for _, listener := range m.listeners {
		err = errors.Join(err, listener.Close())
	}
	m.running.Wait()
	return err
}

// Accept returns the next incoming Raft connection.
func (m *Mux) Accept(ctx context.Context) (net.Conn, error) {
	if m.ctx.Err() != nil { // queued connections are already closed
		return nil, fmt.Errorf("peer port: %w", paging.ErrClosed)
	}
	select {
	case c := <-m.raft:
		return c, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-m.ctx.Done():
		return nil, fmt.Errorf("peer port: %w", paging.ErrClosed)
	}
}

// Dial opens a Raft connection. See DialKind for its errors.
func (m *Mux) Dial(ctx context.Context, node ids.NodeID) (net.Conn, error) {
	conn, err := m.DialKind(ctx, node, Raft)
	if err != nil {
		return nil, err
	}
	return conn, nil
}

// Handle sets the handler for a kind of connection; nil removes it. The Mux closes each connection
// when its handler returns.
func (m *Mux) Handle(kind Kind, handler func(*Conn)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mu.handlers[kind] = handler
}

// acceptsKind reports whether a new connection of the given kind can be served now.
func (m *Mux) acceptsKind(kind Kind) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return (kind == Raft && len(m.raft) < raftBacklog) || m.mu.handlers[kind] != nil
}

// DialKind connects to a node within HandshakeTimeout. It returns a *RefusedError,
// paging.ErrUnavailable if the address is unknown or nothing responds, paging.ErrDenied if a
// different node responds, or paging.ErrClosed. If a certificate is at fault, the error also holds
// a *TLSError.
func (m *Mux) DialKind(ctx context.Context, node ids.NodeID, kind Kind) (*Conn, error) {
	if m.ctx.Err() != nil {
		return nil, fmt.Errorf("peer port: %w", paging.ErrClosed)
	}

	address, known := m.membership().Resolve(node)
	if !known {
		return nil, fmt.Errorf("resolve address of node %s: %w", node.Short(), paging.ErrUnavailable)
	}
	return m.DialAddress(ctx, node, address, kind)
}

// DialAddress is like DialKind for one of the node's Links.
func (m *Mux) DialAddress(ctx context.Context, node ids.NodeID, address string, kind Kind) (*Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, m.cfg.HandshakeTimeout)
	defer cancel()

	conn, err := m.connect(ctx, address, node, kind)
	if err == nil {
		return conn, nil
	}

	m.dialsFailed.Add(1)

	// A rejection keeps its own sentinel. Any other failure means that the node is unavailable.
	var refused *RefusedError
	if errors.As(err, &refused) || errors.Is(err, paging.ErrDenied) || errors.Is(err, paging.ErrIncompatible) {
		return nil, fmt.Errorf("%s connection to %s: %w", kind, address, err)
	}

	return nil, fmt.Errorf("%s connection to node %s at %s: %w: %w",
		kind, node.Short(), address, paging.ErrUnavailable, err)
}

// connect dials address and runs the TLS and peer handshakes.
func (m *Mux) connect(ctx context.Context, address string, node ids.NodeID, kind Kind) (*Conn, error) {
	raw, err := m.cfg.Network.Dial(ctx, address)
	if err != nil {
		return nil, err
	}

	conn := &Conn{Conn: raw, raw: raw, Node: node}

	// The handshake uses blocking I/O; closing the socket is how ctx interrupts it.
	stop := context.AfterFunc(ctx, func() { closeQuietly(raw) })
	if m.cfg.TLS != nil {
		conn.Conn, err = m.cfg.TLS.dial(ctx, raw, node)
		if errors.Is(err, errCertMismatch) {
			err = fmt.Errorf("%w: %w", err, paging.ErrDenied)
		}
	}
	if err == nil {
		conn.Version, err = m.clientHandshake(conn.Conn, kind, node)
	}

	if !stop() && err == nil { // ctx ended and closed the socket
		err = ctx.Err()
	}
	if err != nil {
		closeQuietly(raw)
		return nil, errors.Join(explainTLS(err), ctx.Err())
	}
	return conn, nil
}

// acceptLoop starts a goroutine for each incoming connection until the Mux is closed.
func (m *Mux) acceptLoop(listener net.Listener) {
	for {
		c, err := listener.Accept()
		switch {
		case m.ctx.Err() != nil || errors.Is(err, net.ErrClosed):
			if err == nil {
				closeQuietly(c)
			}
			return
		case err != nil: // out of descriptors or memory
			m.log.Warn("accept on the peer port failed", "error", err)
			sleep(m.ctx, acceptRetryDelay)
			continue
		}

		if !m.trackConn(c) {
			m.refused[Overloaded].Add(1)
			closeQuietly(c)
			continue
		}
		m.running.Go(func() { m.serveConn(c) })
	}
}

// sleep waits for d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	}
}

// trackConn registers an incoming connection. It returns false if the Mux is full or closed.
func (m *Mux) trackConn(c net.Conn) bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	if m.mu.closed || len(m.mu.conns) >= m.cfg.MaxConns {
		return false
	}

	// Connections that never send a hello must not lock out real peers. When the limit is reached,
	// evict a random unfinished handshake. A real peer finishes quickly, so it is rarely the one
	// evicted.
	if len(m.mu.handshaking) == maxHandshakes {
		i := mathrand.IntN(maxHandshakes)
		closeQuietly(m.mu.handshaking[i])
		m.mu.handshaking = slices.Delete(m.mu.handshaking, i, i+1)
	}

	m.mu.handshaking = append(m.mu.handshaking, c)
	m.mu.conns[c] = struct{}{}
	return true
}

// finishHandshake unregisters a handshake. It returns false if the connection was evicted.
func (m *Mux) finishHandshake(c net.Conn) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	i := slices.Index(m.mu.handshaking, c)
	if i >= 0 {
		m.mu.handshaking = slices.Delete(m.mu.handshaking, i, i+1)
	}
	return i >= 0
}

// untrackConn frees an incoming connection's place under MaxConns.
func (m *Mux) untrackConn(c net.Conn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.mu.conns, c)
}

// serveConn runs the handshake on an incoming connection and dispatches it by kind.
func (m *Mux) serveConn(raw net.Conn) {
	ctx, cancel := context.WithTimeout(m.ctx, m.cfg.HandshakeTimeout)
	conn, kind, reason := m.serverHandshake(ctx, raw)
	cancel()

	// A connection that trackConn evicted has been closed, whatever the result of its handshake.
	if !m.finishHandshake(raw) {
		reason = Overloaded
	}
	if reason != NotRefused {
		m.refused[reason].Add(1)
		closeQuietly(raw)
		m.untrackConn(raw)
		return
	}

	m.accepted.Add(1)

	// A Raft connection outlives this goroutine, and is closed by the caller of Accept. Other kinds
	// are served here until their handler returns.
	if kind == Raft {
		m.enqueueRaft(conn)
		return
	}

	m.mu.Lock()
	handler := m.mu.handlers[kind]
	m.mu.Unlock()

	if handler != nil {
		handler(conn)
	}
	closeQuietly(raw)
	m.untrackConn(raw)
}

// enqueueRaft passes a connection to Accept, or closes it if the backlog is full.
func (m *Mux) enqueueRaft(conn *Conn) {
	select {
	case m.raft <- &trackedConn{Conn: conn, mux: m}:
	default:
		m.refused[Overloaded].Add(1)
		closeQuietly(conn)
		m.untrackConn(conn.raw)
	}
}

// trackedConn is an incoming connection that the caller of Accept must close.
type trackedConn struct {
	*Conn
	mux *Mux
}

// Close implements net.Conn.
func (t *trackedConn) Close() error {
	t.mux.untrackConn(t.raw)
	return t.Conn.Close()
}

// serverHandshake accepts TLS, reads the hello and sends the welcome.
func (m *Mux) serverHandshake(ctx context.Context, raw net.Conn) (*Conn, Kind, Refusal) {
	// The handshake uses blocking I/O, so its timeout works by closing the socket.
	stop := context.AfterFunc(ctx, func() { closeQuietly(raw) })
	defer stop()

	conn := &Conn{Conn: raw, raw: raw}
	certMatches := func(ids.NodeID) bool { return true }
	if m.cfg.TLS != nil {
		var err error
		if conn.Conn, certMatches, err = m.cfg.TLS.accept(ctx, raw); err != nil {
			return nil, 0, m.timeoutOr(ctx, NoTLS)
		}
	}

	h, err := readHello(conn.Conn)
	if err != nil {
		return nil, 0, m.timeoutOr(ctx, Malformed)
	}

	// Send the welcome even for a refusal, so that the dialer learns the reason.
	w := m.validateHello(&h, certMatches)
	if _, err := conn.Write(w.encode()); err != nil && w.refusal == NotRefused {
		return nil, 0, m.timeoutOr(ctx, Malformed)
	}
	if w.refusal != NotRefused {
		return nil, 0, w.refusal
	}

	// If the timeout has already fired, the socket is closed and cannot be handed on.
	if !stop() {
		return nil, 0, TooSlow
	}

	conn.Node = h.from
	conn.Version, _ = w.versions.Negotiate(h.versions)
	return conn, h.kind, NotRefused
}

// timeoutOr returns TooSlow if ctx has ended, and otherwise reason.
func (m *Mux) timeoutOr(ctx context.Context, reason Refusal) Refusal {
	if ctx.Err() != nil {
		return TooSlow
	}
	return reason
}

// MuxMetrics holds the peer port's counters.
type MuxMetrics struct {
	Conns       int64            // open incoming connections
	Accepted    int64            // successful incoming handshakes
	Refused     map[string]int64 // rejected connections for every Refusal, including zero counts
	DialsFailed int64
}

// Metrics returns a snapshot of the counters.
func (m *Mux) Metrics() MuxMetrics {
	out := MuxMetrics{
		Accepted:    m.accepted.Load(),
		DialsFailed: m.dialsFailed.Load(),
		Refused:     map[string]int64{},
	}

	for r := NotRefused + 1; r < numRefusals; r++ {
		out.Refused[r.String()] = m.refused[r].Load()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	out.Conns = int64(len(m.mu.conns))
	return out
}
