package conn

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Call makes a call over the Attach stream. The timeout applies if ctx has no deadline.
func (c *Conn) Call(
	ctx context.Context,
	req *kvtierv1.AttachRequest,
	timeout time.Duration,
) (*kvtierv1.AttachResponse, error) {
	c.recordCall()
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(timeout)
	}
	msg, err := c.Mux.roundTrip(ctx, req, deadline)
	return msg, c.checkAttachment(err)
}

// Unary runs a unary RPC under the circuit breaker and converts its error to a paging sentinel
// prefixed with op. The timeout applies if ctx has no deadline.
func (c *Conn) Unary(ctx context.Context, op string, timeout time.Duration, do func(context.Context) error) error {
	ctx, cancel := WithDefaultTimeout(ctx, timeout)
	defer cancel()

	breakerCtx := c.beginRPC()
	defer context.AfterFunc(breakerCtx, cancel)() //nolint:contextcheck // the breaker cancels every call

	err := do(ctx)
	c.activeRPCs.Add(-1)
	if IsNodeResponse(err) {
		c.responses.Add(1)
	}
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", op, c.callError(ctx, breakerCtx, err))
}

// callError converts an RPC error, preferring the cause of a cancellation.
func (c *Conn) callError(ctx, breakerCtx context.Context, err error) error {
	if cause := context.Cause(breakerCtx); cause != nil {
		return cause
	}
	if ctx.Err() != nil && !IsNodeResponse(err) {
		return ContextError(ctx)
	}
	return c.checkAttachment(kvstatus.Err(err))
}

// checkAttachment fails the connection and returns ErrUnavailable if err means that the node no
// longer knows the attachment, as happens during shutdown. Other errors are returned unchanged.
func (c *Conn) checkAttachment(err error) error {
	if !errors.Is(err, paging.ErrUnknownAttachment) || c.Mux == nil {
		return err
	}
	err = fmt.Errorf("node does not know the attachment: %w", errors.Join(paging.ErrUnavailable, err))
	c.Fail(err)
	return err
}

// IsNodeResponse reports whether the result of an RPC proves that the node responded.
func IsNodeResponse(err error) bool {
	switch status.Code(err) {
	case codes.Canceled, codes.DeadlineExceeded, codes.Unavailable:
		return false
	default:
		return true
	}
}

// WithDefaultTimeout applies a timeout to ctx unless it already has a deadline.
func WithDefaultTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, timeout)
}

// ContextError returns the error of an ended context, adding ErrExpired for a deadline.
func ContextError(ctx context.Context) error {
	if err := ctx.Err(); err == context.DeadlineExceeded {
		return fmt.Errorf("%w (%w)", paging.ErrExpired, err)
	} else if err != nil {
		return err
	}
	return paging.ErrExpired
}

// EncodeDuration encodes a duration. Zero leaves the field unset, which selects the node's default.
func EncodeDuration(d time.Duration) *durationpb.Duration {
	if d <= 0 {
		return nil
	}
	return durationpb.New(d)
}
