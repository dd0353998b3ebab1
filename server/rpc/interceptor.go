package rpc

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// Long-lived streams have their own limits and do not count as calls in flight.
const (
	maxOpenStreams = 64   // health and reflection, which are unauthenticated
	maxWatches     = 4096 // WatchSessions
)

const (
	adminPrefix  = "/kvtier.v1.AdminService/"
	pagesPrefix  = "/kvtier.v1.PagesService/"
	tooManyCalls = "too many calls in flight (max-calls-in-flight)"
)

// mutatingMethods lists the AdminService methods that are denied to read-only callers.
var mutatingMethods = map[string]bool{
	"RestoreSnapshot": true,
	"DrainNode":       true,
	"UndrainNode":     true,
	"ApplyPlan":       true,
	"CancelPlan":      true,
	"VerifyClaims":    true,
	"ScrubPages":      true,
}

// interceptor limits, authorizes and measures calls, and converts their errors to gRPC statuses.
type interceptor struct {
	accounts    *auth.Accounts
	metrics     *callMetrics
	inFlight    *auth.FairLimiter // calls in flight; callers without a tenant count as one extra tenant
	watches     *auth.FairLimiter
	openStreams chan struct{} // semaphore for unauthenticated streams
	refused     atomic.Uint64
}

// newInterceptor returns an interceptor that admits maxInFlight concurrent calls.
func newInterceptor(maxInFlight int, accounts *auth.Accounts) *interceptor {
	return &interceptor{
		accounts:    accounts,
		metrics:     newCallMetrics(),
		inFlight:    accounts.NewLimiter(int64(maxInFlight), ""),
		watches:     accounts.NewLimiter(maxWatches, ""),
		openStreams: make(chan struct{}, maxOpenStreams),
	}
}

// admit acquires a permit for the caller's tenant. The permit must be released for that tenant.
func (c *interceptor) admit(ctx context.Context, limiter *auth.FairLimiter, refusal string) (tenant string, err error) {
	if limiter.PerTenant() {
		caller, _ := c.accounts.Authenticate(ctx) // authentication errors are reported later
		tenant = caller.Tenant
	}
	if err := limiter.TryAcquire(tenant, 1); err != nil {
		c.refused.Add(1)
		return "", kvstatus.WithRetry(fmt.Errorf("%s: %w", refusal, err), 20*time.Millisecond)
	}
	return tenant, nil
}

func (c *interceptor) unary(
	ctx context.Context,
	req any,
	info *grpc.UnaryServerInfo,
	handler grpc.UnaryHandler,
) (resp any, err error) {
	// A ping never waits, and refusing it would make a busy node look hung.
	if !isPing(req) {
		tenant, err := c.admit(ctx, c.inFlight, tooManyCalls)
		if err != nil {
			return nil, kvstatus.Status(err)
		}
		defer c.inFlight.Release(tenant, 1)
	}

	// Control calls may wait for other nodes. Time out slightly before the client does, so that it
	// learns which node failed instead of seeing only its own deadline.
	if deadline, ok := ctx.Deadline(); ok && !strings.HasPrefix(info.FullMethod, pagesPrefix) {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/10, maxDeadlineMargin)))
		defer cancel()
	}

	timer := c.metrics.forMethod(info.FullMethod).start()
	if err = c.authorize(ctx, info.FullMethod); err == nil {
		resp, err = handler(ctx, req)
	}

	timer.end(err)
	if err != nil {
		return nil, kvstatus.Status(err)
	}
	return resp, nil
}

// maxDeadlineMargin is the most that is taken off a control call's deadline.
const maxDeadlineMargin = 500 * time.Millisecond

// authorize guards the AdminService. The other services check the tenant in their handlers.
func (c *interceptor) authorize(ctx context.Context, method string) error {
	if name, ok := strings.CutPrefix(method, adminPrefix); ok {
		return c.accounts.RequireAdmin(ctx, mutatingMethods[name])
	}
	return nil
}

func (c *interceptor) stream(
	srv any,
	ss grpc.ServerStream,
	info *grpc.StreamServerInfo,
	handler grpc.StreamHandler,
) error {
	switch {
	case strings.HasSuffix(info.FullMethod, "/Attach"):
	// Limited by max-attachments instead.
	case !strings.HasPrefix(info.FullMethod, "/kvtier."):
		select {
		case c.openStreams <- struct{}{}:
			defer func() { <-c.openStreams }()
		default:
			c.refused.Add(1)
			return kvstatus.Status(
				fmt.Errorf("limit of %d health and reflection streams reached: %w",
					maxOpenStreams, paging.ErrUnavailable),
			)
		}
	default:
		limiter := c.inFlight
		refusal := tooManyCalls
		if strings.HasSuffix(info.FullMethod, "/WatchSessions") {
			limiter = c.watches
			refusal = "too many session watches"
		}
		tenant, err := c.admit(ss.Context(), limiter, refusal)
		if err != nil {
			return kvstatus.Status(err)
		}
		defer limiter.Release(tenant, 1)
	}

	timer := c.metrics.forMethod(info.FullMethod).start()
	err := c.authorize(ss.Context(), info.FullMethod)
	if err == nil {
		err = handler(srv, ss)
	}
	timer.end(err)
	return kvstatus.Status(err)
}

// contextError is like ctx.Err, but returns paging.ErrExpired for a missed deadline.
func contextError(ctx context.Context) error {
	err := ctx.Err()
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("the call's deadline has passed: %w", paging.ErrExpired)
	}
	return err
}

// isPing reports whether req is an empty Renew request, which clients send as a liveness check.
func isPing(req any) bool {
	m, ok := req.(*kvtierv1.RenewRequest)
	return ok && len(m.GetAttachment()) == 0 && len(m.GetLeaseIds()) == 0
}
