package tier_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// primeStride makes the benchmarks visit prompts in an order that defeats the CPU caches.
const primeStride = 7919

// openFilledCache opens a Hierarchy whose RAM holds the given number of blocks, as prompts of 64
// blocks that are numbered from 0.
func openFilledCache(tb testing.TB, blocks int) *testCache {
	cache := openCache(tb, singlePartNamespace(4096), int64(blocks)*4096*9/8+1<<20, tier.Config{})
	for c := range blocks / 64 {
		out := cache.putPrefix(promptHashes(c, 64))
		if !allOutcomesAre(out, paging.OutcomeCommitted) {
			tb.Fatalf("chain %d: %v", c, out)
		}
	}
	return cache
}

// BenchmarkFetch64 measures a fetch of 64 blocks that all hit in RAM, in a small and a large cache.
func BenchmarkFetch64(b *testing.B) {
	for _, blocks := range []int{1 << 14, 1 << 17} {
		b.Run(fmt.Sprintf("of=%d", blocks), func(b *testing.B) {
			cache := openFilledCache(b, blocks)
			chains := blocks / 64
			reqs := make([]tier.FetchRequest, chains)
			for c := range reqs {
				reqs[c] = tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(c, 64)}
			}

			i := 0
			b.ReportAllocs()
			for b.Loop() {
				pinned, err := cache.Fetch(b.Context(), reqs[i*primeStride%chains])
				if err != nil || pinned.UsableBlocks != 64 {
					b.Fatal(err)
				}
				pinned.Release()
				i++
			}
		})
	}
}

// BenchmarkDeviceFetch64 is BenchmarkFetch64 for pages in HBM.
func BenchmarkDeviceFetch64(b *testing.B) {
	const blocks = 1 << 14
	device := openDevice(b, 2*blocks*4096+4<<20)
	cache := openCache(
		b,
		singlePartNamespace(4096),
		blocks*4096*9/8+1<<20,
		tier.Config{Devices: []storage.Device{device}},
	)
	reqs := make([]tier.FetchRequest, blocks/64)
	for c := range reqs {
		reqs[c] = tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(c, 64), Target: paging.TierHBM}
		cache.putPrefix(reqs[c].Hashes)
		cache.fetchToHBM(reqs[c].Hashes).Release()
	}

	i := 0
	b.ReportAllocs()
	for b.Loop() {
		pinned, err := cache.Fetch(b.Context(), reqs[i*primeStride%len(reqs)])
		if err != nil || pinned.UsableBlocks != 64 || pinned.Tiers[0] != paging.TierHBM {
			b.Fatal(err)
		}
		pinned.Release()
		i++
	}
}

// BenchmarkLookup64 measures a lookup of 64 blocks that all hit in RAM.
func BenchmarkLookup64(b *testing.B) {
	cache := openFilledCache(b, 1<<14)
	hashes := promptHashes(3, 64)
	b.ReportAllocs()
	for b.Loop() {
		p, err := cache.Lookup(tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
		if err != nil || p.UsableBlocks != 64 {
			b.Fatalf("Lookup = %+v, %v; want 64 usable blocks", p, err)
		}
	}
}

// A RAM hit makes a constant number of allocations and copies no page data.
func TestHitPathAllocations(t *testing.T) {
	if check.Race {
		t.Skip("the race detector changes allocation counts")
	}

	cache := openFilledCache(t, 1024)
	before := cache.Metrics()
	allocsPerFetch := func(n int) float64 {
		req := tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(1, n)}
		return testing.AllocsPerRun(200, func() {
			pinned, err := cache.Fetch(t.Context(), req)
			if err != nil || pinned.UsableBlocks != n {
				t.Fatal(err)
			}
			pinned.Release()
		})
	}

	if one, many := allocsPerFetch(1), allocsPerFetch(64); many > one || many > 8 {
		t.Errorf("got %v allocations for 64 blocks and %v for one, want a constant of at most 8", many, one)
	}

	after := cache.Metrics()
	if after.LoadedBytes != before.LoadedBytes || after.CommittedBytes != before.CommittedBytes {
		t.Errorf("RAM hits loaded or committed bytes; metrics: %+v", after)
	}
}

// indexOnlyDisk is a fake disk whose Recover reports the given number of random pages, which have no
// data. It lets benchmarks measure the index alone.
type indexOnlyDisk struct {
	tiertest.Faulty
	ns    *paging.Namespace
	pages int
}

func (d *indexOnlyDisk) Namespaces() []storage.StoredNamespace {
	return []storage.StoredNamespace{{Namespace: d.ns}}
}

func (d *indexOnlyDisk) Recover(
	ctx context.Context,
	keep func(storage.Record) (uint32, bool),
	_ func(done, total int64),
) error {
	id := d.ns.ID()
	rng := rand.New(rand.NewPCG(1, 1))
	for i := range d.pages {
		r := storage.Record{Ref: storage.Ref(i + 1)}
		r.ID.Namespace = id
		for j := range 4 {
			binary.LittleEndian.PutUint64(r.ID.Hash[8*j:], rng.Uint64())
		}
		r.Bytes = uint32(d.ns.Layout.Parts[0].PageBytes)
		r.Meta = rng.Uint64() >> 8
		if _, ok := keep(r); !ok {
			return paging.ErrInvalid
		}
	}
	return nil
}

// BenchmarkIndex measures the memory and recovery time per page on disk.
func BenchmarkIndex(b *testing.B) {
	const pages = 1 << 20
	for b.Loop() {
		var before, after runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&before)
		d := &indexOnlyDisk{ns: singlePartNamespace(256 << 10), pages: pages}
		d.Durable = tiertest.NewMap(1 << 50)
		start := time.Now()
		cache := openCache(b, d.ns, mib, tier.Config{}, d)
		b.ReportMetric(float64(time.Since(start).Nanoseconds())/pages, "ns/page")
		runtime.GC()
		runtime.ReadMemStats(&after)
		b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/pages, "B/page")
		cache.Close(b.Context())
	}
}

// BenchmarkDisk stores and loads pages through a real disk.
func BenchmarkDisk(b *testing.B) {
	const pageBytes, blocks = 256 << 10, 2048
	d, err := nvme.Open(b.Context(), nvme.Config{Dir: b.TempDir(), BudgetBytes: 1 << 30})
	if err != nil {
		b.Fatal(err)
	}

	b.Cleanup(func() { d.Close() })
	cache := openCache(b, singlePartNamespace(pageBytes), 128*mib, tier.Config{}, d)
	page := make([]byte, pageBytes)
	prompt := 0 // the next prompt to write
	b.Run("write", func(b *testing.B) {
		b.SetBytes(pageBytes * blocks)
		for b.Loop() {
			for i := 0; i < blocks; i += 64 {
				hashes := promptHashesFrom(prompt, i, 64)
				reservation, _, _, err := cache.Reserve(b.Context(), tier.ReserveRequest{
					Namespace:  cache.nsID,
					Hashes:     hashes,
					FirstBlock: i,
					Deadline:   time.Now().Add(time.Minute),
				})
				if err != nil || reservation == nil {
					b.Fatal(err)
				}

				rows := make([]tier.CommitRow, 64)
				for j := range rows {
					rows[j] = tier.CommitRow{Row: j, Src: [][]byte{page}}
				}

				out, err := reservation.Commit(b.Context(), rows, tier.CommitOptions{})
				if err != nil || !allOutcomesAre(out, paging.OutcomeCommitted) {
					b.Fatal(out, err)
				}
				reservation.Abort()
			}
			prompt++
		}
	})

	b.Run("read", func(b *testing.B) {
		b.SetBytes(pageBytes * 64)
		i := 0
		for b.Loop() {
			pinned, err := cache.Fetch(b.Context(),
				tier.FetchRequest{
					Namespace:  cache.nsID,
					Hashes:     promptHashesFrom(prompt-1, i*64%blocks, 64),
					FirstBlock: i * 64 % blocks,
				})
			if err != nil || pinned.UsableBlocks != 64 {
				b.Fatal(err, pinned.UsableBlocks)
			}
			pinned.Release()
			i++
		}
	})
}
