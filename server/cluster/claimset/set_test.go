package claimset

import (
	"maps"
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

	// Of the members a and h, only h is offered again, so a is stale. A limit of 0 then releases h.
	s.MarkStale()
	s.Offer(ids.BlockKey{'h'}, Rank{}, 1)
	s.RemoveStale()
	s.SetLimit(0)
	if released != "ah" || s.Cost() != 0 || s.Len() != 0 {
		t.Errorf("released %q, leaving a cost of %d; want the stale member, then the other", released, s.Cost())
	}
}

// A tenant with many hot blocks gets no more than an equal share of what smaller tenants leave.
func TestBusyTenantKeepsToAnEqualShare(t *testing.T) {
	s, histogram := New(100, func(ids.BlockKey) {}), Histogram{}
	offer := func(tenant uint32, from, blocks int) {
		for used := from; used < from+blocks; used++ {
			rank := Rank{Tenant: tenant, LastUsed: uint32(used)}
			s.Offer(ids.BlockKey{byte(tenant), byte(used)}, rank, 1)
			histogram.Add(rank, 1)
		}
	}

	offer(0, 0, 20)
	offer(1, 100, 150) // hotter than all others
	offer(2, 0, 60)
	if got, want := s.Coldest(), (Cutoffs{0: 0, 1: 210, 2: 20}); !maps.Equal(got, want) {
		t.Errorf("coldest members: %v, want %v, which is 20, 40 and 40 blocks", got, want)
	}
	if got, want := histogram.Cutoffs(100), (Cutoffs{1: 209, 2: 19}); !maps.Equal(got, want) {
		t.Errorf("cutoffs: %v, want %v", got, want)
	}
}
