package tier_test

import (
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests measure hit rates while the cache is full. They write as engines do: a prompt is saved in steps of a few blocks, with a short timeout. They run in fake time, on in-memory disks whose speed can be limited.

const (
	kib = 1 << 10
	mib = 1 << 20
)

// throttle serves requests in order at a fixed rate, like a saturated disk.
type throttle struct {
	bytesPerSecond int64
	mu             sync.Mutex
	busyUntil      time.Time
}

// wait blocks until the pages would have been transferred, after all earlier requests.
func (th *throttle) wait(ctx context.Context, pages ...tier.Page) error {
	th.mu.Lock()
	delay := max(0, time.Until(th.busyUntil))
	for _, p := range pages {
		delay += time.Duration(p.Bytes) * time.Second / time.Duration(th.bytesPerSecond)
	}
	th.busyUntil = time.Now().Add(delay)
	th.mu.Unlock()

	select {
	case <-time.After(delay):
		return nil
	case <-ctx.Done():
		return paging.ErrExpired
	}
}

// newDisk returns an in-memory disk of the given size into which tests can inject faults.
func newDisk(bytes int64) *tiertest.Faulty {
	return &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, bytes)}
}

// limitWrites throttles the writes of d and returns d.
func limitWrites(d *tiertest.Faulty, bytesPerSecond int64) *tiertest.Faulty {
	th := &throttle{bytesPerSecond: bytesPerSecond}
	d.SetStore(func(ctx context.Context, pages []tier.Page) error { return th.wait(ctx, pages...) })
	return d
}

// limitReads throttles the reads of d and returns d.
func limitReads(d *tiertest.Faulty, bytesPerSecond int64) *tiertest.Faulty {
	th := &throttle{bytesPerSecond: bytesPerSecond}
	d.SetLoad(func(ctx context.Context, p tier.Page) error { return th.wait(ctx, p) })
	return d
}

// withNamespace returns a kit for another namespace on the same Hierarchy.
func (k *kit) withNamespace(ns *paging.Namespace) *kit {
	k.t.Helper()
	other := *k
	other.ns = ns

	var err error
	if other.id, err = k.RegisterNamespace(ns); err != nil {
		k.t.Fatal(err)
	}
	return &other
}

// saveInSteps writes hashes[first:] like an engine: step blocks at a time, with a 5 ms reserve
// timeout.
func (k *kit) saveInSteps(hashes []paging.BlockHash, first, step int) {
	k.t.Helper()
	for ; first < len(hashes); first += step {
		blocks := hashes[first:min(first+step, len(hashes))]
		k.putWithTimeout(5*time.Millisecond, blocks, first, allParts, tier.CommitOptions{})
		time.Sleep(10 * time.Millisecond)
	}
}

// servePrompt fetches a prompt's cached prefix, saves the remaining blocks step at a time, and
// returns the number of hits.
func (k *kit) servePrompt(hashes []paging.BlockHash, step int) int {
	k.t.Helper()
	hits := k.usablePrefix(hashes)
	k.saveInSteps(hashes, hits, step)
	return hits
}

// demoteFromRAM removes the blocks' RAM copies once they are on disk.
func (k *kit) demoteFromRAM(hashes []paging.BlockHash) {
	k.t.Helper()
	if _, err := k.Demote(k.id, hashes, paging.TierRAM); err != nil {
		k.t.Fatal(err)
	}
}

// putOnDisk stores blocks on disk only.
func (k *kit) putOnDisk(hashes []paging.BlockHash) {
	k.t.Helper()
	out := k.putDurable(hashes)
	if !allOutcomesAre(out, paging.OutcomeCommitted) {
		k.t.Fatalf("durable commit: %v", out)
	}
	k.demoteFromRAM(hashes)
}

// Adding a disk, however slow, does not lower the RAM hit rate. A disk that cannot keep up loses
// write-backs instead, and is reported as lagging.
func TestDiskNeverLowersTheRAMHitRate(t *testing.T) {
	workloads := map[string]func(k *kit){
		"prompts reused soon": func(k *kit) {
			for i := range 120 {
				k.saveInSteps(chain(i, 0, 16), 0, 8)
				k.usablePrefix(chain(max(0, i-8), 0, 16))
			}
		},
		"hot set next to one-time writes": func(k *kit) {
			for i := range 240 {
				k.saveInSteps(chain(100+i, 0, 8), 0, 8)
				k.servePrompt(chain(i%16, 0, 16), 16)
			}
		},
	}

	for name, workload := range workloads {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				run := func(disks ...tier.Durable) tier.Metrics {
					k := open(t, plain(4*kib), 3*mib, tier.Config{}, disks...)
					workload(k)
					return k.Metrics()
				}

				want := run().RAMHitBlocks
				for rate, keepsUp := range map[int64]bool{8 * kib: false, 256 * kib: false, 64 * mib: true} {
					m := run(limitWrites(newDisk(16*mib), rate))
					if m.RAMHitBlocks < want*95/100 || want == 0 {
						t.Errorf("disk at %d B/s: got %d RAM hits, want 95%% of the %d without a disk", rate, m.RAMHitBlocks, want)
					}
					if (m.DroppedWritebacks == 0) != keepsUp || m.WritebackLagging == keepsUp {
						t.Errorf("disk at %d B/s: %d dropped write-backs, lagging %v; want both only if it is slow",
							rate, m.DroppedWritebacks, m.WritebackLagging)
					}
				}
			})
		})
	}
}

// A fetch from disk succeeds while RAM is full of dirty blocks, by waiting for write-back instead
// of dropping them.
func TestStoredPrefixIsServedWhileRAMIsDirty(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, plain(4*kib), 3*mib, tier.Config{}, limitWrites(newDisk(16*mib), mib))
		prompt := chain(0, 0, 256)
		k.putPrefix(prompt)
		k.putPrefix(chain(1, 0, 640))
		got := k.usablePrefix(prompt)
if m := k.Metrics(); got != 256 || m.DiskHitBlocks == 0 || m.DroppedWritebacks > 0 {
			t.Errorf("got %d blocks, %d from disk, and %d dropped write-backs; want 256, some and 0", got, m.DiskHitBlocks, m.DroppedWritebacks)
		}
	})
}

// openTwoModels opens one cache and returns a kit for each of two models with different page sizes.
func openTwoModels(t *testing.T, ramBytes int64, firstPageBytes, secondPageBytes uint64) []*kit {
	k := open(t, plain(firstPageBytes), ramBytes, tier.Config{})
	other := plain(secondPageBytes)
	other.Layout.Model = "other"
	return []*kit{k, k.withNamespace(other)}
}

// When two models with different page sizes share RAM, making room for one size does not evict hot
// prompts.
func TestHotPromptsSurviveMixedPageSizes(t *testing.T) {
	for _, sizes := range [][2]uint64{{16 * kib, 20 * kib}, {4 * kib, 64 * kib}} {
		synctest.Test(t, func(t *testing.T) {
			models := openTwoModels(t, 12*mib, sizes[0], sizes[1])
			rng := rand.New(rand.NewPCG(1, 1))
			var hits, blocks int

			// 70% of requests repeat one of six hot prompts. Hits are counted after 200 warm-up
			// requests.
			for i := range 500 {
				model, prompt := rng.IntN(2), rng.IntN(6)
				hot := rng.Float64() < 0.7
				if !hot {
					prompt = 100 + i
				}

				hashes := chain(prompt, 0, int(320*kib/sizes[model]))
				if got := models[model].servePrompt(hashes, len(hashes)); hot && i > 200 {
					hits += got
					blocks += len(hashes)
				}
			}
			if hits < blocks*97/100 {
				t.Errorf("pages of %v bytes: got %d hits of %d, want at least 97%%", sizes, hits, blocks)
			}
		})
	}
}

// loadConversationTrace returns the first 3,000 requests of the recorded conversation trace.
func loadConversationTrace(t *testing.T) sim.Trace {
	t.Helper()
	file, err := os.Open("../bench/testdata/conversation_trace.jsonl.gz")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()

	reader, err := gzip.NewReader(file)
	if err != nil {
		t.Fatal(err)
	}
	data, err := io.ReadAll(reader)
	if err != nil {
		t.Fatal(err)
	}
	requests, err := sim.ParseTrace(data)
	if err != nil {
		t.Fatal(err)
	}
	return sim.Trace{Requests: requests[:3000], BlockTokens: 512}
}

// hashesOf converts the block IDs of a trace request to block hashes.
func hashesOf(r sim.Request) (hashes []paging.BlockHash) {
	for _, id := range r.Blocks {
		hashes = append(hashes, chain(0, int(id), 1)...)
	}
	return hashes
}

// On a recorded trace, the real cache gets nearly as many hits as a simulation of its eviction
// policy. With disks, they provide the capacity and RAM is a quarter of their size.
func TestHitRateMatchesTheSimulator(t *testing.T) {
	if testing.Short() {
		t.Skip("replays 70,000 blocks per case")
	}

	const capacity = 8000 // blocks
	trace := loadConversationTrace(t)
	want, err := sim.Replay(policy.Default, capacity, trace)
	if err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct{ disks, step int }{{disks: 0, step: 4}, {disks: 4, step: 8}} {
		t.Run(fmt.Sprintf("%d disks, steps of %d", c.disks, c.step), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ramBytes := int64(capacity+16) * 4 * kib
				var disks []tier.Durable
				for range c.disks {
					disks = append(disks, limitWrites(newDisk(capacity*4*kib/int64(c.disks)), 256*mib))
					ramBytes = capacity * kib
				}

				k := open(t, plain(4*kib), ramBytes, tier.Config{}, disks...)
				var hits int64
				for _, r := range trace.Requests {
					hits += int64(k.servePrompt(hashesOf(r), c.step))
				}
				t.Logf("%.3f of the simulator's hits", float64(hits)/float64(want.Hits))
				if hits < want.Hits*97/100 {
					t.Errorf("got %d hits, want at least 97%% of the simulator's %d", hits, want.Hits)
				}
			})
		})
	}
}

// On a recorded trace, two models with different page sizes get nearly as many hits as two with the
// same size.
func TestTraceHitRateWithMixedPageSizes(t *testing.T) {
	if testing.Short() {
		t.Skip("copies several GiB")
	}

	trace := loadConversationTrace(t)
	synctest.Test(t, func(t *testing.T) {
		run := func(first, second uint64) (hits int) {
			models := openTwoModels(t, 8000*36*kib, first, second)
			for _, r := range trace.Requests {
				conversation := r.Blocks[min(1, len(r.Blocks)-1)]
				hits += models[conversation%2].servePrompt(hashesOf(r), 1000)
			}
			return hits
		}

		equal, mixed := run(36*kib, 36*kib), run(32*kib, 40*kib)
		t.Logf("%d hits with two page sizes, %d with one", mixed, equal)
		if mixed < equal*97/100 {
			t.Errorf("got %d hits with two page sizes, want at least 97%% of %d", mixed, equal)
		}
	})
}

// slidingWindowNamespace returns a layout with a 4 KiB full-attention page and a 20 KiB
// sliding-window page per block. Only the last 8 blocks of a prefix need their window pages.
func slidingWindowNamespace() *paging.Namespace {
	ns := tiertest.Namespace(1)
	ns.Layout.Parts = []paging.Part{
		{Name: "full", PageBytes: 4 * kib, BlocksPerPage: 1},
		{Name: "window", PageBytes: 20 * kib, BlocksPerPage: 1, LastBlocks: 8},
	}
	return ns
}

// Conversations hit on every turn because window pages that are no longer needed are evicted first.
// They need 10 MiB, or 50 MiB with all their window pages.
func TestSlidingWindowConversationsHit(t *testing.T) {
	for _, c := range []struct {
		ram, disk int64
		step      int
	}{
		{ram: 20 * mib, step: 256},
		{ram: 20 * mib, step: 16},
		{ram: 20 * mib, step: 1},
		{ram: 8 * mib, disk: 20 * mib, step: 16},
	} {
		synctest.Test(t, func(t *testing.T) {
			var disks []tier.Durable
			if c.disk > 0 {
				disks = append(disks, newDisk(c.disk))
			}

			k := open(t, slidingWindowNamespace(), c.ram, tier.Config{}, disks...)
			for turn := range 4 {
				for i := range 8 {
					hashes := chain(i, 0, 250+4*turn)
					if got := k.servePrompt(hashes, c.step); turn > 0 && got != len(hashes)-4 {
						t.Fatalf("%+v: turn %d of conversation %d has %d hits, want %d", c, turn, i, got, len(hashes)-4)
					}
				}
			}
		})
	}
}

// Prompts share their first 50 blocks. The second request shows the cache where the shared prefix
// ends, so it keeps those window pages and every later request hits.
func TestSlidingWindowSharedPrefixHits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, slidingWindowNamespace(), 8*mib, tier.Config{})
		for i := range 10 {
			prompt := append(chain(0, 0, 50), chain(1+i, 50, 100)...)
			if got := k.servePrompt(prompt, 16); i >= 2 && got != 50 {
				t.Errorf("request %d has %d hits, want 50", i, got)
			}
			k.servePrompt(append(prompt, chain(1+i, 150, 250)...), 16)
		}
	})
}

// Blocks that are written once and never read cannot use up a disk's daily write budget. Reused
// blocks, high-priority blocks and durable commits get the rest.
func TestWriteBudgetGoesToValuableBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const budget = mib
		disks := []tier.Disk{{BudgetBytes: 16 * mib, WriteBudget: tier.NewWriteBudget(budget)}}
		k := open(t, plain(4*kib), mib, tier.Config{Disks: disks}, newDisk(16*mib))
		k.saveInSteps(chain(1, 0, 1000), 0, 16)

		reused, important := chain(2, 0, 64), chain(3, 0, 64)
		k.saveInSteps(reused, 0, 16)
		k.usablePrefix(reused)
		k.put(important, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 10}})
		synctest.Wait()
		if k.countOnDisk(reused) != 64 || k.countOnDisk(important) != 64 {
			t.Errorf(
				"%d reused and %d important blocks on disk, want 64",
				k.countOnDisk(reused),
				k.countOnDisk(important),
			)
		}

		// A durable commit gets what is left, and learns which blocks were refused.
		durable := chain(4, 0, 150)
		for i, outcome := range k.putDurable(durable) {
			if onDisk := k.countOnDisk(durable[i:i+1]) == 1; onDisk != (outcome == paging.OutcomeCommitted) {
				t.Fatalf("block %d: %v, on disk: %v", i, outcome, onDisk)
			}
		}
		m := k.Metrics()
		if m.StoredBytes != budget || m.NotDurableBlocks == 0 || m.DroppedWritebacks == 0 || !m.WriteBudgetExhausted {
			t.Errorf("want the whole budget spent and later writes refused; got %+v", m)
		}
	})
}

// At MaxIndexBytes, new blocks evict cold ones even though the disk has space.
func TestIndexMemoryIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, plain(4*kib), mib, tier.Config{MaxIndexBytes: 500 * tier.IndexBytesPerBlock(1)}, newDisk(16*mib))
		for i := range 100 {
			k.saveInSteps(chain(1+i, 0, 16), 0, 16)
			if got := k.servePrompt(chain(0, 0, 16), 16); i > 0 && got != 16 {
				t.Fatalf("the hot prompt has %d hits, want 16", got)
			}
		}
		if m := k.Metrics(); m.Blocks != 500 || m.IndexEvictedBlocks == 0 || k.usablePrefix(chain(100, 0, 16)) != 16 {
			t.Errorf("got %d blocks and %d index evictions, want 500 that include the newest prompt", m.Blocks, m.IndexEvictedBlocks)
		}
	})
}

// A prompt that was written in steps is evicted from its tail, so that its remaining blocks are
// still a usable prefix.
func TestPromptWrittenInStepsIsEvictedFromItsTail(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, plain(4*kib), mib, tier.Config{})
		k.servePrompt(chain(1, 0, 200), 8)
		k.servePrompt(chain(2, 0, 155), 8)
		if got := k.usablePrefix(chain(1, 0, 200)); got < 99 {
			t.Errorf("got %d usable blocks, want at least 99 of the 100 that remain", got)
		}
	})
}

// A short prompt ends at the position where the first step of a long prompt ends. When the long
// prompt continues, the short one must keep its window pages.
func TestSlidingWindowPromptsWrittenInTurn(t *testing.T) {
	for _, fetchFirst := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			k := open(t, slidingWindowNamespace(), 12*mib, tier.Config{})
			for i := range 8 {
				long, short := chain(100+i, 0, 120), chain(i, 0, 32)
				if fetchFirst {
					k.usablePrefix(long)
					k.usablePrefix(short)
				}
				k.saveInSteps(long[:32], 0, 32)
				k.saveInSteps(short, 0, 32)
				k.saveInSteps(long, 32, 32)
			}
			for i := range 8 {
				if got := k.usablePrefix(chain(i, 0, 32)); got != 32 {
					t.Errorf("fetch first %v: prompt %d has %d hits, want 32", fetchFirst, i, got)
				}
			}
		})
	}
}

// A block that is larger than the write budget does not hold up smaller blocks behind it.
func TestRefusedDurableCommitDoesNotBlockOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disks := []tier.Disk{{BudgetBytes: mib, WriteBudget: tier.NewWriteBudget(32 * kib)}}
		k := open(t, plain(64*kib), mib, tier.Config{Disks: disks}, newDisk(mib))
		out := k.putDurable(chain(1, 0, 1))
		if out[0] != paging.OutcomeNotDurable {
			t.Errorf("put of a block larger than the budget = %v, want OutcomeNotDurable", out)
		}
		k.withNamespace(plain(4 * kib)).putOnDisk(chain(2, 0, 1))
	})
}

// After a restart with a smaller index limit, recovery keeps high-priority blocks and the heads of
// chains.
func TestSmallerIndexKeepsPrioritiesAndHeads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 8*mib)
		before := open(t, plain(4*kib), mib, tier.Config{}, disk)
		important, long := chain(1, 0, 10), chain(2, 0, 400)
		before.put(important, 0, allParts, tier.CommitOptions{Retention: &paging.Retention{Priority: 100}})
		for first := 0; first < len(long); first += 100 {
			time.Sleep(time.Second)
			before.put(long[first:first+100], first, allParts, tier.CommitOptions{Durable: true})
		}
		if err := before.Close(t.Context()); err != nil {
			t.Fatal(err)
		}

		k := open(t, plain(4*kib), mib, tier.Config{MaxIndexBytes: 200 * tier.IndexBytesPerBlock(1)}, disk.Reopen())
		if k.usablePrefix(important) != 10 || k.usablePrefix(long) < 50 {
			t.Errorf(
				"%d important blocks and %d of the long prompt are usable, want 10 and at least 50",
				k.usablePrefix(important),
				k.usablePrefix(long),
			)
		}
	})
}
