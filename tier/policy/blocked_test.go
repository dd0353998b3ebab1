package policy

import "testing"

// Victim parks the blocks that the caller reports as blocked (not evictable), and rechecks them
// later. When a recheck finds an evictable block, Victim must not return a different block that it
// has not examined and that is still blocked.
func TestVictimIsNeverBlocked(t *testing.T) {
	const numParked, numUnexamined = 2 * recheckLimit, 3 * scanLimit
	for _, name := range Names() {
		t.Run(name, func(t *testing.T) {
			for evictable := range ID(numParked) {
				p, err := New(name, nil)
				if err != nil {
					t.Fatal(err)
				}

				access := func(id ID) Access {
					return Access{Key: uint64(id), Weight: 1, Position: int32(id), Length: numParked + numUnexamined}
				}

				for id := range ID(numParked) { // a second use puts them in another class
					p.Insert(id, access(id))
					p.Hit(id, access(id))
				}

				// Park those blocks, and then add more than one call can examine.
				p.Victim(0, func(ID) bool { return true })
				for id := ID(numParked); id < numParked+numUnexamined; id++ {
					p.Insert(id, access(id))
				}

				id, ok := p.Victim(0, func(id ID) bool { return id != evictable })
				if ok && id != evictable {
					t.Fatalf("Victim returned blocked block %d; only %d is evictable", id, evictable)
				}
			}
		})
	}
}

// Blocking and unblocking every block preserves the eviction order.
func TestOrderSurvivesBlocking(t *testing.T) {
	const blocks = recheckLimit
	for _, callUnblock := range []bool{false, true} {
		p, err := New("lru", nil)
		if err != nil {
			t.Fatal(err)
		}

		for id := range ID(blocks) {
			p.Insert(id, Access{Key: uint64(id), Weight: 1})
		}

		if id, ok := p.Victim(0, func(ID) bool { return true }); ok {
			t.Fatalf("Victim returned blocked block %d", id)
		}
		if callUnblock {
			for id := range ID(blocks) {
				p.Unblock(blocks - 1 - id)
			}
		}

		for want := range ID(blocks) {
			got, ok := p.Victim(0, nil)
			if !ok || got != want {
				t.Fatalf("with Unblock = %v: victim %d (%v), want %d", callUnblock, got, ok, want)
			}
			p.Evict(got)
		}
	}
}
