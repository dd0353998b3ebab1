package rpc

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/server/auth"
)

// gRPC keeps a response in memory until the client's flow-control window lets it through, however
// long that takes. This file bounds those bytes and that time.
//
// Once a response is queued, even the call's final status has to wait behind it. Closing the
// connection is therefore the only way to get the memory back from a client that does not read.

const (
	// stallCheckInterval is how often a connection checks that its client reads its responses.
	stallCheckInterval = 15 * time.Second
	// minReadBytes is how much of each call's backlog the client must read between two checks.
	minReadBytes = 64 << 10
)

// backlog counts the response bytes of one call that gRPC has not written yet. It is guarded by
// connection.mu.
type backlog struct {
	unsent  int64 // bytes that are queued but not yet written to the connection
	charged int64 // bytes charged to the tenant's share of the --request-memory limit
	due     int64 // bytes that must be written before the next check
}

// queueResponse accounts for a response that the handler is about to pass to gRPC. If it does not
// fit in the tenant's budget, the result is paging.ErrUnavailable and the response must be
// discarded. It does not wait for the budget, because the response would stay in memory meanwhile.
func (c *call) queueResponse(m proto.Message) error {
	n := int64(proto.Size(m)) + messagePrefixBytes

	// Two kinds of response are never charged. Small ones cannot pile up, because gRPC blocks a
	// sender once 64 KiB are queued. Administrative ones let operators inspect a node whose budget
	// is used up.
	exempt := n <= unchargedRequestBytes || c.rule.permission == auth.ReadAdmin || c.rule.permission == auth.WriteAdmin

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if c.streamEnded {
		return nil // gRPC discards the response
	}

	b := &c.backlog
	if extra := chargeFor(b.unsent+n) - b.charged; extra > 0 && !exempt {
		if err := c.conn.guard.requestBytes.TryAcquire(c.caller.Tenant, extra); err != nil {
			return c.conn.guard.refuseOverLimit("unread response bytes (request-memory)", err)
		}
		b.charged += extra
	}
	b.unsent += n
	return nil
}

// recordSentLocked records that n bytes of the call's responses have left gRPC's queue.
func (c *call) recordSentLocked(n int64) {
	b := &c.backlog
	b.unsent = max(0, b.unsent-n)
	b.due = max(0, b.due-n)

	// Refund the tenant as the backlog shrinks.
	if keep := chargeFor(b.unsent); b.charged > keep {
		c.conn.guard.requestBytes.Release(c.caller.Tenant, b.charged-keep)
		b.charged = keep
	}
}

// recordSent records a DATA frame of n bytes that is being written to a stream.
func (c *connection) recordSent(stream uint32, n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if call := c.calls[stream]; call != nil {
		call.recordSentLocked(n)
	}
}

// closeIfStalled closes the connection if the client has not read enough of some call's responses
// since the previous check. Otherwise it schedules the next check.
func (c *connection) closeIfStalled() {
	c.mu.Lock()
	var stalled *call

	// A call has stalled if its client has not read the bytes that were due since the previous
	// check.
	for _, call := range c.calls {
		b := &call.backlog
		if b.due > 0 {
			stalled = call
		}

		// Set the amount that the client must read before the next check.
		b.due = min(b.unsent, minReadBytes)
		if call.handlerReturned {
			b.due = max(b.due, 1) // its status is still to be sent
		}
	}
	if stalled == nil && c.calls != nil {
		c.stallCheck.Reset(stallCheckInterval)
	}
	c.mu.Unlock()

	if stalled != nil {
		c.guard.reportStalled(stalled)
		c.abort()
	}
}

// reportStalled counts and logs a connection that is closed because the client did not read the
// responses of c.
func (g *guard) reportStalled(c *call) {
	g.refused.Add(1)

	g.mu.Lock()
	suppressed, ok := g.stallLogs.Allow(c.caller.Tenant, time.Now())
	g.mu.Unlock()
	if ok {
		g.log.Warn("closing a connection whose client does not read its responses",
			"tenant", c.caller.Tenant, "source", c.conn.socket.Source(), "method", c.method, "suppressed", suppressed)
	}
}
