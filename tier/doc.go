// Package tier combines HBM, RAM, NVMe and peers into one cache, the Hierarchy, and defines the
// interfaces of the storage drivers (Tier, Arena, Durable, Device).
//
// # Data flow
//
// New blocks enter RAM and are written back to disk in the background. A fetch loads missing pages
// into RAM and, if requested, promotes them to HBM. Lower copies are kept: pages are immutable, so
// a clean block can be evicted without I/O. Tiers evict independently, and a block exists as long
// as any tier has it. A block that exists only in HBM is offloaded to RAM before eviction, if there
// is space, and at Close.
//
// In a request, a row is one block and a column is one of the requested parts. Parts are stored as
// they arrive and evicted together. A block whose expected parts do not arrive in time is dropped.
//
// # Ownership
//
// Readers get PinnedPages from Fetch, and writers get a Reservation from Reserve. Pinned pages
// never expire. A reservation expires at its deadline, but never under a running copy. Every page
// that Fetch returns had its checksum computed or verified after the copy into its current slot.
//
// # Locking
//
// One mutex guards the index, the pins and the eviction policies. Methods that need it end in
// Locked; those that release it temporarily say so. No I/O, page copy, checksum, callback or wait
// happens under it. A fetch of resident blocks acquires it once.
//
// # Failures
//
// An unreadable or corrupt disk copy is dropped, counted and reported as a miss. A disk that
// rejects writes is bypassed: until it recovers, dirty blocks are evicted without a flush and
// counted. Blocks that exist only on a hung disk may be written again. When RAM is full, Reserve
// and Fetch wait only if write-back can free space, and never beyond their context.
//
// # Goroutines
//
// A disk adds one write-back goroutine and Config.LoadWorkers loaders. A device adds two transfer
// workers. All run from Open to Close.
package tier
