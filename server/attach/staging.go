package attach

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// firstStagingID is the first extent ID for per-attachment memory. Arenas use the IDs below it.
const firstStagingID = paging.ExtentID(1) << 31

// minStagedPages is the number of maximum-size pages that staging should hold at once, so that
// filling and committing overlap.
const minStagedPages = 4

// hostStaging is the memory an engine writes pages to before committing them. A slot is reused only
// after the client has finished the write or the attachment is gone, so a late write cannot corrupt
// another reservation.
//
// It is guarded by Attachment.mu.
type hostStaging struct {
	extents []stagingExtent
	slots   *paging.Allocator
	bytes   int64
	commits int  // commits in progress
	closing bool // free the memory when the last commit finishes
}

// stagingExtent is one shared memory allocation of hostStaging, and the tenant that is charged for
// it.
type stagingExtent struct {
	id     paging.ExtentID
	mem    *shm.Memory
	tenant string
	extra  int64 // the bytes of mem that reserveExtra has set aside
}

// bytesAt returns the n bytes at p.
func (s *hostStaging) bytesAt(p paging.Location, n uint64) []byte {
	for _, e := range s.extents {
		if e.id == p.Extent {
			return e.mem.Bytes()[p.Offset : p.Offset+n : p.Offset+n]
		}
	}
	return nil
}

// countSlots returns how many slots of the given size fit, used or not. A slot cannot span extents.
func (s *hostStaging) countSlots(slotBytes int64) (slots int64) {
	for _, e := range s.extents {
		slots += e.mem.Size() / slotBytes
	}
	return slots
}

// takeExtents closes the staging area and returns its extents for the caller to free. It returns
// nil while a commit is in progress.
func (s *hostStaging) takeExtents() []stagingExtent {
	s.closing = true
	if s.commits > 0 {
		return nil
	}
	extents := s.extents
	s.extents = nil
	s.slots = nil
	s.bytes = 0
	return extents
}

// heldBackShares is the number of engine processes that can still get a default share of staging
// once half of the budget is in use.
const heldBackShares = 32

// stagingShare returns the most staging that an attachment gets without asking for a size.
//
// Staging is never taken back from a running engine, so half of the budget is held back for later
// engines. An attachment gets half of the available staging that is not held back, but at least
// 1/heldBackShares of the held-back amount. It never gets more than half of what is available.
func (p *memoryPool) stagingShare(tenant string) int64 {
	available := p.stagingLimiter.Available(tenant)
	heldBack := p.stagingBudget / 2
	share := max((available-heldBack)/2, heldBack/heldBackShares)
	return min(share, available/2) / paging.UnitBytes * paging.UnitBytes
}

// initialStagingSize returns the staging size for a new attachment. wanted is 0 for the default.
func (p *memoryPool) initialStagingSize(tenant string, wanted uint64) int64 {
	if wanted == 0 {
		wanted = uint64(min(p.defaultStaging, p.stagingShare(tenant)))
	}
	return int64(max(paging.UnitBytes, min(roundUpToUnit(wanted), uint64(p.maxStaging))))
}

// stagingGrowth returns how many bytes s must grow to hold pages of the given size.
func (p *memoryPool) stagingGrowth(tenant string, s *hostStaging, pageBytes int64) int64 {
	slotBytes := roundUpToUnit(pageBytes)
	wantSlots := max(1, min(minStagedPages, min(p.maxStaging, p.stagingShare(tenant))/slotBytes))
	return max(0, wantSlots-s.countSlots(slotBytes)) * slotBytes
}

// roundUpToUnit rounds a size up to the slot alignment, paging.UnitBytes.
func roundUpToUnit[T int64 | uint64](n T) T {
	return (n + paging.UnitBytes - 1) / paging.UnitBytes * paging.UnitBytes
}

// reserveRAM charges memory outside the arena to the RAM budget and the tenant. If either is
// exhausted, it returns paging.ErrNoSpace without waiting.
func (p *memoryPool) reserveRAM(tenant string, bytes int64) error {
	if err := p.stagingLimiter.TryAcquire(tenant, bytes); err != nil {
		return fmt.Errorf("reserve %v of the staging budget: %v: %w",
			units.Size(bytes), err, paging.ErrNoSpace) //nolint:errorlint // must not also match ErrUnavailable
	}

	err := p.ram.ReserveStaging(bytes)
	if err != nil {
		p.stagingLimiter.Release(tenant, bytes)
	}
	return err
}

// releaseRAM undoes reserveRAM.
func (p *memoryPool) releaseRAM(tenant string, bytes int64) {
	p.ram.ReleaseStaging(bytes)
	p.stagingLimiter.Release(tenant, bytes)
}

// reserveExtra takes one engine's extra staging and returns its size, or 0 if there is none left.
func (p *memoryPool) reserveExtra() int64 {
	hasPermit := p.extraPermits.TryAcquire(1)
	if !hasPermit {
		return 0
	}
	if err := p.ram.ReserveStaging(p.extraBytes); err != nil {
		p.extraPermits.Release(1)
		return 0
	}
	return p.extraBytes
}

// releaseExtra undoes a reserveExtra that has returned bytes.
func (p *memoryPool) releaseExtra(bytes int64) {
	if bytes > 0 {
		p.ram.ReleaseStaging(bytes)
		p.extraPermits.Release(1)
	}
}

// stagingAdvice is the cure for an exhausted staging budget, whose size ram.DefaultStagingBytes gives.
const stagingAdvice = "attach fewer engines, lower their staging_bytes or the node's --staging, " +
	"or raise --ram, which adds staging only below 8GiB and above 256GiB"

// newStaging allocates and prefaults staging memory within the RAM budget. An engine's default staging
// may be larger than bytes.
func (p *memoryPool) newStaging(
	ctx context.Context,
	tenant string,
	bytes int64,
	isDefault bool,
) (stagingExtent, error) {
	if err := p.reserveRAM(tenant, bytes); err != nil {
		return stagingExtent{}, fmt.Errorf("staging: %w; %s", err, stagingAdvice)
	}

	var extra int64
	if isDefault {
		extra = p.reserveExtra()
	}

	id := p.nextExtentID()
	mem, err := shm.CreateStaging(fmt.Sprintf("kvtier-staging-%d", id-firstStagingID), bytes+extra)
	if err == nil {
		if err = mem.Populate(ctx); err != nil {
			err = errors.Join(err, mem.Close())
		}
	}
	if err != nil {
		p.releaseRAM(tenant, bytes)
		p.releaseExtra(extra)
		return stagingExtent{}, fmt.Errorf("allocate %v of staging: %w", units.Size(bytes), err)
	}
	return stagingExtent{id: id, mem: mem, tenant: tenant, extra: extra}, nil
}

// freeStaging releases staging memory that is no longer in use.
func (p *memoryPool) freeStaging(extents []stagingExtent) {
	for _, e := range extents {
		bytes := e.mem.Size()

		// Discard frees the memory even if the engine keeps its descriptor.
		if err := errors.Join(e.mem.Discard(), e.mem.Close()); err != nil {
			p.log.Error("failed to free staging memory", "extent", e.id, "error", err)
		}
		p.releaseRAM(e.tenant, bytes-e.extra)
		p.releaseExtra(e.extra)
	}
}

// addExtent makes an extent available for allocation.
func (s *hostStaging) addExtent(e stagingExtent) error {
	if s.slots == nil {
		s.slots = paging.NewAllocator()
	}
	if err := s.slots.AddExtent(e.id, 0, uint64(e.mem.Size())); err != nil {
		return err
	}
	s.extents = append(s.extents, e)
	s.bytes += e.mem.Size()
	return nil
}

// growStaging adds staging memory and sends it to the engine.
func (a *Attachment) growStaging(ctx context.Context, bytes int64) error {
	a.mu.Lock()
	isDefault := a.autoStaging && a.staging.bytes == 0
	a.mu.Unlock()

	e, err := a.mgr.memory.newStaging(ctx, a.caller.Tenant, bytes, isDefault)
	if err != nil {
		return err
	}

	a.mu.Lock()
	if a.state == attached {
		err = a.staging.addExtent(e)
	} else {
		err = errDetached
	}
	a.mu.Unlock()
	if err != nil {
		a.mgr.memory.freeStaging([]stagingExtent{e})
		return err
	}
	a.extentsChanged()
	return nil
}

// growStagingUpTo adds up to bytes of staging, halving the size until it fits the budget or reaches
// the minimum.
func (a *Attachment) growStagingUpTo(ctx context.Context, bytes, minimum int64) error {
	for {
		err := a.growStaging(ctx, bytes)
		if !errors.Is(err, paging.ErrNoSpace) || bytes <= minimum {
			return err
		}
		bytes = max(minimum, roundUpToUnit(bytes/2))
	}
}

// ensureStaging grows staging to hold pages of the largest of parts.
func (a *Attachment) ensureStaging(ctx context.Context, l *paging.Layout, parts paging.PartSet) error {
	pageBytes := int64(0)
	for _, part := range parts.All() {
		pageBytes = max(pageBytes, int64(l.Parts[part].PageBytes))
	}
	if pageBytes == 0 {
		return nil
	}

	a.growMu.Lock()
	defer a.growMu.Unlock()

	a.mu.Lock()
	bytes := a.mgr.memory.stagingGrowth(a.caller.Tenant, &a.staging, pageBytes)
	a.mu.Unlock()

	if bytes == 0 {
		return nil
	}
	return a.growStagingUpTo(ctx, bytes, roundUpToUnit(pageBytes))
}

// ensureStagingForBlock grows staging to hold one block, if the budget allows. It is not called until
// the first write, because a scheduler registers the parts of all ranks and writes none of them.
func (a *Attachment) ensureStagingForBlock(ctx context.Context, l *paging.Layout, parts paging.PartSet) {
	var missingBytes, largestSlot int64
	for _, part := range parts.All() {
		slot := roundUpToUnit(int64(l.Parts[part].PageBytes))
		missingBytes += slot
		largestSlot = max(largestSlot, slot)
	}
	if missingBytes == 0 || missingBytes > a.mgr.memory.maxStaging {
		return
	}

	a.growMu.Lock()
	defer a.growMu.Unlock()

	a.mu.Lock()
	missingBytes -= a.staging.countSlots(largestSlot) * largestSlot
	a.mu.Unlock()

	if missingBytes > 0 {
		// On failure, the write reports OutcomeStagingFull.
		_ = a.growStaging(ctx, (missingBytes+largestSlot-1)/largestSlot*largestSlot)
	}
}

// privateExtents returns the memory shared with this engine only.
func (a *Attachment) privateExtents() []shm.Extent {
	a.mu.Lock()
	defer a.mu.Unlock()
	var out []shm.Extent
	for _, e := range a.staging.extents {
		out = append(out, shm.Extent{ID: e.id, Kind: shm.KindStaging, Bytes: e.mem.Size(), FD: e.mem.FD()})
	}
	return append(out, a.fences.extents()...)
}

// allocRow allocates a staging slot for each of parts, or none if they do not all fit. columns
// lists all parts of the write; parts is the subset that this block still needs.
func (s *hostStaging) allocRow(l *paging.Layout, columns, parts paging.PartSet) (stagedRow, bool) {
	row := stagedRow{locations: make([]paging.Location, columns.Len()), src: make([][]byte, columns.Len())}
	for column, part := range columns.All() {
		if parts.Has(part) {
			loc, ok := s.slots.Alloc(l.Parts[part].PageBytes, 0)
			if !ok {
				s.freeSlots(row.locations)
				return stagedRow{}, false
			}
			row.locations[column], row.src[column] = loc, s.bytesAt(loc, l.Parts[part].PageBytes)
		}
	}
	return row, true
}

// freeSlots returns slots to the allocator.
func (s *hostStaging) freeSlots(locations []paging.Location) {
	if s.slots == nil {
		return
	}
	for _, p := range locations {
		if p.Extent != 0 {
			s.slots.Free(p)
		}
	}
}
