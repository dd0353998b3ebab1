package pebbledb

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"regexp"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
)

// Config configures a DB.
type Config struct {
	FS            vfs.FS // default: the OS file system
	Dir           string
	MustExist     bool         // fail instead of creating the database
	ReadOnly      bool         // never modify the files
	CacheBytes    int64        // block cache size
	HeadroomBytes int64        // free space required before reopening (default: 16 MiB)
	Log           *slog.Logger // receives failures and recoveries; optional
	Stall         func()       // called when a write starts waiting for space; optional

	maxBackoff time.Duration // overrides maxReopenWait in tests
}

// defaultHeadroomBytes exceeds what opening writes: two flushed memtables, a log and a manifest.
const defaultHeadroomBytes = 4 * memtableBytes

// Counts holds counters since Open.
type Counts struct {
	WrittenBytes atomic.Int64
	Corrupt      atomic.Int64 // corruptions that Pebble reported
}

// DB is a Pebble database that reopens itself after a failure.
//
// It holds one current instance (an open pebble.DB). An instance that has failed cannot be closed,
// so it is fenced: all its further file writes block forever. reopenLoop then replaces it with a
// new instance, and the old one is leaked.
type DB struct {
	Counts Counts

	cfg       Config
	current   atomic.Pointer[instance]
	reopenErr atomic.Pointer[error] // why the last reopen failed
	closing   chan struct{}
	once      sync.Once // guards Close
	reopener  sync.WaitGroup
}

// Open opens a database. It returns paging.ErrNoSpace on a full disk, paging.ErrIO if the disk
// fails or hangs for a minute, paging.ErrExpired if it still hangs 10 s after stop (optional) is
// closed, and paging.ErrNotFound if MustExist is set and there is no database.
func Open(stop <-chan struct{}, cfg Config) (*DB, error) {
	if cfg.FS == nil {
		cfg.FS = vfs.Default
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Stall == nil {
		cfg.Stall = func() {}
	}

	if cfg.HeadroomBytes == 0 {
		cfg.HeadroomBytes = defaultHeadroomBytes
	}
	if cfg.maxBackoff == 0 {
		cfg.maxBackoff = maxReopenWait
	}

	d := &DB{cfg: cfg, closing: make(chan struct{})}
	in, _, err := d.open(stop)
	if err != nil {
		return nil, err
	}

	// A reopen must never replace a database that has disappeared with an empty one.
	d.cfg.MustExist = true
	d.current.Store(in)
	d.reopener.Go(d.reopenLoop)
	return d, nil
}

// Do runs op and waits for it. It returns early if the database fails or stop (optional) is closed.
// op may then still be running and may or may not take effect, so the caller must not touch
// anything it uses. After Close it returns paging.ErrClosed.
func (d *DB) Do(stop <-chan struct{}, op func(db *pebble.DB) error) error {
	return d.current.Load().do(stop, nil, op)
}

// writeTimeout is how long Write waits for a hung disk.
const writeTimeout = 10 * time.Second

// Write is like Do, but also returns early if the disk is full or hung. To preserve ordering, later
// Writes fail until the abandoned one has finished.
func (d *DB) Write(op func(db *pebble.DB) error) error {
	in := d.current.Load()
	if in.abandonedWrites.Load() > 0 {
		return errWritePending
	}

	stop := make(chan struct{})
	timer := time.AfterFunc(writeTimeout, func() { close(stop) })
	defer timer.Stop()

	// abandonedWrites must count op only from when the caller gives up until op ends. The two
	// events can happen in either order. The first sets firstEventSeen, and the second decrements
	// the count.
	var firstEventSeen atomic.Bool
	err := in.do(stop, in.fs.fullSignal(), func(db *pebble.DB) error {
		defer func() {
			if firstEventSeen.Swap(true) {
				in.abandonedWrites.Add(-1)
			}
		}()
		return op(db)
	})

	if errors.Is(err, ErrStopped) || errors.Is(err, errFull) {
		in.abandonedWrites.Add(1)
		if firstEventSeen.Swap(true) {
			in.abandonedWrites.Add(-1)
		}
	}
	return err
}

// Pebble returns the underlying database for reads, which have no timeout. A failed instance
// remains readable until it is replaced. It must not be used after Close.
func (d *DB) Pebble() *pebble.DB { return d.current.Load().db }

// Failed returns why the database is unusable, or nil.
func (d *DB) Failed() error {
	in := d.current.Load()
	if !in.fs.isFenced() {
		return nil
	}
	if err := d.reopenErr.Load(); err != nil {
		return *err
	}
	return in.failure()
}

// Stalled reports whether a write is waiting for disk space.
func (d *DB) Stalled() bool { return isClosed(d.current.Load().fs.fullSignal()) }

// Close closes the database. If it has failed or does not close within timeout, it is fenced and
// abandoned, and Close returns paging.ErrIO. It is idempotent.
func (d *DB) Close(timeout time.Duration) (err error) {
	d.once.Do(func() {
		close(d.closing)
		d.reopener.Wait()
		err = d.current.Load().close(timeout)
	})
	return err
}

// Backoff range for reopening. The backoff only resets once the database has stayed healthy for
// maxReopenWait.
const (
	minReopenWait = 100 * time.Millisecond
	maxReopenWait = 30 * time.Second
	// maxLeakedInstances limits abandoned Pebble instances, which keep a few MiB each.
	maxLeakedInstances = 16
)

// reopenLoop reopens the database after each failure, until Close.
func (d *DB) reopenLoop() {
	retry := backoff.ExponentialBackOff{
		InitialInterval: min(minReopenWait, d.cfg.maxBackoff),
		MaxInterval:     d.cfg.maxBackoff,
		Multiplier:      2,
	}

	lastAttempt := time.Now()
	for leaked := 0; ; {
		// Sleep until the current instance fails. It stays fenced after a failed reopen, so the next
		// attempt then starts without waiting here.
		select {
		case <-d.closing:
			return
		case <-d.current.Load().fs.fenced:
		}

		// Every abandoned instance keeps its memory, so a disk that keeps failing must not be retried
		// forever.
		if leaked == maxLeakedInstances {
			err := fmt.Errorf("%w: failed %d times; fix the disk and restart the node",
				d.current.Load().failure(), maxLeakedInstances)
			d.reopenErr.Store(&err)
			d.cfg.Log.Error("giving up on reopening the database", "dir", d.cfg.Dir, "reason", err)
			return
		}

		if time.Since(lastAttempt) > maxReopenWait {
			retry.Reset()
		}

		select {
		case <-d.closing:
			return
		case <-time.After(retry.NextBackOff()):
		}

		leakedOne, err := d.reopen()
		lastAttempt = time.Now()
		if leakedOne {
			leaked++
		}
		if err != nil {
			d.reopenErr.Store(&err)
			continue
		}
		d.reopenErr.Store(nil)
		d.cfg.Log.Info("database reopened", "dir", d.cfg.Dir)
	}
}

// reopen replaces a failed instance if the disk is healthy. It reports whether another instance was
// leaked.
func (d *DB) reopen() (leaked bool, err error) {
	probeResult := make(chan error, 1)
	go func() { probeResult <- d.probeDisk() }() // may outlive this call if the disk hangs
	select {
	case err = <-probeResult:
	case <-d.closing:
		return false, paging.ErrClosed
	}
	if err != nil {
		return false, err
	}

	in, leaked, err := d.open(d.closing)
	if err != nil {
		return leaked, err
	}
	d.current.Store(in)
	return true, nil // the replaced instance is leaked
}

// probeDisk checks that the disk is writable and has enough space, because a failed open may leak
// an instance.
func (d *DB) probeDisk() error {
	fs := d.cfg.FS
	name := d.cfg.FS.PathJoin(d.cfg.Dir, "probe")
	usage, err := fs.GetDiskUsage(d.cfg.Dir)
	if err != nil && !errors.Is(err, vfs.ErrUnsupported) {
		return ClassifyError(err)
	}
	if err == nil && usage.TotalBytes > 0 && int64(usage.AvailBytes) < d.cfg.HeadroomBytes {
		return fmt.Errorf("disk full: %d bytes are free, %d are needed: %w",
			usage.AvailBytes, d.cfg.HeadroomBytes, paging.ErrNoSpace)
	}

	// Free space does not prove that the disk works, so also write and sync a small file.
	f, err := fs.Create(name, vfs.WriteCategoryUnspecified)
	if err != nil {
		return ClassifyError(err)
	}

	_, err = f.Write(make([]byte, 4096))
	if err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close(), fs.Remove(name)); err != nil {
		return ClassifyError(err)
	}
	return nil
}

// ClassifyError wraps a database error in paging.ErrNoSpace, paging.ErrCorrupt or paging.ErrIO.
func ClassifyError(err error) error {
	kind := paging.ErrIO
	if IsFull(err) {
		kind = paging.ErrNoSpace
	} else if isCorruption(err) {
		kind = paging.ErrCorrupt
	}
	return fmt.Errorf("%w: %w", err, kind)
}

// corruptionPattern matches the errors for corrupt files that Pebble does not mark as corruption.
var corruptionPattern = regexp.MustCompile(`object size mismatch|unknown to the objstorage provider|` +
	`(comparer|merger) name from file|may contain relevant WALs`) // the OPTIONS file has no checksum

// isCorruption reports whether err proves that the database's files are corrupt or incomplete. A failed
// system call is no such proof, even if Pebble calls it corruption, because a retry may succeed.
func isCorruption(err error) bool {
	if errno, ok := errors.AsType[syscall.Errno](err); ok && errno != syscall.ENOENT {
		return false
	}
	return pebble.IsCorruptionError(err) || errors.Is(err, os.ErrNotExist) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, pebble.ErrDBNotPristine) || corruptionPattern.MatchString(err.Error())
}

// databaseFilePattern matches the names of a database's files.
var databaseFilePattern = regexp.MustCompile(
	`^(\d{6,}\.(sst|log|blob)|(MANIFEST|OPTIONS)-\d+|marker\.(manifest|format-version)\..+|.+\.dbtmp|LOCK|probe)$`)

// Remove deletes the files of a closed database. It leaves any other files in dir.
func Remove(fs vfs.FS, dir string) error {
	names, err := fs.List(dir)
	for _, name := range names {
		if databaseFilePattern.MatchString(name) {
			err = errors.Join(err, fs.Remove(fs.PathJoin(dir, name)))
		}
	}
	return err
}
