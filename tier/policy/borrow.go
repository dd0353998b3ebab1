package policy

// This file decides when a node adopts a block that it has borrowed from a peer, and how much it borrows at a time.
// The daemon and the simulator share it. Sizes may have any one unit.

const (
	// A block is adopted after repeatsToAdopt consecutive repeats. A read is a repeat if its request is no longer than
	// the one before, or if other requests have since borrowed at most 1/recentDivisor of the tenant's RAM.
	recentDivisor  = 16
	repeatsToAdopt = 8

	// MaxBorrows bounds each half of a BorrowHistory, to about 30 MB. It covers 1 TiB of blocks of 2 MiB.
	MaxBorrows = 1 << 19

	// ChunkDivisor limits one chunk of a chunked fetch to this fraction of the tenant's RAM.
	ChunkDivisor = 8
	// On a node without disks, a chunk of borrowed blocks shrinks to 1/borrowChunks of the prompt, but not below
	// 1/minChunkDivisor of the tenant's RAM.
	borrowChunks    = 16
	minChunkDivisor = 256
)

// BorrowChunk returns the size of a chunk of borrowed blocks on a node without disks. ram is the tenant's limit.
//
// The chunk does not grow into expendable space, because last copies would be evicted to replace that space. Nor
// is it a fixed fraction of RAM, because each fetch plans all remaining blocks, so that the cost of a load grows with
// the square of its chunks. A prompt of up to twice the RAM takes at most borrowChunks of them.
func BorrowChunk(promptBlocks, blockSize, ram int64) int64 {
	partOfPrompt := (promptBlocks + borrowChunks - 1) / borrowChunks * blockSize
	return min(ram/ChunkDivisor, max(partOfPrompt, ram/minChunkDivisor))
}

// BorrowHistory remembers the blocks that a tenant has borrowed lately. Its clock is the size borrowed, so
// writes do not shorten its memory. The zero value is empty. It is not safe for concurrent use.
type BorrowHistory struct {
	clock int64

	// Both map an Access.Key to its latest read. newer replaces older whenever it covers the tenant's RAM or is full.
	newer, older map[uint64]Borrow
	newerSince   int64
}

// Borrow describes the latest request that has relied on a peer for a block. The history only stores the exported fields.
type Borrow struct {
	Second    uint32 // Unix time
	Position  uint32 // of the block in its chain
	OtherRank bool   // TP rank 0 has not read the block
	IsWanted  bool   // reading it has failed, so a copy may lack pages and a save must store it

	// These describe the latest successful read, and are zero before the first.
	repeats uint8 // consecutive ones; see repeatsToAdopt
	length  int32 // of its request, in blocks
	at      int64 // BorrowHistory.clock
}

// IsUnused reports whether nothing was ever borrowed.
func (h *BorrowHistory) IsUnused() bool { return h.clock == 0 }

// Find returns the latest read of a block, if that is remembered.
func (h *BorrowHistory) Find(key uint64) (read Borrow, found bool) {
	if read, found = h.newer[key]; !found {
		read, found = h.older[key]
	}
	return read, found
}

// Update stores a changed result of Find.
func (h *BorrowHistory) Update(key uint64, read Borrow) { h.newer[key] = read }

// Forget removes a block.
func (h *BorrowHistory) Forget(key uint64) {
	delete(h.newer, key)
	delete(h.older, key)
}

// Remember records that the node relies on a peer for a block that it has not read, as after a skipped save. That
// neither counts as a repeat nor ends a run of them. ram is the tenant's limit.
func (h *BorrowHistory) Remember(key uint64, use Borrow, blockSize, ram int64) {
	previous, _ := h.Find(key)
	use.repeats, use.length, use.at = previous.repeats, previous.length, previous.at
	h.advance(blockSize, ram)
	h.newer[key] = use
}

// Add records that a request of length blocks has read a block from a peer, and reports whether the block is read so
// often that the node should have its own copy. ram is the tenant's limit.
func (h *BorrowHistory) Add(key uint64, read Borrow, length int32, blockSize, ram int64) (isRepeated bool) {
	previous, _ := h.Find(key)
	h.advance(blockSize, ram)
	read.length, read.at = length, h.clock

	// A conversation that visits the nodes in turn also returns again and again, and every node would copy it. Now
	// and then it returns quickly, or without a new block. Unlike a shared prefix, it seldom does so many times in a row.
	borrowedByOthers := h.clock - previous.at - int64(length)*blockSize
	isRepeat := previous.at > 0 && (length <= previous.length || borrowedByOthers <= ram/recentDivisor)
	if isRepeat {
		read.repeats = previous.repeats + 1
	}
	isRepeated = read.repeats >= repeatsToAdopt
	if isRepeated {
		read.repeats = 0
	}
	h.newer[key] = read
	return isRepeated
}

// advance counts one more block, and makes room for its entry.
func (h *BorrowHistory) advance(blockSize, ram int64) {
	if h.newer == nil || h.clock-h.newerSince >= ram || len(h.newer) >= MaxBorrows {
		h.newer, h.older, h.newerSince = map[uint64]Borrow{}, h.newer, h.clock
	}
	h.clock += blockSize
}
