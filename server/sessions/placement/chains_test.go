package placement

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// A chain is a session's sequence of block hashes. Chains stores the chains as a prefix tree whose
// nodes are runs: stretches of consecutive blocks that belong to the same sessions. The tip of a run
// is its last block.

// blockBytes derives a block's size from its hash.
func blockBytes(hash paging.BlockHash) (b TierBytes) {
	n := binary.LittleEndian.Uint64(hash[:])
	b[n%3] = int64((n >> 8) % 1000)
	return b
}

// totalBytesOf returns the total size of blocks.
func totalBytesOf(hashes []paging.BlockHash) (sum TierBytes) {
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
	totalSharedRuns := 0
	for seed := range uint64(500) {
		r := rand.New(rand.NewPCG(seed, 1))
		namespaces, chains := randomChains(r, 1+r.IntN(30))
		tree := &Chains{}
		sessionsPerBlock := map[paging.BlockID]int{}
		for i, hashes := range chains {
			tree.Add(fmt.Sprint(i), namespaces[i], hashes,
				func(from, to int) TierBytes { return totalBytesOf(hashes[from:to]) })
			for _, hash := range hashes {
				sessionsPerBlock[paging.BlockID{Namespace: namespaces[i], Hash: hash}]++
			}
		}

		// The total counts each distinct block once.
		var wantTotal TierBytes
		for id := range sessionsPerBlock {
			wantTotal = wantTotal.plus(blockBytes(id.Hash))
		}

		if got := tree.Bytes(); got != wantTotal {
			t.Fatalf("seed %d: Bytes() = %v, want %v", seed, got, wantTotal)
		}

		// Add up each session's shared bytes along its path to the root.
		got := make([]TierBytes, len(chains))
		runs := tree.Shared(1000)
		for k, sharedRun := range runs {
			if sharedRun.Parent >= k {
				t.Fatalf("seed %d: run %d has parent %d", seed, k, sharedRun.Parent)
			}

			for _, session := range sharedRun.Sessions {
				var i int
				_, _ = fmt.Sscan(session, &i)
				for run := k; run >= 0; run = runs[run].Parent {
					got[i] = got[i].plus(runs[run].Bytes)
				}
				if n := slices.Index(chains[i], sharedRun.Tip.Hash); n < 0 || namespaces[i] != sharedRun.Tip.Namespace {
					t.Errorf("seed %d: session %d does not contain the tip of its run", seed, i)
				}
			}
		}

		// That sum must equal the size of the prefix that the session has in common with any other.
		for i, hashes := range chains {
			n := 0
			for n < len(hashes) && sessionsPerBlock[paging.BlockID{Namespace: namespaces[i], Hash: hashes[n]}] > 1 {
				n++
			}
			if want := totalBytesOf(hashes[:n]); got[i] != want {
				t.Errorf("seed %d: session %d shares %v, want %v", seed, i, got[i], want)
			}
		}

		totalSharedRuns += len(runs)
		if limited := tree.Shared(len(runs) / 2); len(limited) != len(runs)/2 {
			t.Errorf("seed %d: got %d runs with a limit, want %d", seed, len(limited), len(runs)/2)
		}
		if t.Failed() {
			return
		}
	}

	if totalSharedRuns < 1000 {
		t.Errorf("%d shared runs: too few to test anything", totalSharedRuns)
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

	// The first Add initializes the index, so lower its limit only after adding an empty session.
	c.Add("none", paging.NamespaceID{}, nil, func(int, int) TierBytes { return TierBytes{} })
	c.indexSpace = 60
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
				func(from, to int) TierBytes { return totalBytesOf(hashes[from:to]) })
		}

		c.Bytes()
		for k, x := range c.Shared(8) {
			if x.Parent >= k {
				t.Fatalf("seed %d: run %d has parent %d", seed, k, x.Parent)
			}
		}
	}
}
