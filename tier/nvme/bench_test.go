package nvme

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// benchDir returns KVTIER_BENCH_DIR, or a temporary directory.
func benchDir(b *testing.B) string {
	if dir := os.Getenv("KVTIER_BENCH_DIR"); dir != "" {
		dir, err := os.MkdirTemp(dir, "nvme-bench")
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { os.RemoveAll(dir) })
		return dir
	}
	return b.TempDir()
}

// alignedBuffers returns n page buffers of the given size that are aligned for O_DIRECT.
func alignedBuffers(b testing.TB, n int, bytes uint32) [][]byte {
	slot := roundUp(int(bytes))
	buffers, err := unix.Mmap(-1, 0, n*slot, unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_POPULATE)
	if err != nil {
		b.Fatal(err)
	}

	b.Cleanup(func() { unix.Munmap(buffers) })
	pages := make([][]byte, n)
	for i := range pages {
		pages[i] = buffers[i*slot : i*slot+int(bytes) : (i+1)*slot]
	}
	return pages
}

// BenchmarkAgainstRaw compares the tier with a plain O_DIRECT file of the same size, at the same
// concurrency and including the final sync.
func BenchmarkAgainstRaw(b *testing.B) {
	for _, bytes := range []uint32{256 << 10, 2 << 20} {
		for _, writers := range []int{2, 4} {
			b.Run(fmt.Sprintf("bytes=%dKiB/writers=%d", bytes>>10, writers), func(b *testing.B) {
				s := newRawBench(b, bytes, writers)
				for b.Loop() {
					s.runRound(b)
				}
				s.report(b)
			})
		}
	}
}

// benchBytes is the amount of data that each stage of a round writes or reads.
const benchBytes = 512 << 20

// rawBench runs the same workload against a tier and against its baseline, a raw O_DIRECT file.
type rawBench struct {
	tr      *Tier
	raw     *diskFile
	bytes   uint32 // page size
	writers int
	pages   []storage.Page
	buffers [][]byte // fewer buffers than pages
	refs    []storage.Ref

	times map[string][]time.Duration // by stage, with one entry per round
}

func newRawBench(b *testing.B, bytes uint32, writers int) *rawBench {
	dir := benchDir(b)
	pageCount := benchBytes / int(bytes)
	disk := mustOpen(b, Config{
		Dir:              filepath.Join(dir, "tier"),
		BudgetBytes:      benchBytes + benchBytes/4,
		PreallocateBytes: benchBytes + benchBytes/4,
	})
	testutil.Eventually(b, "segments allocated",
		func() bool { return disk.Usage().AllocatedBytes >= benchBytes+benchBytes/8 })
	vol := &diskVolume{dir: dir, direct: true, bounceBuffers: &bouncePool{}}
	file, err := vol.Create("raw", benchBytes)
	if err != nil {
		b.Fatal(err)
	}

	b.Cleanup(func() { file.Close() })
	bench := &rawBench{
		tr:      disk,
		raw:     file.(*diskFile),
		bytes:   bytes,
		writers: writers,
		buffers: alignedBuffers(b, 64<<20/int(bytes), bytes),
		refs:    make([]storage.Ref, pageCount),
		times:   map[string][]time.Duration{},
	}

	for i, page := range bench.buffers {
		tiertest.FillPage(page, testNS, uint64(i))
	}

	for i := range pageCount {
		page := tiertest.PageDescriptor(testNS, uint64(i), bench.buffers[i%len(bench.buffers)])
		bench.pages = append(bench.pages, page)
	}

	// Write the raw file once as a warm-up, and discard that measurement.
	bench.rawWrite(b)
	clear(bench.times)
	return bench
}

// timeStage runs f and records its duration under the name of a stage.
func (s *rawBench) timeStage(stage string, f func()) {
	start := time.Now()
	f()
	s.times[stage] = append(s.times[stage], time.Since(start))
}

// runRound measures each stage once, and then empties the tier.
func (s *rawBench) runRound(b *testing.B) {
	s.rawWrite(b)
	s.tierWrite(b)
	s.rawRead(b)
	s.tierRead(b)
	s.tr.Free(s.refs...)
	testutil.Eventually(b, "slots freed", func() bool { return s.tr.Usage().DeadBytes == 0 })
}

// rawWrite writes every page to the raw file and syncs it.
func (s *rawBench) rawWrite(b *testing.B) {
	s.timeStage("raw-write", func() {
		var next atomic.Int64
		s.runParallel(s.writers, func(int) {
			for {
				i := int(next.Add(1) - 1)
				if i >= len(s.refs) {
					return
				}
				if err := s.raw.WriteAt([][]byte{s.buffers[i%len(s.buffers)]}, int64(i)*int64(s.bytes)); err != nil {
					b.Error(err)
				}
			}
		})

		if err := s.raw.Sync(); err != nil {
			b.Error(err)
		}
	})
}

// runParallel runs f on n goroutines and waits for them.
func (s *rawBench) runParallel(n int, f func(int)) {
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() { f(i) })
	}
	wg.Wait()
}

// tierWrite stores 8 MiB batches, like write-back.
func (s *rawBench) tierWrite(b *testing.B) {
	batch := 8 << 20 / int(s.bytes)
	s.timeStage("tier-write", func() {
		var next atomic.Int64
		s.runParallel(s.writers, func(int) {
			for {
				i := int(next.Add(int64(batch))) - batch
				if i >= len(s.refs) {
					return
				}

				src := make([][]byte, batch)
				for k := range src {
					src[k] = s.buffers[(i+k)%len(s.buffers)]
				}

				err := s.tr.Store(b.Context(), s.pages[i:i+batch], src, make([]uint32, batch), s.refs[i:i+batch])
				if err != nil {
					b.Error(err)
				}
			}
		})
	})
}

// rawRead reads every page of the raw file in random order.
func (s *rawBench) rawRead(b *testing.B) {
	order := rand.Perm(len(s.refs))
	s.timeStage("raw-read", func() {
		for k, i := range order {
			if err := s.raw.ReadAt([][]byte{s.buffers[k%len(s.buffers)]}, int64(i)*int64(s.bytes)); err != nil {
				b.Error(err)
			}
		}
	})
}

// tierRead loads every page of the tier in random order.
func (s *rawBench) tierRead(b *testing.B) {
	order := rand.Perm(len(s.refs))
	s.timeStage("tier-read", func() {
		for k, i := range order {
			// A context that cannot be cancelled makes the read run inline.
			if err := s.tr.Load(context.Background(), s.pages[i], s.refs[i], s.buffers[k%len(s.buffers)]); err != nil {
				b.Error(err)
			}
		}
	})

	// The reads overwrote the buffers. Restore them, so that the next round's checksums match.
	for i, page := range s.buffers {
		tiertest.FillPage(page, testNS, uint64(i))
	}
}

// report publishes the throughput of each stage and the tier's ratios to the baseline.
func (s *rawBench) report(b *testing.B) {
	rate := func(stage string) float64 {
		var sum time.Duration
		for _, d := range s.times[stage] {
			sum += d
		}
		return float64(benchBytes) * float64(len(s.times[stage])) / sum.Seconds() / 1e6
	}

	for _, stage := range []string{"raw-write", "tier-write", "raw-read", "tier-read"} {
		b.ReportMetric(rate(stage), stage+"-MB/s")
	}

	b.ReportMetric(rate("tier-write")/rate("raw-write"), "write-ratio")
	b.ReportMetric(rate("tier-read")/rate("raw-read"), "read-ratio")
	m := s.tr.Metrics()
	b.ReportMetric(float64(m.WrittenBytes+m.IndexBytes)/float64(m.StoredBytes), "write-amp")
	b.ReportMetric(float64(m.GroupCommitPages)/float64(m.GroupCommits), "pages/group")
	b.ReportMetric(0, "ns/op")
}

// BenchmarkRecover reads an index of 200,000 pages.
func BenchmarkRecover(b *testing.B) {
	const pages = 200_000
	cfg := Config{Dir: filepath.Join(benchDir(b), "tier"), BudgetBytes: 4 << 30, PreallocateBytes: 1}
	cfg.SegmentBytes = 1 << 30 // all records refer to the first segment
	tr := mustOpen(b, cfg)

	// Write only records, since no page is loaded.
	var records []record
	contents := make([]byte, paging.UnitBytes)
	for n := range uint64(pages) {
		page := tiertest.PageDescriptor(testNS, n, contents)
		ref := refOf(paging.Location{Extent: 1, Offset: n * paging.UnitBytes})
		records = append(records, newRecord(&page, 1 /* namespace */, ref))
		if len(records) == 4096 || n == pages-1 {
			if err := tr.index.commit(records, nil); err != nil {
				b.Fatal(err)
			}
			records = records[:0]
		}
	}

	if err := tr.Close(); err != nil {
		b.Fatal(err)
	}

	var spent time.Duration
	for b.Loop() {
		b.StopTimer()
		tr := mustOpenUnrecovered(b, cfg)
		b.StartTimer()
		start := time.Now()
		if err := tr.Recover(b.Context(), func(storage.Record) (uint32, bool) { return 1, true }, nil); err != nil {
			b.Fatal(err)
		}
		spent += time.Since(start)
		b.StopTimer()
		if got := tr.Usage().Pages; got != pages {
			b.Fatalf("recovered %d pages, want %d", got, pages)
		}
		tr.Close()
		b.StartTimer()
	}
	b.ReportMetric(float64(spent.Nanoseconds())/float64(b.N)/pages, "ns/record")
}
