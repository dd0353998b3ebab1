package nvme

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests inject hung and failing I/O and full disks. A tier that cannot write enters bypass:
// it rejects writes but serves reads, until a probe (a small test write) succeeds.

// awaitState waits until the tier is in the state want.
func awaitState(t *testing.T, tr *Tier, want storage.State) {
	t.Helper()
	testutil.Eventually(t, "state "+want.String(), func() bool { return tr.Usage().State == want })
}

// awaitBypass waits until the tier is bypassed with a reason that contains reason. It then checks
// that stores are rejected and that page, stored earlier at r, is still readable.
func awaitBypass(t *testing.T, tr *Tier, page storage.Page, r storage.Ref, reason string) {
	t.Helper()
	awaitState(t, tr, storage.Bypass)
	if u := tr.Usage(); !strings.Contains(u.Reason, reason) {
		t.Errorf("bypass for the reason %q, want one about %q", u.Reason, reason)
	}
	if _, _, err := store(t.Context(), tr, 1<<40, 4096); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("store in bypass: got %v, want %v", err, paging.ErrUnavailable)
	}
	mustLoad(t, tr, pageNumber(page), page, r)
}

// A hung read ends at the caller's deadline, does not block other I/O, and keeps its slot until it
// completes.
func TestHungRead(t *testing.T) { synctest.Test(t, testHungRead) }

func testHungRead(t *testing.T) {
	f := &faults{}
	cfg := memConfig(vfs.NewMem(), f)
	cfg.HangTimeout = 2 * time.Second
	tr := mustOpen(t, cfg)
	hung, hungRef := mustStore(t, tr, 1, 70_000)
	healthy, healthyRef := mustStore(t, tr, 2, testSegmentBytes) // in another segment

	// Block all reads of the first page's segment until release is closed.
	release := make(chan struct{})
	begun := make(chan struct{})
	markBegun := sync.OnceFunc(func() { close(begun) })
	name := segmentName(locationOf(hungRef).Extent)
	f.set(func(f *faults) {
		f.beforeRead = func(file string) error {
			if file == name {
				markBegun()
				<-release
			}
			return nil
		}
	})

	// Cancel the load once its read has started.
	dst := make([]byte, hung.Bytes)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		<-begun
		cancel()
	}()

	err := tr.Load(ctx, hung, hungRef, dst)
	if !errors.Is(err, paging.ErrExpired) {
		t.Fatalf("load of a page that hangs: got %v, want %v", err, paging.ErrExpired)
	}

	ioDone := paging.PendingIO(err)
	if ioDone == nil {
		t.Fatal("the read is still running, but PendingIO is nil")
	}

	// Other reads and writes keep working.
	mustLoad(t, tr, 2, healthy, healthyRef)
	testutil.Eventually(t, "the hang is noticed", func() bool { return tr.Metrics().HungReads == 1 })
	mustStore(t, tr, 3, 4096) // a hung read must not throttle writes

	// A freed page keeps its slot while it is being read.
	tr.Free(hungRef)
	for n := range uint64(20) {
		_, r := mustStore(t, tr, 100+n, 70_000)
		if r == hungRef {
			t.Fatal("the slot was reused while a read was still running")
		}
	}

	if u := tr.Usage(); u.DeadBytes != 70_000 {
		t.Errorf("%d dead bytes, want 70000", u.DeadBytes)
	}

	select {
	case <-ioDone:
		t.Error("PendingIO completed while the read was running")
	default:
	}

	// Once the read completes, the slot is freed.
	close(release)
	<-ioDone
	testutil.Eventually(t, "the slot is free", func() bool { return tr.Usage().DeadBytes == 0 })
	testutil.Eventually(t, "the hang is over", func() bool { return tr.Metrics().HungReads == 0 })
}

// When every reader hangs, loads fail fast instead of queueing.
func TestAllReadersHang(t *testing.T) { synctest.Test(t, testAllReadersHang) }

func testAllReadersHang(t *testing.T) {
	injected := &faults{}
	cfg := memConfig(vfs.NewMem(), injected)
	cfg.HangTimeout = 2 * time.Second
	disk := mustOpen(t, cfg)
	page, ref := mustStore(t, disk, 1, 4096)
	release := make(chan struct{})
	injected.set(func(f *faults) { f.beforeRead = func(string) error { <-release; return nil } })
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for range cfg.ReadDepth {
		wg.Go(func() { load(ctx, disk, page, ref) })
	}

	testutil.Eventually(t, "the hang is noticed",
		func() bool { return disk.Metrics().HungReads == int64(cfg.ReadDepth) })
	testutil.Eventually(t, "loads are refused", func() bool {
		return errors.Is(disk.Load(t.Context(), page, ref, make([]byte, 4096)), paging.ErrUnavailable)
	})

	cancel()
	close(release)
	wg.Wait()
	testutil.Eventually(t, "loads succeed again", func() bool {
		_, err := load(t.Context(), disk, page, ref)
		return err == nil
	})
}

// A hung write ends at the caller's deadline and puts the tier in bypass until it completes.
func TestHungWrite(t *testing.T) { synctest.Test(t, testHungWrite) }

func testHungWrite(t *testing.T) {
	injected := &faults{}
	cfg := memConfig(vfs.NewMem(), injected)
	cfg.HangTimeout = 2 * time.Second
	disk := mustOpen(t, cfg)
	page, ref := mustStore(t, disk, 1, 4096)

	// Block segment writes until unblock is called.
	release := make(chan struct{})
	begun := make(chan struct{})
	unblock := sync.OnceFunc(func() { close(release) })
	markBegun := sync.OnceFunc(func() { close(begun) })
	t.Cleanup(unblock) // runs before the tier's Close
	var hang atomic.Bool
	hang.Store(true)
	injected.set(func(f *faults) {
		f.beforeWrite = func(name string, _ int64) error {
			if hang.Load() && strings.HasSuffix(name, segSuffix) {
				markBegun()
				<-release
			}
			return nil
		}
	})

	// Cancel a Store once its write has started.
	hungPage, content := tiertest.Page(testNS, 2, 4096)
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		<-begun
		cancel()
	}()

	refs := make([]storage.Ref, 1)
	err := disk.Store(ctx, []storage.Page{hungPage}, [][]byte{content}, []uint32{1}, refs)
	if !errors.Is(err, paging.ErrExpired) || refs[0] != 0 {
		t.Fatalf("store that hangs: ref %d, %v, want %v", refs[0], err, paging.ErrExpired)
	}

	ioDone := paging.PendingIO(err)
	if ioDone == nil {
		t.Fatal("the write is still running, but PendingIO is nil")
	}

	// The tier is bypassed until the write completes. The abandoned page must not be kept.
	awaitBypass(t, disk, page, ref, "write has been hung")
	hang.Store(false)
	unblock()
	<-ioDone
	awaitState(t, disk, storage.Ready)
	mustStore(t, disk, 3, 4096)
	if u := disk.Usage(); u.Pages != 2 || u.InFlightBytes != 0 {
		t.Errorf("usage %+v, want 2 pages and none in flight", u)
	}
}

// A single write error fails one page. Several in a row, a full disk or a failed sync put the tier
// in bypass until a probe succeeds.
func TestWriteErrors(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]struct {
		err    error
		sync   bool // fail syncs instead of writes
		stores int  // failed stores needed to cause the bypass
		want   error
	}{
		"input/output error": {err: unix.EIO, stores: maxWriteFailures, want: paging.ErrIO},
		"disk full":          {err: unix.ENOSPC, stores: 1, want: paging.ErrIO},
		"failed sync":        {err: unix.EIO, sync: true, stores: 1, want: paging.ErrIO},
	} {
		t.Run(name, func(t *testing.T) {
			injected := &faults{}
			disk := mustOpen(t, memConfig(vfs.NewMem(), injected))
			storedPage, storedRef := mustStore(t, disk, 1, 20_000)
			inject := func(err error) {
				injected.set(func(f *faults) {
					f.beforeWrite = func(string, int64) error { return err }
					f.beforeSync = func(string) error { return err }
					if fault.sync {
						f.beforeWrite = nil
					} else {
						f.beforeSync = nil
					}
				})
			}

			// Each store fails, but only the last may cause the bypass.
			inject(fault.err)
			for attempt := range uint64(fault.stores) {
				_, ref, err := store(t.Context(), disk, 10+attempt, 20_000)
				if ref != 0 || (!errors.Is(err, fault.want) && !errors.Is(err, paging.ErrUnavailable)) {
					t.Errorf("store %d: ref %d, %v, want %v", attempt, ref, err, fault.want)
				}
				if state := disk.Usage().State; state == storage.Bypass && attempt+1 < uint64(fault.stores) {
					t.Errorf("bypass after %d errors, want %d", attempt+1, fault.stores)
				}
			}

			// Once the fault is removed, the tier recovers without any of the failed pages.
			awaitBypass(t, disk, storedPage, storedRef, fault.err.Error())
			inject(nil)
			awaitState(t, disk, storage.Ready)
			mustStore(t, disk, 50, 20_000)
			if u := disk.Usage(); u.Pages != 2 || u.PageBytes != 40_000 || u.InFlightBytes != 0 {
				t.Errorf("usage %+v, want 2 pages of 40000 bytes", u)
			}
		})
	}
}

// After a partly failed batch, a restart finds exactly the acknowledged pages.
func TestBatchWithAnError(t *testing.T) {
	t.Parallel()
	f := &faults{}
	mem := vfs.NewMem()
	tr := mustOpen(t, memConfig(mem, f))

	// Fail the third segment write.
	var writes atomic.Int64
	f.set(func(f *faults) {
		f.beforeWrite = func(name string, _ int64) error {
			if strings.HasSuffix(name, segSuffix) && writes.Add(1) == 3 {
				return unix.ENOSPC
			}
			return nil
		}
	})

	sizes := []uint32{200_000, 150_000, 170_000, 190_000} // one write per page
	pages := make([]storage.Page, 4)
	src := make([][]byte, 4)
	refs := make([]storage.Ref, 4)
	for i := range pages {
		pages[i], src[i] = tiertest.Page(testNS, uint64(i), sizes[i])
	}

	err := tr.Store(t.Context(), pages, src, make([]uint32, 4), refs)
	if err == nil {
		t.Fatal("Store succeeded although a write failed with ENOSPC")
	}
	if c := paging.PendingIO(err); c != nil {
		<-c
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	_, found := reopen(t, memConfig(mem, nil))
	for i, p := range pages {
		if found[p] != refs[i] {
			t.Errorf("page %d: Store returned ref %d, recovery found %d", i, refs[i], found[p])
		}
	}

	if len(found) == 4 {
		t.Error("all pages were stored despite the write error")
	}
}

// Close must not hang on a full disk.
func TestCloseOnFullDisk(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	mem := vfs.NewMem()
	index := &faultyIndex{}
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	tr := mustOpen(t, cfg)
	mustStore(t, tr, 1, 4096)
	index.set(unix.ENOSPC)
	store(t.Context(), tr, 2, 4096)
	awaitState(t, tr, storage.Bypass)
	if err := tr.Close(); !errors.Is(err, paging.ErrIO) {
		t.Errorf("close: %v, want %v", err, paging.ErrIO)
	}
}

// If the file system is smaller than the budget, the tier stays ready and grows once space appears.
func TestNoRoomToGrow(t *testing.T) {
	t.Parallel()
	f := &faults{}
	var free atomic.Int64
	free.Store(4 * testSegmentBytes)
	f.freeBytes = free.Load
	cfg := memConfig(vfs.NewMem(), f)
	cfg.growRetryDelay = time.Millisecond
	tr := mustOpen(t, cfg)
	testutil.Eventually(t, "the segments are preallocated", func() bool { return tr.Metrics().SegmentsAdded == 2 })

	// Without free space, only the two preallocated segments can be filled.
	free.Store(0)
	n := len(fillTier(t, tr, 0, 65_536))
	if n != 2*testSegmentBytes/65_536 {
		t.Errorf("%d pages before the disk was full, want %d", n, 2*testSegmentBytes/65_536)
	}

	u := tr.Usage()
	if u.State != storage.Ready || !strings.Contains(u.Reason, "cannot grow") {
		t.Errorf("state %v, reason %q, want ready with a reason", u.State, u.Reason)
	}

	free.Store(1 << 40)
	hasGrown := func() bool { return tr.Usage().AllocatedBytes > 2*testSegmentBytes }
	testutil.Eventually(t, "the tier grows again", hasGrown)
	mustStore(t, tr, 1000, 65_536)
}

// Open fails on a full disk instead of waiting.
func TestOpenOnFullDisk(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	mem := vfs.NewCrashableMem()
	index := &faultyIndex{}
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	p, _ := mustStore(t, mustOpen(t, cfg), 1, 4096)
	mem = mem.CrashClone(vfs.CrashCloneCfg{})
	cfg = memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	index.set(unix.ENOSPC)
	if _, err := Open(t.Context(), cfg); !errors.Is(err, paging.ErrNoSpace) && !errors.Is(err, paging.ErrIO) {
		t.Errorf("open on a full disk: %v, want %v", err, paging.ErrNoSpace)
	}

	index.set(nil)
	again, found := reopen(t, cfg)
	mustLoad(t, again, 1, p, found[p])
}

// On a real, small file system, the tier uses the available space and grows when more appears.
func TestSmallFileSystem(t *testing.T) {
	mnt := t.TempDir()
	if err := unix.Mount("kvtier-test", mnt, "tmpfs", 0, "size=24m"); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}

	t.Cleanup(func() { unix.Unmount(mnt, unix.MNT_DETACH) })

	// A ballast file takes half of the file system. Deleting it makes space appear.
	ballast := filepath.Join(mnt, "ballast")
	writeFile(t, ballast, strings.Repeat("x", 12<<20))
	cfg := Config{
		Dir:          filepath.Join(mnt, "tier"),
		BudgetBytes:  64 << 20,
		SegmentBytes: 1 << 20,
		testingKnobs: testingKnobs{
			headroomBytes:       4 << 20,
			growRetryDelay:      time.Millisecond,
			maintenanceInterval: 5 * time.Millisecond,
		},
	}

	tr := mustOpen(t, cfg)
	t.Cleanup(func() { tr.Close() })
	firstRefs := fillTier(t, tr, 0, 65_536)
	if len(firstRefs) == 0 {
		t.Fatal("no page was stored on the half-empty file system")
	}

	// The tier retries growth in the background, so the reason is not present at every moment.
	var paused storage.Usage
	testutil.Eventually(t, "growth pauses", func() bool {
		paused = tr.Usage()
		return strings.Contains(paused.Reason, "cannot grow")
	})
	if paused.State != storage.Ready || paused.AllocatedBytes > 12<<20 {
		t.Errorf("usage = %+v, want ready with at most 12 MiB allocated", paused)
	}

	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the tier grows", func() bool { return tr.Usage().AllocatedBytes > paused.AllocatedBytes })
	if more := fillTier(t, tr, 1000, 65_536); len(more) == 0 {
		t.Error("no space after the ballast file was removed")
	}

	// Fill the disk completely. Once the index has used its preallocated space, the tier is
	// bypassed.
	writeFile(t, ballast, "")
	fillFile(t, ballast)
	tr.Free(firstRefs...)
	last := storage.Page{}
	lastRef := storage.Ref(0)
	for n := uint64(1 << 20); tr.Usage().State == storage.Ready; n += 256 {
		p, refs := storeBatch(t, tr, n, 256, 4096)
		if refs[0] == 0 {
			break
		}
		tr.Free(lastRef)
		last = p[0]
		lastRef = refs[0]
		tr.Free(refs[1:]...)
	}

	awaitBypass(t, tr, last, lastRef, "disk full")
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	awaitState(t, tr, storage.Ready)
	mustStore(t, tr, 1<<30, 4096)
}

// storeBatch stores pages first to first+n-1; refs are 0 where that failed.
func storeBatch(t *testing.T, tr *Tier, first uint64, n int, bytes uint32) ([]storage.Page, []storage.Ref) {
	t.Helper()
	pages := make([]storage.Page, n)
	src := make([][]byte, n)
	refs := make([]storage.Ref, n)
	for i := range pages {
		pages[i], src[i] = tiertest.Page(testNS, first+uint64(i), bytes)
	}

	err := tr.Store(t.Context(), pages, src, make([]uint32, n), refs)
	if err != nil && !errors.Is(err, paging.ErrUnavailable) {
		t.Fatal(err)
	}
	if c := paging.PendingIO(err); c != nil {
		<-c
	}
	return pages, refs
}

// fillFile appends until the file system is full.
func fillFile(t *testing.T, name string) {
	t.Helper()
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	for b := make([]byte, 1<<20); len(b) > 0; {
		if _, err := f.Write(b); err != nil {
			b = b[:len(b)/2]
		}
	}
}

// A failed sync invalidates all earlier writes, even if a later sync succeeds.
func TestWrittenBeforeAFailedSync(t *testing.T) {
	t.Parallel()
	f := &faults{}
	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	_, ref := mustStore(t, tr, 1, 4096)
	name := segmentName(locationOf(ref).Extent)
	syncing := make(chan struct{})
	failSync := make(chan struct{})

	// The segment's first sync blocks until failSync is closed, and then returns EIO.
	var syncs atomic.Int32
	f.set(func(f *faults) {
		f.beforeSync = func(file string) error {
			if file != name || syncs.Add(1) > 1 {
				return nil
			}
			close(syncing)
			<-failSync
			return unix.EIO
		}
	})

	var calls sync.WaitGroup
	startStore := func(n uint64) { calls.Go(func() { _, _, _ = store(t.Context(), tr, n, 4096) }) }

	// Page 3 is written while the sync for page 2 is in progress.
	startStore(2)
	<-syncing
	startStore(3)
	testutil.Eventually(t, "page 3 is written", func() bool { return tr.Metrics().Uncommitted == 1 })

	// Remove page 3 from the commit queue, so that the test can sync it after the failure.
	tr.queue.mu.Lock()
	written := tr.queue.runs
	tr.queue.runs = nil
	tr.queue.mu.Unlock()

	close(failSync)
	calls.Wait()
	if live := tr.syncSegments(written); len(written) != 1 || len(live) != 0 {
		t.Errorf("%d of %d runs written before a failed sync count as durable, want 0 of 1", len(live), len(written))
	}

	awaitState(t, tr, storage.Ready)
	mustStore(t, tr, 4, 4096)
	if u := tr.Usage(); u.Pages != 2 || u.InFlightBytes != 0 {
		t.Errorf("usage %+v, want 2 pages and none in flight", u)
	}
}

// An unwritable slot fails one page and is taken out of service. If the whole disk then turns out
// to be failing, the slot is returned to service.
func TestUnwritableSlot(t *testing.T) {
	t.Parallel()
	f := &faults{}
	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	_, first := mustStore(t, tr, 1, 20_000)
	badSlot := locationOf(first)
	failWritesIf := func(shouldFail func(name string, offset int64) bool) {
		f.set(func(f *faults) {
			f.beforeWrite = func(name string, offset int64) error {
				if shouldFail(name, offset) {
					return unix.EIO
				}
				return nil
			}
		})
	}

	failWritesIf(func(name string, offset int64) bool {
		return name == segmentName(badSlot.Extent) && offset == int64(badSlot.Offset)
	})

	// Only the store that gets the bad slot fails, and that slot is retired.
	tr.Free(first)
	testutil.Eventually(t, "the slot is free", func() bool { return tr.Usage().UsedBytes == 0 })
	failed := 0
	for n := range uint64(20) {
		if _, _, err := store(t.Context(), tr, 10+n, 20_000); err != nil {
			failed++
		}
	}

	if m := tr.Metrics(); failed != 1 || m.Bypasses != 0 {
		t.Errorf("%d pages failed and %d bypasses, want 1 and 0", failed, m.Bypasses)
	}
	if u := tr.Usage(); u.DeadBytes != 20_000 || u.InFlightBytes != 0 {
		t.Errorf("usage %+v, want one page of dead bytes", u)
	}

	// Now fail the whole disk, and then let it recover.
	failWritesIf(func(string, int64) bool { return true })
	for n := range uint64(maxWriteFailures) {
		_, _, _ = store(t.Context(), tr, 100+n, 20_000)
	}

	awaitState(t, tr, storage.Bypass)

	// A failed probe releases the retired slots, which leaves only the 19 stored pages.
	testutil.Eventually(t, "a probe fails", func() bool { return tr.Usage().UsedBytes == 19*20_480 })
	failWritesIf(func(string, int64) bool { return false })
	awaitState(t, tr, storage.Ready)
	mustStore(t, tr, 200, 20_000)
}
