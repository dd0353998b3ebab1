package conn

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/proto/wire"
)

// Transfer tracks a gRPC stream that carries pages, and cancels it if it is idle for too long. Until
// data starts to flow, the connection's circuit breaker, which detects a hung node, treats the
// stream like any other call.
type Transfer struct {
	cancel      context.CancelFunc
	idleTimer   *time.Timer
	idleTimeout time.Duration
	conn        *Conn
	breakerCtx  context.Context // ends when the breaker opens
	stopBreaker func() bool     // detaches cancel from breakerCtx
	active      bool            // data has started to flow
}

// StartTransfer starts tracking a page stream and returns the context to run it with. The caller must
// close the Transfer.
func (c *Conn) StartTransfer(ctx context.Context, idleTimeout time.Duration) (*Transfer, context.Context) {
	ctx, cancel := context.WithTimeout(ctx, wire.MaxPageStreamDuration)
	t := &Transfer{cancel: cancel, idleTimeout: idleTimeout, conn: c, breakerCtx: c.beginRPC()}
	t.stopBreaker = context.AfterFunc(t.breakerCtx, cancel)
	t.idleTimer = time.AfterFunc(t.idleTimeout, cancel)
	return t, ctx
}

// MarkActive suspends the breaker, because other responses can now queue behind page data.
func (t *Transfer) MarkActive() {
	if !t.active {
		t.active = true
		t.conn.activeTransfers.Add(1)
	}
}

// Sent resets the idle timer after a chunk was sent.
func (t *Transfer) Sent() { t.idleTimer.Reset(t.idleTimeout) }

// Received records a message from the node and resets the idle timer.
func (t *Transfer) Received() {
	t.conn.responses.Add(1)
	t.MarkActive()
	t.idleTimer.Reset(t.idleTimeout)
}

// Close ends the stream. If it had stalled, the breaker now requires a response from the node, so
// that other calls do not each have to wait for the idle timeout too.
func (t *Transfer) Close() {
	stalled := !t.idleTimer.Stop()
	t.cancel()
	t.stopBreaker()
	c := t.conn
	if t.active {
		c.activeTransfers.Add(-1)
	}
	c.activeRPCs.Add(-1)
	if stalled {
		c.requireResponse()
	}
}

// Err converts a stream error. ctx is the context that was passed to StartTransfer.
func (t *Transfer) Err(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return ContextError(ctx)
	case t.breakerCtx.Err() != nil:
		return context.Cause(t.breakerCtx) //nolint:contextcheck // the breaker cancelled the stream
	case !IsNodeResponse(err) && !errors.Is(kvstatus.Err(err), paging.ErrUnavailable):
		return fmt.Errorf("no progress for %v: %w", t.idleTimeout, paging.ErrExpired)
	}
	return kvstatus.Err(err)
}
