package tier_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// Concurrent callers with a working set far larger than the cache never see a wrong byte, and the
// accounting stays consistent.
func TestConcurrentUse(t *testing.T) {
	seed := testutil.Seed(t)
	for name, ns := range layouts() {
		t.Run(name, func(t *testing.T) {
			d, err := nvme.Open(t.Context(),
				nvme.Config{Dir: t.TempDir(), BudgetBytes: 2 << 20, SegmentBytes: 256 << 10})
			if err != nil {
				t.Fatal(err)
			}

			t.Cleanup(func() { d.Close() })
			k := open(t, ns, 2<<20, tier.Config{FlushDelay: 10 * time.Millisecond}, d)
			var wg sync.WaitGroup
			for g := range 8 {
				wg.Go(func() {
					u := stressWorker{kit: k, rng: rand.New(rand.NewPCG(seed, uint64(g)))}
					for range testutil.Rounds(15, 60) {
						u.step()
					}
				})
			}

			// Run maintenance and admin calls concurrently until the workers are done.
			stop := make(chan struct{})
			var checking sync.WaitGroup
			checking.Go(func() {
				for {
					select {
					case <-stop:
						return
					default:
						k.Tick()
						k.Metrics()
						k.Blocks(tier.BlockQuery{Limit: 10})
					}
				}
			})

			wg.Wait()
			close(stop)
			checking.Wait()
		})
	}
}

// stressWorker is one of the callers of TestConcurrentUse.
type stressWorker struct {
	*kit
	rng *rand.Rand
}

// step performs one random operation with a short random timeout.
func (u *stressWorker) step() {
	first := 0
	if u.rng.IntN(4) == 0 {
		first = u.rng.IntN(30)
	}

	hashes := chain(u.rng.IntN(8), first, 1+u.rng.IntN(30))
	ctx, cancel := context.WithTimeout(u.t.Context(), time.Duration(u.rng.IntN(50))*time.Millisecond)
	defer cancel()

	switch u.rng.IntN(10) {
	case 0, 1, 2:
		u.write(ctx, hashes, first)
	case 3:
		if _, err := u.Drop(u.id, hashes[:1]); err != nil {
			u.t.Error(err)
		}
	case 4:
		p, err := u.Prefetch(
			tier.PrefetchRequest{Namespace: u.id, Hashes: hashes, First: first, Deadline: time.Now().Add(time.Second)},
		)
		if err != nil {
			u.t.Error(err)
			return
		}
		p.Next(ctx)
		p.Cancel()
	case 5:
		if _, err := u.Demote(u.id, hashes, paging.TierRAM); err != nil {
			u.t.Error(err)
		}
	default:
		pinned, err := u.Fetch(ctx,
			tier.FetchRequest{Namespace: u.id, Hashes: hashes, First: first, Mode: tier.Mode(u.rng.IntN(2))})
		if err != nil {
			u.t.Error(err)
			return
		}

		// Verify twice, which gives other workers more time to overwrite a pinned slot.
u.verify(pinned, hashes)
u.verify(pinned, hashes)
		if !pinned.Release() {
			u.t.Error("a slot was reused while it was held")
		}
	}
}

// write reserves the blocks and commits a random subset of them.
func (u *stressWorker) write(ctx context.Context, hashes []paging.BlockHash, first int) {
	reservation, out, _, err := u.Reserve(ctx,
		tier.ReserveRequest{Namespace: u.id, Hashes: hashes, First: first, Deadline: time.Now().Add(time.Minute)})
	if err != nil {
		u.t.Error(err)
		return
	}

	if reservation == nil {
		return
	}
	defer reservation.Abort()

	var rows []tier.CommitRow
	for i, o := range out {
		if o == paging.OutcomeGranted && u.rng.IntN(8) > 0 {
			rows = append(rows, u.commitRow(reservation, i, hashes[i], u.ns.Layout.AllParts()))
		}
	}

	if _, err := reservation.Commit(ctx, rows, tier.CommitOptions{Durable: u.rng.IntN(3) == 0}); err != nil {
		u.t.Error(err)
	}
}

// hungDisk is a disk whose reads end with pending I/O that never completes.
type hungDisk struct {
	*tiertest.Faulty
	ioDone chan struct{}
}

func (d *hungDisk) Load(ctx context.Context, _ tier.Page, _ tier.Ref, _ []byte) error {
	<-ctx.Done()
	return paging.WithPendingIO(errors.Join(ctx.Err(), paging.ErrExpired), d.ioDone)
}

func (d *hungDisk) LoadAll(ctx context.Context, pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
for i, p := range pages {
errs[i] = d.Load(ctx, p, refs[i], dst[i])
}
}

// Close returns even if the disk hangs, and slots with pending reads are never reused.
func TestCloseWhileTheDiskHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &hungDisk{
			Faulty: &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 4<<20)},
			ioDone: make(chan struct{}),
		}

		arena := openRAM(t, 1<<20, ram.Config{})
		k := &kit{t: t, ns: plain(pageBytes), ram: arena, expectLeakedSlots: true}
		k.start(tier.Config{Arena: arena}, disk)
		k.toDisk(chain(1, 0, 20))
		var wg sync.WaitGroup
		wg.Go(func() {
			pinned := k.fetch(timeoutContext(t, time.Hour), tier.FetchRequest{Hashes: chain(1, 0, 20)})
			if pinned.Usable != 0 || pinned.Misses[0].Reason != paging.ReasonStopping {
				t.Errorf("got %d usable blocks and misses %+v, want 0 and ReasonStopping", pinned.Usable, pinned.Misses)
			}
			pinned.Release()
		})

		synctest.Wait()
		start := time.Now()
		k.Close(timeoutContext(t, 3*time.Second)) // returns an error, because the fetch above is not released
		if d := time.Since(start); d != 3*time.Second {
			t.Errorf("Close returned after %v, want 3s", d)
		}

		wg.Wait()
		if got := arena.Usage().Pages; got != maxLoadingPages {
			t.Errorf("%d slots are still allocated, want the %d with hung loads", got, maxLoadingPages)
		}
	})
}


