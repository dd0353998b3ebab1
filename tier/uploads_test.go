package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// takeUploads empties the upload queues, and returns the prompt of each block.
func (cache *testCache) takeUploads() (prompts []int) {
	for _, tenant := range cache.Uploads().UploadBacklog().Tenants {
		for _, id := range cache.Uploads().TakeUploads(tenant, 1<<20) {
			prompts = append(prompts, int(blockNumber(id.Hash)>>32))
		}
	}
	return prompts
}

func TestUploadsFollowChanges(t *testing.T) {
	const written, reused, retained, low = 1, 2, 3, 4
	for policy, want := range map[tier.UploadPolicy][]int{
		tier.UploadNone:    nil,
		tier.UploadReused:  {reused, reused, retained, retained},
		tier.UploadWritten: {reused, reused, retained, retained, written, written},
	} {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{Uploads: policy})
		for _, id := range []int{written, reused, retained} {
			cache.putPrefix(promptHashes(id, 2))
		}
		cache.put(promptHashes(low, 2), 0, allParts, tier.CommitOptions{Retention: &lowValue})
		cache.fetchPrefixLen(promptHashes(reused, 2))
		cache.fetchPrefixLen(promptHashes(reused, 2))
		keep := paging.Retention{Priority: 1, TTL: time.Hour}
		cache.retain(promptHashes(retained, 2), keep, tier.RetainReplace)
		if got := cache.takeUploads(); !slices.Equal(got, want) {
			t.Errorf("policy %d: took blocks of %v, want %v", policy, got, want)
		}

		// A renewed priority is no reason for an upload.
		cache.retain(promptHashes(retained, 2), keep, tier.RetainReplace)
		if got := cache.Uploads().UploadBacklog(); got.Blocks != 0 || len(got.Tenants) != 0 {
			t.Errorf("policy %d: an idle cache has the backlog %+v", policy, got)
		}

		cache.Uploads().QueueAllUploads()
		if got := cache.takeUploads(); len(got) != len(want) {
			t.Errorf("policy %d: a scan found blocks of %v, want %v", policy, got, want)
		}
	}
}

func TestUploadBacklogHoldsUpNoWrite(t *testing.T) {
	const prompts, blocks = 64, 16 // four times the RAM
	cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{Uploads: tier.UploadWritten})
	for id := range prompts {
		if out := cache.putPrefix(promptHashes(id, blocks)); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Fatalf("prompt %d: %v", id, out)
		}
	}

	backlog, stored := cache.Uploads().UploadBacklog(), cache.Metrics().Blocks
	if backlog.Blocks != stored || backlog.SkippedBlocks != prompts*blocks-stored {
		t.Errorf("the backlog is %+v with %d stored blocks", backlog, stored)
	}
	if got := len(cache.takeUploads()); got != int(stored) || len(cache.Uploads().UploadsDue()) == 0 {
		t.Errorf("took %d of %d blocks, or they were not due", got, stored)
	}
}

func TestNewBlocksAreHeldWhileUploadsKeepUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4*kib), mib, tier.Config{Uploads: tier.UploadWritten})
		expect := func(when string, prompt int, want tier.Rank) {
			t.Helper()
			cache.putPrefix(promptHashes(prompt, 1))
			if got := cache.stateOf(promptHashes(prompt, 1)[0]).Rank; got != want {
				t.Errorf("%s: got rank %d, want %d", when, got, want)
			}
		}
		upload := func() {
			cache.Uploads().EndUploads(cache.Uploads().TakeUploads(cache.Uploads().UploadBacklog().Tenants[0], 1000))
		}

		expect("before its upload", 0, 1)
		upload()
		expect("after its upload", 0, 0)

		cache.putPrefix(promptHashes(1, 128))
		expect("beyond half of the RAM", 2, 0)
		time.Sleep(time.Minute)
		cache.Tick()
		expect("after a minute", 1, 0)
		expect("while uploads lag", 3, 0)
		upload()
		expect("once they have caught up", 4, 1)

		cache.write.Handover = true
		expect("for a decode engine", 4, tier.RankHandover)
		upload()
		expect("for a decode engine, after its upload", 4, tier.RankHandover)
	})
}
