// Package arena manages the extents and slots of a tier whose pages are read in place. The drivers
// (tier/ram and tier/hbm) supply the memory and move the bytes.
//
// # Extents
//
// Spare extents are created in the background, and the arena is usable once the first exists.
// Tenants take them on demand, and each extent belongs to one tenant. The more tenants there are,
// the smaller the extents. If a spare does not suit a tenant's page size or remaining allowance, it
// is replaced by an extent that does.
//
// Extents are spread evenly over the configured NUMA nodes. An allocation uses the node that its
// caller prefers while that node has space, and any other node afterwards. Allocating a slot
// increments its generation before any byte is written.
//
// # Shares
//
// A descriptor cannot be revoked, so memory that a tenant has received may never come back. Every
// tenant therefore has a guarantee that is not lent to others, even while it is unused: its quota,
// or else an equal part of a quarter of what the quotas leave. The rest is shared among the tenants
// without a quota, and moves from the largest to any that is short of space.
//
// An extent never changes tenant. It is recalled, and new memory is created in its place:
//
//	draining  it gets no new pages, and the hierarchy evicts those it has (TakeRecalled)
//	retired   it is empty, and the tenant's processes are asked to unmap it (Mapper)
//	closed    all have confirmed; the kernel has yet to report that the memory is free
//
// It stays charged to its tenant throughout, so a process that ignores the request, or lies, only
// wastes its own tenant's memory.
//
// # Budget
//
// The budget covers extents and staging memory. If the machine is short of memory, growth pauses,
// is reported by Usage, and is retried.
package arena
