package ram

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// openArena opens an arena that is closed when the test ends.
func openArena(t *testing.T, cfg Config) *Arena {
	t.Helper()
	a, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { a.Close() })
	return a
}

// awaitFullSize waits until all extents exist.
func awaitFullSize(t *testing.T, a *Arena) *Arena {
	t.Helper()
	testutil.Eventually(t, "all extents exist", func() bool { return !a.Usage().Growing })
	return a
}

func TestConformance(t *testing.T) {
	open := func(t *testing.T, budget int64, namespaces ...*paging.Namespace) tiertest.Driver {
		a, err := Open(t.Context(), Config{BudgetBytes: budget, StagingBytes: -1, MaxPageBytes: 4 << 20})
		if err != nil {
			t.Fatal(err)
		}
		return tiertest.AdaptArena(awaitFullSize(t, a), namespaces[0].Tenant)
	}
	tiertest.Run(t, tiertest.Subject{Open: open})
}

// A slot's generation, from which readers detect reuse, changes when its memory is allocated again
// and not when it is freed.
func TestGenerationIncrementsBeforeReuse(t *testing.T) {
	a := openArena(t, Config{BudgetBytes: 8 << 20, StagingBytes: -1})
	r, err := a.Alloc("x", 64<<10, 1, storage.AnyNUMANode)
	if err != nil {
		t.Fatal(err)
	}

	old := a.Slot(r, 64<<10, 0)
	a.Free(r)
	if got := a.Slot(r, 64<<10, 0).Generation; got != old.Generation {
		t.Errorf("Free changed the generation from %d to %d, although the page is intact", old.Generation, got)
	}

	// Slots of another size that cover the old one make it stale too.
	var refs []storage.Ref
	for a.Slot(r, 64<<10, 0).Generation == old.Generation {
		s, err := a.Alloc("x", 12<<10, 1, storage.AnyNUMANode)
		if err != nil {
			t.Fatalf("the extent is full and the old slot still has its generation: %v", err)
		}
		refs = append(refs, s)
	}
	a.Free(refs...)
}

// The budget covers extents and staging memory, and Open respects the machine's free memory.
func TestBudget(t *testing.T) {
	// By default, a quarter of the budget is available for staging.
	free := int64(1 << 30)
	cfg := Config{BudgetBytes: 64 << 20, MarginBytes: 1 << 20, FreeMemory: func() (int64, error) { return free, nil }}
	a := awaitFullSize(t, openArena(t, cfg))
	if err := a.ReserveStaging(16 << 20); err != nil {
		t.Errorf("a quarter of the budget for staging: %v", err)
	}
	if err := a.ReserveStaging(4096); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("exceeding the staging budget: got %v, want %v", err, paging.ErrNoSpace)
	}

	if u := a.Usage(); u.AllocatedBytes != u.BudgetBytes || u.UsedBytes > u.AllocatedBytes {
		t.Errorf("got %d bytes allocated and %d used, want the whole budget of %d allocated and no more used",
			u.AllocatedBytes, u.UsedBytes, u.BudgetBytes)
	}

	a.ReleaseStaging(16 << 20)
	if got, want := a.Usage().AllocatedBytes, int64(48<<20); got != want {
		t.Errorf("allocated %d after releasing staging, want %d", got, want)
	}

	// If the machine has only half of the budget free, the arena opens but stops growing early. The
	// fake reports 32 MiB free on the first two calls, and 8 MiB less on each later call.
	var calls atomic.Int64
	cfg.FreeMemory = func() (int64, error) { return 32<<20 - max(0, calls.Add(1)-2)*(8<<20), nil }
	small := openArena(t, cfg)
	testutil.Eventually(t, "growth pauses", func() bool { return small.Usage().Degraded })
	if u := small.Usage(); u.AllocatedBytes == 0 || u.AllocatedBytes >= 48<<20 {
		t.Errorf("got %d bytes allocated with 32 MiB free, want some but less than 48 MiB", u.AllocatedBytes)
	}

	// Invalid configurations are rejected.
	for name, bad := range map[string]Config{
		"no budget":                      {},
		"page as large as the budget":    {BudgetBytes: 8 << 20, MaxPageBytes: 8 << 20},
		"extent too small for a page":    {BudgetBytes: 64 << 20, MaxPageBytes: 4 << 20, ExtentBytes: 4 << 20},
		"negative margin":                {BudgetBytes: 64 << 20, MarginBytes: -1},
		"page above paging.MaxPageBytes": {BudgetBytes: 64 << 20, MaxPageBytes: paging.MaxPageBytes + 1},
		"staging uses the whole budget":  {BudgetBytes: 64 << 20, StagingBytes: 64 << 20},
	} {
		if _, err := Open(t.Context(), bad); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want %v", name, err, paging.ErrInvalid)
		}
	}
}

func TestLargestPageFits(t *testing.T) {
	a := openArena(t, Config{BudgetBytes: 64 << 20, MaxPageBytes: 20 << 20, StagingBytes: -1})
	if _, err := a.Alloc("x", 20<<20, 1, storage.AnyNUMANode); err != nil {
		t.Errorf("a page of MaxPageBytes: %v", err)
	}
}

// allocUntilFull allocates pages of the given size for a tenant until Alloc fails, and returns that
// error.
func allocUntilFull(t *testing.T, a *Arena, tenant string, bytes uint32) (refs []storage.Ref, last error) {
	t.Helper()
	for {
		r, err := a.Alloc(tenant, bytes, uint32(len(refs)+1), storage.AnyNUMANode)
		if err != nil {
			return refs, err
		}
		refs = append(refs, r)
	}
}

// When the machine runs out of memory, the arena stops growing, reports why, and keeps serving from
// its existing extents.
func TestOpenWhileOldMemoryIsMapped(t *testing.T) {
	for name, test := range map[string]struct{ free, wantBytes int64 }{
		"room for less than the staging budget": {free: 12 << 20, wantBytes: 8 << 20},
		"room for less than an extent":          {free: 7 << 20, wantBytes: 4 << 20},
		"no room":                               {free: 1 << 20},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var free, created atomic.Int64
				free.Store(test.free)
				a := openArena(t, Config{
					BudgetBytes: 64 << 20, MarginBytes: 1 << 20, MaxPageBytes: 1 << 20,
					FreeMemory: func() (int64, error) { return free.Load() - created.Load(), nil },
					Mapped:     func(b []byte, _ int) func() { created.Add(int64(len(b))); return func() {} },
				})
				synctest.Wait()
				if u := a.Usage(); u.AllocatedBytes != test.wantBytes || !u.Degraded {
					t.Errorf("usage = %+v, want degraded with %d bytes", u, test.wantBytes)
				}
				if err := a.ReserveStaging(8 << 20); !errors.Is(err, paging.ErrNoSpace) {
					t.Errorf("staging beyond the free memory: got %v, want ErrNoSpace", err)
				}

				free.Store(1 << 30)
				time.Sleep(time.Minute)
				if u := a.Usage(); u.Growing || u.Degraded || u.AllocatedBytes <= 40<<20 {
					t.Errorf("usage = %+v after the memory was freed, want the full size", u)
				}
			})
		})
	}
}

func TestGrowthWaitsForMemory(t *testing.T) {
	calls := 0
	a := openArena(t, Config{BudgetBytes: 64 << 20, StagingBytes: -1, FreeMemory: func() (int64, error) {
		calls++
		if calls > 3 {
			return 0, nil
		}
		return 1 << 40, nil
	}})

	testutil.Eventually(t, "growth pauses", func() bool { return a.Usage().Reason != "" })
	u := a.Usage()
	if !strings.Contains(u.Reason, "lower the RAM budget or raise the memory limit") || u.State != storage.Ready {
		t.Errorf("got state %v with reason %q, want ready with advice on the memory limit", u.State, u.Reason)
	}
	if u.AllocatedBytes >= u.BudgetBytes {
		t.Errorf("got %d bytes allocated, want less than the budget of %d", u.AllocatedBytes, u.BudgetBytes)
	}

	if _, err := a.Alloc("x", 4096, 1, storage.AnyNUMANode); err != nil {
		t.Errorf("Alloc from an existing extent: %v", err)
	}
}
