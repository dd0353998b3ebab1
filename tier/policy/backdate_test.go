package policy

import (
	"math"
	"testing"
)

// A backdated block is as old as the local blocks that were used at its time, in whichever order such blocks arrive, and also
// when the clock wraps.
func TestBackdatedBlockRanksByItsAge(t *testing.T) {
	const local, start = 5000, math.MaxUint32 - 1000
	for _, name := range []string{Default, "lru"} {
		p, err := New(name, nil)
		if err != nil {
			t.Fatal(err)
		}
		for id := range uint32(local) {
			p.Insert(ID(id), Access{Key: uint64(id), UsedAt: start + id})
		}
		ages := []int{3000, 100, 1000, 4500, 6000}
		for i, age := range ages {
			p.Insert(ID(local+i), Access{Key: uint64(local + i), UsedAt: start + uint32(local-age), Backdated: true})
		}

		p.SetOldestFirst(true)
		for p.Len() > 0 {
			id, _ := p.Victim(0, nil)
			if p.Evict(id); id >= local {
				if want := min(ages[id-local], local); p.Len() < want*8/10 || p.Len() > want*12/10 {
					t.Errorf("%s: a block that is older than %d others left when %d remained", name, want, p.Len())
				}
			}
		}
	}
}
