package transport

import (
	"slices"
	"testing"
	"time"
)

func TestUrgencySurvivesClockSkew(t *testing.T) {
	sent := time.Now()
	received := sent.Add(-time.Minute)
	for dueIn, want := range map[time.Duration]time.Duration{
		0: 0, time.Second: time.Second, -time.Second: -time.Second, 1e18: maxDueIn, -1e18: -maxDueIn,
	} {
		var h header
		Urgency{IsAwaited: true, Due: sent.Add(dueIn)}.putIn(&h, sent)
		if got := urgencyIn(&h, received); !got.IsAwaited || got.Due.Sub(received) != want || termsIn(&h) != (Terms{}) {
			t.Errorf("due in %v: got %+v and %+v", dueIn, got, termsIn(&h))
		}
	}
}

// serviceOrder queues one byte for each user at a full budget, frees it byte by byte, and returns the users' indexes in
// the order in which they are served.
func serviceOrder(users ...budgetUser) (order []int) {
	b := newBudget(int64(len(users)))
	b.tryAcquire(b.limit)
	var waiters []*waiter
	for _, user := range users {
		waiters = append(waiters, b.enqueueFor(user, 1, nil))
	}

	for range users {
		b.release(1)
		for i, w := range waiters {
			if w.isServed() && !slices.Contains(order, i) {
				order = append(order, i)
			}
		}
	}
	return order
}

func TestBudgetOrdersLoadsOnlyWithinATenant(t *testing.T) {
	load := func(tenant string, due int64) budgetUser {
		return budgetUser{tenant, func() Urgency { return Urgency{Due: time.Unix(due, 0)} }}
	}
	for name, c := range map[string]struct{ got, want []int }{
		"earliest first": {serviceOrder(load("a", 3), load("a", 2), load("a", 1)), []int{2, 1, 0}},
		"a fetch without a load keeps its turn": {
			serviceOrder(load("a", 3), budgetUser{tenant: "a"}, load("a", 2), load("a", 1)), []int{3, 1, 2, 0},
		},
		"tenants get equal bytes": {
			serviceOrder(load("a", 1), load("a", 2), load("a", 3), load("b", 9), load("b", 8)), []int{0, 4, 1, 3, 2},
		},
	} {
		if !slices.Equal(c.got, c.want) {
			t.Errorf("%s: got %v, want %v", name, c.got, c.want)
		}
	}
}

// A request that has been waiting goes first once an earlier load shares its pages.
func TestBudgetNoticesAnEarlierDueTime(t *testing.T) {
	b := newBudget(1)
	b.tryAcquire(1)
	dues := []int64{2, 3}
	var waiters []*waiter
	for i := range dues {
		urgency := func() Urgency { return Urgency{Due: time.Unix(dues[i], 0)} }
		waiters = append(waiters, b.enqueueFor(budgetUser{"a", urgency}, 1, nil))
	}

	dues[1] = 1
	if b.release(1); !waiters[1].isServed() {
		t.Error("the request has kept its first place")
	}
}
