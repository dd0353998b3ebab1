package tier_test

import (
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// These tests cover commits from an engine's host memory. A row is one block of a
// request, which here consists of a single page.

// rowBytes is the size of a row of engine memory, which holds one page.
const rowBytes = 12 << 10

// engineMemory is fake engine memory with one page per row. Its hook runs before each read.
type engineMemory struct {
	data       []byte
	beforeRead func(row int)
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

// page returns the bytes of a row.
func (memory *engineMemory) page(row int) []byte { return memory.data[row*rowBytes:][:rowBytes] }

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
	if err != nil || !allOutcomesAre(out, paging.OutcomeReserved) {
		cache.t.Fatalf("Reserve = %v, %v; want all rows reserved", out, err)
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
