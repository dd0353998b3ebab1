package paging

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

const mib = 1 << 20

// newAllocatorWithExtents returns an allocator with one extent for each size in bytes, numbered
// from 1. Their usable space begins at offset start.
func newAllocatorWithExtents(t testing.TB, start uint64, bytes ...uint64) *Allocator {
	t.Helper()
	a := NewAllocator()
	for i, b := range bytes {
		if err := a.AddExtent(ExtentID(i+1), start, b); err != nil {
			t.Fatal(err)
		}
	}
	return a
}

// seeds returns n consecutive seeds from KVTIER_SEED, fewer under -short.
func seeds(t *testing.T, n int) []uint64 {
	t.Helper()
	first, _ := strconv.ParseUint(os.Getenv("KVTIER_SEED"), 10, 64)
	n = testutil.Rounds(min(n, 3), n)
	all := make([]uint64, n)
	for i := range all {
		all[i] = first + uint64(i) + 1
	}
	t.Logf("seeds %d to %d", all[0], all[n-1])
	return all
}

// pageSizeMixes are page size distributions, by name. Each function draws one size.
var pageSizeMixes = map[string]func(r *rand.Rand) uint64{
	"one size":    func(*rand.Rand) uint64 { return 64 << 10 },
	"odd size":    func(*rand.Rand) uint64 { return 69_632 },
	"small":       func(r *rand.Rand) uint64 { return 1 + r.Uint64N(128<<10) },
	"few sizes":   func(r *rand.Rand) uint64 { return []uint64{4096, 60_000, 262_144, 300_000, mib, 3 * mib}[r.IntN(6)] },
	"all sizes":   func(r *rand.Rand) uint64 { return 1 + r.Uint64N(1<<(12+r.IntN(12))) },
	"large sizes": func(r *rand.Rand) uint64 { return mib + r.Uint64N(7*mib) },
}

func TestAllocatorAgainstModel(t *testing.T) {
	for _, seed := range seeds(t, 6) {
		for name, size := range pageSizeMixes {
			t.Run(fmt.Sprintf("%s/seed=%d", name, seed), func(t *testing.T) {
				r := rand.New(rand.NewPCG(seed, 2))
				runRandomHistory(t, newModel(t, r, uint64(r.IntN(3))*16384), size)
			})
		}
	}
}

// runRandomHistory applies random allocations, frees, reclaims and extent changes to m, and then
// empties it. size draws a page size.
func runRandomHistory(t *testing.T, m *model, size func(*rand.Rand) uint64) {
	for id := range ExtentID(4) {
		m.addExtent(id+1, 8*mib+uint64(m.rng.IntN(40))*UnitBytes)
	}

	next := ExtentID(5)
	for step := range 1500 {
		switch m.rng.IntN(20) {
		case 0:
			if len(m.extentBytes) < 7 {
				m.addExtent(next, 8*mib+uint64(m.rng.IntN(500))*UnitBytes)
				next++
			}
		case 1:
			for _, id := range m.emptyExtents() {
				if len(m.extentBytes) > 2 {
					m.removeExtent(id)
				}
			}
		case 2, 3:
			m.reclaim(size(m.rng))
		case 4, 5, 6, 7, 8:
			m.freeRandom()
		case 9:
			for range m.rng.IntN(100) {
				m.freeRandom()
			}
		default:
			m.alloc(size(m.rng), m.rng.Uint32N(400))
		}

		if step%50 == 0 {
			m.checkUsage()
		}
	}

	m.checkUsage()

	// Free every page. All extents must then be reevictable, which leaves no usage behind.
	for len(m.order) > 0 {
		m.freeRandom()
	}

	m.checkUsage()
	ids := m.emptyExtents()
	if len(ids) != len(m.extentBytes) {
		t.Fatalf("%d of %d extents are empty after all pages are gone", len(ids), len(m.extentBytes))
	}

	for _, id := range ids {
		m.removeExtent(id)
	}

	m.checkUsage()
	if u := m.allocator.Usage(); u != (AllocUsage{}) {
		t.Errorf("usage without extents: got %+v, want zero", u)
	}
}

// removeExtent removes an empty extent from the allocator and the model.
func (m *model) removeExtent(id ExtentID) {
	m.t.Helper()
	if err := m.allocator.RemoveExtent(id); err != nil {
		m.t.Fatal(err)
	}
	delete(m.extentBytes, id)
	delete(m.usedUnits, id)
}

// A single size class wastes at most about 6% of a small extent and 1% of a large one, not counting rounding
// to 4 KiB.
func TestAllocatorWaste(t *testing.T) {
	sizes := []uint64{
		4096, 8192, 12288, 61440, 65536, 69632, 73728, 131072, 196608, 200704, 262144, 266240,
		524288, 528384, mib, mib + 4096, 1124352, 2 * mib, 5 * mib, 16*mib + 4096, 100 * mib, 128 * mib,
	}

	for _, bytes := range []uint64{8 * mib, 64 * mib, 1024 * mib} {
		start := bytes / 4096 * 8 // skip the extent's generation table
		for _, size := range sizes {
			if size*16 > bytes && size < bytes/2 {
				continue // with fewer than 16 pages, the unused remainder can exceed 6%
			}
			if size > bytes-start {
				continue
			}

			a := newAllocatorWithExtents(t, start, bytes-start)
			for {
				if _, ok := a.Alloc(size, 0); !ok {
					break
				}
			}

			want := .94
			if bytes == 1024*mib || size == 4096 {
				want = .99
			}
			slot := (size + 4095) &^ 4095
			best := (bytes - start) / slot * slot
			if got := a.Usage().UsedBytes; float64(got) < want*float64(best) {
				t.Errorf("pages of %d bytes use %d of an extent of %d, %d would fit", size, got, bytes-start, best)
			}
		}
	}
}

// Space that one class frees is fully usable by another.
func TestAllocatorClassesGrowAndShrink(t *testing.T) {
	a := newAllocatorWithExtents(t, 0, 64*mib, 64*mib)
	fill := func(size uint64) (locations []Location) {
		for {
			p, ok := a.Alloc(size, 1)
			if !ok {
				return locations
			}
			locations = append(locations, p)
		}
	}

	for _, size := range []uint64{4096, 69_632, 2 * mib, 65_536, 40 * mib, 300_000} {
		locations := fill(size)
		if got, want := a.Usage().UsedBytes, uint64(128*mib)*9/10; got < want && size < 40*mib {
			t.Errorf("pages of %d bytes fill %d of %d bytes after another class was freed", size, got, 128*mib)
		}
		for _, p := range locations {
			a.Free(p)
		}
		a.verify(t)
	}
}

func TestAllocatorRejectsInvalidInput(t *testing.T) {
	a := newAllocatorWithExtents(t, 8192, mib)
	for _, c := range []struct {
		what         string
		id           ExtentID
		start, bytes uint64
	}{
		{"id 0", 0, 0, mib}, {"duplicate id", 1, 0, mib}, {"misaligned start", 2, 100, mib},
		{"misaligned length", 2, 0, mib + 1}, {"zero length", 2, 0, 0}, {"huge length", 2, 0, 1 << 60},
	} {
		if err := a.AddExtent(c.id, c.start, c.bytes); !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", c.what, err)
		}
	}

	for _, size := range []uint64{0, mib + 1, 1 << 63} {
		if p, ok := a.Alloc(size, 1); ok {
			t.Errorf("Alloc(%d) = %+v, want a failure", size, p)
		}
	}

	p, ok := a.Alloc(10_000, 7)
	if !ok {
		t.Fatal("Alloc failed in an empty extent")
	}

	// Locations that are not the start of an allocated slot have no owner.
	for _, q := range []Location{
		{}, {2, p.Offset}, {1, p.Offset + 4096}, {1, p.Offset + 1}, {1, 0}, {1, mib + 8192}, {1, 1 << 63},
	} {
		if owner, ok := a.Owner(q); ok || a.SlotSize(q) != 0 {
			t.Errorf("%+v has owner %d and %d bytes, want no slot", q, owner, a.SlotSize(q))
		}
	}

	if err := a.RemoveExtent(1); !errors.Is(err, ErrInvalid) {
		t.Errorf("remove an extent in use: got %v, want ErrInvalid", err)
	}
	if err := a.RemoveExtent(9); !errors.Is(err, ErrNotFound) {
		t.Errorf("remove an unknown extent: got %v, want ErrNotFound", err)
	}
}
