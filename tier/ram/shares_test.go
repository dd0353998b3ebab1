package ram

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
)

// These tests check how tenants share an arena. Each extent (shared-memory allocation) belongs to
// one tenant. When a tenant needs memory, the arena recalls extents from others: their pages are
// freed, their processes unmap them, and new extents are created. A tenant's guarantee is never
// taken away.

const mib = 1 << 20

// sharedArena wraps an Arena and does what the Hierarchy would for several tenants: it tracks their
// pages and frees those in recalled extents.
type sharedArena struct {
	*Arena
	t             *testing.T
	pages         map[uint32]storedPage      // by owner, the id that was passed to Alloc
	extentTenants map[paging.ExtentID]string // the tenant of every extent seen so far
	lastOwner     uint32                     // the owner number of the most recent page
}

// storedPage is a page that a tenant has allocated.
type storedPage struct {
	tenant string
	ref    storage.Ref
	bytes  uint32
	pinned bool // the page is not freed when its extent is recalled
}

// runWithTenants runs test in fake time on an arena of budget bytes. quotas lists the tenants; 0
// means no quota.
func runWithTenants(t *testing.T, budget int64, quotas map[string]int64, test func(*testing.T, *sharedArena)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		a := openArena(t, Config{BudgetBytes: budget, StagingBytes: -1, Quotas: quotas})
		synctest.Wait()
		s := &sharedArena{Arena: a, t: t, pages: map[uint32]storedPage{}, extentTenants: map[paging.ExtentID]string{}}
		test(t, s)
	})
}

// store allocates one page, waiting for extents to be created and recalled.
func (s *sharedArena) store(tenant string, bytes uint32) error {
	s.lastOwner++
	for {
		ref, err := s.Alloc(tenant, bytes, s.lastOwner, storage.AnyNUMANode)
		if u := s.Usage(); u.AllocatedBytes > u.BudgetBytes {
			s.t.Fatalf("allocated %d of %d bytes", u.AllocatedBytes, u.BudgetBytes)
		}
		if err == nil {
			id := s.Slot(ref, bytes, 0).Extent
			if owner, seen := s.extentTenants[id]; seen && owner != tenant {
				s.t.Fatalf("extent %d of %s was reused for %s", id, owner, tenant)
			}
			s.extentTenants[id] = tenant
			s.pages[s.lastOwner] = storedPage{tenant: tenant, ref: ref, bytes: bytes}
			return nil
		}
		if !errors.Is(err, storage.ErrGrowing) && !errors.Is(err, storage.ErrRecalling) {
			return err
		}

		for _, owner := range s.TakeRecalled() {
			if !s.pages[owner].pinned {
				s.free(owner)
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// free frees the page with the given owner number.
func (s *sharedArena) free(owner uint32) {
	s.Free(s.pages[owner].ref)
	delete(s.pages, owner)
}

// fillTenant stores pages until the tenant gets no more, and returns the last error.
func (s *sharedArena) fillTenant(tenant string, bytes uint32) (err error) {
	time.Sleep(time.Second) // outlasts the backoff of an earlier failure
	for err == nil {
		err = s.store(tenant, bytes)
	}
	return err
}

// storedBytes returns the total size of a tenant's pages.
func (s *sharedArena) storedBytes(tenant string) (bytes int64) {
	for _, p := range s.pages {
		if p.tenant == tenant {
			bytes += int64(p.bytes)
		}
	}
	return bytes
}

// checkStored fails the test unless the tenant stores between low and high bytes.
func (s *sharedArena) checkStored(tenant string, low, high int64) {
	s.t.Helper()
	if got := s.storedBytes(tenant); got < low || got > high {
		s.t.Errorf("%s stores %d KiB, want %d to %d", tenant, got>>10, low>>10, high>>10)
	}
}

// A tenant can fill its quota even after another tenant has taken all the memory it can get and
// refuses to unmap it.
func TestQuotaIsNeverLent(t *testing.T) {
	for _, page := range []uint32{4 << 10, 68 << 10, 640 << 10, mib, 3 * mib} {
		runWithTenants(t, 64*mib, map[string]int64{"a": 24 * mib, "greedy": 0}, func(t *testing.T, s *sharedArena) {
			_ = s.fillTenant("greedy", mib)
			s.NewMapper("greedy").Update() // map the extents and never unmap them
			s.checkStored("greedy", 32*mib, 40*mib)

			_ = s.fillTenant("a", page)
			s.checkStored("a", 24*mib*98/100, 24*mib) // odd sizes lose a little to padding
		})
	}
}

// Tenants without quotas end up with about equal shares, whatever their page sizes.
func TestEqualTenantsConverge(t *testing.T) {
	pages := map[string]uint32{"a": 64 << 10, "b": 640 << 10, "c": 3 * mib}
	runWithTenants(t, 96*mib, map[string]int64{"a": 0, "b": 0, "c": 0}, func(t *testing.T, s *sharedArena) {
		for range 2 {
			for _, tenant := range []string{"a", "b", "c"} {
				_ = s.fillTenant(tenant, pages[tenant])
			}
		}
		for tenant := range pages {
			s.checkStored(tenant, 26*mib, 36*mib)
		}

		// The shares are stable: further attempts recall nothing.
		extents := len(s.extentTenants)
		for tenant, page := range pages {
			_ = s.fillTenant(tenant, page)
		}
		if len(s.extentTenants) != extents {
			t.Errorf("%d extents were replaced although the shares were equal", len(s.extentTenants)-extents)
		}
	})
}

// Extents that a tenant has emptied go to another tenant, even beyond an equal share.
func TestEmptyExtentsMoveBetweenTenants(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 0}, func(_ *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		for owner := range s.pages {
			s.free(owner)
		}
		_ = s.fillTenant("b", 64<<10)
		s.checkStored("b", 52*mib, 56*mib) // all but the guarantee of a
	})
}

// A tenant whose extents are all smaller than its new pages gets larger extents in their place.
func TestTenantSwitchesToLargerPages(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 48 * mib}, func(t *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		time.Sleep(time.Second)
		if err := s.store("a", 4*mib); err != nil {
			t.Errorf("store a large page: %v", err)
		}
	})
}

// If pinned pages keep a recalled extent from emptying, the arena recalls others instead, and
// eventually returns that extent to its tenant.
func TestPinnedExtentIsSkipped(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 0}, func(t *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		for _, owner := range []uint32{s.lastOwner - 1, s.lastOwner - 40} { // in the newest extents, which are recalled first
			p := s.pages[owner]
			p.pinned = true
			s.pages[owner] = p
		}
		_ = s.fillTenant("b", 64<<10)
		s.checkStored("b", 28*mib, 34*mib)

		// The draining extents get no new pages, until the recall is given up.
		before := s.storedBytes("a")
		_ = s.fillTenant("a", 64<<10)
		s.checkStored("a", before, before+64<<10)
		time.Sleep(2 * time.Minute)
		_ = s.fillTenant("a", 64<<10)
		s.checkStored("a", 30*mib, 36*mib)

		if u := s.Usage(); u.PageBytes != s.storedBytes("a")+s.storedBytes("b") || u.Pages != int64(len(s.pages)) {
			t.Errorf("usage %+v does not match the %d stored pages", u, len(s.pages))
		}
	})
}

// Usage names a tenant whose pinned pages block a recall, until the pages are freed.
func TestPinnedRecalledMemoryIsReported(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 0}, func(t *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		for owner, page := range s.pages {
			page.pinned = true
			s.pages[owner] = page
		}
		for range 8 {
			_ = s.fillTenant("b", 64<<10)
		}
		if u := s.Usage(); !u.Degraded || !strings.Contains(u.Reason, `leases of tenant "a"`) {
			t.Errorf("usage = %+v, want degraded with a reason that names tenant a", u)
		}

		for owner := range s.pages {
			s.free(owner)
		}
		_ = s.fillTenant("b", 64<<10)
		if u := s.Usage(); u.Degraded {
			t.Errorf("still degraded after the memory was released: %s", u.Reason)
		}
	})
}

// Recalled memory stays charged to a tenant whose process keeps it mapped, whether the process
// ignores the recall, falsely confirms it, or disconnects.
func TestKeptMemoryStaysCharged(t *testing.T) {
	for _, behavior := range []string{"ignores", "confirms falsely", "disconnects"} {
		t.Run(behavior, func(t *testing.T) {
			runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 0}, func(t *testing.T, s *sharedArena) {
				_ = s.fillTenant("a", 64<<10)

				// Map all of a's extents, as its engine would.
				allocated := s.AllocatedBytesOf("a")
				mapper := s.NewMapper("a")
				extents, _ := mapper.Update()
				var kept []*shm.Memory
				for _, e := range extents {
					m, err := shm.MapReadOnly(e.FD, e.Bytes)
					if err != nil {
						t.Fatal(err)
					}
					kept = append(kept, m)
				}

				// Tenant b asks for memory, but a's process keeps its mappings.
				for range 8 {
					_ = s.fillTenant("b", 64<<10)
					_, recalled := mapper.Update()
					switch behavior {
					case "confirms falsely":
						for _, id := range recalled {
							mapper.Unmapped(id)
						}
					case "disconnects":
						mapper.Close()
					}
				}
				s.checkStored("b", 7*mib, 8*mib) // its guarantee
				if got := s.AllocatedBytesOf("a"); got != allocated {
					t.Errorf("a is charged %d bytes, but maps %d", got, allocated)
				}
				if u := s.Usage(); !u.Degraded || !strings.Contains(u.Reason, `tenant "a" still maps`) {
					t.Errorf("usage = %+v, want degraded with a reason that names tenant a", u)
				}

				// Once the mappings are really gone, b gets its equal share.
				mapper.Close()
				for _, m := range kept {
					m.Close()
				}
				_ = s.fillTenant("b", 64<<10)
				s.checkStored("b", 30*mib, 34*mib)
				if u := s.Usage(); u.Degraded {
					t.Errorf("still degraded after the memory was released: %s", u.Reason)
				}
			})
		})
	}
}

// Mapper.Unmapped is ignored for an extent that has not been reported as recalled. The extent's
// descriptor may still be in transit and must not be closed, or its number could come to mean
// another tenant's memory.
func TestUnmappedNeedsARecall(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 0, "b": 0}, func(t *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		mapper := s.NewMapper("a")
		extents, _ := mapper.Update()
		inodes := func() (all []uint64) {
			for _, e := range extents {
				var st unix.Stat_t
				_ = unix.Fstat(e.FD, &st)
				all = append(all, st.Ino)
			}
			return all
		}

		before := inodes()
		for _, e := range extents {
			mapper.Unmapped(e.ID)
		}
		_ = s.fillTenant("b", 64<<10)
		if !slices.Equal(inodes(), before) {
			t.Error("a descriptor was closed before its recall was reported")
		}
	})
}

// SetQuotas rejects quotas that cannot be guaranteed, and otherwise moves memory to match them.
func TestSetQuotas(t *testing.T) {
	runWithTenants(t, 64*mib, map[string]int64{"a": 48 * mib}, func(t *testing.T, s *sharedArena) {
		_ = s.fillTenant("a", 64<<10)
		err := s.SetQuotas(map[string]int64{"a": 48 * mib, "b": 16 * mib})
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), "cannot guarantee") {
			t.Errorf("quotas that leave nothing for overhead: got %v, want ErrInvalid", err)
		}

		if err := s.SetQuotas(map[string]int64{"a": 16 * mib, "b": 44 * mib}); err != nil {
			t.Fatal(err)
		}
		_ = s.fillTenant("b", 64<<10)
		s.checkStored("b", 44*mib, 44*mib)
		_ = s.fillTenant("a", 64<<10)
		s.checkStored("a", 16*mib, 20*mib)
	})
}

// A tenant can fill its quota regardless of what other tenants have done.
func TestRandomTenantsKeepTheGuarantee(t *testing.T) {
	quotas := map[string]int64{"victim": 8 * mib, "t0": 4 * mib, "t1": 0, "t2": 0, "t3": 0}
	for seed := range uint64(4) {
		runWithTenants(t, 32*mib, quotas, func(_ *testing.T, s *sharedArena) {
			// The other tenants store pages of random sizes, and free most of them when they run
			// out of space.
			r := rand.New(rand.NewPCG(seed, 0))
			for range 600 {
				tenant := fmt.Sprint("t", r.IntN(5)) // t4 is not listed
				if s.store(tenant, uint32(4096<<r.IntN(10)+r.IntN(4096))) == nil {
					continue
				}
				for owner, p := range s.pages {
					if p.tenant == tenant && owner%3 != 0 {
						s.free(owner)
					}
				}
			}
			_ = s.fillTenant("victim", 64<<10)
			s.checkStored("victim", 8*mib, 8*mib)
		})
	}
}
