package tier_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
)

// gated is a device whose copies to RAM wait, and whose single loads are told.
type gated struct {
	*hbm.Arena
	open chan struct{} // nil: they do not wait
	load func()        // nil: nobody is told
}

func (d *gated) LoadAll(pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	if d.open != nil {
		<-d.open
	}
	d.Arena.LoadAll(pages, refs, dst, errs)
}

func (d *gated) Load(ctx context.Context, p tier.Page, r tier.Ref, dst []byte) error {
	if d.load != nil {
		d.load()
	}
	return d.Arena.Load(ctx, p, r, dst)
}

// onlyOnDevice leaves one of some blocks nowhere but on the device.
func (k *kit) onlyOnDevice(names []paging.BlockHash) paging.BlockHash {
	k.t.Helper()
	k.put(chain(99, 0, 60), 0, 0, tier.CommitOptions{}) // RAM is full of others
	last := slices.IndexFunc(names, func(name paging.BlockHash) bool {
		ram, _ := k.Resident(paging.BlockID{Namespace: k.id, Hash: name})
		return ram == 0
	})
	if last < 0 {
		k.t.Fatal("RAM is full and every copy is there")
	}
	return names[last]
}

// A page that comes down already is not brought down twice.
func TestDemoteAgainWhileItComesDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gated{Arena: openDevice(t, 2*32*devicePage), open: make(chan struct{})}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Device: device})
		names := chain(1, 0, 8)
		k.put(names, 0, 0, tier.CommitOptions{})
		k.up(names).Release()
		last := []paging.BlockHash{k.onlyOnDevice(names)}
		for range 2 {
			out, err := k.Demote(k.id, last, paging.TierHBM)
			outcomes(t, out, err, paging.ItemDeferred)
		}
		close(device.open)
		synctest.Wait()
		if m := k.Metrics(); m.OffloadedPages != 1 {
			t.Errorf("%d pages came down for one", m.OffloadedPages)
		}
	})
}

// A page of a block that is verified may be found damaged by somebody else, and
// there need not be a disk.
func TestVerifyWhatIsDamagedMeanwhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gated{Arena: openDevice(t, 2*32*devicePage)}
		k := open(t, layouts()["ranks"], 1<<20+4096*4, tier.Config{Device: device})
		names := chain(1, 0, 1)
		k.put(names, 0, 0, tier.CommitOptions{})
		hold := k.up(names)
		defer hold.Release()
		device.load = func() { device.load = nil; hold.Damaged(0, 1) }
		_, copies, err := k.Block(t.Context(), paging.BlockID{Namespace: k.id, Hash: names[0]}, true)
		if err != nil || len(copies) != 3 || copies[1].Verdict != "ok" || copies[2].Verdict != "ok" {
			t.Errorf("%+v, %v", copies, err)
		}
	})
}

// A block is written again while somebody still reads its damaged copy on the device.
func TestCommitBesideADamagedCopy(t *testing.T) {
	withDevice(t, tier.Config{}, func(t *testing.T, k *kit, device *hbm.Arena) {
		working, err := device.NewStaging(devicePage)
		if err != nil {
			t.Fatal(err)
		}
		defer working.Close()
		names := chain(1, 0, 8)
		k.put(names, 0, 0, tier.CommitOptions{})
		k.up(names).Release()
		last := []paging.BlockHash{k.onlyOnDevice(names)}
		hold := k.up(last)
		hold.Damaged(0, 0)
		k.Drop(k.id, chain(99, 0, 60))
		k.Tick()
		a, out := k.reserveOnDevice(last, time.Minute)
		if out[0] != paging.OutcomeGranted {
			t.Fatalf("reserve: %v", out)
		}
		defer a.Abort()
		if out, err := a.Commit(t.Context(), k.deviceRows(working, k.mapWorking(working), last, 0), tier.CommitOptions{}); err != nil || out[0] != paging.OutcomeCommitted {
			t.Fatalf("commit: %v, %v", out, err)
		}
		k.CheckInvariants()
		hold.Release()
		if got := k.usable(last); got != 1 {
			t.Error("what was written again is not there")
		}
	})
}

// A device that failed has neither room nor what lay there: a Fetch is told, and
// does not try until its time is up.
func TestFetchToAFailedDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &failing{Arena: openDevice(t, 2*32*devicePage)}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Device: device})
		names := chain(1, 0, 8)
		k.put(names, 0, 0, tier.CommitOptions{})
		k.up(names).Release()
		k.onlyOnDevice(names)
		device.failed = true
		hold := k.up(chain(99, 50, 1))
		if hold.Usable != 0 || hold.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("usable %d, %+v", hold.Usable, hold.Misses)
		}
		hold.Release()
	})
}

// failing is a device that may have failed.
type failing struct {
	*hbm.Arena
	failed bool
}

func (d *failing) Alloc(tenant string, bytes, owner uint32) (tier.Ref, error) {
	if d.failed {
		return 0, paging.ErrNoSpace
	}
	return d.Arena.Alloc(tenant, bytes, owner)
}

func (d *failing) LoadAll(pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	if !d.failed {
		d.Arena.LoadAll(pages, refs, dst, errs)
		return
	}
	for i := range errs {
		errs[i] = paging.ErrUnavailable
	}
}

// slowLoad is a device that goes on with a copy to RAM which it has answered with an error.
type slowLoad struct {
	*hbm.Arena
	done   chan struct{}
	fail   bool
	copies [][]byte // where it still writes
}

func (d *slowLoad) LoadAll(pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	if !d.fail {
		d.Arena.LoadAll(pages, refs, dst, errs)
		return
	}
	d.copies = append(d.copies, dst...)
	for i := range errs {
		errs[i] = paging.WithPendingIO(paging.ErrUnavailable, d.done)
	}
}

// Who wants a page from a device that failed is told at once; the RAM that the device may
// still write to is nobody else's before it has let go.
func TestLoadThatIsNotSettled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &slowLoad{Arena: openDevice(t, 2*32*devicePage), done: make(chan struct{})}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Device: device})
		names := chain(1, 0, 8)
		k.put(names, 0, 0, tier.CommitOptions{})
		k.up(names).Release()
		last := []paging.BlockHash{k.onlyOnDevice(names)}
		device.fail = true
		began := time.Now()
		if k.usable(last) != 0 || time.Since(began) > 0 || len(device.copies) != 1 {
			t.Errorf("%d pages of a device that failed, after %v", len(device.copies), time.Since(began))
		}
		others := chain(2, 0, 80) // more than there is room for
		k.put(others, 0, 0, tier.CommitOptions{})
		clear(device.copies[0])
		hold := k.fetch(t.Context(), tier.FetchRequest{Hashes: others, Resident: true})
		if hold.Usable == 0 {
			t.Error("nothing is there")
		}
		hold.Release()
		used := k.ram.Usage().UsedBytes
		close(device.done)
		synctest.Wait()
		if got := k.ram.Usage().UsedBytes; got != used-devicePage {
			t.Errorf("%d bytes of RAM are in use after the device has let go, %d before", got, used)
		}
	})
}
