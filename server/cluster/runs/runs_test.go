package runs

import (
	"encoding/binary"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/claimset"
)

// holder is a Table with the claims that it has reported as changed.
type holder struct {
	*Table
	claims map[ids.BlockKey]Claim
}

func newHolder() holder { return holder{NewTable(), map[ids.BlockKey]Claim{}} }

func (h holder) put(b Block) {
	h.Put(b)
	h.TakeChanged(func(k ids.BlockKey) {
		if h.claims[k], _ = h.Claim(k); h.claims[k].Parts.IsEmpty() {
			delete(h.claims, k)
		}
	})
}

// listed returns the parts that the claims list, by fingerprint.
func (h holder) listed() map[Fingerprint]paging.PartSet {
	listed := map[Fingerprint]paging.PartSet{}
	for anchor, c := range h.claims {
		for _, f := range append(c.Run[:c.Run.Len()-1], FingerprintOf(&anchor)) {
			listed[f] = c.Parts
		}
	}
	return listed
}

// growTree returns the blocks of chains that branch off one another. No two fingerprints are equal.
func growTree(random *rand.Rand) (blocks []Block) {
	chains := [][]ids.BlockKey{nil}
	for range 6 {
		chain := chains[random.IntN(len(chains))]
		chain = slices.Clone(chain[:random.IntN(len(chain)+1)])
		for range 1 + random.IntN(80) {
			b := Block{Parts: paging.PartsOf(0), Rank: claimset.Rank{Position: uint32(len(chain))}}
			binary.LittleEndian.PutUint16(b.Key[2:], uint16(len(blocks)+1))
			if len(chain) > 0 {
				b.Parent = chain[len(chain)-1]
			}
			chain, blocks = append(chain, b.Key), append(blocks, b)
		}
		chains = append(chains, chain)
	}
	return blocks
}

// Blocks come, change and go in any order. The claims depend only on what is stored, and list exactly that.
func TestClaimsListExactlyTheStoredBlocks(t *testing.T) {
	for seed := range uint64(40) {
		random := rand.New(rand.NewPCG(seed, 0))
		blocks := growTree(random)
		h, stored := newHolder(), map[ids.BlockKey]Block{}
		for range 60 {
			start, parts := random.IntN(len(blocks)), paging.PartMask([]uint64{0, 1, 1, 1, 3}[random.IntN(5)])
			changed := blocks[start:min(start+1+random.IntN(70), len(blocks))]
			for _, i := range random.Perm(len(changed)) {
				b := changed[i]
				b.Parts = parts
				stored[b.Key] = b
				h.put(b)
			}

			inOrder := newHolder()
			for _, b := range blocks {
				b.Parts = stored[b.Key].Parts
				inOrder.put(b)
			}
			if !maps.Equal(h.claims, inOrder.claims) || len(slices.Collect(h.Anchors())) != len(h.claims) {
				t.Fatalf("seed %d: got %d claims, want the %d of a new table", seed, len(h.claims), len(inOrder.claims))
			}

			listed := h.listed()
			for i, b := range blocks {
				if got, want := listed[FingerprintOf(&b.Key)], stored[b.Key].Parts; got != want {
					t.Fatalf("seed %d: block %d has parts %v, want %v", seed, i, got, want)
				}
			}
		}
	}
}

// The index charges TableBytesPerBlock, which must cover runs of one block however they came about.
func TestTableStaysWithinItsCharge(t *testing.T) {
	const blocks = 4000
	heapBytes := func() int64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}
	keyAt := func(chain, position int) ids.BlockKey {
		return ids.BlockKey{0: 1, 1: byte(chain), 2: byte(chain >> 8), 3: byte(position)}
	}

	// Each chain is a full run after a missing parent, and is then evicted down to its first block.
	before, table := heapBytes(), NewTable()
	for chain := range blocks {
		for i := paging.RunBlocks; i < 2*paging.RunBlocks; i++ {
			rank := claimset.Rank{Position: uint32(i)}
			table.Put(Block{Key: keyAt(chain, i), Parent: keyAt(chain, i-1), Parts: paging.PartsOf(0), Rank: rank})
		}
		for i := 2*paging.RunBlocks - 1; i > paging.RunBlocks; i-- {
			table.Put(Block{Key: keyAt(chain, i)})
		}
		table.TakeChanged(func(ids.BlockKey) {})
	}
	if got := (heapBytes() - before) / int64(table.Len()); got > TableBytesPerBlock {
		t.Errorf("a block takes %d bytes, want at most %d", got, TableBytesPerBlock)
	}
}
