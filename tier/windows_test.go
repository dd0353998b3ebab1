package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// windowNode is a node whose engine saves windows only where a request can resume. Its methods act on
// prompt 1, and take lengths in blocks.
type windowNode struct {
	*testCache
	model      tiertest.WindowModel
	commit     tier.CommitOptions
	nextPrompt int
}

func (w *windowNode) noError(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

// saveChain writes the blocks from first on, with windows before the resume points.
func (w *windowNode) saveChain(hashes []paging.BlockHash, first int, resumePoints ...int) {
	for run := range w.model.Writes(first, len(hashes), resumePoints...) {
		w.write.Parent = paging.ParentOf(paging.BlockHash{}, hashes, run.First)
		w.put(hashes[run.First:run.End], run.First, run.Parts, w.commit)
	}
	time.Sleep(10 * time.Millisecond)
}

func (w *windowNode) save(first, end int, resumePoints ...int) {
	w.saveChain(promptHashes(1, end), first, append(resumePoints, end)...)
}

// request loads a prompt's hit and saves the rest.
func (w *windowNode) request(blocks int, resumePoints ...int) {
	w.save(w.fetchPrefixLen(promptHashes(1, blocks)), blocks, resumePoints...)
}

// fork serves another prompt that shares some blocks.
func (w *windowNode) fork(shared int) {
	hashes := slices.Concat(promptHashes(1, shared), promptHashesFrom(2, shared, 16))
	w.saveChain(hashes, w.fetchPrefixLen(hashes), shared, len(hashes))
	w.fetchPrefixLen(hashes)
}

// saveEveryWindow writes as an adapter does that cannot tell where a request resumes.
func (w *windowNode) saveEveryWindow(first, end int) {
	for ; first < end; first += 2 {
		w.save(first, first+2)
	}
}

func (w *windowNode) recordFlush(end int) {
	w.RecordFlush(w.nsID, end, func(first int) []paging.BlockHash { return promptHashes(1, end)[first:] })
}

func (w *windowNode) retain(blocks int, r paging.Retention) {
	_, err := w.Retain(w.nsID, promptHashes(1, blocks), r, tier.RetainReplace)
	w.noError(err)
}

// addTraffic runs short conversations. Each leaves a spare window, so 20 displace all older ones.
func (w *windowNode) addTraffic(conversations int) {
	w.write.Handover = false
	w.commit = tier.CommitOptions{}
	for range conversations {
		w.nextPrompt++
		hashes := promptHashes(100+w.nextPrompt, 12)
		w.saveChain(hashes, 0, 4, 12)
		w.fetchPrefixLen(hashes)
	}
}

// canResume reports whether a prefix is usable. Unlike a lookup, it has no effects.
func (w *windowNode) canResume(blocks int) bool {
	held, _, err := w.StoredParts(w.nsID, promptHashes(1, blocks), allParts)
	w.noError(err)
	layout := &w.ns.Layout
	return layout.UsablePrefix(0, blocks, layout.AllParts(), func(i int) paging.PartSet { return held[i] }) == blocks
}

// expectResumePoints checks which prefixes are usable, among the multiples of 16 blocks and those wanted.
func (w *windowNode) expectResumePoints(want []int) {
	w.t.Helper()
	var got []int
	for blocks := 1; blocks <= 160; blocks++ {
		if (blocks%16 == 0 || slices.Contains(want, blocks)) && w.canResume(blocks) {
			got = append(got, blocks)
		}
	}
	if !slices.Equal(got, want) {
		w.t.Errorf("requests can resume after %v blocks, want %v", got, want)
	}
}

// windowRules lists what happens to a prompt, and after which lengths it can be resumed once the spare pages are gone.
var windowRules = []struct {
	name string
	run  func(w *windowNode)
	want []int
}{
	{"a later request passes all but its own hit", func(w *windowNode) {
		w.request(16)
		w.save(16, 32)
		w.request(48)
		w.request(64)
	}, []int{48, 64}},
	{"a hit in the engine passes", func(w *windowNode) {
		w.request(32, 16)
		w.noError(w.Touch(tier.FetchRequest{Namespace: w.nsID, Hashes: promptHashes(1, 32)}))
	}, []int{32}},
	{"a save of stored blocks passes", func(w *windowNode) {
		w.request(32, 16)
		w.save(0, 48)
	}, []int{32, 48}},
	{"a prompt keeps its early windows", func(w *windowNode) { w.request(144, 16, 140) }, []int{16, 140, 144}},
	{"a reply spares its prompt, and there are no checkpoints", func(w *windowNode) {
		w.fetchPrefixLen(promptHashes(1, 48))
		w.saveEveryWindow(0, 144)
	}, []int{48, 144}},
	{"a late report passes nothing of its own request", func(w *windowNode) {
		w.save(0, 48, 16)
		seen := tier.Prefix{Tiers: make([]paging.Tier, 48)}
		w.noError(w.RecordLookup(tier.FetchRequest{Namespace: w.nsID, Hashes: promptHashes(1, 48)}, seen))
		w.saveEveryWindow(48, 80)
	}, []int{16, 48, 80}},
	{"another chain's window begins at its end", func(w *windowNode) {
		w.save(0, 32)
		w.saveChain(promptHashes(2, 32), 0)
		for range 2 {
			w.saveChain(promptHashes(2, 42), 32, 34, 36, 38, 40, 42)
		}
	}, []int{32}},
	{"a flush supersedes the previous one", func(w *windowNode) {
		w.request(32, 16)
		w.recordFlush(32)
		for end := 48; end <= 64; end += 16 {
			w.save(end-16, end)
			w.recordFlush(end)
		}
		w.saveChain(promptHashes(1, 80), 64) // its window could not be saved
		w.recordFlush(80)
	}, []int{16, 32, 64}},
	{"a revealed branch", func(w *windowNode) {
		w.request(48)
		w.fork(16)
		w.request(64)
	}, []int{16, 48, 64}},
	{"a branch at a prompt's end", func(w *windowNode) {
		w.request(16)
		w.request(32)
		w.fork(16)
		w.request(48)
	}, []int{16, 32, 48}},
	{"a hit on spare pages", func(w *windowNode) {
		w.request(32, 16)
		w.request(32)
		w.request(16)
		w.request(48)
	}, []int{16, 32, 48}},
	{"a probe for a shorter prefix is no branch", func(w *windowNode) {
		w.request(32, 16)
		w.request(32)
		_, err := w.Lookup(tier.FetchRequest{Namespace: w.nsID, Hashes: promptHashes(1, 30), SkipHitStats: true})
		w.noError(err)
	}, []int{32}},
	{"a check for existing blocks passes nothing", func(w *windowNode) {
		w.request(32, 16)
		_, err := w.Lookup(tier.FetchRequest{Namespace: w.nsID, Hashes: promptHashes(1, 32), Mode: tier.ModeSet})
		w.noError(err)
	}, []int{16, 32}},
	{"a handover", func(w *windowNode) {
		w.write.Handover = true
		w.request(16)
		w.write.Handover = false
		w.request(48, 32)
		w.request(48)
	}, []int{16, 48}},
	{"a priority that has grown with its conversation", func(w *windowNode) {
		w.commit.Retention = &paging.Retention{Priority: 50}
		w.request(16)
		w.request(32)
		w.commit.Retention = nil
		w.request(48)
		w.request(48)
	}, []int{32, 48}},
	{"a priority that outlasts the next", func(w *windowNode) {
		w.request(32, 16)
		w.retain(32, paging.Retention{Priority: 60, TTL: time.Hour})
		w.retain(16, paging.Retention{Priority: 50})
		w.request(32)
	}, []int{16, 32}},
	{"a priority for a prefix that was passed", func(w *windowNode) {
		w.request(32, 16)
		w.request(32)
		w.retain(16, paging.Retention{Priority: 50})
	}, []int{16, 32}},
}

func TestWindowRulesOnAFullNode(t *testing.T) {
	t.Parallel()
	for i, model := range tiertest.WindowModels {
		for j, rule := range windowRules {
			if testutil.Short() && j%len(tiertest.WindowModels) != i {
				continue // a short run tries each rule with one model
			}
			t.Run(model.Name+"/"+rule.name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := &windowNode{testCache: openCache(t, model.Namespace(), 3*mib, tier.Config{}), model: model}
					w.addTraffic(120) // fills the node
					rule.run(w)
					w.addTraffic(20)
					w.expectResumePoints(rule.want)
				})
			})
		}
	}
}

// A spot check resumes a page before the end of a hit. Recurrent models have no spot checks.
func TestOnlyWindowsKeepAPageForSpotChecks(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		model             tiertest.WindowModel
		hasSlidingWindows bool
		wantKept          bool
	}{
		"long window":        {model: tiertest.WindowModels[0], wantKept: true},
		"two page sizes":     {model: tiertest.WindowModels[2], wantKept: true},
		"state":              {model: tiertest.WindowModels[1]},
		"window of one page": {model: tiertest.WindowModels[1], hasSlidingWindows: true, wantKept: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, test.model.Namespace(), 3*mib, tier.Config{})
				w := &windowNode{testCache: cache, model: test.model}
				w.addTraffic(120) // fills the node
				_, err := w.Lookup(tier.FetchRequest{
					Namespace: w.nsID, Hashes: promptHashes(2, 4), HasSlidingWindows: test.hasSlidingWindows,
				})
				w.noError(err)

				w.saveEveryWindow(0, 32)
				w.request(32)
				w.addTraffic(20)
				w.expectResumePoints([]int{32})
				if isKept := w.canResume(32 - w.ns.Layout.PrefixStep()); isKept != test.wantKept {
					t.Errorf("the page before the last is kept: %v, want %v", isKept, test.wantKept)
				}
			})
		})
	}
}

// After a hit in its own cache, an engine does not offer the state again from which it forks.
func TestForkTakesBackASpareState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		model := tiertest.WindowModels[1]
		w := &windowNode{testCache: openCache(t, model.Namespace(), mib, tier.Config{}), model: model}
		w.request(32, 16)
		w.request(32)
		w.saveChain(slices.Concat(promptHashes(1, 16), promptHashesFrom(2, 16, 4)), 16)
		w.addTraffic(32)
		w.expectResumePoints([]int{16, 32})
	})
}

// The flags are not stored, so the rules must find the branch point and the priority again.
func TestWindowsSurviveARestartWithAFullDisk(t *testing.T) {
	t.Parallel()
	for _, model := range tiertest.WindowModels {
		t.Run(model.Name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := &windowNode{model: model}
				open := func(disk storage.Durable) { w.testCache = openCache(t, model.Namespace(), mib, tier.Config{}, disk) }
				disk := tiertest.NewMap(4 * mib)
				open(disk)
				w.addTraffic(160)

				// The disk records the last use only in seconds, and the traffic replaces all of its pages in about
				// one. Without a pause, the prompt would look as old as the next victims after the restart.
				time.Sleep(time.Second)
				w.request(64, 16, 32, 48)
				w.retain(16, paging.Retention{Priority: 50})
				w.fork(32)
				w.noError(w.Close(t.Context()))

				open(disk.Reopen())
				w.request(80)
				w.addTraffic(40)
				w.expectResumePoints([]int{16, 32, 64, 80})
			})
		})
	}
}

// A state is saved on its own, while the attention page of its block may be on a peer.
func TestStateAloneIsNotIncomplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, tiertest.WindowModels[1].Namespace(), mib, tier.Config{})
		res, _, _, err := cache.Reserve(t.Context(), tier.ReserveRequest{
			Namespace: cache.nsID, Hashes: promptHashes(1, 2), Deadline: time.Now().Add(time.Minute),
			Parts: paging.PartsOf(0), ExpectedParts: paging.PartsOf(0, 1),
		})
		if err != nil {
			t.Fatal(err)
		}
		defer res.Abort()
		rows := []tier.CommitRow{{Row: 1, Src: [][]byte{cache.expectedPage(promptHashes(1, 2)[1], 0)}}}
		if _, err := res.Commit(t.Context(), rows, tier.CommitOptions{}); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Hour)
		cache.Tick()
		if blocks := cache.Metrics().Blocks; blocks != 1 {
			t.Errorf("%d blocks are stored, want 1", blocks)
		}
	})
}
