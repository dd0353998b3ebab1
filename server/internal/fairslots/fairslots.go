// Package fairslots divides a few slots for long-running work among tenants.
package fairslots

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"
)

// Operator is the owner of work that an operator has requested. It goes before any tenant's.
const Operator = ""

// IdleTimeout is explained at Pool.ContendedSlots.
const IdleTimeout = 10 * time.Second

// Pool is a semaphore whose free slots go to the owner that holds the fewest. A sole owner can use
// all slots. It is safe for concurrent use.
type Pool struct {
	// Slots is the number of slots.
	Slots int

	// Overcommit is for work that can hold a slot for hours. An owner then gets its share at once,
	// even if others have borrowed it, and the pool exceeds Slots until they finish. A tenant's share
	// is an equal part, but at least one slot. The Operator's is all of Slots.
	Overcommit bool

	// ContendedSlots, if set, is for short work that queues again elsewhere. While there are several owners,
	// each gets at once, but at most, this many slots or an equal part, whichever is less. An owner counts until
	// it has been idle for IdleTimeout.
	ContendedSlots int

	mu     sync.Mutex
	owners map[string]*owner // those that hold or wait for a slot, and see ContendedSlots
	held   int
	turn   uint64 // counts the waiters served
}

type owner struct {
	name     string
	held     int
	lastTurn uint64
	leftAt   time.Time
	waiters  []chan struct{} // first in, first out; closed when the waiter gets its slot
}

// Acquire waits for a slot, or returns ctx's error. The caller must call release exactly once.
func (p *Pool) Acquire(ctx context.Context, name string) (release func(), err error) {
	served := make(chan struct{})
	p.mu.Lock()
	if p.owners == nil {
		p.owners = map[string]*owner{}
	}
	if p.ContendedSlots > 0 {
		expired := time.Now().Add(-IdleTimeout)
		maps.DeleteFunc(p.owners, func(_ string, o *owner) bool { return o.isIdle() && o.leftAt.Before(expired) })
	}
	o := cmp.Or(p.owners[name], &owner{name: name})
	p.owners[name] = o
	o.waiters = append(o.waiters, served)
	p.serveLocked()
	p.mu.Unlock()

	// leave returns the slot or, if the waiter has none yet, leaves the queue.
	leave := func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if i := slices.Index(o.waiters, served); i >= 0 {
			o.waiters = slices.Delete(o.waiters, i, i+1)
		} else {
			o.held--
			p.held--
		}
		o.leftAt = time.Now()
		if o.isIdle() && p.ContendedSlots == 0 {
			delete(p.owners, name)
		}
		p.serveLocked()
	}

	select {
	case <-served:
		return leave, nil
	case <-ctx.Done():
		leave()
		return nil, ctx.Err()
	}
}

// Held returns the number of slots in use.
func (p *Pool) Held() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.held
}

// serveLocked admits waiters for as long as any is eligible.
func (p *Pool) serveLocked() {
	for {
		var next *owner
		for _, o := range p.owners {
			if len(o.waiters) > 0 && p.admitsLocked(o) && (next == nil || o.goesBefore(next)) {
				next = o
			}
		}
		if next == nil {
			return
		}

		close(next.waiters[0])
		next.waiters = next.waiters[1:]
		next.held++
		p.held++
		p.turn++
		next.lastTurn = p.turn
	}
}

// admitsLocked reports whether o may take another slot.
func (p *Pool) admitsLocked(o *owner) bool {
	share := max(1, p.Slots/len(p.owners))
	switch {
	case p.ContendedSlots > 0 && len(p.owners) > 1:
		return o.held < min(p.ContendedSlots, share)
	case p.held < p.Slots:
		return true
	case o.name == Operator:
		share = p.Slots
	}
	return p.Overcommit && o.held < share
}

func (o *owner) isIdle() bool { return o.held == 0 && len(o.waiters) == 0 }

func (o *owner) goesBefore(other *owner) bool {
	if o.name == Operator || other.name == Operator {
		return o.name == Operator
	}
	return cmp.Or(cmp.Compare(o.held, other.held), cmp.Compare(o.lastTurn, other.lastTurn)) < 0
}
