package tier

import (
	"hash/maphash"
	"math/bits"

	"github.com/kvtier/kvtier/paging"
)

// blockID identifies a block record; 0 means none. Drivers see it as a page's owner id. Ids are
// reused after removal.
type blockID = uint32

// block is the index record of one block. It contains no pointers, so the garbage collector never
// scans it.
type block struct {
	hash     paging.BlockHash
	ram      paging.PartSet // parts resident in the arena
	disk     paging.PartSet // parts on the durable tier
	ns       uint32         // namespace number
	run      uint32         // index of its page records; in a free record, the next free id
	position uint32         // position in its chain
	pins     uint32         // leases, flushes and loads that need the RAM copy
	lastUsed uint32         // last use, Unix seconds
	epoch    uint32         // incremented on removal, to detect stale references
	policyID uint32         // id in the tenant's RAM policy, or 0
	flags    flags
	hits     uint8 // saturates at 255
	priority uint8
}

type flags uint16

const (
	inDiskPolicy   flags = 1 << iota // in its tenant's disk policy
	queued                           // in the tenant's dirty queue
	queuedUrgent                     // in the urgent flush queue
	writing                          // being flushed
	busy                             // has an entry in inflight
	dropped                          // unlinked from the index; freed once unused
	demotePending                    // evict from RAM once clean and unpinned
	discardable                      // the disk had no space for it, so eviction needs no flush
	incomplete                       // waits for parts; has an entry in Hierarchy.incomplete
	hasTTL                           // has an entry in Hierarchy.retained
	userPinned                       // pinned by a retention Pin; has an entry in Hierarchy.pinned
	prefetchPinned                   // pinned by a prefetch and not yet used
	warm                             // hit while resident
	skipped                          // the RAM policy skipped it as a victim
	freeBlock                        // on the free list
	onDevice                         // has an entry in Hierarchy.device
)

func (f flags) has(g flags) bool { return f&g != 0 }

// page is the index record of one page.
type page struct {
	ram  Ref // in a free run, links to the next free run
	disk Ref
	sum  uint64
}

const (
	chunkBits  = 12 // blocks are allocated 4,096 at a time
	runsBits   = 10 // runs of page records 1,024 at a time
	shardCount = 256
)

// index maps a namespace and block hash to a block record. It grows in small steps to keep pauses
// short: an insert rehashes at most one shard. It is not safe for concurrent use.
type index struct {
	seed   maphash.Seed
	shards [shardCount]shard
	chunks []*[1 << chunkBits]block
	free   blockID // head of the list of free blocks
	next   blockID // lowest number never used
	live   int
	runs   [paging.MaxParts + 1]runs // indexed by the layout's part count
}

// shard is an open-addressing table with linear probing. An entry packs the upper 32 bits of the
// table hash with a blockID, so a miss rarely has to read a block record.
type shard struct {
	entries  []uint64
	lastUsed int
}

// runs allocates fixed-length runs of page records.
type runs struct {
	chunks [][]page
	free   uint32 // head of the list of free runs, plus one
	next   uint32
}

func newIndex() *index {
	return &index{seed: maphash.MakeSeed(), next: 1}
}

func (x *index) hash(ns uint32, hash *paging.BlockHash) uint64 {
	// Clients choose block hashes, so a secret seed is needed to prevent hash flooding.
	h := maphash.Bytes(x.seed, hash[:])
	return bits.RotateLeft64(h+uint64(ns)*0x9e3779b97f4a7c15, 29)
}

// at returns the record for id.
func (x *index) at(id blockID) *block {
	return &x.chunks[id>>chunkBits][id&(1<<chunkBits-1)]
}

// find returns a block's id, or 0.
func (x *index) find(ns uint32, hash *paging.BlockHash) blockID {
	h := x.hash(ns, hash)
	s := &x.shards[h%shardCount]
	if s.lastUsed == 0 {
		return 0
	}

	mask := uint32(len(s.entries) - 1)
	for i := uint32(h>>32) & mask; ; i = (i + 1) & mask {
		e := s.entries[i]
		if e == 0 {
			return 0
		}
		if e>>32 != h>>32 {
			continue
		}
		if b := x.at(blockID(e)); b.ns == ns && b.hash == *hash {
			return blockID(e)
		}
	}
}

// insert adds a new block with one page record per part.
func (x *index) insert(ns uint32, hash *paging.BlockHash, parts int) blockID {
	id := x.free
	if id != 0 {
		x.free = x.at(id).run
	} else {
		id = x.next
		x.next++
		if int(id>>chunkBits) == len(x.chunks) {
			x.chunks = append(x.chunks, new([1 << chunkBits]block))
		}
	}

	b := x.at(id)
	*b = block{hash: *hash, ns: ns, run: x.runs[parts].alloc(parts), epoch: b.epoch}
	x.live++
	x.link(id)
	return id
}

func (x *index) link(id blockID) {
	b := x.at(id)
	h := x.hash(b.ns, &b.hash)
	s := &x.shards[h%shardCount]

	// Keep the load factor at or below 0.8.
	if (s.lastUsed+1)*5 > len(s.entries)*4 {
		s.grow()
	}
	s.put(h>>32<<32 | uint64(id))
	s.lastUsed++
}

func (s *shard) grow() {
	old := s.entries
	s.entries = make([]uint64, max(8, 2*len(old)))
	for _, e := range old {
		if e != 0 {
			s.put(e)
		}
	}
}

func (s *shard) put(e uint64) {
	mask := uint32(len(s.entries) - 1)
	i := uint32(e>>32) & mask
	for s.entries[i] != 0 {
		i = (i + 1) & mask
	}
	s.entries[i] = e
}

// unlink removes a block from the hash table. Its record stays valid until remove.
func (x *index) unlink(id blockID) {
	b := x.at(id)
	h := x.hash(b.ns, &b.hash)
	s := &x.shards[h%shardCount]
	mask := uint32(len(s.entries) - 1)
	i := uint32(h>>32) & mask
	for blockID(s.entries[i]) != id {
		i = (i + 1) & mask
	}

	// Backward-shift deletion: move each later entry into the gap unless that would put it before
	// its home slot.
	for j := i; ; {
		j = (j + 1) & mask
		e := s.entries[j]
		if e == 0 {
			break
		}
		if home := uint32(e>>32) & mask; (j-home)&mask >= (j-i)&mask {
			s.entries[i] = e
			i = j
		}
	}
	s.entries[i] = 0
	s.lastUsed--
}

// remove frees an unlinked block. parts must match the insert.
func (x *index) remove(id blockID, parts int) {
	b := x.at(id)
	x.runs[parts].release(b.run, parts)
	*b = block{flags: freeBlock, run: x.free, epoch: b.epoch + 1}
	x.free = id
	x.live--
}

// pages returns a block's page records. parts must match the insert.
func (x *index) pages(b *block, parts int) []page {
	c := x.runs[parts].chunks[b.run>>runsBits]
	at := int(b.run&(1<<runsBits-1)) * parts
	return c[at : at+parts : at+parts]
}

func (r *runs) alloc(parts int) uint32 {
	n := r.next
	if r.free != 0 {
		n = r.free - 1
	} else {
		r.next++
		if int(n>>runsBits) == len(r.chunks) {
			r.chunks = append(r.chunks, make([]page, parts<<runsBits))
		}
	}

	at := int(n&(1<<runsBits-1)) * parts
	run := r.chunks[n>>runsBits][at : at+parts]
	if r.free != 0 {
		r.free = uint32(run[0].ram)
	}
	clear(run)
	return n
}

func (r *runs) release(n uint32, parts int) {
	at := int(n&(1<<runsBits-1)) * parts
	r.chunks[n>>runsBits][at].ram = Ref(r.free)
	r.free = n + 1
}

// bytes returns the index's memory use.
func (x *index) bytes() int64 {
	const blockBytes, pageBytes = 80, 24
	n := int64(len(x.chunks)) * blockBytes << chunkBits
	for i := range x.shards {
		n += int64(len(x.shards[i].entries)) * 8
	}
	for parts := range x.runs {
		n += int64(len(x.runs[parts].chunks)) * int64(parts) * pageBytes << runsBits
	}
	return n
}

// walk visits the blocks among the next step ids, starting at id at. It returns the id to resume
// from, or 0 at the end.
func (x *index) walk(at blockID, step int, do func(id blockID, b *block)) blockID {
	for end := min(at+blockID(step), x.next); at < end; at++ {
		if b := x.at(at); !b.flags.has(freeBlock) {
			do(at, b)
		}
	}
	if at >= x.next {
		return 0
	}
	return at
}

// each calls do for every block.
func (x *index) each(do func(id blockID, b *block)) {
	x.walk(1, int(x.next), do)
}
