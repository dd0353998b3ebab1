package tier_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests cover copies between the cache and an engine's host memory. A row is one block of a
// request, which here consists of a single page.

// rowBytes is the size of a row of engine memory, which holds one page.
const rowBytes = 12 << 10

// engineMemory is fake engine memory with one page per row. Its hooks run before each read or write.
type engineMemory struct {
	data        []byte
	beforeRead  func(row int)
	beforeWrite func(row int) error
	writes      atomic.Int64 // number of WriteAt calls
}

// engineRow is one row of engine memory.
type engineRow struct {
	*engineMemory
	row int
}

func (r engineRow) ReadAt(p []byte, off int64) (int, error) {
	if r.beforeRead != nil {
		r.beforeRead(r.row)
	}
	n := copy(p, r.data[min(r.row*rowBytes+int(off), len(r.data)):])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (r engineRow) WriteAt(p []byte, off int64) (int, error) {
	r.writes.Add(1)
	if r.beforeWrite != nil {
		if err := r.beforeWrite(r.row); err != nil {
			return 0, err
		}
	}
	return copy(r.data[r.row*rowBytes+int(off):], p), nil
}

// page returns the bytes of a row.
func (memory *engineMemory) page(row int) []byte { return memory.data[row*rowBytes:][:rowBytes] }

// rowWriter returns the destination of a row, in the form that PinnedPages.WriteTo expects.
func (memory *engineMemory) rowWriter(row, _ int) io.WriterAt { return engineRow{memory, row} }

// reserveRows reserves the blocks and returns commit rows that read block i from row i of the
// engine's memory.
func (cache *testCache) reserveRows(
	hashes []paging.BlockHash,
	memory *engineMemory,
	ttl time.Duration,
) (*tier.Reservation, []tier.CommitRow) {
	cache.t.Helper()
	reservation, out, _, err := cache.Reserve(cache.t.Context(),
		tier.ReserveRequest{Namespace: cache.nsID, Hashes: hashes, Deadline: time.Now().Add(ttl)})
	if err != nil || !allOutcomesAre(out, paging.OutcomeGranted) {
		cache.t.Fatalf("Reserve = %v, %v; want all rows granted", out, err)
	}

	cache.t.Cleanup(reservation.Abort)
	rows := make([]tier.CommitRow, len(hashes))
	for i := range rows {
		rows[i] = tier.CommitRow{Row: i, From: []io.ReaderAt{engineRow{memory, i}}}
	}
	return reservation, rows
}

// Commit reads each row from engine memory. A row that cannot be read fails alone and can be
// retried.
func TestCommitFromAnEngine(t *testing.T) {
	cache := openCache(t, singlePartNamespace(rowBytes), 4*mib, tier.Config{})
	hashes := promptHashes(1, 6)
	memory := &engineMemory{data: make([]byte, len(hashes)*rowBytes)}
	for i, hash := range hashes {
		copy(memory.page(i), cache.expectedPage(hash, 0))
	}

	untruncated := memory.data
	memory.data = memory.data[:4*rowBytes+100] // cut in the middle of the fifth row
	reservation, rows := cache.reserveRows(hashes, memory, time.Minute)
	out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
	if err != nil {
		t.Fatal(err)
	}
	onlyWholeRows := allOutcomesAre(out[:4], paging.OutcomeCommitted) &&
		allOutcomesAre(out[4:], paging.OutcomeNotReached)
	if !onlyWholeRows || cache.fetchPrefixLen(hashes) != 4 {
		t.Fatalf("Commit = %v, %v with %d usable blocks; want only the 4 whole rows committed",
			out, err, cache.fetchPrefixLen(hashes))
	}

	// The failed rows stay open and can be retried.
	memory.data = untruncated
	out, err = reservation.Commit(t.Context(), rows[4:], tier.CommitOptions{})
	if err != nil || !allOutcomesAre(out, paging.OutcomeCommitted) || cache.fetchPrefixLen(hashes) != 6 {
		t.Errorf("retried Commit = %v, %v; want all committed and usable", out, err)
	}

	// Committing rows again compares them with the stored pages.
	memory.data[0] ^= 1
	out, err = reservation.Commit(t.Context(), rows[:2], tier.CommitOptions{})
	if err != nil || out[0] != paging.OutcomeDuplicateDivergent || out[1] != paging.OutcomeDuplicate {
		t.Errorf("repeated Commit = %v, %v; want row 0 divergent and row 1 a duplicate", out, err)
	}
}

// An engine may reuse its memory after the deadline, so data read later must not be committed.
func TestCommitDiscardsReadsAfterDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(rowBytes), 4*mib, tier.Config{})
		hashes := promptHashes(1, 2)
		memory := &engineMemory{data: make([]byte, len(hashes)*rowBytes)}
		const ttl = 100 * time.Millisecond
		reservation, rows := cache.reserveRows(hashes, memory, ttl)

		// The read of row 1 stalls until after the deadline.
		memory.beforeRead = func(row int) {
			if row == 1 {
				time.Sleep(2 * ttl)
			}
		}

		out, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{})
		usable := cache.fetchPrefixLen(hashes)
		if err != nil || !allOutcomesAre(out, paging.OutcomeExpired) || usable != 0 {
			t.Errorf("late commit: got %v, %v and %d usable blocks; want all rows expired", out, err, usable)
		}
		if out := cache.putPrefix(hashes); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("rewriting the expired blocks: got %v, want all committed", out)
		}
	})
}

// WriteTo copies pinned pages into engine memory, and reports failures per row.
func TestWriteToEngine(t *testing.T) {
	cache := openCache(t, singlePartNamespace(rowBytes), 4*mib, tier.Config{})
	hashes := promptHashes(1, 8)
	cache.putPrefix(hashes)
	memory := &engineMemory{data: make([]byte, len(hashes)*rowBytes)}
	pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
	defer pinned.Release()

	if reason := pinned.WriteTo(t.Context(), memory.rowWriter); slices.Max(reason) != paging.ReasonNone {
		t.Errorf("WriteTo = %v, want no failures", reason)
	}

	for i, hash := range hashes {
		if string(memory.page(i)) != string(cache.expectedPage(hash, 0)) {
			t.Errorf("row %d has wrong bytes", i)
		}
	}

	// A failed write affects only its own row.
	memory.beforeWrite = func(row int) error {
		if row == 5 {
			return errors.New("injected failure")
		}
		return nil
	}

	for i, reason := range pinned.WriteTo(t.Context(), memory.rowWriter) {
		if (reason == paging.ReasonIO) != (i == 5) {
			t.Errorf("row %d: got %v, want ReasonIO for row 5 only", i, reason)
		}
	}

	// After a cancellation, nothing is written once WriteTo has returned.
	ctx, cancel := context.WithCancel(t.Context())
	memory.beforeWrite = func(row int) error {
		if row == 3 {
			cancel()
		}
		return nil
	}

	reason := pinned.WriteTo(ctx, memory.rowWriter)
	writes := memory.writes.Load()
	clear(memory.data) // the engine owns the memory again
	if reason[0] != paging.ReasonNone || reason[7] != paging.ReasonCancelled {
		t.Errorf("WriteTo cancelled at row 3 = %v, want row 0 written and row 7 cancelled", reason)
	}

	pinned.Release()
	if memory.writes.Load() != writes || slices.Max(memory.data) != 0 {
		t.Error("engine memory was written after WriteTo returned")
	}
}

// WriteTo reports a corrupt RAM page and drops it.
func TestWriteToDropsCorruptPage(t *testing.T) {
	cache := openCache(t, singlePartNamespace(rowBytes), 4*mib, tier.Config{}, tiertest.NewMap(paging.TierNVMe, 16*mib))
	hashes := promptHashes(1, 3)
	cache.putDurable(hashes)
	memory := &engineMemory{data: make([]byte, len(hashes)*rowBytes)}
	pinned := cache.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
	pinned.Page(1, 0)[7000] ^= 4
	for range 2 { // the second call finds the block already dropped
		reason := pinned.WriteTo(t.Context(), memory.rowWriter)
		if !slices.Equal(reason, []paging.Reason{paging.ReasonNone, paging.ReasonCorrupt, paging.ReasonNone}) {
			t.Errorf("WriteTo = %v, want only row 1 corrupt", reason)
		}
	}

	if got := cache.fetchPrefixLen(hashes); got != 1 || cache.Metrics().CorruptPages != 1 {
		t.Errorf("got %d usable blocks and %d corrupt pages, want 1 of each", got, cache.Metrics().CorruptPages)
	}
	pinned.Release()
}
