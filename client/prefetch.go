package client

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// maxEarlyEvents limits the progress events buffered for tickets whose Prefetch call has not
// returned.
const maxEarlyEvents = 1024

// PrefetchRequest selects pages to load in the background.
type PrefetchRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash
	Parts     paging.PartSet // empty means all parts of the layout
	Tier      Tier           // TierRAM (the default), or TierHBM for the devices that read the parts
	Priority  int            // 0 to 100, higher goes first
	Timeout   time.Duration  // when to give up; default 30 s, maximum 10 min
}

// Ticket is the handle of a running prefetch, which the caller uses to follow or cancel it. It is
// safe for concurrent use.
type Ticket struct {
	ID             uint64 // 0 if the node has not started the prefetch
	AdmittedBlocks int    // blocks that will be loaded
	RefusedBlocks  int    // blocks skipped for lack of space

	transport       *shmTransport
	requestedBlocks int
	ready           chan int      // indexes of loaded blocks; has room for all of them
	done            chan struct{} // closed when the prefetch ends

	mu     sync.Mutex
	seen   []uint64 // bitmap of the blocks sent to ready
	ended  bool
	reason Reason
}

// Prefetch starts loading pages and returns without waiting for them. It requires Config.Socket.
func (c *Client) Prefetch(ctx context.Context, r PrefetchRequest) (*Ticket, error) {
	if len(r.Hashes) == 0 {
		t := &Ticket{ready: make(chan int), done: make(chan struct{})}
		t.finish(ReasonNone)
		return t, nil
	}

	packed, err := packHashes(r.Hashes)
	if err != nil {
		return nil, fmt.Errorf("prefetch: %w", err)
	}
	if r.Priority < 0 || r.Priority > 100 {
		return nil, fmt.Errorf("prefetch: priority %d, want 0 to 100: %w", r.Priority, paging.ErrInvalid)
	}

	transport, err := c.localTransport("prefetch")
	if err != nil {
		return nil, err
	}

	req := &kvtierv1.PrefetchRequest{
		Attachment: transport.id, NamespaceId: r.Namespace[:], BlockHashes: packed, Parts: r.Parts.Words(),
		Tier: kvtierv1.Tier(r.Tier), Priority: uint32(r.Priority), Timeout: conn.EncodeDuration(r.Timeout),
	}

	// Progress events can arrive before the response that names the ticket, so have them buffered
	// during the call.
	transport.prefetches.beginCall()
	var resp *kvtierv1.PrefetchResponse
	err = transport.Unary(ctx, "prefetch", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = transport.Pages.Prefetch(ctx, req)
		return err
	})

	t := &Ticket{
		ID:              resp.GetTicket(),
		AdmittedBlocks:  int(resp.GetAdmittedBlocks()),
		RefusedBlocks:   int(resp.GetRefusedBlocks()),
		transport:       transport,
		requestedBlocks: len(r.Hashes),
		done:            make(chan struct{}),
		ready:           make(chan int, len(r.Hashes)),
		seen:            make([]uint64, (len(r.Hashes)+63)/64),
	}

	// endCall must balance beginCall even if the RPC failed.
	early := transport.prefetches.endCall(t)
	if err != nil {
		return nil, err
	}
	if t.AdmittedBlocks == 0 { // no progress will follow
		transport.prefetches.remove(t.ID)
		t.finish(ReasonNone)
	}

	for _, p := range early {
		t.update(p)
	}
	return t, nil
}

// prefetchTable tracks the running prefetches of one attachment and routes progress events to their
// Tickets. Events arrive on the Attach stream and can overtake the unary response that carries the
// ticket's ID.
type prefetchTable struct {
	mu          sync.Mutex
	byID        map[uint64]*Ticket
	activeCalls int                                     // Prefetch calls in flight
	earlyEvents map[uint64][]*kvtierv1.PrefetchProgress // events for tickets not yet registered
	closed      bool
}

func newPrefetchTable() *prefetchTable {
	return &prefetchTable{byID: map[uint64]*Ticket{}, earlyEvents: map[uint64][]*kvtierv1.PrefetchProgress{}}
}

// beginCall starts buffering events for unknown tickets, until the matching endCall.
func (table *prefetchTable) beginCall() {
	table.mu.Lock()
	defer table.mu.Unlock()
	table.activeCalls++
}

func (table *prefetchTable) remove(id uint64) {
	table.mu.Lock()
	defer table.mu.Unlock()
	delete(table.byID, id)
}

// close ends all current and future tickets.
func (table *prefetchTable) close() {
	table.mu.Lock()
	defer table.mu.Unlock()
	table.closed = true
	for _, t := range table.byID {
		t.finish(ReasonAttachmentEnded)
	}
	clear(table.byID)
}

// endCall registers the ticket of a finished Prefetch call and returns its buffered events.
func (table *prefetchTable) endCall(t *Ticket) []*kvtierv1.PrefetchProgress {
	table.mu.Lock()
	defer table.mu.Unlock()

	table.activeCalls--
	early := table.earlyEvents[t.ID]
	delete(table.earlyEvents, t.ID)
	if table.activeCalls == 0 {
		clear(table.earlyEvents)
	}
	if t.ID == 0 {
		return nil
	}

	if table.closed {
		t.finish(ReasonAttachmentEnded)
		return nil
	}
	table.byID[t.ID] = t
	return early
}

// handleProgress delivers an event to its ticket, or buffers it if a pending call may return that
// ticket.
func (table *prefetchTable) handleProgress(p *kvtierv1.PrefetchProgress) {
	table.mu.Lock()
	t := table.byID[p.GetTicket()]
	hasRoom := len(table.earlyEvents) < maxEarlyEvents && len(table.earlyEvents[p.GetTicket()]) < maxEarlyEvents
	if t == nil && table.activeCalls > 0 && hasRoom {
		table.earlyEvents[p.GetTicket()] = append(table.earlyEvents[p.GetTicket()], p)
	}
	table.mu.Unlock()
	if t != nil {
		t.update(p)
	}
}

// update applies a progress event. It reports the newly loaded blocks, and ends the ticket if the
// prefetch is done.
func (t *Ticket) update(p *kvtierv1.PrefetchProgress) {
	t.mu.Lock()

	// Ready is a packed list of 32-bit block indexes. Ignore any that is out of range or repeated.
	for b := p.GetReady(); len(b) >= 4 && !t.ended; b = b[4:] {
		block := int(binary.LittleEndian.Uint32(b))
		if block >= t.requestedBlocks || t.seen[block/64]>>(block%64)&1 == 1 {
			continue
		}
		t.seen[block/64] |= 1 << (block % 64)
		t.ready <- block // cannot block, because each block is sent once
	}
	t.mu.Unlock()

	if p.GetDone() {
		t.transport.prefetches.remove(t.ID)
		t.finish(Reason(p.GetReason()))
	}
}

// finish ends the ticket. The first reason wins.
func (t *Ticket) finish(reason Reason) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ended {
		return
	}
	t.ended = true
	t.reason = reason
	close(t.ready)
	close(t.done)
}

// Ready returns a channel of the indexes of loaded blocks, which is closed when the prefetch ends.
// Reading it is optional.
func (t *Ticket) Ready() <-chan int { return t.ready }

// Wait blocks until the prefetch ends. It returns ReasonNone on completion, or the reason for
// stopping early. It fails only if ctx ends.
func (t *Ticket) Wait(ctx context.Context) (Reason, error) {
	select {
	case <-t.done:
		t.mu.Lock()
		defer t.mu.Unlock()
		return t.reason, nil
	case <-ctx.Done():
		return ReasonNone, fmt.Errorf("wait for prefetch: %w", conn.ContextError(ctx))
	}
}

// Cancel stops the prefetch and unpins its blocks, also after it has ended. Blocks that are already
// loaded stay cached, but may be evicted. It is idempotent.
func (t *Ticket) Cancel(ctx context.Context) error {
	t.mu.Lock()
	holdsNothing := t.ID == 0 || t.reason == ReasonAttachmentEnded
	t.mu.Unlock()
	if holdsNothing {
		return nil
	}

	req := &kvtierv1.CancelRequest{Attachment: t.transport.id, Ticket: t.ID}
	err := t.transport.Unary(ctx, "cancel", t.transport.client.cfg.CallTimeout, func(ctx context.Context) error {
		_, err := t.transport.Pages.Cancel(ctx, req)
		return err
	})
	if err != nil {
		return err
	}

	t.transport.prefetches.remove(t.ID)
	t.finish(ReasonCancelled)
	return nil
}
