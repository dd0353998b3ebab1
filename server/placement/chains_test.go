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
func blockBytes(hash paging.BlockHash) (b TierBytes) {
	n := binary.LittleEndian.Uint64(hash[:])
	b[n%3] = int64((n >> 8) % 1000)
	return b
}

func sumOf(hashes []paging.BlockHash) (sum TierBytes) {
	for _, hash := range hashes {
		sum = sum.plus(blockBytes(hash))
	}
	return sum
}

// randomChains returns sessions in two namespaces, most of them forks of earlier ones.
func randomChains(r *rand.Rand, sessions int) (namespaces []paging.NamespaceID, chains [][]paging.BlockHash) {
	for i := range sessions {
		ns := paging.NamespaceID{byte(r.IntN(2))}
		var hashes []paging.BlockHash
		if j := r.IntN(i + 1); j < i && r.IntN(4) > 0 {
			ns = namespaces[j]
			hashes = slices.Clone(chains[j][:r.IntN(len(chains[j])+1)])
		}

		for range r.IntN(30) * r.IntN(3) {
			var hash paging.BlockHash
			binary.LittleEndian.PutUint64(hash[:], r.Uint64())
			hashes = append(hashes, hash)
		}
		namespaces = append(namespaces, ns)
		chains = append(chains, hashes)
	}
	return namespaces, chains
}

// Chains agrees with a block-by-block computation of the total and shared bytes.
func TestChains(t *testing.T) {
	shared := 0
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 1))
		namespaces, chains := randomChains(r, 1+r.IntN(30))
		c := &Chains{}
		users := map[paging.BlockID]int{}
		for i, hashes := range chains {
			c.Add(fmt.Sprint(i), namespaces[i], hashes, func(from, to int) TierBytes { return sumOf(hashes[from:to]) })
			for _, hash := range hashes {
				users[paging.BlockID{Namespace: namespaces[i], Hash: hash}]++
			}
		}

		var all TierBytes
		for id := range users {
			all = all.plus(blockBytes(id.Hash))
		}

		if got := c.Bytes(); got != all {
			t.Fatalf("seed %d: Bytes() = %v, want %v", seed, got, all)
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
				for run := k; run >= 0; run = runs[run].Parent {
					got[i] = got[i].plus(runs[run].Bytes)
				}
				if n := slices.Index(chains[i], x.Tip.Hash); n < 0 || namespaces[i] != x.Tip.Namespace {
					t.Errorf("seed %d: session %d does not contain the tip of its run", seed, i)
				}
			}
		}

		for i, hashes := range chains {
			n := 0
			for n < len(hashes) && users[paging.BlockID{Namespace: namespaces[i], Hash: hashes[n]}] > 1 {
				n++
			}
			if want := sumOf(hashes[:n]); got[i] != want {
				t.Errorf("seed %d: session %d shares %v, want %v", seed, i, got[i], want)
			}
		}

		shared += len(runs)
		if limited := c.Shared(len(runs) / 2); len(limited) != len(runs)/2 {
			t.Errorf("seed %d: %d runs of at most %d", seed, len(limited), len(runs)/2)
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
	hashes := make([]paging.BlockHash, 100)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(i+1))
	}

	c := &Chains{}
	add := func(session string) {
		c.Add(session, paging.NamespaceID{}, hashes,
			func(from, to int) TierBytes { return TierBytes{RAM: int64(to - from)} })
	}

	c.Add("none", paging.NamespaceID{}, nil, func(int, int) TierBytes { return TierBytes{} })
	c.room = 60
	add("a")
	add("b")
	if got := c.Bytes().Sum(); got != 140 {
		t.Errorf("got %d bytes, want 140: 60 indexed blocks once and 40 others twice", got)
	}
}

// Hashes that do not form proper chains may skew the sizes but must keep the tree valid.
func TestChainsWithInvalidHashes(t *testing.T) {
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 2))
		c := &Chains{}
		for i := range 10 {
			hashes := make([]paging.BlockHash, r.IntN(12))
			for k := range hashes {
				hashes[k][0] = byte(r.IntN(20))
			}
			c.Add(fmt.Sprint(i), paging.NamespaceID{}, hashes,
				func(from, to int) TierBytes { return sumOf(hashes[from:to]) })
		}

		c.Bytes()
		for k, x := range c.Shared(8) {
			if x.Parent >= k {
				t.Fatalf("seed %d: run %d has parent %d", seed, k, x.Parent)
			}
		}
	}
}
