package nvme

import (
	"errors"
	"log/slog"
	"runtime"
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

// These tests make writes to the Pebble index fail or hang. The tier must then enter bypass, in
// which it rejects writes but serves reads, and recover without losing acknowledged pages.

// faultyIndex injects errors into writes of the index.
type faultyIndex struct {
	err atomic.Pointer[error]
	// suffix selects the files to fail; "" matches all.
	suffix string
}

// set makes matching writes fail with err, or succeed again if err is nil.
func (f *faultyIndex) set(err error) {
	if err == nil {
		f.err.Store(nil)
		return
	}
	f.err.Store(&err)
}

// MaybeError implements errorfs.Injector.
func (f *faultyIndex) MaybeError(op errorfs.Op) error {
	if op.Kind.ReadOrWrite() != errorfs.OpIsWrite || !strings.Contains(op.Path, indexName) ||
		!strings.HasSuffix(op.Path, f.suffix) {
		return nil
	}
	if err := f.err.Load(); err != nil {
		return *err
	}
	return nil
}

func (f *faultyIndex) String() string { return "faulty index" }

// On a full disk the index waits and the tier is bypassed. Both recover without loss.
func TestIndexDiskFull(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	index := &faultyIndex{}
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	disk := mustOpen(t, cfg)
	firstPage, firstRef := mustStore(t, disk, 1, 4096)

	// While the disk is full, stores and namespace writes are rejected.
	index.set(unix.ENOSPC)
	_, ref, err := store(t.Context(), disk, 2, 4096)
	if ref != 0 || !errors.Is(err, paging.ErrUnavailable) {
		t.Fatalf("store with a full disk: ref %d, %v, want %v", ref, err, paging.ErrUnavailable)
	}

	awaitBypass(t, disk, firstPage, firstRef, "disk full")
	if err := disk.PutNamespace(tiertest.Namespace(9), 0); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("put a namespace with a full disk: %v, want %v", err, paging.ErrUnavailable)
	}

	// A page that is freed during the bypass is deleted once there is space.
	disk.Free(firstRef)
	index.set(nil)
	awaitState(t, disk, storage.Ready)
	lastPage, _ := mustStore(t, disk, 3, 4096)
	testutil.Eventually(t, "slots freed", func() bool { return disk.Usage().DeadBytes == 0 })
	if err := disk.Close(); err != nil {
		t.Fatal(err)
	}

	reopened, found := reopen(t, memConfig(mem, nil))
	if len(found) != 1 || found[lastPage] == 0 {
		t.Errorf("got %d pages after a restart, want only the one stored last", len(found))
	}
	mustLoad(t, reopened, 3, lastPage, found[lastPage])
}

// After a log write error, a new index instance has all acknowledged records.
func TestIndexIsReopenedAfterLogError(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	mem := vfs.NewMem()
	index := &faultyIndex{suffix: ".log"}
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	tr := mustOpen(t, cfg)
	want := map[storage.Page]storage.Ref{}
	for n := range uint64(20) {
		p, r := mustStore(t, tr, n, 4096)
		want[p] = r
	}

	// Fail the index's write-ahead log.
	index.set(unix.EIO)
	_, ref, err := store(t.Context(), tr, 100, 4096)
	if ref != 0 || err == nil {
		t.Fatalf("Store while log writes fail = ref %d, %v; want ref 0 and an error", ref, err)
	}

	// Free one arbitrary page during the bypass.
	for p, r := range want {
		awaitBypass(t, tr, p, r, "")
		tr.Free(r)
		delete(want, p)
		break
	}

	index.set(nil)
	awaitState(t, tr, storage.Ready)
	p, r := mustStore(t, tr, 200, 4096)
	want[p] = r
	testutil.Eventually(t, "slots freed", func() bool { return tr.Usage().DeadBytes == 0 })
	if u := tr.Usage(); u.Pages != 20 {
		t.Errorf("%d pages, want 20", u.Pages)
	}

	// A restart must find exactly the acknowledged pages.
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	reopened, found := reopen(t, memConfig(mem, nil))
	if len(found) != len(want) {
		t.Errorf("%d pages after a restart, want %d", len(found), len(want))
	}

	for p, r := range want {
		if found[p] != r {
			t.Errorf("page %d moved from %d to %d", pageNumber(p), r, found[p])
		}
		mustLoad(t, reopened, pageNumber(p), p, r)
	}
}

// An index failure during a namespace write also causes a bypass.
func TestIndexFailsOnNamespaceWrite(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	mem := vfs.NewMem()
	index := &faultyIndex{suffix: ".log"}
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, index)
	tr := mustOpen(t, cfg)
	p, r := mustStore(t, tr, 1, 4096)
	index.set(unix.EIO)
	ns := tiertest.Namespace(9)
	if err := tr.PutNamespace(ns, 0); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("PutNamespace while log writes fail: got %v, want %v", err, paging.ErrUnavailable)
	}

	awaitBypass(t, tr, p, r, "index")
	index.set(nil)
	awaitState(t, tr, storage.Ready)
	if err := tr.PutNamespace(ns, 0); err != nil {
		t.Error(err)
	}
	mustStore(t, tr, 2, 4096)
}

// If there is no space to flush the index log, Open fails once and keeps the data.
func TestOpenThatCannotFlush(t *testing.T) {
	if !testutil.InChild(t) { // the test leaks a Pebble instance
		return
	}

	for _, fault := range []struct{ err, want error }{
		{unix.ENOSPC, paging.ErrNoSpace},
		{unix.EDQUOT, paging.ErrNoSpace},
		{unix.EIO, paging.ErrIO},
		{unix.EROFS, paging.ErrIO},
	} {
		// Crash with a record in the log, so that the next Open must flush it to a table file.
		mem := vfs.NewCrashableMem()
		p, _ := mustStore(t, mustOpen(t, memConfig(mem, nil)), 1, 4096)
		mem = mem.CrashClone(vfs.CrashCloneCfg{})
		index := &faultyIndex{suffix: ".sst"}
		index.set(fault.err)
		cfg := memConfig(mem, nil)
		cfg.index = errorfs.Wrap(mem, index)
		var log strings.Builder
		cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		openErr := make(chan error, 1)
		go func() {
			_, err := Open(t.Context(), cfg)
			openErr <- err
		}()

		select {
		case err := <-openErr:
			if !errors.Is(err, fault.want) {
				t.Errorf("open without room for a table (%v): %v, want %v", fault.err, err, fault.want)
			}
			if n := strings.Count(log.String(), "\n"); n > 2 {
				t.Errorf("got %d log lines, want at most 2", n)
			}
		case <-time.After(time.Minute):
			t.Fatalf("Open did not return within a minute (%v)", fault.err)
		}

		// Without the fault, the page is recovered.
		index.set(nil)
		reopened, found := reopen(t, cfg)
		mustLoad(t, reopened, 1, p, found[p])
	}
}

// PutNamespace times out on a hung index, and retries leak no goroutines.
func TestNamespaceOnHungIndex(t *testing.T) { synctest.Test(t, testNamespaceOnHungIndex) }

func testNamespaceOnHungIndex(t *testing.T) {
	mem := vfs.NewMem()
	index := &hungIndexWrites{release: make(chan struct{})}
	cfg := memConfig(mem, nil)
	cfg.HangTimeout = 2 * time.Second
	cfg.index = errorfs.Wrap(mem, index)
	tr := mustOpen(t, cfg)
	unblock := sync.OnceFunc(func() { close(index.release) })
	t.Cleanup(unblock) // runs before the tier's Close
	index.enabled.Store(true)
	before := runtime.NumGoroutine()
	for n := range 10 {
		result := make(chan error, 1)
		go func() { result <- tr.PutNamespace(tiertest.Namespace(9), 0) }()
		select {
		case err := <-result:
			if !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("put a namespace %d: %v, want %v", n, err, paging.ErrUnavailable)
			}
		case <-time.After(time.Minute):
			t.Fatal("PutNamespace did not return within a minute")
		}
	}

	if leaked := runtime.NumGoroutine() - before; leaked > 3 {
		t.Errorf("10 attempts leaked %d goroutines, want at most 3", leaked)
	}

	awaitState(t, tr, storage.Bypass)
	index.enabled.Store(false)
	unblock()
	awaitState(t, tr, storage.Ready)
	if err := tr.PutNamespace(tiertest.Namespace(9), 0); err != nil {
		t.Error(err)
	}
}

// hungIndexWrites blocks index writes until release is closed.
type hungIndexWrites struct {
	enabled atomic.Bool
	release chan struct{}
}

// MaybeError implements errorfs.Injector.
func (h *hungIndexWrites) MaybeError(op errorfs.Op) error {
	if h.enabled.Load() && op.Kind.ReadOrWrite() == errorfs.OpIsWrite && strings.Contains(op.Path, indexName) {
		<-h.release
	}
	return nil
}

func (h *hungIndexWrites) String() string { return "hung writes" }

// A failed sync may have lost data, so the index must be reopened rather than the sync retried.
func TestFailedSyncOfTheIndex(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	mem := vfs.NewMem()
	var failNextSync, syncs, reopens atomic.Int32
	cfg := memConfig(mem, nil)
	cfg.index = errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		// The index writes a probe file before each attempt to reopen.
		if op.Kind == errorfs.OpCreate && strings.HasSuffix(op.Path, "probe") {
			reopens.Add(1)
		}
		isSync := op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData || op.Kind == errorfs.OpFileSyncTo
		if failNextSync.Load() == 0 || !isSync || !strings.HasSuffix(op.Path, ".log") {
			return nil
		}
		if syncs.Add(1) == 1 {
			return unix.ENOSPC
		}
		return nil
	}))

	tr := mustOpen(t, cfg)
	p, r := mustStore(t, tr, 1, 4096)
	failNextSync.Store(1)
	if _, ref, err := store(t.Context(), tr, 2, 4096); err == nil || ref != 0 {
		t.Errorf("Store with a failed index sync = ref %d, %v; want ref 0 and an error", ref, err)
	}

	awaitState(t, tr, storage.Ready)
	mustStore(t, tr, 3, 4096)
	mustLoad(t, tr, 1, p, r)
	if n := reopens.Load(); n != 1 {
		t.Errorf("the index was reopened %d times, want 1; a failed sync was retried", n)
	}
}
