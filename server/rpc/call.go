package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
)

const (
	// freeRequestBytes is what an admitted call may buffer without charge, so that small requests
	// get through while their tenant's budget is used up.
	freeRequestBytes = 16 << 10
	// anonymousRequestBytes is all that a call without credentials may send.
	anonymousRequestBytes = 1 << 10
	// chargeStepBytes is the unit in which buffers are charged, to keep the limiter's lock cold.
	chargeStepBytes = 64 << 10
	// frameOverheadBytes is about what gRPC allocates for a DATA frame besides its payload.
	frameOverheadBytes = 64
	// messagePrefixBytes is the length of gRPC's framing before each message.
	messagePrefixBytes = 5
)

// call is one gRPC call and what it holds. That is released once its handler has returned and its
// stream has ended on the wire; until then gRPC may still buffer its request or its response.
type call struct {
	conn   *connection
	method string
	rule   rule
	creds  auth.Credentials
	caller auth.Caller

	// Owned by the handler.
	manyRequests bool // the client streams
	request      request
	attachment   *attach.Attachment // the one that the request names, if any
	firstMessage *time.Timer

	// Guarded by conn.mu.
	refusal   error // why the call was refused or aborted
	hasPermit bool
	finished  bool         // the handler has returned
	ended     bool         // the HTTP/2 stream has ended
	stream    serverStream // set while the handler runs
	buffered  int64        // request bytes that gRPC or the handler holds
	overhead  int64        // frameOverheadBytes for each of their frames
	charged   int64        // for the request bytes and their overhead
	backlog   backlog
}

// serverStream is the part of gRPC's transport stream that its public interface omits. Writing the
// status is the only way to end a call with an error of our choice while its handler is receiving.
type serverStream interface {
	WriteStatus(*status.Status) error
	RecvCompress() string
}

type callKey struct{}

// callFrom returns the call that a handler is serving.
func callFrom(ctx context.Context) *call { return ctx.Value(callKey{}).(*call) }

// start returns the reason why the handler must not run, if any. Otherwise finish must follow.
func (c *call) start(ctx context.Context) error {
	stream := grpc.ServerTransportStreamFromContext(ctx).(serverStream)

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	// A compressed request could expand to a thousand times what it was charged for.
	if name := stream.RecvCompress(); name != "" && name != encoding.Identity {
		c.refuseLocked(fmt.Errorf("compressed requests are not supported: %w", paging.ErrIncompatible))
	}
	switch {
	case c.refusal != nil:
		return c.refusal
	case c.ended:
		return context.Canceled
	}

	c.stream = stream
	c.firstMessage = time.AfterFunc(requestTimeout, func() {
		c.abort(fmt.Errorf("the request did not arrive within %v: %w", requestTimeout, paging.ErrExpired))
	})
	return nil
}

// finish records that the handler has returned.
func (c *call) finish() {
	c.firstMessage.Stop()
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.stream = nil
	c.finished = true
	c.releaseIfDoneLocked()
}

// abort ends the call with err and cancels its handler's context.
func (c *call) abort(err error) {
	c.conn.mu.Lock()
	c.refuseLocked(err)
	stream := c.stream
	c.conn.mu.Unlock()

	if stream != nil {
		_ = stream.WriteStatus(status.Convert(kvstatus.Status(err))) // fails only if the call has ended
	}
}

// refuseLocked records the first reason for which the call cannot go on.
func (c *call) refuseLocked(err error) {
	if c.refusal == nil && !c.ended {
		c.refusal = err
		c.conn.refusedCalls++
	}
}

// reserve accounts for a DATA frame of n bytes. It returns an error, and changes nothing, if the
// frame must not be buffered now.
func (c *call) reserve(n int64) error {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	need := c.buffered + n + c.overhead + frameOverheadBytes
	switch {
	case c.ended:
		return nil // gRPC discards the frame
	case c.refusal != nil:
		return c.refusal
	case c.caller.Anonymous() && need > anonymousRequestBytes:
		return invalid("a request without credentials may have at most %d bytes", anonymousRequestBytes)
	}

	if more := chargeFor(need) - c.charged; more > 0 {
		if err := c.conn.guard.requestBytes.TryAcquire(c.caller.Tenant, more); err != nil {
			return err
		}
		c.charged += more
	}
	c.buffered += n
	c.overhead += frameOverheadBytes
	return nil
}

// chargeFor returns what a call that buffers n bytes is charged.
func chargeFor(n int64) int64 {
	return (max(0, n-freeRequestBytes) + chargeStepBytes - 1) / chargeStepBytes * chargeStepBytes
}

// received records that the handler has read a message of n bytes. A call's only request stays
// charged, because the handler keeps it.
func (c *call) received(n int) {
	c.firstMessage.Stop()
	if !c.manyRequests {
		return
	}

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if read := min(c.buffered, int64(n)+messagePrefixBytes); read > 0 {
		c.overhead -= c.overhead * read / c.buffered
		c.buffered -= read
	}
	c.refundLocked(chargeFor(c.buffered + c.overhead))
}

// requestDone refunds the request of a unary call, whose handler has returned a response.
func (c *call) requestDone() {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.refundLocked(0)
}

// refundLocked lowers the charge for the call's requests to at most keep bytes.
func (c *call) refundLocked(keep int64) {
	if c.charged > keep {
		c.conn.guard.requestBytes.Release(c.caller.Tenant, c.charged-keep)
		c.charged = keep
	}
}

func (c *call) releaseIfDoneLocked() {
	if !c.ended || c.stream != nil {
		return
	}
	c.refundLocked(0)
	c.sentLocked(c.backlog.unsent)
	if c.hasPermit {
		c.conn.guard.pools[c.rule.pool].Release(c.caller.Tenant, 1)
		c.hasPermit = false
	}
}
