package client

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Fences is a page of counters shared with the node, with which an engine cancels commits from a
// region; see CommitOptions.AbortFence. Each slot starts at 0. Fences belong to one attachment (one
// connection to the local node) and stay mapped until Close.
type Fences struct {
	transport *shmTransport
	slots     shm.Fences
	mem       *shm.Memory
}

// Fence is a condition on one slot of Fences. It is reached when the slot holds at least Value.
type Fence struct {
	Fences *Fences
	Slot   int
	Value  uint64
}

// Fences maps the fence slots of the current attachment. The caller must close them. It returns
// ErrInvalid if Config.Fences is not set.
func (c *Client) Fences(ctx context.Context) (*Fences, error) {
	transport, err := c.localTransport("fences")
	if err != nil {
		return nil, err
	}
	if transport.fenceExtent == 0 {
		return nil, fmt.Errorf("fences: Config.Fences is not set: %w", paging.ErrInvalid)
	}

	// The descriptor of the fence page arrives on the fd socket, possibly after the handshake. The
	// reference keeps it open until it is mapped.
	m, err := transport.extents.Await(ctx, transport.fenceExtent)
	if err != nil {
		return nil, fmt.Errorf("fences: %w", err)
	}
	if !transport.extents.Ref([]*shmmap.Mapping{m}) {
		return nil, fmt.Errorf("fences: the attachment ended: %w", paging.ErrUnavailable)
	}
	defer transport.extents.Unref([]*shmmap.Mapping{m})

	if m.File == nil {
		return nil, fmt.Errorf("fences: extent %d is not a fence page: %w", m.ID, paging.ErrIncompatible)
	}

	// Create a separate mapping, which stays valid after the attachment ends.
	mem, err := shm.MapReadWrite(int(m.File.Fd()), int64(m.Size))
	if err != nil {
		return nil, fmt.Errorf("fences: %w", err)
	}
	return &Fences{transport: transport, slots: shm.FencesOf(mem.Bytes()), mem: mem}, nil
}

// At returns a fence on the given slot and value.
func (f *Fences) At(slot int, value uint64) *Fence {
	return &Fence{Fences: f, Slot: slot, Value: value}
}

// Signal advances a slot to at least value.
func (f *Fences) Signal(slot int, value uint64) { f.slots.Advance(slot, value) }

// Close unmaps the slots, which must not be used afterwards.
func (f *Fences) Close() error { return f.mem.Close() }

// encode validates and encodes a fence for use on the given connection's transport. A nil fence
// encodes as nil.
func (f *Fence) encode(transport pageTransport) (*kvtierv1.Fence, error) {
	switch {
	case f == nil:
		return nil, nil
	case f.Fences == nil || f.Slot < 0 || f.Slot >= f.Fences.slots.Slots():
		return nil, fmt.Errorf("fence has no Fences, or slot %d is out of range: %w", f.Slot, paging.ErrInvalid)
	case f.Fences.transport != transport:
		return nil, fmt.Errorf("fence belongs to another attachment: %w", paging.ErrUnavailable)
	}
	return &kvtierv1.Fence{Slot: uint32(f.Slot), Value: f.Value}, nil
}
