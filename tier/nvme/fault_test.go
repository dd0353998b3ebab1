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
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func wantState(t *testing.T, tr *Tier, want tier.State) {
	t.Helper()
	until(t, "state "+want.String(), func() bool { return tr.Usage().State == want })
}

// wantBypass waits for the bypass and checks what it means to callers.
func wantBypass(t *testing.T, tr *Tier, page tier.Page, r tier.Ref, reason string) {
	t.Helper()
	wantState(t, tr, tier.Bypass)
	if u := tr.Usage(); !strings.Contains(u.Reason, reason) {
		t.Errorf("bypass for the reason %q, want one about %q", u.Reason, reason)
	}
	if _, _, err := store(t.Context(), tr, 1<<40, 4096); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("store in bypass: got %v, want %v", err, paging.ErrUnavailable)
	}
	mustLoad(t, tr, nameNumber(page), page, r)
}

func TestHungRead(t *testing.T) {
	f := &faults{}
	cfg := memConfig(vfs.NewMem(), f)
	cfg.HangTimeout = 2 * time.Second
	tr := mustOpen(t, cfg)
	hung, hungRef := mustStore(t, tr, 1, 70_000)
	good, goodRef := mustStore(t, tr, 2, 4096) // in another segment
	release, begun := make(chan struct{}), make(chan struct{})
	begins := sync.OnceFunc(func() { close(begun) })
	name := segmentName(placeOf(hungRef).Extent)
	f.set(func(f *faults) {
		f.before = func(file string) error {
			if file == name {
				begins()
				<-release
			}
			return nil
		}
	})
	dst := make([]byte, hung.Bytes)
	ctx, cancel := context.WithCancel(t.Context())
	go func() { // ends with the read
		<-begun
		cancel()
	}()
	err := tr.Load(ctx, hung, hungRef, dst)
	if !errors.Is(err, paging.ErrExpired) {
		t.Fatalf("load of a page that hangs: got %v, want %v", err, paging.ErrExpired)
	}
	settled := paging.PendingIO(err)
	if settled == nil {
		t.Fatal("the read runs on, but Unsettled is nil")
	}
	mustLoad(t, tr, 2, good, goodRef)
	until(t, "the hang is noticed", func() bool { return tr.Metrics().HungReads == 1 })
	mustStore(t, tr, 3, 4096) // and does not hold writes back

	// A freed page whose read runs keeps its slot.
	tr.Free(hungRef)
	for n := range uint64(20) {
		_, r := mustStore(t, tr, 100+n, 70_000)
		if r == hungRef {
			t.Fatal("the slot was used again while a read into the caller's memory runs")
		}
	}
	if u := tr.Usage(); u.DeadBytes != 70_000 {
		t.Errorf("%d dead bytes, want 70000", u.DeadBytes)
	}
	select {
	case <-settled:
		t.Error("settled while the read runs")
	default:
	}

	close(release)
	<-settled
	until(t, "the slot is free", func() bool { return tr.Usage().DeadBytes == 0 })
	until(t, "the hang is over", func() bool { return tr.Metrics().HungReads == 0 })
}

// TestAllReadersHang: loads are refused at once instead of piling up.
func TestAllReadersHang(t *testing.T) {
	f := &faults{}
	cfg := memConfig(vfs.NewMem(), f)
	cfg.HangTimeout = 2 * time.Second
	tr := mustOpen(t, cfg)
	p, r := mustStore(t, tr, 1, 4096)
	release := make(chan struct{})
	f.set(func(f *faults) { f.before = func(string) error { <-release; return nil } })
	var wg sync.WaitGroup
	ctx, cancel := context.WithCancel(t.Context())
	for range cfg.Readers {
		wg.Go(func() { load(ctx, tr, p, r) })
	}
	until(t, "the hang is noticed", func() bool { return tr.Metrics().HungReads == int64(cfg.Readers) })
	until(t, "loads are refused", func() bool {
		return errors.Is(tr.Load(t.Context(), p, r, make([]byte, 4096)), paging.ErrUnavailable)
	})
	cancel()
	close(release)
	wg.Wait()
	until(t, "loads again", func() bool {
		_, err := load(t.Context(), tr, p, r)
		return err == nil
	})
}

func TestHungWrite(t *testing.T) {
	f := &faults{}
	cfg := memConfig(vfs.NewMem(), f)
	cfg.HangTimeout = 2 * time.Second
	tr := mustOpen(t, cfg)
	p, r := mustStore(t, tr, 1, 4096)
	release, begun := make(chan struct{}), make(chan struct{})
	let, begins := sync.OnceFunc(func() { close(release) }), sync.OnceFunc(func() { close(begun) })
	t.Cleanup(let) // before Close
	var hang atomic.Bool
	hang.Store(true)
	f.set(func(f *faults) {
		f.write = func(name string, _ int64) error {
			if hang.Load() && strings.HasSuffix(name, segSuffix) {
				begins()
				<-release
			}
			return nil
		}
	})
	page, b := tiertest.Page(testNS, 2, 4096)
	ctx, cancel := context.WithCancel(t.Context())
	go func() { // ends with the write
		<-begun
		cancel()
	}()
	refs := make([]tier.Ref, 1)
	err := tr.Store(ctx, []tier.Page{page}, [][]byte{b}, []uint32{1}, refs)
	if !errors.Is(err, paging.ErrExpired) || refs[0] != 0 {
		t.Fatalf("store that hangs: ref %d, %v, want %v", refs[0], err, paging.ErrExpired)
	}
	settled := paging.PendingIO(err)
	if settled == nil {
		t.Fatal("the write runs on, but Unsettled is nil")
	}
	wantBypass(t, tr, p, r, "not answered a write")
	hang.Store(false)
	let()
	<-settled
	wantState(t, tr, tier.Ready)
	mustStore(t, tr, 3, 4096)
	if u := tr.Usage(); u.Pages != 2 || u.InFlightBytes != 0 {
		t.Errorf("usage %+v, want 2 pages and none in flight", u)
	}
}

// TestWriteErrors: one error fails one page; several in a row, a full disk or a
// failed sync put the tier in bypass until a probe succeeds.
func TestWriteErrors(t *testing.T) {
	for name, fault := range map[string]struct {
		err    error
		sync   bool
		stores int // until the bypass
		want   error
	}{
		"input/output error": {err: unix.EIO, stores: maxWriteFailures, want: paging.ErrIO},
		"disk full":          {err: unix.ENOSPC, stores: 1, want: paging.ErrIO},
		"failed sync":        {err: unix.EIO, sync: true, stores: 1, want: paging.ErrIO},
	} {
		t.Run(name, func(t *testing.T) {
			f := &faults{}
			tr := mustOpen(t, memConfig(vfs.NewMem(), f))
			p, r := mustStore(t, tr, 1, 20_000)
			inject := func(err error) {
				f.set(func(f *faults) {
					f.write = func(string, int64) error { return err }
					f.sync = func(string) error { return err }
					if fault.sync {
						f.write = nil
					} else {
						f.sync = nil
					}
				})
			}
			inject(fault.err)
			for n := range uint64(fault.stores) {
				_, ref, err := store(t.Context(), tr, 10+n, 20_000)
				if ref != 0 || !errors.Is(err, fault.want) && !errors.Is(err, paging.ErrUnavailable) {
					t.Errorf("store %d: ref %d, %v, want %v", n, ref, err, fault.want)
				}
				if state := tr.Usage().State; state == tier.Bypass && n+1 < uint64(fault.stores) {
					t.Errorf("bypass after %d errors, want %d", n+1, fault.stores)
				}
			}
			wantBypass(t, tr, p, r, fault.err.Error())
			inject(nil)
			wantState(t, tr, tier.Ready)
			mustStore(t, tr, 50, 20_000)
			if u := tr.Usage(); u.Pages != 2 || u.PageBytes != 40_000 || u.InFlightBytes != 0 {
				t.Errorf("usage %+v, want 2 pages of 40000 bytes", u)
			}
		})
	}
}

// TestBatchWithAnError: a status for each page, and after a restart exactly the
// pages that were said to be there.
func TestBatchWithAnError(t *testing.T) {
	f := &faults{}
	mem := vfs.NewMem()
	tr := mustOpen(t, memConfig(mem, f))
	var writes atomic.Int64
	f.set(func(f *faults) {
		f.write = func(name string, _ int64) error {
			if strings.HasSuffix(name, segSuffix) && writes.Add(1) == 3 {
				return unix.ENOSPC
			}
			return nil
		}
	})
	sizes := []uint32{4096, 20_000, 70_000, 9000} // a write each
	pages, src := make([]tier.Page, 4), make([][]byte, 4)
	refs := make([]tier.Ref, 4)
	for i := range pages {
		pages[i], src[i] = tiertest.Page(testNS, uint64(i), sizes[i])
	}
	err := tr.Store(t.Context(), pages, src, make([]uint32, 4), refs)
	if err == nil {
		t.Fatal("a batch with a full disk: no error")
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
			t.Errorf("page %d: Store said %d, restart says %d", i, refs[i], found[p])
		}
	}
	if len(found) == 4 {
		t.Error("all pages are there")
	}
}

// TestCloseOnFullDisk ends within its bound.
func TestCloseOnFullDisk(t *testing.T) {
	if !inChild(t) {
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
	wantState(t, tr, tier.Bypass)
	began := time.Now()
	if err := tr.Close(); !errors.Is(err, paging.ErrIO) {
		t.Errorf("close: %v, want %v", err, paging.ErrIO)
	}
	if d := time.Since(began); d > closeBound {
		t.Errorf("close took %v", d)
	}
}

// TestNoRoomToGrow: the file system is smaller than the budget.
func TestNoRoomToGrow(t *testing.T) {
	f := &faults{}
	var free atomic.Int64
	free.Store(4 * testSegment)
	f.free = free.Load
	cfg := memConfig(vfs.NewMem(), f)
	cfg.growWait = time.Millisecond
	tr := mustOpen(t, cfg)
	until(t, "the reserve is written", func() bool { return tr.Metrics().SegmentsAdded == 2 })
	free.Store(0)
	n := len(fill(t, tr, 0, 65_536))
	if n != 2*testSegment/65_536 {
		t.Errorf("%d pages before the disk was full, want %d", n, 2*testSegment/65_536)
	}
	u := tr.Usage()
	if u.State != tier.Ready || !strings.Contains(u.Reason, "cannot grow") {
		t.Errorf("state %v, reason %q, want ready and a remark", u.State, u.Reason)
	}
	free.Store(1 << 40)
	until(t, "it grows again", func() bool { return tr.Usage().HeldBytes > 2*testSegment })
	mustStore(t, tr, 1000, 65_536)
}

// TestOpenOnFullDisk is an error, not a wait.
func TestOpenOnFullDisk(t *testing.T) {
	if !inChild(t) {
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

// TestSmallFileSystem fills a real one: the tier works with what there is, and
// with more once there is more.
func TestSmallFileSystem(t *testing.T) {
	mnt := t.TempDir()
	if err := unix.Mount("kvtier-test", mnt, "tmpfs", 0, "size=24m"); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(mnt, unix.MNT_DETACH) })
	ballast := filepath.Join(mnt, "ballast")
	write(t, ballast, strings.Repeat("x", 12<<20))
	cfg := Config{Dir: filepath.Join(mnt, "tier"), BudgetBytes: 64 << 20, SegmentBytes: 1 << 20, roomBytes: 4 << 20, growWait: time.Millisecond, keepEvery: 5 * time.Millisecond}
	tr := mustOpen(t, cfg)
	t.Cleanup(func() { tr.Close() })
	small := fill(t, tr, 0, 65_536)
	if len(small) == 0 {
		t.Fatal("nothing stored")
	}
	if u := tr.Usage(); u.State != tier.Ready || !strings.Contains(u.Reason, "cannot grow") || u.HeldBytes > 12<<20 {
		t.Errorf("%+v, want ready with a remark", u)
	}
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	held := tr.Usage().HeldBytes
	until(t, "it grows", func() bool { return tr.Usage().HeldBytes > held })
	if more := fill(t, tr, 1000, 65_536); len(more) == 0 {
		t.Error("no room after the ballast went")
	}

	// Now nothing is left even for the index. It goes on in what it has set
	// aside, then the tier is in bypass until there is room.
	write(t, ballast, "")
	fillFile(t, ballast)
	tr.Free(small...)
	last, lastRef := tier.Page{}, tier.Ref(0)
	for n := uint64(1 << 20); tr.Usage().State == tier.Ready; n += 256 {
		p, refs := storeBatch(t, tr, n, 256, 4096)
		if refs[0] == 0 {
			break
		}
		tr.Free(lastRef)
		last, lastRef = p[0], refs[0]
		tr.Free(refs[1:]...)
	}
	wantBypass(t, tr, last, lastRef, "disk full")
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	wantState(t, tr, tier.Ready)
	mustStore(t, tr, 1<<30, 4096)
}

// storeBatch stores pages first to first+n-1; refs are 0 where that failed.
func storeBatch(t *testing.T, tr *Tier, first uint64, n int, bytes uint32) ([]tier.Page, []tier.Ref) {
	t.Helper()
	pages, src := make([]tier.Page, n), make([][]byte, n)
	refs := make([]tier.Ref, n)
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

// TestWrittenBeforeAFailedSync: a sync that fails tells of all that was written before
// it, and a later one that succeeds takes nothing of that back.
func TestWrittenBeforeAFailedSync(t *testing.T) {
	f := &faults{}
	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	_, place := mustStore(t, tr, 1, 4096)
	name := segmentName(placeOf(place).Extent)
	syncing, fail := make(chan struct{}), make(chan struct{})
	var syncs atomic.Int32
	f.set(func(f *faults) {
		f.sync = func(file string) error {
			if file != name || syncs.Add(1) > 1 {
				return nil
			}
			close(syncing)
			<-fail
			return unix.EIO
		}
	})
	var calls sync.WaitGroup
	put := func(n uint64) { calls.Go(func() { _, _, _ = store(t.Context(), tr, n, 4096) }) }
	put(2)
	<-syncing
	put(3)
	until(t, "the second page is written", func() bool { return tr.Metrics().Uncommitted == 1 })
	tr.queue.mu.Lock() // the next group, before its call hears of the failure
	written := tr.queue.runs
	tr.queue.runs = nil
	tr.queue.mu.Unlock()
	close(fail)
	calls.Wait()
	if live := tr.syncSegments(written); len(written) != 1 || len(live) != 0 {
		t.Errorf("%d of %d runs written before a failed sync count as durable", len(live), len(written))
	}
	wantState(t, tr, tier.Ready)
	mustStore(t, tr, 4, 4096)
	if u := tr.Usage(); u.Pages != 2 || u.InFlightBytes != 0 {
		t.Errorf("usage %+v, want 2 pages and none in flight", u)
	}
}

// TestPlaceThatCannotBeWritten fails one page and no others. If it was the disk as a whole all
// places are used again.
func TestPlaceThatCannotBeWritten(t *testing.T) {
	f := &faults{}
	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	_, first := mustStore(t, tr, 1, 20_000)
	bad := placeOf(first)
	fail := func(fails func(name string, offset int64) bool) {
		f.set(func(f *faults) {
			f.write = func(name string, offset int64) error {
				if fails(name, offset) {
					return unix.EIO
				}
				return nil
			}
		})
	}
	fail(func(name string, offset int64) bool {
		return name == segmentName(bad.Extent) && offset == int64(bad.Offset)
	})
	tr.Free(first)
	until(t, "the slot is free", func() bool { return tr.Usage().UsedBytes == 0 })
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
		t.Errorf("usage %+v, want the length of a page that is not used", u)
	}

	fail(func(string, int64) bool { return true })
	for n := range uint64(maxWriteFailures) {
		_, _, _ = store(t.Context(), tr, 100+n, 20_000)
	}
	wantState(t, tr, tier.Bypass)
	until(t, "a probe fails", func() bool { return tr.Usage().UsedBytes == 19*20_480 })
	fail(func(string, int64) bool { return false })
	wantState(t, tr, tier.Ready)
	mustStore(t, tr, 200, 20_000)
}
