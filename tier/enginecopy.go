package tier

import (
	"context"
	"io"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file copies pages to and from engine memory on the host. An error in that memory only fails
// the affected rows, where a row is one block of the request.

// readPage fills dst from the start of src and returns the checksum of dst.
func readPage(dst []byte, src io.ReaderAt) (uint64, error) {
	return paging.ChecksumInSteps(dst, func(piece []byte, at int) error {
		_, err := src.ReadAt(piece, int64(at))
		return err
	})
}

// expireLateReads discards rows whose read from engine memory ended after the reservation's
// deadline. From then on, an engine that got no response may reuse that memory.
func (res *Reservation) expireLateReads(rows []CommitRow, out []paging.Outcome) {
	if res.deadline.After(time.Now()) {
		return
	}
	res.h.mu.Lock()
	defer res.h.mu.Unlock()
	for i, r := range rows {
		if out[i] == paging.OutcomeGranted && r.From != nil {
			res.freeRowLocked(&res.rows[r.Row])
			out[i] = paging.OutcomeExpired
		}
	}
}

// WriteTo copies the pinned RAM pages into engine memory. It calls destination to get the writer
// for each page. All writes have ended when WriteTo returns.
//
// The result has one reason per row: ReasonNone on success, ReasonIO if the writer failed,
// ReasonCorrupt if the RAM copy is bad (the block is then dropped), and ReasonCancelled or
// ReasonTimeout if ctx ended. The destination of a failed row is undefined.
func (pinned *PinnedPages) WriteTo(ctx context.Context, destination func(row, part int) io.WriterAt) []paging.Reason {
	reasons := make([]paging.Reason, len(pinned.Tiers))
	var bytes int64
	for i := range pinned.Slots {
		bytes += int64(pinned.Slots[i].Bytes)
	}

	pinned.h.copiers.run(len(reasons), bytes, func(row int) {
		for column, part := range pinned.Parts.All() {
			if page := pinned.Page(row, column); page != nil {
				checksum := pinned.Slots[row*pinned.Columns+column].Checksum
				reasons[row] = writePage(ctx, destination(row, part), page, checksum)
			}
			if reasons[row] == paging.ReasonCorrupt {
				pinned.discardCorrupt(row, part)
			}
			if reasons[row] != paging.ReasonNone {
				return
			}
		}
	})
	return reasons
}

// writePage writes a page and verifies it on the way. The page was verified on entering RAM, but
// may have been there for days, and this is the last chance to detect corruption. The destination
// is not read back, because the engine is free to change it.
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
		return reasonOfError(ctx.Err(), paging.ReasonTimeout)
	case err != nil:
		return paging.ReasonIO
	case sum != want:
		return paging.ReasonCorrupt
	}
	return paging.ReasonNone
}
