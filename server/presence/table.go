package presence

import (
	"context"
	"math/bits"
	"sync/atomic"
	"unsafe"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// This file implements the table's format, which docs/reference/formats.md specifies for readers.

const (
	bucketSlots = 8
	groupParts  = 12 // parts per entry
	groupMask   = 1<<groupParts - 1

	// An entry holds a fingerprint above a value. The value's low bits are the stored parts.
	memoryShift = groupParts
	onDevices   = 1 << (2 * groupParts) // the parts in memory are all in HBM
	valueMask   = onDevices<<1 - 1

	// remoteGroup is the group number of an entry for the remote runs under an anchor. Its value is
	// the length of the longest one.
	remoteGroup = 32

	// The last 1/filterDivisor of a table is a Bloom filter of the blocks inside remote runs. Each sets
	// filterProbes bits of one word.
	filterDivisor = 4
	filterProbes  = 6

	groupStep     = 0x9e3779b97f4a7c15
	mixMultiplier = 0xbf58476d1ce4e5b9
)

// Words of the header, which takes the place of the first bucket.
const (
	headerVersion    = iota // 0 while the table may be wrong; changes whenever it may have been
	headerPeers             // 1 if the table may have entries for remote runs
	headerNamespaces        // changes when one of the tenant's namespaces may have a new sibling
	headerFilterFull        // 1 if the filter lacks blocks
)

// table is a hash table in sealed shared memory. A key may be in either of two buckets. Entries never
// move and every update is one atomic store, so readers need no lock. Writers need one.
type table struct {
	mem     *shm.Memory
	header  *bucket
	buckets []bucket

	filter     []atomic.Uint64
	filterBits int // that are set
}

type bucket [bucketSlots]atomic.Uint64

// newTable allocates an empty table. It is populated now, because writers hold the tiers' lock.
func newTable(ctx context.Context, bytes int64) (*table, error) {
	mem, err := shm.CreateExtent("kvtier-presence", bytes, shm.Options{NUMANode: -1})
	if err != nil {
		return nil, err
	}
	if err := mem.Populate(ctx); err != nil {
		_ = mem.Close()
		return nil, err
	}

	all := unsafe.Slice((*bucket)(unsafe.Pointer(&mem.Bytes()[0])), bytes/int64(unsafe.Sizeof(bucket{})))
	split := len(all) - len(all)/filterDivisor
	filter := unsafe.Slice(&all[split][0], (len(all)-split)*bucketSlots)
	return &table{mem: mem, header: &all[0], buckets: all[1:split], filter: filter}, nil
}

// clear removes all entries and empties the filter.
func (t *table) clear() {
	clear(t.buckets)
	clear(t.filter)
	t.filterBits = 0
	t.header[headerFilterFull].Store(0)
}

// filterLoad returns the fraction of the filter's capacity that is used. The capacity is a quarter of its
// bits, at which few lookups would pass it anyway.
func (t *table) filterLoad() float64 { return float64(t.filterBits) / float64(len(t.filter)*64/4) }

// addToFilter adds a block, given the low half of its digest. It returns false if the filter is full.
func (t *table) addToFilter(digest uint32) bool {
	if t.filterLoad() >= 1 {
		t.header[headerFilterFull].Store(1)
		return false
	}

	first := uint64(digest) * mixMultiplier
	second := (first ^ first>>32) * mixMultiplier
	var mask uint64
	for i := range filterProbes {
		mask |= 1 << (second >> (58 - 6*i) & 63)
	}
	old := t.filter[first>>32*uint64(len(t.filter))>>32].Or(mask)
	t.filterBits += bits.OnesCount64(mask &^ old)
	return true
}

// set stores the value of one group of a block's parts. Value 0 removes the entry. It returns false
// if both buckets are full.
func (t *table) set(digest uint64, group int, value uint64) bool {
	key := digest + uint64(group)*groupStep
	fingerprint := key &^ valueMask
	var entry uint64
	if value != 0 {
		entry = fingerprint | value
	}

	// Update the existing entry, or else take a slot in the emptier bucket.
	mixed, count := (key^key>>32)*mixMultiplier, uint64(len(t.buckets))
	var target *atomic.Uint64
	mostFree := 0
	for _, half := range [2]uint64{uint64(uint32(mixed)), mixed >> 32} {
		b := &t.buckets[half*count>>32]
		var empty *atomic.Uint64
		free := 0
		for i := range b {
			switch old := b[i].Load(); {
			case old == 0:
				empty = &b[i]
				free++
			case old&^valueMask == fingerprint:
				b[i].Store(entry)
				return true
			}
		}
		if free > mostFree {
			target, mostFree = empty, free
		}
	}

	if entry != 0 && target != nil {
		target.Store(entry)
	}
	return entry == 0 || target != nil
}

// groupOf returns one group of parts as a bit mask.
func groupOf(parts paging.PartSet, group int) uint64 {
	word, shift := group*groupParts/64, group*groupParts%64
	return (parts.Word(word)>>shift | parts.Word(word+1)<<(64-shift)) & groupMask
}
