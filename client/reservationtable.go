package client

import (
	"maps"
	"slices"
	"sync"
)

// reservationTable tracks the open reservations (writes in progress) of one connection to the node.
// Reservations share a limited staging area, so the table also lets writers wait for space in it.
type reservationTable struct {
	pollLock chan struct{} // semaphore held by the one writer that is polling for space

	mu           sync.Mutex
	reservations map[*Reservation]struct{}
	activeCalls  int           // Reserve calls in flight
	freed        chan struct{} // closed and replaced whenever staging space is freed
	closed       bool
}

func newReservationTable() *reservationTable {
	return &reservationTable{
		pollLock:     make(chan struct{}, 1),
		reservations: map[*Reservation]struct{}{},
		freed:        make(chan struct{}),
	}
}

// hasReservations reports whether any reservation is open or being requested.
func (t *reservationTable) hasReservations() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.reservations)+t.activeCalls > 0
}

// add registers a reservation. It returns false if the table is closed.
func (t *reservationTable) add(res *Reservation) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.closed {
		t.reservations[res] = struct{}{}
	}
	return !t.closed
}

func (t *reservationTable) remove(res *Reservation) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.reservations, res)
}

// nextFreed returns a channel that is closed when staging space is next freed.
func (t *reservationTable) nextFreed() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.freed
}

// close tells all open reservations that their connection has ended, and rejects new ones.
func (t *reservationTable) close() {
	t.mu.Lock()
	t.closed = true
	open := slices.Collect(maps.Keys(t.reservations))
	t.mu.Unlock()

	for _, res := range open {
		res.orphan()
	}
}

// count returns the number of open reservations.
func (t *reservationTable) count() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.reservations)
}

// addActiveCalls adjusts the number of Reserve calls in flight by n.
func (t *reservationTable) addActiveCalls(n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.activeCalls += n
}

// notifyFreed wakes the writers that are waiting for staging space.
func (t *reservationTable) notifyFreed() {
	t.mu.Lock()
	defer t.mu.Unlock()
	close(t.freed)
	t.freed = make(chan struct{})
}
