package main

import "testing"

func TestGCHeadroomFollowsMarkingCost(t *testing.T) {
	for _, c := range []struct {
		name            string
		live, scannable uint64
		want            int
	}{
		{"before the first collection", 0, 0, 100},
		{"small heap", 16 << 20, 1 << 20, 100},
		{"large index", 8 << 30, 100 << 20, 10},
		{"large heap with pointers", 8 << 30, 8 << 30, 50},
	} {
		if got := gcPercent(c.live, c.scannable); got != c.want {
			t.Errorf("%s: %d%%, want %d%%", c.name, got, c.want)
		}
	}
}
