package server

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging/units"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/sessions"
)

const readinessInterval = 250 * time.Millisecond

// readiness decides when a rollout may go on to the next node: once the cluster has made up for
// everything that it lost when this node stopped.
//
// A ready node stays ready. Otherwise a lost quorum or a drain would take nodes out of their Service
// while they still serve their caches.
type readiness struct {
	ready    atomic.Bool
	obstacle atomic.Pointer[string]

	// Owned by run. Only the sessions found at the first scan count, because in a busy cluster some
	// session has always just migrated and is waiting for its backup.
	scanned      bool
	singleCopies []string
}

// notReady returns why a cluster member is not ready yet, or "". A standalone node is always ready.
func (m *membership) notReady() string {
	if m.ref == nil || m.readiness.ready.Load() {
		return ""
	}
	if reason := m.ref.Waiting(); reason != "" {
		return reason
	}
	if obstacle := m.readiness.obstacle.Load(); obstacle != nil {
		return *obstacle
	}
	return reasonBehind
}

const reasonBehind = "the directory replica has not caught up yet"

// run checks the node until it is ready or ctx ends.
func (r *readiness) run(ctx context.Context, node *cluster.Node, service *sessions.Service, log *slog.Logger) {
	for {
		obstacle := r.check(ctx, node, service)
		if obstacle == "" {
			r.ready.Store(true)
			log.Info("node is ready")
			return
		}
		r.obstacle.Store(&obstacle)

		select {
		case <-ctx.Done():
			return
		case <-time.After(readinessInterval):
		}
	}
}

// check returns what the node still waits for, or "".
func (r *readiness) check(ctx context.Context, node *cluster.Node, service *sessions.Service) string {
	// From here on, the replica shows this node's predecessor as removed.
	if !node.CaughtUp() {
		return reasonBehind
	}
	if change := node.PendingVoteChange(node.Directory().PollVotes(ctx)); change != "" {
		return change
	}
	if !service.StoreComplete() {
		return "this node's copies of session hashes are being verified or restored"
	}

	if r.scanned {
		r.singleCopies = service.FilterSingleCopySessions(r.singleCopies)
	} else {
		r.singleCopies, r.scanned = service.SingleCopySessions(), true
	}
	if len(r.singleCopies) > 0 {
		return fmt.Sprintf("the block hashes of %s have only one copy", units.Count(len(r.singleCopies), "session"))
	}

	// A replica shows a change of voters before it is committed.
	if err := node.Directory().Barrier(ctx); err != nil {
		return reasonBehind
	}
	return ""
}
