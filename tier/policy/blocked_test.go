package policy

import "testing"

// When more blocks are pinned than one Victim call examines, unparking one must not make Victim
// return an unexamined, pinned block.
func TestVictimIsNeverBlocked(t *testing.T) {
	const parked, unseen = 2 * recheckLimit, 3 * scanLimit
	for _, name := range Names() {
		t.Run(name, func(t *testing.T) {
			for free := range ID(parked) {
				p, err := New(name, parked+unseen, nil)
				if err != nil {
					t.Fatal(err)
				}

				access := func(id ID) Access {
					return Access{Key: uint64(id), Weight: 1, Position: int32(id), Length: parked + unseen}
				}

				for id := range ID(parked) { // a second use puts them in another class
					p.Insert(id, access(id))
					p.Hit(id, access(id))
				}

				p.Victim(0, func(ID) bool { return true })
				for id := ID(parked); id < parked+unseen; id++ {
					p.Insert(id, access(id))
				}

				id, ok := p.Victim(0, func(id ID) bool { return id != free })
				if ok && id != free {
					t.Fatalf("Victim returned blocked block %d; only %d is evictable", id, free)
				}
			}
		})
	}
}

// Blocking and unblocking every block preserves the eviction order.
func TestOrderSurvivesBlocking(t *testing.T) {
	const blocks = recheckLimit
	for _, notified := range []bool{false, true} {
		p, err := New("lru_rev", blocks, nil)
		if err != nil {
			t.Fatal(err)
		}

		for id := range ID(blocks) {
			p.Insert(id, Access{Key: uint64(id), Weight: 1})
		}

		if id, ok := p.Victim(0, func(ID) bool { return true }); ok {
			t.Fatalf("Victim returned blocked block %d", id)
		}
		if notified {
			for id := range ID(blocks) {
				p.Unblock(blocks - 1 - id)
			}
		}

		for want := range ID(blocks) {
			got, ok := p.Victim(0, nil)
			if !ok || got != want {
				t.Fatalf("notified %v: victim %d (%v), want %d", notified, got, ok, want)
			}
			p.Evict(got)
		}
	}
}
