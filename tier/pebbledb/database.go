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

	"github.com/kvtier/kvtier/paging"
)

// Config says where a database lies.
type Config struct {
	FS            vfs.FS // nil: that of the machine
	Dir           string
	MustExist     bool         // false: it is made if it does not exist
	CacheBytes    int64        // of blocks that were read
	HeadroomBytes int64        // must be free before it is opened again. 0: 16 MiB
	Log           *slog.Logger // is told when it fails and when it is back. nil: nobody
	Stall         func()       // called when a write begins to wait for room. nil: nobody

	longest time.Duration // between two openings. 0: lastWait; a seam of tests
}

// defaultRoomBytes is more than an opening writes: two memtables as tables, a log and a
// manifest.
const defaultRoomBytes = 4 * memtableBytes

// Counts is what a database did since Open.
type Counts struct {
	WrittenBytes atomic.Int64
	Syncs        atomic.Int64
	Corrupt      atomic.Int64 // corruptions that Pebble reported
}

// DB is a database that is open.
type DB struct {
	Counts Counts

	cfg     Config
	now     atomic.Pointer[instance]
	trouble atomic.Pointer[error] // why it is not open again yet
	closing chan struct{}
	once    sync.Once
	keeper  sync.WaitGroup
}

// Open opens a database. It ends with paging.ErrNoSpace on a full disk, with paging.ErrIO
// on one that fails or does not answer within a minute, with paging.ErrExpired when stop,
// if not nil, is closed, and with paging.ErrNotFound if there must be one and is none.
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
		cfg.HeadroomBytes = defaultRoomBytes
	}
	if cfg.longest == 0 {
		cfg.longest = lastWait
	}
	d := &DB{cfg: cfg, closing: make(chan struct{})}
	in, _, err := d.open(stop)
	if err != nil {
		return nil, err
	}
	d.cfg.MustExist = true
	d.now.Store(in)
	d.keeper.Go(d.keep) // owner: the DB; ends at Close
	return d, nil
}

// Do runs op with the database and waits for it. An error if the database failed, or stop,
// if not nil, was closed first: whether op takes effect is then unknown, and what it uses
// must be left alone. paging.ErrClosed after Close.
func (d *DB) Do(stop <-chan struct{}, op func(db *pebble.DB) error) error {
	return d.now.Load().do(stop, nil, op)
}

// writeWithin is how long Write waits for a disk that does not answer.
const writeWithin = 10 * time.Second

// Write is Do for who cannot wait until the disk has room, or answers: then it is an error,
// as for Do. What it began goes on alone, and no Write begins before that has ended, which
// could be overtaken.
func (d *DB) Write(op func(db *pebble.DB) error) error {
	in := d.now.Load()
	if in.late.Load() > 0 {
		return errLate
	}
	stop := make(chan struct{})
	timer := time.AfterFunc(writeWithin, func() { close(stop) })
	defer timer.Stop()
	var over atomic.Bool // op has ended, or nobody waits for it
	err := in.do(stop, in.fs.isFull(), func(db *pebble.DB) error {
		defer func() {
			if over.Swap(true) {
				in.late.Add(-1)
			}
		}()
		return op(db)
	})
	if errors.Is(err, ErrStopped) || errors.Is(err, errFull) {
		in.late.Add(1)
		if over.Swap(true) {
			in.late.Add(-1)
		}
	}
	return err
}

// Pebble is the database for reading, without a bound and not after Close. One that failed
// can be read until it is open again.
func (d *DB) Pebble() *pebble.DB { return d.now.Load().db }

// Failed says why the database cannot be used; nil: it can.
func (d *DB) Failed() error {
	in := d.now.Load()
	if !in.fs.isFenced() {
		return nil
	}
	if err := d.trouble.Load(); err != nil {
		return *err
	}
	return in.why()
}

// Stalled reports whether a write waits for room on the disk.
func (d *DB) Stalled() bool { return isClosed(d.now.Load().fs.isFull()) }

// Close ends the use of the database within the bound. One that failed, or does not close
// in time, is cut off its files and left behind: paging.ErrIO. A second call does nothing.
func (d *DB) Close(bound time.Duration) (err error) {
	d.once.Do(func() {
		close(d.closing)
		d.keeper.Wait()
		err = d.now.Load().close(bound)
	})
	return err
}

// Waits before a database that failed is opened again, doubled each time. One that fails
// again soon after goes on where it was.
const (
	firstWait = 100 * time.Millisecond
	lastWait  = 30 * time.Second
	// maxLeft bounds the instances that are left behind, some MiB each.
	maxLeft = 16
)

// keep opens the database again whenever it has failed.
func (d *DB) keep() {
	wait, since := firstWait, time.Now()
	for left := 0; ; {
		select {
		case <-d.closing:
			return
		case <-d.now.Load().fs.fenced:
		}
		if left == maxLeft {
			err := fmt.Errorf("%w: it failed %d times: start the node again when the disk is mended", d.now.Load().why(), maxLeft)
			d.trouble.Store(&err)
			d.cfg.Log.Error("database stays closed", "dir", d.cfg.Dir, "reason", err)
			return
		}
		if time.Since(since) > lastWait {
			wait = firstWait
		}
		select {
		case <-d.closing:
			return
		case <-time.After(min(wait, d.cfg.longest)):
		}
		wait = min(2*wait, d.cfg.longest)
		gone, err := d.reopen()
		since = time.Now()
		if gone {
			left++
		}
		if err != nil {
			d.trouble.Store(&err)
			continue
		}
		d.trouble.Store(nil)
		d.cfg.Log.Info("database opened again", "dir", d.cfg.Dir)
	}
}

// reopen replaces an instance that failed, if the disk can have another one. left: one
// more stays in memory.
func (d *DB) reopen() (left bool, err error) {
	tried := make(chan error, 1)
	go func() { tried <- d.tryDisk() }() // owner: keep; ends when the disk answers; one
	select {
	case err = <-tried:
	case <-d.closing:
		return false, paging.ErrClosed
	}
	if err != nil {
		return false, err
	}
	in, left, err := d.open(d.closing)
	if err != nil {
		return left, err
	}
	d.now.Store(in)
	return true, nil
}

// tryDisk finds out whether the disk takes a write and has the room that an opening needs:
// one that fails may leave an instance behind.
func (d *DB) tryDisk() error {
	fs, name := d.cfg.FS, d.cfg.FS.PathJoin(d.cfg.Dir, "probe")
	usage, err := fs.GetDiskUsage(d.cfg.Dir)
	if err != nil && !errors.Is(err, vfs.ErrUnsupported) {
		return ClassifyError(err)
	}
	if err == nil && int64(usage.AvailBytes) < d.cfg.HeadroomBytes {
		return fmt.Errorf("disk full: %d bytes are free, %d are needed: %w", usage.AvailBytes, d.cfg.HeadroomBytes, paging.ErrNoSpace)
	}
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

// ClassifyError adds to an error of the database which kind it is: paging.ErrNoSpace,
// paging.ErrCorrupt or else paging.ErrIO.
func ClassifyError(err error) error {
	kind := paging.ErrIO
	if IsFull(err) {
		kind = paging.ErrNoSpace
	} else if pebble.IsCorruptionError(err) {
		kind = paging.ErrCorrupt
	}
	return fmt.Errorf("%w: %w", err, kind)
}
