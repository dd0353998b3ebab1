package nvme

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// Idle segments beyond the preallocation target are deleted.
func TestIdleSegmentsAreDeleted(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	cfg.maintenanceInterval = 5 * time.Millisecond
	cfg.idleTimeout = 20 * time.Millisecond
	tr := mustOpen(t, cfg)
	refs := fillTier(t, tr, 0, 65_536)
	segmentFileBytes := func() int64 {
		var n int64
		entries, err := os.ReadDir(filepath.Join(cfg.Dir, segmentDir))
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			if info, err := e.Info(); err == nil {
				n += info.Size()
			}
		}
		return n
	}

	if u := tr.Usage(); u.AllocatedBytes != testBudgetBytes || segmentFileBytes() > testBudgetBytes {
		t.Errorf("a full tier holds %d bytes, %d in files, want the budget of %d",
			u.AllocatedBytes, segmentFileBytes(), testBudgetBytes)
	}

	tr.Free(refs...)
	testutil.Eventually(t, "idle segments are deleted",
		func() bool {
			return tr.Usage().AllocatedBytes == cfg.PreallocateBytes && segmentFileBytes() == cfg.PreallocateBytes
		})
	if m := tr.Metrics(); m.SegmentsAdded-m.SegmentsRemoved != 1 {
		t.Errorf("%d segments added and %d removed, want exactly one left", m.SegmentsAdded, m.SegmentsRemoved)
	}

	if refill := fillTier(t, tr, 1000, 65_536); len(refill) != len(refs) {
		t.Errorf("%d pages fit after the refill, want %d as before", len(refill), len(refs))
	}
}

// Space freed by one page size is usable by another.
func TestFreedSpaceIsReusedByOtherPageSizes(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	for round, bytes := range []uint32{4096, 65_536, 20_000, testSegmentBytes, 4096} {
		refs := fillTier(t, tr, uint64(round)<<32, bytes)
		u := tr.Usage()
		want := int64(testBudgetBytes/testSegmentBytes) * (testSegmentBytes / int64(roundUp(int(bytes))))
		if int64(len(refs)) != want || u.Pages != want {
			t.Errorf("%d pages of %d bytes fit, %d counted, want %d", len(refs), bytes, u.Pages, want)
		}
		tr.Free(refs...)
	}
}

// Small segments are replaced when a page needs a larger one.
func TestPagesLongerThanSegments(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	smallRefs := fillTier(t, tr, 0, 4096)
	const largePageBytes = 3*testSegmentBytes + 100
	if _, _, err := store(t.Context(), tr, 1<<40, largePageBytes); !errors.Is(err, paging.ErrNoSpace) {
		t.Fatalf("store of %d bytes in a full tier: %v, want %v", largePageBytes, err, paging.ErrNoSpace)
	}
	if _, ok := tr.Reclaim(largePageBytes, func(uint32) bool { return false }); ok {
		t.Error("reclaimed although nothing is evictable")
	}

	// Freeing the pages that Reclaim selects must make room. Each page's owner is its index in
	// smallRefs.
	owners, ok := tr.Reclaim(largePageBytes, func(uint32) bool { return true })
	if !ok {
		t.Fatal("Reclaim failed although every page is evictable")
	}
	if limit := 5 * testSegmentBytes / 4096; len(owners) > limit {
		t.Errorf("Reclaim selected %d pages, want at most %d", len(owners), limit)
	}

	for _, o := range owners {
		tr.Free(smallRefs[o])
	}

	p, r := mustStore(t, tr, 1<<40, largePageBytes)
	mustLoad(t, tr, 1<<40, p, r)
	if u := tr.Usage(); u.AllocatedBytes > u.BudgetBytes {
		t.Errorf("%d bytes allocated, budget %d", u.AllocatedBytes, u.BudgetBytes)
	}
}

// A page larger than the budget fails immediately, even with empty segments.
func TestPageLongerThanBudget(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	testutil.Eventually(t, "the segments are preallocated",
		func() bool { return tr.Usage().AllocatedBytes == 2*testSegmentBytes })
	if _, _, err := store(t.Context(), tr, 1, testBudgetBytes+1); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("store of more than the budget: %v, want %v", err, paging.ErrNoSpace)
	}
}

// Registering a namespace sizes new segments for its largest page.
func TestNamespaceRaisesSegmentSize(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	ns := tiertest.Namespace(2)
	ns.Layout.Parts[0].PageBytes = 2 * testSegmentBytes
	if err := tr.PutNamespace(ns, 0); err != nil {
		t.Fatal(err)
	}
	mustStore(t, tr, 1, 2*testSegmentBytes)
}

// A segment number is not reused while records may refer to it.
func TestSegmentNumbersAreNotReused(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	cfg := memConfig(mem, nil)
	tr := mustOpen(t, cfg)
	refs := fillTier(t, tr, 0, 65_536)
	last := locationOf(slices.Max(refs)).Extent
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	for id := paging.ExtentID(1); id <= last; id++ {
		if err := mem.Remove(filepath.Join("tier", segmentName(id))); err != nil {
			t.Fatal(err)
		}
	}

	reopened, found := reopen(t, cfg)
	if len(found) != 0 {
		t.Errorf("recovered %d pages after all segments were deleted, want 0", len(found))
	}
	if _, r := mustStore(t, reopened, 1, 4096); locationOf(r).Extent <= last {
		t.Errorf("segment %d was used again", locationOf(r).Extent)
	}
}

// Only unaligned memory uses a bounce buffer. Both paths handle partial units.
func TestAlignment(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	disk := mustOpen(t, cfg)
	if reason := disk.Usage().Reason; reason != "" {
		t.Skipf("no direct I/O here: %s", reason)
	}

	// Store and load pages of several sizes, at aligned and unaligned memory offsets.
	mem := alignedBuffers(t, 2, 64<<10)
	for sizeIndex, bytes := range []int{1, 4095, 4096, 5000, 64 << 10, 64<<10 - 1} {
		for _, offset := range []int{0, 1, 513} {
			src := mem[0][:cap(mem[0])]
			dst := mem[1][:cap(mem[1])]
			src = src[min(offset, len(src)-bytes):][:bytes]
			dst = dst[min(offset, len(dst)-bytes):][:bytes]
			number := uint64(sizeIndex*1000 + offset)
			tiertest.FillPage(src, testNS, number)
			page := tiertest.PageDescriptor(testNS, number, src)
			refs := make([]storage.Ref, 1)
			if err := disk.Store(t.Context(), []storage.Page{page}, [][]byte{src}, []uint32{1}, refs); err != nil {
				t.Fatal(err)
			}

			// Fill the destination buffer with a marker to detect writes beyond the page.
			guard := mem[1][:cap(mem[1])]
			for i := range guard {
				guard[i] = 0xEE
			}

			if err := disk.Load(t.Context(), page, refs[0], dst); err != nil {
				t.Fatal(err)
			}
			if got := tiertest.PageDescriptor(testNS, number, dst); got != page {
				t.Errorf("%d bytes at %d: wrong bytes", bytes, offset)
			}

			// Restore the marker over the page, so that any other value is outside it.
			for i := range dst {
				dst[i] = 0xEE
			}
			for i, c := range guard {
				if c != 0xEE {
					t.Fatalf("%d bytes at %d: byte %d beyond the page was written", bytes, offset, i)
				}
			}
		}
	}

	m := disk.Metrics()
	if m.UnalignedReads == 0 || m.UnalignedWrites == 0 {
		t.Errorf("got %d unaligned reads and %d unaligned writes, want some of each",
			m.UnalignedReads, m.UnalignedWrites)
	}

	// Aligned buffers must not add to the unaligned counters.
	before := m
	for number := range uint64(20) {
		tiertest.FillPage(mem[0], testNS, number)
		page := tiertest.PageDescriptor(testNS, number, mem[0])
		refs := make([]storage.Ref, 1)
		if err := disk.Store(t.Context(), []storage.Page{page}, [][]byte{mem[0]}, []uint32{1}, refs); err != nil {
			t.Fatal(err)
		}
		if err := disk.Load(t.Context(), page, refs[0], mem[1]); err != nil {
			t.Fatal(err)
		}
	}

	if m := disk.Metrics(); m.UnalignedReads != before.UnalignedReads || m.UnalignedWrites != before.UnalignedWrites {
		t.Error("aligned memory used a bounce buffer")
	}
}

// Adjacent pages are coalesced into one write.
func TestAdjacentWritesAreCoalesced(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	pages := make([]storage.Page, 32)
	src := make([][]byte, 32)
	refs := make([]storage.Ref, 32)
	for i := range pages {
		pages[i], src[i] = tiertest.Page(testNS, uint64(i), 4000)
	}

	if err := tr.Store(t.Context(), pages, src, make([]uint32, 32), refs); err != nil {
		t.Fatal(err)
	}
	m := tr.Metrics()
	oneWrite := m.Writes == 1 && m.GroupCommits == 1 && m.GroupCommitPages == 32
	if !oneWrite || m.WrittenBytes != 32*4096 || m.StoredBytes != 32*4000 {
		t.Errorf("%d writes of %d bytes, %d groups of %d pages, want one of each",
			m.Writes, m.WrittenBytes, m.GroupCommits, m.GroupCommitPages)
	}

	for i, p := range pages {
		mustLoad(t, tr, uint64(i), p, refs[i])
	}
}

// Writes are limited by count and bytes, and to a quarter of that while reads are pending.
func TestPacer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPacer(DefaultWriteDepth, 0)

		// startWrites begins n writes of the given size and returns how many the pacer admits.
		startWrites := func(n int, bytes int64) int {
			var mu sync.Mutex
			begun := 0
			for range n {
				go func() {
					if p.beginWrite(bytes) {
						mu.Lock()
						begun++
						mu.Unlock()
					}
				}()
			}

			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			return begun
		}

		if got := startWrites(40, 4096); got != DefaultWriteDepth {
			t.Errorf("%d small writes at once, want %d", got, DefaultWriteDepth)
		}

		// While a read is pending, only a quarter of the finished writes are replaced.
		p.beginRead()
		for range DefaultWriteDepth {
			p.endWrite(4096)
		}

		synctest.Wait()
		if p.writes != 4 {
			t.Errorf("%d concurrent writes during a read, want 4", p.writes)
		}

		// A hung read does not throttle writes.
		p.setHung(1)
		synctest.Wait()
		if p.writes != DefaultWriteDepth {
			t.Errorf("%d concurrent writes during a hung read, want %d", p.writes, DefaultWriteDepth)
		}
		p.close()
		synctest.Wait()
	})

	// Eight writes of 2 MiB reach the byte limit before the depth limit.
	p := newPacer(DefaultWriteDepth, 0)
	for range 8 {
		p.beginWrite(2 << 20)
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	if p.canWriteLocked(2 << 20) {
		t.Error("a ninth write of 2 MiB was admitted, want it to wait")
	}
}

// Writes respect the configured rate.
func TestWriteCap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPacer(DefaultWriteDepth, 1<<20)
		start := time.Now()
		for range 30 {
			p.beginWrite(1 << 18)
			p.endWrite(1 << 18)
		}
		if d := time.Since(start); d < 7*time.Second || d > 8*time.Second {
			t.Errorf("7.5 MiB at 1 MiB/s took %v, want 7 to 8 s", d)
		}
	})
}

// A rate-limited write does not delay Close.
func TestCloseInterruptsRateLimitedWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPacer(DefaultWriteDepth, 1)
		if !p.beginWrite(1 << 20) {
			t.Fatal("the first write was refused")
		}

		p.endWrite(1 << 20)
		start := time.Now()
		admitted := make(chan bool)
		go func() { admitted <- p.beginWrite(1) }() // due in 12 days
		synctest.Wait()
		p.close()
		if <-admitted {
			t.Error("the write that waited began after close")
		}

		if d := time.Since(start); d != 0 {
			t.Errorf("close took %v, want no delay", d)
		}
		if p.writes != 0 || p.bytes != 0 {
			t.Errorf("%d writes of %d bytes count as running", p.writes, p.bytes)
		}
	})
}

// failedRenameVolume performs each rename but reports EIO, as if the directory sync had failed.
type failedRenameVolume struct{ *memVolume }

func (v *failedRenameVolume) Rename(oldname, newname string) error {
	return errors.Join(v.memVolume.Rename(oldname, newname), unix.EIO)
}

// A segment whose rename fails is deleted, so that it uses no unaccounted space.
func TestSegmentIsDeletedIfRenameFails(t *testing.T) {
	t.Parallel()
	cfg := memConfig(vfs.NewMem(), nil)
	cfg.growRetryDelay = time.Hour
	v := &failedRenameVolume{cfg.volume.(*memVolume)}
	cfg.volume = v
	tr := mustOpen(t, cfg)
	testutil.Eventually(t, "a segment failed", func() bool { return tr.Metrics().GrowErrors > 0 })
	if left, err := v.List(segmentDir); len(left) != 0 || err != nil || tr.Usage().AllocatedBytes != 0 {
		t.Errorf("got files %v, error %v and %d bytes allocated; want none", left, err, tr.Usage().AllocatedBytes)
	}
}
