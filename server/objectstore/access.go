package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Only the leader admits uploads, records grants and deletes packs, so a leader that cannot use the store hands
// over; see package directory. This file decides when a node's access counts as working or failing.

const (
	accessInterval = time.Second

	// A change of access counts after minSettleTime and two polls. By then every node has noticed the start or
	// the end of an outage that fails all polls, which therefore causes no election.
	minSettleTime = 10 * time.Second

	// A node that has failed as the leader rests before it offers to lead again, twice as long each time.
	// Otherwise a fault that only leaders meet would pass the leadership around without end.
	minRest     = time.Minute
	minDutyRest = 15 * time.Minute // a follower cannot find out whether such a fault has ended
	maxRest     = 4 * time.Hour
)

// accessSample is the state of a node's access at one moment.
type accessSample struct {
	isLeader  bool
	pollFails bool
	dutyErr   error // why it cannot record grants or delete packs, which counts only on the leader
}

func (s accessSample) fails() bool { return s.pollFails || (s.isLeader && s.dutyErr != nil) }

// accessTracker turns samples into a steady verdict.
type accessTracker struct {
	settleTime time.Duration

	last      accessSample
	since     time.Time // when last.fails changed
	rest      time.Duration
	restUntil time.Time
	restErr   error // the cause of the current rest, if a follower's polls cannot find it
}

// observe adds a sample and returns the verdict.
func (t *accessTracker) observe(sample accessSample, now time.Time) kvtierv1.ObjectStoreAccess {
	if t.last.isLeader && !sample.isLeader && t.last.fails() && now.Sub(t.since) >= t.settleTime {
		t.rest = min(max(2*t.rest, minRest), maxRest)
		if !t.last.pollFails {
			t.rest = max(t.rest, minDutyRest)
			t.restErr = fmt.Errorf("this node failed as the leader, and is passed over for %v or until it restarts: %w",
				t.rest, t.last.dutyErr)
		}
		t.restUntil = now.Add(t.rest)
	}
	if !now.Before(t.restUntil) {
		t.restErr = nil
	}

	if t.since.IsZero() || sample.fails() != t.last.fails() {
		t.since = now
	}
	t.last = sample

	switch {
	case now.Sub(t.since) < t.settleTime:
	case sample.fails():
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	case !now.Before(t.restUntil):
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_WORKING
	}
	return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_UNSPECIFIED
}

// accessLoop updates the result of Access. It is apart from the polls, which may hang.
func (s *Store) accessLoop(ctx context.Context) {
	for sleep(ctx, accessInterval) {
		leader, known := s.leader()
		sample := accessSample{isLeader: known && leader == s.node.ID, pollFails: s.watchdog.problem() != nil}

		// A follower that waits for the leader to start the epoch can read the store, and could start it.
		s.mu.Lock()
		sample.pollFails = sample.pollFails || (s.pollErr != nil && !errors.Is(s.pollErr, errNotReady))
		sample.dutyErr = cmp.Or(s.holdsErr, s.deleteErr)
		if s.listed || s.pollErr != nil || sample.fails() {
			s.access.Store(int32(s.tracker.observe(sample, time.Now())))
		}
		s.mu.Unlock()
	}
}

// Access reports whether this node can use the store. s may be nil, since a node without that setting cannot.
func (s *Store) Access() kvtierv1.ObjectStoreAccess {
	if s == nil {
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	}
	return kvtierv1.ObjectStoreAccess(s.access.Load())
}
