// Package policy implements eviction policies. It is deterministic: it uses no goroutines, clocks,
// randomness or I/O.
//
// # Usage
//
// A Policy ranks the blocks of one tenant in one tier. The caller owns the index, the bytes and the
// budget.
//
// Report each block of a request once, with Hit if it is resident and Insert if it is new. A request's
// blocks form a chain from its head (the start of the prompt) to its tail, and are reported in that
// order. A block should be evicted before the prefix that it depends on, and the policies follow
// Blocks.Parent for that. Lookups, extra leases and transfers are not accesses.
//
// To free space, call Victim, and call Evict once the block is gone. Victim does not remove
// anything, so it keeps returning the same block unless the caller reports it as blocked, that is,
// not evictable now. Space may be freed before or after Insert.
//
// # Retention
//
// Priorities are strict: a block is only evicted when no block of lower priority can be. When its
// TTL expires, a block returns to priority 0. Retention never prevents
// eviction: if only MaxPriority remains, one of those blocks is the victim.
//
// # Policies
//
// "default" is a hit-density policy, described at type hitDensity. "lru" evicts the least recently
// used end of a chain, as the default policy does in some of its modes. Both compare a sample of the
// ends if there are many. Package sim replays traces against either.
//
// # Cost
//
// A block costs 32 bytes, 8 bytes of history, and 24 more with a TTL. A chain adds 4 bytes,
// and the default policy up to 800 KiB of fixed state. Hit does not allocate in steady state. Calls
// take constant time, except for TTLs (logarithmic).
package policy
