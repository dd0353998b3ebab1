package runs

import (
	"encoding/binary"
	"maps"
	"math/rand/v2"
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

// find returns the parts that the claims list for each key.
func (h holder) find(keys []ids.BlockKey) []paging.PartSet {
	index := func(anchor *ids.BlockKey, out []Listing[paging.PartSet]) []Listing[paging.PartSet] {
		if c, ok := h.claims[*anchor]; ok {
			out = append(out, Listing[paging.PartSet]{c.Parts, &c.Run})
		}
		return out
	}

	found := make([]paging.PartSet, len(keys))
	Find(index, keys, 0, len(keys), func(i int, _ Place, parts paging.PartSet) { found[i] = parts })
	return found
}

// growTree returns chains that branch off one another, and their blocks. No two fingerprints are equal.
func growTree(random *rand.Rand) (chains [][]ids.BlockKey, blocks []Block) {
	chains = [][]ids.BlockKey{nil}
	for range 6 {
		chain := chains[random.IntN(len(chains))]
		chain = slices.Clone(chain[:random.IntN(len(chain)+1)])
		for range 1 + random.IntN(80) {
			b := Block{Parts: paging.PartsOf(0), Rank: claimset.Rank{Position: uint32(len(chain))}}
			binary.LittleEndian.PutUint16(b.Key[:], uint16(len(blocks)+1))
			if len(chain) > 0 {
				b.Parent = chain[len(chain)-1]
			}
			chain, blocks = append(chain, b.Key), append(blocks, b)
		}
		chains = append(chains, chain)
	}
	return chains[1:], blocks
}

// Blocks come, change and go in any order. The claims depend only on what is stored, a reader finds
// exactly that in any prefix of a chain, and no list of blocks finds more.
func TestClaimsListExactlyTheStoredBlocks(t *testing.T) {
	for seed := range uint64(40) {
		random := rand.New(rand.NewPCG(seed, 0))
		chains, blocks := growTree(random)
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

			chain, other := chains[random.IntN(len(chains))], chains[random.IntN(len(chains))]
			cut := random.IntN(len(chain))
			for name, list := range map[string]struct {
				keys       []ids.BlockKey
				isComplete bool
			}{
				"prefix":  {chain[:cut+1], true},
				"suffix":  {chain[cut:], false},
				"spliced": {slices.Concat(other[:random.IntN(len(other))], chain[cut:], other), false},
			} {
				for i, got := range h.find(list.keys) {
					if want := stored[list.keys[i]].Parts; got != want && (list.isComplete || !got.IsEmpty()) {
						t.Fatalf("seed %d: block %d of a %s has parts %v, want %v", seed, i, name, got, want)
					}
				}
			}
		}
	}
}

func TestReadersThatStartInsideARunFindIt(t *testing.T) {
	chains, blocks := growTree(rand.New(rand.NewPCG(1, 0)))
	h := newHolder()
	for _, b := range blocks {
		h.put(b)
	}

	for _, chain := range chains {
		for first := range chain {
			// A chain that another one extends ends inside a run.
			if last := chain[len(chain)-1]; h.claims[last].Parts.IsEmpty() {
				break
			}
			if i := slices.Index(h.find(chain[first:]), paging.PartSet{}); i >= 0 {
				t.Fatalf("a reader that starts at block %d misses block %d", first, first+i)
			}
		}
	}
}
