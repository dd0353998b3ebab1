package pebbledb

import (
	"errors"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/paging"
)

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) != "" {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

// childEnv is set in the processes of inChild.
const childEnv = "KVTIER_DATABASE_TEST_CHILD"

// inChild runs a test in a process of its own, where it may leave a Pebble behind that was
// given up (park). false: this is the parent, and it is done.
func inChild(t *testing.T) bool {
	t.Helper()
	if os.Getenv(childEnv) != "" {
		return true
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), childEnv+"=1")
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
		t.Errorf("%v\n%s", err, out)
	}
	return false
}

// disk is a disk in memory whose syncs, or the listing of a directory, can fail.
type disk struct {
	*vfs.MemFS
	syncs, lists atomic.Bool
	looks        atomic.Int32 // at how much room there is
	probes       atomic.Int32 // before it is opened again
}

// MaybeError implements errorfs.Injector.
func (d *disk) MaybeError(op errorfs.Op) error {
	switch op.Kind {
	case errorfs.OpFileSync, errorfs.OpFileSyncData, errorfs.OpFileSyncTo:
		if d.syncs.Load() && strings.HasSuffix(op.Path, ".log") {
			return syscall.ENOSPC
		}
	case errorfs.OpList:
		if d.lists.Load() {
			return syscall.EIO
		}
	case errorfs.OpGetDiskUsage:
		d.looks.Add(1)
	case errorfs.OpCreate:
		if strings.HasSuffix(op.Path, "probe") {
			d.probes.Add(1)
		}
	}
	return nil
}

func (d *disk) String() string { return "disk" }

func (d *disk) room(bytes uint64) {
	d.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: bytes, TotalBytes: 1 << 40})
}

func mustOpen(t *testing.T, d *disk) *DB {
	t.Helper()
	db, err := Open(nil, Config{FS: errorfs.Wrap(d.MemFS, d), Dir: "db", longest: time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}
	return db
}

func put(db *DB, key string) error {
	return db.Write(func(db *pebble.DB) error { return db.Set([]byte(key), []byte("value"), pebble.Sync) })
}

func until(t *testing.T, what string, ok func() bool) {
	t.Helper()
	tick, end := time.NewTicker(time.Millisecond), time.Now().Add(time.Minute)
	defer tick.Stop()
	for !ok() {
		if <-tick.C; time.Now().After(end) {
			t.Fatalf("waited a minute: %s", what)
		}
	}
}

// A database that failed comes back however often it could not be opened meanwhile: for want
// of room, or because the disk said no. Only what stays in memory is counted.
func TestOpenedAgain(t *testing.T) {
	if !inChild(t) {
		return
	}
	d := &disk{MemFS: vfs.NewMem()}
	db := mustOpen(t, d)
	if err := put(db, "first"); err != nil {
		t.Fatal(err)
	}
	fail := func() {
		t.Helper()
		d.syncs.Store(true)
		if err := put(db, "lost"); err == nil {
			t.Error("a write whose sync failed counts as done")
		}
		d.syncs.Store(false)
	}
	tries := func() {
		t.Helper()
		before := d.looks.Load()
		until(t, "it is tried often", func() bool { return d.looks.Load() > before+3*maxLeft })
	}
	back := func(key string) {
		t.Helper()
		until(t, "it is back", func() bool { return db.Failed() == nil })
		if err := put(db, key); err != nil {
			t.Error(err)
		}
	}

	d.room(defaultRoomBytes - 1)
	fail()
	tries()
	if err := db.Failed(); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("without room: %v, want %v", err, paging.ErrNoSpace)
	}
	d.room(defaultRoomBytes)
	back("second")

	d.lists.Store(true)
	fail()
	tries()
	if err := db.Failed(); !errors.Is(err, paging.ErrIO) {
		t.Errorf("on a disk that fails: %v, want %v", err, paging.ErrIO)
	}
	d.lists.Store(false)
	back("third")

	if err := db.Close(time.Second); err != nil {
		t.Error(err)
	}
	db = mustOpen(t, d)
	for _, key := range []string{"first", "second", "third"} {
		if _, closer, err := db.Pebble().Get([]byte(key)); err != nil {
			t.Errorf("%s: %v", key, err)
		} else if err := closer.Close(); err != nil {
			t.Error(err)
		}
	}
	if err := db.Close(time.Second); err != nil {
		t.Error(err)
	}
}

// A database that fails again and again does not fill the memory with what it leaves.
func TestLeftBehind(t *testing.T) {
	if !inChild(t) {
		return
	}
	d := &disk{MemFS: vfs.NewMem()}
	db := mustOpen(t, d)
	until(t, "it is given up", func() bool {
		err := db.Failed()
		if err == nil {
			d.syncs.Store(true)
			_ = put(db, "lost")
			d.syncs.Store(false)
		}
		return err != nil && strings.Contains(err.Error(), "start the node again")
	})
	if n := d.probes.Load(); n != maxLeft {
		t.Errorf("opened again %d times, want %d", n, maxLeft)
	}
	if err := db.Close(time.Second); !errors.Is(err, paging.ErrIO) {
		t.Errorf("close: %v, want %v", err, paging.ErrIO)
	}
}

// Who writes to a disk that is full is told at once, and nothing is written out of order
// once there is room.
func TestWriteOnAFullDisk(t *testing.T) {
	var full atomic.Bool
	stalls := make(chan struct{}, 1)
	db, err := Open(nil, Config{Dir: "db", Stall: func() { stalls <- struct{}{} }, FS: errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if full.Load() && op.Kind == errorfs.OpFileWrite {
			return syscall.ENOSPC
		}
		return nil
	}))})
	if err != nil {
		t.Fatal(err)
	}
	full.Store(true)
	hold := make(chan struct{})
	err = db.Write(func(db *pebble.DB) error {
		err := db.Set([]byte("key"), []byte("first"), pebble.Sync)
		<-hold
		return err
	})
	if <-stalls; !errors.Is(err, paging.ErrNoSpace) || !db.Stalled() || db.Failed() != nil {
		t.Errorf("a write to a full disk: %v; stalled %v, failed: %v", err, db.Stalled(), db.Failed())
	}
	full.Store(false)
	until(t, "there is room", func() bool { return !db.Stalled() })
	if err := put(db, "key"); !errors.Is(err, errLate) {
		t.Errorf("a write beside one that has not ended: %v, want %v", err, errLate)
	}
	close(hold)
	until(t, "writes are taken", func() bool { return put(db, "key") == nil })
	if err := db.Close(time.Second); err != nil {
		t.Error(err)
	}
}

// Who comes late is told that it is closed, not that something is wrong with it.
func TestClosed(t *testing.T) {
	db, err := Open(nil, Config{Dir: "db", FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Close(time.Second); err != nil {
		t.Fatal(err)
	}
	if err := db.Do(nil, func(*pebble.DB) error { return nil }); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("after Close: %v", err)
	}
}

// endingFS injects what errorfs does not: errors of the close of a file, and of the length of
// one that is used again.
type endingFS struct {
	vfs.FS
	inject func(op errorfs.Op) error
}

type endingFile struct {
	vfs.File
	name   string
	inject func(op errorfs.Op) error
}

func (fs endingFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.Create(name, c)
	return endingFile{f, name, fs.inject}, err
}

func (fs endingFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := fs.FS.ReuseForWrite(from, to, c)
	return endingFile{f, to, fs.inject}, err
}

func (f endingFile) Close() error {
	return errors.Join(f.File.Close(), f.inject(errorfs.Op{Kind: errorfs.OpFileClose, Path: f.name}))
}

func (f endingFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, errors.Join(err, f.inject(errorfs.Op{Kind: errorfs.OpFileStat, Path: f.name}))
}

// Pebble would end the process when it cannot go on in a new log. Here such an instance is
// given up and opened again, with all that it acknowledged; one that lacks a file descriptor
// waits for it.
func TestLogThatCannotBeReplaced(t *testing.T) {
	if !inChild(t) {
		return
	}
	isLog := func(op errorfs.Op) bool { return strings.HasSuffix(op.Path, ".log") }
	for _, c := range []struct {
		name  string
		fails func(op errorfs.Op) bool
		err   error
		waits bool
	}{
		{"write", func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileWrite && isLog(op) }, syscall.EIO, false},
		{"sync", func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileSyncData && isLog(op) }, syscall.EIO, false},
		{"close", func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileClose && isLog(op) }, syscall.EIO, false},
		{"create", func(op errorfs.Op) bool { return op.Kind == errorfs.OpCreate && isLog(op) }, syscall.EIO, false},
		{"reuse", func(op errorfs.Op) bool { return op.Kind == errorfs.OpReuseForWrite && isLog(op) }, syscall.EIO, false},
		{"length", func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileStat && isLog(op) }, syscall.EIO, false},
		{"sync of the directory", func(op errorfs.Op) bool { return op.Kind == errorfs.OpFileSync && op.Path == "db" }, syscall.EIO, false},
		{"create without a descriptor", func(op errorfs.Op) bool { return op.Kind == errorfs.OpCreate && isLog(op) }, syscall.EMFILE, true},
		{"reuse without a descriptor", func(op errorfs.Op) bool { return op.Kind == errorfs.OpReuseForWrite && isLog(op) }, syscall.ENFILE, true},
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
			db, err := Open(nil, Config{Dir: "db", longest: time.Millisecond, Stall: func() { stalls <- struct{}{} },
				FS: errorfs.Wrap(endingFS{vfs.NewMem(), inject}, errorfs.InjectorFunc(inject))})
			if err != nil {
				t.Fatal(err)
			}
			rotate := func() error { return db.Do(nil, func(db *pebble.DB) error { return db.Flush() }) }
			err = errors.Join(put(db, "first"), put(db, "second"))
			if !strings.HasPrefix(c.name, "create") { // then there is a log to use again
				err = errors.Join(err, rotate(), put(db, "second"))
			}
			if err != nil {
				t.Fatal(err)
			}
			failing.Store(true)
			if c.waits {
				go func() { <-stalls; failing.Store(false) }() // ends with the first wait
			}
			if err := rotate(); (err == nil) != c.waits {
				t.Errorf("a log that cannot be replaced: %v", err)
			}
			failing.Store(false)
			if failed.Load() == 0 {
				t.Error("nothing failed")
			}
			until(t, "it is back", func() bool { return db.Failed() == nil })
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
			if err := db.Close(time.Second); err != nil {
				t.Error(err)
			}
		})
	}
}
