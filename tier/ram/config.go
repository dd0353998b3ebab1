package ram

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/arena"
)

// Config configures an Arena. Zero values select the defaults.
type Config struct {
	// BudgetBytes is the hard limit on extents (the shared-memory allocations that hold pages) plus
	// staging. The minimum is 1 MiB.
	BudgetBytes int64
	// MaxPageBytes is the largest supported page (default: 1/16 of the budget, up to
	// paging.MaxPageBytes).
	MaxPageBytes int64
	// ExtentBytes fixes the extent size. By default it is 1/8 of the budget, up to 1 GiB, but enough
	// for MaxPageBytes, and shrinks with the number of tenants.
	ExtentBytes int64
	// StagingBytes is the part of the budget kept for staging (default: 1/4, up to 2 GiB; negative
	// for none). Engines prepare pages for a commit in staging memory. The default shrinks by up to
	// half if Quotas need the space.
	StagingBytes int64
	// Quotas lists the tenants; see storage.Arena.SetQuotas.
	Quotas map[string]int64
	// WritableTenants lists the tenants whose extents lack the write seal. If there is one, the tier
	// uses no reserved huge pages, because any spare extent may go to it.
	WritableTenants []string

	HugePages bool // use huge pages where available
	// NUMANodes lists the nodes that share the extents equally. If it is empty, the tier spans all
	// usable nodes of Topology.
	NUMANodes []int
	// Topology, if set, is the root of the file system in which /sys and /proc describe the machine.
	Topology fs.FS

	// FreeMemory, if set, returns the bytes available to this process's cgroup.
	FreeMemory func() (int64, error)
	// MarginBytes is the free memory to leave unused (default: 128 MiB). The rest of the
	// overhead that kvtier doctor asks for is what the process itself uses.
	MarginBytes int64

	// Mapped, if set, is called with each new extent and its NUMA node, which may be storage.AnyNUMANode,
	// before it is used. release is called before the extent is unmapped.
	Mapped func(extent []byte, numaNode int) (release func())
	// Changed, if set, is called without locks held when a tenant gains or loses an extent.
	Changed func(tenant string)
	// Logger, if set, receives state changes.
	Logger *slog.Logger

	hugePageBytes int64                                                              // 0 unless extents may come from the hugetlb pool
	warnFallback  func()                                                             // logs, once, that an extent got no reserved huge pages
	fixedSize     bool                                                               // the caller has set ExtentBytes
	createExtent  func(name string, bytes int64, o shm.Options) (*shm.Memory, error) // replaced by tests
}

// Limits and defaults; see Config. The divisors apply to the budget.
const (
	minBudget             = 1 << 20
	maxDefaultExtentBytes = 1 << 30
	minExtents            = 8 // unless large pages need larger extents
	stagingDivisor        = 4
	maxDefaultStaging     = 2 << 30
	minStagingDivisor     = 128 // overrides maxDefaultStaging on large nodes
	pageDivisor           = 16
	defaultMargin         = 128 << 20

	// One thread populates a few GB per second, so a large tier uses several.
	bytesPerCreateWorker = 64 << 30
	maxCreateWorkers     = 8
)

// Larger batches cost an engine less of its GIL, so on a large node the processes of one eight-GPU server get extra
// staging: 1/extraStagingDivisor of the budget beyond extraStagingFrom each, up to maxExtraStaging.
const (
	extraStagingShares  = 8
	extraStagingFrom    = 256 << 30
	extraStagingDivisor = 4096
	maxExtraStaging     = 192 << 20
)

// DefaultStagingBytes returns the part of a budget that is kept for staging, and so holds no pages.
func DefaultStagingBytes(budget int64) int64 {
	return sharedStagingBytes(budget) + extraStagingShares*extraStagingBytes(budget)
}

// sharedStagingBytes returns the part of DefaultStagingBytes that all processes share.
func sharedStagingBytes(budget int64) int64 {
	return min(budget/stagingDivisor, max(maxDefaultStaging, budget/minStagingDivisor))
}

// extraStagingBytes returns the size of one of the extraStagingShares.
func extraStagingBytes(budget int64) int64 {
	bytes := max(0, budget-extraStagingFrom) / extraStagingDivisor
	return min(bytes, maxExtraStaging) &^ (paging.UnitBytes - 1)
}

// extraStaging implements Arena.ExtraStaging. Quotas may leave room for fewer shares than usual.
func (c *Config) extraStaging() (shares, bytes int64) {
	bytes = extraStagingBytes(c.BudgetBytes)
	if bytes == 0 {
		return 0, 0
	}
	unshared := max(0, c.StagingBytes-sharedStagingBytes(c.BudgetBytes))
	return min(unshared/bytes, extraStagingShares), bytes
}

// withDefaults validates c and fills in its zero fields. The error lists every problem.
func (c Config) withDefaults() (Config, error) {
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if c.BudgetBytes < minBudget {
		addError("BudgetBytes is %d, must be at least %d", c.BudgetBytes, minBudget)
	}
	if c.MaxPageBytes < 0 || c.MaxPageBytes > paging.MaxPageBytes {
		addError("MaxPageBytes is %d, must be 0 to %d", c.MaxPageBytes, paging.MaxPageBytes)
	}

	if c.MaxPageBytes == 0 {
		c.MaxPageBytes = min(c.BudgetBytes/pageDivisor, paging.MaxPageBytes)
	}

	switch {
	case c.StagingBytes == 0:
		c.StagingBytes = DefaultStagingBytes(c.BudgetBytes)
		afterQuotas := (c.BudgetBytes - arena.MinCapacity(c.Quotas, c.ExtentBytes)) &^ (paging.UnitBytes - 1)
		c.StagingBytes = min(c.StagingBytes, max(sharedStagingBytes(c.BudgetBytes)/2, afterQuotas))
	case c.StagingBytes < 0:
		c.StagingBytes = 0
	}

	if c.HugePages && len(c.WritableTenants) == 0 {
		c.hugePageBytes = shm.ReservedPageBytes()
	}

	c.fixedSize = c.ExtentBytes != 0
	if c.ExtentBytes == 0 {
		c.ExtentBytes = max(min(maxDefaultExtentBytes, c.BudgetBytes/minExtents), minExtentBytes(c.MaxPageBytes))

		// Only an extent of whole huge pages can come from the hugetlb pool.
		if c.hugePageBytes > 0 {
			if whole := c.ExtentBytes - c.ExtentBytes%c.hugePageBytes; whole >= minExtentBytes(c.MaxPageBytes) {
				c.ExtentBytes = whole
			}
		}
	}

	c.ExtentBytes &^= paging.UnitBytes - 1
	if c.ExtentBytes < minExtentBytes(c.MaxPageBytes) || c.ExtentBytes > c.BudgetBytes-c.StagingBytes {
		addError("ExtentBytes is %d, must hold a page of MaxPageBytes (%d) and fit in BudgetBytes - StagingBytes (%d)",
			c.ExtentBytes, c.MaxPageBytes, c.BudgetBytes-c.StagingBytes)
	}
	if c.MarginBytes < 0 {
		addError("MarginBytes must not be negative")
	}

	if c.MarginBytes == 0 {
		c.MarginBytes = defaultMargin
	}
	if c.createExtent == nil {
		c.createExtent = shm.CreateExtent
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.warnFallback = sync.OnceFunc(func() {
		c.Logger.Warn("the RAM tier cannot get reserved huge pages and uses other memory; run kvtier doctor")
	})

	if len(errs) > 0 {
		return c, fmt.Errorf("ram tier: %w: %w", errors.Join(errs...), paging.ErrInvalid)
	}
	return c, nil
}

// minExtentBytes returns the smallest extent that holds a page and the generation table.
func minExtentBytes(page int64) int64 {
	slot := (page + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1)
	n := slot + paging.UnitBytes
	for n-shm.GenTableBytes(n) < slot {
		n += paging.UnitBytes
	}
	return n
}
