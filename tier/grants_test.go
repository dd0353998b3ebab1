package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// openForGrants opens a cache whose RAM holds 63 blocks, with a disk of diskBlocks unless that is 0.
func openForGrants(t *testing.T, diskBlocks int64, cfg tier.Config) *testCache {
	t.Helper()
	if diskBlocks == 0 {
		return openCache(t, singlePartNamespace(pageBytes), mib, cfg)
	}
	disk := &tiertest.Faulty{Durable: tiertest.NewMap(diskBlocks * pageBytes)}
	cache := openCache(t, singlePartNamespace(pageBytes), mib, cfg, disk)
	cache.disk = disk
	return cache
}

// ask asks for an hour, and checks the answer.
func (cache *testCache) ask(hashes []paging.BlockHash, want tier.Refusal) tier.GrantResult {
	cache.t.Helper()
	got, err := cache.Grant(cache.nsID, hashes, time.Hour, 0)
	if err != nil || got.Refusal != want || (got.Lifetime == 0) != (want != tier.NotRefused) {
		cache.t.Fatalf("Grant of %d blocks = %+v, %v; want refusal %q", len(hashes), got, err, want)
	}
	return got
}

func (cache *testCache) putGranted(hashes []paging.BlockHash) {
	cache.t.Helper()
	cache.ask(hashes, tier.NotRefused)
	cache.putPrefix(hashes)
}

// expectGrants lets time pass, and checks how many blocks of the first tenant are granted and broken.
func (cache *testCache) expectGrants(after time.Duration, held, broken int64) tier.GrantUsage {
	cache.t.Helper()
	time.Sleep(after)
	cache.Tick()
	cache.CheckInvariants()
	got, tokens := cache.Tenants()[0].Grants, int64(cache.ns.Layout.BlockTokens)
	if got.Tokens != held*tokens || got.BrokenTokens != broken*tokens {
		cache.t.Fatalf("%d blocks are granted and %d broken, want %d and %d",
			got.Tokens/tokens, got.BrokenTokens/tokens, held, broken)
	}
	return got
}

// overload writes and reads blocks of the highest priority, with an engine that does not wait for the disk.
func (cache *testCache) overload(firstPrompt, blocks int) {
	opt := tier.CommitOptions{Retention: &paging.Retention{Priority: tier.MaxPriority}}
	for i := range blocks / 4 {
		hashes := promptHashes(firstPrompt+i, 4)
		cache.putWithTimeout(time.Millisecond, hashes, 0, allParts, opt)
		cache.fetchPrefixLen(hashes)
		time.Sleep(time.Millisecond)
	}
}

func (cache *testCache) delayWrites(d time.Duration) {
	cache.disk.SetStore(func(context.Context, []storage.Page) error {
		time.Sleep(d)
		return nil
	})
}

func TestGrantsHoldUnderOverload(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		diskBlocks int64
		writeTime  time.Duration
		cfg        tier.Config
	}{
		"RAM":        {},
		"LRU":        {cfg: tier.Config{RAMPolicy: "lru"}},
		"disk":       {diskBlocks: 100},
		"slow disk":  {diskBlocks: 100, writeTime: 200 * time.Millisecond},
		"full index": {diskBlocks: 100, cfg: tier.Config{MaxIndexBytes: 70 * tier.IndexBytesPerBlock(1)}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openForGrants(t, c.diskBlocks, c.cfg)
				if c.writeTime > 0 {
					cache.delayWrites(c.writeTime)
				}

				// One prompt is granted after its write, and one before.
				stored, fresh := promptHashes(1, 10), promptHashes(2, 20)
				cache.putPrefix(stored)
				cache.ask(stored, tier.NotRefused)
				cache.ask(fresh, tier.NotRefused)
				cache.overload(100, 200)
				cache.putPrefix(fresh)
				cache.overload(1000, 1000)
				cache.expectGrants(59*time.Minute, 30, 0)
				if got := cache.lookupPrefixLen(stored) + cache.fetchPrefixLen(fresh); got != 30 {
					t.Fatalf("%d of 30 granted blocks hit", got)
				}

				// The fetch has renewed its prompt. The other is ordinary again.
				cache.expectGrants(2*time.Minute, 20, 0)
				if c.writeTime > 0 {
					cache.delayWrites(0)
				}
				cache.overload(2000, 300)
				if old, used := cache.lookupPrefixLen(stored), cache.lookupPrefixLen(fresh); old > 0 || used < 20 {
					t.Errorf("%d expired and %d renewed blocks are stored, want 0 and 20", old, used)
				}
				cache.expectGrants(time.Hour, 0, 0)
			})
		})
	}
}

// Grants can exceed RAM many times, and must not keep the blocks in use out of it.
func TestGrantedBlocksLeaveRAM(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := openForGrants(t, 400, tier.Config{RAMPolicy: "lru"})
		for i := range 10 {
			cache.putGranted(promptHashes(i, 10))
			synctest.Wait()
		}
		for i := range 40 {
			cache.putDurable(promptHashes(100+i, 1))
		}
		if inRAM, _ := cache.inRAMAndOnDisk(promptHashes(100, 1)[0]); !inRAM {
			t.Error("granted blocks that are on disk displaced a newer block from RAM")
		}
	})
}

func TestGrantsCountSharedPrefixesOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := openForGrants(t, 80, tier.Config{})
		withTail := func(id, n int) []paging.BlockHash {
			return slices.Concat(promptHashes(1, 20), promptHashesFrom(id, 20, n))
		}
		cache.putGranted(withTail(2, 10))
		cache.ask(withTail(3, 11), tier.RefusedSpace)
		if got := cache.ask(withTail(3, 10), tier.NotRefused); got.StoredBlocks != 20 {
			t.Errorf("%d blocks are reported as stored, want 20", got.StoredBlocks)
		}
		cache.putGranted(withTail(3, 10)) // a full share can still be renewed

		got, tokens := cache.expectGrants(30*time.Minute, 40, 0), int64(cache.ns.Layout.BlockTokens)
		if got.GrantedTokens != 40*tokens || got.RefusedTokens[tier.RefusedSpace] != 11*tokens ||
			got.TokenSeconds != 40*tokens*1800 || got.Bytes != got.LimitBytes {
			t.Errorf("usage = %+v, want 40 blocks for half an hour, and 11 refused", got)
		}
	})
}

func TestGrantsOutlastAStepOfTheClock(t *testing.T) {
	t.Parallel()
	for _, step := range []time.Duration{2 * time.Hour, 5 * time.Minute, -5 * time.Minute, -2 * time.Hour} {
		t.Run(step.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openForGrants(t, 0, tier.Config{})
				cache.putGranted(promptHashes(1, 10))
				cache.putGranted(promptHashes(2, 5))
				cache.expectGrants(20*time.Minute, 15, 0)

				// One prompt is used before the node has noticed the step.
				cache.StepClock(step)
				cache.fetchPrefixLen(promptHashes(2, 5))
				cache.expectGrants(time.Second, 15, 0)

				got := cache.expectGrants(40*time.Minute-time.Second, 15, 0).TokenSeconds
				if want := 15 * int64(cache.ns.Layout.BlockTokens) * 3600; got != want {
					t.Errorf("got %d token-seconds after an hour, want %d", got, want)
				}
				cache.expectGrants(time.Second, 5, 0)
				cache.expectGrants(19*time.Minute, 5, 0)
				cache.expectGrants(time.Minute, 0, 0)
			})
		})
	}
}

func TestGrantsReserveTheWriteBudget(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		budget := writebudget.New(40 * pageBytes)
		disks := []tier.Disk{{BudgetBytes: 400 * pageBytes, WriteBudget: budget}}
		cache := openForGrants(t, 400, tier.Config{Disks: disks})
		cache.ask(promptHashes(1, 30), tier.NotRefused)
		cache.ask(promptHashes(2, 11), tier.RefusedWriteBudget)

		// Other urgent writes spend the rest, and stay queued.
		cache.overload(100, 100)
		cache.putPrefix(promptHashes(1, 30))
		cache.expectGrants(30*time.Minute, 30, 0)
		if spent, limit := budget.Usage(time.Now()); spent != limit {
			t.Errorf("%d of %d bytes are spent, want all", spent, limit)
		}
	})
}

func TestGrantsAreRefusedWhileTheDiskLags(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := openForGrants(t, 400, tier.Config{})
		cache.delayWrites(time.Second)
		cache.putGranted(promptHashes(1, 50))
		cache.ask(promptHashes(2, 1), tier.RefusedDisks)
		time.Sleep(time.Minute)
		cache.ask(promptHashes(2, 1), tier.NotRefused)
	})
}

func TestGrantedPromptIsLoadedEvenIfComputingIsFaster(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache, _ := openWithSlowDisk(t, 1)
		cache.ask(promptHashes(0, 15), tier.NotRefused)
		got, _ := cache.timedFetch(time.Minute, tier.FetchRequest{Hashes: promptHashes(0, 64), PrefillRate: 1e6})
		if got.UsableBlocks < 15 || got.UsableBlocks > 32 {
			t.Errorf("%d blocks hit, want the 15 that are granted, and few others", got.UsableBlocks)
		}
	})
}

func TestHowGrantsEndEarly(t *testing.T) {
	t.Parallel()
	hashes := promptHashes(1, 10)
	failWrites := func(err error) func(*testCache) {
		return func(c *testCache) {
			c.disk.SetStore(func(context.Context, []storage.Page) error { return err })
			c.putPrefix(hashes)
		}
	}
	for name, c := range map[string]struct {
		after        func(*testCache)
		held, broken int64
	}{
		"never written": {func(c *testCache) { c.putPrefix(hashes[:4]) }, 4, 6},
		"withdrawn": {func(c *testCache) {
			c.putPrefix(hashes[:4])
			c.WithdrawGrant(c.nsID, hashes)
		}, 4, 0},
		"withdrawn by one of two": {func(c *testCache) {
			c.ask(hashes[:7], tier.NotRefused)
			c.WithdrawGrant(c.nsID, hashes)
			c.putPrefix(hashes)
		}, 7, 0},
		"dropped": {func(c *testCache) {
			c.putPrefix(hashes)
			c.Drop(c.nsID, hashes[8:])
		}, 8, 0},
		"session ended": {func(c *testCache) {
			c.putPrefix(hashes)
			c.LowerChain(c.nsID, hashes, 0)
			c.overload(100, 200)
		}, 10, 0},
		"disk lost": {func(c *testCache) {
			c.putOnDiskOnly(hashes)
			c.DetachDisk(0)
			c.expectGrants(time.Second, 0, 10)
			c.ask(hashes, tier.RefusedDisks)
		}, 0, 10},
		"disk fails": {failWrites(paging.ErrIO), 0, 10},
		"disk full":  {failWrites(paging.ErrNoSpace), 0, 10},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openForGrants(t, 100, tier.Config{})
				cache.ask(hashes, tier.NotRefused)
				c.after(cache)
				time.Sleep(time.Minute)
				cache.disk.SetStore(func(context.Context, []storage.Page) error { return nil })
				cache.expectGrants(15*time.Minute, c.held, c.broken)
				if pinned := cache.Metrics().LeasedBytes; pinned != 0 {
					t.Errorf("%d bytes of RAM are still pinned", pinned)
				}
			})
		})
	}
}

func TestGrantsAfterACrash(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		disk, ns := tiertest.NewMap(100*pageBytes), singlePartNamespace(pageBytes)
		cache := openCache(t, ns, mib, tier.Config{}, disk)
		cache.putGranted(promptHashes(1, 5))
		cache.putOnDiskOnly(promptHashes(2, 10))
		cache.Grant(cache.nsID, promptHashes(2, 10), 2*time.Minute, 0)
		for range 79 {
			time.Sleep(time.Minute)
			cache.Touch(tier.FetchRequest{Namespace: cache.nsID, Hashes: promptHashes(2, 10)})
		}
		cache.expectGrants(0, 10, 0)

		cfg := tier.Config{GrantEnds: cache.GrantEnds()}
		openCache(t, ns, mib, cfg).expectGrants(time.Second, 0, 10) // without its disk

		restarted := openCache(t, ns, mib, cfg, disk.Reopen())
		restarted.overload(100, 300)
		restarted.expectGrants(110*time.Second, 10, 0)
		if got := restarted.lookupPrefixLen(promptHashes(2, 10)); got != 10 {
			t.Errorf("%d of 10 granted blocks are stored", got)
		}
		restarted.expectGrants(30*time.Second, 0, 0)
	})
}

// Small granted pages are spread over the whole last tier, so that no eviction makes room for a large page.
func TestGrantsOfLargePagesAmongSmallOnes(t *testing.T) {
	t.Parallel()
	const budget, smallBytes, largeBytes, stride = 4 * mib, 16 << 10, 256 << 10, 8
	scatter := func(cache *testCache) (granted []paging.BlockHash) {
		for i := range budget / smallBytes / stride {
			hashes := promptHashes(100+i, stride)
			cache.ask(hashes[:1], tier.NotRefused)
			cache.putDurable(hashes)
			granted = append(granted, hashes[0])
		}
		return granted
	}

	t.Run("RAM refuses", func(t *testing.T) {
		small := openCache(t, singlePartNamespace(smallBytes), budget, tier.Config{})
		large, granted := small.withNamespace(singlePartNamespace(largeBytes)), scatter(small)
		large.ask(promptHashes(1, 3), tier.RefusedSpace)
		if _, err := small.Drop(small.nsID, granted); err != nil {
			t.Fatal(err)
		}
		large.putGranted(promptHashes(1, 3))
	})

	t.Run("a disk moves them", func(t *testing.T) {
		d, err := nvme.Open(t.Context(), nvme.Config{Dir: t.TempDir(), BudgetBytes: budget})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { d.Close() })
		small := openCache(t, singlePartNamespace(smallBytes), budget, tier.Config{}, d)
		large, granted := small.withNamespace(singlePartNamespace(largeBytes)), scatter(small)
		small.demoteFromRAM(granted)

		prompt := promptHashes(1, 3)
		large.ask(prompt, tier.NotRefused)
		large.putDurable(prompt)
		if got := large.countOnDisk(prompt); got != len(prompt) {
			t.Fatalf("%d of %d large blocks are on disk", got, len(prompt))
		}
		testutil.Eventually(t, "the moves", func() bool { return small.countOnDisk(granted) == len(granted) })
		small.demoteFromRAM(granted)
		for i := range granted {
			if small.fetchPrefixLen(granted[i:i+1]) != 1 {
				t.Errorf("small block %d misses", i)
			}
		}
		small.expectGrants(0, int64(len(granted)+len(prompt)), 0)
	})
}

func TestOneSaltHoldsOnlyItsShare(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		diskBlocks int64
		cfg        tier.Config
		want       int // blocks per salt
	}{
		"default":     {diskBlocks: 160, want: 20},
		"half":        {diskBlocks: 160, cfg: tier.Config{SaltShare: 0.5}, want: 40},
		"small index": {diskBlocks: 160, cfg: tier.Config{MaxIndexBytes: 80 * tier.IndexBytesPerBlock(1)}, want: 10},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cache := openForGrants(t, c.diskBlocks, c.cfg)
				prompts := 0
				fill := func(salt tier.SaltHash) (blocks int, _ tier.Refusal) {
					for ; ; blocks += 5 {
						prompts++
						hashes := promptHashes(prompts, 5)
						cache.putPrefix(hashes) // so that the grant bills no write
						if got, _ := cache.Grant(cache.nsID, hashes, time.Hour, salt); got.Lifetime == 0 {
							return blocks, got.Refusal
						}
						time.Sleep(time.Second)
					}
				}

				// The share returns once the grants have ended.
				for range 2 {
					first := promptHashes(prompts+1, 5)
					if got, refusal := fill(1); got != c.want || refusal != tier.RefusedSaltShare {
						t.Fatalf("a salt got %d blocks and then %q, want %d and its share", got, refusal, c.want)
					}
					if got, _ := cache.Grant(cache.nsID, first, time.Hour, 1); got.Lifetime == 0 {
						t.Errorf("a salt at its share cannot repeat a prompt: %+v", got)
					}
					if got, _ := fill(2); got != c.want {
						t.Errorf("another salt got %d blocks, want %d", got, c.want)
					}
					if _, refusal := fill(0); refusal != tier.RefusedSpace {
						t.Errorf("requests without a salt are refused for %q", refusal)
					}
					cache.expectGrants(2*time.Hour, 0, 0)
				}
			})
		})
	}
}

func TestRenewalIsNoReuse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := openForGrants(t, 100, tier.Config{})
		hashes := promptHashes(1, 10)
		cache.ask(hashes[:6], tier.NotRefused)
		cache.putPrefix(hashes)

		time.Sleep(50 * time.Minute)
		if err := cache.RenewGrant(cache.nsID, hashes); err != nil {
			t.Fatal(err)
		}
		cache.expectGrants(50*time.Minute, 6, 0)
		cache.expectGrants(11*time.Minute, 0, 0)

		blocks, err := cache.Blocks(tier.BlockQuery{Limit: 10})
		hasHits := slices.ContainsFunc(blocks, func(b tier.BlockInfo) bool { return b.Hits > 0 })
		if err != nil || len(blocks) != 10 || hasHits {
			t.Errorf("got %+v, %v; want 10 blocks without hits", blocks, err)
		}
	})
}
