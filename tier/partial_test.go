package tier_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// pageSpan is the blocks per attention page of hybridNamespace.
const pageSpan = 16

// hybridNamespace has Kimi-K3's proportions: part 0 is an attention page, and three pages hold the states.
func hybridNamespace() *paging.Namespace {
	ns := singlePartNamespace(4096)
	ns.Layout.Parts[0].BlocksPerPage = pageSpan
	for _, name := range []string{"state0", "state1", "state2"} {
		state := paging.Part{Name: name, PageBytes: 4096, BlocksPerPage: pageSpan / 8, LastBlocks: pageSpan / 8}
		ns.Layout.Parts = append(ns.Layout.Parts, state)
	}
	return ns
}

// partialChain returns the hashes that load the first blocks of a prompt. The last is that of a partial block.
func partialChain(id, blocks int) []paging.BlockHash {
	leaf := promptHashesFrom(id, blocks-1, 1)[0]
	copy(leaf[24:], "\x00partial")
	return append(promptHashes(id, blocks-blocks%pageSpan+pageSpan-1), leaf)
}

// putLast stores parts of the last block of a chain.
func (cache *testCache) putLast(chain []paging.BlockHash, parts paging.PartSet) {
	cache.write.Parent = paging.ParentOf(paging.BlockHash{}, chain, len(chain)-pageSpan)
	cache.put(chain[len(chain)-1:], len(chain)-1, parts, tier.CommitOptions{})
}

// hybridTurn makes the connector's calls for a prompt that has grown from previous blocks, and returns its hit.
func (cache *testCache) hybridTurn(id, previous, blocks int, withPartial bool) (hit int) {
	hashes, old := promptHashes(id, blocks), partialChain(id, previous)
	hit = cache.lookupPrefixLen(hashes)
	if cache.lookupPrefixLen(old) == len(old) {
		hit = previous
		cache.fetchPrefixLen(old)
		cache.retain(old[len(old)-1:], lowValue, tier.RetainReplace)
	} else if hit > 0 {
		cache.fetchPrefixLen(hashes[:hit])
	}

	for end := hit - hit%pageSpan + pageSpan; end <= blocks; end += pageSpan {
		parts := paging.PartSet{}.With(0)
		if end+pageSpan > blocks {
			parts = allParts
		}
		cache.putLast(hashes[:end], parts)
	}
	if withPartial && blocks%pageSpan != 0 {
		cache.putLast(partialChain(id, blocks), allParts)
	}
	return hit
}

// hybridPrefill returns the prefill of later turns over their new blocks, for conversations that share 1,024 pages.
// A new conversation replaces each one that ends.
func hybridPrefill(t *testing.T, conversations int, withPartial bool) (ratio float64) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, hybridNamespace(), 4*mib, tier.Config{})
		rng := rand.New(rand.NewPCG(1, 1))
		live := make([]struct{ id, blocks int }, conversations)
		prefill, minimum := 0, 0
		for turn := range 3000 {
			time.Sleep(100 * time.Millisecond)
			c := &live[rng.IntN(len(live))]
			if c.blocks == 0 || rng.IntN(20) == 0 {
				c.id, c.blocks = turn, pageSpan+rng.IntN(2*pageSpan)
				cache.hybridTurn(c.id, 0, c.blocks, withPartial)
				continue
			}

			added := 1 + rng.IntN(6)
			c.blocks += added
			prefill += c.blocks - cache.hybridTurn(c.id, c.blocks-added, c.blocks, withPartial)
			minimum += added
		}
		ratio = float64(prefill) / float64(minimum)
	})
	return ratio
}

func TestPartialBlocksDoNotHarmAFullCache(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, conversations := range testutil.StudyCases([]int{96, 48, 128}) {
		t.Run(fmt.Sprint(conversations), func(t *testing.T) {
			with, without := hybridPrefill(t, conversations, true), hybridPrefill(t, conversations, false)
			t.Logf("prefill is %.2f times the minimum with partial blocks, and %.2f without", with, without)
			if with > without {
				t.Fail()
			}
		})
	}
}

func TestPagesOfSeveralBlocksFormAChain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, hybridNamespace(), mib, tier.Config{})
		chain := partialChain(1, 3*pageSpan+5)
		cache.put(chain[:2*pageSpan], 0, paging.PartSet{}.With(0), tier.CommitOptions{})
		cache.putLast(chain[:3*pageSpan], allParts)
		cache.putLast(chain, allParts)

		parents, err := cache.Cluster().Parents(cache.nsID, chain)
		for i := 2*pageSpan - 1; i < len(chain); i += pageSpan {
			if err != nil || parents[i] != chain[i-pageSpan] {
				t.Errorf("block %d has parent %v (%v), want the end of the previous page", i, parents[i], err)
			}
		}
	})
}

func TestPartialBlocksStayInRAM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		cache := openCache(t, hybridNamespace(), mib, tier.Config{Uploads: tier.UploadWritten}, disk)
		cache.hybridTurn(1, 0, 5, true)
		cache.fetchPrefixLen(partialChain(1, 5))
		cache.hybridTurn(2, 0, pageSpan, true)
		time.Sleep(time.Minute)

		_, partial := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: partialChain(1, 5)[pageSpan-1]})
		_, whole := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: promptHashes(2, pageSpan)[pageSpan-1]})
		if uploads := cache.takeUploads(); !partial.IsEmpty() || whole.IsEmpty() || !slices.Equal(uploads, []int{2}) {
			t.Errorf("on disk: %v of the partial block, %v of the whole one; uploads: %v", partial, whole, uploads)
		}
	})
}

func TestSupersededPartialBlocksAreLowValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		peer := &fakePeer{testCache: openCache(t, hybridNamespace(), mib, tier.Config{})}
		cache := openCache(t, hybridNamespace(), mib, tier.Config{Peers: peer})
		expect := func(node *testCache, blocks, priority int) {
			t.Helper()
			if got := node.priorities(partialChain(1, blocks)); !slices.Equal(got, []int{priority}) {
				t.Errorf("the partial block after %d blocks has priority %v, want %d", blocks, got, priority)
			}
		}

		// A read moves it, and the next turn supersedes it.
		peer.hybridTurn(1, 0, 5, true)
		cache.fetchPrefixLen(partialChain(1, 5))
		expect(peer.testCache, 5, -1)
		expect(cache, 5, 0)
		cache.hybridTurn(1, 5, 9, true)
		cache.hybridTurn(1, 9, 12, true)
		expect(cache, 9, -1)
		expect(cache, 5, 0) // two requests have hit it
	})
}
