package tier_test

import (
	"cmp"
	"encoding/binary"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// TestGrantsOnPublicTraces gives the table of docs/guides/prompt-caching.md. Every request asks for the lifetime.
func TestGrantsOnPublicTraces(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for _, c := range testutil.StudyCases([]struct {
		trace   string
		blocks  int64
		maxLoss float64 // of the hit rate, with the default lifetime of 5 minutes
	}{
		{"agent_trace.jsonl.gz", 8000, 0.015},
		{"agent_trace.jsonl.gz", 16_000, 0.005},
		{"conversation_trace.jsonl", 5859, 0.015},
	}) {
		file, err := os.Open(testutil.PublicTrace(t, c.trace))
		if err != nil {
			t.Fatal(err)
		}
		requests, err := sim.ReadTrace(file)
		if file.Close(); err != nil {
			t.Fatal(err)
		}

		hitRates := map[time.Duration]float64{}
		for _, lifetime := range []time.Duration{0, 5 * time.Minute, time.Hour} {
			synctest.Test(t, func(t *testing.T) {
				cache := openCache(t, singlePartNamespace(paging.UnitBytes), c.blocks*paging.UnitBytes, tier.Config{})
				hitRate, prefill, granted := replayWithGrants(cache, requests, lifetime)
				hitRates[lifetime] = hitRate
				t.Logf("%s, %d blocks, lifetime %v: hit rate %.3f, %.2f times the unavoidable prefill, %.0f%% granted",
					c.trace, c.blocks, lifetime, hitRate, prefill, 100*granted)
				if broken := cache.Tenants()[0].Grants.BrokenTokens; broken > 0 {
					t.Errorf("%d granted tokens were lost", broken)
				}
			})
		}
		if loss := hitRates[0] - hitRates[5*time.Minute]; loss > c.maxLoss {
			t.Errorf("%s: the default lifetime lowers the hit rate by %.3f, want at most %v", c.trace, loss, c.maxLoss)
		}
	}
}

// replayWithGrants makes the vLLM connector's calls for a trace. It returns the share of blocks that hit, the misses
// divided by the distinct blocks, and the share of requests that were granted.
func replayWithGrants(
	cache *testCache,
	requests []sim.Request,
	lifetime time.Duration,
) (hitRate, prefill, granted float64) {
	type event struct {
		at     time.Duration
		isEnd  bool
		hashes []paging.BlockHash
	}
	var events []event
	distinct := map[uint64]bool{}
	for _, r := range requests {
		var hashes []paging.BlockHash
		for _, id := range r.Blocks[:min(int64(len(r.Blocks)), (r.InputTokens-1)/sim.PublicBlockTokens)] {
			hash := paging.BlockHash{31: 1}
			binary.LittleEndian.PutUint64(hash[:], id)
			hashes, distinct[id] = append(hashes, hash), true
		}
		if at := time.Duration(r.Timestamp) * time.Millisecond; len(hashes) > 0 {
			end := at + time.Duration(500+20*r.OutputTokens)*time.Millisecond
			events = append(events, event{at, false, hashes}, event{end, true, hashes})
		}
	}
	slices.SortStableFunc(events, func(a, b event) int { return cmp.Compare(a.at, b.at) })

	var blocks, hits, grants int
	isGranted := map[*paging.BlockHash]bool{} // by the request's slice
	start := time.Now()
	for _, e := range events {
		for time.Since(start)+time.Second < e.at {
			time.Sleep(time.Second)
			cache.Tick()
		}
		if e.isEnd {
			if isGranted[&e.hashes[0]] {
				_ = cache.RenewGrant(cache.nsID, e.hashes)
			}
			continue
		}

		hit := cache.lookupPrefixLen(e.hashes)
		if result, _ := cache.Grant(cache.nsID, e.hashes, lifetime, 0); result.Lifetime > 0 {
			isGranted[&e.hashes[0]] = true
			grants++
		}
		cache.write.Parent = paging.BlockHash{}
		if hit > 0 {
			hit = cache.fetchPrefixLen(e.hashes[:hit])
			cache.write.Parent = e.hashes[hit-1]
		}
		if hit < len(e.hashes) {
			cache.put(e.hashes[hit:], hit, allParts, tier.CommitOptions{})
		}
		blocks, hits = blocks+len(e.hashes), hits+hit
	}

	misses := float64(blocks - hits)
	return float64(hits) / float64(blocks), misses / float64(len(distinct)), float64(2*grants) / float64(len(events))
}
