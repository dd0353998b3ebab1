package pebbledb

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/internal/private"
	"github.com/kvtier/kvtier/paging"
)

// Limits on an instance's memory, in addition to its block cache.
const (
	memtableBytes = 4 << 20
	maxMemtables  = 2
	maxOpenFiles  = 128
	// format is fixed so that a Pebble upgrade does not migrate the directory.
	format = pebble.FormatValueSeparation
)

// instance is one open pebble.DB. When it fails, it is abandoned and fenced: guardFS blocks its
// file writes forever, so that a new instance can safely open the same files.
//
// All writes go through do, because Pebble panics if it is used after Close, and because a
// goroutine that hits a log error never returns.
type instance struct {
	fs              *guardFS
	log             *slog.Logger
	reason          atomic.Pointer[error] // why it was abandoned
	lastWarning     atomic.Int64          // when a background error was last logged, in Unix ns
	abandonedWrites atomic.Int32          // abandoned Writes that are still running
	state           atomic.Int32
	db              *pebble.DB // constant once opened

	mu     sync.Mutex
	closed bool
	ops    sync.WaitGroup // running operations; none start once closed
}

// Instance states. A background error is fatal only while opening.
const (
	stateOpening = iota
	stateOpened
	stateFailed
)

// openTimeout bounds opening. Opening only replays a few small memtables, so it takes this long
// only on a hung disk.
const openTimeout = time.Minute

// restrictDir makes an existing directory private. A copy or a volume manager may have opened it up. A failure is no
// reason to lose the cache, since some file systems have no modes and a parent may protect the files.
func (d *DB) restrictDir() {
	if vfs.Root(d.cfg.FS) != vfs.Default {
		return // the path is not one of the operating system
	}
	if err := private.Restrict(d.cfg.Dir); err != nil {
		d.cfg.Log.Warn("other local users may be able to read the database", "error", err)
	}
}

// open opens an instance, and returns the same errors as Open. leaked is true if the instance was
// abandoned while pebble.Open was still running.
func (d *DB) open(stop <-chan struct{}) (in *instance, leaked bool, err error) {
	if isClosed(stop) {
		return nil, false, fmt.Errorf("open database %s: %w", d.cfg.Dir, paging.ErrExpired)
	}

	in = &instance{
		fs: &guardFS{
			FS:      d.cfg.FS,
			counts:  &d.Counts,
			onStall: d.cfg.Stall,
			fenced:  make(chan struct{}),
			full:    make(chan struct{}),
		},
		log: d.cfg.Log.With("dir", d.cfg.Dir),
	}

	in.fs.fail = in.abandon
	opts := &pebble.Options{
		FS:                          in.fs,
		Logger:                      logger{in},
		ErrorIfNotExists:            d.cfg.MustExist,
		ReadOnly:                    d.cfg.ReadOnly,
		FormatMajorVersion:          format,
		CacheSize:                   d.cfg.CacheBytes,
		MaxOpenFiles:                maxOpenFiles,
		MemTableSize:                memtableBytes,
		MemTableStopWritesThreshold: maxMemtables,
		EventListener: &pebble.EventListener{
			// Without this handler Pebble exits the process. The reader still gets an error.
			DataCorruption: func(info pebble.DataCorruptionInfo) {
				d.Counts.Corrupt.Add(1)
				in.log.Error("database corruption", "file", info.Path, "error", info.Details)
			},
			BackgroundError: in.backgroundError,
		},
	}

	// The data is mostly hashes, which do not compress.
	opts.ApplyCompressionSettings(func() pebble.DBCompressionSettings { return pebble.DBCompressionNone })
	timeout := time.AfterFunc(openTimeout,
		func() { in.failOpening(fmt.Errorf("the disk has not responded for %v", openTimeout)) })
	defer timeout.Stop()

	var db *pebble.DB // only read after pebble.Open has returned
	result := make(chan error, 1)
	err = in.runAbandonable(stop, nil, func() (err error) {
		d.restrictDir()
		db, err = pebble.Open(d.cfg.Dir, opts)
		result <- err
		return err
	})

	// pebble.Open cannot be interrupted, and abandoning it leaks its goroutines. It finishes
	// quickly on a healthy disk, so wait a little longer, and let the caller close the database
	// normally.
	if errors.Is(err, ErrStopped) {
		select {
		case err = <-result:
		case <-in.fs.fenced:
		case <-time.After(writeTimeout):
		}
	}

	// Classify the result. If the instance was abandoned inside pebble.Open, its goroutines cannot
	// be stopped, and fencing keeps them from writing to the files.
	switch {
	case err == nil && in.markOpened(db):
		return in, false, nil
	case errors.Is(err, pebble.ErrDBDoesNotExist):
		err = fmt.Errorf("%w: %w", err, paging.ErrNotFound)
	case errors.Is(err, ErrStopped):
		leaked = true
		err = paging.ErrExpired
	case err == nil || errors.Is(err, errFenced):
		leaked = true
		err = ClassifyError(in.failure())
	default:
		err = ClassifyError(err)
	}
	in.fs.fence()
	return nil, leaked, fmt.Errorf("open database %s: %w", d.cfg.Dir, err)
}

// markOpened completes opening. It returns false if the instance was abandoned meanwhile.
func (in *instance) markOpened(db *pebble.DB) bool {
	in.db = db
	in.fs.opened.Store(true)
	return in.state.CompareAndSwap(stateOpening, stateOpened)
}

// failOpening abandons the instance if it is still opening, and reports whether opening has failed.
func (in *instance) failOpening(err error) bool {
	if in.state.CompareAndSwap(stateOpening, stateFailed) {
		in.abandon(err)
	}
	return in.state.Load() == stateFailed
}

// backgroundError handles a failed flush or compaction, which Pebble would retry in a tight loop.
// During opening, that would block forever, so the instance is abandoned. Afterwards, retries are
// slowed down.
func (in *instance) backgroundError(err error) {
	if in.failOpening(err) {
		blockForever()
	}
	in.fs.delayCreate.Store(true)

	// Log at most once a minute.
	now := time.Now().UnixNano()
	last := in.lastWarning.Load()
	if now-last > int64(time.Minute) && in.lastWarning.CompareAndSwap(last, now) {
		in.log.Warn("database background error", "error", err)
	}
}

// abandon marks the instance as failed and fences it.
func (in *instance) abandon(err error) {
	if in.reason.CompareAndSwap(nil, &err) {
		in.log.Error("database failed", "reason", err)
	}
	in.fs.fence()
}

// failure returns why the instance was abandoned.
func (in *instance) failure() error {
	if r := in.reason.Load(); r != nil {
		return *r
	}
	return errFenced
}

// ErrStopped means that the caller stopped waiting for an operation.
var ErrStopped = errors.New("stopped waiting for the database")

var (
	errFenced       = errors.New("the database is fenced off from its files")
	errFull         = fmt.Errorf("the database's disk is full, or too many files are open: %w", paging.ErrNoSpace)
	errWritePending = errors.New("an earlier database write is still pending")
)

// runAbandonable runs op on its own goroutine, because op may never return. If the instance is
// fenced, or stop or full is closed first, it returns errFenced, ErrStopped or errFull and leaves
// op running.
func (in *instance) runAbandonable(stop, full <-chan struct{}, op func() error) error {
	result := make(chan error, 1)
	go func() { result <- op() }()
	select {
	case err := <-result:
		return err
	case <-in.fs.fenced:
		return errFenced
	case <-stop:
		return ErrStopped
	case <-full:
		return errFull
	}
}

// do runs op through runAbandonable, unless the instance is closed or fenced.
func (in *instance) do(stop, full <-chan struct{}, op func(db *pebble.DB) error) error {
	// Register the operation under the lock, so that close either waits for it or prevents it.
	in.mu.Lock()
	closed := in.closed
	fenced := in.fs.isFenced()
	if !closed && !fenced {
		in.ops.Add(1)
	}
	in.mu.Unlock()

	switch {
	case closed: // checked first, because closing also fences
		return paging.ErrClosed
	case fenced:
		return in.failure()
	}

	err := in.runAbandonable(stop, full, func() error {
		defer in.ops.Done()
		return op(in.db)
	})

	if errors.Is(err, errFenced) {
		return in.failure()
	}
	return err
}

// close waits for running operations and closes Pebble. If that takes longer than timeout, it
// fences the instance and returns paging.ErrIO.
func (in *instance) close(timeout time.Duration) error {
	in.mu.Lock()
	in.closed = true
	in.mu.Unlock()

	if in.fs.isFenced() {
		return fmt.Errorf("database abandoned: %w: %w", in.failure(), paging.ErrIO)
	}

	// Fencing is what makes runAbandonable return if the operations or Pebble's Close hang.
	fenceTimer := time.AfterFunc(timeout, in.fs.fence)
	defer fenceTimer.Stop()

	err := in.runAbandonable(nil, nil, func() error {
		in.ops.Wait()
		return in.db.Close()
	})

	if errors.Is(err, errFenced) {
		if reason := in.failure(); !errors.Is(reason, errFenced) { // it failed while closing
			return fmt.Errorf("database abandoned: %w: %w", reason, paging.ErrIO)
		}
		return fmt.Errorf("database did not close within %v: %w", timeout, paging.ErrIO)
	}
	in.fs.fence()
	return err
}

// logger adapts Pebble's logging to slog.
type logger struct{ in *instance }

func (logger) Infof(string, ...any) {}

func (l logger) Errorf(format string, args ...any) {
	l.in.log.Warn("database", "message", fmt.Sprintf(format, args...))
}

// Fatalf is called when the log or manifest cannot be written. It must not return, or Pebble would
// continue as if the write had succeeded.
func (l logger) Fatalf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	for _, a := range args {
		if cause, ok := a.(error); ok {
			err = fmt.Errorf("%w%.0w", err, cause) // wrap the cause without repeating its text
		}
	}
	l.in.abandon(err)
	blockForever()
}
