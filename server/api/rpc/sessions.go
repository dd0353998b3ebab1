package rpc

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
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

// OpenSession opens a session on this node.
func (s *sessionsService) OpenSession(
	ctx context.Context,
	m *kvtierv1.OpenSessionRequest,
) (resp *kvtierv1.OpenSessionResponse, err error) {
	// Opening can wait for a whole migration, which must not delay shutdown.
	err = s.attachments.RunUntilShutdown(ctx, func(ctx context.Context) (err error) {
		resp, err = s.sessions.Open(ctx, m)
		return err
	})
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
