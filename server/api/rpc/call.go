package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
)

const (
	// unchargedRequestBytes is what an admitted call may buffer without charge, so that small requests
	// get through while their tenant's budget is used up.
	unchargedRequestBytes = 16 << 10
	// anonymousRequestBytes is the most that a call without credentials may send.
	anonymousRequestBytes = 1 << 10
	// chargeStepBytes is the unit in which buffers are charged, so that most frames need not take
	// the limiter's lock.
	chargeStepBytes = 64 << 10
	// frameOverheadBytes is about what gRPC allocates for a DATA frame besides its payload.
	frameOverheadBytes = 64
	// messagePrefixBytes is the length of gRPC's framing before each message.
	messagePrefixBytes = 5
)

// call tracks the resources of one gRPC call: its permit in a concurrency pool, and the bytes of
// its requests and responses that are charged to its tenant's request-memory budget.
//
// The resources are released at the latest when the handler has returned and the HTTP/2 stream has
// ended. Until both have happened, gRPC may still buffer the call's request or response.
type call struct {
	conn   *connection
	method string
	rule   rule
	creds  auth.Credentials
	caller auth.Caller

	// Owned by the handler.
	clientStreaming   bool               // the client sends a stream of messages
	attachment        *attach.Attachment // the attachment that the request names, if any
	firstMessageTimer *time.Timer        // aborts the call if no request arrives in time

	// Guarded by conn.mu.
	refusal         error        // why the call was refused or aborted
	hasPermit       bool         // the call counts against its method's concurrency limit
	handlerReturned bool         // the handler has returned
	streamEnded     bool         // the HTTP/2 stream has ended
	stream          serverStream // set while the handler runs
	buffered        int64        // request bytes that gRPC or the handler holds
	overhead        int64        // frameOverheadBytes for each buffered frame
	charged         int64        // bytes charged to the tenant for buffered and overhead
	backlog         backlog      // response bytes that gRPC has not written yet
}

// callKey is the context key of the *call.
type callKey struct{}

// callFrom returns the call that a handler is serving.
func callFrom(ctx context.Context) *call { return ctx.Value(callKey{}).(*call) }

// start prepares for running the handler, or returns the reason why it must not run. If start
// succeeds, the caller must call finish.
func (c *call) start(ctx context.Context) error {
	stream := serverStreamOf(ctx)

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	// A compressed request could expand to a thousand times what it was charged for.
	if isCompressed(stream) {
		c.refuseLocked(fmt.Errorf("compressed requests are not supported: %w", paging.ErrIncompatible))
	}
	if err := checkUserAgent(ctx); err != nil {
		c.refuseLocked(err)
	}
	switch {
	case c.refusal != nil:
		return c.refusal
	case c.streamEnded:
		return context.Canceled
	}

	c.stream = stream

	// A call holds its permit from the moment its headers arrive. Abort it if no request follows,
	// so that it cannot keep the permit forever.
	c.firstMessageTimer = time.AfterFunc(requestTimeout, func() {
		c.abort(fmt.Errorf("the request did not arrive within %v: %w", requestTimeout, paging.ErrExpired))
	})
	return nil
}

// checkUserAgent checks the versions that kvtier's clients state with each call. Other clients state none.
func checkUserAgent(ctx context.Context) error {
	for _, agent := range metadata.ValueFromIncomingContext(ctx, "user-agent") {
		if versions, ok := release.ParseUserAgent(agent); ok {
			return checkClientVersions(versions)
		}
	}
	return nil
}

// finish records that the handler has returned.
func (c *call) finish() {
	c.firstMessageTimer.Stop()
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.stream = nil
	c.handlerReturned = true
	c.releaseIfDoneLocked()
}

// abort ends the call with err and cancels its handler's context.
func (c *call) abort(err error) {
	c.conn.mu.Lock()
	c.refuseLocked(err)
	stream := c.stream
	c.conn.mu.Unlock()

	if stream != nil {
		endStream(stream, err)
	}
}

// refuseLocked records why the call cannot continue. Only the first reason is kept.
func (c *call) refuseLocked(err error) {
	if c.refusal == nil && !c.streamEnded {
		c.refusal = err
		c.conn.refusedCalls++
	}
}

// chargeFrame accounts for a DATA frame of n bytes. It returns an error, and changes nothing, if
// the frame must not be buffered now.
func (c *call) chargeFrame(n int64) error {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	total := c.buffered + n + c.overhead + frameOverheadBytes
	switch {
	case c.streamEnded:
		return nil // gRPC discards the frame
	case c.refusal != nil:
		return c.refusal
	case c.caller.Anonymous() && total > anonymousRequestBytes:
		return invalid("a request without credentials may have at most %d bytes", anonymousRequestBytes)
	}

	// Charges are rounded up, so most frames fit within what the call has already been charged.
	if extra := chargeFor(total) - c.charged; extra > 0 {
		if err := c.conn.guard.requestBytes.TryAcquire(c.caller.Tenant, extra); err != nil {
			return err
		}
		c.charged += extra
	}
	c.buffered += n
	c.overhead += frameOverheadBytes
	return nil
}

// chargeFor returns the bytes to charge for n buffered bytes: the amount above unchargedRequestBytes,
// rounded up to a multiple of chargeStepBytes.
func chargeFor(n int64) int64 {
	return (max(0, n-unchargedRequestBytes) + chargeStepBytes - 1) / chargeStepBytes * chargeStepBytes
}

// recordReceived records that the handler has read a message of n bytes. On a client stream, the
// message's bytes are refunded. A non-streaming request stays charged, because the handler keeps
// it.
func (c *call) recordReceived(n int) {
	c.firstMessageTimer.Stop()
	if !c.clientStreaming {
		return
	}

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()

	// The overhead is not tracked per message, so refund it in proportion to the bytes read.
	if read := min(c.buffered, int64(n)+messagePrefixBytes); read > 0 {
		c.overhead -= c.overhead * read / c.buffered
		c.buffered -= read
	}
	c.refundLocked(chargeFor(c.buffered + c.overhead))
}

// chargeKept charges a message of a client stream again, because its handler keeps it while it receives others. The
// caller must call refund afterwards. It returns paging.ErrUnavailable if the tenant's budget is used up.
func (c *call) chargeKept(m proto.Message) (refund func(), err error) {
	g, bytes := c.conn.guard, chargeFor(int64(proto.Size(m)))
	if bytes == 0 {
		return func() {}, nil
	}
	if err := g.requestBytes.TryAcquire(c.caller.Tenant, bytes); err != nil {
		return nil, g.refuseOverLimit("request bytes in flight (request-memory)", err)
	}
	return func() { g.requestBytes.Release(c.caller.Tenant, bytes) }, nil
}

// checkRoomToWait refuses a fetch of a load while half of the tenant's budget is in use. Loads may wait for minutes, and
// their clients retry, so the other half is kept for saves and lookups.
func (c *call) checkRoomToWait(m proto.Message) error {
	g := c.conn.guard
	if chargeFor(int64(proto.Size(m))) > 0 && g.requestBytes.IsHalfUsedBy(c.caller.Tenant) {
		return g.refuseOverLimit("bytes in waiting loads (half of request-memory)", paging.ErrUnavailable)
	}
	return nil
}

// refundRequest refunds the request of a unary call, whose handler has returned a response.
func (c *call) refundRequest() {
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

// releaseIfDoneLocked releases the call's bytes and permit if its stream has ended and its handler
// is not running.
func (c *call) releaseIfDoneLocked() {
	if !c.streamEnded || c.stream != nil {
		return
	}
	c.refundLocked(0)
	c.recordSentLocked(c.backlog.unsent)
	if c.hasPermit {
		c.conn.guard.pools[c.rule.pool].Release(c.caller.Tenant, 1)
		c.hasPermit = false
	}
}
