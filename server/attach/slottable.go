package attach

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// slotTable lists the slots (page locations) that one lease may read, with a row per block and a
// column per part.
//
// A prompt of any length gets a single lease, because which sliding-window pages are needed depends
// on where the whole prefix ends. Only the table is split into messages: the Fetch or Adopt
// response carries its first rows, and the client reads the others with ListSlots.
type slotTable struct {
	slots  []paging.Slot  // row-major, with one column for each pinned part
	pinned paging.PartSet // the parts that the fetch pinned
	parts  paging.PartSet // the subset that the lease covers
}

func (t *slotTable) rows() int { return len(t.slots) / max(t.pinned.Len(), 1) }

// encodeRows encodes as many rows as fit in one message, starting at row first. It also returns how
// many rows remain.
func (t *slotTable) encodeRows(first int) (encoded []byte, remaining uint32) {
	end := min(t.rows(), first+maxMessageRows(t.parts))
	encoded = make([]byte, 0, (end-first)*t.parts.Len()*paging.SlotBytes)
	t.forEachSlot(first, end, func(slot *paging.Slot) { encoded = paging.AppendSlot(encoded, *slot) })
	return encoded, uint32(t.rows() - end)
}

// pageBytes returns the total size of the table's pages.
func (t *slotTable) pageBytes() (bytes int64) {
	t.forEachSlot(0, t.rows(), func(slot *paging.Slot) { bytes += int64(slot.Bytes) })
	return bytes
}

// forEachSlot calls f with the slots of rows [first, end) in row-major order.
func (t *slotTable) forEachSlot(first, end int, f func(*paging.Slot)) {
	columns := make([]uint8, 0, paging.MaxParts)
	for _, part := range t.parts.All() {
		columns = append(columns, uint8(t.pinned.Column(part)))
	}

	width := t.pinned.Len()
	for row := first; row < end; row++ {
		for _, column := range columns {
			f(&t.slots[row*width+int(column)])
		}
	}
}

// maxMessageRows returns how many rows of slots with these parts fit in one message.
func maxMessageRows(parts paging.PartSet) int { return wire.MaxMessageSlots / max(parts.Len(), 1) }

// ListSlots returns rows of a lease's slot table, starting at firstRow. It returns
// paging.ErrExpired if the lease is not held, and paging.ErrInvalid if it has no such row.
func (a *Attachment) ListSlots(leaseID uint64, firstRow int) (*kvtierv1.ListSlotsResponse, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	l, ok := a.leases.held[leaseID]
	if !ok {
		return nil, fmt.Errorf("lease %d is not held; fetch again: %w", leaseID, paging.ErrExpired)
	}
	if rows := l.table.rows(); firstRow >= rows {
		return nil, fmt.Errorf("first_row is %d, but the lease has %d rows: %w", firstRow, rows, paging.ErrInvalid)
	}

	slots, _ := l.table.encodeRows(firstRow)
	return &kvtierv1.ListSlotsResponse{Slots: slots}, nil
}
