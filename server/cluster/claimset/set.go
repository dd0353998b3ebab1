// Package claimset selects the blocks that a node claims within its share of the directory. It has
// no clock and does no I/O, so simulations run the same code as the daemon.
package claimset

import (
	"cmp"
	"container/heap"
	"slices"

	"github.com/kvtier/kvtier/server/placement"
)

// Rank orders blocks from cold to hot.
type Rank struct {
	Used     uint32 // time of the last use
	Batch    uint32 // orders uses at the same time; higher is later
	Position uint32 // in the chain; a block is useless without those before it
}

func (r Rank) colderThan(other Rank) bool {
	return cmp.Or(
		cmp.Compare(r.Used, other.Used),
		cmp.Compare(r.Batch, other.Batch),
		cmp.Compare(other.Position, r.Position),
	) < 0
}

// Set holds the hottest blocks whose total cost is within a limit. It is not safe for concurrent
// use.
type Set struct {
	members  rankHeap
	cost     int64
	limit    int64
	released func(placement.BlockKey)
}

// New returns an empty set. It calls released for each block that stops being a member.
func New(limit int64, released func(placement.BlockKey)) *Set {
	return &Set{members: rankHeap{index: map[placement.BlockKey]int32{}}, limit: limit, released: released}
}

// Len returns the number of members.
func (s *Set) Len() int { return s.members.Len() }

// Cost returns the total cost of the members.
func (s *Set) Cost() int64 { return s.cost }

// Limit returns the limit on Cost.
func (s *Set) Limit() int64 { return s.limit }

// SetLimit changes the limit and releases the coldest members that exceed it.
func (s *Set) SetLimit(limit int64) {
	s.limit = max(limit, 0)
	s.trim()
}

// Has reports whether a block is a member.
func (s *Set) Has(key placement.BlockKey) bool {
	_, ok := s.members.index[key]
	return ok
}

// Coldest returns the lowest rank of any member, or the zero Rank if there is none.
func (s *Set) Coldest() Rank {
	if s.Len() == 0 {
		return Rank{}
	}
	return s.members.entries[0].rank
}

// Admits reports whether a new block fits, or is hot enough to displace a member.
func (s *Set) Admits(rank Rank, cost int64) bool {
	return s.cost+cost <= s.limit || (cost <= s.limit && s.Coldest().colderThan(rank))
}

// Offer adds or updates a block, displacing colder ones, and reports whether it is now a member. A
// member's rank never falls. cost must be from 1 to 255.
func (s *Set) Offer(key placement.BlockKey, rank Rank, cost int64) bool {
	at, isMember := s.members.index[key]
	switch {
	case isMember:
		e := &s.members.entries[at]
		s.cost += cost - int64(e.cost)
		e.cost = uint8(cost)
		e.stale = false
		if e.rank.colderThan(rank) {
			e.rank = rank
			heap.Fix(&s.members, int(at))
		}
	case s.Admits(rank, cost):
		s.cost += cost
		heap.Push(&s.members, entry{key: key, rank: rank, cost: uint8(cost)})
	default:
		return false
	}

	s.trim()
	return s.Has(key)
}

// Remove releases a block if it is a member.
func (s *Set) Remove(key placement.BlockKey) {
	if at, ok := s.members.index[key]; ok {
		s.cost -= int64(s.members.entries[at].cost)
		heap.Remove(&s.members, int(at))
		s.released(key)
	}
}

// MarkStale marks every member as stale until it is offered again.
func (s *Set) MarkStale() {
	for i := range s.members.entries {
		s.members.entries[i].stale = true
	}
}

// RemoveStale releases the members that were not offered since MarkStale.
func (s *Set) RemoveStale() {
	// Collect first: a removal reorders the heap.
	var stale []placement.BlockKey
	for _, e := range slices.Backward(s.members.entries) {
		if e.stale {
			stale = append(stale, e.key)
		}
	}

	for _, key := range stale {
		s.Remove(key)
	}
}

func (s *Set) trim() {
	for s.cost > s.limit {
		s.Remove(s.members.entries[0].key)
	}
}

type entry struct {
	key   placement.BlockKey
	rank  Rank
	cost  uint8
	stale bool
}

// rankHeap is a heap.Interface with the coldest entry first and an index by key.
type rankHeap struct {
	entries []entry
	index   map[placement.BlockKey]int32
}

func (h *rankHeap) Len() int { return len(h.entries) }

func (h *rankHeap) Less(i, j int) bool { return h.entries[i].rank.colderThan(h.entries[j].rank) }

func (h *rankHeap) Swap(i, j int) {
	h.entries[i], h.entries[j] = h.entries[j], h.entries[i]
	h.index[h.entries[i].key] = int32(i)
	h.index[h.entries[j].key] = int32(j)
}

func (h *rankHeap) Push(x any) {
	e := x.(entry)
	h.index[e.key] = int32(len(h.entries))
	h.entries = append(h.entries, e)
}

// Pop discards the last entry. No caller needs it, and returning it would allocate.
func (h *rankHeap) Pop() any {
	last := len(h.entries) - 1
	delete(h.index, h.entries[last].key)
	h.entries = h.entries[:last]
	return nil
}
