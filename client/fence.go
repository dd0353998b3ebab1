package client

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fencePollInterval is how often deferred actions check their fence.
const fencePollInterval = 50 * time.Millisecond

// defaultFenceTimeout is the node's default for Fence.Timeout.
const defaultFenceTimeout = 10 * time.Second

// Fences is a page of counters shared with the node. They order the engine's device work with the
// node's accesses to the same memory. Each slot is a little-endian uint64 that starts at 0.
//
// After registering Memory with a device, a stream can raise (increase) a slot once its earlier
// kernels have finished, with gpu.Stream.Signal or cuStreamWriteValue64. It can wait for a slot with
// gpu.Stream.Await or cuStreamWaitValue64. Values must stay below 2^63, and only one side may raise
// a given slot. Fences belong to one attachment (one connection to the local node) and stay mapped
// until Close.
type Fences struct {
	Memory []byte

	transport   *shmTransport
	slots       shm.Fences
	nodeProcess *os.File // handle of the node's process, or nil if unavailable
	mu          sync.Mutex
	mem         *shm.Memory
	closed      bool
}

// Fence is a condition on one slot of Fences. It is reached when the slot holds at least Value.
type Fence struct {
	Fences *Fences
	Slot   int
	Value  uint64
	// Timeout limits the node's wait for the fence. The default is 10 s and the maximum is 1
	// minute. It does not apply to signals or to ReleaseAfter, because a timeout never frees
	// memory.
	Timeout time.Duration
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

	// Create a separate mapping, which stays valid after the attachment ends. A device may still be
	// waiting on it then.
	mem, err := shm.MapReadWrite(int(m.File.Fd()), int64(m.Size))
	if err != nil {
		return nil, fmt.Errorf("fences: %w", err)
	}

	// The process handle lets ensureSignal tell a node that has exited from one that has only lost
	// the connection.
	nodeProcess, err := transport.fdConn.OpenProcess()
	if err != nil {
		c.log.Warn("cannot watch the node's process; a lost connection will be treated as its exit", "error", err)
	}
	return &Fences{
		Memory:      mem.Bytes(),
		transport:   transport,
		slots:       shm.FencesOf(mem.Bytes()),
		nodeProcess: nodeProcess,
		mem:         mem,
	}, nil
}

// Slots returns the number of slots.
func (f *Fences) Slots() int { return f.slots.Slots() }

// At returns a fence on the given slot and value.
func (f *Fences) At(slot int, value uint64) *Fence {
	return &Fence{Fences: f, Slot: slot, Value: value}
}

// Load returns the value of a slot.
func (f *Fences) Load(slot int) uint64 { return f.slots.Load(slot) }

// Signal advances a slot to at least value from the CPU.
func (f *Fences) Signal(slot int, value uint64) { f.slots.Advance(slot, value) }

// Await blocks until a slot reaches value. It returns ErrExpired if ctx ends first.
func (f *Fences) Await(ctx context.Context, slot int, value uint64) error {
	return f.slots.Await(ctx, slot, value)
}

// Close unmaps the slots, which no device may still be using. It is idempotent.
func (f *Fences) Close() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return nil
	}
	f.closed = true
	err := f.mem.Close()
	if f.nodeProcess != nil {
		err = errors.Join(err, f.nodeProcess.Close())
	}
	return err
}

// nodeStoppedAccess reports whether the node has stopped accessing this engine's memory, because it
// marked the attachment as ended or because its process exited. It also returns true if that cannot
// be determined, because the slots are closed or there is no process handle.
func (f *Fences) nodeStoppedAccess() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.closed || f.slots.Ended() || f.nodeProcess == nil || shm.ProcessEnded(f.nodeProcess)
}

// raise signals the fence unless its slots have been closed.
func (f *Fence) raise() {
	f.Fences.mu.Lock()
	defer f.Fences.mu.Unlock()
	if !f.Fences.closed {
		f.Fences.slots.Advance(f.Slot, f.Value)
	}
}

// encode validates and encodes a fence for use on the given connection's transport. A nil fence
// encodes as nil.
func (f *Fence) encode(transport pageTransport) (*kvtierv1.Fence, error) {
	switch {
	case f == nil:
		return nil, nil
	case f.Fences == nil || f.Slot < 0 || f.Slot >= f.Fences.Slots():
		return nil, fmt.Errorf("fence has no Fences, or slot %d is out of range: %w", f.Slot, paging.ErrInvalid)
	case f.Value > shm.MaxFence:
		return nil, fmt.Errorf("fence value %d must be below 2^63, because devices compare with wraparound: %w",
			f.Value, paging.ErrInvalid)
	case f.Fences.transport != transport:
		return nil, fmt.Errorf("fence belongs to another attachment: %w", paging.ErrUnavailable)
	}
	return &kvtierv1.Fence{Slot: uint32(f.Slot), Value: f.Value, Timeout: conn.EncodeDuration(f.Timeout)}, nil
}

// waitTimeout returns how long the node may wait for f.
func (f *Fence) waitTimeout() time.Duration {
	switch {
	case f == nil:
		return 0
	case f.Timeout == 0:
		return defaultFenceTimeout
	}
	return f.Timeout
}

// ensureSignal makes sure that f is eventually raised after a call that returned err, so that a
// device waiting for it does not hang. On success the node has raised it.
func (c *Client) ensureSignal(f *Fence, err error) {
	switch {
	case f == nil || err == nil:
	case errors.Is(err, paging.ErrExpired), errors.Is(err, paging.ErrUnavailable), errors.Is(err, context.Canceled):
		// The node may still be accessing the memory, even if the connection is gone. Raising the
		// fence is only safe once it has stopped.
		c.runWhenReady(deferredAction{
			ready:      func() bool { return f.reached() || f.Fences.nodeStoppedAccess() },
			run:        f.raise,
			runOnClose: true,
		})
	default:
		// The node rejected the call and will not touch the memory.
		f.raise()
	}
}

// reached reports whether the fence is reached. Closed fences count as reached.
func (f *Fence) reached() bool {
	f.Fences.mu.Lock()
	defer f.Fences.mu.Unlock()
	return f.Fences.closed || f.Fences.slots.Load(f.Slot) >= f.Value
}

// ReleaseAfter ends the lease but keeps its pages pinned until f is reached, for a device that is
// still reading them. If f is never reached, they stay pinned and charged to the attachment until
// the process exits.
//
// It returns ErrInvalid if a view is open or the lease has already ended. However, a lease whose pages
// were given to a device through Lease.Slot stays pinned after a revocation or a lost attachment,
// and is still accepted.
func (l *Lease) ReleaseAfter(ctx context.Context, f *Fence) error {
	if f == nil {
		return l.Release(ctx)
	}

	wait, err := f.encode(l.transport)
	if err != nil {
		return fmt.Errorf("release after a fence: %w", err)
	}

	for {
		state := l.state.Load()
		releasedState, views := stateAfterRelease(state)
		ended := state&(stateEnded|stateFinished) != 0
		pinnedForDevice := state&stateDeviceView != 0
		if views > 0 || (ended && !pinnedForDevice) {
			return fmt.Errorf("release after a fence: lease %d has %d views open, or has ended: %w",
				l.ID, views, paging.ErrInvalid)
		}

		// Count the device as an open view until the node knows about the fence.
		const oneView = 1 // the view count is in the low bits
		if l.state.CompareAndSwap(state, releasedState+oneView) {
			break
		}
	}

	transport := f.Fences.transport
	if _, err := transport.release(ctx, &kvtierv1.ReleaseRequest{LeaseIds: []uint64{l.ID}, Wait: wait}); err != nil {
		// Resend the release without waiting. The stream may break before it arrives, so keep the
		// device's view open until the fence is reached.
		release := conn.FencedRelease{LeaseID: l.ID, Wait: wait}
		transport.Mux.Post(func(o *conn.Outbox) { o.Fenced = append(o.Fenced, release) })
		transport.client.runWhenReady(deferredAction{ready: f.reached, run: l.dropView})
		return nil //nolint:nilerr // the release completes in the background
	}

	// The node now keeps the pages pinned until the fence is reached, so free the lease locally
	// without sending a second release.
	l.state.Or(stateReleaseSent)
	l.dropView()
	return nil
}

// deferredAction is an action that waits for a device or the node to finish with some memory.
type deferredAction struct {
	ready      func() bool
	run        func()
	runOnClose bool // also run the action if the client closes first
}

// runWhenReady runs an action in the background once it is ready.
func (c *Client) runWhenReady(action deferredAction) {
	c.mu.Lock()
	if c.closed && action.runOnClose {
		c.mu.Unlock()
		action.run()
		return
	}
	defer c.mu.Unlock()

	// The poller exits when the list is empty, so the first action starts a new one.
	c.deferred = append(c.deferred, action)
	if len(c.deferred) == 1 && !c.closed {
		c.background.Go(c.pollDeferred)
	}
}

// pollDeferred polls the deferred actions until none are left or the client closes.
func (c *Client) pollDeferred() {
	tick := time.NewTicker(fencePollInterval)
	defer tick.Stop()

	for polling := true; polling; {
		select {
		case <-tick.C:
		case <-c.ctx.Done():
			polling = false
		}

		// Collect the actions that are due, and run them after releasing the lock.
		var due []deferredAction
		c.mu.Lock()
		c.deferred = slices.DeleteFunc(c.deferred, func(action deferredAction) bool {
			isDue := action.ready() || (!polling && action.runOnClose)
			if !isDue {
				return false
			}
			due = append(due, action)
			return true
		})

		polling = polling && len(c.deferred) > 0
		c.mu.Unlock()
		for _, action := range due {
			action.run()
		}
	}
}
