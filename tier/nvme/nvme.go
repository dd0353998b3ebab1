package nvme

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// Tier is a storage.Durable on a local disk. See the package comment for its terms and guarantees.
//
// Store allocates slots and passes the pages to the writer goroutines (store.go). The committer
// then syncs them and adds their records to the index (commit.go). Loads run on the reader
// goroutines (load.go). In the background, the preallocator creates segments (grow.go), and two
// loops watch the disk's health (health.go, loss.go).
type Tier struct {
	eraseMu sync.Mutex // held throughout Erase, which skips what another call has begun; precedes mu

	// Constant after Open.
	cfg           Config
	log           *slog.Logger
	vol           volume
	lock          io.Closer
	pacer         *pacer
	bounceBuffers *bouncePool
	index         *index

	// Goroutines and their inputs.
	workers      sync.WaitGroup
	closing      chan struct{} // closed by Close
	closeOnce    sync.Once
	closeErr     error
	writes       chan *run
	reads        chan *read
	growNow      chan struct{} // wakes the preallocator
	maintainNow  chan struct{} // wakes maintenanceLoop
	writeTimers  []ioTimer     // one per writer, followed by the background timers
	namespaceSem chan struct{} // serializes namespace updates

	counters     counters
	indexCorrupt atomic.Bool // wipe the tier when its files are released

	queue commitQueue // has its own lock

	mu sync.Mutex
	space
	status
}

var _ storage.Durable = (*Tier)(nil)

// Positions of the background timers in Tier.writeTimers, counted from Config.WriteDepth.
const (
	committerTimer = iota
	preallocatorTimer
	namespaceTimer
	backgroundTimers // number of background timers
)

// Open opens or creates a tier. Call Recover before storing or loading pages. ctx bounds the wait
// for the disk.
//
// On error, all resources are released and existing data is untouched, apart from the segments that
// Config.Reserve has no room for, and with two more exceptions. If the disk hangs for a minute
// (paging.ErrIO), resources are released once it responds. If the index is corrupt or incomplete, or
// the tier has another owner (paging.ErrCorrupt), the tier is wiped so that the next Open starts empty.
func Open(ctx context.Context, cfg Config) (*Tier, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}

	var t *Tier
	err = withWatchdog(ctx, cfg.stallTimeout, func(ctx context.Context, heartbeat *atomic.Int64) (err error) {
		t, err = open(ctx, cfg, heartbeat)
		return err
	}, func() {
		if err := t.Close(); err != nil {
			cfg.Logger.Warn("failed to close an nvme tier that opened after its timeout", "error", err)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("open nvme tier %s: %w", cfg.Dir, err)
	}
	return t, nil
}

// open does the work of Open under the watchdog. It increments heartbeat to show progress.
func open(ctx context.Context, cfg Config, heartbeat *atomic.Int64) (*Tier, error) {
	dir, err := openDirectory(cfg.volume, cfg.Dir, cfg.MustExist)
	if err != nil {
		return nil, err
	}

	heartbeat.Add(1)
	t := &Tier{
		cfg: cfg, log: cfg.Logger, vol: cfg.volume, lock: dir.lock,
		pacer:         newPacer(cfg.WriteDepth, cfg.WriteBytesPerSecond),
		bounceBuffers: cfg.bounceBuffers,
		closing:       make(chan struct{}),
		writes:        make(chan *run),
		reads:         make(chan *read),
		growNow:       make(chan struct{}, 1),
		maintainNow:   make(chan struct{}, 1),
		writeTimers:   make([]ioTimer, cfg.WriteDepth+backgroundTimers),
		namespaceSem:  make(chan struct{}, 1),
	}

	t.queue.init()
	t.space.init(cfg.SegmentBytes)
	t.growBackoff = backoff.ExponentialBackOff{
		InitialInterval: cfg.growRetryDelay,
		MaxInterval:     maxGrowWait,
		Multiplier:      2,
	}
	t.status.init()
	if err := t.openContents(ctx, dir, heartbeat); err != nil {
		return nil, errors.Join(t.resetIfCorrupt(err), t.releaseFiles())
	}
	t.start()
	return t, nil
}

// openContents opens the index and the segments.
func (t *Tier) openContents(ctx context.Context, dir *directory, heartbeat *atomic.Int64) error {
	if t.cfg.Reserve != nil {
		if _, err := dir.makeRoom(t.vol, t.cfg.Reserve()); err != nil {
			return fmt.Errorf("delete segments to free space: %w: %w", err, paging.ErrIO)
		}
	}
	if err := t.prepareIndex(dir); err != nil {
		return err
	}
	idx, err := openIndex(ctx.Done(), t.indexConfig(dir.isNew))
	if err != nil {
		return err
	}

	t.index = idx
	if dir.isNew {
		if err := t.vol.Mkdir(segmentDir); err != nil {
			return fmt.Errorf("create segments: %w", err)
		}
	}
	if err := removeLeftovers(t.vol, dir.entries); err != nil {
		return fmt.Errorf("remove unfinished segments: %w: %w", err, paging.ErrIO)
	}

	if err := t.openSegments(dir.entries, heartbeat); err != nil {
		return err
	}

	known, err := idx.namespaces(ctx.Done(), heartbeat)
	if err != nil {
		return fmt.Errorf("read namespaces: %w", pebbledb.ClassifyError(err))
	}
	t.setNamespaces(known)
	return nil
}

// prepareIndex checks the tier's owner, removes a leftover index and, with Config.ProbeFirst, tests
// that the disk is writable.
func (t *Tier) prepareIndex(dir *directory) error {
	if err := t.checkOwner(); err != nil {
		return err
	}

	indexCfg := t.indexConfig(dir.isNew)
	switch {
	case !dir.isNew && !dir.hasIndex:
		return fmt.Errorf("the index is missing: %w", paging.ErrCorrupt)
	case dir.isNew && dir.hasIndex: // left by a reset or an interrupted creation
		if err := pebbledb.Remove(indexCfg.FS, indexCfg.Dir); err != nil {
			return fmt.Errorf("remove the old index: %w", err)
		}
	}

	if !t.cfg.ProbeFirst {
		return nil
	}
	if free, _, err := t.vol.FreeBytes(); err == nil && free < indexCfg.HeadroomBytes {
		return fmt.Errorf("%d bytes are free, the index needs %d: %w", free, indexCfg.HeadroomBytes, syscall.ENOSPC)
	}
	return t.writeProbe()
}

// openSegments opens the segment files. It skips those that the file system reports as corrupt, and
// Recover drops their records.
func (t *Tier) openSegments(entries []entry, heartbeat *atomic.Int64) error {
	for _, e := range entries {
		id, ok := segmentNumber(e.name)
		if !ok || e.isTruncated() {
			continue
		}

		t.nextSegment = max(t.nextSegment, id+1)
		f, err := t.vol.Open(filepath.Join(segmentDir, e.name))
		heartbeat.Add(1)
		if errors.Is(err, syscall.EUCLEAN) || errors.Is(err, syscall.EBADMSG) {
			t.log.Warn("skipping a corrupt segment; its pages are lost", "segment", uint32(id), "error", err)
			continue
		}
		if err != nil {
			return fmt.Errorf("open segment: %w: %w", err, paging.ErrIO)
		}
		t.segments[id] = &segment{id: id, file: f, bytes: min(f.Bytes(), maxSegmentBytes) &^ (paging.UnitBytes - 1)}
	}
	return nil
}

// indexConfig returns the index's Pebble configuration. create allows a new database.
func (t *Tier) indexConfig(create bool) pebbledb.Config {
	return pebbledb.Config{
		FS: t.cfg.index, Dir: filepath.Join(t.cfg.Dir, indexName), MustExist: !create, Log: t.log,
		HeadroomBytes: (t.cfg.headroomBytes + 1) / 2, // must be less than what segments leave free
		Stall:         func() { t.bypass("disk full: the index cannot be written") },
	}
}

// start launches the goroutines. Close joins them.
func (t *Tier) start() {
	for range t.cfg.ReadDepth {
		t.workers.Go(t.reader)
	}
	for i := range t.cfg.WriteDepth {
		t.workers.Go(func() { t.writer(&t.writeTimers[i]) })
	}
	t.workers.Go(func() { t.committer(&t.writeTimers[t.cfg.WriteDepth+committerTimer]) })
	t.workers.Go(func() { t.preallocator(&t.writeTimers[t.cfg.WriteDepth+preallocatorTimer]) })
	t.workers.Go(t.maintenanceLoop)
	t.workers.Go(t.lossCheckLoop)
	if t.cfg.Reserve != nil {
		t.workers.Go(t.reserveLoop)
	}
}

// How long Close waits for running I/O, normally and on a full disk.
const (
	closeTimeout        = 10 * time.Second
	stalledCloseTimeout = time.Second
)

// Close fails running calls with paging.ErrClosed, commits pending deletes and releases all
// resources. If the disk hangs for 10 s, it returns paging.ErrIO. The directory then stays locked
// until the I/O ends, because a late write could still reach the disk.
func (t *Tier) Close() error {
	t.closeOnce.Do(func() { t.closeErr = t.close() })
	return t.closeErr
}

func (t *Tier) close() error {
	// Reject new calls, and then tell every goroutine to stop. The committer drains its queue
	// first.
	t.mu.Lock()
	t.state = storage.Closed
	t.reason = ""
	t.mu.Unlock()

	close(t.closing)
	t.pacer.close()
	t.queue.close()

	// Wait for the workers on another goroutine, because one of them may be stuck in disk I/O.
	workersDone := make(chan struct{})
	go func() {
		t.workers.Wait()
		close(workersDone)
	}()

	wait := closeTimeout
	if t.index.Stalled() {
		wait = stalledCloseTimeout // the committer cannot finish until the index is closed
	}

	timeout := time.NewTimer(wait)
	defer timeout.Stop()

	select {
	case <-workersDone:
		return errors.Join(t.index.Close(closeTimeout), t.releaseFiles())
	case <-timeout.C:
	}

	// Closing the index may unblock the workers.
	indexErr := t.index.Close(stalledCloseTimeout)
	select {
	case <-workersDone:
		return errors.Join(indexErr, t.releaseFiles())
	default:
	}

	// Still hung. Release the files in the background once the disk responds.
	go func() {
		<-workersDone
		t.releaseFiles() //nolint:errcheck // Close has already returned
	}()
	return errors.Join(fmt.Errorf("the disk is not responding: %w", paging.ErrIO), indexErr)
}

// releaseFiles closes everything that Open opened.
func (t *Tier) releaseFiles() error {
	var errs []error
	if t.index != nil {
		errs = append(errs, t.index.Close(closeTimeout))
	}

	for _, s := range t.segments {
		errs = append(errs, s.file.Close())
	}

	for _, s := range t.segmentsToDelete { // left on disk as empty segments
		errs = append(errs, s.file.Close())
	}

	if t.indexCorrupt.Load() {
		errs = append(errs, removePages(t.vol))
	}
	t.bounceBuffers.close()
	return errors.Join(append(errs, t.lock.Close())...)
}

// ioTimer records when a worker's current I/O began, so that maintenanceLoop can detect a hang.
type ioTimer struct{ since atomic.Pointer[time.Time] } // nil when idle

func (c *ioTimer) begin() { now := time.Now(); c.since.Store(&now) }
func (c *ioTimer) end()   { c.since.Store(nil) }

// exceeds reports whether the current I/O has run for longer than d, by the monotonic clock.
func (c *ioTimer) exceeds(now time.Time, d time.Duration) bool {
	since := c.since.Load()
	return since != nil && now.Sub(*since) > d
}

// segmentError wraps a segment I/O error in the matching sentinel.
func segmentError(op string, id paging.ExtentID, err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s segment %d: the file is truncated: %w", op, id, paging.ErrCorrupt)
	}
	return fmt.Errorf("%s segment %d: %w: %w", op, id, err, paging.ErrIO)
}
