package rpc

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/sessions"
)

var errStandalone = fmt.Errorf(
	"sessions require a cluster; start the node with --bootstrap (a single node is enough) or --join: %w",
	paging.ErrIncompatible,
)

// sessionsService implements kvtierv1.SessionsServiceServer. The guard has already set each
// request's tenant and requester, and rejects all calls on a standalone node.
type sessionsService struct {
	kvtierv1.UnimplementedSessionsServiceServer
	sessions    *sessions.Service // nil on a standalone node
	attachments *attach.Manager
}

// OpenSession opens a session and optionally subscribes an attachment to its events.
func (s *sessionsService) OpenSession(
	ctx context.Context,
	m *kvtierv1.OpenSessionRequest,
) (resp *kvtierv1.OpenSessionResponse, err error) {
	watcher := callFrom(ctx).attachment
	if tenant := auth.CallerFrom(ctx).Tenant; watcher != nil && tenant != m.GetTenant() {
		return nil, invalid("the attachment belongs to tenant %q, but the session to %q", tenant, m.GetTenant())
	}

	// Opening can wait for a whole migration, which must not delay shutdown.
	err = s.attachments.RunUntilShutdown(ctx, func(ctx context.Context) (err error) {
		resp, err = s.sessions.Open(ctx, m)
		return err
	})

	if err == nil && watcher != nil {
		err = watcher.WatchSession(s.sessions, m.GetSession())
	}
	return resp, err
}

// AppendSession appends block hashes to a session.
func (s *sessionsService) AppendSession(
	ctx context.Context,
	m *kvtierv1.AppendSessionRequest,
) (*kvtierv1.AppendSessionResponse, error) {
	return s.sessions.Append(ctx, m)
}

// GetSession describes a session.
func (s *sessionsService) GetSession(
	ctx context.Context,
	m *kvtierv1.GetSessionRequest,
) (*kvtierv1.GetSessionResponse, error) {
	return s.sessions.Get(ctx, m)
}

// ListSessions lists sessions.
func (s *sessionsService) ListSessions(
	ctx context.Context,
	m *kvtierv1.ListSessionsRequest,
) (*kvtierv1.ListSessionsResponse, error) {
	return s.sessions.List(ctx, m)
}

// ShareSession creates a new session that shares a prefix of another session's blocks.
func (s *sessionsService) ShareSession(
	ctx context.Context,
	m *kvtierv1.ShareSessionRequest,
) (*kvtierv1.ShareSessionResponse, error) {
	return s.sessions.Share(ctx, m)
}

// RetainSession sets a session's retention.
func (s *sessionsService) RetainSession(
	ctx context.Context,
	m *kvtierv1.RetainSessionRequest,
) (*kvtierv1.RetainSessionResponse, error) {
	return s.sessions.Retain(ctx, m)
}

// CloseSession closes a session.
func (s *sessionsService) CloseSession(
	ctx context.Context,
	m *kvtierv1.CloseSessionRequest,
) (*kvtierv1.CloseSessionResponse, error) {
	return s.sessions.CloseSession(ctx, m)
}

// CancelMigration aborts a session's migration.
func (s *sessionsService) CancelMigration(
	ctx context.Context,
	m *kvtierv1.CancelMigrationRequest,
) (*kvtierv1.CancelMigrationResponse, error) {
	return s.sessions.CancelMigration(ctx, m)
}

// MigrateSession migrates a session and streams the progress.
func (s *sessionsService) MigrateSession(
	m *kvtierv1.MigrateSessionRequest,
	stream kvtierv1.SessionsService_MigrateSessionServer,
) error {
	return s.attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		return s.sessions.Migrate(ctx, m, stream.Send)
	})
}

// WatchSessions streams session events until the client cancels or the node shuts down.
func (s *sessionsService) WatchSessions(
	m *kvtierv1.WatchSessionsRequest,
	stream kvtierv1.SessionsService_WatchSessionsServer,
) error {
	watch, err := s.sessions.Watch(m.GetTenant(), m.GetSessions())
	if err != nil {
		return err
	}
	defer watch.Close()

	return s.attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		for {
			events, err := watch.Next(ctx)
			if err != nil {
				return err
			}
			for _, e := range events {
				if err := stream.Send(&kvtierv1.WatchSessionsResponse{Event: e}); err != nil {
					return err
				}
			}
		}
	})
}

// chainFields points to the fields of a request that a session range fills in. A session range lets
// a client name blocks by their positions in a session, instead of listing their hashes.
type chainFields struct {
	namespace, hashes *[]byte
	first             *uint32              // nil if the request has no such field
	timeout           *durationpb.Duration // nil to use the call's deadline
}

// resolveSessionRange resolves r for the authenticated caller's tenant.
func (p *pagesService) resolveSessionRange(ctx context.Context, r *kvtierv1.SessionRange, f chainFields) error {
	return resolveSessionRange(ctx, p.Sessions, callFrom(ctx).caller.Tenant, r, f)
}

// minRangeTimeout is the minimum time allowed to resolve a session range, however short the
// request's own timeout is, because the hashes may have to come from another node.
const minRangeTimeout = time.Second

// rangeContext limits ctx to the time allowed for resolving the range.
func (f chainFields) rangeContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if timeout := f.timeout.AsDuration(); timeout > 0 {
		return context.WithTimeout(ctx, max(timeout, minRangeTimeout))
	}
	return ctx, func() {}
}

// resolveSessionRange fills f with the namespace and block hashes of r. It does nothing for a nil r.
func resolveSessionRange(
	ctx context.Context,
	source *sessions.Service,
	tenant string,
	r *kvtierv1.SessionRange,
	f chainFields,
) error {
	if r == nil {
		return nil
	}
	if len(*f.hashes) > 0 {
		return invalid("block_hashes and session_range are mutually exclusive")
	}
	if source == nil {
		return errStandalone
	}

	ctx, cancel := f.rangeContext(ctx)
	defer cancel()

	ns, hashes, err := source.Hashes(ctx, tenant, r.GetSession(), r.GetFromBlock(), r.GetToBlock())
	if err != nil {
		return err
	}
	if len(hashes) == 0 {
		return fmt.Errorf("session %q has no blocks at or after position %d: %w",
			r.GetSession(), r.GetFromBlock(), paging.ErrNotFound)
	}

	// The request may name the namespace too, but it must then be the session's.
	if given := *f.namespace; len(given) > 0 && !bytes.Equal(given, ns[:]) {
		return invalid("namespace_id does not match session %q, which uses namespace %s", r.GetSession(), ns.Short())
	}

	*f.namespace = ns[:]
	*f.hashes = paging.PackHashes(hashes)
	if f.first != nil {
		*f.first = uint32(min(r.GetFromBlock(), math.MaxUint32))
	}
	return nil
}
