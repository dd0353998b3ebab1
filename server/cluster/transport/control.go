package transport

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// control is the dialing side of a control connection, which is this node's failure detector for
// one peer. It sends pings and corruption reports, and reads pongs. Each pong gives a round-trip
// time and the peer's backlog (the page bytes that the peer still has to send), both of which are
// used to choose a source for a page. If a ping goes unanswered, the peer is marked unhealthy.
//
// The accepting side is Transport.serveControl.
type control struct {
	remote *remote
	conn   *peer.Conn
	out    *outbox

	alive  context.Context // ends with the connection
	cancel context.CancelFunc

	mu struct {
		sync.Mutex
		lastPing     time.Time
		awaitingPong bool
	}
}

func newControl(p *remote, conn *peer.Conn) *control {
	c := &control{remote: p, conn: conn, out: newOutbox(conn.Conn, p.t.cfg.IOTimeout)}
	c.alive, c.cancel = context.WithCancel(p.t.ctx)
	return c
}

// Monitor implements peer.Monitor. It starts pinging node if necessary and returns a context that
// ends when the node stops responding. It fails immediately with paging.ErrUnavailable while the
// node is marked unhealthy.
func (t *Transport) Monitor(ctx context.Context, node ids.NodeID) (context.Context, error) {
	if !t.beginWork() {
		return nil, fmt.Errorf("connect to node %s: %w", node.Short(), paging.ErrClosed)
	}
	defer t.running.Done()

	p := t.remote(node)
	if p == nil {
		return nil, fmt.Errorf("connect to node %s: it is the local node, or there are too many peers: %w",
			node.Short(), paging.ErrUnavailable)
	}

	c, err := p.controlConn(ctx)
	if err != nil {
		return nil, err
	}
	return c.alive, nil
}

// controlConn returns the control connection to the peer, dialing if there is none.
func (p *remote) controlConn(ctx context.Context) (*control, error) {
	p.mu.Lock()
	c := p.mu.control
	p.mu.lastUsed = time.Now()
	p.mu.Unlock()
	if c != nil {
		return c, nil
	}
	if p.isUnhealthy() {
		return nil, fmt.Errorf("node %s is marked unhealthy: %w", p.id.Short(), paging.ErrUnavailable)
	}
	return p.dialControl(ctx)
}

// dialControl opens the control connection, unless a concurrent caller already has.
func (p *remote) dialControl(ctx context.Context) (*control, error) {
	if err := p.lockDial(ctx); err != nil {
		return nil, err
	}
	defer func() { <-p.dialing }()

	// Check again, because another caller may have connected while this one waited to dial.
	p.mu.Lock()
	c := p.mu.control
	p.mu.Unlock()

	if c != nil {
		return c, nil
	}

	conn, err := p.dial(ctx, peer.Control)
	if err != nil {
		return nil, err
	}

	// A successful dial counts as a probe, which makes an unhealthy peer eligible again.
	c = newControl(p, conn)
	p.mu.Lock()
	p.mu.control = c
	p.mu.health = p.mu.health.AfterProbe()
	p.mu.Unlock()

	if !p.t.startConn(conn, func() { _ = c.out.run(); closeQuietly(conn) }, c.run) {
		return nil, fmt.Errorf("node %s: %w", p.id.Short(), paging.ErrClosed)
	}
	return c, nil
}

// ping sends a ping if one is due and the previous one was answered.
func (c *control) ping(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Only one ping is outstanding at a time, so each pong is matched with lastPing.
	if c.mu.awaitingPong || now.Sub(c.mu.lastPing) < c.remote.t.cfg.pingInterval() {
		return
	}

	c.mu.awaitingPong = true
	c.mu.lastPing = now
	if c.out.send(header{kind: framePing}, nil) != nil {
		closeQuietly(c.conn)
	}
}

// run reads pongs until the connection ends.
func (c *control) run() {
	err := c.readPongs()
	closeQuietly(c.conn)
	c.out.close()

	c.mu.Lock()
	unanswered := c.mu.awaitingPong
	c.mu.Unlock()

	// Update the peer's health first, so that a caller who retries does not get this connection.
	c.remote.onControlClosed(c, err, unanswered)
	c.cancel()
}

// readPongs records each pong, and returns the error that ends the connection.
func (c *control) readPongs() error {
	var scratch [headerBytes]byte
	cfg := &c.remote.t.cfg
	for {
		// Pings are sent continuously, so a lack of pongs means that the peer or the network is
		// down.
		err := c.conn.SetReadDeadline(time.Now().Add(cfg.StallTimeout + cfg.pingInterval() + cfg.probeInterval()))
		if err != nil {
			return err
		}

		h, err := readHeader(c.conn, controlDialer, scratch[:], 0)
		if err != nil {
			return err
		}

		c.mu.Lock()
		expected := c.mu.awaitingPong
		rtt := time.Since(c.mu.lastPing)
		c.mu.awaitingPong = false
		c.mu.Unlock()

		if !expected {
			return fmt.Errorf("pong without a ping: %w", paging.ErrInvalid)
		}
		c.remote.recordPong(rtt, int64(h.value))
	}
}

// onControlClosed records the end of a control connection. It counts as a peer failure only if a
// ping was outstanding.
func (p *remote) onControlClosed(c *control, err error, pingOutstanding bool) {
	// If markUnhealthy closed this connection, the failure has been recorded already.
	p.mu.Lock()
	current := p.mu.control == c
	if current {
		p.mu.control = nil
	}
	p.mu.Unlock()
	if current && pingOutstanding && p.t.ctx.Err() == nil {
		p.t.metrics.recordClose(err)
		p.markUnhealthy(err)
	}
}

// reportCorruption notifies the peer that a page it sent failed its checksum. Delivery is best
// effort.
func (p *remote) reportCorruption(id paging.PageID) {
	p.mu.Lock()
	c := p.mu.control
	p.mu.Unlock()
	if c != nil {
		_ = c.out.send(header{kind: frameCorruptionReport}, encodeCorruptionReport(&id))
	}
}

// serveControl serves an incoming control connection until it ends.
func (t *Transport) serveControl(conn *peer.Conn) {
	if !t.trackConn(conn) {
		return
	}
	defer t.untrackConn(conn)

	for {
		if err := t.handleControlFrame(conn); err != nil {
			t.metrics.recordClose(err)
			return
		}
	}
}

// handleControlFrame reads and handles one ping or corruption report.
func (t *Transport) handleControlFrame(conn *peer.Conn) error {
	if err := conn.SetReadDeadline(time.Now().Add(t.serverIdleTimeout())); err != nil {
		return err
	}

	var scratch [headerBytes]byte
	h, err := readHeader(conn, controlServer, scratch[:], 0)
	if err != nil {
		return err
	}

	// An idle connection may wait long for a header, but the rest of the exchange must be prompt.
	if err := conn.SetDeadline(time.Now().Add(t.cfg.IOTimeout)); err != nil {
		return err
	}

	if h.kind == framePing {
		// The pong carries this node's backlog, which peers use to choose between sources.
		pong := header{kind: framePong, value: uint64(max(t.metrics.backlog.Load(), 0))}
		_, err := conn.Write(appendFrame(scratch[:0], pong, nil))
		return err
	}

	// The only other frame that this side accepts is a corruption report.
	payload, err := readPayload(conn, &h, nil)
	if err != nil {
		return err
	}

	page, err := decodeCorruptionReport(payload)
	if err != nil {
		return err
	}

	t.metrics.corruptionReports.Add(1)
	t.cfg.Source.ReportCorruption(conn.Node, page)
	return nil
}
