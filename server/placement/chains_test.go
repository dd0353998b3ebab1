package placement

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// blockBytes derives a block's size from its hash.
func blockBytes(name paging.BlockHash) (b TierBytes) {
	n := binary.LittleEndian.Uint64(name[:])
	b[n%3] = int64((n >> 8) % 1000)
	return b
}

func sumOf(names []paging.BlockHash) (sum TierBytes) {
	for _, name := range names {
		sum = sum.plus(blockBytes(name))
	}
	return sum
}

// randomChains returns sessions in two namespaces, most of them forks of earlier ones.
func randomChains(r *rand.Rand, sessions int) (spaces []paging.NamespaceID, chains [][]paging.BlockHash) {
	for i := range sessions {
		ns := paging.NamespaceID{byte(r.IntN(2))}
		var names []paging.BlockHash
		if j := r.IntN(i + 1); j < i && r.IntN(4) > 0 {
			ns = spaces[j]
			names = slices.Clone(chains[j][:r.IntN(len(chains[j])+1)])
		}

		for range r.IntN(30) * r.IntN(3) {
			var name paging.BlockHash
			binary.LittleEndian.PutUint64(name[:], r.Uint64())
			names = append(names, name)
		}
		spaces = append(spaces, ns)
		chains = append(chains, names)
	}
	return spaces, chains
}

// Chains agrees with a block-by-block computation of the total and shared bytes.
func TestChains(t *testing.T) {
	shared := 0
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 1))
		spaces, chains := randomChains(r, 1+r.IntN(30))
		c := &Chains{}
		users := map[paging.BlockID]int{}
		for i, names := range chains {
			c.Add(fmt.Sprint(i), spaces[i], names, func(from, to int) TierBytes { return sumOf(names[from:to]) })
			for _, name := range names {
				users[paging.BlockID{Namespace: spaces[i], Hash: name}]++
			}
		}

		var all TierBytes
		for id := range users {
			all = all.plus(blockBytes(id.Hash))
		}

		if got := c.Bytes(); got != all {
			t.Fatalf("seed %d: %v in all, want %v", seed, got, all)
		}

		got := make([]TierBytes, len(chains))
		runs := c.Shared(1000)
		for k, x := range runs {
			if x.Parent >= k {
				t.Fatalf("seed %d: run %d has parent %d", seed, k, x.Parent)
			}

			for _, session := range x.Sessions {
				var i int
				_, _ = fmt.Sscan(session, &i)
				for at := k; at >= 0; at = runs[at].Parent {
					got[i] = got[i].plus(runs[at].Bytes)
				}
				if n := slices.Index(chains[i], x.Tip.Hash); n < 0 || spaces[i] != x.Tip.Namespace {
					t.Errorf("seed %d: session %d does not contain the tip of its run", seed, i)
				}
			}
		}

		for i, names := range chains {
			n := 0
			for n < len(names) && users[paging.BlockID{Namespace: spaces[i], Hash: names[n]}] > 1 {
				n++
			}
			if want := sumOf(names[:n]); got[i] != want {
				t.Errorf("seed %d: session %d shares %v, want %v", seed, i, got[i], want)
			}
		}

		shared += len(runs)
		if few := c.Shared(len(runs) / 2); len(few) != len(runs)/2 {
			t.Errorf("seed %d: %d runs of at most %d", seed, len(few), len(runs)/2)
		}
		if t.Failed() {
			return
		}
	}

	if shared < 1000 {
		t.Errorf("%d shared runs: too few to test anything", shared)
	}
}

// Blocks beyond the index limit count once per session.
func TestChainsAreBounded(t *testing.T) {
	names := make([]paging.BlockHash, 100)
	for i := range names {
		binary.LittleEndian.PutUint64(names[i][:], uint64(i+1))
	}

	c := &Chains{}
	add := func(session string) {
		c.Add(session, paging.NamespaceID{}, names,
			func(from, to int) TierBytes { return TierBytes{RAM: int64(to - from)} })
	}

	c.Add("none", paging.NamespaceID{}, nil, func(int, int) TierBytes { return TierBytes{} })
	c.room = 60
	add("a")
	add("b")
	if got := c.Bytes().Sum(); got != 140 {
		t.Errorf("%d, want 60 once and 40 twice", got)
	}
}

// Hashes that do not form proper chains may skew the sizes but must keep the tree valid.
func TestChainsWithInvalidHashes(t *testing.T) {
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 2))
		c := &Chains{}
		for i := range 10 {
			names := make([]paging.BlockHash, r.IntN(12))
			for k := range names {
				names[k][0] = byte(r.IntN(20))
			}
			c.Add(fmt.Sprint(i), paging.NamespaceID{}, names,
				func(from, to int) TierBytes { return sumOf(names[from:to]) })
		}

		c.Bytes()
		for k, x := range c.Shared(8) {
			if x.Parent >= k {
				t.Fatalf("seed %d: run %d has parent %d", seed, k, x.Parent)
			}
		}
	}
}
