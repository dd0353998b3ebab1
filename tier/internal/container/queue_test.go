package container

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

// A List behaves like a slice under random appends, removals and moves to the front.
func TestBlockListAgainstSlice(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 1))
	var list List
	var model []uint32
	for range 5000 {
		id := 1 + rng.Uint32N(8)
		switch pos := slices.Index(model, id); {
		case pos < 0:
			list.PushBack(id, 10)
			model = append(model, id)
		case rng.IntN(2) == 0:
			list.Remove(id)
			model = slices.Delete(model, pos, pos+1)
		default:
			list.Expedite(id)
			model = slices.Insert(slices.Delete(model, pos, pos+1), 0, id)
		}

		var got []uint32
		for id := list.Front; id != 0; id = list.entries[id].next {
			got = append(got, id)
		}
		if !slices.Equal(got, model) || list.Bytes != int64(10*len(model)) {
			t.Fatalf("list %v with %d bytes, want %v", got, list.Bytes, model)
		}
	}
}
