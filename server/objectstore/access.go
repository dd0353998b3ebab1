package objectstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Only the leader admits uploads and deletes packs, so a leader that cannot use the store hands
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
	deleteErr error // why it cannot delete packs, which counts only on the leader
}

// fails reports whether the node cannot do what its current role needs from the store.
func (s accessSample) fails() bool {
	failsAsLeader := s.isLeader && s.deleteErr != nil
	return s.pollFails || failsAsLeader
}

// accessTracker turns samples into a steady verdict.
type accessTracker struct {
	settleTime time.Duration

	last  accessSample
	since time.Time // when last.fails changed; zero before the first sample

	// rest is the length of the latest rest. It never shrinks while the process runs.
	rest      time.Duration
	restUntil time.Time
	restErr   error // the cause of the current rest, if a follower's polls cannot find it
}

// observe adds a sample and returns the verdict. A leader that is failing transfers the leadership to a node that is
// working. The unspecified verdict is neither, so it causes no election.
func (t *accessTracker) observe(sample accessSample, now time.Time) kvtierv1.ObjectStoreAccess {
	// A node that loses the leadership while its verdict is "failing" has failed as the leader.
	hasSteppedDown := t.last.isLeader && !sample.isLeader
	wasFailing := t.last.fails() && t.isSettled(now)
	if hasSteppedDown && wasFailing {
		t.beginRest(now)
	}
	isResting := now.Before(t.restUntil)
	if !isResting {
		t.restErr = nil
	}

	hasChanged := t.since.IsZero() || sample.fails() != t.last.fails()
	if hasChanged {
		t.since = now
	}
	t.last = sample

	switch {
	case !t.isSettled(now):
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_UNSPECIFIED
	case sample.fails():
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	case isResting:
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_UNSPECIFIED
	}
	return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_WORKING
}

// isSettled reports whether the access has been failing, or working, for long enough to count.
func (t *accessTracker) isSettled(now time.Time) bool { return now.Sub(t.since) >= t.settleTime }

// beginRest keeps the node from offering to lead for a while. t.last is its last sample as the leader.
func (t *accessTracker) beginRest(now time.Time) {
	t.rest = min(max(2*t.rest, minRest), maxRest)

	// If the polls worked, the fault is one that only a leader meets. As a follower the node will look
	// healthy, so it rests for longer, and keeps the cause for the operator.
	if !t.last.pollFails {
		t.rest = max(t.rest, minDutyRest)
		t.restErr = fmt.Errorf("this node failed as the leader, and is passed over for %v or until it restarts: %w",
			t.rest, t.last.deleteErr)
	}
	t.restUntil = now.Add(t.rest)
}

// accessLoop updates the result of Access. It is apart from the polls, which may hang.
func (s *Store) accessLoop(ctx context.Context) {
	for sleep(ctx, accessInterval) {
		s.sampleAccess()
	}
}

// sampleAccess gives the tracker one sample, and publishes its verdict.
func (s *Store) sampleAccess() {
	leader, known := s.leader()
	isHung := s.watchdog.problem() != nil

	s.mu.Lock()
	defer s.mu.Unlock()

	// errNotReady is not a fault. A follower that waits for the leader to start the epoch can read the
	// store, and could start the epoch if it led.
	pollHasFailed := s.pollErr != nil && !errors.Is(s.pollErr, errNotReady)
	sample := accessSample{
		isLeader:  known && leader == s.node.ID,
		pollFails: isHung || pollHasFailed,
		deleteErr: s.deleteErr,
	}

	// Until the first poll has ended, the lack of an error does not show that the store works.
	hasPolled := s.listed || s.pollErr != nil
	if hasPolled || sample.fails() {
		verdict := s.tracker.observe(sample, time.Now())
		s.access.Store(int32(verdict))
	}
}

// Access reports whether this node can use the store. s may be nil, since a node without that setting cannot.
func (s *Store) Access() kvtierv1.ObjectStoreAccess {
	if s == nil {
		return kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_FAILING
	}
	return kvtierv1.ObjectStoreAccess(s.access.Load())
}
