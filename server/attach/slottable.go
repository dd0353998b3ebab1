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
// on where the whole prefix ends. Only the table is split into messages: the Fetch response
// carries its first rows, and the client reads the others with ListSlots.
type slotTable struct {
	slots []paging.Slot // row-major
	parts paging.PartSet
}

func (t *slotTable) rows() int { return len(t.slots) / max(t.parts.Len(), 1) }

// encodeRows encodes as many rows as fit in one message, starting at row first. It also returns how
// many rows remain.
func (t *slotTable) encodeRows(first int) (encoded []byte, remaining uint32) {
	end := min(t.rows(), first+maxMessageRows(t.parts))
	slots := t.slots[first*t.parts.Len() : end*t.parts.Len()]
	encoded = make([]byte, 0, len(slots)*paging.SlotBytes)
	for _, slot := range slots {
		encoded = paging.AppendSlot(encoded, slot)
	}
	return encoded, uint32(t.rows() - end)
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
