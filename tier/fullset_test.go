package tier_test

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// countingRAM counts the calls to Alloc. Each search for space may scan a whole tier under the
// lock.
type countingRAM struct {
	*ram.Arena
	searches int
}

func (a *countingRAM) Alloc(tenant string, bytes, owner uint32, node int) (tier.Ref, error) {
	a.searches++
	return a.Arena.Alloc(tenant, bytes, owner, node)
}

// countingHBM counts the calls to Reclaim.
type countingHBM struct {
	*hbm.Arena
	searches int
}

func (a *countingHBM) Reclaim(tenant string, bytes uint32, movable func(uint32) bool) ([]uint32, bool) {
	a.searches++
	return a.Arena.Reclaim(tenant, bytes, movable)
}

// A maximum-size set that does not fit causes a bounded number of scans, even if it repeats one
// block.
func TestLargeSetThatDoesNotFit(t *testing.T) {
	device := &countingHBM{Arena: openDevice(t, 1<<20)}
	k := open(t, plain(4096), 1<<20, tier.Config{Devices: []tier.Device{device}})
	hashes := chain(1, 0, 129)
	k.putPrefix(hashes)
	full := k.fetch(t.Context(), tier.FetchRequest{Hashes: hashes[:128], Target: paging.TierHBM})
	defer full.Release()

	pinned := k.fetch(
		t.Context(),
		tier.FetchRequest{
			Hashes: slices.Repeat(hashes[128:], paging.MaxCallBlocks),
			Mode:   tier.ModeSet,
			Target: paging.TierHBM,
		},
	)
	defer pinned.Release()

	noSpace := len(pinned.Misses) == 1 && pinned.Misses[0].Reason == paging.ReasonNoSpace
	if full.Usable != 128 || pinned.Usable != 0 || !noSpace {
		t.Errorf("got %d and %d usable blocks with misses %v, want 128 and 0 with ReasonNoSpace",
			full.Usable, pinned.Usable, pinned.Misses)
	}
	if device.searches > 32 {
		t.Errorf("got %d scans for space, want at most 32", device.searches)
	}
}

// A set fetched to HBM returns as many blocks as could pass through RAM.
func TestSetLongerThanRAMToTheDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 4<<20)
		defer disk.Close()
		k := open(t, plain(4096), 1<<20, tier.Config{Devices: []tier.Device{openDevice(t, 1<<20)}}, disk)
		hashes := chain(1, 0, 400)
		k.toDisk(hashes[:200])
		k.toDisk(hashes[200:])
		pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: hashes, Mode: tier.ModeSet, Target: paging.TierHBM})
		defer pinned.Release()
		if pinned.Usable < 100 {
			t.Errorf("HBM for 256 pages: got %d usable blocks, want at least 100; misses %v",
				pinned.Usable, pinned.Misses)
		}
	})
}

// Scans are also bounded in RAM when only another tenant has evictable blocks, for sets and for
// retention calls.
func TestLargeSetIsOverQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arena, err := ram.Open(t.Context(),
			ram.Config{BudgetBytes: 4 << 20, StagingBytes: -1, Quotas: map[string]int64{"a": 20 * 4096}})
		if err != nil {
			t.Fatal(err)
		}
		defer arena.Close()

		synctest.Wait() // wait for the arena to grow
		disk := tiertest.NewMap(paging.TierNVMe, 1<<20)
		defer disk.Close()

		searched := &countingRAM{Arena: arena}
		a := &kit{t: t, ns: plain(4096), ram: arena}
		b := &kit{t: t, ns: plain(4096), ram: arena}
		a.ns.Tenant, b.ns.Tenant = "a", "b"
		b.start(
			tier.Config{
				Arena:   searched,
				Devices: []tier.Device{openDevice(t, 1<<20)},
				Quotas:  map[string]tier.Quota{"a": {RAMBytes: 20 * 4096, DiskBytes: 1}},
			}, disk,
		)
		a.Hierarchy = b.Hierarchy
		if a.id, err = a.RegisterNamespace(a.ns); err != nil {
			t.Fatal(err)
		}

		// Tenant a leases its whole RAM quota, so its HBM-only block has no way back into RAM.
		cold := chain(1, 0, 1)
		hot := chain(2, 0, 20)
		b.putDurable(hot)
		a.putPrefix(cold)
		a.fetchToHBM(cold).Release()
		a.putPrefix(hot) // now only the device has the cold one
		full := a.fetch(t.Context(), tier.FetchRequest{Hashes: hot})
		defer full.Release()

		many := slices.Repeat(cold, 1000)
		for what, call := range map[string]func() error{
			"fetch": func() error {
				pinned := a.fetch(t.Context(), tier.FetchRequest{Hashes: many, Mode: tier.ModeSet})
				defer pinned.Release()
				overQuota := len(pinned.Misses) == 1 && pinned.Misses[0].Reason == paging.ReasonOverQuota
				if full.Usable != 20 || pinned.Usable != 0 || !overQuota {
					t.Errorf("got %d and %d usable blocks with misses %v, want 20 and 0 with ReasonOverQuota",
						full.Usable, pinned.Usable, pinned.Misses)
				}
				return nil
			},
			"pin":    func() error { return requireAllRejected(a.Pin(a.id, many, time.Hour)) },
			"demote": func() error { return requireAllRejected(a.Demote(a.id, many, paging.TierHBM)) },
			"flush":  func() error { _, err := a.RequestFlush(a.id, many); return err },
		} {
			searched.searches = 0
			if err := call(); err != nil || searched.searches == 0 || searched.searches > 32 {
				t.Errorf("%s: got error %v and %d scans for space, want nil and 1 to 32", what, err, searched.searches)
			}
		}
	})
}

// requireAllRejected returns an error unless the call succeeded and rejected every item.
func requireAllRejected(out []paging.ItemOutcome, err error) error {
	i := slices.IndexFunc(out, func(o paging.ItemOutcome) bool { return o != paging.ItemRejected })
	if err == nil && i >= 0 {
		return fmt.Errorf("outcome %d is %d", i, out[i])
	}
	return err
}
