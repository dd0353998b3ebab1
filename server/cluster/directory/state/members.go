package state

import (
	"encoding/binary"
	"hash/maphash"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// memberIndex leads from a block inside a run to the claims that may list it. It has one entry of six bytes
// for each such block of each claim. It is derived from the claims, and is not replicated.
type memberIndex struct {
	shards [1 << memberShardBits]memberShard
}

const (
	memberShardBits = 12 // a shard of the largest directory resizes in about a millisecond
	memberHashBits  = 24

	// maxEqualMembers limits the entries with one hash, so that a tenant cannot make probes long by
	// searching for blocks with equal fingerprints. Further ones are not indexed.
	maxEqualMembers = maxNodes

	// maxHints limits the places that one lookup visits. A block has fewer anchors than this, because each is
	// one of its ancestors in the same run. Only a tenant that crafts equal fingerprints has more.
	maxHints = paging.RunBlocks
)

// memberSeed keeps clients from choosing where their blocks are indexed.
var memberSeed = maphash.MakeSeed()

// memberShard is a hash table with linear probing. It may hold equal entries.
type memberShard struct {
	slots []member
	used  int
}

// member is an entry of a memberIndex. The zero value marks an empty slot.
type member struct {
	hash   [3]byte // of the block's fingerprint and tenant; never zero
	anchor anchorHint
}

// anchorHint holds the bytes of an anchor that select its shard and its approximate slot. Claims move between
// slots, so an entry cannot point to one.
type anchorHint struct {
	shard  uint8
	prefix [2]byte
}

func hintOf(anchor *ids.BlockKey) anchorHint {
	return anchorHint{shard: uint8(shardOf(anchor)), prefix: [2]byte(anchor[:])}
}

// entryOf returns a block's shard and its entry, without the anchor.
func (x *memberIndex) entryOf(tenant paging.TenantTag, f runs.Fingerprint) (*memberShard, member) {
	var b [len(f) + len(tenant)]byte
	copy(b[:], f[:])
	copy(b[len(f):], tenant[:])
	h := maphash.Bytes(memberSeed, b[:])
	return &x.shards[h>>(64-memberShardBits)], member{hash: [3]byte{max(byte(h), 1), byte(h >> 8), byte(h >> 16)}}
}

// build fills an empty index from claims that list about count blocks after their anchors. It first
// collects each shard's entries in that shard's own memory, so that the random accesses stay in the CPU cache.
func (x *memberIndex) build(claims []claimShard, count int) {
	for i := range x.shards {
		x.shards[i].slots = make([]member, 0, count/len(x.shards)*10/7)
	}
	for _, shard := range claims {
		for i := range shard.slots {
			if c := &shard.slots[i]; c.tag != 0 {
				x.collect(c)
			}
		}
	}

	var entries []member
	for i := range x.shards {
		s := &x.shards[i]
		entries = append(entries[:0], s.slots...)
		s.slots = s.slots[:cap(s.slots)]
		clear(s.slots)
		for _, m := range entries {
			s.add(m)
		}
	}
}

// collect appends a claim's entries to their shards, for build.
func (x *memberIndex) collect(c *claim) {
	tenant, hint := c.key.Tenant(), hintOf(&c.key)
	for i := range c.run {
		if c.run[i] != (runs.Fingerprint{}) {
			s, m := x.entryOf(tenant, c.run[i])
			s.slots = append(s.slots, member{m.hash, hint})
		}
	}
}

// update replaces the entries of one claim under an anchor.
func (x *memberIndex) update(anchor *ids.BlockKey, before, after *runs.Members) {
	hint := hintOf(anchor)
	for i := range after {
		if before[i] == after[i] {
			continue
		}
		if before[i] != (runs.Fingerprint{}) {
			s, m := x.entryOf(anchor.Tenant(), before[i])
			s.remove(member{m.hash, hint})
		}
		if after[i] != (runs.Fingerprint{}) {
			s, m := x.entryOf(anchor.Tenant(), after[i])
			s.add(member{m.hash, hint})
		}
	}
}

// hints appends to out, once each, where the claims are that may list block k.
func (x *memberIndex) hints(k *ids.BlockKey, out []anchorHint) []anchorHint {
	s, m := x.entryOf(k.Tenant(), runs.FingerprintOf(k))
	if s.used == 0 {
		return out
	}
	for i := s.homeSlot(m); s.slots[i] != (member{}) && len(out) < maxHints; i = s.next(i) {
		if s.slots[i].hash == m.hash && !slices.Contains(out, s.slots[i].anchor) {
			out = append(out, s.slots[i].anchor)
		}
	}
	return out
}

// homeSlot returns the first slot to probe. It is monotonic in the hash, so a resize writes sequentially.
func (s *memberShard) homeSlot(m member) int {
	hash := uint64(m.hash[0]) | uint64(binary.LittleEndian.Uint16(m.hash[1:]))<<8
	return int(hash * uint64(len(s.slots)) >> memberHashBits)
}

// next returns the slot to probe after slot i.
func (s *memberShard) next(i int) int {
	if i+1 == len(s.slots) {
		return 0
	}
	return i + 1
}

func (s *memberShard) add(m member) {
	// As in the claim table, the load stays between 0.6 and 0.8.
	if old := s.slots; (s.used+1)*5 > len(old)*4 {
		*s = memberShard{slots: make([]member, max(minHomeSlots, len(old)+len(old)/3))}
		for _, moved := range old {
			if moved != (member{}) {
				s.add(moved)
			}
		}
	}

	i, equal := s.homeSlot(m), 0
	for ; s.slots[i] != (member{}); i = s.next(i) {
		if s.slots[i].hash == m.hash {
			equal++
		}
	}
	if equal < maxEqualMembers {
		s.slots[i] = m
		s.used++
	}
}

// remove deletes one entry that equals m, if there is one.
func (s *memberShard) remove(m member) {
	gap := s.homeSlot(m)
	for ; s.slots[gap] != m; gap = s.next(gap) {
		if s.slots[gap] == (member{}) {
			return
		}
	}

	// Move each later entry into the gap if its probes pass through it.
	distance := func(from, to int) uint { return min(uint(to-from), uint(to-from+len(s.slots))) }
	for i := s.next(gap); s.slots[i] != (member{}); i = s.next(i) {
		if distance(s.homeSlot(s.slots[i]), i) >= distance(gap, i) {
			s.slots[gap], gap = s.slots[i], i
		}
	}
	s.slots[gap] = member{}
	s.used--
}
