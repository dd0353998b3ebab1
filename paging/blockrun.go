package paging

// A run is a stretch of consecutive blocks of one chain that is handled as a unit. Runs are cut at
// fixed chain positions, so that nodes agree on the cuts without communicating. A run also ends early
// where its holder's blocks end or the chain branches.

// RunBlocks is the most blocks in a run.
const RunBlocks = 32

// StartsRun reports whether the block at a zero-based chain position never shares a run with its parent.
func StartsRun(position int) bool { return position%RunBlocks == 0 }
