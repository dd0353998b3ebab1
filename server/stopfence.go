package server

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/purge"
)

const (
	fencePollInterval = 50 * time.Millisecond

	// fenceWait is how long Open waits for the fence to be lifted, so that after an ordinary restart the node serves
	// its first request.
	fenceWait = 3 * time.Second
)

var errFenced = fmt.Errorf("this node has announced its stop (remove-after-stop) and may have missed a purge, so it "+
	"serves nothing until a quorum has seen it again; check its network and the voters: %w", paging.ErrUnavailable)

// stopFence keeps a node from serving while its cluster may have removed it, because a purge does not wait for a
// removed node. The node raises the fence before it asks for its removal, and a later incarnation lifts it after
// joining. A marker file carries the fence across restarts, whatever the settings are by then. See ADR 43.
//
// The zero value is a fence that is not raised.
type stopFence struct {
	marker   string // the file's path
	isRaised atomic.Bool

	mu         sync.Mutex // held while the marker changes
	isStopping bool       // this incarnation has raised the fence, so it must not lift it
}

// load raises the fence if an earlier incarnation has left it raised.
func (f *stopFence) load(dir *datadir.Dir) {
	f.marker = dir.Path(datadir.StopMarker)
	f.isRaised.Store(dir.Has(datadir.StopMarker))
}

// check returns errFenced while the node must not serve.
func (f *stopFence) check() error {
	if f.isRaised.Load() {
		return errFenced
	}
	return nil
}

// raise durably raises the fence.
func (f *stopFence) raise() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.isStopping = true
	f.isRaised.Store(true)
	return atomicfile.WriteBytes(f.marker, nil, true /* replace */)
}

// liftAfterJoin lifts a raised fence once this incarnation has joined, and has applied the purges before its join.
// Later purges wait for the node again. It gives up when ctx ends.
func (f *stopFence) liftAfterJoin(ctx context.Context, purges *purge.Manager, log *slog.Logger) {
	if !f.isRaised.Load() {
		return
	}

	log.Info("the node announced its last stop, so it serves nothing until a quorum has seen it again")
	for err := purges.ApplyCommitted(ctx); err != nil; err = purges.ApplyCommitted(ctx) {
		select {
		case <-ctx.Done():
			return
		case <-time.After(fencePollInterval):
		}
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if f.isStopping {
		return
	}

	// A crash would undo purges that are not saved, so the next start must then wait for a quorum too.
	if purges.IsSaved() {
		if err := os.Remove(f.marker); err != nil {
			log.Warn("the next start will wait for a quorum too", "error", err)
		}
	}
	f.isRaised.Store(false)
	log.Info("a quorum has seen the node again")
}

// awaitLifted waits until the fence is not raised, for at most fenceWait.
func (f *stopFence) awaitLifted(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, fenceWait)
	defer cancel()
	for f.isRaised.Load() && ctx.Err() == nil {
		time.Sleep(fencePollInterval)
	}
}

// scheduleRemoval asks the cluster to remove this stopping node, if it has the setting remove-after-stop. All calls
// of engines must have ended, because the fence stops only new ones.
func (s *Server) scheduleRemoval(ctx context.Context, node *cluster.Node) error {
	if s.cfg.RemoveAfterStop == 0 {
		return nil
	}

	// The fence stays even if the request fails, because the leader may have committed it all the same.
	if err := s.member.fence.raise(); err != nil {
		return err
	}
	return node.Directory().ScheduleRemoval(ctx, ids.Incarnation(s.identity.Incarnation), s.cfg.RemoveAfterStop)
}
