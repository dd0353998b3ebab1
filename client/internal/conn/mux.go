package conn

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// queueLen limits the requests waiting to be sent. Further callers block until their deadline.
const queueLen = 128

// maxBatchLeases limits the lease IDs in one message.
const maxBatchLeases = 4096

// AttachStream is the subset of the generated Attach stream that Mux uses.
type AttachStream interface {
	Send(*kvtierv1.AttachRequest) error
	Recv() (*kvtierv1.AttachResponse, error)
	CloseSend() error
}

// Mux multiplexes concurrent calls over the Attach stream, a local client's long-lived stream to its
// node. One goroutine sends queued requests and another matches responses to callers by request ID.
// One-way messages collect in an Outbox, so posting one never blocks, and none is dropped while the
// stream is open.
type Mux struct {
	stream    AttachStream
	queue     chan *kvtierv1.AttachRequest
	wake      chan struct{} // signaled when the outbox has content
	responses *atomic.Uint64
	onEvent   func(*kvtierv1.AttachResponse) // receives events and responses that no call awaits

	nextID atomic.Uint64

	mu       sync.Mutex
	pending  map[uint64]*call // by request ID
	closeErr error            // set once the mux is closed
	outbox   Outbox
}

// MaxPendingAborts limits the queued aborts, and equals the node's limit on reservations per
// attachment. Exceeding it fails the connection, which aborts them all.
const MaxPendingAborts = 1024

// Outbox holds one-way messages waiting to be sent. Its size is bounded by the number of leases and
// by MaxPendingAborts.
type Outbox struct {
	Releases []uint64 // lease IDs
	Aborts   [][]byte // tokens of reservations to abort
	Revoked  []uint64 // lease IDs whose revocation is acknowledged
	Renewals []Renewal
}

// Renewal extends a set of leases by the same TTL.
type Renewal struct {
	TTL      time.Duration
	LeaseIDs []uint64
}

// Empty reports whether there is nothing to send.
func (o *Outbox) Empty() bool {
	return len(o.Releases) == 0 && len(o.Aborts) == 0 && len(o.Revoked) == 0 && len(o.Renewals) == 0
}

// call is a request that is waiting for its response.
type call struct {
	done     chan result // buffered; the goroutine that removes the call from pending sends once
	deadline time.Time
}

// result is the outcome of a call.
type result struct {
	msg *kvtierv1.AttachResponse
	err error
}

func newMux(stream AttachStream, responses *atomic.Uint64, onEvent func(*kvtierv1.AttachResponse)) *Mux {
	return &Mux{
		stream: stream, responses: responses, onEvent: onEvent,
		queue:   make(chan *kvtierv1.AttachRequest, queueLen),
		wake:    make(chan struct{}, 1),
		pending: map[uint64]*call{},
	}
}

// roundTrip takes ownership of req, sends it and waits for the response. It returns early when ctx
// ends or when the watchdog notices that deadline has passed.
func (m *Mux) roundTrip(
	ctx context.Context,
	req *kvtierv1.AttachRequest,
	deadline time.Time,
) (*kvtierv1.AttachResponse, error) {
	// Register the call before queueing the request, so that the response always finds it.
	c := &call{done: make(chan result, 1), deadline: deadline}
	req.RequestId = m.nextID.Add(1)
	m.mu.Lock()
	if err := m.closeErr; err != nil {
		m.mu.Unlock()
		return nil, err
	}

	m.pending[req.RequestId] = c
	m.mu.Unlock()

	// Queue the request. The call can fail or expire while the queue is full.
	select {
	case m.queue <- req:
	case res := <-c.done:
		return res.msg, res.err
	case <-ctx.Done():
		return m.abandon(ctx, req.RequestId, c)
	}

	select {
	case res := <-c.done:
		return res.msg, res.err
	case <-ctx.Done():
		return m.abandon(ctx, req.RequestId, c)
	}
}

// abandon cancels a call whose context ended. A response that is already being delivered is still
// returned; a later one goes to onEvent.
func (m *Mux) abandon(ctx context.Context, id uint64, c *call) (*kvtierv1.AttachResponse, error) {
	m.mu.Lock()
	_, waiting := m.pending[id]
	delete(m.pending, id)
	m.mu.Unlock()
	if !waiting {
		res := <-c.done
		return res.msg, res.err
	}
	return nil, ContextError(ctx)
}

// removeCall removes and returns a pending call, or nil if it has already ended.
func (m *Mux) removeCall(id uint64) *call {
	m.mu.Lock()
	defer m.mu.Unlock()
	c := m.pending[id]
	delete(m.pending, id)
	return c
}

// expireCalls fails the calls whose deadline passed.
func (m *Mux) expireCalls(now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, c := range m.pending {
		if now.After(c.deadline) {
			delete(m.pending, id)
			err := fmt.Errorf("no response before the deadline: %w (%w)", paging.ErrExpired, context.DeadlineExceeded)
			c.done <- result{err: err}
		}
	}
}

// failAll fails all pending calls. If closing is set, it also rejects future ones.
func (m *Mux) failAll(err error, closing bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if closing && m.closeErr == nil {
		m.closeErr = err
	}
	for id, c := range m.pending {
		delete(m.pending, id)
		c.done <- result{err: err}
	}
}

func (m *Mux) pendingCount() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.pending)
}

// Post calls add on the outbox and wakes the writer, without blocking. It does nothing after the
// stream has ended, because the node then cleans up the attachment itself.
func (m *Mux) Post(add func(*Outbox)) {
	m.mu.Lock()
	if m.closeErr == nil {
		add(&m.outbox)
	}
	m.mu.Unlock()
	select {
	case m.wake <- struct{}{}:
	default:
	}
}

// writeLoop sends messages until ctx ends or the stream breaks. readLoop reports the error.
func (m *Mux) writeLoop(ctx context.Context) {
	for {
		var err error
		select {
		case <-ctx.Done():
			return
		case req := <-m.queue:
			err = m.stream.Send(req)
		case <-m.wake:
			err = m.flush()
		}
		if err != nil {
			return
		}
	}
}

// flush sends the outbox in batches until it is empty.
func (m *Mux) flush() error {
	for {
		m.mu.Lock()
		if m.outbox.Empty() {
			m.mu.Unlock()
			return nil
		}

		// Take the outbox and send it without the lock, so that Post never waits for the stream.
		// Lease IDs beyond the message limit stay for the next round.
		batch := m.outbox
		rest := Outbox{}
		if len(batch.Releases) > maxBatchLeases {
			batch.Releases, rest.Releases = batch.Releases[:maxBatchLeases], batch.Releases[maxBatchLeases:]
		}
		if len(batch.Revoked) > maxBatchLeases {
			batch.Revoked, rest.Revoked = batch.Revoked[:maxBatchLeases], batch.Revoked[maxBatchLeases:]
		}

		m.outbox = rest
		m.mu.Unlock()
		if err := m.sendBatch(&batch); err != nil {
			return err
		}
	}
}

// sendBatch sends the contents of b as requests without an ID, to which the node does not respond.
func (m *Mux) sendBatch(b *Outbox) error {
	if len(b.Releases) > 0 {
		rel := &kvtierv1.ReleaseRequest{LeaseIds: b.Releases}
		req := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Release{Release: rel}}
		if err := m.stream.Send(req); err != nil {
			return err
		}
	}

	if len(b.Revoked) > 0 {
		rev := &kvtierv1.Revoked{LeaseIds: b.Revoked}
		req := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Revoked{Revoked: rev}}
		if err := m.stream.Send(req); err != nil {
			return err
		}
	}

	for _, token := range b.Aborts {
		abort := &kvtierv1.AbortRequest{Reservation: token}
		req := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Abort{Abort: abort}}
		if err := m.stream.Send(req); err != nil {
			return err
		}
	}

	for _, r := range b.Renewals {
		renew := &kvtierv1.RenewRequest{LeaseIds: r.LeaseIDs, LeaseTtl: EncodeDuration(r.TTL)}
		req := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: renew}}
		if err := m.stream.Send(req); err != nil {
			return err
		}
	}
	return nil
}

// readLoop delivers responses and events until the stream ends, and returns its error.
func (m *Mux) readLoop() error {
	for {
		msg, err := m.stream.Recv()
		if err != nil {
			return err
		}

		m.responses.Add(1)

		// A response whose caller has given up goes to onEvent, which can release a lease that it
		// grants.
		if msg.GetRequestId() != 0 {
			if c := m.removeCall(msg.GetRequestId()); c != nil {
				c.done <- result{msg: msg, err: kvstatus.FromDetail(msg.GetError())}
				continue
			}
		}
		m.onEvent(msg)
	}
}
