package policy

import "testing"

// The oldest leaf has been reused, so it outlasts the others unless enough of them are pieces of chains.
func TestScatteredChainsAreEvictedByLastUse(t *testing.T) {
	const leaves = 20
	for pieces, wantOldest := range map[ID]bool{0: false, 4: false, 5: true, leaves - 1: true} {
		p := newPolicy(t, Default)
		p.Insert(0, Access{Uses: 8})
		for id := ID(1); id < leaves; id++ {
			a := Access{Key: uint64(id)}
			if id <= pieces {
				a.Prefix = PrefixOnPeer
			}
			p.Insert(id, a)
		}
		if victim, _ := p.Victim(0, nil); (victim == 0) != wantOldest || p.IsScattered() != wantOldest {
			t.Errorf("with %d pieces among %d leaves, the victim is block %d", pieces, leaves, victim)
		}
	}
}
