package arena

import (
	"fmt"
	"math/bits"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
)

// guaranteeDivisor sets what the tenants without a quota are guaranteed: equal parts of 1/guaranteeDivisor of the
// capacity that the quotas leave.
const guaranteeDivisor = 4

// This file divides an arena's capacity among tenants and chooses the sizes of their extents
// (shared-memory allocations). Each listed tenant has a guarantee, which is never lent to others. A
// tenant with a quota is limited to its guarantee. The others may also borrow unused memory. A
// spare is an extent that was created ahead of time and has no tenant yet.

const (
	// A quota only counts slots. The guarantee adds quota/overheadDivisor plus overheadBytes for
	// generation tables and unusable gaps.
	overheadDivisor = 32
	overheadBytes   = 4 * paging.UnitBytes

	minGuaranteeBytes = 128 << 10

	// An equal share consists of this many extents, so that shares can be balanced finely.
	extentsPerShare = 16
	// Extents do not shrink below capacity/maxSmallExtents, because each needs a file descriptor.
	maxSmallExtents = 512
	// Extents are only smaller than this if the tenants' guarantees are.
	preferredMinExtentBytes = 2 << 20

	// A tenant takes a spare only if the unusable gap after the last slot is small: at most
	// 1/maxGapDivisor of the spare, or 1/maxQuotaGapDivisor for a tenant with a quota.
	maxGapDivisor      = 4
	maxQuotaGapDivisor = 2 * overheadDivisor
)

// tenant holds one tenant's extents. Guarded by Arena.mu.
type tenant[M Memory] struct {
	name      string
	quota     int64 // limit on the bytes of slots in use; 0 for none
	guarantee int64 // never lent to others; with a quota, also the limit on its extents

	allocators     []*paging.Allocator // one per NUMA node
	nextReclaim    int                 // index into allocators
	extents        []*extent[M]        // in service or draining
	usedBytes      int64               // bytes of slots in use
	allocatedBytes int64               // bytes of extents, including recalled ones that are not free yet
	forfeitedBytes int64               // the part of allocatedBytes that is lost; see Arena.Forfeit
	pendingBytes   int64               // size of the extent that is being created for it, or 0

	// Memory that is being recalled from others is earmarked for this tenant.
	earmarkedBytes int64
	earmarkedUntil time.Time
	waitUntil      time.Time // its writers wait for that memory until then, and evict afterwards
	nextRecall     time.Time // earliest time to search again after finding nothing to recall
}

// tenantLocked returns the tenant with the given name, creating it if needed.
func (a *Arena[M]) tenantLocked(name string) *tenant[M] {
	t := a.mu.byName[name]
	if t != nil {
		return t
	}

	t = &tenant[M]{name: name}
	for range a.cfg.NUMANodes {
		t.allocators = append(t.allocators, paging.NewAllocator())
	}
	a.mu.byName[name] = t
	a.mu.tenants = append(a.mu.tenants, t)

	a.mu.spareSize = a.spareSizeFor(len(a.mu.tenants))
	return t
}

// spareSizeFor returns the size of the spares of an arena with that many tenants.
func (a *Arena[M]) spareSizeFor(tenants int) int64 {
	size := SharedExtentBytes(a.capacity, tenants, preferredMinExtentBytes)
	switch {
	case a.cfg.FixedSize || size >= a.cfg.ExtentBytes:
		return a.cfg.ExtentBytes
	case a.cfg.HugePageBytes > 0 && size >= a.cfg.HugePageBytes:
		return size - size%a.cfg.HugePageBytes
	}

	// Round the slot space down to a power of two. Most page sizes are powers of two as well, and
	// then fill it without a gap.
	return a.sizeForSpace(1 << (bits.Len64(uint64(size)) - 1))
}

// SharedExtentBytes returns the largest extent size that lets tenants share capacity bytes evenly.
// The result is below preferredMin only if each tenant's guarantee is smaller than that.
func SharedExtentBytes(capacity int64, tenants int, preferredMin int64) int64 {
	if tenants <= 1 {
		return capacity
	}
	share := capacity / int64(tenants)
	size := max(share/extentsPerShare, min(preferredMin, share/guaranteeDivisor), capacity/maxSmallExtents)
	return roundUp(size, paging.UnitBytes)
}

// MinCapacity returns the bytes of extents that the guarantees of all tenants need. fixedBytes is
// the extent size if that is fixed, and otherwise 0.
func MinCapacity(quotas map[string]int64, fixedBytes int64) (bytes int64) {
	for _, quota := range quotas {
		bytes += minGuarantee(quota, fixedBytes)
	}
	return bytes
}

// minGuarantee returns the least guarantee of a tenant with the given quota, which may be 0.
// fixedBytes is as for MinCapacity.
func minGuarantee(quota, fixedBytes int64) int64 {
	switch {
	case fixedBytes > 0:
		return roundUp(max(quota, 1), fixedBytes)
	case quota == 0:
		return minGuaranteeBytes
	}
	return roundUp(quota+quota/overheadDivisor+overheadBytes, paging.UnitBytes)
}

func roundUp(n, multiple int64) int64 { return (n + multiple - 1) / multiple * multiple }

// fixedBytes returns the extent size if it is fixed, and otherwise 0.
func (a *Arena[M]) fixedBytes() int64 {
	if a.cfg.FixedSize {
		return a.cfg.ExtentBytes
	}
	return 0
}

// CheckQuotas implements storage.Arena.
func (a *Arena[M]) CheckQuotas(quotas map[string]int64) error {
	var total int64
	for name, quota := range quotas {
		if quota < 0 || quota > a.cfg.BudgetBytes {
			return fmt.Errorf("%s: the quota of tenant %q is %v, want 0 to %v: %w",
				a.cfg.Name, name, units.Size(quota), units.Size(a.cfg.BudgetBytes), paging.ErrInvalid)
		}
		total += quota
	}

	if need := MinCapacity(quotas, a.fixedBytes()); need > a.capacity {
		return fmt.Errorf("%s: cannot guarantee the shares of %d tenants: their quotas total %v and need %v "+
			"with overhead, but staging leaves %v of %v for pages; lower the quotas or enlarge the tier: %w",
			a.cfg.Name, len(quotas), units.Size(total), units.Size(need), units.Size(a.capacity),
			units.Size(a.cfg.BudgetBytes), paging.ErrInvalid)
	}
	return nil
}

// SetQuotas implements storage.Arena.
func (a *Arena[M]) SetQuotas(quotas map[string]int64) error {
	if err := a.CheckQuotas(quotas); err != nil {
		return err
	}

	// Compute the guarantee of each tenant that has no quota.
	remaining, numWithoutQuota := a.capacity, int64(0)
	for _, quota := range quotas {
		if quota > 0 {
			remaining -= minGuarantee(quota, a.fixedBytes())
		} else {
			numWithoutQuota++
		}
	}
	equalGuarantee := remaining / guaranteeDivisor / max(numWithoutQuota, 1)
	equalGuarantee -= equalGuarantee % max(a.fixedBytes(), paging.UnitBytes)

	a.mu.Lock()
	defer a.mu.Unlock()

	// Reset all tenants first, so that one that is no longer listed loses its quota and guarantee.
	for _, t := range a.mu.tenants {
		t.quota, t.guarantee, t.nextRecall = 0, 0, time.Time{}
	}
	for name, quota := range quotas {
		t := a.tenantLocked(name)
		t.quota, t.guarantee = quota, minGuarantee(quota, a.fixedBytes())
		if quota == 0 {
			t.guarantee = max(t.guarantee, equalGuarantee)
		}
	}
	return nil
}

// AllocatedBytesOf implements storage.Arena.
func (a *Arena[M]) AllocatedBytesOf(name string) int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	if t := a.mu.byName[name]; t != nil {
		return t.allocatedBytes
	}
	return 0
}

// growthAllowanceLocked returns how many more bytes of extents t may take now. It can be negative.
func (a *Arena[M]) growthAllowanceLocked(t *tenant[M]) int64 {
	own := t.allocatedBytes + t.pendingBytes
	// unheld is the capacity that no tenant holds. lendable also excludes other tenants' guarantees.
	unheld, lendable := a.capacity-own, a.capacity-own
	for _, other := range a.mu.tenants {
		if other == t {
			continue
		}

		// Memory that was recalled for a smaller tenant must not go back to a larger one.
		held := other.allocatedBytes + other.pendingBytes
		unheld -= held
		if held+other.earmarkedBytes <= own {
			held += other.earmarkedBytes
		}
		lendable -= max(held, other.guarantee)
	}

	// After SetQuotas, others may still hold part of a new guarantee.
	guaranteed := min(t.guarantee-own, unheld)
	if !a.mayBorrowLocked(t) {
		return guaranteed
	}
	return max(guaranteed, lendable)
}

// mayBorrowLocked reports whether t may grow beyond its guarantee.
func (a *Arena[M]) mayBorrowLocked(t *tenant[M]) bool {
	return t.quota == 0 && !slices.ContainsFunc(a.mu.recalled, func(e *extent[M]) bool {
		return e.tenant == t && e.overdue
	})
}

// slotSpace returns the bytes that an extent of the given size has for slots.
func (a *Arena[M]) slotSpace(extentBytes int64) int64 {
	if a.cfg.TableBytes == nil {
		return extentBytes
	}
	return extentBytes - a.cfg.TableBytes(extentBytes)
}

// sizeForSpace is the inverse of slotSpace.
func (a *Arena[M]) sizeForSpace(space int64) int64 {
	size := space
	for a.slotSpace(size) < space {
		size += space - a.slotSpace(size)
	}
	return size
}

// fitsSlots reports whether an extent of the given size holds t's slots without wasting much.
func (a *Arena[M]) fitsSlots(t *tenant[M], extentBytes, slotBytes int64) bool {
	space := a.slotSpace(extentBytes)
	switch {
	case space < slotBytes:
		return false
	case a.cfg.FixedSize:
		return true
	case t.quota > 0:
		return space%slotBytes <= space/maxQuotaGapDivisor
	}
	return extentBytes == a.cfg.ExtentBytes || space%slotBytes <= space/maxGapDivisor
}

// nextExtentBytesLocked returns the size of t's next extent for slots of the given size, or 0 if no
// useful extent fits in room bytes.
func (a *Arena[M]) nextExtentBytesLocked(t *tenant[M], slotBytes, room int64) int64 {
	spare := a.mu.spareSize
	switch {
	case room >= spare && a.fitsSlots(t, spare, slotBytes):
		return spare
	case a.cfg.FixedSize || room < slotBytes:
		return 0
	case room < spare/maxGapDivisor && t.allocatedBytes >= t.guarantee:
		return 0 // too small to be worth a file descriptor
	}

	// Find the largest whole number of slots that fits. The allocator pads slabs whose slot size is
	// not a multiple of paging.SlabAlignBytes, so allow for that.
	for slots := max(1, min(room, spare)/slotBytes); slots > 0; slots -= max(1, slots/overheadDivisor) {
		space := slots * slotBytes
		if slots > 1 && slotBytes%paging.SlabAlignBytes != 0 {
			space = roundUp(space+space/maxQuotaGapDivisor, paging.UnitBytes)
		}

		size := a.sizeForSpace(space)
		if huge := a.cfg.HugePageBytes; huge > 0 && huge <= spare && roundUp(size, huge) <= room {
			size = roundUp(size, huge)
		}
		if size <= room {
			return size
		}
	}
	return 0
}
