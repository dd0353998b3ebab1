package paging

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
)

func TestPartSetMatchesSortedList(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for width := 1; width <= MaxParts; width++ {
		a := random.Perm(width)[:random.IntN(width+1)]
		b := random.Perm(width)[:random.IntN(width+1)]
		slices.Sort(a)
		x, y := PartsOf(a...), PartsOf(b...)

		for part := -1; part <= MaxParts; part++ {
			inA, inB := slices.Contains(a, part), slices.Contains(b, part)
			if x.Has(part) != inA || x.Union(y).Has(part) != (inA || inB) ||
				x.Intersect(y).Has(part) != (inA && inB) || x.Minus(y).Has(part) != (inA && !inB) {
				t.Fatalf("operations on %v and %v are wrong for part %d", x, y, part)
			}
		}

		var members []int
		for column, part := range x.All() {
			members = append(members, part)
			if x.Column(part) != column || x.PartAt(column) != part || x.Without(part).Len() != len(a)-1 {
				t.Fatalf("%v: part %d is not in column %d", x, part, column)
			}
		}
		if !slices.Equal(members, a) {
			t.Fatalf("got members %v, want %v", members, a)
		}

		words := EncodePartSets([]PartSet{x, y})
		if got, err := DecodePartSets(words, 2); err != nil || got[0] != x || got[1] != y {
			t.Fatalf("%v and %v decode to %v, %v", x, y, got, err)
		}
		if width <= PartsPerWord && len(words) != 2 {
			t.Fatalf("two sets of %d parts take %d words", width, len(words))
		}
		if got, err := PartSetFromWords(x.Words()); err != nil || got != x {
			t.Fatalf("%v decodes to %v, %v", x, got, err)
		}
	}
}

func TestDecodePartSetsRejectsWrongLengths(t *testing.T) {
	for _, c := range []struct{ words, sets int }{{0, 1}, {1, 0}, {3, 2}, {MaxPartWords + 1, 1}} {
		if _, err := DecodePartSets(make([]uint64, c.words), c.sets); !errors.Is(err, ErrInvalid) {
			t.Errorf("%d words for %d sets: got %v, want ErrInvalid", c.words, c.sets, err)
		}
	}
}

func TestPartSetString(t *testing.T) {
	if got := PartsOf(0, 63, 64, 65, 255).String(); got != "{0,63-65,255}" {
		t.Errorf("String = %s, want {0,63-65,255}", got)
	}
}
