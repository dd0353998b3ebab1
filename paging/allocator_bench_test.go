package paging

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

// BenchmarkAllocFree measures one free and one allocation while 20,000 pages are allocated.
func BenchmarkAllocFree(b *testing.B) {
	for _, tc := range []struct {
		name  string
		sizes []uint64
	}{{"64KiB", []uint64{64 << 10}}, {"mixed", []uint64{4096, 68 << 10, 256 << 10, mib, 2 * mib}}} {
		b.Run(tc.name, func(b *testing.B) {
			allocator := NewAllocator()
			for id := range ExtentID(16) {
				if err := allocator.AddExtent(id+1, 2*mib, 1022*mib); err != nil {
					b.Fatal(err)
				}
			}

			rng := rand.New(rand.NewPCG(1, 1))
			live := make([]Location, 20_000)
			for i := range live {
				live[i], _ = allocator.Alloc(tc.sizes[i%len(tc.sizes)], uint32(i))
			}

			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				victim := rng.IntN(len(live))
				allocator.Free(live[victim])
				live[victim], _ = allocator.Alloc(tc.sizes[i%len(tc.sizes)], uint32(i))
			}
		})
	}
}

// BenchmarkAllocFreeAtSlabEdge measures the case in which every free empties a slab.
func BenchmarkAllocFreeAtSlabEdge(b *testing.B) {
	a := newAllocatorWithExtents(b, 0, 1024*mib)
	b.ReportAllocs()
	for b.Loop() {
		p, _ := a.Alloc(4096, 1)
		a.Free(p)
	}
}

func BenchmarkReclaim(b *testing.B) {
	a := newAllocatorWithExtents(b, 0, 1024*mib, 1024*mib)
	fillAllocator(a, 64<<10, 0)
	b.Run("all evictable", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			a.Reclaim(256<<10, allEvictable)
		}
	})

	b.Run("nothing evictable", func(b *testing.B) {
		for b.Loop() {
			a.Reclaim(256<<10, noneEvictable)
		}
	})
}

// BenchmarkFillOneTebibyte reports the slowest allocation while the tables grow.
func BenchmarkFillOneTebibyte(b *testing.B) {
	var slowest time.Duration
	for b.Loop() {
		a := newAllocatorWithExtents(b, 0, slices.Repeat([]uint64{1024 * mib}, 1024)...)
		for ok := true; ok; {
			start := time.Now()
			_, ok = a.Alloc(640<<10, 1)
			slowest = max(slowest, time.Since(start))
		}
	}
	b.ReportMetric(float64(slowest.Microseconds()), "slowest-µs")
}
