package tier

// Purpose says why a fetch reads its blocks. The table purposes gives the consequences.
type Purpose uint8

// Purposes of a fetch.
const (
	// PurposeEngineRead serves an engine, which is waiting for the pages or will soon ask for them.
	PurposeEngineRead Purpose = iota
	// PurposeMigration copies the blocks of a session that is moving to this node.
	PurposeMigration
	// PurposeSpill copies blocks that a full or draining peer has offered to this node. The request must describe
	// each block in FetchRequest.Spilled.
	PurposeSpill
	// PurposeRefetch copies blocks from a peer in the background, because a priority needs them on this node
	// (refetch.go).
	PurposeRefetch
)

// purposeRules is everything in which fetches of different purposes differ.
type purposeRules struct {
	// countsAsUse says that a request needed the blocks. The fetch is then a hit or a miss in the metrics, and it
	// informs the eviction policies, the prompt table and the windowTracker. A copy between nodes must not count,
	// or a drain would make every block look hot. Only a fetch that counts may borrow, because the owner keeps a
	// borrowed block only as long as it hears of uses.
	countsAsUse bool
	// countsAsMigrated adds the blocks to Metrics.MigratedBlocks.
	countsAsMigrated bool

	// adopts makes this node responsible for the blocks, even for those that it had only borrowed. The source may
	// delete its copies once the fetch has succeeded.
	adopts bool
	// holds protects the blocks like those of a handover, until the session's next request reads them (holds.go).
	holds bool
	// keepsPeerState gives each new block the age and the hit count that it had on the peer, and lets its RAM copy
	// go as soon as a disk has it.
	keepsPeerState bool

	// waitsForRAM queues the fetch until its pages fit in RAM (ramqueue.go). The callers of the other purposes
	// fetch small chunks, and retry if a chunk finds no room.
	waitsForRAM bool
	// priority orders the fetch's transfers on each disk, bus and network (lane.go).
	priority int
}

// purposes has the rules of each Purpose.
var purposes = [...]purposeRules{
	PurposeEngineRead: {countsAsUse: true, waitsForRAM: true, priority: demandPriority},
	PurposeMigration:  {countsAsMigrated: true, adopts: true, holds: true, priority: copyPriority},
	PurposeSpill:      {adopts: true, keepsPeerState: true, priority: copyPriority},
	PurposeRefetch:    {countsAsMigrated: true, adopts: true, priority: copyPriority},
}

// rules returns the rules of a purpose that validateLocked has accepted.
func (p Purpose) rules() *purposeRules { return &purposes[p] }
