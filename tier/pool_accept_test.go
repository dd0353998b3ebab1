package tier_test

import (
	"errors"
	"maps"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// In these tests, RAM holds 8 prompts, except for the last block of prompt 0.
const (
	residentPrompts      = 8
	residentPromptBlocks = 32
)

func residentPrompt(id int) []paging.BlockHash { return promptHashes(id, residentPromptBlocks) }

// fillRAM writes the resident prompts. Afterwards, prompt 0 has been idle for 8 s, and prompt 7 for 1 s.
func (cache *testCache) fillRAM() {
	for id := range residentPrompts {
		cache.putPrefix(residentPrompt(id))
		time.Sleep(time.Second)
	}
}

func (cache *testCache) noError(err error) {
	cache.t.Helper()
	if err != nil {
		cache.t.Fatal(err)
	}
}

func (cache *testCache) setOwnQuota(q tier.Quota) {
	cache.t.Helper()
	cache.noError(cache.SetQuotas(map[string]tier.Quota{cache.ns.Tenant: q}))
}

// drainOfferOf returns a draining peer's offer of blocks that the cache lacks.
func (cache *testCache) drainOfferOf(blocks int, idle time.Duration, priority uint8) *tier.Offer {
	o := cache.offerOf(promptHashes(100, blocks), idle)
	o.Kind = tier.OfferDrain
	for i := range o.Blocks {
		o.Blocks[i].Idle = idle
		o.Blocks[i].Settings.Retention.Priority = priority
	}
	return o
}

// giveUp makes a prompt a duplicate that a peer has promised to keep.
func (cache *testCache) giveUp(hashes []paging.BlockHash) {
	blocks := cache.coldBlocksOf(hashes)
	cache.Cluster().BeginOffer(blocks)
	cache.Cluster().EndOffer(blocks, true /* kept */)
}

func TestAdmitDrainComparesWorth(t *testing.T) {
	const margin = 100 * time.Millisecond
	retainAll := func(c *testCache) {
		for id := range residentPrompts {
			c.retain(residentPrompt(id), paging.Retention{Priority: 50}, tier.RetainReplace)
		}
	}

	for name, test := range map[string]struct {
		prepare  func(*testCache)
		idle     time.Duration // of the 40 offered blocks
		priority uint8

		admitted   int
		victimIdle time.Duration
		evicted    map[int]int // blocks, by prompt
	}{
		"hotter than all": {admitted: 40, victimIdle: 7 * time.Second, evicted: map[int]int{0: 31, 1: 9}},
		"hotter than some": {
			idle:     7500 * time.Millisecond,
			admitted: 31, victimIdle: 7 * time.Second, evicted: map[int]int{0: 31},
		},
		"hotter only within the margin": {idle: 8*time.Second - margin, victimIdle: 8 * time.Second},
		"colder":                        {idle: time.Hour, victimIdle: 8 * time.Second},
		"colder, with a higher priority": {
			idle: time.Hour, priority: 1,
			admitted: 40, victimIdle: 7 * time.Second, evicted: map[int]int{0: 31, 1: 9},
		},
		"hotter, with a lower priority": {prepare: retainAll, priority: 49, victimIdle: 8 * time.Second},
		"hotter, with the same priority": {
			prepare: retainAll, priority: 50,
			admitted: 40, victimIdle: 7 * time.Second, evicted: map[int]int{0: 31, 1: 9},
		},
		"a recent hit protects": {
			prepare:  func(c *testCache) { c.fetchPrefixLen(residentPrompt(0)) },
			admitted: 40, victimIdle: 6 * time.Second, evicted: map[int]int{1: 32, 2: 8},
		},
		"the policy prefers a recent victim": {
			prepare: func(c *testCache) {
				for id := range residentPrompts {
					c.fetchPrefixLen(residentPrompt(id))
				}
				time.Sleep(time.Minute)

				// A partial block saves the least per byte. Make room for it, so that it evicts nothing.
				_, err := c.Drop(c.nsID, residentPrompt(7)[31:])
				c.noError(err)
				partial := promptHashes(9, 1)
				copy(partial[0][24:], "\x00partial")
				c.putPrefix(partial)
			},
			idle:     time.Second,
			admitted: 40, victimIdle: time.Minute, evicted: map[int]int{0: 31, 1: 9},
		},
		"low-value blocks yield to colder ones": {
			prepare: func(c *testCache) { c.lowerChain(residentPrompt(7)) }, idle: time.Hour,
			admitted: 32, victimIdle: 8 * time.Second, evicted: map[int]int{7: 32},
		},
		"duplicates yield to colder ones": {
			prepare: func(c *testCache) { c.giveUp(residentPrompt(4)) }, idle: time.Hour,
			admitted: 32, victimIdle: 8 * time.Second, evicted: map[int]int{4: 32},
		},
		"last copies in the reserve do not": {
			prepare: func(c *testCache) { c.Cluster().TakeVictims(4096, anyTenant) }, idle: time.Hour,
			victimIdle: 8 * time.Second,
		},
		"free room": {
			prepare: func(c *testCache) {
				_, err := c.Drop(c.nsID, append(residentPrompt(6), residentPrompt(7)...))
				c.noError(err)
			},
			idle: time.Hour, admitted: 40,
		},
		"everything is leased": {
			prepare: func(c *testCache) {
				for id := range residentPrompts {
					pinned := c.fetch(c.t.Context(), tier.FetchRequest{Hashes: residentPrompt(id)})
					c.t.Cleanup(func() { pinned.Release() })
				}
			},
			priority: 100, victimIdle: margin,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{})
			cache.fillRAM()
			if test.prepare != nil {
				test.prepare(cache)
			}
			var before [residentPrompts]int
			for id := range before {
				before[id] = cache.lookupPrefixLen(residentPrompt(id))
			}

			admitted, victimIdle, err := cache.Cluster().AdmitDrain(cache.drainOfferOf(40, test.idle, test.priority))
			cache.noError(err)
			if admitted != test.admitted || victimIdle != test.victimIdle {
				t.Errorf("%s: got %d blocks and %v, want %d and %v",
					name, admitted, victimIdle, test.admitted, test.victimIdle)
			}

			evicted := map[int]int{}
			for id := range before {
				if lost := before[id] - cache.lookupPrefixLen(residentPrompt(id)); lost > 0 {
					evicted[id] = lost
				}
			}
			if !maps.Equal(evicted, test.evicted) {
				t.Errorf("%s: evicted %v of %v, want %v", name, evicted, before, test.evicted)
			}
		})
	}
}

func TestAdmitDrainStopsAtTheFirstBlockThatItDeclines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{})
		cache.fillRAM()
		o := cache.drainOfferOf(8, 0, 0)
		o.Blocks[3].Idle = time.Hour
		if admitted, _, err := cache.Cluster().AdmitDrain(o); admitted != 3 || err != nil {
			t.Errorf("got %d blocks, %v; want 3", admitted, err)
		}

		o.Generation++
		if _, _, err := cache.Cluster().AdmitDrain(o); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("an offer from another generation got %v", err)
		}
	})
}

// One tenant has filled the disk a minute ago, and the offer is for another.
func TestAdmitDrainAcrossTenants(t *testing.T) {
	const blockBytes, diskBlocks = 64 * kib, 16
	for name, test := range map[string]struct {
		storedPriority, offeredPriority uint8
		storedQuotaBlocks               int64
		idle                            time.Duration
		admitted                        int
	}{
		"hotter":                         {admitted: 8},
		"colder":                         {idle: time.Hour},
		"a priority against none":        {idle: time.Hour, offeredPriority: 1, admitted: 8},
		"a priority against a lower one": {storedPriority: 1, offeredPriority: 100},
		"hotter, with the same priority": {storedPriority: 50, offeredPriority: 50},
		"only beyond the other's quota":  {storedQuotaBlocks: 13, admitted: 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			disk := tiertest.NewMap(diskBlocks * blockBytes)
			modest, hog := openTwoTenants(t, tier.Disk{BudgetBytes: diskBlocks * blockBytes}, disk)
			stored := promptHashes(0, diskBlocks)
			hog.putDurable(stored)
			hog.retain(stored, paging.Retention{Priority: test.storedPriority}, tier.RetainReplace)
			time.Sleep(time.Minute)
			hog.noError(hog.SetQuotas(map[string]tier.Quota{
				modest.ns.Tenant: {}, hog.ns.Tenant: {DiskBytes: test.storedQuotaBlocks * blockBytes},
			}))

			admitted, _, err := modest.Cluster().AdmitDrain(modest.drainOfferOf(8, test.idle, test.offeredPriority))
			if admitted != test.admitted || err != nil {
				t.Errorf("%s: got %d blocks, %v; want %d", name, admitted, err, test.admitted)
			}
			if !hog.isOnDisk(stored[:diskBlocks-test.admitted]) {
				t.Errorf("%s: the other tenant has lost more than %d blocks", name, test.admitted)
			}
		})
	}
}

// The offered blocks are the coldest, so they get only free room. RAM has 256 slots, and the disk 64.
func TestAdmitDrainCountsRoom(t *testing.T) {
	for name, test := range map[string]struct {
		prepare  func(*testCache)
		admitted int
	}{
		"a 32nd of the disk stays free": {func(*testCache) {}, 62},
		"blocks on the disk":            {func(c *testCache) { c.putDurable(promptHashes(0, 10)) }, 52},
		"blocks that await write-back":  {func(c *testCache) { c.putPrefix(promptHashes(0, 4)) }, 58},
		"a quota":                       {func(c *testCache) { c.setOwnQuota(tier.Quota{DiskBytes: 32 * 4096}) }, 31},
		"a RAM-only tenant":             {func(c *testCache) { c.setOwnQuota(tier.Quota{RAMOnly: true}) }, 256},
	} {
		synctest.Test(t, func(t *testing.T) {
			cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{}, tiertest.NewMap(64*4096))
			test.prepare(cache)
			synctest.Wait()
			admitted, _, err := cache.Cluster().AdmitDrain(cache.drainOfferOf(300, time.Hour, 0))
			if admitted != test.admitted || err != nil {
				t.Errorf("%s: got %d blocks, %v; want %d", name, admitted, err, test.admitted)
			}
		})
	}
}

func TestAdmitDrainCountsMemoryThatTheArenaWouldRecall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ns := singlePartNamespace(64 * kib)
		hog := &testCache{t: t, ns: ns, ram: openSharedRAM(t, ns.Tenant)}
		hog.start(tier.Config{Arena: hog.ram})
		for id := range 256 {
			hog.putPrefix(promptHashes(id, 1))
		}

		newcomer := hog.asTenant("new")
		admitted, _, err := newcomer.Cluster().AdmitDrain(newcomer.drainOfferOf(256, time.Hour, 0))
		if want := int(hog.Metrics().Blocks / 2); admitted != want || err != nil {
			t.Errorf("got %d blocks, %v; want %d, which is half of the other tenant's", admitted, err, want)
		}

		hog.noError(hog.SetQuotas(map[string]tier.Quota{ns.Tenant: {}, "new": {RAMBytes: 2 * mib}}))
		admitted, _, err = newcomer.Cluster().AdmitDrain(newcomer.drainOfferOf(256, time.Hour, 0))
		if admitted > 32 || err != nil {
			t.Errorf("with a quota of 32 blocks: got %d blocks, %v", admitted, err)
		}
	})
}

// The disks' policy takes the older prompt's last block on disk for its end.
func TestAdmitDrainSparesAChainThatContinuesInRAM(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{}, tiertest.NewMap(16*4096))
		older, newer := promptHashes(0, 1), promptHashes(1, 15)
		cache.putAndDemote(older)

		// A low-value block is not written back.
		child := promptHashesFrom(0, 1, 1)
		cache.write.Parent = older[0]
		cache.put(child, 1, allParts, tier.CommitOptions{})
		cache.lowerChain(child)
		cache.write.Parent = paging.BlockHash{}

		time.Sleep(time.Minute)
		cache.putDurable(newer)
		time.Sleep(time.Minute)

		admitted, _, err := cache.Cluster().AdmitDrain(cache.drainOfferOf(1, 0, 0))
		cache.noError(err)
		if isSpared := cache.isOnDisk(older); admitted != 1 || !isSpared {
			t.Errorf("got %d blocks, want 1; the older prompt was spared: %v", admitted, isSpared)
		}
	})
}

// Recovered blocks enter the policy only on demand while another disk is still loading.
func TestAdmitDrainEvictsRecoveredBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const diskBytes = 16 * 4096
		disk := tiertest.NewMap(diskBytes)
		cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{}, disk)
		cache.putDurable(promptHashes(0, 16))
		cache.noError(cache.Close(t.Context()))
		disk.Close()

		cfg := tier.Config{Disks: []tier.Disk{{BudgetBytes: diskBytes}, {BudgetBytes: diskBytes}}}
		cache = openCache(t, cache.ns, mib, cfg, disk.Reopen())
		if admitted, _, err := cache.Cluster().AdmitDrain(cache.drainOfferOf(8, 0, 1)); admitted != 8 || err != nil {
			t.Errorf("got %d blocks, %v; want 8", admitted, err)
		}
	})
}

func TestPromiseDependsOnTheKindOfOffer(t *testing.T) {
	stored, fresh := promptHashes(4, 8), promptHashes(9, 1)
	beginOffer := func(c *testCache) { c.Cluster().BeginOffer(c.coldBlocksOf(stored)) }

	for name, test := range map[string]struct {
		hashes  []paging.BlockHash
		prepare func(*testCache)
		winsTie bool

		withoutPages, spill, drain bool // whether it promises
	}{
		"owned":  {hashes: stored, withoutPages: true, spill: true, drain: true},
		"absent": {hashes: fresh},
		"queued for the disk": {
			hashes: fresh, prepare: func(c *testCache) { c.putPrefix(fresh) },
			withoutPages: true, spill: true, drain: true,
		},
		"evicted from the disk": {
			hashes: promptHashes(0, 8), prepare: func(c *testCache) { c.putDurable(promptHashes(9, 8)) },
			drain: true,
		},
		"low-value":                {hashes: stored, prepare: func(c *testCache) { c.lowerChain(stored) }, drain: true},
		"on offer, losing the tie": {hashes: stored, prepare: beginOffer, spill: true, drain: true},
		"on offer, winning the tie": {
			hashes: stored, prepare: beginOffer, winsTie: true,
			withoutPages: true, spill: true, drain: true,
		},
		"outgoing": {
			hashes: stored, prepare: func(c *testCache) { c.giveUp(stored) }, winsTie: true,
			spill: true, drain: true,
		},
	} {
		for kind, want := range map[tier.OfferKind]bool{
			tier.OfferDuplicate: test.withoutPages, tier.OfferSave: test.withoutPages,
			tier.OfferSpill: test.spill, tier.OfferDrain: test.drain,
		} {
			withFullDisk(t, func(t *testing.T, cache *testCache) {
				if test.prepare != nil {
					test.prepare(cache)
				}
				if got := cache.promises(test.hashes, kind, test.winsTie); got != want {
					t.Errorf("%s, kind %d: got %v, want %v", name, kind, got, want)
				}
			})
		}
	}
}

// The stored copy has been idle for 100 s.
func TestPromisedBlockInheritsFromTheOffer(t *testing.T) {
	for name, test := range map[string]struct {
		change      func(*testCache, *tier.Offer)
		isDeclined  bool
		idleSeconds int64
		priority    int
	}{
		"a much later use":     {change: func(_ *testCache, o *tier.Offer) { o.Blocks[0].Idle = 70 * time.Second }, idleSeconds: 70},
		"a slightly later use": {change: func(_ *testCache, o *tier.Offer) { o.Blocks[0].Idle = 80 * time.Second }, idleSeconds: 100},
		"a save":               {change: func(_ *testCache, o *tier.Offer) { o.Kind = tier.OfferSave }},
		"a save by another TP rank": {
			change: func(_ *testCache, o *tier.Offer) {
				o.Kind = tier.OfferSave
				o.IsOtherRank = true
			},
			idleSeconds: 100,
		},
		"a maximum age": {change: func(c *testCache, _ *tier.Offer) { c.setOwnQuota(tier.Quota{MaxAge: time.Hour}) }, idleSeconds: 100},
		"a priority":    {change: func(_ *testCache, o *tier.Offer) { o.Blocks[0].Settings.Retention.Priority = 7 }, priority: 7},
	} {
		synctest.Test(t, func(t *testing.T) {
			cache := openCache(t, singlePartNamespace(4096), mib, tier.Config{})
			hashes := promptHashes(0, 1)
			cache.putPrefix(hashes)
			time.Sleep(100 * time.Second)

			o := cache.offerOf(hashes, 100*time.Second)
			o.Blocks[0].Idle = 0
			test.change(cache, o)
			kept, err := cache.Cluster().PromiseToKeep(o, false /* winsTie */)
			cache.noError(err)
			if kept[0] == test.isDeclined {
				t.Errorf("%s: kept is %v", name, kept[0])
			}

			idleSeconds := time.Now().Unix() - int64(cache.stateOf(hashes[0]).LastUsed)
			priority := cache.priorities(hashes)[0]
			if idleSeconds != test.idleSeconds || priority != test.priority {
				t.Errorf("%s: idle for %d s with priority %d, want %d s and %d",
					name, idleSeconds, priority, test.idleSeconds, test.priority)
			}
		})
	}
}
