package client

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client/internal/pagestream"
	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
)

// Lease pins a set of pages for reading until Release. The pages form a table with one row per
// block and one column per part. A Lease is safe for concurrent use, and its exported fields do not
// change.
//
// A remote client's pages are private copies and stay readable whatever happens to the node.
//
// A local lease is renewed automatically for up to Config.MaxLeaseDuration. It ends early if the
// node revokes it, the connection to the node (the attachment) is lost or the client is closed.
// After that, Page returns false and Err gives the reason, but open views stay readable and
// View.Close still verifies them.
//
// The client acknowledges a revocation only after the last view is closed or, if Slot was called,
// after Release.
type Lease struct {
	ID           uint64         // 0 if nothing was granted
	UsableBlocks int            // number of blocks granted
	UsableTokens int64          // tokens of the usable prefix; 0 with ModeSet
	Rows         int            // equal to UsableBlocks, or with ModeSet the number of requested blocks
	Parts        paging.PartSet // the leased parts
	Tiers        []Tier         // the tier in which each row was found
	Misses       []MissRange    // the blocks that missed, with reasons
	TTL          time.Duration

	transport            pageTransport
	counts               *clientCounters
	cols                 int                // number of parts
	slots                []byte             // encoded page locations, Rows × cols of them
	mappings             []*shmmap.Mapping  // the shared memory extents that hold the pages
	inlineMappings       [2]*shmmap.Mapping // initial storage of mappings, to avoid an allocation
	pages                []pagestream.Page  // replaces slots in a remote lease
	bytes                int64              // total size of pages
	earlyRevocationCount uint64             // leaseTable.earlyRevocationCount when the request was sent

	state atomic.Uint64
	lost  atomic.Bool // a slot was reused while the lease was held

	// Guarded by leaseTable.mu.
	renewAt, renewUntil time.Time
}

// Lease.state packs the number of open views with these flags, so that both change atomically.
const (
	viewsMask        = 1<<32 - 1
	stateReleased    = 1 << 32 // the caller released it
	stateRevoked     = 1 << 33 // the node revoked it
	stateDetached    = 1 << 34 // its attachment is gone
	stateReleaseSent = 1 << 35 // the releasing call notifies the node, so finish must not
	stateFinished    = 1 << 36 // its resources have been freed
	stateDeviceView  = 1 << 37 // Slot was called, so GPU access holds one view until release
	stateEnded       = stateReleased | stateRevoked | stateDetached
)

// View gives read access to one page until Close. It must not be copied or used concurrently.
type View struct {
	// Checksum is the checksum that the page was stored with (paging.Checksum).
	Checksum uint64

	lease   *Lease
	mapping *shmmap.Mapping // nil for a private page
	data    []byte
	offset  uint64 // byte offset within the extent
	gen     paging.Generation
}

// Page opens a view of a page, without copying or allocating. It returns false if there is no such
// page or the lease has ended (see Err).
func (l *Lease) Page(row, part int) (View, bool) {
	if row < 0 || row >= l.Rows || !l.Parts.Has(part) {
		return View{}, false
	}

	// Count the view before reading the tables, so that a concurrent release cannot free them.
	if !l.addView() {
		return View{}, false
	}

	// A remote lease has private pages, and a local lease has slots in shared memory. If this
	// position has no page, the view is dropped again.
	index := row*l.cols + l.Parts.Column(part)
	if l.pages != nil {
		if p := l.pages[index]; p.Data != nil {
			return View{Checksum: p.Checksum, lease: l, data: p.Data}, true
		}
	} else if slot, err := paging.DecodeSlot(l.slots[index*paging.SlotBytes:]); err == nil && slot.Bytes != 0 {
		m := l.mapping(slot.Extent)
		return View{
			Checksum: slot.Checksum,
			lease:    l,
			mapping:  m,
			data:     m.Page(slot),
			offset:   slot.Offset,
			gen:      slot.Generation,
		}, true
	}
	l.dropView()
	return View{}, false
}

// mapping returns one of the lease's extents. Every validated slot has one.
func (l *Lease) mapping(id paging.ExtentID) *shmmap.Mapping {
	if at, found := shmmap.Search(l.mappings, id); found {
		return l.mappings[at]
	}
	return nil
}

// Bytes returns the page's contents, which are valid until Close. The memory is read-only, and
// writing to it faults.
func (v *View) Bytes() []byte { return v.data }

// Check returns ErrLost if the page's slot has been reused. Call Check or Close after the last read
// and before acting irreversibly on the data.
func (v *View) Check() error {
	if v.mapping != nil && !v.mapping.Generations.Unchanged(v.offset, v.gen) {
		v.lease.counts.lostViews.Add(1)
		v.lease.lost.Store(true)
		return fmt.Errorf("page at %d of extent %d: its slot was reused while it was read: %w",
			v.offset, v.mapping.ID, paging.ErrLost)
	}
	return nil
}

// Close ends the view and returns the result of Check. It is idempotent.
func (v *View) Close() error {
	if v.lease == nil {
		return nil
	}
	err := v.Check()
	v.lease.dropView()
	v.lease = nil
	v.mapping = nil
	v.data = nil
	return err
}

// addView counts a new view. It returns false if the lease has ended.
func (l *Lease) addView() bool {
	for {
		s := l.state.Load()
		if s&(stateEnded|stateFinished) != 0 {
			return false
		}
		if l.state.CompareAndSwap(s, s+1) {
			return true
		}
	}
}

// addDeviceView counts the device's view, at most once. It returns false if the lease has ended.
func (l *Lease) addDeviceView() bool {
	for {
		s := l.state.Load()
		switch {
		case s&(stateEnded|stateFinished) != 0:
			return false
		case s&stateDeviceView != 0 || l.state.CompareAndSwap(s, (s+1)|stateDeviceView):
			return true
		}
	}
}

// stateAfterRelease returns the state after a release, which drops the device's view, and the
// number of views still open.
func stateAfterRelease(s uint64) (after, views uint64) {
	if s&stateDeviceView != 0 {
		s = (s - 1) &^ stateDeviceView
	}
	return s | stateReleased, s & viewsMask
}

// dropView drops a view. The last view of an ended lease frees it.
func (l *Lease) dropView() {
	if s := l.state.Add(^uint64(0)); s&viewsMask == 0 && s&stateEnded != 0 {
		l.finish()
	}
}

// end sets flag, one of the stateEnded bits, which prevents new views.
// The lease is freed now, or when its last view is closed.
func (l *Lease) end(flag uint64) {
	if old := l.state.Or(flag); old&viewsMask == 0 {
		l.finish()
	}
}

// finish frees the lease. Only the first call has an effect.
func (l *Lease) finish() {
	s := l.state.Or(stateFinished)
	if s&stateFinished != 0 {
		return
	}
	l.transport.freeLease(l, s)
	l.slots = nil
	l.pages = nil
}

// Err returns nil while the lease is held, ErrClosed after Release, ErrExpired after a revocation,
// and ErrUnavailable after its attachment has ended.
func (l *Lease) Err() error {
	switch s := l.state.Load(); {
	case s&stateReleased != 0:
		return fmt.Errorf("lease %d was released: %w", l.ID, paging.ErrClosed)
	case s&stateRevoked != 0:
		return fmt.Errorf("lease %d was revoked: %w", l.ID, paging.ErrExpired)
	case s&stateDetached != 0:
		return fmt.Errorf("lease %d: its attachment ended: %w", l.ID, paging.ErrUnavailable)
	}
	return nil
}

// Release ends the lease and returns ErrLost if any of its slots was reused. It is idempotent. If
// the node cannot be reached, the result reflects only the local view checks, and the release is
// sent later.
//
// If views are still open, Release returns ErrInvalid. The lease still ends, and its pages are
// unpinned when the last view is closed.
func (l *Lease) Release(ctx context.Context) error {
	// Mark the lease as released. If no view is open, this call also notifies the node.
	for {
		state := l.state.Load()
		if state&(stateReleased|stateFinished) != 0 {
			l.state.Or(stateReleased)
			return l.lostError()
		}

		// With views open, only set the flag and let the last view free the lease. A failed swap
		// means that the state changed concurrently, so try again.
		after, views := stateAfterRelease(state)
		if views > 0 {
			if l.state.CompareAndSwap(state, after) {
				return fmt.Errorf("lease %d released with %d views open: %w", l.ID, views, paging.ErrInvalid)
			}
			continue
		}
		if l.state.CompareAndSwap(state, after|stateReleaseSent) {
			break
		}
	}

	l.finish()
	if l.ID != 0 {
		l.transport.confirmRelease(ctx, l)
	}
	return l.lostError()
}

// ReleaseAsync ends the lease without waiting for the node. The release is sent after the last view
// is closed. Use it when View.Close has already verified every read.
func (l *Lease) ReleaseAsync() {
	for {
		s := l.state.Load()
		after, views := stateAfterRelease(s)
		if !l.state.CompareAndSwap(s, after) {
			continue
		}
		if views == 0 {
			l.finish()
		}
		return
	}
}

// lostError returns ErrLost if one of the lease's slots was reused.
func (l *Lease) lostError() error {
	if l.lost.Load() {
		return fmt.Errorf("lease %d: a slot was reused while it was read: %w", l.ID, paging.ErrLost)
	}
	return nil
}

// Slot returns the location of a page, for use by a device. It returns false if there is no such
// page, the client is remote, or the lease has ended.
//
// The client cannot observe device reads. After the first Slot call, the pages therefore stay
// pinned until the lease is released, even if it is revoked or its attachment ends.
func (l *Lease) Slot(row, part int) (paging.Slot, bool) {
	if row < 0 || row >= l.Rows || !l.Parts.Has(part) || !l.addView() {
		return paging.Slot{}, false
	}
	defer l.dropView()

	if l.pages != nil {
		return paging.Slot{}, false
	}

	index := row*l.cols + l.Parts.Column(part)
	s, err := paging.DecodeSlot(l.slots[index*paging.SlotBytes:])
	if err != nil || s.Bytes == 0 || !l.addDeviceView() {
		return paging.Slot{}, false
	}
	return s, true
}
