package hbm

import (
	"errors"
	"fmt"
	"log/slog"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/arena"
)

// Config configures an Arena. Zero values select the defaults.
type Config struct {
	// Device is required and must stay open until Close.
	Device gpu.Device
	// BudgetBytes is the hard limit on extents (the device allocations that hold pages). The
	// minimum is 1 MiB.
	BudgetBytes int64
	// MaxPageBytes is the largest supported page (default: 1/16 of the budget, up to
	// paging.MaxPageBytes).
	MaxPageBytes int64
	// ExtentBytes is the extent size, rounded up to the device's granularity (default: 1/8 of the
	// budget, up to 1 GiB, but at least MaxPageBytes). The default shrinks as far as the tenants in
	// Quotas need, and larger pages then stay out of HBM.
	ExtentBytes int64
	// Quotas lists the tenants; see storage.Arena.SetQuotas.
	Quotas map[string]int64
	// FreeMemory, if set, returns the bytes that the pool may still take from others. It is called
	// before each extent is allocated.
	FreeMemory func() (int64, error)
	// Changed, if set, is called without locks held when a tenant gains or loses an extent.
	Changed func(tenant string)
	// Logger, if set, receives state changes.
	Logger *slog.Logger
}

// Limits and defaults; see Config. The divisors apply to the budget.
const (
	minBudget             = 1 << 20
	maxDefaultExtentBytes = 1 << 30
	minExtents            = 8 // unless large pages need larger extents
	pageDivisor           = 16

	// The low bits of an extent id hold its pool index; see extentID.
	poolIndexBits = 10
	maxExtents    = 1 << poolIndexBits
)

// withDefaults validates c and fills in its zero fields.
func (c Config) withDefaults() (Config, error) {
	var errs []error
	addError := func(format string, args ...any) { errs = append(errs, fmt.Errorf(format, args...)) }
	if c.Device == nil {
		return c, fmt.Errorf("hbm tier: Config.Device is nil: %w", paging.ErrInvalid)
	}
	if c.BudgetBytes < minBudget {
		addError("BudgetBytes is %d, must be at least %d", c.BudgetBytes, minBudget)
	}

	if c.MaxPageBytes < 0 || c.MaxPageBytes > paging.MaxPageBytes {
		addError("MaxPageBytes is %d, must be 0 to %d", c.MaxPageBytes, paging.MaxPageBytes)
	}
	if c.MaxPageBytes == 0 {
		c.MaxPageBytes = min(c.BudgetBytes/pageDivisor, paging.MaxPageBytes)
	}

	granule := max(c.Device.Info().GranuleBytes, paging.UnitBytes)
	if c.ExtentBytes == 0 {
		c.ExtentBytes = max(min(maxDefaultExtentBytes, c.BudgetBytes/minExtents), c.MaxPageBytes)
		if len(c.Quotas) > 0 {
			c.ExtentBytes = c.sharedExtentBytes(granule)
			c.MaxPageBytes = min(c.MaxPageBytes, c.ExtentBytes)
		}
	}

	c.ExtentBytes = (c.ExtentBytes + granule - 1) / granule * granule
	if c.ExtentBytes < c.MaxPageBytes || c.ExtentBytes > c.BudgetBytes {
		addError(
			"ExtentBytes is %d, must hold a page of MaxPageBytes (%d) and fit BudgetBytes (%d); "+
				"this device allocates multiples of %d",
			c.ExtentBytes,
			c.MaxPageBytes,
			c.BudgetBytes,
			granule,
		)
	} else if extents := c.BudgetBytes / max(c.ExtentBytes, 1); extents > maxExtents {
		addError("BudgetBytes needs %d extents, but the limit is %d; increase ExtentBytes", extents, maxExtents)
	}

	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if len(errs) > 0 {
		return c, fmt.Errorf("hbm tier: %w: %w", errors.Join(errs...), paging.ErrInvalid)
	}
	return c, nil
}

// sharedExtentBytes returns an extent size, up to ExtentBytes, at which every tenant can have its
// guarantee. Engines address the pool by extent index, so the size cannot change later.
func (c Config) sharedExtentBytes(granule int64) int64 {
	capacity := c.BudgetBytes
	smallest := (capacity/maxExtents/granule + 1) * granule
	size := min(c.ExtentBytes, arena.SharedExtentBytes(capacity, len(c.Quotas), c.MaxPageBytes))

	// Each guarantee is rounded up to whole extents.
	for ; ; size /= 2 {
		size = max(size-size%granule, smallest)
		if size == smallest || arena.MinCapacity(c.Quotas, size) <= capacity {
			return size
		}
	}
}
