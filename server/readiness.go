package server

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions"
)

const (
	readinessInterval = 250 * time.Millisecond

	// notReadyLogInterval is how often a node logs why it is not ready. A rolling update waits for it meanwhile.
	notReadyLogInterval = 30 * time.Second
)

// readiness tracks whether a restarted cluster member is ready, which tells a rolling update that
// it may stop the next node. The node is ready once the cluster has regained the redundancy that it
// lost when this node stopped: the directory replica has caught up, the Raft voters are restored,
// and the block hashes of sessions have a backup copy again.
//
// A ready node stays ready. Otherwise a lost quorum or a drain would take nodes out of their
// Kubernetes Service while they still serve their caches.
type readiness struct {
	ready  atomic.Bool
	reason atomic.Pointer[string] // why the node was not ready at the last check

	// Only the run goroutine uses these fields. awaitingBackup lists the sessions that had no
	// backup copy at the first scan and still have none. Later sessions are ignored, because in a
	// busy cluster some session has always just migrated and is waiting for its backup.
	scanned        bool
	awaitingBackup []string
}

// notReadyReason returns why a cluster member is not ready yet, or "". A standalone node is always ready.
func (m *membership) notReadyReason() string {
	if err := m.checkServing(); err != nil {
		return err.Error()
	}
	if m.ref == nil || m.readiness.ready.Load() {
		return ""
	}
	if reason := m.ref.WaitReason(); reason != "" {
		return reason
	}
	if reason := m.readiness.reason.Load(); reason != nil {
		return *reason
	}
	return reasonReplicaBehind
}

const reasonReplicaBehind = "the directory replica has not caught up yet"

// run checks the node until it is ready or ctx ends.
func (r *readiness) run(ctx context.Context, node *cluster.Node, service *sessions.Service, log *slog.Logger) {
	for lastLogged := time.Now(); ; {
		reason := r.findNotReadyReason(ctx, node, service)
		if reason == "" {
			r.ready.Store(true)
			log.Info("node is ready")
			return
		}
		r.reason.Store(&reason)
		if time.Since(lastLogged) >= notReadyLogInterval {
			lastLogged = time.Now()
			log.Warn("node is not ready yet", "reason", reason)
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(readinessInterval):
		}
	}
}

// findNotReadyReason returns why the node is not ready, or "" if it is.
func (r *readiness) findNotReadyReason(ctx context.Context, node *cluster.Node, service *sessions.Service) string {
	if err := node.VersionConflict(); err != nil {
		return err.Error()
	}

	// The checks below read this node's replica of the directory (the cluster's Raft state). A
	// replica that lags would not show, for example, that this node has replaced an earlier one.
	if !node.CaughtUp() {
		return reasonReplicaBehind
	}
	if err := node.FollowVersion(); err != nil {
		return err.Error()
	}
	if change := node.PendingVoterChange(node.Directory().CheckVoters(ctx)); change != "" {
		return change
	}
	if !service.StoreComplete() {
		return "this node's copies of session hashes are being verified or restored"
	}

	// Wait for the backups of the sessions that had only one copy at the first scan.
	if r.scanned {
		r.awaitingBackup = service.FilterSingleCopySessions(r.awaitingBackup)
	} else {
		r.awaitingBackup, r.scanned = service.SingleCopySessions(), true
	}
	if len(r.awaitingBackup) > 0 {
		return fmt.Sprintf("the block hashes of %s have only one copy", units.Count(len(r.awaitingBackup), "session"))
	}

	// A replica reflects a change of voters before that change is committed, so wait for the commit.
	if err := node.Directory().Barrier(ctx); err != nil {
		return reasonReplicaBehind
	}
	return ""
}
