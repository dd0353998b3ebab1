package paging

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
)

// Random sets of every width behave like the lists from which they were built.
func TestPartSetMatchesSortedList(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for width := 1; width <= MaxParts; width++ {
		listA := random.Perm(width)[:random.IntN(width+1)]
		listB := random.Perm(width)[:random.IntN(width+1)]
		slices.Sort(listA)
		setA, setB := PartsOf(listA...), PartsOf(listB...)

		for part := -1; part <= MaxParts; part++ {
			inA, inB := slices.Contains(listA, part), slices.Contains(listB, part)
			if setA.Has(part) != inA || setA.Union(setB).Has(part) != (inA || inB) ||
				setA.Intersect(setB).Has(part) != (inA && inB) || setA.Minus(setB).Has(part) != (inA && !inB) {
				t.Fatalf("operations on %v and %v are wrong for part %d", setA, setB, part)
			}
		}

		// Iteration yields the members in order, with their columns.
		var members []int
		for column, part := range setA.All() {
			members = append(members, part)
			if setA.Column(part) != column || setA.PartAt(column) != part || setA.Without(part).Len() != len(listA)-1 {
				t.Fatalf("%v: part %d is not in column %d", setA, part, column)
			}
		}
		if !slices.Equal(members, listA) {
			t.Fatalf("got members %v, want %v", members, listA)
		}

		// Both wire forms round-trip.
		words := EncodePartSets([]PartSet{setA, setB})
		if got, err := DecodePartSets(words, 2); err != nil || got[0] != setA || got[1] != setB {
			t.Fatalf("%v and %v decode to %v, %v", setA, setB, got, err)
		}
		if width <= PartsPerWord && len(words) != 2 {
			t.Fatalf("two sets of %d parts take %d words", width, len(words))
		}
		if got, err := PartSetFromWords(setA.Words()); err != nil || got != setA {
			t.Fatalf("%v decodes to %v, %v", setA, got, err)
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
