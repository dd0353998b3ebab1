package tier

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/speed"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// Disk configures one disk of a Hierarchy. Its driver is supplied later, by AttachDisk.
type Disk struct {
	Name        string // for logs and status
	BudgetBytes int64
	ReadDepth   int                 // concurrent reads (default: DefaultReadDepth)
	WriteBudget *writebudget.Budget // nil means unlimited
}

// DiskStatus is the Hierarchy's view of one disk.
type DiskStatus struct {
	Name string
	// State is Loading until AttachDisk returns, Bypass while the disk rejects writes, and Closed
	// while it is detached.
	State        storage.State
	QueuedPages  int64  // waiting to be read
	SpeedProblem string // why the disk is too slow, if it is
}

// disk is the state of one disk. Guarded by the indexLock.
type disk struct {
	Disk
	num        int
	driver     storage.Durable // nil while detached
	state      storage.State
	unreadable bool // the last read returned paging.ErrUnavailable

	speed    *speed.Meter // replaced with the driver
	excluded bool         // too slow to use; see slowdisk.go

	// droppedBlocks holds the blocks dropped while the disk was loading or detached, so that
	// recovering its index does not restore them. Beyond maxRememberedDrops entries, an entry with a
	// zero hash stands for a whole namespace.
	droppedBlocks map[paging.BlockID]bool

	erasure eraseSchedule // of expired pages

	eraseAfter  uint64 // the purge request (see purger.requested) that needs an erase of this disk, or 0
	erasing     bool
	eraseFailed bool // the last erase failed
	inspected   bool // it has been attached, so eraseAfter says whether it has missed a purge

	writes       int       // running write-back batches
	writingBytes int64     // their size
	pauseUntil   time.Time // write-back backs off until then after an error
}

// diskSet holds the disks, which together form one cache level. The blocks of a prompt are spread
// over all disks for bandwidth, and are only useful up to the first missing block. The disks
// therefore share one eviction order.
//
// The level's refs carry the disk number in their top byte.
type diskSet []*disk

// diskRefShift is the position of the disk number in a ref of the disk level.
const diskRefShift = 56

// newDiskSet creates the disks in the Loading state, without drivers.
func newDiskSet(configs []Disk) (disks diskSet) {
	for i, cfg := range configs {
		cfg.ReadDepth = cmp.Or(cfg.ReadDepth, DefaultReadDepth)
		disks = append(disks, &disk{Disk: cfg, num: i, state: storage.Loading, speed: new(speed.Meter)})
	}
	return disks
}

// levelRef converts a ref of the disk's driver to a ref of the level.
func (d *disk) levelRef(ref storage.Ref) storage.Ref { return ref | storage.Ref(d.num)<<diskRefShift }

// driverRef is the inverse of levelRef.
func driverRef(ref storage.Ref) storage.Ref { return ref & (1<<diskRefShift - 1) }

// diskOf returns the disk that holds a page.
func (s diskSet) diskOf(ref storage.Ref) *disk { return s[ref>>diskRefShift] }

// free releases pages on their disks. It skips disks that are detached.
func (s diskSet) free(refs ...storage.Ref) {
	for _, ref := range refs {
		if d := s.diskOf(ref); d.driver != nil {
			d.driver.Free(driverRef(ref))
		}
	}
}

// anyInState reports whether any disk is in the given state.
func (s diskSet) anyInState(state storage.State) bool {
	for _, d := range s {
		if d.state == state {
			return true
		}
	}
	return false
}

// avoids reports whether d should get no writes, because it is excluded and another disk can take them.
func (s diskSet) avoids(d *disk, now time.Time) bool {
	return d.excluded &&
		slices.ContainsFunc(s, func(other *disk) bool { return !other.excluded && other.writable(now) })
}

// isReadable reports whether a page on the disk can be expected to load.
func (d *disk) isReadable() bool { return !d.unreadable && !d.excluded }

// writable reports whether the disk accepts writes now, regardless of its write budget.
func (d *disk) writable(now time.Time) bool {
	return d.state == storage.Ready && !now.Before(d.pauseUntil)
}

// withinBudget reports whether the write budget allows one more write of the given size and urgency.
func (d *disk) withinBudget(now time.Time, t *tenant, bytes int64, u urgency) bool {
	return d.WriteBudget.Allows(now, t.name, d.writingBytes+bytes, u > flushEventually)
}

// shareWriteBudgets divides each disk's write budget among the tenants.
func (s diskSet) shareWriteBudgets(quotas map[string]Quota) {
	for _, d := range s {
		d.WriteBudget.SetTenants(slices.Collect(maps.Keys(quotas)))
	}
}

// freeBytes returns a driver's free space, including freed slots that it cannot reuse yet.
func freeBytes(driver storage.Durable) int64 {
	u := driver.Usage()
	return u.BudgetBytes - u.UsedBytes + u.DeadBytes
}

// Disks returns the status of each of Config.Disks.
func (h *Hierarchy) Disks() []DiskStatus {
	h.mu.Lock()
	defer h.mu.Unlock()

	statuses := make([]DiskStatus, len(h.catalog.disks))
	for i, d := range h.catalog.disks {
		lane := h.scheduler.disks[i]
		statuses[i] = DiskStatus{
			Name:         d.Name,
			State:        d.state,
			QueuedPages:  lane.queuedPages,
			SpeedProblem: d.speed.Problem(),
		}
	}
	return statuses
}

// evictRecalledFromDisksLocked evicts the blocks in the space that the disks are giving back to their file systems.
// A pinned block is named again at the next call.
func (h *Hierarchy) evictRecalledFromDisksLocked() {
	c := h.catalog
	for _, d := range c.disks {
		if d.driver == nil {
			continue
		}
		for _, owner := range d.driver.Recalled() {
			if b := c.index.at(owner); c.disk.evictable(b) {
				c.evict(c.disk, b, c.index.namespaceOf(b).allParts, evictRecalled)
				h.mu.costSinceAcquire += allocCost
			}
		}
	}
}
