// Package tier combines HBM, RAM, NVMe and peers into one cache, the Hierarchy. Package storage defines
// the interfaces of its drivers, which are in the packages ram, nvme and hbm.
//
// # Data flow
//
// New blocks enter RAM and are written back to a disk in the background. A fetch loads missing
// pages into RAM and, if requested, promotes them to the HBM of one device. Lower copies are kept:
// pages are immutable, so a clean block can be evicted without I/O. Levels evict independently, and
// a block exists as long as any level has it. A block that exists only in HBM is offloaded to RAM
// before eviction, if there is space, and at Close.
//
// The parts of a block are stored as they arrive and evicted together, except that spare
// sliding-window pages go first. A block whose expected parts do not arrive in time is dropped.
// A block's rank (rank.go) orders it for every eviction and every save, and order.go turns the ranks
// into the next victim. Low-value blocks are evicted
// before all others (lowvalue.go). In a cluster, so are cold duplicates and the blocks that were
// spilled to a peer (pool.go), and the copies that engines have read from one (borrow.go).
// One state says whether this node or a peer is responsible for a block (ownership.go), and offers
// pass that responsibility on (offer.go).
// Partial blocks of recurrent models stay in RAM, and are low-value once superseded (partial.go).
// RAM first evicts the blocks that an exclusive engine holds and will save again (engines.go).
// Blocks that another engine is about to read go last (holds.go).
// Blocks that the object store should receive are queued, but never pinned (uploads.go).
// A tenant's maximum age overrides every rank (age.go).
//
// # Terms
//
//	block     the KV cache of a fixed number of tokens, identified by a hash
//	part      a separately readable slice of a block, such as one tensor-parallel rank's shard
//	page      the bytes of one part of one block, stored in a 4 KiB-aligned slot
//	chain     the consecutive blocks of a prompt, from its head (position 0) to its tail
//	level     RAM, the HBM of one device, or all disks together
//	copy      the pages that one block has in one level
//	row       one block of a request; its columns are the requested parts
//	load      the reads of one hit, on all ranks; admitted once, then served in order (loads.go)
//	chunk     the rows that one fetch of a long prefix returns; the caller releases it and asks for the next
//	spare     a window page or recurrent state that no request is likely to need again
//	mark      an exclusive engine's notice that it holds a block (engines.go)
//
// # Components
//
// Each component uses only those above it.
//
//	index          block records and page checksums, by namespace and hash
//	               and the links from blocks to their parents (parents.go)
//	level          the copies in RAM, on one device, or on the disks; pins, usage and policy
//	catalog        changes that span levels: publish, evict, drop, mark dirty
//	retention      priorities, prefetch pins and incomplete blocks
//	windowTracker  which sliding-window pages are spare
//	recovery       merges the index of a disk into the catalog
//	purger         removes and erases the pages of purged namespaces
//	flusher        write-back and disk eviction
//	scheduler      all other page transfers, with one fair queue (lane) per disk, bus and network
//	evictor        slot allocation in RAM and HBM
//
// Requests combine these components. A fetch decides which blocks it can return and pins them, its
// loader transfers the missing pages once the ramQueue has found room for them, and a Reservation writes
// new blocks.
//
// The parts that need no index are packages of their own: policy, writebudget, waittime and speed, and
// under internal the containers, the read buffers and the table of prompts.
//
// # Ownership
//
// Readers get PinnedPages from Fetch, and writers get a Reservation from Reserve. Pinned pages
// never expire. A reservation expires at its deadline, but its slots are never freed while a copy
// into them is running. Every page that Fetch returns had its checksum computed or verified after
// the copy into its current slot.
//
// # Locking
//
// One mutex, the indexLock, guards all components. Types that are only used with it held are marked
// "Guarded by the indexLock". In other types, the names of the methods that need it end in Locked.
// No I/O, page copy, checksum or wait happens under it, and loops over many blocks release it every
// few hundred microseconds.
//
// # Failures
//
// An unreadable or corrupt copy is dropped, counted and reported as a miss. A disk that rejects
// writes is bypassed until it recovers, and blocks that exist only on a hung disk may be written
// again. A disk or device that is far slower than the others is treated as absent until it recovers
// (slowdisk.go, slowdevice.go). A failed device loses its copies and does not affect other devices.
// When write-back falls behind, the coldest dirty blocks are dropped and counted; leased blocks and
// durable commits never are.
//
// # Goroutines
//
// The flusher has one goroutine from Open to Close. Every running batch, prefetch, purge and probe
// has a goroutine of its own.
package tier
