package attach

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// maxReservations limits the open reservations of one attachment.
const maxReservations = 1024

// reservation is a two-phase write in progress: staging slots for the client to fill, and space
// reserved for those pages in the tier. It is guarded by Attachment.mu.
type reservation struct {
	parts          paging.PartSet
	deadline       time.Time
	expired        bool
	rows           []reservationRow
	unfinishedRows int // rows not yet committed or aborted
	space          *tier.Reservation
	costPages      int      // charged to the bookkeeping quota while in the reservationTable
	region         *region  // region that already holds the pages; nil if they are staged
	blocks         []uint32 // region block for each block hash
}

// reservationRow is one block that the client was allowed to write.
type reservationRow struct {
	stagedRow
	row   int // index of the block in the Reserve request
	state rowState
}

// rowState is the progress of one row's commit.
type rowState uint8

const (
	rowOpen rowState = iota
	rowCommitting
	rowDone
)

// openRows returns the indexes of the rows that are neither finished nor being committed.
func (rsv *reservation) openRows() []uint32 {
	rows := make([]uint32, 0, len(rsv.rows))
	for i := range rsv.rows {
		if rsv.rows[i].state == rowOpen {
			rows = append(rows, uint32(i))
		}
	}
	return rows
}

// checkRows rejects rows that are out of range, duplicated or not open.
func (rsv *reservation) checkRows(rows []uint32) error {
	seen := make([]bool, len(rsv.rows))
	for _, row := range rows {
		switch {
		case int(row) >= len(rsv.rows):
			return fmt.Errorf("row %d is out of range: the reservation has %d rows: %w",
				row, len(rsv.rows), paging.ErrInvalid)
		case seen[row]:
			return fmt.Errorf("row %d is listed twice: %w", row, paging.ErrInvalid)
		case rsv.rows[row].state != rowOpen:
			return fmt.Errorf("row %d is already committed: %w", row, paging.ErrInvalid)
		}
		seen[row] = true
	}
	return nil
}

var errUnknownReservation = fmt.Errorf("reservation has ended or belongs to another attachment: %w", paging.ErrNotFound)

// reservationTable holds the open reservations of one attachment by token, and charges them to the
// tenant's bookkeeping quota. It is guarded by Attachment.mu and never reads the clock.
type reservationTable struct {
	byToken map[ID]*reservation
	quota   pageQuota
}

// checkLimit returns paging.ErrUnavailable if the table is full.
func (t *reservationTable) checkLimit() error {
	if len(t.byToken) >= maxReservations {
		return fmt.Errorf("attachment has reached the limit of %d open reservations; commit or abort some: %w",
			maxReservations, paging.ErrUnavailable)
	}
	return nil
}

// add registers a reservation if its token is unused and the quota allows it.
func (t *reservationTable) add(token ID, rsv *reservation) error {
	if _, open := t.byToken[token]; open {
		return fmt.Errorf("reservation %s is already open; choose another token: %w", token.Short(), paging.ErrInvalid)
	}
	if err := t.quota.acquire(rsv.costPages); err != nil {
		return err
	}

	if t.byToken == nil {
		t.byToken = map[ID]*reservation{}
	}
	t.byToken[token] = rsv
	return nil
}

// get returns an open reservation, or paging.ErrNotFound.
func (t *reservationTable) get(token ID) (*reservation, error) {
	rsv, ok := t.byToken[token]
	if !ok {
		return nil, errUnknownReservation
	}
	return rsv, nil
}

// remove unregisters rsv and returns its cost to the quota. It does nothing if rsv was removed
// before, even if the client has since reused the token for another reservation.
func (t *reservationTable) remove(token ID, rsv *reservation) {
	if t.byToken[token] == rsv {
		delete(t.byToken, token)
		t.quota.release(rsv.costPages)
	}
}

// removeAll unregisters and returns all reservations.
func (t *reservationTable) removeAll() []*reservation {
	all := slices.Collect(maps.Values(t.byToken))
	for _, rsv := range all {
		t.quota.release(rsv.costPages)
	}
	t.byToken = nil
	return all
}

// sweep marks the reservations that are past their deadline, and returns the newly expired ones.
// They stay registered, because the client may still write to their staging slots.
func (t *reservationTable) sweep(now time.Time) (expired []*reservation) {
	for _, rsv := range t.byToken {
		if !rsv.expired && !now.Before(rsv.deadline) {
			rsv.expired = true
			expired = append(expired, rsv)
		}
	}
	return expired
}
