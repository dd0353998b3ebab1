package sessions

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/internal/loglimit"
	"github.com/kvtier/kvtier/tier"
)

const (
	maxRunningPulls     = 4
	maxQueuedPullBlocks = 1 << 20
	minPullWeight       = 256 // blocks charged for a smaller pull, so that the number of pulls is bounded too
	pullTimeout         = time.Minute
)

// blockPuller copies the pages of blocks that an engine on another node has appended. An engine
// does that when its session migrates during a request. Fetching those pages on demand is not
// enough: a drained node does not list them in the directory, and is about to stop.
type blockPuller struct {
	*env
	running            fairslots.Pool
	retried, abandoned atomic.Int64 // failed attempts

	mu          sync.Mutex
	queued      map[string]int64 // blocks waiting or being copied, by tenant
	queuedTotal int64
	warnings    loglimit.Limiter
}

func newBlockPuller(e *env) *blockPuller {
	return &blockPuller{
		env:      e,
		queued:   map[string]int64{},
		running:  fairslots.Pool{Slots: maxRunningPulls},
		warnings: loglimit.Limiter{Interval: time.Minute},
	}
}

// pull copies a session's blocks, starting at position first, from source. It counts and logs a final failure.
func (p *blockPuller) pull(rec *dirstate.Session, source ids.NodeID, first uint64, hashes []paging.BlockHash) {
	tenant, _ := splitName(rec.GetSession())
	err := p.runWithRetries(tenant, len(hashes), func() (err error) {
		for _, ns := range p.familyIDs(rec) {
			err = cmp.Or(err, p.tryPull(ns, source, first, hashes))
		}

		// Nobody needs the remaining blocks of a session that has been closed in the meantime.
		isOpen := false
		p.directory().Read(func(dir *dirstate.State) { _, isOpen = dir.Session(rec.GetSession()) })
		if !isOpen {
			return nil
		}
		return err
	})
	if err == nil || p.ctx.Err() != nil {
		return
	}

	p.abandoned.Add(1)
	p.mu.Lock()
	suppressed, allowed := p.warnings.Allow("pull", time.Now())
	p.mu.Unlock()
	if allowed {
		p.log.Warn("cannot copy a session's new blocks from its engine's node; they may be recomputed",
			"session", rec.GetSession(), "from", source.Short(), "error", err, "suppressed", suppressed)
	}
}

// runWithRetries holds a place in the queue until attempt succeeds or has failed too often. It fails at once if the
// queue is full.
func (p *blockPuller) runWithRetries(tenant string, blocks int, attempt func() error) error {
	weight := int64(max(blocks, minPullWeight))
	if !p.addQueued(tenant, weight) {
		return fmt.Errorf("too many blocks are waiting to be copied: %w", paging.ErrUnavailable)
	}
	defer p.addQueued(tenant, -weight)

	err := attempt()
	for retries := 0; err != nil && retries < tier.MaxReadRetries; retries++ {
		p.retried.Add(1)
		select {
		case <-p.ctx.Done():
			return err
		case <-time.After(time.Second << retries):
			err = attempt()
		}
	}
	return err
}

// addQueued adds blocks, which may be negative, to a tenant's part of the queue. It returns false if
// they exceed the tenant's share.
func (p *blockPuller) addQueued(tenant string, blocks int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	if blocks > 0 && !paging.WithinShare(p.queued[tenant], p.queuedTotal, blocks, maxQueuedPullBlocks) {
		return false
	}
	p.queuedTotal += blocks
	if p.queued[tenant] += blocks; p.queued[tenant] == 0 {
		delete(p.queued, tenant)
	}
	return true
}

// tryPull waits for a permit and copies the blocks.
func (p *blockPuller) tryPull(
	id paging.NamespaceID,
	source ids.NodeID,
	first uint64,
	hashes []paging.BlockHash,
) error {
	ns, err := p.namespace(id)
	if err != nil {
		return err
	}

	// The timeout includes the wait for a permit.
	ctx, cancel := context.WithTimeout(p.ctx, pullTimeout)
	defer cancel()
	release, err := p.running.Acquire(ctx, ns.Tenant)
	if err != nil {
		return err
	}
	defer release()

	reasons, err := p.cluster.PullFrom(ctx, source, ns, uint32(first), hashes)
	if err != nil {
		return err
	}

	// A session also lists blocks that its engine did not store, or stored only in part.
	for _, reason := range reasons {
		if reason != paging.ReasonNone && reason != paging.ReasonNotFound && reason != paging.ReasonPartMissing {
			return replicationError(reason)
		}
	}
	return nil
}
