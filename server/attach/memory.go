package attach

import (
	"log/slog"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier/arena"
	"github.com/kvtier/kvtier/tier/storage"
)

// Mappable is an arena (the memory of the RAM or HBM tier) that engines can map. An arena consists
// of extents, which are shared memory allocations.
type Mappable interface {
	// NewMapper returns a tracker of the extents that are sent to one process of a tenant. An HBM
	// extent is sent as two descriptors: first its table of slot generations, and then its memory.
	NewMapper(tenant string) arena.Mapper
}

// RAM is the driver of the RAM tier.
type RAM interface {
	storage.Arena
	Mappable
	// MaxPageBytes returns the size of the largest page the arena can hold.
	MaxPageBytes() int64
	// SetWritableTenants lists the tenants whose future extents lack the write seal.
	SetWritableTenants(tenants []string)
	// ReserveStaging charges memory outside the arena to its budget, or returns paging.ErrNoSpace.
	ReserveStaging(bytes int64) error
	// StagingAvailable returns how many bytes can currently be charged that way.
	StagingAvailable() int64
	// ExtraStaging returns how much of that is meant to enlarge the default staging of a few processes.
	ExtraStaging() (shares, bytes int64)
	// ReleaseStaging returns charged bytes to the budget.
	ReleaseStaging(bytes int64)
}

// HBM is the driver of the HBM tier on one device.
type HBM interface {
	storage.Device
	Mappable
	// Pool describes the memory that engines map.
	Pool() storage.Pool
}

// memoryPool allocates and frees per-attachment memory within the tier budgets. It is safe for
// concurrent use.
type memoryPool struct {
	ram            RAM
	log            *slog.Logger
	stagingLimiter *auth.FairLimiter // bytes of the RAM budget used outside the arena
	stagingBudget  int64             // the total of stagingLimiter
	defaultStaging int64             // bytes for an engine that requests no size
	maxStaging     int64             // bytes per attachment
	extentCount    atomic.Uint32

	// Each permit adds extraBytes to one engine's default staging. stagingLimiter does not count that
	// memory, so the engines that attach first take nothing from the later ones.
	extraPermits *semaphore.Weighted
	extraBytes   int64
}

// init divides the staging memory of the RAM tier.
func (p *memoryPool) init(o *Options) {
	var extraShares int64
	if o.Config.HasDefaultStaging() {
		extraShares, p.extraBytes = o.RAM.ExtraStaging()
	}
	p.extraPermits = semaphore.NewWeighted(extraShares)

	p.ram = o.RAM
	p.log = o.Logger
	p.stagingBudget = o.RAM.StagingAvailable() - extraShares*p.extraBytes
	p.stagingLimiter = o.Accounts.NewLimiter(p.stagingBudget)
	p.defaultStaging = int64(o.Config.StagingBytes)
	p.maxStaging = roundUpToUnit(int64(o.Config.MaxStagingBytes()))
}

// nextExtentID returns an unused ID for memory that belongs to one attachment.
func (p *memoryPool) nextExtentID() paging.ExtentID {
	return firstStagingID + paging.ExtentID(p.extentCount.Add(1))
}

// describeArenas describes the device pool, if the engine gets one, for the Welcome message.
func (a *Attachment) describeArenas() []*kvtierv1.Arena {
	if a.hbm == nil {
		return nil
	}

	pool := a.hbm.Pool()
	hbm := &kvtierv1.Arena{
		Tier:        kvtierv1.Tier_TIER_HBM,
		Device:      pool.Driver,
		DeviceName:  pool.Name,
		ExtentBytes: uint64(pool.ExtentBytes),
		MaxExtents:  uint32(pool.MaxExtents),
	}
	if pool.UUID != ([16]byte{}) {
		hbm.DeviceUuid = pool.UUID[:]
	}
	return []*kvtierv1.Arena{hbm}
}
