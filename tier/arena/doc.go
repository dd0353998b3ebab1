// Package arena manages the extents and slots of a tier whose pages are read in place. The drivers
// (tier/ram and tier/hbm) supply the memory and move the bytes.
//
// # Extents
//
// An extent is one large shared-memory allocation, divided into slots that each hold a page. Spare
// (unassigned) extents are created in the background, and the arena is usable once the first
// exists. Tenants take them on demand, and each extent belongs to one tenant. The more tenants
// there are, the smaller the extents. If a spare does not suit a tenant's page size or remaining
// allowance, it is replaced by an extent that does.
//
// Extents are spread evenly over the configured NUMA nodes. An allocation uses the NUMA node that
// its caller prefers while it has space, and any other NUMA node afterwards. Allocating a slot
// increments its generation before any byte is written.
//
// # Shares
//
// Engines map extents through file descriptors, which cannot be revoked, so a tenant may never
// return memory that it has received. Every tenant therefore has a guarantee: an amount of memory
// that is not lent to others, even while it is unused. For a tenant with a quota, that is the
// quota. Tenants without one are guaranteed equal parts of a quarter of the remaining memory. They
// also share the rest, which moves from the largest tenant to any that is short of space.
//
// An extent never changes tenant. It is recalled, and new memory is created in its place:
//
//	draining  it gets no new pages, and the hierarchy evicts those it has (TakeRecalled)
//	retired   it is empty, and the tenant's processes are asked to unmap it (Mapper)
//	closed    every process has confirmed; the kernel has yet to report that the memory is free
//
// The extent stays charged to its tenant throughout, so a process that ignores the request, or
// confirms it falsely, only wastes its own tenant's memory.
//
// # Budget
//
// The budget covers extents and staging memory. If the machine is short of memory, growth pauses,
// is reported by Usage, and is retried.
package arena
