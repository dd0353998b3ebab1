package nvme

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// read is one page read.
type read struct {
	seg    *segment
	ref    tier.Ref
	offset int64
	dst    []byte
	inline bool // runs on the caller's goroutine
	clock  ioClock
	err    error
	done   chan struct{} // closed once dst is no longer in use
}

// Load implements tier.Tier. The read normally runs on a reader goroutine, so that it can be
// abandoned when ctx ends. If ctx cannot be cancelled, it runs inline, which saves two context
// switches (40 of 300 µs on a busy machine).
func (t *Tier) Load(ctx context.Context, p tier.Page, r tier.Ref, dst []byte) error {
	if len(dst) != int(p.Bytes) {
		return fmt.Errorf("load: page has %d bytes but the buffer has %d: %w", p.Bytes, len(dst), paging.ErrInvalid)
	}

	start := time.Now()
	rd := &read{
		ref:    r,
		offset: int64(locationOf(r).Offset),
		dst:    dst,
		inline: ctx.Done() == nil,
		done:   make(chan struct{}),
	}

	if err := t.beginRead(rd, p); err != nil {
		return err
	}
	if rd.inline {
		t.read(rd)
		t.workers.Done()
	} else if err := t.submitRead(ctx, rd); err != nil {
		return err
	}

	t.counters.readTime.observe(time.Since(start))
	if rd.err != nil {
		return rd.err
	}

	t.counters.reads.Add(1)
	t.counters.readBytes.Add(int64(len(dst)))
	return t.verify(ctx, p, dst)
}

// LoadAll implements tier.Durable.
func (t *Tier) LoadAll(ctx context.Context, pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	for i, p := range pages {
		errs[i] = t.Load(ctx, p, refs[i], dst[i])
	}
}

// beginRead pins the slot and throttles writes.
func (t *Tier) beginRead(rd *read, p tier.Page) error {
	t.mu.Lock()
	seg, err := t.loadableLocked(p, rd)
	if err == nil {
		rd.seg = seg
		t.running[rd] = struct{}{}
		if rd.inline {
			t.workers.Add(1) // safe: Close sets the state before it waits
		}
	}
	t.mu.Unlock()

	if err == nil {
		t.pace.beginRead()
	}
	return err
}

func (t *Tier) endRead(rd *read) {
	t.pace.endRead()
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.running, rd)
	t.unpinLocked(rd.ref)
}

// read performs the I/O.
func (t *Tier) read(rd *read) {
	rd.err = rd.readFrom(rd.seg.file, rd.dst, rd.offset)
	if rd.err != nil {
		t.counters.readErrors.Add(1)
		rd.err = segmentError("read", rd.seg.id, rd.err)
	}

	// Callers drop a page permanently on ErrIO, so only report that for a bad sector: a location
	// that fails twice while another one is readable. A disk that fails everywhere may recover.
	if errors.Is(rd.err, paging.ErrIO) {
		if err := t.probeOtherSegment(rd); err != nil {
			rd.err = fmt.Errorf("all disk reads are failing: %w: %w", err, paging.ErrUnavailable)
		} else if rd.readFrom(rd.seg.file, rd.dst, rd.offset) == nil {
			rd.err = nil
		}
	}
	t.endRead(rd)
	close(rd.done)
}

func (rd *read) readFrom(f file, b []byte, offset int64) error {
	rd.clock.begin()
	defer rd.clock.end()
	return f.ReadAt(b, offset)
}

// probeOtherSegment reads one random unit, from another segment if there is one.
func (t *Tier) probeOtherSegment(rd *read) error {
	other := rd.seg
	t.mu.Lock()
	for _, s := range t.segments {
		other = s
		if s != rd.seg {
			break
		}
	}
	t.mu.Unlock()

	rd.clock.begin()
	f, err := t.vol.Open(segmentName(other.id)) // its shared handle could be closed concurrently
	rd.clock.end()
	b := t.bounces.get()
	defer t.bounces.put(b)

	// A deleted segment or a read-only file system does not mean that reads fail.
	if err != nil {
		return rd.readFrom(rd.seg.file, b[:paging.UnitBytes],
			rand.Int64N(rd.seg.bytes/paging.UnitBytes)*paging.UnitBytes)
	}
	err = rd.readFrom(f, b[:paging.UnitBytes], rand.Int64N(other.bytes/paging.UnitBytes)*paging.UnitBytes)
	return errors.Join(err, f.Close())
}

func (t *Tier) loadableLocked(p tier.Page, rd *read) (*segment, error) {
	switch {
	case t.state == tier.Closed:
		return nil, paging.ErrClosed
	case t.state == tier.Loading:
		return nil, t.stateErrorLocked()
	case t.readsHang && !rd.inline:
		return nil, fmt.Errorf("disk reads are hung: %w", paging.ErrUnavailable)
	}
	return t.pinLocked(rd.ref, p.Bytes)
}

// submitRead passes rd to a reader and waits for it.
func (t *Tier) submitRead(ctx context.Context, rd *read) error {
	var err error
	select {
	case t.reads <- rd:
	case <-ctx.Done():
		err = fmt.Errorf("wait for a reader: %w: %w", context.Cause(ctx), paging.ErrExpired)
	case <-t.closing:
		err = paging.ErrClosed
	}
	if err != nil {
		t.endRead(rd)
		return err
	}

	select {
	case <-rd.done:
		return nil
	case <-ctx.Done():
		t.counters.abandonedReads.Add(1)
		return paging.WithPendingIO(fmt.Errorf("read: %w: %w", context.Cause(ctx), paging.ErrExpired), rd.done)
	case <-t.closing:
		return paging.WithPendingIO(paging.ErrClosed, rd.done)
	}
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

// verify checks dst against the page's checksum, and tells a misplaced page from plain corruption.
func (t *Tier) verify(ctx context.Context, p tier.Page, dst []byte) error {
	sum := paging.Checksum(dst)
	if sum == p.Sum {
		return nil
	}

	t.counters.corrupt.Add(1)
	if other, ok := t.identify(ctx, sum, p.Bytes); ok {
		t.counters.identity.Add(1)
		return fmt.Errorf("part %d of %s holds the bytes of part %d of %s: %w",
			p.ID.Part, p.ID.Hash.Short(), other.part, other.hash.Short(), paging.ErrIdentity)
	}
	return fmt.Errorf("part %d of %s fails its checksum: %w", p.ID.Part, p.ID.Hash.Short(), paging.ErrCorrupt)
}

// Limits on the search for the page that misplaced bytes belong to. Only one search runs at a time,
// because a failing disk produces many mismatches.
const (
	identifyRecords = 1 << 20
	identifyTimeout = time.Second
)

var errFound = errors.New("found")

// identify searches the index for a page with this checksum and size, for at most identifyTimeout.
func (t *Tier) identify(ctx context.Context, sum uint64, bytes uint32) (record, bool) {
	if !t.identifying.CompareAndSwap(false, true) {
		return record{}, false
	}

	ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
	defer cancel()

	result := make(chan *record, 1)
	go func() { // may outlive this call if the disk hangs
		found := t.manifest.find(ctx, sum, bytes)
		t.identifying.Store(false)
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
func (m *manifest) find(ctx context.Context, sum uint64, bytes uint32) *record {
	var found record
	left := identifyRecords
	err := m.scan(ctx, nil, func(key, value []byte) error {
		left--
		if left < 0 {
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
