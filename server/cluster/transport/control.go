package transport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// control is the dialing side of a control connection, which is this node's failure detector for
// one link. It sends pings and corruption reports, and reads pongs. Each pong gives a round-trip
// time and the peer's backlog (the page bytes that the peer still has to send), both of which are
// used to choose a source for a page. If a ping goes unanswered, the link fails. Pongs also list
// the addresses that the peer offers for pages.
//
// The accepting side is Transport.serveControl.
type control struct {
	links *peerLinks
	link  *link
	conn  *peer.Conn
	out   *outbox

	alive  context.Context // ends with the connection
	cancel context.CancelFunc

	mu struct {
		sync.Mutex
		lastPing     time.Time
		awaitingPong bool
	}
}

func newControl(links *peerLinks, l *link, conn *peer.Conn) *control {
	c := &control{links: links, link: l, conn: conn, out: newOutbox(conn.Conn, links.t.cfg.IOTimeout)}
	c.alive, c.cancel = context.WithCancel(links.t.ctx)
	return c
}

// Monitor implements peer.Monitor. It starts pinging node if necessary and returns a context that
// ends when the node stops responding on its main link. It fails immediately with
// paging.ErrUnavailable while that link is down.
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

	p.markUsed()
	c, err := p.links.mainControl(ctx)
	if err != nil {
		return nil, err
	}
	return c.alive, nil
}

// mainControl returns the control connection of the main link, dialing if there is none.
func (ls *peerLinks) mainControl(ctx context.Context) (*control, error) {
	ls.mu.Lock()
	c, works := ls.main.control, ls.main.worksLocked()
	ls.mu.Unlock()

	switch {
	case c != nil:
		return c, nil
	case !works:
		return nil, fmt.Errorf("node %s is marked unhealthy: %w", ls.remote.id.Short(), paging.ErrUnavailable)
	}
	return ls.dialControl(ctx, ls.main)
}

// check implements carrier. It pings the links that have a control connection, and redials the others.
func (ls *peerLinks) check(now time.Time) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	for _, l := range ls.allLocked() {
		backingOff := l.health.Unhealthy() && !l.health.ProbeDue(now)
		switch {
		case l.control != nil:
			l.control.ping(now)
		case l.probing || backingOff:

		// Only main links take a permit, so that addresses without a route cannot delay a peer's return.
		case l != ls.main || ls.t.probes.tryAcquire(1):
			l.probing = true
			ls.t.running.Go(func() { ls.redial(l) })
		}
	}
}

// redial tries to reconnect a link. dialControl records the outcome.
func (ls *peerLinks) redial(l *link) {
	_, _ = ls.dialControl(ls.t.ctx, l)
	ls.mu.Lock()
	l.probing = false
	ls.mu.Unlock()
	if l == ls.main {
		ls.t.probes.release(1)
	}
}

// dialControl opens a link's control connection, unless a concurrent caller already has. A failure
// counts against the link, unless it was caused by ctx.
func (ls *peerLinks) dialControl(ctx context.Context, l *link) (*control, error) {
	select {
	case l.controlDial <- struct{}{}:
		defer func() { <-l.controlDial }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	// Check again, because another caller may have connected while this one waited to dial.
	ls.mu.Lock()
	c := l.control
	ls.mu.Unlock()
	if c != nil {
		return c, nil
	}

	conn, err := ls.dial(ctx, l, peer.Control)
	if err != nil {
		if ctx.Err() == nil && !errors.Is(err, paging.ErrClosed) {
			ls.fail(l, err)
		}
		return nil, err
	}

	ls.mu.Lock()
	defer ls.mu.Unlock()

	c = newControl(ls, l, conn)
	if l.withdrawn || !ls.t.startConn(conn, func() { _ = c.out.run(); closeQuietly(conn) }, c.run) {
		c.cancel()
		closeQuietly(conn)
		return nil, fmt.Errorf("node %s: %w", ls.remote.id.Short(), paging.ErrClosed)
	}

	// A successful dial counts as a probe, which makes a failed link eligible again. The first pong
	// brings the peer's other addresses.
	l.control, l.health = c, l.health.AfterProbe()
	l.rdma.port = ls.t.rdmaPortOf(conn)
	c.ping(time.Now())
	return c, nil
}

// ping sends a ping if one is due and the previous one was answered.
func (c *control) ping(now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Only one ping is outstanding at a time, so each pong is matched with lastPing.
	if c.mu.awaitingPong || now.Sub(c.mu.lastPing) < c.links.t.cfg.pingInterval() {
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

	// Update the link's health first, so that a caller who retries does not get this connection.
	c.links.onControlClosed(c, err, unanswered)
	c.cancel()
}

// readPongs records each pong, and returns the error that ends the connection.
func (c *control) readPongs() error {
	var scratch [headerBytes]byte
	cfg := &c.links.t.cfg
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

		payload, err := readPayload(c.conn, &h, nil)
		if err != nil {
			return err
		}
		backlog, addresses, err := decodePong(payload)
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
		c.links.remote.recordPong(rtt, backlog)
		if c.links.setAdvertised(addresses) {
			c.links.check(time.Now())
		}
	}
}

// onControlClosed records the end of a control connection. It counts as a failure of the link only if
// a ping was outstanding.
func (ls *peerLinks) onControlClosed(c *control, err error, pingOutstanding bool) {
	// If fail closed this connection, the failure has been recorded already.
	ls.mu.Lock()
	current := c.link.control == c
	if current {
		c.link.control = nil
	}
	ls.mu.Unlock()
	if current && pingOutstanding && ls.t.ctx.Err() == nil {
		ls.t.metrics.recordClose(err)
		ls.fail(c.link, err)
	}
}

// reportCorruption notifies the peer that a page it sent over a link failed its checksum. Delivery is
// best effort.
func (ls *peerLinks) reportCorruption(l *link, id paging.PageID) {
	ls.mu.Lock()
	c := l.control
	ls.mu.Unlock()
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
		pong := encodePong(max(t.metrics.backlog.Load(), 0), t.cfg.Mux.Links())
		_, err := conn.Write(appendFrame(nil, header{kind: framePong}, pong))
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
