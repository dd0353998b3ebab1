package gpu

import (
	"math/rand/v2"
	"testing"
)

// fakeMem is an address range without any memory behind it.
type fakeMem struct {
	addr Addr
	size int64
}

func (p fakeMem) Addr() Addr  { return p.addr }
func (p fakeMem) Size() int64 { return p.size }

// Random insertions, deletions and searches in a small address space agree with a model that
// records the owner of every byte.
func TestRangesMatchPerByteModel(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	var ranges Ranges[fakeMem]
	owner := map[Addr]fakeMem{}
	for range 20000 {
		mem := fakeMem{Addr(rng.IntN(200)), int64(1 + rng.IntN(20))}
		switch rng.IntN(3) {
		case 0: // insert
			isFree := true
			for i := range Addr(mem.size) {
				_, taken := owner[mem.addr+i]
				isFree = isFree && !taken
			}

			if ranges.IsFree(mem.addr, mem.size) != isFree || ranges.Insert(mem) != isFree {
				t.Fatalf("insert %v into %v: want %v", mem, ranges, isFree)
			}

			for i := range Addr(mem.size) {
				if isFree {
					owner[mem.addr+i] = mem
				}
			}
		case 1: // delete
			ranges.Delete(mem.addr)
			if existing, ok := owner[mem.addr]; ok && existing.addr == mem.addr {
				for i := range Addr(existing.size) {
					delete(owner, existing.addr+i)
				}
			}
		default: // find
			want, ok := owner[mem.addr]
			ok = ok && mem.addr+Addr(mem.size) <= want.addr+Addr(want.size)
			if got, found := ranges.Find(mem.addr, mem.size); found != ok || (ok && got != want) {
				t.Fatalf("find %v in %v: %v %v, want %v %v", mem, ranges, got, found, want, ok)
			}
		}
	}

	if _, ok := ranges.Find(5, -1); ok {
		t.Error("found a negative size")
	}
}
