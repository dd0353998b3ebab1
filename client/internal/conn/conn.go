// Package conn manages one gRPC connection to a node: dialing, multiplexing calls over the Attach
// stream, and detecting a hung node with a circuit breaker.
package conn

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// DefaultCallTimeout is the default for Options.CallTimeout.
const DefaultCallTimeout = 5 * time.Second

// DefaultStallTimeout keeps the delay that a hung node adds to a request below 50 ms.
const DefaultStallTimeout = 48 * time.Millisecond

// Options configures a Conn.
type Options struct {
	CallTimeout  time.Duration // limits pings
	StallTimeout time.Duration // silence after which the breaker opens
	Log          *slog.Logger
	OnTrip       func() // called when the breaker opens
	OnReset      func() // called after the breaker has closed again
}

// Conn is a gRPC connection guarded by a circuit breaker. A watchdog goroutine opens the breaker
// when the node stops responding, so that calls fail at once instead of waiting for their
// deadlines.
//
// A local client has a long-lived Attach stream, and starts its Conn by calling Attach and then
// ServeAttachStream. A remote client has no such stream, and calls ProbeAndMonitor instead. After
// that, the Conn is safe for concurrent use.
type Conn struct {
	GRPC     *grpc.ClientConn
	Pages    kvtierv1.PagesServiceClient
	Sessions kvtierv1.SessionsServiceClient
	Cluster  kvtierv1.ClusterServiceClient
	Mux      *Mux            // nil without an attachment
	Ctx      context.Context // cancelled, with a cause, when the connection fails or is closed

	opts         Options
	stallTimeout time.Duration // StallTimeout plus twice the round-trip time
	cancel       context.CancelCauseFunc
	routines     sync.WaitGroup

	// Inputs of the watchdog. They are atomic to keep locks off the path of a cache hit.
	responses       atomic.Uint64 // total messages received
	callsStarted    atomic.Uint64 // total calls started
	activeRPCs      atomic.Int64  // unary calls and page streams in flight
	activeTransfers atomic.Int64  // page streams that are transferring data
	wantResponses   atomic.Uint64 // value that responses must reach after a page stream stalled

	breakerOpen atomic.Bool
	pinging     atomic.Bool   // a unary ping is in flight
	idle        atomic.Bool   // the watchdog has stopped ticking
	wakeup      chan struct{} // wakes an idle watchdog

	mu            sync.Mutex
	breakerCtx    context.Context // cancelled when the breaker opens, replaced when it closes
	cancelBreaker context.CancelCauseFunc
}

// New takes ownership of cc. The connection fails when ctx ends. The caller must call Close.
func New(ctx context.Context, cc *grpc.ClientConn, opts Options) *Conn {
	c := &Conn{
		GRPC:         cc,
		Pages:        kvtierv1.NewPagesServiceClient(cc),
		Sessions:     kvtierv1.NewSessionsServiceClient(cc),
		Cluster:      kvtierv1.NewClusterServiceClient(cc),
		opts:         opts,
		stallTimeout: opts.StallTimeout,
		wakeup:       make(chan struct{}, 1),
	}

	c.Ctx, c.cancel = context.WithCancelCause(ctx)
	c.breakerCtx, c.cancelBreaker = context.WithCancelCause(c.Ctx)
	return c
}

// Attach multiplexes calls over stream, whose Hello exchange is complete. onEvent receives the
// messages that no call is waiting for and must not block.
func (c *Conn) Attach(stream AttachStream, onEvent func(*kvtierv1.AttachResponse)) {
	c.Mux = newMux(stream, &c.responses, onEvent)
	c.Mux.nextID.Store(1) // the Hello used request ID 1
}

// ServeAttachStream starts the watchdog, and the goroutines that write to and read from the stream
// that was passed to Attach.
func (c *Conn) ServeAttachStream() {
	c.Go(c.watchdog)
	c.Go(func() { c.Mux.writeLoop(c.Ctx) })
	c.Go(func() {
		err := c.Mux.readLoop()

		//nolint:errorlint // callers must only match ErrUnavailable
		c.Fail(fmt.Errorf("attachment stream ended: %w: %v", paging.ErrUnavailable, err))
	})
}

// ProbeAndMonitor checks that a remote node responds and measures the round-trip time. It then
// starts the goroutines that detect a hung node or a lost connection. address is used in error
// messages.
func (c *Conn) ProbeAndMonitor(ctx context.Context, address string) error {
	const probes = 4

	// Any authenticated caller may send a Ping. Taking the minimum filters out scheduling
	// noise.
	rtt := time.Duration(math.MaxInt64)
	for i := range probes {
		start := time.Now()
		_, err := c.Pages.Ping(ctx, &kvtierv1.PingRequest{})
		sentinelErr := kvstatus.Err(err)
		switch {
		case err == nil:
		case ctx.Err() != nil:
			return fmt.Errorf("connect to %s: %w", address, errors.Join(paging.ErrUnavailable, ctx.Err()))
		case !IsNodeResponse(err) || errors.Is(sentinelErr, paging.ErrDenied):
			return fmt.Errorf("connect to %s: %w", address, sentinelErr)
		}

		if i > 0 { // the first call includes connection setup
			rtt = min(rtt, time.Since(start))
		}
	}

	c.stallTimeout += 2 * rtt

	c.Go(c.watchdog)
	c.Go(func() { c.watchTransport(address) })
	return nil
}

// Go runs f in a goroutine that Close waits for. f must return when Ctx ends.
func (c *Conn) Go(f func()) { c.routines.Go(f) }

// BreakerOpen reports whether the node is currently considered unresponsive.
func (c *Conn) BreakerOpen() bool { return c.breakerOpen.Load() }

// Fail ends the connection. The first error wins.
func (c *Conn) Fail(err error) { c.cancel(err) }

// Err returns the error that ended the connection, or ErrUnavailable if it is still open.
func (c *Conn) Err() error {
	if err := context.Cause(c.Ctx); err != nil {
		return err
	}
	return paging.ErrUnavailable
}

// Close fails the connection and its calls, and waits for its goroutines.
func (c *Conn) Close(cause error) {
	c.Fail(cause)
	c.wake()
	if c.Mux != nil {
		c.Mux.failAll(c.Err(), true /* closing */)
	}
	_ = c.GRPC.Close() // fails only if already closed
	c.routines.Wait()
}
