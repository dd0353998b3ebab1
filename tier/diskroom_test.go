package tier_test

import (
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// twoSizes is a layout whose blocks have a long page and a short one.
func twoSizes() *paging.Namespace {
	ns := tiertest.Namespace(1)
	long := ns.Layout.Parts[0]
	long.PageBytes = 64 << 10
	short := long
	short.Name, short.PageBytes = "short", 13_000
	ns.Layout.Parts = []paging.Part{long, short}
	return ns
}

// A full disk loses about what comes, of the oldest, whatever lies there: a block of
// which a crash left one page takes no segment of others with it.
func TestFullDiskLosesWhatComes(t *testing.T) {
	const budget, per = 16 << 20, 12
	for name, part := range map[string]paging.PartSet{"whole blocks": 0, "long pages": 1, "short pages": 2} {
		t.Run(name, func(t *testing.T) {
			d, err := nvme.Open(t.Context(), nvme.Config{Dir: t.TempDir(), BudgetBytes: budget})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { d.Close() })
			k := open(t, twoSizes(), 2<<20, tier.Config{Durable: d})
			for i := range 4 {
				k.put(chain(1, i*per, per), i*per, part, tier.CommitOptions{Durable: true})
			}
			var names []paging.BlockHash
			for i := range 3 * budget / (80 << 10) / per {
				was := k.onDisk(names)
				next := chain(2+i, 0, per)
				k.put(next, 0, 0, tier.CommitOptions{Durable: true})
				if gone := was - k.onDisk(names); gone > per || k.onDisk(next) < per {
					t.Errorf("%d of %d blocks left the disk for %d, of which it has %d", gone, was, per, k.onDisk(next))
				}
				names = append(names, next...)
			}
			if k.Metrics().DiskEvictedBlocks == 0 {
				t.Error("the disk was never full")
			}
		})
	}
}

// So does full RAM.
func TestFullRAMLosesWhatComes(t *testing.T) {
	const budget, per = 64 << 20, 12
	k := open(t, twoSizes(), budget, tier.Config{})
	for i := range 8 {
		k.put(chain(1, i*per, per), i*per, 2, tier.CommitOptions{})
	}
	present := func(names []paging.BlockHash) (n int) {
		for _, name := range names {
			if ram, _ := k.where(name); ram {
				n++
			}
		}
		return n
	}
	var names []paging.BlockHash
	for i := range 2 * budget / (80 << 10) / per {
		was := present(names)
		next := chain(2+i, 0, per)
		k.put(next, 0, 0, tier.CommitOptions{})
		if gone := was - present(names); gone > per+1 || present(next) < per {
			t.Errorf("%d of %d blocks left RAM for %d, of which it has %d", gone, was, per, present(next))
		}
		names = append(names, next...)
	}
	if k.Metrics().EvictedBlocks == 0 {
		t.Error("RAM was never full")
	}
}
