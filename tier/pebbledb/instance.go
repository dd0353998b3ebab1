package pebbledb

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/kvtier/kvtier/paging"
)

// Memory of an instance beside its cache: two memtables, and the table readers.
const (
	memtableBytes = 4 << 20
	memtables     = 2
	openFiles     = 128
	// format is pinned: a new Pebble must not change a directory by itself.
	format = pebble.FormatValueSeparation
)

// instance is one Pebble. Every write goes through do: Pebble panics when used after
// Close, and whoever finds that its log cannot be written does not come back.
type instance struct {
	fs     *guardFS
	log    *slog.Logger
	reason atomic.Pointer[error] // why it is given up
	warned atomic.Int64          // when a failure in the background was logged last, Unix ns
	late   atomic.Int32          // of Write: what runs though nobody waits for it
	state  atomic.Int32
	db     *pebble.DB // constant once opened

	mu     sync.Mutex
	closed bool
	ops    sync.WaitGroup // none is added once closed
}

// States of an instance: a failure in the background ends the opening, but not what is
// open.
const (
	opening = iota
	opened
	failed
)

// openWithin is how long an opening may take. What it has to read and write is bounded by
// the memtables, so only a disk that hangs needs as long.
const openWithin = time.Minute

// open opens an instance, with errors as of Open. left: it was given up while Pebble was
// at it, and stays in memory.
func (d *DB) open(stop <-chan struct{}) (in *instance, left bool, err error) {
	if isClosed(stop) {
		return nil, false, fmt.Errorf("open database %s: %w", d.cfg.Dir, paging.ErrExpired)
	}
	in = &instance{
		fs:  &guardFS{FS: d.cfg.FS, counts: &d.Counts, stall: d.cfg.Stall, fenced: make(chan struct{}), full: make(chan struct{})},
		log: d.cfg.Log.With("dir", d.cfg.Dir),
	}
	in.fs.fail = in.giveUp
	opts := &pebble.Options{
		FS:                          in.fs,
		Logger:                      logger{in},
		ErrorIfNotExists:            d.cfg.MustExist,
		FormatMajorVersion:          format,
		CacheSize:                   d.cfg.CacheBytes,
		MaxOpenFiles:                openFiles,
		MemTableSize:                memtableBytes,
		MemTableStopWritesThreshold: memtables,
		EventListener: &pebble.EventListener{
			// Who reads what is damaged is told; without this the process would end.
			DataCorruption: func(info pebble.DataCorruptionInfo) {
				d.Counts.Corrupt.Add(1)
				in.log.Error("database corruption", "file", info.Path, "error", info.Details)
			},
			BackgroundError: in.backgroundError,
		},
	}
	// Names and keys are hashes: nothing to compress.
	opts.ApplyCompressionSettings(func() pebble.DBCompressionSettings { return pebble.DBCompressionNone })
	late := time.AfterFunc(openWithin, func() { in.failOpening(fmt.Errorf("the disk has not answered for %v", openWithin)) })
	defer late.Stop()
	var db *pebble.DB // not read before guard has said that it was set
	err = in.guard(stop, nil, func() (err error) {
		db, err = pebble.Open(d.cfg.Dir, opts)
		return err
	})
	switch {
	case err == nil && in.begin(db):
		return in, false, nil
	case errors.Is(err, pebble.ErrDBDoesNotExist):
		err = fmt.Errorf("%w: %w", err, paging.ErrNotFound)
	case errors.Is(err, ErrStopped):
		left, err = true, paging.ErrExpired
	case err == nil || errors.Is(err, errFenced):
		left, err = true, ClassifyError(in.why())
	default:
		err = ClassifyError(err)
	}
	in.fs.fence()
	return nil, left, fmt.Errorf("open database %s: %w", d.cfg.Dir, err)
}

// begin ends the opening. false: the instance was given up meanwhile.
func (in *instance) begin(db *pebble.DB) bool {
	in.db = db
	in.fs.patient.Store(true)
	return in.state.CompareAndSwap(opening, opened)
}

// failOpening gives the instance up if it is not open yet, and reports whether it was.
func (in *instance) failOpening(err error) bool {
	if in.state.CompareAndSwap(opening, failed) {
		in.giveUp(err)
	}
	return in.state.Load() == failed
}

// backgroundError is told of a flush or compaction that failed, which Pebble repeats
// at once, for ever. Who opens a database waits for that: it is given up. Later the next
// one is held back a little.
func (in *instance) backgroundError(err error) {
	if in.failOpening(err) {
		park()
	}
	in.fs.troubled.Store(true)
	now, last := time.Now().UnixNano(), in.warned.Load()
	if now-last > int64(time.Minute) && in.warned.CompareAndSwap(last, now) {
		in.log.Warn("database background error", "error", err)
	}
}

// giveUp marks the instance dead and cuts it off its files.
func (in *instance) giveUp(err error) {
	if in.reason.CompareAndSwap(nil, &err) {
		in.log.Error("database failed", "reason", err)
	}
	in.fs.fence()
}

// why is the reason for which the instance was given up.
func (in *instance) why() error {
	if r := in.reason.Load(); r != nil {
		return *r
	}
	return errFenced
}

// ErrStopped says that the caller waits for the database no longer.
var ErrStopped = errors.New("stopped waiting for the database")

var (
	// errFenced is what is left of an instance that was cut off its files.
	errFenced = errors.New("the database is cut off its files")
	errFull   = fmt.Errorf("the disk of the database is full, or too many files are open: %w", paging.ErrNoSpace)
	errLate   = errors.New("the disk has not taken what was written before")
)

// guard runs op on a goroutine of its own (owner: the caller, which waits; it ends with
// op), as it may be lost in Pebble. errFenced: the instance was given up. ErrStopped,
// errFull: stop or full was closed first; op goes on alone.
func (in *instance) guard(stop, full <-chan struct{}, op func() error) error {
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

// do is guard of op with the database.
func (in *instance) do(stop, full <-chan struct{}, op func(db *pebble.DB) error) error {
	in.mu.Lock()
	closed, fenced := in.closed, in.fs.isFenced()
	if !closed && !fenced {
		in.ops.Add(1)
	}
	in.mu.Unlock()
	switch {
	case closed: // which cuts it off too
		return paging.ErrClosed
	case fenced:
		return in.why()
	}
	err := in.guard(stop, full, func() error {
		defer in.ops.Done()
		return op(in.db)
	})
	if errors.Is(err, errFenced) {
		return in.why()
	}
	return err
}

func (in *instance) close(bound time.Duration) error {
	in.mu.Lock()
	in.closed = true
	in.mu.Unlock()
	if in.fs.isFenced() {
		return fmt.Errorf("database left behind: %w: %w", in.why(), paging.ErrIO)
	}
	cut := time.AfterFunc(bound, in.fs.fence)
	defer cut.Stop()
	err := in.guard(nil, nil, func() error {
		in.ops.Wait()
		return in.db.Close()
	})
	if errors.Is(err, errFenced) {
		if why := in.why(); !errors.Is(why, errFenced) { // it failed meanwhile
			return fmt.Errorf("database left behind: %w: %w", why, paging.ErrIO)
		}
		return fmt.Errorf("database does not close within %v: %w", bound, paging.ErrIO)
	}
	in.fs.fence()
	return err
}

// logger receives what Pebble says.
type logger struct{ in *instance }

func (logger) Infof(string, ...any) {}

func (l logger) Errorf(format string, args ...any) {
	l.in.log.Warn("database", "message", fmt.Sprintf(format, args...))
}

// Fatalf is called when the log or manifest cannot be written. It gives the instance up
// and does not return: Pebble would go on as if they had been.
func (l logger) Fatalf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	for _, a := range args {
		if cause, ok := a.(error); ok {
			err = fmt.Errorf("%w%.0w", err, cause) // whose text is there already
		}
	}
	l.in.giveUp(err)
	park()
}
