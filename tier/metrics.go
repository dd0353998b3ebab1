package tier

import (
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Metrics holds a Hierarchy's counters since Open and its current gauges. Every snapshot satisfies:
//
//	RequestedBlocks = DeviceHitBlocks + RAMHitBlocks + DiskHitBlocks + RemoteHitBlocks + MissedBlocks
//	RequestedTokens = DeviceHitTokens + RAMHitTokens + DiskHitTokens + RemoteHitTokens + MissedTokens
//	PrefetchBlocks  = PrefetchUseful + PrefetchLate + PrefetchWasted + blocks still pinned by prefetches
type Metrics struct {
	// Reads, counted at the end of each Fetch.
	Lookups            int64 // calls
	Fetches            int64 // calls
	RequestedBlocks    int64
	DeviceHitBlocks    int64 // served from HBM
	RAMHitBlocks       int64 // served or promoted from RAM
	DiskHitBlocks      int64 // needed a disk read
	RemoteHitBlocks    int64 // needed a peer read
	MissedBlocks       int64
	MigratedBlocks     int64 // fetched for a migration; not counted as requests
	RequestedTokens    int64 // the same counts in tokens
	DeviceHitTokens    int64
	RAMHitTokens       int64
	DiskHitTokens      int64
	RemoteHitTokens    int64
	MissedTokens       int64
	Misses             [paging.NumReasons]int64 // missed blocks by reason
	LoadWaits          int64                    // times a Fetch waited for loads
	LoadWaitTime       time.Duration
	WritebackStalls    int64 // times a Fetch or Reserve waited for write-back
	WritebackStallTime time.Duration
	LoadedPages        int64 // read from disk
	LoadedBytes        int64
	RemotePages        int64 // received from peers
	RemoteBytes        int64
	RemoteFailedPages  int64 // requested from peers but not received
	ServedPages        int64 // requested by peers and found
	ServedAbsentPages  int64 // requested by peers and not found
	CorruptPages       int64 // loads that failed their checksum
	IdentityPages      int64 // loads that found another page's bytes
	LoadErrors         int64 // other load failures
	DroppedCopies      int64 // page copies dropped after a failed load

	// Writes.
	Reserves            int64 // calls
	ReservedBlocks      int64 // blocks granted
	ExpiredReservations int64 // reservations that reached their deadline
	CommittedBlocks     int64
	CommittedPages      int64
	CommittedBytes      int64
	DuplicateBlocks     int64 // blocks committed again with the same bytes
	DivergentBlocks     int64 // blocks committed again with different bytes
	NotDurableBlocks    int64 // durable commits that did not reach the disk
	IncompleteBlocks    int64 // dropped because parts did not arrive in time

	// Transfers and evictions.
	PromotedPages       int64 // copied from RAM to the device
	PromotedBytes       int64
	OffloadedPages      int64 // copied from the device to RAM
	OffloadedBytes      int64
	GatherErrors        int64 // committed rows whose source could not be read
	DeviceEvictedBlocks int64 // evicted from HBM
	DeviceEvictedBytes  int64 // slot bytes
	StoredBlocks        int64 // blocks written to disk
	StoredPages         int64
	StoredBytes         int64
	StoreErrors         int64 // failed batches, excluding the next two counters
	Bypasses            int64 // batches rejected by a bypassed disk
	DiskFullBatches     int64 // batches for which no space could be freed
	EvictedBlocks       int64 // evicted from RAM
	EvictedBytes        int64 // slot bytes
	EvictedUncopied     int64 // evictions that lost the only copy of a page
	DiskEvictedBlocks   int64 // evicted from the disk
	DiskEvictedBytes    int64 // slot bytes
	DroppedBlocks       int64 // dropped on request
	Prefetches          int64 // calls
	PrefetchBlocks      int64 // blocks that prefetches started loading
	PrefetchUseful      int64 // used while still pinned by the prefetch
	PrefetchLate        int64 // requested before the load finished
	PrefetchWasted      int64 // expired, cancelled or dropped without being used

	// Gauges. Byte counts are slot sizes.
	Blocks               int64 // blocks in the index
	IndexBytes           int64 // index memory, excluding policies
	Namespaces           int64
	Holds                int64 // unreleased PinnedPages and PeerReaders
	Reservations         int64 // open
	DeviceBytes          int64 // resident in HBM
	DeviceBlocks         int64 // blocks with a copy on the device
	DeviceInFlight       int64 // HBM bytes reserved or being filled
	DeviceQueuePages     int64 // queued promotions and offloads
	RAMLimitBytes        int64 // RAM budget
	LeasedBytes          int64 // RAM that is pinned for any reason
	DirtyBytes           int64 // RAM that must be flushed before eviction
	CleanBytes           int64 // RAM that can be evicted now
	InFlightBytes        int64 // RAM reserved or being loaded
	PinnedBytes          int64 // held by Pin
	PrefetchPinnedBytes  int64 // held by prefetches
	DiskBytes            int64
	RAMBlocks            int64 // blocks in the RAM policy
	DiskBlocks           int64 // blocks with a page on disk
	WritebackQueueBlocks int64
	LoadQueuePages       int64
	Bypassed             bool // the disk is rejecting writes
	RAMPolicy            string
	DiskPolicy           string
	IncompleteOpen       int64 // blocks waiting for more parts
}

func (m *Metrics) addTokens(blockTokens int64, requested int, tiers []paging.Tier) {
	m.RequestedTokens += blockTokens * int64(requested)
	m.MissedTokens += blockTokens * int64(requested-len(tiers))
	for _, k := range tiers {
		switch k {
		case paging.TierHBM:
			m.DeviceHitTokens += blockTokens
		case paging.TierRAM:
			m.RAMHitTokens += blockTokens
		case paging.TierNVMe:
			m.DiskHitTokens += blockTokens
		case paging.TierRemote:
			m.RemoteHitTokens += blockTokens
		default:
			m.MissedTokens += blockTokens
		}
	}
}

// Metrics returns a consistent snapshot.
func (h *Hierarchy) Metrics() Metrics {
	h.mu.Lock()
	defer h.mu.Unlock()

	m := h.mu.metrics
	m.Blocks = int64(h.mu.index.live)
	m.IndexBytes = h.mu.index.bytes()
	m.Namespaces = int64(len(h.mu.byID))
	m.Reservations = int64(len(h.mu.reservations))
	m.RAMLimitBytes = h.mu.ramBytes
	m.DeviceBlocks = int64(len(h.mu.device.copies))
	m.DeviceQueuePages = int64(h.mu.device.queue.len())
	for _, t := range h.mu.tenantList {
		m.DeviceBytes += t.device
		m.DeviceInFlight += t.deviceReservedBytes
		m.LeasedBytes += t.ram[leased]
		m.DirtyBytes += t.ram[dirty]
		m.CleanBytes += t.ram[clean]
		m.InFlightBytes += t.reservedBytes
		m.PinnedBytes += t.pinned
		m.PrefetchPinnedBytes += t.prefetchPinned
		m.DiskBytes += t.disk
		m.RAMBlocks += int64(t.ramPolicy.Len())
		m.DiskBlocks += int64(t.diskPolicy.Len())
		m.WritebackQueueBlocks += int64(t.dirtyQueue.live)
	}

	m.WritebackQueueBlocks += int64(h.mu.urgent.live)
	m.LoadQueuePages = int64(h.mu.loads.waiting)
	m.Bypassed = h.mu.bypass
	m.RAMPolicy = h.cfg.RAMPolicy
	if h.cfg.Durable != nil {
		m.DiskPolicy = h.cfg.DiskPolicy
	}
	m.IncompleteOpen = int64(len(h.mu.incomplete))
	return m
}

// TenantUsage is a tenant's use of each tier, in slot bytes.
type TenantUsage struct {
	Tenant      string
	RAMBytes    int64 // includes reserved slots
	DiskBytes   int64
	DeviceBytes int64 // includes reserved slots
	Quota       Quota
}

// Tenants returns the usage of every tenant, in order of first registration.
func (h *Hierarchy) Tenants() []TenantUsage {
	h.mu.Lock()
	defer h.mu.Unlock()

	us := make([]TenantUsage, 0, len(h.mu.tenantList))
	for _, t := range h.mu.tenantList {
		us = append(us, TenantUsage{
			Tenant:      t.name,
			RAMBytes:    t.ram[leased] + t.ram[dirty] + t.ram[clean] + t.reservedBytes,
			DiskBytes:   t.disk,
			DeviceBytes: t.device + t.deviceReservedBytes,
			Quota:       t.quota,
		})
	}
	return us
}
