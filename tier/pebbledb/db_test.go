package pebbledb

import (
	"errors"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

func TestMain(m *testing.M) {
	if testutil.IsChild() {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

// faultyDisk is an in-memory disk whose syncs and directory listings can fail.
type faultyDisk struct {
	*vfs.MemFS
	failSyncs, failLists atomic.Bool
	usageQueries         atomic.Int32 // free space queries
	probes               atomic.Int32 // probe writes
}

// MaybeError implements errorfs.Injector.
func (d *faultyDisk) MaybeError(op errorfs.Op) error {
	switch op.Kind {
	case errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo:
		if d.failSyncs.Load() && strings.HasSuffix(op.Path, ".log") {
			return syscall.ENOSPC
		}
	case errorfs.OpList:
		if d.failLists.Load() {
			return syscall.EIO
		}
	case errorfs.OpGetDiskUsage:
		d.usageQueries.Add(1)
	case errorfs.OpCreate:
		if strings.HasSuffix(op.Path, "probe") {
			d.probes.Add(1)
		}
	}
	return nil
}

func (d *faultyDisk) String() string { return "disk" }

// setFreeBytes sets the free space that the disk reports.
func (d *faultyDisk) setFreeBytes(bytes uint64) {
	d.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: bytes, TotalBytes: 1 << 40})
}

// mustOpen opens a database on d that retries a failed reopen every millisecond.
func mustOpen(t *testing.T, d *faultyDisk) *DB {
	t.Helper()
	db, err := Open(nil, Config{FS: errorfs.Wrap(d.MemFS, d), Dir: "db", maxBackoff: time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// An Open that is stopped midway on a healthy disk still completes, so that the caller can close
// the database. TestMain checks that no goroutine leaks.
func TestStoppedOpenCanBeClosed(t *testing.T) {
	stop := make(chan struct{})
	stopOnce := sync.OnceFunc(func() { close(stop) })
	stopMidway := errorfs.InjectorFunc(func(op errorfs.Op) error {
		if strings.Contains(op.Path, "MANIFEST") {
			stopOnce()
		}
		return nil
	})

	db, err := Open(stop, Config{FS: errorfs.Wrap(vfs.NewMem(), stopMidway), Dir: "db"})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Close(time.Minute); err != nil {
		t.Error(err)
	}
}

// put writes key and syncs it.
func put(db *DB, key string) error {
	return db.Write(func(db *pebble.DB) error { return db.Set([]byte(key), []byte("value"), pebble.Sync) })
}

// Reopening is retried indefinitely, unless the attempts leak Pebble instances.
func TestReopenAfterFailure(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	d := &faultyDisk{MemFS: vfs.NewMem()}
	db := mustOpen(t, d)
	if err := put(db, "first"); err != nil {
		t.Fatal(err)
	}

	failOneWrite := func() {
		t.Helper()
		d.failSyncs.Store(true)
		if err := put(db, "lost"); err == nil {
			t.Error("a write whose sync failed was reported as successful")
		}
		d.failSyncs.Store(false)
	}

	// awaitRetries waits for more reopen attempts than maxLeakedInstances would allow. Each attempt
	// queries the free space once.
	awaitRetries := func() {
		t.Helper()
		before := d.usageQueries.Load()
		testutil.Eventually(t, "reopening is retried repeatedly",
			func() bool { return d.usageQueries.Load() > before+3*maxLeakedInstances })
	}

	awaitRecovery := func(key string) {
		t.Helper()
		testutil.Eventually(t, "the database is reopened", func() bool { return db.Failed() == nil })
		if err := put(db, key); err != nil {
			t.Error(err)
		}
	}

	// Reopening waits until the disk has enough free space.
	d.setFreeBytes(defaultHeadroomBytes - 1)
	failOneWrite()
	awaitRetries()
	if err := db.Failed(); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("on a full disk: got %v, want %v", err, paging.ErrNoSpace)
	}

	d.setFreeBytes(defaultHeadroomBytes)
	awaitRecovery("second")

	// It also waits until the directory can be listed.
	d.failLists.Store(true)
	failOneWrite()
	awaitRetries()
	if err := db.Failed(); !errors.Is(err, paging.ErrIO) {
		t.Errorf("on a failing disk: got %v, want %v", err, paging.ErrIO)
	}

	d.failLists.Store(false)
	awaitRecovery("third")

	if err := db.Close(time.Minute); err != nil {
		t.Error(err)
	}

	// Every acknowledged write has survived.
	db = mustOpen(t, d)
	for _, key := range []string{"first", "second", "third"} {
		if _, closer, err := db.Pebble().Get([]byte(key)); err != nil {
			t.Errorf("%s: %v", key, err)
		} else if err := closer.Close(); err != nil {
			t.Error(err)
		}
	}

	if err := db.Close(time.Minute); err != nil {
		t.Error(err)
	}
}

// The number of leaked instances is bounded.
func TestLeakedInstancesAreBounded(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	d := &faultyDisk{MemFS: vfs.NewMem()}
	db := mustOpen(t, d)
	testutil.Eventually(t, "reopening stops", func() bool {
		err := db.Failed()
		if err == nil {
			d.failSyncs.Store(true)
			_ = put(db, "lost")
			d.failSyncs.Store(false)
		}
		return err != nil && strings.Contains(err.Error(), "restart the node")
	})

	if n := d.probes.Load(); n != maxLeakedInstances {
		t.Errorf("opened again %d times, want %d", n, maxLeakedInstances)
	}
	if err := db.Close(time.Second); !errors.Is(err, paging.ErrIO) {
		t.Errorf("close: %v, want %v", err, paging.ErrIO)
	}
}

// Write fails fast on a full disk, and writes are not reordered once space returns.
func TestWriteOnAFullDisk(t *testing.T) {
	var full atomic.Bool
	stalls := make(chan struct{}, 1)
	db, err := Open(
		nil,
		Config{
			Dir:   "db",
			Stall: func() { stalls <- struct{}{} },
			FS: errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
				if full.Load() && op.Kind == errorfs.OpFileWrite {
					return syscall.ENOSPC
				}
				return nil
			})),
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	// Write returns early on the full disk, while its operation keeps running until hold is closed.
	full.Store(true)
	hold := make(chan struct{})
	err = db.Write(func(db *pebble.DB) error {
		err := db.Set([]byte("key"), []byte("first"), pebble.Sync)
		<-hold
		return err
	})

	<-stalls
	if !errors.Is(err, paging.ErrNoSpace) || !db.Stalled() || db.Failed() != nil {
		t.Errorf(
			"Write to a full disk = %v, Stalled = %v, Failed = %v; want ErrNoSpace, true, nil",
			err,
			db.Stalled(),
			db.Failed(),
		)
	}

	// Even with free space, later writes are rejected until that operation has ended.
	full.Store(false)
	testutil.Eventually(t, "the stall ends", func() bool { return !db.Stalled() })
	if err := put(db, "key"); !errors.Is(err, errWritePending) {
		t.Errorf("Write while an earlier one is pending: %v, want %v", err, errWritePending)
	}

	close(hold)
	testutil.Eventually(t, "writes are accepted", func() bool { return put(db, "key") == nil })
	if err := db.Close(time.Minute); err != nil {
		t.Error(err)
	}
}

// Calls after Close return ErrClosed.
func TestClosed(t *testing.T) {
	db, err := Open(nil, Config{Dir: "db", FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Close(time.Minute); err != nil {
		t.Fatal(err)
	}
	if err := db.Do(nil, func(*pebble.DB) error { return nil }); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("Do after Close: got %v, want ErrClosed", err)
	}
}

// closeFaultFS injects Close and Stat errors into files. errorfs cannot fail a Close.
type closeFaultFS struct {
	vfs.FS
	inject func(op errorfs.Op) error
}

// closeFaultFile is a file of a closeFaultFS.
type closeFaultFile struct {
	vfs.File
	name   string
	inject func(op errorfs.Op) error
}

func (fs closeFaultFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(name, c)
	return closeFaultFile{f, name, fs.inject}, err
}

func (fs closeFaultFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.ReuseForWrite(from, to, c)
	return closeFaultFile{f, to, fs.inject}, err
}

func (f closeFaultFile) Close() error {
	return errors.Join(f.File.Close(), f.inject(errorfs.Op{Kind: errorfs.OpFileClose, Path: f.name}))
}

func (f closeFaultFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, errors.Join(err, f.inject(errorfs.Op{Kind: errorfs.OpFileStat, Path: f.name}))
}

// A failed log rotation would make Pebble exit. The instance must be reopened instead. If the
// process has only run out of file descriptors, the rotation waits and retries.
func TestLogRotationFailure(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	// onLog matches operations of one kind on the write-ahead log.
	onLog := func(kind errorfs.OpKind) func(errorfs.Op) bool {
		return func(op errorfs.Op) bool { return op.Kind == kind && strings.HasSuffix(op.Path, ".log") }
	}
	isDirSync := func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileSync && op.Path == "db" }

	for _, c := range []struct {
		name  string
		fails func(op errorfs.Op) bool
		err   error
		waits bool // the rotation stalls and then succeeds, instead of failing
	}{
		{"write", onLog(errorfs.OpFileWrite), syscall.EIO, false},
		{"sync", onLog(errorfs.OpFileSyncData), syscall.EIO, false},
		{"close", onLog(errorfs.OpFileClose), syscall.EIO, false},
		{"create", onLog(errorfs.OpCreate), syscall.EIO, false},
		{"reuse", onLog(errorfs.OpReuseForWrite), syscall.EIO, false},
		{"stat", onLog(errorfs.OpFileStat), syscall.EIO, false},
		{"sync of the directory", isDirSync, syscall.EIO, false},
		{"create without a descriptor", onLog(errorfs.OpCreate), syscall.EMFILE, true},
		{"reuse without a descriptor", onLog(errorfs.OpReuseForWrite), syscall.ENFILE, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			var failing atomic.Bool
			var failed atomic.Int32
			inject := func(op errorfs.Op) error {
				if failing.Load() && c.fails(op) {
					failed.Add(1)
					return c.err
				}
				return nil
			}

			stalls := make(chan struct{}, 100)
			db, err := Open(nil, Config{
				Dir:        "db",
				maxBackoff: time.Millisecond,
				Stall:      func() { stalls <- struct{}{} },
				FS:         errorfs.Wrap(closeFaultFS{vfs.NewMem(), inject}, errorfs.InjectorFunc(inject)),
			})
			if err != nil {
				t.Fatal(err)
			}

			rotate := func() error { return db.Do(nil, func(db *pebble.DB) error { return db.Flush() }) }
			err = errors.Join(put(db, "first"), put(db, "second"))
			if !strings.HasPrefix(c.name, "create") { // produce a log to recycle
				err = errors.Join(err, rotate(), put(db, "second"))
			}
			if err != nil {
				t.Fatal(err)
			}

			// Rotate the log with the fault enabled.
			failing.Store(true)
			if c.waits {
				go func() { <-stalls; failing.Store(false) }()
			}
			if err := rotate(); (err == nil) != c.waits {
				t.Errorf("log rotation: got %v, want success = %v", err, c.waits)
			}

			failing.Store(false)
			if failed.Load() == 0 {
				t.Error("the fault was never injected")
			}

			// The database must accept writes again and still have all earlier keys.
			testutil.Eventually(t, "the database is reopened", func() bool { return db.Failed() == nil })
			if err := put(db, "third"); err != nil {
				t.Error(err)
			}

			for _, key := range []string{"first", "second", "third"} {
				if _, closer, err := db.Pebble().Get([]byte(key)); err != nil {
					t.Errorf("%s: %v", key, err)
				} else if err := closer.Close(); err != nil {
					t.Error(err)
				}
			}

			if err := db.Close(time.Minute); err != nil {
				t.Error(err)
			}
		})
	}
}
