package objectstore

import (
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

func (n uploadNode) writeGranted(number, blocks int, lifetime time.Duration) chain {
	c := n.write("t", number, blocks, 16*kib)
	if got, err := n.node.Hierarchy.Grant(c.ns, c.hashes, lifetime, 0); got.Lifetime == 0 {
		n.t.Fatalf("Grant = %+v, %v", got, err)
	}
	return c
}

func (n uploadNode) hit(c chain) {
	pages, err := n.node.Hierarchy.Fetch(n.t.Context(), tier.FetchRequest{Namespace: c.ns, Hashes: c.hashes})
	noError(n.t, err)
	pages.Release()
}

// flood writes 512 KiB per poll interval, for two tenants.
func (n uploadNode) flood(firstChain, polls int) {
	for i := range polls {
		n.write("t", firstChain+i, 4, 64*kib)
		n.write("other", firstChain+i, 4, 64*kib)
		time.Sleep(testPoll)
		n.node.Hierarchy.Tick()
	}
}

func TestGrantedPacksStayUntilTheGrantEnds(t *testing.T) {
	testutil.SkipIfShort(t)
	for name, isHandedOver := range map[string]bool{"on the node": false, "only in the store": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := startUploadNode(t, Config{BudgetBytes: mib, Bandwidth: mib}, nil)
				c := n.writeGranted(1, 3, 10*testPoll)
				time.Sleep(testPoll)
				var uploaded packID
				n.index.each(func(p *pack) { uploaded = p.packID })
				if isHandedOver {
					n.node.Hierarchy.Drop(c.ns, c.hashes)
				}

				n.flood(100, 8)
				if isHandedOver {
					page := []tier.RemotePage{{Hash: c.hashes[0], Dst: make([]byte, 16*kib)}}
					noError(t, n.Read(t.Context(), c.ns, page, func(int) {}, func(int, uint64, error) {}))
				} else {
					n.hit(c)
				}
				n.flood(200, 10)
				if !n.index.wasListed(&uploaded) {
					t.Error("the pack was evicted before the end of its renewed grant")
				}

				time.Sleep(6 * testPoll)
				if n.flood(300, 3); n.stored(c) != 0 {
					t.Error("the pack has outlasted its grant")
				}
			})
		})
	}
}

func TestGrantsOutlastFailuresOfTheStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var works atomic.Bool
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: mib}, func(id packID) error {
			if works.Load() || id.tenant != labelOf("t") {
				return nil
			}
			return bucket.ErrObject
		})
		c := n.writeGranted(1, 4, time.Hour)
		time.Sleep(100 * testPoll) // other blocks are given up by then
		if n.Status().GetProblem() == "" {
			t.Error("the failing uploads are not reported")
		}
		works.Store(true)
		time.Sleep(2 * testPoll)
		n.expectPacks(c, 4, 1)

		n.index.each(func(p *pack) { noError(t, n.bucket.Delete(t.Context(), p.name())) })
		time.Sleep(3 * testPoll)
		n.expectPacks(c, 4, 1)
	})
}

func TestGrantsGoBeforeOtherUploads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: 16 * kib}, nil)
		for i := range 100 {
			n.write("t", 100+i, 1, 16*kib)
		}
		time.Sleep(testPoll)
		c := n.writeGranted(1, 4, time.Hour)
		if time.Sleep(2 * testPoll); n.stored(c) != 4 {
			t.Error("the grant waits for the backlog")
		}
	})
}

func TestStoreIsSmallerThanTheGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib, Bandwidth: mib}, nil)
		first := n.writeGranted(1, 40, 30*testPoll)
		time.Sleep(testPoll)
		second := n.writeGranted(2, 40, time.Hour)
		time.Sleep(15 * testPoll)
		before := n.bucket.attempts.Load()
		time.Sleep(10 * testPoll)
		s, uploads := n.Status(), n.bucket.attempts.Load()-before
		if n.stored(first) != 40 || uploads != 0 || s.UsedBytes > mib || !strings.Contains(s.Problem, "granted") {
			t.Errorf("%d blocks of the first grant, %d idle uploads, status %v", n.stored(first), uploads, s)
		}

		time.Sleep(5 * testPoll)
		n.node.Hierarchy.Tick()
		if time.Sleep(15 * testPoll); n.stored(second) != 40 || n.Status().GetProblem() != "" {
			t.Errorf("%d blocks have taken the place of the first grant: %v", n.stored(second), n.Status())
		}
	})
}

func TestGrantedPacksAreReplacedBeforeTheyExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: mib}, nil)
		n.SetLimits(map[string]tier.Limits{"t": {MaxAgeSeconds: 400}})
		c := n.writeGranted(1, 8, 400*time.Second)
		c.hashes = c.hashes[:4] // the rest of the pack is not used again
		for range 45 {
			time.Sleep(testPoll)
			n.hit(c)
			n.node.Hierarchy.Tick()

			var hasYoungPack bool
			n.index.each(func(p *pack) { hasYoungPack = hasYoungPack || time.Since(p.lastUse) < 130*time.Second })
			if !hasYoungPack {
				t.Fatal("losing the node now would end the grant much too early")
			}
		}

		time.Sleep(399 * time.Second)
		if got := n.bucket.attempts.Load(); n.stored(c) != 4 || got > 7 {
			t.Errorf("%d blocks are stored after %d uploads, want 4 after a few", n.stored(c), got)
		}
		time.Sleep(2 * testPoll)
		n.expectPacks(c, 0, 0)
	})
}

func TestDrainStoresNoGrantOfARAMOnlyTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib, Bandwidth: mib}, nil)
		n.SetLimits(map[string]tier.Limits{"t": {RAMOnly: true}})
		c := n.writeGranted(1, 1, time.Hour)
		kept, err := n.SaveGrants(t.Context(), []paging.BlockID{{Namespace: c.ns, Hash: c.hashes[0]}})
		if uploads := n.bucket.attempts.Load(); len(kept) != 0 || err != nil || uploads != 0 {
			t.Errorf("SaveGrants = %v, %v after %d uploads", kept, err, uploads)
		}
	})
}
