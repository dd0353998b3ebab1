package nvme

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// TestCrash simulates repeated power failures under random load. Every page must be correct or
// absent, acknowledged pages must survive, and no space may leak.
func TestCrash(t *testing.T) {
	t.Parallel()
	seed := testutil.Seed(t)
	c := &crashTest{rng: rand.New(rand.NewPCG(seed, 0)), fs: vfs.NewCrashableMem()}
	for round := range testutil.Rounds(10, 40) {
		for _, problem := range c.runRound(t) {
			t.Errorf("round %d: %s", round, problem)
		}
		if t.Failed() {
			return
		}
	}

	if c.recovered == 0 || c.stored == 0 {
		t.Errorf("%d pages stored, %d recovered: nothing was tested", c.stored, c.recovered)
	}
	t.Logf("seed %d: %d pages stored, %d recovered", seed, c.stored, c.recovered)
}

// crashTest holds the file system and the model of its contents across simulated crashes.
type crashTest struct {
	rng      *rand.Rand
	fs       *vfs.MemFS
	nextPage uint64 // the number of the next page to store

	stored, recovered int64 // page totals over all rounds

	mu           sync.Mutex
	durable      map[storage.Page]bool // pages for which Store has returned a ref
	freeing      map[storage.Page]bool // pages that have been, or are about to be, passed to Free
	refs         map[storage.Page]storage.Ref
	completedOps int      // operations completed in this round
	problems     []string // violations found in this round
}

// report records a violation. It is safe for concurrent use.
func (c *crashTest) report(format string, args ...any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.problems = append(c.problems, fmt.Sprintf(format, args...))
}

// runRound recovers the tier, checks it against the model, and crashes it in the middle of a new
// workload. It returns the violations found.
func (c *crashTest) runRound(t *testing.T) []string {
	c.problems = nil
	tr, err := Open(t.Context(), memConfig(c.fs, nil))
	if err != nil {
		return []string{err.Error()}
	}
	defer tr.Close()

	if err := tr.PutNamespace(tiertest.Namespace(1), 0); err != nil {
		return []string{err.Error()}
	}

	c.recoverAll(t, tr)
	c.loadAll(t, tr)
	if len(c.problems) > 0 {
		return c.problems
	}

	// Run three workers until they have completed crashAt operations.
	crashAt := 1 + c.rng.IntN(60)
	crash := make(chan struct{})
	var wg sync.WaitGroup
	stop := make(chan struct{})
	c.completedOps = 0
	for range 3 {
		rng := rand.New(rand.NewPCG(c.rng.Uint64(), 0))
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}

				c.step(t, tr, rng)
				c.mu.Lock()
				c.completedOps++
				if c.completedOps == crashAt {
					close(crash)
				}
				c.mu.Unlock()
			}
		})
	}

	// Simulate the power failure by cloning the file system without some of its unsynced data. A page
	// must survive if it was durable before the cloning began and was not freed before it ended.
	<-crash
	mustSurvive := c.copyPageSet(c.durable)
	clone := c.fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: c.rng.IntN(101), RNG: c.rng})
	freed := c.copyPageSet(c.freeing)
	close(stop)
	wg.Wait()
	for p := range freed {
		delete(mustSurvive, p)
	}

	c.fs = clone
	c.durable = mustSurvive
	c.freeing = nil
	return c.problems
}

// copyPageSet returns a copy of one of the model's page sets.
func (c *crashTest) copyPageSet(m map[storage.Page]bool) map[storage.Page]bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := make(map[storage.Page]bool, len(m))
	for p := range m {
		s[p] = true
	}
	return s
}

// recoverAll checks the recovered pages against the model and then updates it.
func (c *crashTest) recoverAll(t *testing.T, tr *Tier) {
	refs := map[storage.Page]storage.Ref{}
	var rejected []storage.Page
	err := tr.Recover(t.Context(), func(rec storage.Record) (uint32, bool) {
		if _, twice := refs[rec.Page]; twice {
			c.report("page %x recovered twice", rec.ID.Hash[:8])
		}

		// Reject one page in ten, to exercise deletes during recovery.
		if c.rng.IntN(10) == 0 {
			rejected = append(rejected, rec.Page)
			return 0, false
		}
		refs[rec.Page] = rec.Ref
		return uint32(len(refs)), true
	}, nil)
	if err != nil {
		c.report("recover: %v", err)
		return
	}

	for _, p := range rejected {
		delete(c.durable, p)
	}

	for p := range c.durable {
		if refs[p] == 0 {
			c.report("durable page %x of %d bytes is gone", p.ID.Hash[:8], p.Bytes)
		}
	}

	if n := tr.Metrics().RecordsDropped; n > 0 {
		c.report("%d records dropped", n)
	}

	// The recovered pages are the model's starting state for the next round.
	c.recovered += int64(len(refs))
	c.refs = refs
	c.durable = map[storage.Page]bool{}
	c.freeing = map[storage.Page]bool{}
	for p := range refs {
		c.durable[p] = true
	}
}

// loadAll verifies every page and the usage counters.
func (c *crashTest) loadAll(t *testing.T, tr *Tier) {
	var bytes int64
	for p, r := range c.refs {
		bytes += int64(p.Bytes)
		if dst, err := load(t.Context(), tr, p, r); err != nil {
			c.report("page %x: %v", p.ID.Hash[:8], err)
		} else if tiertest.PageDescriptor(testNS, pageNumber(p), dst) != p {
			c.report("page %x: wrong bytes", p.ID.Hash[:8])
		}
	}

	if u := tr.Usage(); u.Pages != int64(len(c.refs)) || u.PageBytes != bytes || u.AllocatedBytes > u.BudgetBytes {
		c.report("usage %+v, want %d pages of %d bytes", u, len(c.refs), bytes)
	}
}

// step stores some pages, or frees some.
func (c *crashTest) step(t *testing.T, tr *Tier, rng *rand.Rand) {
	if rng.IntN(3) == 0 {
		c.freeRandomPages(tr, rng, 1+rng.IntN(6))
		return
	}

	n := 1 + rng.IntN(5)
	pages := make([]storage.Page, n)
	src := make([][]byte, n)
	owners := make([]uint32, n)
	refs := make([]storage.Ref, n)
	c.mu.Lock()
	first := c.nextPage
	c.nextPage += uint64(n)
	c.mu.Unlock()

	sizes := [...]uint32{100, 4096, 20_000, 65_536}
	for i := range pages {
		pages[i], src[i] = tiertest.Page(testNS, first+uint64(i), sizes[rng.IntN(len(sizes))])
	}

	err := tr.Store(t.Context(), pages, src, owners, refs)
	c.mu.Lock()
	for i, r := range refs {
		if r != 0 {
			c.durable[pages[i]] = true
			c.refs[pages[i]] = r
			c.stored++
		}
	}
	c.mu.Unlock()
	if err != nil {
		c.freeRandomPages(tr, rng, 20)
	}
}

// freeRandomPages frees up to n random pages and removes them from the model.
func (c *crashTest) freeRandomPages(tr *Tier, rng *rand.Rand, n int) {
	c.mu.Lock()
	var refs []storage.Ref
	for p, r := range c.refs {
		if len(refs) == n {
			break
		}
		if rng.IntN(4) > 0 {
			continue
		}
		c.freeing[p] = true
		delete(c.refs, p)
		delete(c.durable, p)
		refs = append(refs, r)
	}
	c.mu.Unlock()
	tr.Free(refs...)
}

// pageNumber returns the number that a tiertest page was generated from. tiertest sets Meta to
// three times that number.
func pageNumber(p storage.Page) uint64 { return p.Meta / 3 }

// Slots without a record are free after a crash.
func TestSpaceAfterCrash(t *testing.T) {
	t.Parallel()
	fs := vfs.NewCrashableMem()
	tr := mustOpen(t, memConfig(fs, nil))

	// Measure the capacity, empty the tier, and store seven pages.
	allRefs := fillTier(t, tr, 0, 65_536)
	tr.Free(allRefs...)
	testutil.Eventually(t, "slots freed", func() bool { return tr.Usage().UsedBytes == 0 })
	for n := range uint64(7) {
		mustStore(t, tr, 1000+n, 65_536)
	}

	// After a crash, all space except for those pages must be usable.
	reopened := mustOpen(t, memConfig(fs.CrashClone(vfs.CrashCloneCfg{}), nil))
	if u := reopened.Usage(); u.Pages != 7 || u.PageBytes != 7*65_536 || u.DeadBytes != 0 {
		t.Errorf("after the crash: %+v, want 7 pages", u)
	}
	if more := fillTier(t, reopened, 2000, 65_536); len(more) != len(allRefs)-7 {
		t.Errorf("room for %d pages, want %d", len(more), len(allRefs)-7)
	}
}

// fillTier stores pages of the given length, numbered from first, until the tier is full. It
// returns their refs.
func fillTier(t *testing.T, tr *Tier, first uint64, bytes uint32) []storage.Ref {
	t.Helper()
	var refs []storage.Ref
	for n := first; ; n++ {
		_, r, err := store(t.Context(), tr, n, bytes)
		if r == 0 {
			if !isNoSpace(err) {
				t.Fatal(err)
			}
			return refs
		}
		refs = append(refs, r)
	}
}

func isNoSpace(err error) bool { return errors.Is(err, paging.ErrNoSpace) }
