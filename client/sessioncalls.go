package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// SessionCalls provides the session RPCs shared by Client and admin.Client. The tenant arguments
// apply to operators; an engine always acts on its own tenant. It is safe for concurrent use.
//
// Calls can return ErrNotFound, ErrDenied, ErrUnavailable, or ErrIncompatible if the node is not a
// cluster member.
type SessionCalls struct {
	operator bool // CloseSession is recorded in the audit trail

	// unary runs one unary RPC and converts its error.
	unary func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error
	// stream returns the context and the service with which to open a stream.
	stream func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error)
}

// NewOperatorSessionCalls returns the session RPCs of an operator's connection. The timeout applies
// to unary calls whose context has no deadline. Most callers should use admin.Open instead.
func NewOperatorSessionCalls(cc grpc.ClientConnInterface, timeout time.Duration) SessionCalls {
	service := kvtierv1.NewSessionsServiceClient(cc)
	return SessionCalls{
		operator: true,
		unary: func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error {
			ctx, cancel := conn.WithDefaultTimeout(ctx, timeout)
			defer cancel()
			if err := do(ctx, service); err != nil {
				return fmt.Errorf("%s: %w", op, kvstatus.Err(err))
			}
			return nil
		},
		stream: func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error) {
			ctx, cancel := context.WithCancel(ctx)
			return ctx, service, cancel, nil
		},
	}
}

// sessionCalls returns session RPCs that use the client's current link.
func (c *Client) sessionCalls() SessionCalls {
	return SessionCalls{
		unary: func(ctx context.Context, op string, do func(context.Context, kvtierv1.SessionsServiceClient) error) error {
			l, err := c.currentLink()
			if err != nil {
				return fmt.Errorf("%s: %w", op, err)
			}
			return l.Unary(ctx, op, c.cfg.CallTimeout,
				func(ctx context.Context) error { return do(ctx, l.Sessions) })
		},
		stream: func(ctx context.Context) (context.Context, kvtierv1.SessionsServiceClient, context.CancelFunc, error) {
			l, err := c.currentLink()
			if err != nil {
				return nil, nil, nil, err
			}
			ctx, cancel := context.WithCancel(ctx)
			stop := context.AfterFunc(l.Ctx, cancel)
			return ctx, l.Sessions, func() { stop(); cancel() }, nil
		},
	}
}

// callSessions makes one unary call to the SessionsService.
func callSessions[Req, Resp any](
	ctx context.Context,
	calls SessionCalls,
	op string,
	call func(kvtierv1.SessionsServiceClient, context.Context, *Req, ...grpc.CallOption) (*Resp, error),
	req *Req,
) (resp *Resp, err error) {
	err = calls.unary(ctx, op, func(ctx context.Context, service kvtierv1.SessionsServiceClient) (err error) {
		resp, err = call(service, ctx, req)
		return err
	})
	return resp, err
}

// SessionFilter selects the sessions to list.
type SessionFilter struct {
	Tenant  string        // empty means the caller's tenant, or all tenants for an operator
	Node    string        // owner's name, or an ID prefix of at least 4 hex digits
	State   string        // "active", "migrating" or "frozen"; empty matches any
	MinIdle time.Duration // minimum idle time
	Limit   int           // 0 means all
	Usage   bool          // also query the owners for tier usage
}

// listPageSize is the number of sessions requested per call.
const listPageSize = 500

// Sessions lists sessions ordered by tenant and name. more reports whether f.Limit truncated the
// list.
func (c SessionCalls) Sessions(
	ctx context.Context,
	f SessionFilter,
) (out []*kvtierv1.SessionInfo, more bool, err error) {
	req := &kvtierv1.ListSessionsRequest{Tenant: f.Tenant, Node: f.Node, Usage: f.Usage, PageSize: listPageSize}
	if f.State != "" {
		s, ok := kvtierv1.SessionState_value["SESSION_STATE_"+strings.ToUpper(f.State)]
		if !ok {
			return nil, false, fmt.Errorf("state %q: want active, migrating or frozen: %w", f.State, paging.ErrInvalid)
		}
		req.State = kvtierv1.SessionState(s)
	}

	if f.MinIdle > 0 {
		req.Idle = durationpb.New(f.MinIdle)
	}

	// Request pages until the list or the limit ends. The last page is sized to the limit, so a
	// remaining page token means that the list was truncated.
	for {
		if f.Limit > 0 {
			req.PageSize = uint32(min(listPageSize, f.Limit-len(out)))
		}

		resp, err := callSessions(ctx, c, "sessions", kvtierv1.SessionsServiceClient.ListSessions, req)
		if err != nil {
			return nil, false, err
		}

		out = append(out, resp.GetSessions()...)
		req.PageToken = resp.GetNextPageToken()
		if req.GetPageToken() == "" || (f.Limit > 0 && len(out) >= f.Limit) {
			return out, req.GetPageToken() != "", nil
		}
	}
}

// Session returns a session's metadata and the locations of its blocks.
func (c SessionCalls) Session(ctx context.Context, tenant, session string) (*kvtierv1.GetSessionResponse, error) {
	return callSessions(ctx, c, "session", kvtierv1.SessionsServiceClient.GetSession,
		&kvtierv1.GetSessionRequest{Session: session, Tenant: tenant, Usage: true, Placement: true})
}

// CloseSession deletes a session if it exists. An operator's call is recorded in the audit trail.
func (c SessionCalls) CloseSession(ctx context.Context, tenant, session string) error {
	_, err := callSessions(ctx, c, "close session", kvtierv1.SessionsServiceClient.CloseSession,
		&kvtierv1.CloseSessionRequest{Session: session, Tenant: tenant, Forced: c.operator})
	return err
}

// CancelMigration aborts a session's migration, if one is running.
func (c SessionCalls) CancelMigration(ctx context.Context, tenant, session string) error {
	_, err := callSessions(ctx, c, "cancel migration", kvtierv1.SessionsServiceClient.CancelMigration,
		&kvtierv1.CancelMigrationRequest{Session: session, Tenant: tenant})
	return err
}

// MigrateRequest describes a session migration.
type MigrateRequest struct {
	Session, Tenant   string
	To                string // target's name, or an ID prefix of at least 4 hex digits
	DryRun            bool
	MaxBytesPerSecond int64         // 0 uses only the node's limit
	Timeout           time.Duration // for the whole migration; default 10 min
	Tier              Tier          // destination tier; default RAM
}

// MigrateSession migrates a session and returns the final progress. It calls report with the plan
// first and then with each progress update. The migration continues if ctx ends. A dry run only
// reports the plan and returns nil. report may be nil.
func (c SessionCalls) MigrateSession(
	ctx context.Context,
	r MigrateRequest,
	report func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress),
) (*kvtierv1.MigrationProgress, error) {
	if report == nil {
		report = func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {}
	}

	req := &kvtierv1.MigrateSessionRequest{
		Session:           r.Session,
		Tenant:            r.Tenant,
		To:                r.To,
		DryRun:            r.DryRun,
		MaxBytesPerSecond: uint64(max(0, r.MaxBytesPerSecond)),
		Tier:              kvtierv1.Tier(r.Tier),
	}

	if r.Timeout > 0 {
		req.Deadline = durationpb.New(r.Timeout)
	}

	ctx, service, cancel, err := c.stream(ctx)
	if err != nil {
		return nil, fmt.Errorf("migrate: %w", err)
	}
	defer cancel()

	stream, err := service.MigrateSession(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("migrate: %w", kvstatus.Err(err))
	}

	// The stream carries the plan and then progress updates. The last update is the result.
	var last *kvtierv1.MigrationProgress
	for {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return last, nil
		case err != nil:
			return last, fmt.Errorf("migrate: %w", kvstatus.Err(err))
		}

		if p := m.GetPlan(); p != nil {
			report(p, nil)
			continue
		}
		last = m.GetProgress()
		report(nil, last)
	}
}
