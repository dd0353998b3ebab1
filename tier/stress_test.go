package tier_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// Concurrent callers with a working set far larger than the cache never see a wrong byte, and the
// accounting stays consistent. The maximum age and the RAM-only setting hold meanwhile.
func TestConcurrentUse(t *testing.T) {
	seed := testutil.Seed(t)
	for name, ns := range testNamespaces() {
		t.Run(name, func(t *testing.T) { runConcurrently(t, ns, seed, tier.Quota{}) })

		// Blocks take seconds to expire, so these run in fake time.
		for limitsName, limits := range map[string]tier.Quota{
			"max-age":  {MaxAge: 3 * time.Second},
			"ram-only": {MaxAge: 3 * time.Second, RAMOnly: true},
		} {
			t.Run(name+"-"+limitsName, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { runConcurrently(t, ns, seed, limits) })
			})
		}
	}
}

// runConcurrently implements TestConcurrentUse.
func runConcurrently(t *testing.T, ns *paging.Namespace, seed uint64, limits tier.Quota) {
	disk, err := nvme.Open(t.Context(), nvme.Config{Dir: t.TempDir(), BudgetBytes: 2 << 20, SegmentBytes: 256 << 10})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { disk.Close() })
	cfg := tier.Config{FlushDelay: 10 * time.Millisecond, Uploads: tier.UploadWritten}
	countedDisk := &tiertest.Faulty{Durable: disk}
	cache := openCache(t, ns, 2*mib, cfg, countedDisk)
	cache.setLimits(limits)

	// In fake time, all goroutines wake at the same instants, so that their calls still overlap.
	pause := func() {
		if limits.MaxAge > 0 {
			const period = time.Second / 2
			time.Sleep(time.Until(time.Now().Truncate(period).Add(period)))
		}
	}

	workers := make([]*stressWorker, 8)
	for g := range workers {
		rng := rand.New(rand.NewPCG(seed, uint64(g)))
		workers[g] = &stressWorker{testCache: cache, rng: rng, maxAge: limits.MaxAge}
	}

	var wg sync.WaitGroup
	for _, worker := range workers {
		wg.Go(func() {
			for range testutil.Rounds(16, 66) {
				pause()
				worker.step()
				worker.checkOwnPrompt()
			}
		})
	}

	// Run maintenance and admin calls concurrently until the workers are done.
	stop := make(chan struct{})
	var maintenance sync.WaitGroup
	maintenance.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
				pause()
				cache.Tick()
				cache.Metrics()
				cache.Blocks(tier.BlockQuery{Limit: 10})
			}
		}
	})

	wg.Wait()
	close(stop)
	maintenance.Wait()
	if stores := countedDisk.Stores.Load(); limits.RAMOnly && stores > 0 {
		t.Errorf("the disk got %d writes of a RAM-only tenant", stores)
	}
}

// stressWorker is one of the callers of TestConcurrentUse.
type stressWorker struct {
	*testCache
	rng    *rand.Rand
	maxAge time.Duration

	// A prompt that no other worker uses, or nil, and a time by which its write had ended.
	own        []paging.BlockHash
	usedBefore time.Time
}

// checkOwnPrompt checks that the worker's prompt is not served after the maximum age, and then writes a new one.
func (worker *stressWorker) checkOwnPrompt() {
	if worker.maxAge == 0 {
		return
	}
	if worker.own != nil {
		idle := time.Since(worker.usedBefore)
		if idle < worker.maxAge {
			return
		}
		if worker.fetchPrefixLen(worker.own) > 0 {
			worker.t.Errorf("a prompt was served after %v without a use", idle)
		}
	}

	worker.own = promptHashes(100+worker.rng.IntN(1<<30), 2)
	worker.putPrefix(worker.own)
	worker.usedBefore = time.Now()
}

// step performs one random operation with a short random timeout.
func (worker *stressWorker) step() {
	first := 0
	if worker.rng.IntN(4) == 0 {
		first = worker.rng.IntN(30)
	}

	hashes := promptHashesFrom(worker.rng.IntN(8), first, 1+worker.rng.IntN(30))
	ctx, cancel := context.WithTimeout(worker.t.Context(), time.Duration(worker.rng.IntN(50))*time.Millisecond)
	defer cancel()

	switch worker.rng.IntN(10) {
	case 0, 1, 2:
		worker.write(ctx, hashes, first)
	case 3:
		if _, err := worker.Drop(worker.nsID, hashes[:1]); err != nil {
			worker.t.Error(err)
		}
	case 4:
		p, err := worker.Prefetch(
			tier.PrefetchRequest{
				Namespace:  worker.nsID,
				Hashes:     hashes,
				FirstBlock: first,
				Deadline:   time.Now().Add(time.Second),
			},
		)
		if err != nil {
			worker.t.Error(err)
			return
		}
		p.Next(ctx)
		p.Cancel()
	case 5:
		if _, err := worker.Demote(worker.nsID, hashes, paging.TierRAM); err != nil {
			worker.t.Error(err)
		}
	default:
		pinned, err := worker.Fetch(ctx,
			tier.FetchRequest{
				Namespace:  worker.nsID,
				Hashes:     hashes,
				FirstBlock: first,
				Mode:       tier.Mode(worker.rng.IntN(2)),
			})
		if err != nil {
			worker.t.Error(err)
			return
		}

		// Verify twice, which gives other workers more time to overwrite a pinned slot.
		worker.verifyPages(pinned, hashes)
		worker.verifyPages(pinned, hashes)
		if !pinned.Release() {
			worker.t.Error("a slot was reused while it was held")
		}
	}
}

// write reserves the blocks and commits a random subset of them.
func (worker *stressWorker) write(ctx context.Context, hashes []paging.BlockHash, first int) {
	reservation, out, _, err := worker.Reserve(ctx,
		tier.ReserveRequest{
			Namespace:  worker.nsID,
			Hashes:     hashes,
			FirstBlock: first,
			Deadline:   time.Now().Add(time.Minute),
		})
	if err != nil {
		worker.t.Error(err)
		return
	}

	if reservation == nil {
		return
	}
	defer reservation.Abort()

	var rows []tier.CommitRow
	for i, o := range out {
		if o == paging.OutcomeReserved && worker.rng.IntN(8) > 0 {
			rows = append(rows, worker.commitRow(reservation, i, hashes[i], worker.ns.Layout.AllParts()))
		}
	}

	if _, err := reservation.Commit(ctx, rows, tier.CommitOptions{Durable: worker.rng.IntN(3) == 0}); err != nil {
		worker.t.Error(err)
	}
}

// hungDisk is a disk whose reads end with pending I/O that never completes.
type hungDisk struct {
	*tiertest.Faulty
	ioDone chan struct{}
}

func (d *hungDisk) Load(ctx context.Context, _ storage.Page, _ storage.Ref, _ []byte) error {
	<-ctx.Done()
	return paging.WithPendingIO(errors.Join(ctx.Err(), paging.ErrExpired), d.ioDone)
}

func (d *hungDisk) LoadAll(ctx context.Context, pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	for i, p := range pages {
		errs[i] = d.Load(ctx, p, refs[i], dst[i])
	}
}

// Close returns even if the disk hangs, and slots with pending reads are never reused.
func TestCloseWhileTheDiskHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &hungDisk{
			Faulty: newFakeDisk(4 * mib),
			ioDone: make(chan struct{}),
		}

		arena := openRAM(t, mib, ram.Config{})
		cache := &testCache{t: t, ns: singlePartNamespace(pageBytes), ram: arena, expectLeakedSlots: true}
		cache.start(tier.Config{Arena: arena}, disk)
		cache.putOnDiskOnly(promptHashes(1, 20))
		var wg sync.WaitGroup
		wg.Go(func() {
			pinned := cache.fetch(timeoutContext(t, time.Hour), tier.FetchRequest{Hashes: promptHashes(1, 20)})
			if pinned.UsableBlocks != 0 || pinned.Misses[0].Reason != paging.ReasonStopping {
				t.Errorf("got %d usable blocks and misses %+v, want 0 and ReasonStopping",
					pinned.UsableBlocks, pinned.Misses)
			}
			pinned.Release()
		})

		synctest.Wait()
		start := time.Now()
		cache.Close(timeoutContext(t, 3*time.Second)) // returns an error, because the fetch above is not released
		if d := time.Since(start); d != 3*time.Second {
			t.Errorf("Close returned after %v, want 3s", d)
		}

		wg.Wait()
		if got := arena.Usage().Pages; got != maxLoadingPages {
			t.Errorf("%d slots are still allocated, want the %d with hung loads", got, maxLoadingPages)
		}
	})
}
