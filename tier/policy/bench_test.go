package policy

import "testing"

// BenchmarkHit measures one hit among 100,000 blocks.
func BenchmarkHit(b *testing.B) {
	for _, name := range Names() {
		b.Run(name, func(b *testing.B) {
			const n = 100_000
			p := newPolicy(b, name)
			for id := range ID(n) {
				p.Insert(id, Access{Key: uint64(id), Weight: 1, Position: int32(id % 50), Length: 50})
			}
			id := ID(0)
			b.ReportAllocs()
			for b.Loop() {
				id = (id + 7919) % n // a prime stride visits all blocks in a scattered order
				p.Hit(id, Access{Position: int32(id % 50), Length: 50})
			}
		})
	}
}

// BenchmarkTurnover measures one Insert, Victim and Evict.
func BenchmarkTurnover(b *testing.B) {
	for _, name := range Names() {
		b.Run(name, func(b *testing.B) {
			const capacity, chainLength = 100_000, 50
			policy := newPolicy(b, name)
			key := uint64(0)
			insert := func(id ID) {
				position := int32(chainLength - 1 - key%chainLength) // each chain is inserted tail first
				policy.Insert(id, Access{Key: key, Weight: 1, Position: position, Length: chainLength})
				key++
			}

			for id := range ID(capacity) {
				insert(id)
			}

			b.ReportAllocs()
			for b.Loop() {
				id, ok := policy.Victim(0, nil)
				if !ok {
					b.Fatal("no victim")
				}
				policy.Evict(id)
				insert(id)
			}
		})
	}
}

// BenchmarkDensity measures one recomputation of the hit densities from arbitrary statistics.
func BenchmarkDensity(b *testing.B) {
	var stats [numClasses]classStats
	for c := range stats {
		for a := range numAges {
			stats[c].Hits[a], stats[c].Survived[a] = float32((c*a)%17), float32((c*a)%1009)
		}
	}
	var d density
	b.ReportAllocs()
	for b.Loop() {
		d.compute(&stats, 2)
	}
}
