package client

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// These tests cover the client's lease table, prefetch table and reconnect backoff without a node.

// newIdleTransport returns a transport that is not connected to a node, so outgoing messages stay
// in its outbox.
func newIdleTransport(t *testing.T) *shmTransport {
	t.Helper()
	c := &Client{cfg: Config{Socket: "unused"}.withDefaults()}
	p := &shmTransport{Conn: conn.New(t.Context(), nil, conn.Options{}), client: c, prefetches: newPrefetchTable()}
	p.Attach(nil, p.handleEvent)
	p.leases = newLeaseTable(p.Mux, &c.counts, c.cfg.MaxLeaseDuration)
	return p
}

// takeOutbox removes and returns the queued one-way messages.
func takeOutbox(m *conn.Mux) *conn.Outbox {
	var queued conn.Outbox
	m.Post(func(o *conn.Outbox) {
		queued = *o
		*o = conn.Outbox{}
	})
	return &queued
}

// A revocation that arrives before the response that grants its lease is acknowledged immediately,
// and the lease cannot be read.
func TestRevocationBeforeTheLeaseIsKnown(t *testing.T) {
	leases := newIdleTransport(t).leases
	leases.revoke([]uint64{7})
	if got := takeOutbox(leases.mux).Revoked; !slices.Equal(got, []uint64{7}) {
		t.Errorf("acknowledged %v, want 7", got)
	}

	lease := &Lease{
		ID:    7,
		Rows:  1,
		Parts: paging.PartsOf(0),
		cols:  1,
		slots: make([]byte, paging.SlotBytes),
		TTL:   time.Minute,
	}
	if err := leases.register(lease, time.Now()); err != nil {
		t.Fatal(err)
	}
	if _, ok := lease.Page(0, 0); ok || !errors.Is(lease.Err(), paging.ErrExpired) {
		t.Errorf("revoked lease opened a view or has the wrong error: %v", lease.Err())
	}
	if err := leases.register(&Lease{ID: 7, TTL: time.Minute}, time.Now()); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("a lease granted twice: got %v, want ErrInvalid", err)
	}
}

// The lease table remembers revocations of unknown leases in a fixed ring. When the ring wraps,
// leases requested before the wrap count as revoked.
func TestEarlyRevocationRingWraps(t *testing.T) {
	leases := newIdleTransport(t).leases
	ids := make([]uint64, len(leases.earlyRevocations)+1)
	for i := range ids {
		ids[i] = uint64(i + 1)
	}

	leases.revoke(ids)
	for _, id := range ids {
		lease := &Lease{ID: id, TTL: time.Minute}
		if err := leases.register(lease, time.Now()); err != nil || !errors.Is(lease.Err(), paging.ErrExpired) {
			t.Errorf("lease %d should be revoked: %v, %v", id, err, lease.Err())
		}
	}

	later := &Lease{ID: 100, TTL: time.Minute, earlyRevocationCount: leases.earlyRevocationCount.Load()}
	if err := errors.Join(leases.register(later, time.Now()), later.Err()); err != nil {
		t.Errorf("lease requested after the revocations: %v", err)
	}
}

// A lease is renewed at half of its TTL until it has been held for MaxLeaseDuration.
func TestRenewalIsBounded(t *testing.T) {
	leases := newIdleTransport(t).leases
	leases.maxLeaseDuration = 250 * time.Millisecond
	begin := time.Unix(1, 0)
	lease := &Lease{ID: 7, TTL: 100 * time.Millisecond}
	if err := leases.register(lease, begin); err != nil {
		t.Fatal(err)
	}

	var renewedAt []time.Duration
	for d := time.Duration(0); d < 2*time.Second; d += 10 * time.Millisecond {
		leases.renewDueLeases(begin.Add(d))
		for range takeOutbox(leases.mux).Renewals {
			renewedAt = append(renewedAt, d/time.Millisecond)
		}
	}

	if !slices.Equal(renewedAt, []time.Duration{50, 100, 150, 200, 250}) {
		t.Errorf("renewed after %d ms, want every 50 ms up to 250", renewedAt)
	}
	if next := leases.nextRenewal(); !next.IsZero() {
		t.Errorf("renewal scheduled at %v after MaxLeaseDuration", next)
	}
}

// The delay between attempts bounds how long a client takes to find a restarted node.
func TestReconnectDelayIsBounded(t *testing.T) {
	retry := newReconnectBackoff()
	for range 1000 {
		if d := retry.NextBackOff(); d <= 0 || d > 2*time.Second {
			t.Fatalf("delay is %v, want at most 2s", d)
		}
	}
}

// Progress events that overtake the Prefetch response are buffered, up to a limit, and delivered
// once the ticket is registered.
func TestProgressBeforeTheTicketIsKnown(t *testing.T) {
	transport := newIdleTransport(t)
	prefetches := transport.prefetches
	// Each event reports blocks 1, 9 (out of range) and 1 again, followed by a stray byte.
	event := func(ticket uint64) *kvtierv1.PrefetchProgress {
		return &kvtierv1.PrefetchProgress{Ticket: ticket, Ready: []byte{1, 0, 0, 0, 9, 0, 0, 0, 1, 0, 0, 0, 5}}
	}

	prefetches.handleProgress(event(3)) // no call is in flight
	if len(prefetches.earlyEvents) != 0 {
		t.Error("event for an unknown ticket was buffered")
	}

	prefetches.beginCall()
	for range 2 * maxEarlyEvents {
		prefetches.handleProgress(event(3))
	}

	if got := len(prefetches.earlyEvents[3]); got != maxEarlyEvents {
		t.Errorf("%d events buffered, want %d", got, maxEarlyEvents)
	}

	ticket := &Ticket{
		ID:              3,
		transport:       transport,
		requestedBlocks: 2,
		ready:           make(chan int, 2),
		done:            make(chan struct{}),
		seen:            make([]uint64, 1),
	}

	for _, p := range prefetches.endCall(ticket) {
		ticket.update(p)
	}

	if got := <-ticket.Ready(); got != 1 {
		t.Errorf("block %d reported ready, want block 1", got)
	}
	if len(ticket.ready) != 0 {
		t.Error("duplicate or unrequested block reported")
	}
	if len(prefetches.earlyEvents) != 0 {
		t.Error("events are kept after the last call has returned")
	}

	prefetches.handleProgress(&kvtierv1.PrefetchProgress{Ticket: 3, Done: true, Reason: kvtierv1.Reason_REASON_TIMEOUT})
	if reason, err := ticket.Wait(t.Context()); reason != ReasonTimeout || err != nil {
		t.Errorf("the prefetch ended with %v, %v; want ReasonTimeout", reason, err)
	}
}
