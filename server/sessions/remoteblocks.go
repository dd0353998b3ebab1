package sessions

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/internal/loglimit"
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
	running fairslots.Pool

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

// pull copies a session's blocks, starting at position first, from source. It returns at once if the
// queue is full. A failure only causes misses, so it is logged and not retried.
func (p *blockPuller) pull(rec *dirstate.Session, source ids.NodeID, first uint64, hashes []paging.BlockHash) {
	var err error
	for _, ns := range p.familyIDs(rec) {
		err = cmp.Or(err, p.tryPull(ns, source, first, hashes))
	}

	// Apply the retention even after a failure, because some of the blocks may have arrived.
	p.retainBlocks(rec, hashes)
	if err == nil || p.ctx.Err() != nil {
		return
	}

	p.mu.Lock()
	suppressed, allowed := p.warnings.Allow("pull", time.Now())
	p.mu.Unlock()
	if allowed {
		p.log.Warn("cannot copy a session's new blocks from its engine's node; they may be recomputed",
			"session", rec.GetSession(), "from", source.Short(), "error", err, "suppressed", suppressed)
	}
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

// tryPull waits for a permit and copies the blocks. It fails at once if the queue is full.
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

	weight := int64(max(len(hashes), minPullWeight))
	if !p.addQueued(ns.Tenant, weight) {
		return fmt.Errorf("too many blocks are waiting to be copied: %w", paging.ErrUnavailable)
	}
	defer p.addQueued(ns.Tenant, -weight)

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
