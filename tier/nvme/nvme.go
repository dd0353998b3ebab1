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

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// Tier is a tier.Durable on a local disk.
type Tier struct {
	// Constant after Open.
	cfg      Config
	log      *slog.Logger
	vol      volume
	lock     io.Closer
	pace     *pacer
	bounces  *bouncePool
	manifest *manifest

	// Goroutines and what they are fed with.
	workers   sync.WaitGroup
	closing   chan struct{} // closed by Close
	closeOnce sync.Once
	closeErr  error
	writes    chan *run
	reads     chan *read
	growNow   chan struct{} // wakes the pre-writer, capacity 1
	keepNow   chan struct{} // wakes the keeper, capacity 1
	busy      []ioClock     // of the writers, the committer, the pre-writer and who has naming
	naming    chan struct{} // holds one: who writes a namespace to the index

	counters counters
	damaged  atomic.Bool // the index is: everything goes when the files are released

	queue commitQueue // has its own lock

	mu sync.Mutex
	space
	status
}

var _ tier.Durable = (*Tier)(nil)

// Open opens or creates a tier; ctx bounds the wait for the disk. On error
// everything is released and what lies there stays as it is: paging.ErrNoSpace and
// paging.ErrIO are the disk's fault. What a disk holds that says nothing for a minute
// (paging.ErrIO) is released when it answers. After paging.ErrCorrupt, the index is damaged,
// the directory is empty: a second call makes a new tier. Recover must be called before pages
// can be stored or loaded.
func Open(ctx context.Context, cfg Config) (*Tier, error) {
	cfg, err := cfg.withDefaults()
	if err != nil {
		return nil, err
	}
	var t *Tier
	err = answered(ctx, cfg.silent, func(ctx context.Context, heard *atomic.Int64) (err error) {
		t, err = open(ctx, cfg, heard)
		return err
	}, func() {
		if err := t.Close(); err != nil {
			cfg.Logger.Warn("nvme tier that was opened too late", "error", err)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("open nvme tier %s: %w", cfg.Dir, err)
	}
	return t, nil
}

func open(ctx context.Context, cfg Config, heard *atomic.Int64) (*Tier, error) {
	dir, err := openDirectory(cfg.volume, cfg.Dir)
	if err != nil {
		return nil, err
	}
	heard.Add(1)
	t := &Tier{
		cfg: cfg, log: cfg.Logger, vol: cfg.volume, lock: dir.lock,
		pace:    newPacer(cfg.WriteBytesPerSecond),
		bounces: cfg.bounces,
		closing: make(chan struct{}),
		writes:  make(chan *run),
		reads:   make(chan *read),
		growNow: make(chan struct{}, 1),
		keepNow: make(chan struct{}, 1),
		busy:    make([]ioClock, writeDepth+3),
		naming:  make(chan struct{}, 1),
	}
	t.queue.init()
	t.space.init(cfg.SegmentBytes)
	t.status.init()
	if err := t.openContents(ctx, dir, heard); err != nil {
		return nil, errors.Join(t.judge(err), t.releaseFiles())
	}
	t.start()
	return t, nil
}

// openContents opens the index and the segments.
func (t *Tier) openContents(ctx context.Context, dir *directory, heard *atomic.Int64) error {
	m, err := openManifest(ctx.Done(), t.indexConfig(dir.fresh))
	if err != nil {
		return err
	}
	t.manifest = m
	if dir.fresh {
		if err := t.vol.Mkdir(segmentDir); err != nil {
			return fmt.Errorf("create segments: %w", err)
		}
	}
	if err := removeLeftovers(t.vol, dir.entries); err != nil {
		return fmt.Errorf("remove unfinished segments: %w: %w", err, paging.ErrIO)
	}
	if err := t.openSegments(dir.entries, heard); err != nil {
		return err
	}
	known, err := m.namespaces(ctx.Done(), heard)
	if err != nil {
		return fmt.Errorf("read namespaces: %w", pebbledb.ClassifyError(err))
	}
	t.setNamespaces(known)
	return nil
}

// openSegments opens the files of pages. One that the file system calls damaged is left alone,
// and missing to Recover.
func (t *Tier) openSegments(entries []entry, heard *atomic.Int64) error {
	for _, e := range entries {
		id, ok := segmentNumber(e.name)
		if !ok || e.empty() {
			continue
		}
		t.nextSegment = max(t.nextSegment, id+1)
		f, err := t.vol.Open(filepath.Join(segmentDir, e.name))
		heard.Add(1)
		if errors.Is(err, syscall.EUCLEAN) || errors.Is(err, syscall.EBADMSG) {
			t.log.Warn("segment is damaged: its pages are given up", "segment", uint32(id), "error", err)
			continue
		}
		if err != nil {
			return fmt.Errorf("open segment: %w: %w", err, paging.ErrIO)
		}
		t.segments[id] = &segment{id: id, file: f, bytes: f.Bytes() &^ (paging.UnitBytes - 1)}
	}
	return nil
}

func (t *Tier) indexConfig(create bool) pebbledb.Config {
	return pebbledb.Config{
		FS: t.cfg.index, Dir: filepath.Join(t.cfg.Dir, indexName), MustExist: !create, Log: t.log,
		HeadroomBytes: (t.cfg.roomBytes + 1) / 2, // less than segments leave free
		Stall:         func() { t.bypass("disk full: the index cannot be written") },
	}
}

// start starts the goroutines of the tier; all end at Close.
func (t *Tier) start() {
	for range t.cfg.Readers {
		t.workers.Go(t.reader)
	}
	for i := range writeDepth {
		t.workers.Go(func() { t.writer(&t.busy[i]) })
	}
	t.workers.Go(func() { t.committer(&t.busy[writeDepth]) })
	t.workers.Go(func() { t.prewriter(&t.busy[writeDepth+1]) })
	t.workers.Go(t.keeper)
}

// Kind is tier.NVMe.
func (t *Tier) Kind() paging.Tier { return paging.TierNVMe }

// closeBound is how long Close waits for I/O that runs.
const (
	closeBound   = 10 * time.Second
	stalledBound = time.Second
)

// Close ends running calls with paging.ErrClosed, makes pending removals
// durable and releases everything. If the disk does not answer within 10 s it
// returns an error that is a paging.ErrIO; the directory then stays locked
// until it does answer or the process ends, as a late write may still land.
func (t *Tier) Close() error {
	t.closeOnce.Do(func() { t.closeErr = t.close() })
	return t.closeErr
}

func (t *Tier) close() error {
	t.mu.Lock()
	t.state = tier.Closed
	t.reason = ""
	t.mu.Unlock()
	close(t.closing)
	t.pace.close()
	t.queue.close()

	ended := make(chan struct{})
	go func() { // owner: Close; ends when the last I/O does
		t.workers.Wait()
		close(ended)
	}()
	wait := closeBound
	if t.manifest.Stalled() {
		wait = stalledBound // the committer ends when the index is cut off
	}
	bound := time.NewTimer(wait)
	defer bound.Stop()
	select {
	case <-ended:
		return errors.Join(t.manifest.Close(closeBound), t.releaseFiles())
	case <-bound.C:
	}
	indexErr := t.manifest.Close(stalledBound)
	select {
	case <-ended:
		return errors.Join(indexErr, t.releaseFiles())
	default:
	}
	go func() { // owner: the process; ends when the disk answers
		<-ended
		t.releaseFiles() //nolint:errcheck // nobody is left to be told
	}()
	return errors.Join(fmt.Errorf("the disk does not answer: %w", paging.ErrIO), indexErr)
}

// releaseFiles closes what Open opened, but the index if it was closed before.
func (t *Tier) releaseFiles() error {
	var errs []error
	if t.manifest != nil {
		errs = append(errs, t.manifest.Close(closeBound))
	}
	for _, s := range t.segments {
		errs = append(errs, s.file.Close())
	}
	for _, s := range t.dropped { // they stay, empty
		errs = append(errs, s.file.Close())
	}
	if t.damaged.Load() {
		errs = append(errs, t.removeAll())
	}
	t.bounces.close()
	return errors.Join(append(errs, t.lock.Close())...)
}

// ioClock tells since when a worker has been in one I/O.
type ioClock struct{ since atomic.Pointer[time.Time] } // nil: idle

func (c *ioClock) begin() { now := time.Now(); c.since.Store(&now) }
func (c *ioClock) end()   { c.since.Store(nil) }

// hangs reports whether the I/O has run for longer than d, also if the clock of the machine
// was set meanwhile.
func (c *ioClock) hangs(now time.Time, d time.Duration) bool {
	since := c.since.Load()
	return since != nil && now.Sub(*since) > d
}

// mediumError marks an error of a segment file for callers.
func mediumError(verb string, id paging.ExtentID, err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%s segment %d: the file ends too early: %w", verb, id, paging.ErrCorrupt)
	}
	return fmt.Errorf("%s segment %d: %w: %w", verb, id, err, paging.ErrIO)
}
