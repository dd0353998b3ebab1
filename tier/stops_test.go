package tier_test

import (
	"slices"
	"testing"

	"github.com/kvtier/kvtier/tier"
)

func TestCommonStops(t *testing.T) {
	t.Parallel()
	const prompts, storedBlocks = 40, 200
	for _, test := range []struct {
		name string
		// lengths returns how many blocks of a prompt are stored, and how many follow them.
		lengths      func(i int) (stored, missed int)
		engineLayout string
		want         int64 // in blocks; 0 if there is no common stop
	}{
		{name: "a changing token", lengths: func(i int) (int, int) { return 100, 1 + i }, want: 100},
		{name: "after text of varying length", lengths: func(i int) (int, int) { return 100 + i%5, 30 }, want: 102},
		{name: "beside other clients", lengths: func(i int) (int, int) { return []int{3, 100, 100}[i%3], 9 }, want: 100},
		{name: "a long conversation", lengths: func(i int) (int, int) { return 160 + i, 1 }},
		{name: "most prompts hit", lengths: func(i int) (int, int) { return 100, []int{0, 0, 9}[i%3] }, want: 100},
		{name: "a costly minority", want: 20, lengths: func(i int) (int, int) {
			return []int{20, 100, 100, 100}[i%4], []int{50, 1, 1, 1}[i%4]
		}},
		{name: "a cheap majority", lengths: func(i int) (int, int) {
			return []int{20 + 4*i, 3, 3, 3}[i%4], []int{50, 1, 1, 1}[i%4]
		}},
		{name: "a few long documents", lengths: func(i int) (int, int) {
			if i%10 == 0 {
				return 3, 500
			}
			return 160 + i, 1
		}},
		{name: "unknown positions", lengths: func(int) (int, int) { return 100, 9 }, engineLayout: "sglang-0.6/page_first"},
	} {
		t.Run(test.name, func(t *testing.T) {
			ns := singlePartNamespace(pageBytes)
			ns.Layout.EngineLayout = test.engineLayout + "/1"
			cache, shared := openCache(t, ns, 4*mib, tier.Config{}), promptHashes(0, storedBlocks)
			cache.putPrefix(shared)

			// The engine's own cache has the first block.
			for i := range prompts {
				stored, missed := test.lengths(i)
				e := engineCalls{cache, slices.Concat(shared[1:stored], promptHashes(1+i, missed))}
				e.lookup(tier.FetchRequest{FirstBlock: 1})
				e.read(len(e.hashes), tier.FetchRequest{FirstBlock: 1})
			}

			got, tokens := cache.CommonStops(), int64(ns.Layout.BlockTokens)
			if test.want == 0 && len(got) > 0 {
				t.Errorf("got %+v, want none", got)
			}
			isRight := len(got) == 1 && got[0].Token == test.want*tokens
			if test.want > 0 && (!isRight || got[0].Prompts != prompts) {
				t.Errorf("got %+v, want block %d of %d prompts", got, test.want, prompts)
			}
		})
	}
}

func TestPromptsThatNeverRepeatHaveNoCommonStop(t *testing.T) {
	t.Parallel()
	cache := openCache(t, singlePartNamespace(pageBytes), 4*mib, tier.Config{})
	for i := range 40 {
		e := engineCalls{cache, promptHashes(i, 20)}
		e.lookup(tier.FetchRequest{})
		cache.putPrefix(e.hashes)
	}
	if got := cache.CommonStops(); len(got) > 0 {
		t.Errorf("got %+v, want none", got)
	}
}

// A prompt that misses for lack of a window still matches as far as its full attention is stored.
func TestMissingWindowDoesNotMoveTheStop(t *testing.T) {
	t.Parallel()
	const prompts, storedBlocks = 20, 30
	ns := slidingWindowNamespace()
	fullAttention := ns.Layout.AllParts().Minus(ns.Layout.TrailingParts())
	cache := openCache(t, ns, 16*mib, tier.Config{})
	for i := range prompts {
		e := engineCalls{cache, promptHashes(i, storedBlocks+10)}
		e.put(e.hashes[:storedBlocks], 0, fullAttention, tier.CommitOptions{})
		e.lookup(tier.FetchRequest{})
	}

	got, want := cache.CommonStops(), storedBlocks*int64(ns.Layout.BlockTokens)
	if len(got) != 1 || got[0].Token != want {
		t.Errorf("got %+v, want one stop at token %d", got, want)
	}
}
