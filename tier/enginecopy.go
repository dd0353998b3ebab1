package tier

import (
	"io"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file reads pages from engine memory on the host. An error in that memory only fails
// the affected rows, where a row is one block of the request.

// readPage fills dst from the start of src and returns the checksum of those bytes.
func readPage(dst []byte, src io.ReaderAt) (uint64, error) {
	return paging.FillChecksum(dst, func(piece []byte, at int) error {
		_, err := src.ReadAt(piece, int64(at))
		return err
	})
}

// expireLateReads discards rows whose copy ended after the reservation's
// deadline. From then on, an engine that got no response may reuse their source.
func (res *Reservation) expireLateReads(rows []CommitRow, out []paging.Outcome) {
	if res.deadline.After(time.Now()) {
		return
	}
	res.h.mu.Lock()
	defer res.h.mu.Unlock()
	for i, r := range rows {
		if out[i] == paging.OutcomeReserved {
			res.freeRowLocked(&res.rows[r.Row])
			out[i] = paging.OutcomeExpired
			res.h.mu.maybeYield((4 + res.parts.Len()) * lookupCost)
		}
	}
}
