package claimset

import (
	"testing"

	"github.com/kvtier/kvtier/server/placement"
)

func TestColdestMembersAreReleased(t *testing.T) {
	var released string
	s := New(4, func(k placement.BlockKey) { released += string(k[:1]) })
	for i, step := range []struct {
		key      byte
		rank     Rank
		cost     int64
		member   bool
		released string
	}{
		{'a', Rank{Used: 1}, 1, true, ""},
		{'b', Rank{Used: 1, Position: 1}, 1, true, ""},
		{'c', Rank{Used: 2}, 2, true, ""},
		{'d', Rank{Used: 1, Position: 1}, 1, false, ""},           // a tie displaces nothing
		{'e', Rank{Used: 1, Batch: 1, Position: 9}, 1, true, "b"}, // a chain loses its end first
		{'a', Rank{Used: 5}, 1, true, ""},
		{'a', Rank{Used: 1}, 1, true, ""}, // an outdated rank is ignored
		{'f', Rank{Used: 3}, 2, true, "ec"},
		{'g', Rank{Used: 9}, 5, false, ""}, // larger than the limit
		{'a', Rank{Used: 5}, 3, true, "f"},
		{'h', Rank{Used: 1}, 1, true, ""},
	} {
		released = ""
		if got := s.Offer(
			placement.BlockKey{step.key},
			step.rank,
			step.cost,
		); got != step.member ||
			released != step.released {
			t.Fatalf("step %d: member %v, released %q; want %+v", i, got, released, step)
		}
	}

	s.MarkStale()
	s.Offer(placement.BlockKey{'h'}, Rank{}, 1)
	s.RemoveStale()
	s.SetLimit(0)
	if released != "ah" || s.Cost() != 0 || s.Len() != 0 {
		t.Errorf("released %q, leaving a cost of %d; want the stale member, then the other", released, s.Cost())
	}
}
