package client

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fenceWithin is how long the node waits for a fence without a timeout.
const fenceWithin = 10 * time.Second

// Fences are 8-byte slots, little-endian and 0 at first, in a page that this process
// and the node both write, so that the work of a device here is ordered with what
// the node does to the same memory. A device raises a slot in stream order behind its
// kernels (gpu.Stream.Signal, cuStreamWriteValue64) or waits for one (Await,
// cuStreamWaitValue64) once Memory is registered with it.
//
// Values of a slot have to rise, below 2^63, and each slot has one side that raises it. The
// memory belongs to one attachment and stays mapped until Close.
type Fences struct {
	Memory []byte

	link   *link
	slots  shm.Fences
	node   *os.File // its process; nil: the system does not let it be watched
	mu     sync.Mutex
	mem    *shm.Memory
	closed bool
}

// Fence is reached when a slot has at least a value.
type Fence struct {
	Fences *Fences // whose slot it is
	Slot   int
	Value  uint64
	// Timeout of the wait of the node. 0: 10 s. At most 1 min. Not used by Signal, nor
	// by ReleaseAfter: memory is never given back by time.
	Timeout time.Duration
}

// Fences are those of this client's attachment (Config.Fences). The caller closes
// them. ErrInvalid if Config.Fences is not set.
func (c *Client) Fences(ctx context.Context) (*Fences, error) {
	l, err := c.attached("fences")
	if err != nil {
		return nil, err
	}
	if l.fences == 0 {
		return nil, fmt.Errorf("fences: Config.Fences is not set: %w", paging.ErrInvalid)
	}
	m, err := l.extents.await(ctx, l.fences)
	if err != nil {
		return nil, fmt.Errorf("fences: %w", err)
	}
	if !l.extents.hold([]*mapping{m}) {
		return nil, fmt.Errorf("fences: the attachment ended: %w", paging.ErrUnavailable)
	}
	defer l.extents.drop([]*mapping{m})
	if m.file == nil {
		return nil, fmt.Errorf("fences: extent %d is something else: %w", m.id, paging.ErrIncompatible)
	}
	mem, err := shm.MapReadWrite(int(m.file.Fd()), int64(m.size))
	if err != nil {
		return nil, fmt.Errorf("fences: %w", err)
	}
	node, err := l.tether.OpenProcess()
	if err != nil {
		c.log.Warn("a lost connection to the node counts as the end of its process", "error", err)
	}
	return &Fences{Memory: mem.Bytes(), link: l, slots: shm.FencesOf(mem.Bytes()), node: node, mem: mem}, nil
}

// Slots is how many there are.
func (f *Fences) Slots() int { return f.slots.Slots() }

// At is a fence of these.
func (f *Fences) At(slot int, value uint64) *Fence {
	return &Fence{Fences: f, Slot: slot, Value: value}
}

// Load is the value of a slot.
func (f *Fences) Load(slot int) uint64 { return f.slots.Load(slot) }

// Raise makes a slot at least value, from the CPU.
func (f *Fences) Raise(slot int, value uint64) { f.slots.Advance(slot, value) }

// Await waits until a slot has at least value, on the CPU. ErrExpired if ctx ends
// before.
func (f *Fences) Await(ctx context.Context, slot int, value uint64) error {
	return f.slots.Await(ctx, slot, value)
}

// Close unmaps the slots: no device uses them any more. Idempotent.
func (f *Fences) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return nil
	}
	f.closed = true
	err := f.mem.Close()
	if f.node != nil {
		err = errors.Join(err, f.node.Close())
	}
	return err
}

// nodeDone reports whether the node touches memory of this engine no more: it says so
// once the stream is over, or its process has ended.
func (f *Fences) nodeDone() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.closed || f.slots.Ended() || f.node == nil || shm.ProcessEnded(f.node)
}

// raise is Raise for a fence that may be closed by now.
func (f *Fence) raise() {
	f.Fences.mu.Lock()
	defer f.Fences.mu.Unlock()
	if !f.Fences.closed {
		f.Fences.slots.Advance(f.Slot, f.Value)
	}
}

// wire checks that it is a fence of this link.
func (f *Fence) wire(l *link) (*kvtierv1.Fence, error) {
	switch {
	case f == nil:
		return nil, nil
	case f.Fences == nil || f.Slot < 0 || f.Slot >= f.Fences.Slots():
		return nil, fmt.Errorf("a fence without its slots, or slot %d that is none of them: %w", f.Slot, paging.ErrInvalid)
	case f.Value > shm.MaxFence:
		return nil, fmt.Errorf("a fence at %d, must be below 2^63: devices compare in a circle: %w", f.Value, paging.ErrInvalid)
	case f.Fences.link != l:
		return nil, fmt.Errorf("a fence of another attachment: %w", paging.ErrUnavailable)
	}
	return &kvtierv1.Fence{Slot: uint32(f.Slot), Value: f.Value, Timeout: span(f.Timeout)}, nil
}

// patience is how much longer a call may take that waits for f.
func (f *Fence) patience() time.Duration {
	switch {
	case f == nil:
		return 0
	case f.Timeout == 0:
		return fenceWithin
	}
	return f.Timeout
}

// keepPromise makes sure that what waits for a signal of the node on a device does not
// wait for ever. err is how the call ended: the node signals when it is over, and
// where it was refused before, this process does. Without an answer the node may be at
// it still, also when the link is gone: then only the node can tell that the memory is
// the engine's again, or the end of its process.
func (c *Client) keepPromise(f *Fence, err error) {
	switch {
	case f == nil || err == nil:
	case errors.Is(err, paging.ErrExpired), errors.Is(err, paging.ErrUnavailable), errors.Is(err, context.Canceled):
		c.when(pending{ended: func() bool { return f.reached() || f.Fences.nodeDone() }, then: f.raise, closing: true})
	default:
		f.raise()
	}
}

// reached reports whether it is; nothing uses slots that are closed.
func (f *Fence) reached() bool {
	f.Fences.mu.Lock()
	defer f.Fences.mu.Unlock()
	return f.Fences.closed || f.Fences.slots.Load(f.Slot) >= f.Value
}

// ReleaseAfter ends the lease and lets its pages be as they are until a fence is
// reached: for what a device still reads. No view of it may be open. Pages whose
// fence is never reached stay, charged to this attachment, until the process ends.
// A lease that has given a Slot is there to be released so also after the node asked
// for it or its attachment ended; of another one nothing is held then (ErrInvalid).
func (l *Lease) ReleaseAfter(ctx context.Context, f *Fence) error {
	if f == nil {
		return l.Release(ctx)
	}
	wait, err := f.wire(l.link)
	if err != nil {
		return fmt.Errorf("release after a fence: %w", err)
	}
	for {
		s := l.state.Load()
		after, n := released(s)
		if n > 0 || s&(stateEnded|stateFinished) != 0 && s&stateSlots == 0 {
			return fmt.Errorf("release after a fence: lease %d has %d views open, or has ended: %w", l.ID, n, paging.ErrInvalid)
		}
		if l.state.CompareAndSwap(s, after+1) { // the device has a view, until the node knows of it
			break
		}
	}
	if _, err := l.link.release(ctx, &kvtierv1.ReleaseRequest{LeaseIds: []uint64{l.ID}, Wait: wait}); err != nil {
		l.link.mux.post(func(o *outbox) { o.fenced = append(o.fenced, fencedRelease{l.ID, wait}) })
		// The device has a view until then: the stream can break before the node is told,
		// and what nobody views is used again.
		l.link.client.when(pending{ended: f.reached, then: l.leave})
		return nil //nolint:nilerr // the release is told again, and the pages stay as they are until the fence
	}
	l.state.Or(stateQuiet)
	l.leave()
	return nil
}

// pending is what is done once a device or the node is.
type pending struct {
	ended   func() bool
	then    func()
	closing bool // also when the client is closed before
}

// when calls then once it has ended, which is looked at every backoffLeast.
func (c *Client) when(p pending) {
	c.mu.Lock()
	if c.closed && p.closing {
		c.mu.Unlock()
		p.then()
		return
	}
	defer c.mu.Unlock()
	c.pending = append(c.pending, p)
	if len(c.pending) == 1 && !c.closed {
		c.keeper.Go(c.endPending) // owner: client; exits with the last one, or Close; bound: 1
	}
}

func (c *Client) endPending() {
	tick := time.NewTicker(backoffLeast)
	defer tick.Stop()
	for open := true; open; {
		select {
		case <-tick.C:
		case <-c.ctx.Done():
			open = false
		}
		var over []pending
		c.mu.Lock()
		c.pending = slices.DeleteFunc(c.pending, func(p pending) bool {
			if !p.ended() && (open || !p.closing) {
				return false
			}
			over = append(over, p)
			return true
		})
		open = open && len(c.pending) > 0
		c.mu.Unlock()
		for _, p := range over {
			p.then()
		}
	}
}

// fencedRelease is a release that the node could not be asked for at once.
type fencedRelease struct {
	id   uint64
	wait *kvtierv1.Fence
}
