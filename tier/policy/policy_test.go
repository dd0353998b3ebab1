package policy

import (
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
)

// newPolicy returns the named policy.
func newPolicy(tb testing.TB, name string) *Policy {
	tb.Helper()
	p, err := New(name, nil)
	if err != nil {
		tb.Fatal(err)
	}
	return p
}

// forEachPolicy runs f as a subtest for each registered policy name.
func forEachPolicy(t *testing.T, f func(t *testing.T, name string)) {
	for _, name := range Names() {
		t.Run(name, func(t *testing.T) { f(t, name) })
	}
}

// model tracks the resident blocks independently of the policy.
type model struct {
	weight   map[ID]int64
	priority map[ID]uint8 // retention priority
	expires  map[ID]int64 // when the priority expires; 0 means never
	blocked  map[ID]bool  // blocks that may not be evicted
}

// used returns the total weight of the resident blocks.
func (m *model) used() (sum int64) {
	for _, w := range m.weight {
		sum += w
	}
	return sum
}

// expired reports whether a block's priority no longer counts.
func (m *model) expired(id ID, now int64) bool { return m.expires[id] != 0 && m.expires[id] <= now }

// rank returns a block's effective priority, which is 0 once its TTL has passed.
func (m *model) rank(id ID, now int64) int {
	if m.expired(id, now) {
		return 0
	}
	return int(m.priority[id])
}

// lowestEvictableRank returns the lowest rank among evictable blocks, or -1.
func (m *model) lowestEvictableRank(now int64) int {
	best := -1
	for id := range m.weight {
		if r := m.rank(id, now); !m.blocked[id] && (best < 0 || r < best) {
			best = r
		}
	}
	return best
}

// TestRandom applies random inserts, hits, removals, priority changes, pins, resizes and evictions
// to blocks of random weights, and compares each policy with the model.
func TestRandom(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	forEachPolicy(t, func(t *testing.T, name string) {
		t.Parallel()
		for round := range uint64(5) {
			runRandomOps(t, name, rand.New(rand.NewPCG(seed, round)))
		}
	})
}

// runRandomOps applies 2,000 random operations to the named policy and checks each victim against
// the model.
func runRandomOps(t *testing.T, name string, rng *rand.Rand) {
	const ids, maxBlocked = 60, 10
	capacity := rng.Int64N(200) + 1
	reference := model{map[ID]int64{}, map[ID]uint8{}, map[ID]int64{}, map[ID]bool{}}

	// Parents are random, so there are branches and cycles.
	parents := make([]ID, ids)
	for id := range parents {
		parents[id] = ID(rng.IntN(ids))
	}
	policy, err := New(name, &Blocks{Parent: func(id ID) (ID, bool) {
		_, resident := reference.weight[parents[id]]
		return parents[id], resident
	}})
	if err != nil {
		t.Fatal(err)
	}

	now := int64(1)
	forget := func(id ID) {
		delete(reference.weight, id)
		delete(reference.priority, id)
		delete(reference.expires, id)
		delete(reference.blocked, id)
	}

	randomRetention := func(id ID) (priority uint8, expires int64) {
		if rng.IntN(3) == 0 {
			priority = uint8(rng.IntN(4) * 33)
		}
		if rng.IntN(4) == 0 {
			expires = now + rng.Int64N(40)
		}
		reference.priority[id], reference.expires[id] = priority, expires
		return priority, expires
	}

	for range 2000 {
		now += rng.Int64N(2)
		id := ID(rng.IntN(ids))
		_, resident := reference.weight[id]
		switch op := rng.IntN(10); {
		case !resident:
			// The same content often comes back, under another ID.
			access := Access{
				Key:      rng.Uint64N(2 * ids),
				Weight:   rng.Int64N(9) + 1,
				Position: rng.Int32N(30),
				Length:   rng.Int32N(31),
				Prefix:   Prefix(max(rng.IntN(10)-7, 0)),
			}
			access.Priority, access.Expires = randomRetention(id)
			reference.weight[id] = access.Weight
			policy.Insert(id, access)
		case op < 5:
			if reference.expired(id, now) {
				reference.priority[id], reference.expires[id] = 0, 0
			}
			policy.Hit(id, Access{Now: now, Position: rng.Int32N(30), Length: rng.Int32N(31)})
		case op == 5:
			priority, expires := randomRetention(id)
			policy.Retain(id, priority, expires)
		case op == 6:
			policy.Remove(id)
			forget(id)
		case op == 7: // block or unblock
			if reference.blocked[id] {
				delete(reference.blocked, id)
				if rng.IntN(2) == 0 {
					policy.Unblock(id)
				}
			} else if len(reference.blocked) < maxBlocked {
				reference.blocked[id] = true
			}
		case op == 8 && rng.IntN(20) == 0:
			capacity = rng.Int64N(200) + 1
		}

		// Evict down to the capacity. Each victim must have the lowest evictable rank.
		for policy.Used() > capacity {
			victim, ok := policy.Victim(now, func(id ID) bool { return reference.blocked[id] })
			best := reference.lowestEvictableRank(now)
			if ok != (best >= 0) {
				t.Fatalf("Victim returned ok = %v, want %v", ok, best >= 0)
			}
			if !ok {
				break
			}

			if _, resident := reference.weight[victim]; !resident || reference.blocked[victim] {
				t.Fatalf("victim %d: resident %v, blocked %v", victim, resident, reference.blocked[victim])
			}
			if got := reference.rank(victim, now); got != best {
				t.Fatalf("victim %d has rank %d, but a block of rank %d is evictable", victim, got, best)
			}
			policy.Evict(victim)
			forget(victim)
		}

		if policy.Len() != len(reference.weight) || policy.Used() != reference.used() {
			t.Fatalf("Len %d, Used %d; want %d, %d",
				policy.Len(), policy.Used(), len(reference.weight), reference.used())
		}
		if o := policy.order; o.resident != len(reference.weight) {
			t.Fatalf("hitDensity counts %d resident blocks, want %d", o.resident, len(reference.weight))
		}
	}
}

// The LRU policy evicts in the same order as a reference implementation that uses a slice.
func TestLRUOrder(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	r := rand.New(rand.NewPCG(seed, 0))
	p := newPolicy(t, "lru")
	var want []ID
	for range 5000 {
		id := ID(r.IntN(minDraws)) // with more, it compares only a sample
		i := slices.Index(want, id)
		switch {
		case i < 0:
			p.Insert(id, Access{Key: uint64(id)})
			want = append(want, id)
		case r.IntN(4) == 0:
			p.Remove(id)
			want = slices.Delete(want, i, i+1)
		default:
			p.Hit(id, Access{})
			want = append(slices.Delete(want, i, i+1), id)
		}
	}

	if got := evictAll(p, 0); !slices.Equal(got, want) {
		t.Errorf("evicted %v, want %v", got, want)
	}
}

// evictAll evicts every block at time now and returns the eviction order.
func evictAll(p *Policy, now int64) (order []ID) {
	for {
		id, ok := p.Victim(now, nil)
		if !ok {
			return order
		}
		p.Evict(id)
		order = append(order, id)
	}
}

// Blocks are evicted by priority. Expired blocks join priority 0, and keep their last use.
func TestPriorityAndTTL(t *testing.T) {
	forEachPolicy(t, func(t *testing.T, name string) {
		p := newPolicy(t, name)
		retention := []struct {
			priority uint8
			expires  int64
		}{0: {50, 0}, 1: {0, 0}, 2: {255, 0}, 3: {100, 20}, 4: {1, 10}, 5: {50, 31}, 6: {0, 0}, 7: {0, 30}}

		for id, r := range retention {
			p.Insert(ID(id), Access{Key: uint64(id), Weight: 1, Priority: r.priority, Expires: r.expires})
		}

		// At time 30, the TTLs of blocks 3, 4 and 7 have expired, which leaves four blocks at
		// priority 0.
		p.Retain(6, 70, 0)
		got := evictAll(p, 30)
		if name == "lru" {
			if want := []ID{1, 3, 4, 7, 0, 5, 6, 2}; !slices.Equal(got, want) {
				t.Errorf("evicted %v, want %v", got, want)
			}
		}

		unretained := slices.Sorted(slices.Values(got[:4]))
		if want := []ID{1, 3, 4, 7}; !slices.Equal(unretained, want) {
			t.Errorf("evicted %v first, want %v", got[:4], want)
		}
		if want := []ID{0, 5, 6, 2}; !slices.Equal(got[4:], want) {
			t.Errorf("evicted %v last, want %v", got[4:], want)
		}
	})
}

// A block that is hit after its TTL has passed does not regain its priority.
func TestHitAfterTTL(t *testing.T) {
	forEachPolicy(t, func(t *testing.T, name string) {
		p := newPolicy(t, name)
		p.Insert(0, Access{Key: 10, Weight: 1, Priority: 90, Expires: 5})
		p.Insert(1, Access{Key: 11, Weight: 1})
		p.Insert(2, Access{Key: 12, Weight: 1, Priority: 1})
		p.Insert(3, Access{Key: 13, Weight: 1, Priority: 90, Expires: 6})
		if id, ok := p.Victim(5, nil); !ok || id > 1 {
			t.Fatalf("Victim = %d, %v; want 1 or 0, whose TTL has passed", id, ok)
		}

		p.Hit(0, Access{Now: 5})
		p.Hit(3, Access{Now: 6}) // its TTL expired after the last Victim call
		got := evictAll(p, 6)
		if len(got) != 4 || got[3] != 2 {
			t.Errorf("evicted %v, want 2 with its priority of 1 to be the last", got)
		}
	})
}

// Retained blocks are evicted in LRU order, and rejoin the main order when their retention ends.
func TestRetainedHits(t *testing.T) {
	forEachPolicy(t, func(t *testing.T, name string) {
		p := newPolicy(t, name)
		for id := range ID(4) {
			p.Insert(id, Access{Key: uint64(id), Weight: 1, Priority: 5})
		}

		for id := range ID(4) {
			p.Hit(3-id, Access{})
		}

		if name != "default" { // the default policy is not plain LRU
			if id, _ := p.Victim(0, nil); id != 3 {
				t.Errorf("Victim = %d, want 3", id)
			}
		}

		p.Retain(1, 0, 0)
		if id, _ := p.Victim(0, nil); id != 1 {
			t.Errorf("Victim = %d, want 1, which is no longer retained", id)
		}
		if got := evictAll(p, 0); len(got) != 4 || p.Len() != 0 || p.Used() != 0 {
			t.Errorf("evicted %v; %d blocks of weight %d are left", got, p.Len(), p.Used())
		}
	})
}

// Each call examines a bounded number of blocks, and repeated calls find the only evictable one.
func TestVictimIsBounded(t *testing.T) {
	const blocks, limit = 5000, scanLimit + 2*recheckLimit + 1
	forEachPolicy(t, func(t *testing.T, name string) {
		policy := newPolicy(t, name)
		for id := range ID(blocks) {
			policy.Insert(id,
				Access{Key: uint64(id), Weight: 1, Priority: uint8(id % 3), Position: int32(id % 40), Length: 40})
		}

		evictable := noID
		checks := 0
		blocked := func(id ID) bool { checks++; return id != evictable }
		for range blocks {
			checks = 0
			if id, ok := policy.Victim(0, blocked); ok {
				t.Fatalf("Victim = %d, but all are blocked", id)
			}
			if checks > limit {
				t.Fatalf("examined %d blocks, want at most %d", checks, limit)
			}
		}

		// With exactly one evictable block, the number of calls must stay within the documented
		// bound.
		for _, evictable = range []ID{0, blocks - 1, blocks / 2} {
			calls := 1
			for ; calls < blocks; calls++ {
				if id, ok := policy.Victim(0, blocked); ok {
					if id != evictable {
						t.Fatalf("Victim = %d, want %d", id, evictable)
					}
					break
				}
			}

			if limit := blocks/recheckLimit + 2; calls > limit {
				t.Errorf("found %d after %d calls, want at most %d", evictable, calls, limit)
			}
		}
	})
}

// The policies of two tenants can share one Blocks table without evicting each other's blocks.
func TestSharedBlocks(t *testing.T) {
	forEachPolicy(t, func(t *testing.T, name string) {
		var blocks Blocks
		tenantA, err := New(name, &blocks)
		if err != nil {
			t.Fatal(err)
		}

		tenantB, err := New(name, &blocks)
		if err != nil {
			t.Fatal(err)
		}

		for id := range ID(10000) {
			owner := tenantA
			if id%2 == 1 {
				owner = tenantB
			}
			owner.Insert(id, Access{Key: uint64(id), Weight: 1})
		}

		tenantA.Remove(0)
		tenantB.Insert(0, Access{Key: 0, Weight: 1}) // the ID is used again
		gotA, gotB := evictAll(tenantA, 0), evictAll(tenantB, 0)
		if len(gotA) != 4999 || len(gotB) != 5001 {
			t.Errorf("evicted %d and %d, want 4999 and 5001", len(gotA), len(gotB))
		}

		for _, id := range gotA {
			if id%2 == 1 {
				t.Fatalf("tenant a evicted %d, a block of b", id)
			}
		}
	})
}

func TestMisusePanics(t *testing.T) {
	p := newPolicy(t, "default")
	p.Insert(1, Access{})
	for what, f := range map[string]func(){
		"Insert of a resident block": func() { p.Insert(1, Access{}) },
		"Hit of an absent block":     func() { p.Hit(2, Access{}) },
		"Evict of an unknown block":  func() { p.Evict(1 << 20) },
		"Insert of the last ID":      func() { p.Insert(noID, Access{}) },
	} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("%s did not panic", what)
				}
			}()
			f()
		}()
	}
}

func TestNodeSize(t *testing.T) {
	if size := reflect.TypeFor[node]().Size(); size != 32 {
		t.Errorf("a node has %d bytes, want 32", size)
	}
}

func TestHitDoesNotAllocate(t *testing.T) {
	forEachPolicy(t, func(t *testing.T, name string) {
		const n = 10000
		p := newPolicy(t, name)
		for id := range ID(n) {
			p.Insert(id, Access{Key: uint64(id), Weight: 1, Position: int32(id % 50), Length: 50})
		}

		id := ID(0)
		hit := func() {
			id = (id + 7919) % n
			p.Hit(id, Access{Position: int32(id % 50), Length: 50})
		}

		for range 1 << 17 { // until the default policy's tables reach full size
			hit()
		}

		if allocs := testing.AllocsPerRun(10000, hit); allocs != 0 {
			t.Errorf("got %v allocations per Hit, want 0", allocs)
		}
	})
}

// A model gives a new policy the ranking of the one that learned it.
func TestModelIsRestored(t *testing.T) {
	learner := newPolicy(t, Default)
	for id := range ID(100) {
		learner.Insert(id, Access{Key: uint64(id), Weight: 1})
	}
	for i := range ID(100 * minRecomputeInterval / 4) {
		learner.Hit(i%100, Access{})
	}

	// All reuse came after 100 ticks, so the block that was used last has the longest wait.
	for model, want := range map[*Model]ID{nil: 0, learner.Model(): 1} {
		p := newPolicy(t, Default)
		p.SetModel(model)
		p.Insert(0, Access{Key: 0, Uses: 9, Restored: true, Now: 1})
		for now := range int64(50) {
			p.Insert(1, Access{Key: 1, Uses: 9, Restored: true, Now: 2 + now})
			p.Remove(1)
		}
		p.Insert(1, Access{Key: 1, Uses: 9, Restored: true, Now: 60})
		if got, _ := p.Victim(0, nil); got != want {
			t.Errorf("with a model = %v: victim %d, want %d", model != nil, got, want)
		}
	}
}
