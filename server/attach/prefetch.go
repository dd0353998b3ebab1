package attach

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// maxPrefetches limits the unfinished prefetches of one attachment.
const maxPrefetches = 1024

// Prefetch starts loading pages in the background. If it has admitted blocks, their progress is
// reported through TakeEvents. The ticket is 0 if the tenant's budget allows no prefetch.
func (a *Attachment) Prefetch(req tier.PrefetchRequest) (*kvtierv1.PrefetchResponse, error) {
	if err := a.mgr.CheckServing(); err != nil {
		return nil, err
	}

	layout, err := a.resolveLayout(req.Namespace)
	if err != nil {
		return nil, err
	}

	req.Engine = a.user()

	// HBM is scarce, so by default only the parts of this engine's ranks are promoted.
	if req.Target == paging.TierHBM && req.Parts.IsEmpty() {
		req.Parts = layout.PartsOfRanks(a.ranks)
	}
	if req.Parts, err = ResolveParts(layout, req.Parts); err != nil {
		return nil, err
	}
	if err := a.prefetches.checkLimit(); err != nil {
		return nil, err
	}

	// Take a share of the node's budget for prefetched bytes in flight; one request gets at most
	// about a quarter of it. The share limits how many blocks load at a time, not how many the
	// request covers. Without any share, all blocks are refused.
	blockBytes := meanBlockBytes(layout, req.Parts, len(req.Hashes))
	budget, tenant := a.mgr.prefetchLimiter, a.caller.Tenant
	wantedBlocks := min(int64(len(req.Hashes)), int64(a.mgr.cfg.MaxPrefetchBytes())/4/blockBytes+1)
	budgetBlocks := int(min(wantedBlocks, budget.Available(tenant)/blockBytes))
	resp := &kvtierv1.PrefetchResponse{
		RefusedBlocks: uint32(len(req.Hashes)),
	}
	if budgetBlocks == 0 || budget.TryAcquire(tenant, int64(budgetBlocks)*blockBytes) != nil {
		return resp, nil
	}

	req.MaxLoadingBytes = int64(budgetBlocks) * blockBytes
	unusedBudgetBytes := int64(budgetBlocks) * blockBytes
	defer func() { budget.Release(tenant, unusedBudgetBytes) }()

	// The request itself stays in memory until its pages have loaded, so charge it to the tenant's
	// bookkeeping quota.
	quota, costPages := a.bookkeepingQuota(), requestCostPages(len(req.Hashes))
	if quota.acquire(costPages) != nil {
		return resp, nil
	}
	loading := false
	defer func() {
		if !loading {
			quota.release(costPages)
		}
	}()

	handle, err := a.startPrefetch(req, layout)
	if err != nil {
		return nil, err
	}

	// Register the prefetch even if nothing has to be loaded, because it also pins the resident blocks.
	ticket := a.mgr.nextID()
	ctx, cancel := context.WithDeadline(a.ctx, req.Deadline)
	p := &prefetch{handle: handle, cancel: cancel, deadline: req.Deadline, reported: handle.admittedBlocks == 0}
	if !a.prefetches.add(ticket, p) {
		p.stop()
		return nil, errDetached
	}

	resp.Ticket = ticket
	resp.RefusedBlocks = uint32(handle.refusedBlocks)
	if handle.admittedBlocks == 0 {
		handle.discardProgress(ctx)
		return resp, nil
	}

	// The admitted blocks stay charged to the budget until they have been loaded.
	inFlightBytes := int64(min(handle.admittedBlocks, budgetBlocks)) * blockBytes
	unusedBudgetBytes -= inFlightBytes
	loading = true
	a.mgr.workers.Go(func() {
		a.prefetches.trackProgress(ctx, p, a.outbox.signal)
		handle.discardProgress(ctx)
		budget.Release(tenant, inFlightBytes)
		quota.release(costPages)
	})

	resp.AdmittedBlocks = uint32(handle.admittedBlocks)
	return resp, nil
}

// meanBlockBytes returns the memory that a prefix needs per block. Sliding-window parts count only
// for the blocks in their window.
func meanBlockBytes(l *paging.Layout, parts paging.PartSet, blocks int) int64 {
	var total int64
	for _, i := range parts.All() {
		part := &l.Parts[i]
		needed := int64(blocks)
		if part.LastBlocks > 0 {
			needed = min(needed, int64(part.LastBlocks))
		}
		total += needed * roundUpToUnit(int64(part.PageBytes)) / int64(part.BlocksPerPage)
	}
	return max(1, total/int64(max(blocks, 1)))
}

// multiDevicePrefetch combines the hierarchy's prefetches for one request. A request for HBM has one per
// device, and any other request has exactly one.
type multiDevicePrefetch struct {
	handles                       []*tier.PrefetchHandle
	admittedBlocks, refusedBlocks int // each is the maximum over the handles

	// Used only by awaitProgress and discardProgress.
	finished int     // number of handles that are done
	arrivals []uint8 // per block: handles that have reported it
	reason   paging.Reason
}

// startPrefetch starts one prefetch in the hierarchy for each device that needs the pages, or a
// single one if the target is not HBM.
func (a *Attachment) startPrefetch(req tier.PrefetchRequest, layout *paging.Layout) (*multiDevicePrefetch, error) {
	placement := a.placement(req.Namespace, layout, req.Parts)
	req.NUMANodes = placement.NUMANodes
	if req.Target != paging.TierHBM {
		placement.Devices = []tier.DeviceParts{{Parts: req.Parts}}
	} else if len(placement.Devices) == 0 {
		return nil, a.noHBMError()
	}

	// The devices share the budget for bytes in flight equally.
	req.MaxLoadingBytes /= int64(len(placement.Devices))
	g := &multiDevicePrefetch{arrivals: make([]uint8, len(req.Hashes))}
	for _, target := range placement.Devices {
		req.Device, req.Parts = target.Device, target.Parts
		handle, err := a.mgr.hier.Prefetch(req)
		if err != nil {
			g.cancel()
			return nil, err
		}

		g.handles = append(g.handles, handle)
		g.admittedBlocks = max(g.admittedBlocks, handle.AdmittedBlocks)
		g.refusedBlocks = max(g.refusedBlocks, handle.RefusedBlocks)
	}
	return g, nil
}

// awaitProgress is like tier.PrefetchHandle.Next. A block is ready once every device has it.
func (g *multiDevicePrefetch) awaitProgress(
	ctx context.Context,
) (ready []int, done bool, reason paging.Reason, err error) {
	for len(ready) == 0 && g.finished < len(g.handles) {
		blocks, finished, reason, err := g.handles[g.finished].Next(ctx)
		if err != nil {
			return nil, false, paging.ReasonNone, err
		}
		if finished {
			g.finished++
			g.reason = cmp.Or(g.reason, reason)
		}

		for _, block := range blocks {
			g.arrivals[block]++
			if int(g.arrivals[block]) == len(g.handles) {
				ready = append(ready, block)
			}
		}
	}
	return ready, g.finished == len(g.handles), g.reason, nil
}

// discardProgress frees the per-block state of a prefetch that has ended. The prefetch stays in its table until
// its deadline, but no longer counts against the tenant's bookkeeping quota.
func (g *multiDevicePrefetch) discardProgress(ctx context.Context) {
	g.arrivals = nil
	for _, handle := range g.handles {
		_, _, _, _ = handle.Next(ctx) // neither waits nor fails once loading has ended
	}
}

// cancel cancels the prefetch on every device.
func (g *multiDevicePrefetch) cancel() {
	for _, handle := range g.handles {
		handle.Cancel()
	}
}

// CancelPrefetch stops a prefetch. Its end is still reported through TakeEvents.
func (a *Attachment) CancelPrefetch(ticket uint64) {
	if p := a.prefetches.get(ticket); p != nil {
		p.stop()
	}
}

// prefetch is the state of one Prefetch call, which the engine identifies by a number called its
// ticket. The hierarchy pins the loaded pages until they are used or the deadline passes.
type prefetch struct {
	handle   *multiDevicePrefetch
	cancel   context.CancelFunc
	deadline time.Time

	// Guarded by prefetchTable.mu.
	ready    []byte // loaded block indexes not yet reported, as little-endian uint32
	done     bool
	reason   paging.Reason
	reported bool // the engine knows that the prefetch is done
}

// stop cancels pending loads and unpins unused pages.
func (p *prefetch) stop() {
	p.cancel()
	p.handle.cancel()
}

// prefetchTable holds the prefetches of one attachment. It is safe for concurrent use.
type prefetchTable struct {
	mu       sync.Mutex
	byTicket map[uint64]*prefetch // nil once closed
	changed  bool                 // there is progress to report
}

func (t *prefetchTable) len() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.byTicket)
}

// checkLimit returns paging.ErrUnavailable if the table is full and no finished prefetch can be
// removed to make room.
func (t *prefetchTable) checkLimit() error {
	t.mu.Lock()
	defer t.mu.Unlock()

	if len(t.byTicket) < maxPrefetches {
		return nil
	}

	// A finished prefetch is only kept so that it can be cancelled. Its pins also expire by themselves.
	for ticket, p := range t.byTicket {
		if p.reported {
			p.cancel()
			delete(t.byTicket, ticket)
			return nil
		}
	}

	err := fmt.Errorf("attachment has reached the limit of %d prefetches; cancel some or wait: %w",
		maxPrefetches, paging.ErrUnavailable)
	return kvstatus.WithRetry(err, time.Second)
}

// add registers p. It returns false if the table is closed.
func (t *prefetchTable) add(ticket uint64, p *prefetch) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byTicket == nil {
		return false
	}
	t.byTicket[ticket] = p
	return true
}

// get returns the prefetch with the given ticket, or nil.
func (t *prefetchTable) get(ticket uint64) *prefetch {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.byTicket[ticket]
}

// close stops all prefetches and rejects new ones.
func (t *prefetchTable) close() {
	t.mu.Lock()
	all := t.byTicket
	t.byTicket = nil
	t.mu.Unlock()
	for _, p := range all {
		p.stop()
	}
}

// trackProgress records loaded blocks and signals notify, until p is done or ctx ends.
func (t *prefetchTable) trackProgress(ctx context.Context, p *prefetch, notify chan<- struct{}) {
	for {
		// An error means that ctx has ended. The engine still gets a final event with the reason.
		ready, done, reason, err := p.handle.awaitProgress(ctx)
		if err != nil {
			p.handle.cancel()
			done = true
			reason = paging.ReasonCancelled
			if ctx.Err() == context.DeadlineExceeded {
				reason = paging.ReasonTimeout
			}
		}

		t.mu.Lock()
		for _, block := range ready {
			p.ready = binary.LittleEndian.AppendUint32(p.ready, uint32(block))
		}

		p.done = done
		p.reason = reason
		t.changed = true
		t.mu.Unlock()

		wake(notify)
		if done {
			return
		}
	}
}

// takeProgress returns the progress made since the previous call.
func (t *prefetchTable) takeProgress() (out []*kvtierv1.PrefetchProgress) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if !t.changed {
		return nil
	}

	t.changed = false
	for ticket, p := range t.byTicket {
		if p.reported || (len(p.ready) == 0 && !p.done) {
			continue
		}
		out = append(out,
			&kvtierv1.PrefetchProgress{Ticket: ticket, Ready: p.ready, Done: p.done, Reason: kvtierv1.Reason(p.reason)})
		p.reported = p.done
		p.ready = nil
	}
	return out
}

// sweep removes expired prefetches whose end has been reported. Their pins expire by themselves.
func (t *prefetchTable) sweep(now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for ticket, p := range t.byTicket {
		if p.reported && now.After(p.deadline) {
			p.cancel()
			delete(t.byTicket, ticket)
		}
	}
}
