package policy

// history is a ghost cache of the use counts and last uses of evicted blocks. It lets the policy recognize a
// conversation's later turn even after its blocks were evicted. It is an 8-way set-associative table
// with 8 bytes per entry. Each set is ordered newest first, and drops its oldest entry when full.
type history struct{ shards [historyShards]historyShard }

const (
	historyShards = 64
	// minHistoryEntries is the minimum capacity. The history has to span the time between two turns,
	// however small the tier is.
	minHistoryEntries = 32768
	historyWays       = 8
	// initialShardEntries is a shard's initial size.
	initialShardEntries = 8 * historyWays
)

// historyShard is one part of the table. Shards grow independently, which keeps rehashing short. An
// entry packs the upper 32 bits of a hashed key (see hashKey), the low 24 bits of a tick and an 8-bit
// use count. 0 marks an empty entry.
type historyShard struct {
	entries []uint64
	used    int
}

// hashKey spreads the bits of a key (the finaliser of splitmix64).
func hashKey(key uint64) uint64 {
	key ^= key >> 30
	key *= 0xbf58476d1ce4e5b9
	key ^= key >> 27
	key *= 0x94d049bb133111eb
	return key ^ key>>31
}

// shard selects a shard by the top 6 bits of a hashed key.
func (h *history) shard(keyHash uint64) *historyShard { return &h.shards[keyHash>>(64-6)] }

// set returns the entries that may hold a hashed key.
func (s *historyShard) set(keyHash uint64) []uint64 {
	sets := uint64(len(s.entries) / historyWays)

	// Scale the key's other 26 bits to the number of sets.
	i := (keyHash << 6 >> 38) * sets >> 26
	return s.entries[i*historyWays:][:historyWays]
}

// put records an evicted block. The capacity grows with the number of resident blocks.
func (h *history) put(key uint64, uses uint8, tick uint32, resident int) {
	keyHash := hashKey(key)
	s := h.shard(keyHash)
	s.grow((minHistoryEntries + resident) / historyShards)
	s.add(keyHash>>32<<32 | uint64(tick<<8) | uint64(max(uses, 1)))
}

// add inserts an entry at the front of its set.
func (s *historyShard) add(e uint64) {
	set := s.set(e)
	if set[historyWays-1] == 0 {
		s.used++
	}
	copy(set[1:], set[:historyWays-1])
	set[0] = e
}

// grow doubles a shard that is getting full, up to limit entries.
func (s *historyShard) grow(limit int) {
	size := len(s.entries)
	switch {
	case size == 0:
		s.entries = make([]uint64, initialShardEntries)
		return
	case s.used < size/4*3 || 2*size > limit:
		return
	}

	old := s.entries
	*s = historyShard{entries: make([]uint64, 2*size)}
	for i := 0; i < size; i += historyWays {
		for j := historyWays - 1; j >= 0; j-- { // oldest first, to preserve the order
			if e := old[i+j]; e != 0 {
				s.add(e)
			}
		}
	}
}

// find returns the shard that holds a block, and the entries of its set from the block's on, or nil.
func (h *history) find(key uint64) (*historyShard, []uint64) {
	keyHash := hashKey(key)
	s := h.shard(keyHash)
	if len(s.entries) == 0 {
		return nil, nil
	}

	set := s.set(keyHash)
	for i, e := range set {
		if e != 0 && e>>32 == keyHash>>32 {
			return s, set[i:]
		}
	}
	return nil, nil
}

// pop removes a block and returns its use count and the ticks since its last use. For an unknown block,
// they are 0 and unknownPause.
func (h *history) pop(key uint64, now uint32) (uses uint8, pause uint32) {
	s, entries := h.find(key)
	if s == nil {
		return 0, unknownPause
	}

	e := entries[0]
	copy(entries, entries[1:])
	entries[len(entries)-1] = 0
	s.used--
	return uint8(e), (now<<8 - uint32(e)&^0xff) >> 8
}
