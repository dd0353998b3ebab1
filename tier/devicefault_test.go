package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
)

// gatedDevice is a device that can block offloads and observe them.
type gatedDevice struct {
	*hbm.Arena
	open chan struct{} // LoadAll waits on it, if set
	load func()        // called by LoadAll, if set
}

func (d *gatedDevice) LoadAll(pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	if d.open != nil {
		<-d.open
	}
	if d.load != nil {
		d.load()
	}
	d.Arena.LoadAll(pages, refs, dst, errs)
}

// onlyOnDevice evicts from RAM until one of the blocks is only in HBM.
func (k *kit) onlyOnDevice(hashes []paging.BlockHash) paging.BlockHash {
	k.t.Helper()
	k.put(chain(99, 0, 60), 0, paging.PartSet{}, tier.CommitOptions{}) // fill RAM with other blocks
	last := slices.IndexFunc(hashes, func(hash paging.BlockHash) bool {
		ram, _ := k.Resident(paging.BlockID{Namespace: k.id, Hash: hash})
		return ram.IsEmpty()
	})
	if last < 0 {
		k.t.Fatal("no block was evicted from RAM")
	}
	return hashes[last]
}

// A second Demote must not start a second offload.
func TestDemoteDuringOffload(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gatedDevice{Arena: openDevice(t, 2*32*devicePage), open: make(chan struct{})}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Devices: []tier.Device{device}})
		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		k.fetchToHBM(hashes).Release()
		last := []paging.BlockHash{k.onlyOnDevice(hashes)}
		for range 2 {
			out, err := k.Demote(k.id, last, paging.TierHBM)
			outcomes(t, out, err, paging.ItemDeferred)
		}

		close(device.open)
		synctest.Wait()
		if m := k.Metrics(); m.OffloadedPages != 1 {
			t.Errorf("offloaded %d pages, want 1", m.OffloadedPages)
		}
	})
}

// Another caller may drop a corrupt page during verification, even without a disk.
func TestVerifyRacesWithCorruptionReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &gatedDevice{Arena: openDevice(t, 2*32*devicePage)}
		k := open(t, layouts()["ranks"], 1<<20+4096*4, tier.Config{Devices: []tier.Device{device}})
		hashes := chain(1, 0, 1)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		pinned := k.fetchToHBM(hashes)
		defer pinned.Release()
		device.load = func() { device.load = nil; pinned.Damaged(0, 1) }
		_, copies, err := k.Block(t.Context(), paging.BlockID{Namespace: k.id, Hash: hashes[0]}, true)
		if err != nil || len(copies) != 3 || copies[1].Verdict != "ok" || copies[2].Verdict != "ok" {
			t.Errorf("Block = %+v, %v; want 3 copies, the last two ok", copies, err)
		}
	})
}

// A block can be rewritten while its corrupt HBM copy is still leased.
func TestCommitWhileCorruptCopyIsLeased(t *testing.T) {
	withDevice(t, tier.Config{}, func(t *testing.T, k *kit, device *hbm.Arena) {
		staging, err := device.NewStaging(devicePage)
		if err != nil {
			t.Fatal(err)
		}
		defer staging.Close()

		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		k.fetchToHBM(hashes).Release()
		last := []paging.BlockHash{k.onlyOnDevice(hashes)}
		pinned := k.fetchToHBM(last)
		pinned.Damaged(0, 0)
		k.Drop(k.id, chain(99, 0, 60))
		k.Tick()
		a, out := k.reserveOnDevice(last, time.Minute)
		if out[0] != paging.OutcomeGranted {
			t.Fatalf("reserve: %v", out)
		}
		defer a.Abort()

		if out, err := a.Commit(t.Context(), k.deviceRows(staging, k.mapStaging(staging), last, 0),
			tier.CommitOptions{}); err != nil ||
			out[0] != paging.OutcomeCommitted {
			t.Fatalf("commit: %v, %v", out, err)
		}

		k.CheckInvariants()
		pinned.Release()
		if got := k.usable(last); got != 1 {
			t.Error("the rewritten block is missing")
		}
	})
}

// A fetch to a failed device misses immediately instead of retrying until its deadline.
func TestFetchToAFailedDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &failingDevice{Arena: openDevice(t, 2*32*devicePage)}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Devices: []tier.Device{device}})
		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		k.fetchToHBM(hashes).Release()
		k.onlyOnDevice(hashes)
		device.failed = true
		pinned := k.fetchToHBM(chain(99, 50, 1))
		if pinned.Usable != 0 || pinned.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("got %d usable blocks and misses %+v, want 0 and ReasonNoSpace", pinned.Usable, pinned.Misses)
		}
		pinned.Release()
	})
}

// failingDevice is a device that can be made to fail.
type failingDevice struct {
	*hbm.Arena
	failed bool
}

func (d *failingDevice) Alloc(tenant string, bytes, owner uint32, numaNode int) (tier.Ref, error) {
	if d.failed {
		return 0, paging.ErrNoSpace
	}
	return d.Arena.Alloc(tenant, bytes, owner, numaNode)
}

func (d *failingDevice) LoadAll(pages []tier.Page, refs []tier.Ref, dst [][]byte, errs []error) {
	if !d.failed {
		d.Arena.LoadAll(pages, refs, dst, errs)
		return
	}
	for i := range errs {
		errs[i] = paging.ErrUnavailable
	}
}

// slowLoad fails an offload while its I/O is still pending.
type slowLoad struct {
	*hbm.Arena
	done   chan struct{}
	fail   bool
	copies [][]byte // buffers that it may still write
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

// The fetch fails immediately, but the destination slot is not reused until the pending I/O ends.
func TestOffloadWithPendingIO(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		device := &slowLoad{Arena: openDevice(t, 2*32*devicePage), done: make(chan struct{})}
		k := open(t, plain(devicePage), 1<<20+4096*4, tier.Config{Devices: []tier.Device{device}})
		hashes := chain(1, 0, 8)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		k.fetchToHBM(hashes).Release()
		last := []paging.BlockHash{k.onlyOnDevice(hashes)}
		device.fail = true
		start := time.Now()
		if k.usable(last) != 0 || time.Since(start) > 0 || len(device.copies) != 1 {
			t.Errorf("got %d offload attempts in %v, want one that fails immediately",
				len(device.copies), time.Since(start))
		}

		others := chain(2, 0, 80) // more than fits in RAM
		k.put(others, 0, paging.PartSet{}, tier.CommitOptions{})
		clear(device.copies[0])
		pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: others, Resident: true})
		if pinned.Usable == 0 {
			t.Error("no block is resident")
		}

		pinned.Release()
		used := k.ram.Usage().UsedBytes
		close(device.done)
		synctest.Wait()
		if got := k.ram.Usage().UsedBytes; got != used-devicePage {
			t.Errorf("%d bytes of RAM in use after the I/O ended, %d before", got, used)
		}
	})
}
