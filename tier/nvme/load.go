package nvme

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file implements the read path. LoadAll sorts the requested pages by location, merges
// adjacent ones into reads, passes those to the reader goroutines, and verifies each page's
// checksum. A slot is pinned while it is being read, so that it cannot be reused even if its page
// is freed.

// maxReadBytes limits how many adjacent pages are merged into one read.
const maxReadBytes = bounceBytes

// read is one I/O that covers adjacent slots. It can outlive its LoadAll, so it shares nothing with
// the caller but the page buffers.
type read struct {
	seg    *segment
	offset int64
	bytes  int64 // rounded up to whole 4 KiB units
	pages  []pageRead
	inline bool // runs on the caller's goroutine
	timer  ioTimer
	done   chan struct{} // closed once the buffers are no longer in use
}

// pageRead is one page of a read.
type pageRead struct {
	index int // position in the arguments of LoadAll
	ref   storage.Ref
	dst   []byte
	err   error
}

// Load implements storage.Durable.
func (t *Tier) Load(ctx context.Context, p storage.Page, r storage.Ref, dst []byte) error {
	var errs [1]error
	t.LoadAll(ctx, []storage.Page{p}, []storage.Ref{r}, [][]byte{dst}, errs[:])
	return errs[0]
}

// LoadAll implements storage.Durable. Reads normally run on the reader goroutines, so that they can be
// abandoned when ctx ends. If ctx cannot be cancelled, a lone read runs inline, which saves two
// context switches (about 40 µs of a 300 µs read on a busy machine).
func (t *Tier) LoadAll(ctx context.Context, pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	start := time.Now()
	reads := t.beginReads(pages, refs, dst, errs, ctx.Done() == nil)

	// Start all the reads before waiting for any, so that the disk can work on them in parallel.
	for _, rd := range reads {
		if rd.inline {
			t.read(rd)
			t.workers.Done()
		} else {
			t.submitRead(ctx, rd)
		}
	}

	// Verify each read's pages while the later reads are still running.
	for _, rd := range reads {
		abandonErr := t.awaitRead(ctx, rd)
		t.counters.readTime.observe(time.Since(start))
		for i := range rd.pages {
			switch p := &rd.pages[i]; {
			case abandonErr != nil:
				errs[p.index] = abandonErr
			case p.err != nil:
				errs[p.index] = p.err
			default:
				t.counters.readBytes.Add(int64(len(p.dst)))
				errs[p.index] = t.verify(ctx, pages[p.index], p.dst)
			}
		}
	}
}

// beginReads pins the slots and groups them into reads. It sets errs for the pages it leaves out.
func (t *Tier) beginReads(
	pages []storage.Page,
	refs []storage.Ref,
	dst [][]byte,
	errs []error,
	mayInline bool,
) []*read {
	// Sorting by ref puts the pages that are adjacent on disk next to each other.
	sorted := make([]pageRead, len(pages))
	for i := range pages {
		sorted[i] = pageRead{index: i, ref: refs[i], dst: dst[i]}
	}
	slices.SortFunc(sorted, func(a, b pageRead) int { return cmp.Compare(a.ref, b.ref) })

	t.mu.Lock()
	defer t.mu.Unlock()

	var reads []*read
	var current *read
	var next storage.Ref // the slot that would extend the current read
	for i, page := range sorted {
		if errs[page.index] = t.admitReadLocked(page, pages[page.index].Bytes); errs[page.index] != nil {
			current = nil
			continue
		}

		// Extend the current read if this page directly follows it and fits. Otherwise start another,
		// and register it so that checkHealth can notice if it hangs.
		size := int64(roundUp(len(page.dst)))
		if current == nil || page.ref != next || current.bytes+size > maxReadBytes {
			at := locationOf(page.ref)
			current = &read{seg: t.segments[at.Extent], offset: int64(at.Offset), done: make(chan struct{})}
			reads = append(reads, current)
			t.runningReads[current] = struct{}{}
			t.pacer.beginRead()
		}
		current.pages = sorted[i-len(current.pages) : i+1]
		current.bytes += size
		next = page.ref + unitsOf(size)
	}

	if mayInline && len(reads) == 1 {
		reads[0].inline = true
		t.workers.Add(1) // safe: Close sets the state before it waits
	}
	return reads
}

// admitReadLocked pins the slot of a page that can be read now.
func (t *Tier) admitReadLocked(p pageRead, bytes uint32) error {
	switch {
	case len(p.dst) != int(bytes):
		return fmt.Errorf("load: page has %d bytes but the buffer has %d: %w", bytes, len(p.dst), paging.ErrInvalid)
	case t.state == storage.Closed:
		return paging.ErrClosed
	case t.readsHung:
		return fmt.Errorf("disk reads are hung: %w", paging.ErrUnavailable)
	}
	return t.pinLocked(p.ref, bytes)
}

// endRead unpins the slots of rd and signals that its buffers are no longer in use.
func (t *Tier) endRead(rd *read) {
	t.pacer.endRead()
	t.mu.Lock()
	delete(t.runningReads, rd)
	for _, p := range rd.pages {
		t.unpinLocked(p.ref)
	}
	t.mu.Unlock()
	close(rd.done)
}

// submitRead passes rd to a reader, or fails it.
func (t *Tier) submitRead(ctx context.Context, rd *read) {
	var err error
	select {
	case t.reads <- rd:
		return
	case <-ctx.Done():
		err = fmt.Errorf("wait for a reader: %w: %w", context.Cause(ctx), paging.ErrExpired)
	case <-t.closing:
		err = paging.ErrClosed
	}

	for i := range rd.pages {
		rd.pages[i].err = err
	}
	t.endRead(rd)
}

// awaitRead waits for rd. It returns a paging.PendingIOError if it gives up.
func (t *Tier) awaitRead(ctx context.Context, rd *read) error {
	// A finished read counts even if ctx has ended.
	select {
	case <-rd.done:
		return nil
	default:
	}

	select {
	case <-rd.done:
		return nil
	case <-ctx.Done():
		return paging.WithPendingIO(fmt.Errorf("read: %w: %w", context.Cause(ctx), paging.ErrExpired), rd.done)
	case <-t.closing:
		return paging.WithPendingIO(paging.ErrClosed, rd.done)
	}
}

// read performs the I/O of rd and records each page's result.
func (t *Tier) read(rd *read) {
	defer t.endRead(rd)

	t.counters.reads.Add(1)

	// Try to read adjacent pages with a single system call first.
	if len(rd.pages) > 1 {
		bufs := make([][]byte, len(rd.pages))
		for i, p := range rd.pages {
			bufs[i] = p.dst
		}
		if rd.timer.read(rd.seg.file, rd.offset, bufs...) == nil {
			return
		}
		t.counters.readErrors.Add(1)
	}

	// Read page by page. After a merged read has failed, this limits the loss to the unreadable
	// pages. If the whole disk is failing, the remaining pages are not tried.
	var err error
	offset := rd.offset
	for i, p := range rd.pages {
		if !errors.Is(err, paging.ErrUnavailable) {
			err = t.readPage(&rd.timer, rd.seg, p.dst, offset)
		}
		rd.pages[i].err = err
		offset += int64(roundUp(len(p.dst)))
	}
}

// readPage reads one page and classifies a failure.
func (t *Tier) readPage(timer *ioTimer, s *segment, dst []byte, offset int64) error {
	err := timer.read(s.file, offset, dst)
	if err == nil {
		return nil
	}

	t.counters.readErrors.Add(1)
	if err = segmentError("read", s.id, err); !errors.Is(err, paging.ErrIO) {
		return err
	}

	// Callers drop a page permanently on ErrIO, so only report that for a bad sector: a location
	// that fails twice while another one is readable. A disk that fails everywhere may recover.
	if err := t.probeRead(timer, s); err != nil {
		t.readsFailing.Store(true)
		return fmt.Errorf("all disk reads are failing: %w: %w", err, paging.ErrUnavailable)
	}
	if timer.read(s.file, offset, dst) == nil {
		return nil
	}
	return err
}

// read reads from f and times the I/O for hang detection.
func (c *ioTimer) read(f file, offset int64, bufs ...[]byte) error {
	c.begin()
	defer c.end()
	return f.ReadAt(bufs, offset)
}

// probeRead tests the disk by reading one unit, outside the suspect segment if possible. The unit
// must have been written: the file system returns zeros for unwritten space without any I/O.
func (t *Tier) probeRead(timer *ioTimer, suspect *segment) error {
	other := suspect
	t.mu.Lock()
	for _, s := range t.segments {
		if s != suspect && s.writtenSlot != 0 && !t.alloc.isRecalled(s.id) {
			other = s
			break
		}
	}
	offset := int64(locationOf(other.writtenSlot).Offset)
	mayBeTruncated := t.alloc.isRecalled(other.id)
	t.mu.Unlock()
	if mayBeTruncated { // a failed read would say nothing about the disk
		return nil
	}

	b := t.bounceBuffers.get()
	defer t.bounceBuffers.put(b)
	if timer.read(other.file, offset, b[:paging.UnitBytes]) == nil {
		return nil
	}

	// That unit may be on a bad sector too. Try the first unit, which has been written because a
	// segment fills from its start.
	return timer.read(other.file, 0, b[:paging.UnitBytes])
}

// reader serves reads until Close.
func (t *Tier) reader() {
	for {
		select {
		case rd := <-t.reads:
			t.read(rd)
		case <-t.closing:
			return
		}
	}
}

// verify checks dst against the page's checksum, and distinguishes a misplaced page from corruption.
func (t *Tier) verify(ctx context.Context, p storage.Page, dst []byte) error {
	sum := paging.Checksum(dst)
	if sum == p.Checksum {
		return nil
	}

	// If the bytes are those of another stored page, the read or write went to the wrong place,
	// which is a different fault from corrupt media.
	t.counters.corrupt.Add(1)
	if other, ok := t.findPageByChecksum(ctx, sum, p.Bytes); ok {
		t.counters.wrongPages.Add(1)
		return fmt.Errorf("part %d of %s holds the bytes of part %d of %s: %w",
			p.ID.Part, p.ID.Hash.Short(), other.part, other.hash.Short(), paging.ErrWrongPage)
	}
	return fmt.Errorf("part %d of %s fails its checksum: %w", p.ID.Part, p.ID.Hash.Short(), paging.ErrCorrupt)
}

// Limits on the search for the page that misplaced bytes belong to. Only one search runs at a time,
// because a failing disk produces many mismatches. So do pages that an engine has changed in RAM,
// and the searches must not make a healthy disk look slow.
const (
	maxSearchRecords = 1 << 20
	searchBudget     = time.Second // for all searches in a searchPeriod
	searchPeriod     = time.Minute
)

// searchTime is the time that searches have used in the current searchPeriod.
type searchTime struct {
	mu    sync.Mutex
	since time.Time
	used  time.Duration
}

// charge adds to the time used, and returns what is left of searchBudget.
func (s *searchTime) charge(now time.Time, took time.Duration) (left time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.since) >= searchPeriod {
		s.since, s.used = now, 0
	}
	s.used += took
	return searchBudget - s.used
}

// errFound ends an index scan early.
var errFound = errors.New("found")

// findPageByChecksum searches the index for a page with this checksum and size, within searchBudget.
func (t *Tier) findPageByChecksum(ctx context.Context, sum uint64, bytes uint32) (record, bool) {
	start := time.Now()
	left := t.searchTime.charge(start, 0)
	if left <= 0 || !t.searchingIndex.CompareAndSwap(false, true) {
		return record{}, false
	}
	defer func() { t.searchTime.charge(start, time.Since(start)) }()

	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()

	result := make(chan *record, 1)
	go func() { // may outlive this call if the disk hangs
		found := t.index.find(ctx, sum, bytes)
		t.searchingIndex.Store(false)
		result <- found
	}()

	select {
	case found := <-result:
		if found != nil {
			return *found, true
		}
	case <-ctx.Done():
	}
	return record{}, false
}

// find returns the first record with this checksum and size, or nil.
func (idx *index) find(ctx context.Context, sum uint64, bytes uint32) *record {
	var found record
	remaining := maxSearchRecords
	err := idx.scan(ctx, nil, func(key, value []byte) error {
		remaining--
		if remaining < 0 {
			return context.DeadlineExceeded
		}
		rec, err := decodeRecord(key, value)
		if err == nil && rec.sum == sum && rec.bytes == bytes {
			found = rec
			return errFound
		}
		return nil
	})

	if !errors.Is(err, errFound) {
		return nil
	}
	return &found
}
