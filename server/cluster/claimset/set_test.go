package claimset

import (
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
)

// A full set releases its coldest members to admit a hotter block. Each key is one letter.
func TestColdestMembersAreReleased(t *testing.T) {
	var released string
	s := New(4, func(k ids.BlockKey) { released += string(k[:1]) })
	for i, step := range []struct {
		key      byte
		rank     Rank
		cost     int64
		member   bool   // expected result of Offer
		released string // expected keys released by this step
	}{
		{'a', Rank{LastUsed: 1}, 1, true, ""},
		{'b', Rank{LastUsed: 1, Position: 1}, 1, true, ""},
		{'c', Rank{LastUsed: 2}, 2, true, ""},
		{'d', Rank{LastUsed: 1, Position: 1}, 1, false, ""},           // a tie displaces nothing
		{'e', Rank{LastUsed: 1, Batch: 1, Position: 9}, 1, true, "b"}, // b is later in its chain than a
		{'a', Rank{LastUsed: 5}, 1, true, ""},
		{'a', Rank{LastUsed: 1}, 1, true, ""}, // an outdated rank is ignored
		{'f', Rank{LastUsed: 3}, 2, true, "ec"},
		{'g', Rank{LastUsed: 9}, 5, false, ""}, // the cost exceeds the limit
		{'a', Rank{LastUsed: 5}, 3, true, "f"},
		{'h', Rank{LastUsed: 1}, 1, true, ""},
	} {
		released = ""
		got := s.Offer(ids.BlockKey{step.key}, step.rank, step.cost)
		if got != step.member || released != step.released {
			t.Fatalf("step %d: member %v, released %q; want %+v", i, got, released, step)
		}
	}

	s.Remove(ids.BlockKey{'a'})
	s.SetLimit(0)
	if released != "ah" || s.Cost() != 0 || len(s.index) != 0 {
		t.Errorf("released %q, leaving a cost of %d; want the removed member, then the other", released, s.Cost())
	}
}

// A tenant with many hot blocks gets no more than an equal share of what smaller tenants leave.
func TestBusyTenantKeepsToAnEqualShare(t *testing.T) {
	s := New(100, func(ids.BlockKey) {})
	offer := func(tenant uint32, from, blocks int) {
		for used := from; used < from+blocks; used++ {
			rank := Rank{Tenant: tenant, LastUsed: uint32(used)}
			s.Offer(ids.BlockKey{byte(tenant), byte(used)}, rank, 1)
		}
	}

	offer(0, 0, 20)
	offer(1, 100, 150) // hotter than all others
	offer(2, 0, 60)
	for tenant, want := range []struct{ members, coldest int }{{20, 0}, {40, 210}, {40, 20}} {
		members := s.tenants[tenant]
		if coldest := int(members.entries[0].rank.LastUsed); members.Len() != want.members || coldest != want.coldest {
			t.Errorf("tenant %d has %d members from time %d on, want %+v", tenant, members.Len(), coldest, want)
		}
	}
}
