package tier_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const rowPage = 12 << 10

// engineRows is fake engine memory with one page per row. Its hooks run before each read or write.
type engineRows struct {
	b      []byte
	read   func(row int)
	write  func(row int) error
	pieces atomic.Int64 // written
}

// rowOf is one row of engine memory.
type rowOf struct {
	*engineRows
	row int
}

func (r rowOf) ReadAt(p []byte, off int64) (int, error) {
	if r.read != nil {
		r.read(r.row)
	}
	n := copy(p, r.b[min(r.row*rowPage+int(off), len(r.b)):])
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (r rowOf) WriteAt(p []byte, off int64) (int, error) {
	r.pieces.Add(1)
	if r.write != nil {
		if err := r.write(r.row); err != nil {
			return 0, err
		}
	}
	return copy(r.b[r.row*rowPage+int(off):], p), nil
}

func (r *engineRows) page(row int) []byte { return r.b[row*rowPage:][:rowPage] }

func (r *engineRows) to(row, _ int) io.WriterAt { return rowOf{r, row} }

// reserveRows reserves rows backed by an engine's memory.
func (k *kit) reserveRows(
	hashes []paging.BlockHash,
	r *engineRows,
	ttl time.Duration,
) (*tier.Reservation, []tier.CommitRow) {
	k.t.Helper()
	a, out, _, err := k.Reserve(k.t.Context(),
		tier.ReserveRequest{Namespace: k.id, Hashes: hashes, Deadline: time.Now().Add(ttl)})
	if err != nil || !all(out, paging.OutcomeGranted) {
		k.t.Fatalf("Reserve = %v, %v; want all rows granted", out, err)
	}

	k.t.Cleanup(a.Abort)
	rows := make([]tier.CommitRow, len(hashes))
	for i := range rows {
		rows[i] = tier.CommitRow{Row: i, From: []io.ReaderAt{rowOf{r, i}}}
	}
	return a, rows
}

func TestCommitFromAnEngine(t *testing.T) {
	k := open(t, plain(rowPage), 4<<20, tier.Config{})
	hashes := chain(1, 0, 6)
	r := &engineRows{b: make([]byte, len(hashes)*rowPage)}
	for i, hash := range hashes {
		copy(r.page(i), k.content(hash, 0))
	}

	untruncated := r.b
	r.b = r.b[:4*rowPage+100] // cut in the middle of the fifth row
	a, rows := k.reserveRows(hashes, r, time.Minute)
	out, err := a.Commit(t.Context(), rows, tier.CommitOptions{})
	if err != nil || !all(out[:4], paging.OutcomeCommitted) || !all(out[4:], paging.OutcomeNotReached) ||
		k.usable(hashes) != 4 {
		t.Fatalf("outcomes %v, %v, %d blocks usable", out, err, k.usable(hashes))
	}

	r.b = untruncated
	out, err = a.Commit(t.Context(), rows[4:], tier.CommitOptions{})
	if err != nil || !all(out, paging.OutcomeCommitted) || k.usable(hashes) != 6 {
		t.Errorf("retried commit: %v, %v", out, err)
	}

	r.b[0] ^= 1
	out, err = a.Commit(t.Context(), rows[:2], tier.CommitOptions{})
	if err != nil || out[0] != paging.OutcomeDuplicateDivergent || out[1] != paging.OutcomeDuplicate {
		t.Errorf("a second commit: %v, %v", out, err)
	}
}

// An engine may reuse its memory after the deadline, so data read later must not be committed.
func TestCommitDiscardsReadsAfterDeadline(t *testing.T) {
	k := open(t, plain(rowPage), 4<<20, tier.Config{})
	hashes := chain(1, 0, 2)
	r := &engineRows{b: make([]byte, len(hashes)*rowPage)}
	const ttl = 100 * time.Millisecond
	a, rows := k.reserveRows(hashes, r, ttl)
	late := time.NewTimer(2 * ttl)
	defer late.Stop()

	r.read = func(row int) {
		if row == 1 {
			<-late.C
		}
	}

	out, err := a.Commit(t.Context(), rows, tier.CommitOptions{})
	if err != nil || !all(out, paging.OutcomeExpired) || k.usable(hashes) != 0 {
		t.Errorf("late commit: got %v, %v and %d usable blocks; want all rows expired", out, err, k.usable(hashes))
	}
	if out := k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
		t.Errorf("rewriting the expired blocks: %v", out)
	}
}

func TestWriteToEngine(t *testing.T) {
	k := open(t, plain(rowPage), 4<<20, tier.Config{})
	hashes := chain(1, 0, 8)
	k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
	r := &engineRows{b: make([]byte, len(hashes)*rowPage)}
	pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
	defer pinned.Release()

	if reason := pinned.WriteTo(t.Context(), r.to); slices.Max(reason) != paging.ReasonNone {
		t.Errorf("WriteTo = %v, want no failures", reason)
	}

	for i, hash := range hashes {
		if string(r.page(i)) != string(k.content(hash, 0)) {
			t.Errorf("row %d has wrong bytes", i)
		}
	}

	r.write = func(row int) error {
		if row == 5 {
			return errors.New("cut off")
		}
		return nil
	}

	for i, reason := range pinned.WriteTo(t.Context(), r.to) {
		if (reason == paging.ReasonIO) != (i == 5) {
			t.Errorf("row %d, with writes to row 5 failing: %v", i, reason)
		}
	}

	ctx, cancel := context.WithCancel(t.Context())
	r.write = func(row int) error {
		if row == 3 {
			cancel()
		}
		return nil
	}

	reason := pinned.WriteTo(ctx, r.to)
	pieces := r.pieces.Load()
	clear(r.b) // the engine owns the memory again
	if reason[0] != paging.ReasonNone || reason[7] != paging.ReasonCancelled {
		t.Errorf("cancelled in the middle: %v", reason)
	}

	pinned.Release()
	if r.pieces.Load() != pieces || slices.Max(r.b) != 0 {
		t.Error("engine memory was written after WriteTo returned")
	}
}

// WriteTo reports a corrupt RAM page and drops it.
func TestDamagedPageToAnEngine(t *testing.T) {
	k := open(t, plain(rowPage), 4<<20, tier.Config{}, tiertest.NewMap(paging.TierNVMe, 16<<20))
	hashes := chain(1, 0, 3)
	k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
	r := &engineRows{b: make([]byte, len(hashes)*rowPage)}
	pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: hashes})
	pinned.Page(1, 0)[7000] ^= 4
	for range 2 { // the second time it is dropped already
		reason := pinned.WriteTo(t.Context(), r.to)
		if !slices.Equal(reason, []paging.Reason{paging.ReasonNone, paging.ReasonCorrupt, paging.ReasonNone}) {
			t.Errorf("WriteTo = %v, want only row 1 corrupt", reason)
		}
	}

	if got := k.usable(hashes); got != 1 || k.Metrics().CorruptPages != 1 {
		t.Errorf("got %d usable blocks and %d corrupt pages, want 1 of each", got, k.Metrics().CorruptPages)
	}
	pinned.Release()
}
