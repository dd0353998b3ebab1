// Package claimset selects the claims that a node makes within its share of the directory. A claim
// is a directory record that a node stores a run of blocks, and is named by the run's first block. The
// package has no clock and does no I/O, so simulations run the same code as the daemon.
package claimset

import (
	"cmp"
	"container/heap"

	"github.com/kvtier/kvtier/internal/ids"
)

// Rank orders the runs of one tenant from cold (least recently used) to hot.
type Rank struct {
	Tenant   uint32 // a small number, used as a slice index
	LastUsed uint32 // time of the last use
	Batch    uint32 // orders uses at the same time; higher is later
	Position uint32 // index in the chain; later blocks are colder, as they need the earlier ones
}

func (r Rank) colderThan(other Rank) bool { return r.Compare(other) < 0 }

// Compare returns a negative number if r is colder than other, and a positive one if it is hotter.
func (r Rank) Compare(other Rank) int {
	return cmp.Or(
		cmp.Compare(r.LastUsed, other.LastUsed),
		cmp.Compare(r.Batch, other.Batch),
		cmp.Compare(other.Position, r.Position),
	)
}

// UsedAt returns r with the time of use of other, if that is later.
func (r Rank) UsedAt(other Rank) Rank {
	other.Tenant, other.Position = r.Tenant, r.Position
	if r.colderThan(other) {
		return other
	}
	return r
}

// Set holds the hottest runs whose total cost is within a limit. When it is full, the tenant with
// the highest total cost loses its coldest run, so a busy tenant cannot push a quiet one below an
// equal share. A run in the set is called a member, and its cost is the number of directory
// claims that it takes. A Set is not safe for concurrent use.
type Set struct {
	tenants  []*rankHeap // by Rank.Tenant
	index    map[ids.BlockKey]position
	cost     int64
	limit    int64
	released func(ids.BlockKey)
}

// position locates a member: its tenant's heap and its index in that heap.
type position struct{ tenant, heapIndex uint32 }

// New returns an empty set. It calls released for each run that stops being a member.
func New(limit int64, released func(ids.BlockKey)) *Set {
	return &Set{index: map[ids.BlockKey]position{}, limit: limit, released: released}
}

// membersOf returns the members of one tenant.
func (s *Set) membersOf(tenant uint32) *rankHeap {
	for int(tenant) >= len(s.tenants) {
		s.tenants = append(s.tenants, &rankHeap{index: s.index})
	}
	return s.tenants[tenant]
}

// largestTenant returns the members of the tenant with the highest cost. On a tie, it prefers the
// members passed in.
func (s *Set) largestTenant(members *rankHeap) *rankHeap {
	for _, other := range s.tenants {
		if other.cost > members.cost {
			members = other
		}
	}
	return members
}

// Cost returns the total cost of the members.
func (s *Set) Cost() int64 { return s.cost }

// Limit returns the limit on Cost.
func (s *Set) Limit() int64 { return s.limit }

// SetLimit changes the limit and releases the coldest members that exceed it.
func (s *Set) SetLimit(limit int64) {
	s.limit = max(limit, 0)
	s.trim(s.membersOf(0))
}

// Has reports whether a run is a member.
func (s *Set) Has(key ids.BlockKey) bool {
	_, ok := s.index[key]
	return ok
}

// Admits reports whether a new run fits, or can displace a member.
func (s *Set) Admits(rank Rank, cost int64) bool {
	if s.cost+cost <= s.limit || cost > s.limit {
		return cost <= s.limit
	}

	// The set is full. A run gets in if its tenant would still be smaller than the largest one,
	// or if it is hotter than its own tenant's coldest member.
	own := s.membersOf(rank.Tenant)
	displacesOtherTenant := own.cost+cost < s.largestTenant(own).cost
	displacesOwnRun := own.Len() > 0 && own.entries[0].rank.colderThan(rank)
	return displacesOtherTenant || displacesOwnRun
}

// Offer adds or updates a run, displacing others, and reports whether it is now a member. A
// member's rank never falls. cost must be from 1 to 255.
func (s *Set) Offer(key ids.BlockKey, rank Rank, cost int64) bool {
	members := s.membersOf(rank.Tenant)
	pos, isMember := s.index[key]
	switch {
	case isMember:
		// A member's cost changes with its parts.
		members = s.tenants[pos.tenant]
		e := &members.entries[pos.heapIndex]
		s.addCost(members, cost-int64(e.cost))
		e.cost = uint8(cost)
		if e.rank.colderThan(rank) {
			rank.Tenant = pos.tenant
			e.rank = rank
			heap.Fix(members, int(pos.heapIndex))
		}
	case s.Admits(rank, cost):
		s.addCost(members, cost)
		heap.Push(members, entry{key: key, rank: rank, cost: uint8(cost)})
	default:
		return false
	}

	// The set may now exceed its limit. Trimming can release the offered run itself, so check
	// again.
	s.trim(members)
	return s.Has(key)
}

// addCost adds cost, which may be negative, to the totals of the set and of one tenant.
func (s *Set) addCost(members *rankHeap, cost int64) {
	s.cost += cost
	members.cost += cost
}

// Remove releases a run if it is a member.
func (s *Set) Remove(key ids.BlockKey) {
	if pos, ok := s.index[key]; ok {
		members := s.tenants[pos.tenant]
		s.addCost(members, -int64(members.entries[pos.heapIndex].cost))
		heap.Remove(members, int(pos.heapIndex))
		s.released(key)
	}
}

// trim releases the largest tenant's coldest members until the set is within its limit. If
// tenants are equally large, grown loses a member first.
func (s *Set) trim(grown *rankHeap) {
	for s.cost > s.limit {
		s.Remove(s.largestTenant(grown).entries[0].key)
	}
}

// entry is a member of the set.
type entry struct {
	key  ids.BlockKey
	rank Rank
	cost uint8
}

// rankHeap is a heap.Interface of one tenant's members, with the coldest first.
type rankHeap struct {
	entries []entry
	cost    int64
	index   map[ids.BlockKey]position // shared with the Set
}

func (h *rankHeap) Len() int { return len(h.entries) }

func (h *rankHeap) Less(i, j int) bool { return h.entries[i].rank.colderThan(h.entries[j].rank) }

func (h *rankHeap) Swap(i, j int) {
	h.entries[i], h.entries[j] = h.entries[j], h.entries[i]
	h.index[h.entries[i].key] = position{h.entries[i].rank.Tenant, uint32(i)}
	h.index[h.entries[j].key] = position{h.entries[j].rank.Tenant, uint32(j)}
}

func (h *rankHeap) Push(x any) {
	e := x.(entry)
	h.index[e.key] = position{e.rank.Tenant, uint32(len(h.entries))}
	h.entries = append(h.entries, e)
}

// Pop discards the last entry. No caller needs it, and returning it would allocate.
func (h *rankHeap) Pop() any {
	last := len(h.entries) - 1
	delete(h.index, h.entries[last].key)
	h.entries = h.entries[:last]
	return nil
}
