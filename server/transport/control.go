package transport

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/peer"
	"github.com/kvtier/kvtier/server/placement"
)

// control is the dialing side of a control connection. It sends pings and corruption reports, and
// reads pongs.
type control struct {
	p   *remote
	l   *peer.Conn
	out *outbox

	alive  context.Context // ends with the connection
	cancel context.CancelFunc

	mu struct {
		sync.Mutex
		lastPing     time.Time
		awaitingPong bool
	}
}

func newControl(p *remote, l *peer.Conn) *control {
	c := &control{p: p, l: l, out: newOutbox(l.Conn, p.t.cfg.IOTimeout)}
	c.alive, c.cancel = context.WithCancel(p.t.ctx)
	return c
}

// Monitor implements peer.Monitor. It starts pinging node if necessary and returns a context that
// ends when the node stops responding. It fails immediately with paging.ErrUnavailable while the
// node is marked unhealthy.
func (t *Transport) Monitor(ctx context.Context, node placement.NodeID) (context.Context, error) {
	if !t.begin() {
		return nil, fmt.Errorf("connect to node %s: %w", node.Short(), paging.ErrClosed)
	}
	defer t.running.Done()

	p := t.remote(node)
	if p == nil {
		return nil, fmt.Errorf("connect to node %s: it is the local node, or there are too many peers: %w", node.Short(), paging.ErrUnavailable)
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
	p.mu.used = time.Now()
	p.mu.Unlock()
	if c != nil {
		return c, nil
	}
	if p.out() {
		return nil, fmt.Errorf("node %s failed lately: %w", p.id.Short(), paging.ErrUnavailable)
	}
	return p.dialControl(ctx)
}

// dialControl opens the control connection, unless a concurrent caller already has.
func (p *remote) dialControl(ctx context.Context) (*control, error) {
	if err := p.token(ctx); err != nil {
		return nil, err
	}
	defer func() { <-p.dialing }()
	p.mu.Lock()
	c := p.mu.control
	p.mu.Unlock()
	if c != nil {
		return c, nil
	}
	l, err := p.dial(ctx, peer.Control)
	if err != nil {
		return nil, err
	}
	c = newControl(p, l)
	p.mu.Lock()
	p.mu.control = c
	p.mu.health = p.mu.health.Reached()
	p.mu.Unlock()
	if !p.t.run(l, func() { _ = c.out.run(); closeQuietly(l) }, c.run) {
		return nil, fmt.Errorf("node %s: %w", p.id.Short(), paging.ErrClosed)
	}
	return c, nil
}

// ping sends a ping if one is due and the previous one was answered.
func (c *control) ping(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.mu.awaitingPong || now.Sub(c.mu.lastPing) < c.p.t.cfg.pingEvery() {
		return
	}

	c.mu.awaitingPong = true
	c.mu.lastPing = now
	if c.out.send(header{kind: framePing}, nil) != nil {
		closeQuietly(c.l)
	}
}

// run reads pongs until the connection ends.
func (c *control) run() {
	err := c.readPongs()
	closeQuietly(c.l)
	c.out.close()

	c.mu.Lock()
	unanswered := c.mu.awaitingPong
	c.mu.Unlock()

	// Update the peer's health first, so that a caller who retries does not get this connection.
	c.p.lostControl(c, err, unanswered)
	c.cancel()
}

func (c *control) readPongs() error {
	var scratch [headerBytes]byte
	cfg := &c.p.t.cfg
	for {
		// Pings go out continuously, so silence means that the peer or the network is broken.
		if err := c.l.SetReadDeadline(time.Now().Add(cfg.StallAfter + cfg.pingEvery() + cfg.lookEvery())); err != nil {
			return err
		}
		h, err := readHeader(c.l, controlTarget, scratch[:], 0)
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
		c.p.ponged(rtt, int64(h.value))
	}
}

// lostControl records the end of a control connection. It counts as a peer failure only if a ping
// was outstanding.
func (p *remote) lostControl(c *control, err error, used bool) {
	p.mu.Lock()
	mine := p.mu.control == c
	if mine {
		p.mu.control = nil
	}
	p.mu.Unlock()
	if mine && used && p.t.ctx.Err() == nil {
		p.t.metrics.ended(err)
		p.failed(err)
	}
}

// doubt notifies the peer that a page it sent failed its checksum. Delivery is best effort.
func (p *remote) doubt(id paging.PageID) {
	p.mu.Lock()
	c := p.mu.control
	p.mu.Unlock()
	if c != nil {
		_ = c.out.send(header{kind: frameDoubt}, encodeDoubt(&id)) // if too much waits, the next receiver will tell
	}
}

// serveControl serves an incoming control connection until it ends.
func (t *Transport) serveControl(l *peer.Conn) {
	if !t.enter(l) {
		return
	}
	defer t.leave(l)

	for {
		if err := t.handleControlFrame(l); err != nil {
			t.metrics.ended(err)
			return
		}
	}
}

// handleControlFrame reads and handles one ping or corruption report.
func (t *Transport) handleControlFrame(l *peer.Conn) error {
	if err := l.SetReadDeadline(time.Now().Add(t.serveIdle())); err != nil {
		return err
	}
	var scratch [headerBytes]byte
	h, err := readHeader(l, controlSource, scratch[:], 0)
	if err != nil {
		return err
	}
	if err := l.SetDeadline(time.Now().Add(t.cfg.IOTimeout)); err != nil {
		return err
	}

	if h.kind == framePing {
		// The pong carries this node's backlog, which peers use to choose between sources.
		pong := header{kind: framePong, value: uint64(max(t.metrics.owed.Load(), 0))}
		_, err := l.Write(appendFrame(scratch[:0], pong, nil))
		return err
	}

	payload, err := readPayload(l, &h, nil)
	if err != nil {
		return err
	}
	page, err := decodeDoubt(payload)
	if err != nil {
		return err
	}
	t.metrics.doubts.Add(1)
	t.cfg.Source.Doubt(l.Node, page)
	return nil
}
