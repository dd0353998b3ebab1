// Package conngate bounds what connections can consume before they have authenticated.
//
// A [Gate] holds a fixed number of anonymous (unauthenticated) connections, each for a limited
// time. When it is full, a new connection evicts the oldest connection of the source (IP address or
// local user) that has the most connections in the gate. So idle connections cannot block new
// clients, and a flood mostly evicts its own connections. A connection leaves the gate when its
// protocol has authenticated it; from then on it counts against its tenant instead.
package conngate

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// evictionGrace is how long a new connection is safe from eviction. A burst of legitimate clients
// therefore waits in the kernel's backlog instead of displacing each other.
const evictionGrace = 200 * time.Millisecond

// Limits configures a Gate.
type Limits struct {
	Conns   int           // anonymous connections at a time
	Timeout time.Duration // how long each may stay anonymous

	// HandshakeBytes limits what a connection may send before EndHandshake. Without it, crypto/tls
	// alone buffers up to 256 KiB.
	HandshakeBytes int64
}

// Gate tracks the anonymous connections of any number of listeners. It is safe for concurrent use.
type Gate struct {
	limits  Limits
	vacancy chan struct{} // signaled when a connection leaves
	dropped atomic.Uint64

	mu    sync.Mutex
	conns []*Conn // oldest first
}

// NewGate returns an empty gate.
func NewGate(limits Limits) *Gate {
	return &Gate{limits: limits, vacancy: make(chan struct{}, 1)}
}

// Metrics holds a gate's statistics.
type Metrics struct {
	Conns   int    // anonymous connections now
	Dropped uint64 // closed for their age, to make room, or for exceeding a limit
}

// Metrics returns the current statistics.
func (g *Gate) Metrics() Metrics {
	g.mu.Lock()
	defer g.mu.Unlock()
	return Metrics{len(g.conns), g.dropped.Load()}
}

// Listen returns a listener that takes ownership of l and passes each accepted connection through
// the gate. Its connections have type *Conn.
func (g *Gate) Listen(l net.Listener) net.Listener { return listener{l, g} }

type listener struct {
	net.Listener
	gate *Gate
}

// Accept implements net.Listener.
func (l listener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return l.gate.Admit(raw), nil
}

// Admit takes ownership of a new connection. If the gate is full, Admit waits until another
// connection leaves or is old enough to be evicted.
func (g *Gate) Admit(raw net.Conn) *Conn {
	c := &Conn{Conn: raw, gate: g, source: sourceOf(raw)}
	c.handshakeBytes.Store(g.limits.HandshakeBytes)
	for {
		victim := g.tryAdd(c)
		if victim == nil {
			return c
		}

		select {
		case <-g.vacancy:
		case <-time.After(time.Until(victim.admittedAt.Add(evictionGrace))):
			victim.evict()
		}
	}
}

// tryAdd adds c to the gate and returns nil. If the gate is full, it instead returns the connection
// to evict.
func (g *Gate) tryAdd(c *Conn) (victim *Conn) {
	g.mu.Lock()
	defer g.mu.Unlock()

	if len(g.conns) < g.limits.Conns {
		c.admittedAt = time.Now()
		c.expiry = time.AfterFunc(g.limits.Timeout, c.evict)
		g.conns = append(g.conns, c)
		return nil
	}

	// Choose the oldest connection of the source that has the most.
	perSource := map[string]int{}
	for _, other := range g.conns {
		perSource[other.source]++
	}
	for _, other := range g.conns {
		if victim == nil || perSource[other.source] > perSource[victim.source] {
			victim = other
		}
	}
	return victim
}

// removeLocked takes c out of the gate and wakes a waiting Admit. It reports whether c was in the
// gate.
func (g *Gate) removeLocked(c *Conn) bool {
	i := slices.Index(g.conns, c)
	if i < 0 {
		return false
	}

	g.conns = slices.Delete(g.conns, i, i+1)
	c.expiry.Stop()
	select {
	case g.vacancy <- struct{}{}:
	default:
	}
	return true
}

// sourceOf identifies who opened a connection: a remote IP address or a local user.
func sourceOf(c net.Conn) string {
	if addr, ok := c.RemoteAddr().(*net.TCPAddr); ok {
		return addr.IP.String()
	}
	if cred, err := PeerCredentials(c); err == nil {
		return fmt.Sprint("uid ", cred.Uid)
	}
	return ""
}

// PeerCredentials returns the process at the other end of a Unix socket.
func PeerCredentials(c net.Conn) (cred *syscall.Ucred, err error) {
	err = Control(c, func(fd int) (err error) {
		cred, err = syscall.GetsockoptUcred(fd, syscall.SOL_SOCKET, syscall.SO_PEERCRED)
		return err
	})
	return cred, err
}

// Control calls f with the descriptor of a socket.
func Control(c net.Conn, f func(fd int) error) error {
	socket, ok := c.(syscall.Conn)
	if !ok {
		return errors.ErrUnsupported
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return err
	}

	var result error
	if err := raw.Control(func(fd uintptr) { result = f(int(fd)) }); err != nil {
		return err
	}
	return result
}
