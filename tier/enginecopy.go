package tier

import (
	"context"
	"io"
	"math/bits"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// Pages in memory of an engine that is no Config.Device are read by Reservation.Commit and
// written by Hold.WriteTo. Memory that fails costs its rows and nothing else.

// readPage fills dst from the start of src and returns the checksum of what dst then holds.
func readPage(dst []byte, src io.ReaderAt) (uint64, error) {
	return paging.ChecksumInSteps(dst, func(piece []byte, at int) error {
		_, err := src.ReadAt(piece, int64(at))
		return err
	})
}

// expireRead gives up on rows that were read from an engine's memory until after the
// deadline of the reservation: an engine that lost the answer may change them from then on.
func (a *Reservation) expireRead(rows []CommitRow, out []paging.Outcome) {
	if a.deadline.After(time.Now()) {
		return
	}
	a.h.mu.Lock()
	defer a.h.mu.Unlock()
	for i, r := range rows {
		if out[i] == paging.OutcomeGranted && r.From != nil {
			a.free(&a.rows[r.Row])
			out[i] = paging.OutcomeExpired
		}
	}
}

// WriteTo copies the pages of the hold, which are in RAM, to where they belong, and tells
// of each row why it is not there: NoReason, all its pages are, or it has none; IOError,
// the memory did not take it; Corrupt, the copy in RAM is damaged, and nobody else gets
// it; Cancelled or Timeout, ctx ended. The memory of a row that failed holds nothing of
// use. When it returns nothing is written any more.
func (hold *PinnedPages) WriteTo(ctx context.Context, to func(row, part int) io.WriterAt) []paging.Reason {
	why := make([]paging.Reason, len(hold.Tiers))
	var bytes int64
	for i := range hold.Slots {
		bytes += int64(hold.Slots[i].Bytes)
	}
	hold.h.spread(len(why), bytes, func(row int) {
		column := 0
		for s := hold.Parts; s != 0 && why[row] == paging.ReasonNone; s &= s - 1 {
			part := bits.TrailingZeros64(uint64(s))
			if page := hold.Page(row, column); page != nil {
				why[row] = writePage(ctx, to(row, part), page, hold.Slots[row*hold.Columns+column].Sum)
			}
			if why[row] == paging.ReasonCorrupt {
				hold.damaged(row)
			}
			column++
		}
	})
	return why
}

// writePage sums what it writes. The page was verified when it came to RAM and nobody may
// change it since, but it can lie there for days, and this is the last copy that the node
// makes. The engine's memory is not read back: from here on it is the engine's to change.
func writePage(ctx context.Context, to io.WriterAt, page []byte, want uint64) paging.Reason {
	sum, err := paging.ChecksumInSteps(page, func(piece []byte, at int) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		_, err := to.WriteAt(piece, int64(at))
		return err
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return reasonOfContext(ctx.Err())
	case err != nil:
		return paging.ReasonIO
	case sum != want:
		return paging.ReasonCorrupt
	}
	return paging.ReasonNone
}

// damaged drops a block of which the copy in RAM is not the page any more.
func (hold *PinnedPages) damaged(row int) {
	h := hold.h
	h.mu.Lock()
	defer h.mu.Unlock()
	if b := h.mu.index.at(hold.ids[row]); !b.flags.has(dropped) {
		h.mu.metrics.CorruptPages++
		h.drop(hold.ids[row], b)
	}
}
