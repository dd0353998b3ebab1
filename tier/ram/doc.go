// Package ram is the host memory tier. It keeps pages in shared memory that engines map and read in
// place.
//
// The memory consists of extents: large memfds, which package arena divides into slots and
// assigns to tenants. Each extent starts with a table of generation counters, from which a reader
// can tell that a slot has been reused. An extent is sealed when it gets its tenant: against
// writes too, unless that is one of Config.WritableTenants.
package ram
