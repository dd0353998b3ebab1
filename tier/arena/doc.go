// Package arena manages the extents and slots of a tier whose pages are read in place. The drivers
// (tier/ram and tier/hbm) supply the memory and move the bytes.
//
// Extents are created in the background, and the arena is usable once the first exists. Tenants
// take extents from a common pool on demand, and each extent belongs to one tenant. Descriptors
// cannot be revoked, so an extent is never reused across tenants. Instead, an empty extent is
// closed and replaced by new memory under a new number.
//
// Extents are spread evenly over the configured NUMA nodes. An allocation uses the node that its
// caller prefers while that node has space, and any other node afterwards.
//
// Allocating a slot increments its generation before any byte is written.
//
// The budget covers extents and staging memory. If the machine is short of memory, growth pauses,
// is reported by Usage, and is retried.
package arena
