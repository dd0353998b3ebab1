package sessions

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// Migrate starts a migration and sends its plan, then its progress at least once per second until
// it ends. If ctx ends or send fails, the migration continues.
func (s *Service) Migrate(
	ctx context.Context,
	req *kvtierv1.MigrateSessionRequest,
	send func(*kvtierv1.MigrateSessionResponse) error,
) error {
	fullName, _, err := s.parseRequest(req.GetTenant(), req.GetSession(), nil)
	if err != nil {
		return err
	}

	to, err := s.FindNode(req.GetTo())
	var source ids.NodeID
	var plan *kvtierv1.MigrationPlan
	if err == nil {
		// Pass the resolved ID on, so that the owner does not have to resolve the name again.
		req := proto.CloneOf(req)
		req.To = to.String()
		source, plan, err = s.migrator.startAtOwner(ctx, fullName, req)
	}

	// A refused migration is audited too, unless it was only a dry run.
	if err != nil {
		if !req.GetDryRun() {
			//nolint:contextcheck // the record outlives the call
			s.migrator.auditFailure(req.GetRequester(), auditRefused, fullName,
				fmt.Sprintf("to %s: %v", req.GetTo(), err))
		}
		return err
	}

	first := &kvtierv1.MigrateSessionResponse{Message: &kvtierv1.MigrateSessionResponse_Plan{Plan: plan}}
	if err := send(first); err != nil || req.GetDryRun() {
		return err
	}

	// Poll the source and forward its progress. If it stops responding, infer the outcome from the
	// session's record.
	start := time.Now()
	lastResponse := time.Now()
	lastSent := time.Time{}
	epoch := plan.GetSession().GetEpoch()
	var lastProgress *kvtierv1.MigrationProgress
	for {
		polledAt := time.Now()
		p, err := s.migrator.getProgress(ctx, source, fullName, true /* awaitEnd */)
		if err == nil {
			lastResponse = time.Now()
		} else if time.Since(lastResponse) >= sourceSilentAfter {
			p, err = s.inferOutcome(ctx, fullName, epoch, to, lastProgress, err)
		}
		if err != nil && time.Since(lastResponse) >= sourceSilentTimeout {
			return fmt.Errorf("cannot get migration status of session %q; "+
				"the migration will finish or abort on its own; check the owner with \"kvtier sessions show\": %w",
				req.GetSession(), err)
		}

		// Report the end at once, a change at most once per pollInterval, and unchanged progress
		// once per second.
		changed := time.Since(lastSent) >= pollInterval && !proto.Equal(p, lastProgress)
		if err == nil && (p.GetEnded() || changed || time.Since(lastSent) >= time.Second) {
			lastSent = time.Now()
			lastProgress = p
			err := send(
				&kvtierv1.MigrateSessionResponse{Message: &kvtierv1.MigrateSessionResponse_Progress{Progress: p}})
			if err != nil || p.GetEnded() {
				return err
			}
		}

		// If the long poll returned early, wait before the next one. Waiting 1/32 of the elapsed
		// time reports the end at most about 3% late.
		interval := min(max(polledAt.Sub(start)/32, minPollInterval), pollInterval)
		select {
		case <-time.After(interval - time.Since(polledAt)):
		case <-ctx.Done():
			return ctx.Err()
		case <-s.ctx.Done():
			return fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
		}
	}
}

// inferOutcome works out how a migration ended when its source does not respond. lastProgress is
// the source's last report. It returns sourceErr if the outcome is still unknown.
func (s *Service) inferOutcome(
	ctx context.Context,
	fullName string,
	epoch uint64,
	to ids.NodeID,
	lastProgress *kvtierv1.MigrationProgress,
	sourceErr error,
) (*kvtierv1.MigrationProgress, error) {
	// The outcome is an abort unless the record reflects that the target became the owner.
	rec := s.records.get(fullName)
	p := &kvtierv1.MigrationProgress{
		State:     migrate.Aborted.String(),
		Ended:     true,
		Owner:     rec.GetOwner(),
		Epoch:     rec.GetEpoch(),
		Round:     lastProgress.GetRound(),
		SentBytes: lastProgress.GetSentBytes(),
	}

	switch {
	case rec == nil && s.isCaughtUp():
		p.Reason = "the session was closed or has expired"
	case rec.GetEpoch() != epoch+1: // no new owner yet, or several since
		return nil, sourceErr
	case ownerOf(rec) == to:
		// The migration committed, or the target took over and may be missing blocks.
		tenant, session := splitName(fullName)
		resp, err := s.Get(ctx, &kvtierv1.GetSessionRequest{Tenant: tenant, Session: session, Usage: true})
		hasUsage := resp.GetSession().GetOwnerUsage() != nil || resp.GetSession().GetAbsentBlocks() > 0
		if err != nil || (!hasUsage && rec.GetChain().GetBlocks() > 0) {
			return nil, sourceErr // the new owner has not reported its usage yet
		}
		p.State = migrate.Done.String()
		p.LostBlocks = resp.GetSession().GetAbsentBlocks()
	default:
		node, _ := s.nodeRecord(ownerOf(rec))
		p.Reason = "the owner is down; node " + node.Name + " took the session over"
	}
	return p, nil
}

// CancelMigration is AbortMigration for API callers. It is recorded in the audit log.
func (s *Service) CancelMigration(
	ctx context.Context,
	req *kvtierv1.CancelMigrationRequest,
) (*kvtierv1.CancelMigrationResponse, error) {
	fullName, _, err := s.parseRequest(req.GetTenant(), req.GetSession(), nil)
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.CancelMigrationResponse{}
	rec := s.records.lookup(ctx, fullName)
	if rec == nil {
		return nil, s.unknownSessionError(fullName)
	}

	// An engine must not be able to hold up an operator.
	if strings.HasPrefix(req.GetRequester(), dirstate.EnginePrefix) && len(rec.GetMigration()) > 0 {
		source, _ := s.nodeRecord(ownerOf(rec))
		if source.Cordoned() || !strings.HasPrefix(rec.GetMigrationRequester(), dirstate.EnginePrefix) {
			return nil, fmt.Errorf(
				"session %q is being moved for an operator, and only an operator can cancel that: %w",
				req.GetSession(),
				paging.ErrDenied,
			)
		}
	}

	// Read the progress before aborting, so that the audit log records only the cancellation of a
	// migration that was running.
	progress, err := s.migrator.getProgress(ctx, ownerOf(rec), fullName, false /* awaitEnd */)
	if err != nil && !errors.Is(err, paging.ErrNotFound) {
		return nil, err
	}
	err = s.AbortMigration(ctx, fullName)
	if err != nil || progress == nil || progress.GetEnded() || req.GetRequester() == "" {
		return resp, err
	}

	err = s.cluster.Directory().Audit(ctx, req.GetRequester(), "session migration cancelled", fullName, "")
	if err != nil {
		return nil, fmt.Errorf("migration of session %q was cancelled, but writing the audit log failed: %w",
			req.GetSession(), err)
	}
	return resp, nil
}

// StartMigration starts migrating a session, named "tenant/name", from its owner to a node. The
// migration continues in the background for at most timeout. rate is in bytes per second; 0 applies
// only the node's limit.
//
// It returns paging.ErrNotFound, paging.ErrUnavailable, or paging.ErrInvalid if the session is
// already there or already migrating.
func (s *Service) StartMigration(
	ctx context.Context,
	fullName string,
	to ids.NodeID,
	rate int64,
	timeout time.Duration,
) error {
	if err := s.checkReady(); err != nil {
		return err
	}
	req := &kvtierv1.MigrateSessionRequest{
		To:                to.String(),
		MaxBytesPerSecond: uint64(max(0, rate)),
		Deadline:          durationpb.New(timeout),
	}
	_, _, err := s.migrator.startAtOwner(ctx, fullName, req)
	return err
}

// MigrationProgress returns the state of the latest migration of a session from the given source
// node, or paging.ErrNotFound if that node knows of none.
func (s *Service) MigrationProgress(
	ctx context.Context,
	source ids.NodeID,
	fullName string,
) (*kvtierv1.MigrationProgress, error) {
	if err := s.checkReady(); err != nil {
		return nil, err
	}
	return s.migrator.getProgress(ctx, source, fullName, false /* awaitEnd */)
}

// AwaitMigration is like MigrationProgress, but first waits up to 100 ms for the migration to end.
func (s *Service) AwaitMigration(
	ctx context.Context,
	source ids.NodeID,
	fullName string,
) (*kvtierv1.MigrationProgress, error) {
	if err := s.checkReady(); err != nil {
		return nil, err
	}
	return s.migrator.getProgress(ctx, source, fullName, true /* awaitEnd */)
}

// AbortMigration cancels a session's migration, if there is one.
func (s *Service) AbortMigration(ctx context.Context, fullName string) error {
	if err := s.checkReady(); err != nil {
		return err
	}

	rec := s.records.lookup(ctx, fullName)
	switch {
	case rec == nil:
		return s.unknownSessionError(fullName)
	case ownerOf(rec) == s.cfg.Self:
		s.migrator.abortLocal(fullName)
		return nil
	}

	tenant, name := splitName(fullName)
	_, err := s.cluster.Peer(ownerOf(rec)).CancelMigration(ctx,
		&kvtierv1.CancelMigrationRequest{Tenant: tenant, Session: name})
	return s.forwardError(ownerOf(rec), fullName, err)
}
