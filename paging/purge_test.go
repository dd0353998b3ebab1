package paging

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestAdoptedPurgeKeepsItsGeneration(t *testing.T) {
	own := PurgeList{{Selector: Selector{Model: "a"}, Generation: 200}}
	old := PurgeList{{Generation: 100}, {Selector: Selector{Model: "b"}, Generation: 150}}
	merged := own.Merge(old)
	for model, want := range map[string][2]uint64{"a": {200, 200}, "b": {150, 202}, "c": {100, 201}} {
		p := merged.InForce(NamespaceID{}, &Namespace{Layout: Layout{Model: model}})
		if got := [2]uint64{p.Generation, p.Sequence()}; got != want {
			t.Errorf("model %s: got generation and sequence %v, want %v", model, got, want)
		}
	}
	if again := merged.Merge(old).Merge(own); !slices.Equal(again, merged) {
		t.Errorf("merging again changed %v to %v", merged, again)
	}

	// Another node has adopted them in the opposite order. A node's Latest never falls.
	if got := old.Merge(own).Merge(merged); got.Latest() < merged.Latest() {
		t.Errorf("got %v, which is behind %v", got, merged)
	}
}

func TestFullPurgeListLosesNoPurge(t *testing.T) {
	for _, nameBytes := range []int{0, MaxNameBytes - 4} {
		selector := func(i int) Selector { return Selector{Model: fmt.Sprint(strings.Repeat("m", nameBytes), i)} }
		var list PurgeList
		for i := 0; ; i++ {
			next, err := list.With(selector(i), 100)
			if errors.Is(err, ErrTooManyPurges) {
				break
			}
			list = next
		}
		if len(list) > MaxPurges || len(list)*nameBytes > maxPurgeNameBytes {
			t.Errorf("the list has %d names of %d bytes", len(list), nameBytes)
		}

		adopted := Purge{Selector: selector(9999), Generation: 50}
		merged := list.Merge(PurgeList{adopted})
		for _, p := range append(list, adopted) {
			if !merged.Includes(p) {
				t.Fatalf("generation %d was lost", p.Generation)
			}
		}
	}
}
