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

// The same leaves, of which some belong to dense models and the rest to models with windows or states.
func TestChainsThatNeedTheirLeavesAreEvictedByLastUse(t *testing.T) {
	const leaves = 20
	for dense, wantOldest := range map[ID]bool{0: true, 1: false, leaves: false} {
		p := newPolicy(t, Default)
		p.blocks.NeedsLeaf = func(id ID) bool { return id < leaves-dense }
		p.Insert(0, Access{Uses: 8})
		for id := ID(1); id < leaves; id++ {
			p.Insert(id, Access{Key: uint64(id)})
		}
		if victim, _ := p.Victim(0, nil); (victim == 0) != wantOldest {
			t.Errorf("with %d dense leaves among %d, the victim is block %d", dense, leaves, victim)
		}
	}
}
