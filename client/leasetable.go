package client

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
)

// minRenewInterval limits the renewal rate for very short leases.
const minRenewInterval = 50 * time.Millisecond

// leaseTable tracks the leases of one attachment, which is one connection to the local node. It
// renews them before they expire, and ends those that the node revokes.
type leaseTable struct {
	mux              *conn.Mux
	counts           *clientCounters
	maxLeaseDuration time.Duration // Config.MaxLeaseDuration
	wakeup           chan struct{} // signaled when renewDue moves earlier

	mu       sync.Mutex
	leases   map[uint64]*Lease
	renewDue time.Time // earliest pending renewal; zero if there is none
	closeErr error

	// A revocation can arrive before the Fetch response that grants its lease. earlyRevocations is
	// a ring buffer of such lease IDs. earlyRevocationCount is the total ever added to the ring,
	// and may be read without mu.
	earlyRevocations     [16]uint64
	earlyRevocationCount atomic.Uint64
}

func newLeaseTable(m *conn.Mux, counts *clientCounters, maxLeaseDuration time.Duration) *leaseTable {
	return &leaseTable{
		mux:              m,
		counts:           counts,
		maxLeaseDuration: maxLeaseDuration,
		wakeup:           make(chan struct{}, 1),
		leases:           map[uint64]*Lease{},
	}
}

// register starts renewing a lease and accepts revocations for it. If a revocation has already
// arrived, or may have, the lease is marked as revoked.
func (t *leaseTable) register(lease *Lease, now time.Time) error {
	lease.renewAt = now.Add(max(lease.TTL/2, minRenewInterval))
	lease.renewUntil = now.Add(t.maxLeaseDuration)
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.closeErr != nil {
		return t.closeErr
	}
	if _, dup := t.leases[lease.ID]; dup {
		return fmt.Errorf("node granted lease %d twice: %w", lease.ID, paging.ErrInvalid)
	}

	// If the ring wrapped while the fetch was in flight, this lease's revocation may have been
	// overwritten, so assume that it was revoked.
	wrapped := t.earlyRevocationCount.Load()-lease.earlyRevocationCount > uint64(len(t.earlyRevocations))
	if wrapped || slices.Contains(t.earlyRevocations[:], lease.ID) {
		lease.state.Or(stateRevoked)
	}

	// Wake renewLoop if this lease is due before the time that it is sleeping until.
	t.leases[lease.ID] = lease
	if t.renewDue.IsZero() || lease.renewAt.Before(t.renewDue) {
		t.renewDue = lease.renewAt
		select {
		case t.wakeup <- struct{}{}:
		default:
		}
	}
	return nil
}

// revoke ends the leases that the node has revoked. An unknown lease is acknowledged immediately:
// either it was already released, or register will prevent it from being read.
func (t *leaseTable) revoke(ids []uint64) {
	var known []*Lease
	var unknown []uint64
	t.mu.Lock()
	for _, id := range ids {
		if lease := t.leases[id]; lease != nil {
			known = append(known, lease)
			continue
		}
		unknown = append(unknown, id)
		t.earlyRevocations[t.earlyRevocationCount.Add(1)%uint64(len(t.earlyRevocations))] = id
	}
	t.mu.Unlock()

	t.counts.revokedLeases.Add(int64(len(known)))
	for _, lease := range known {
		lease.end(stateRevoked)
	}

	if len(unknown) > 0 {
		t.mux.Post(func(o *conn.Outbox) { o.Revoked = append(o.Revoked, unknown...) })
	}
}

// close ends all leases and makes register fail with err.
func (t *leaseTable) close(err error) {
	t.mu.Lock()
	t.closeErr = err
	leases := slices.Collect(maps.Values(t.leases))
	t.mu.Unlock()

	// Ending a lease calls remove, so the lock must not be held.
	for _, lease := range leases {
		lease.end(stateDetached)
	}
}

func (t *leaseTable) remove(id uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.leases, id)
}

func (t *leaseTable) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.leases)
}

// openViews returns the sorted IDs of leases with open views, and the total number of views.
func (t *leaseTable) openViews() (leases []uint64, views int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id, lease := range t.leases {
		if n := lease.state.Load() & viewsMask; n > 0 {
			leases = append(leases, id)
			views += int64(n)
		}
	}
	slices.Sort(leases)
	return leases, views
}

// renewLoop renews leases as they become due, until ctx ends.
func (t *leaseTable) renewLoop(ctx context.Context) {
	for {
		var due <-chan time.Time
		if next := t.nextRenewal(); !next.IsZero() {
			due = time.After(time.Until(next))
		}

		select {
		case <-ctx.Done():
			return
		case <-t.wakeup:
		case <-due:
			t.renewDueLeases(time.Now())
		}
	}
}

// nextRenewal returns when the next lease is due, or the zero time if none is.
func (t *leaseTable) nextRenewal() time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.renewDue
}

// renewDueLeases renews leases that have used half of their TTL, with one message per TTL. A lease
// held for longer than maxLeaseDuration is left to expire.
func (t *leaseTable) renewDueLeases(now time.Time) {
	t.mu.Lock()
	if t.renewDue.IsZero() || now.Before(t.renewDue) {
		t.mu.Unlock()
		return
	}

	// One pass collects the leases that are due and finds the time of the next renewal.
	t.renewDue = time.Time{}
	due := map[time.Duration][]uint64{}
	for id, lease := range t.leases {
		if lease.renewAt.After(lease.renewUntil) || lease.state.Load()&stateEnded != 0 {
			continue
		}
		if !lease.renewAt.After(now) {
			due[lease.TTL] = append(due[lease.TTL], id)
			lease.renewAt = now.Add(max(lease.TTL/2, minRenewInterval))
		}
		if t.renewDue.IsZero() || lease.renewAt.Before(t.renewDue) {
			t.renewDue = lease.renewAt
		}
	}
	t.mu.Unlock()

	// Renewals are one-way messages, so a slow node does not block this loop.
	for ttl, ids := range due {
		t.counts.renewedLeases.Add(int64(len(ids)))
		t.mux.Post(func(o *conn.Outbox) { o.Renewals = append(o.Renewals, conn.Renewal{TTL: ttl, LeaseIDs: ids}) })
	}
}
