package tier_test

import (
	"context"
	"runtime"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// A purge deletes all data of a namespace by raising its generation number. Old blocks miss at
// once, and are then removed from memory and erased from the disks in the background.

// purgeEverything moves every namespace to generation 7.
var purgeEverything = paging.PurgeList{{Generation: 7}}

// purgeIsDone reports whether the purged blocks have been dropped and the attached disks erased.
func (k *kit) purgeIsDone() bool {
	p := k.PurgeProgress()
	return !p.Dropping && len(p.ErasingDisks) == 0
}

// A purge hides blocks in every state: on disk, leased to a reader, being flushed, and reserved by
// a writer. The reader keeps its pages until it releases them.
func TestPurgeFencesReadersAndWriters(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		onDisk, leased, flushing, reserved := chain(1, 0, 4), chain(2, 0, 4), chain(3, 0, 1), chain(4, 0, 1)
		k.toDisk(onDisk)
		k.putPrefix(leased)
		pinned := k.fetch(t.Context(), tier.FetchRequest{Namespace: k.id, Hashes: leased})

		// One block is on its way to the disk, and another is being written by an engine.
		resume := make(chan struct{})
		disk.SetStore(func(context.Context, []tier.Page) error { <-resume; return nil })
		k.putPrefix(flushing)
		k.RequestFlush(k.id, flushing)
		res, _, _, err := k.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: k.id, Hashes: reserved, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		defer res.Abort()
		synctest.Wait()

		k.SetPurges(purgeEverything)
		res.Commit(t.Context(),
			[]tier.CommitRow{k.commitRow(res, 0, reserved[0], k.ns.Layout.AllParts())}, tier.CommitOptions{})
		for _, hashes := range [][]paging.BlockHash{onDisk, leased, flushing, reserved} {
			if k.usablePrefix(hashes) != 0 {
				t.Errorf("block %s hits after the purge", hashes[0].Short())
			}
		}

		// A block that is stored again at once must survive the removal of its predecessor.
		if out := k.putPrefix(leased); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("put after the purge = %v, want all committed", out)
		}
		time.Sleep(time.Second)
		if k.purgeIsDone() {
			t.Error("the purge is done while a purged page is being written")
		}

		// Once the flush ends, the purge completes, and only the four rewritten blocks remain.
		close(resume)
		time.Sleep(time.Minute)
		k.verify(pinned, leased)
		pinned.Release()
		if !k.purgeIsDone() || k.usablePrefix(leased) != 4 || k.usablePrefix(flushing) != 0 || disk.Usage().Pages != 4 {
			t.Errorf("got progress %+v and %d pages on disk, want a finished purge and the 4 new blocks", k.PurgeProgress(), disk.Usage().Pages)
		}
		if stored := disk.Namespaces(); len(stored) != 1 || stored[0].Generation != 7 {
			t.Errorf("the disk lists namespaces %+v, want one of generation 7", stored)
		}
	})
}

// A disk that was detached during a purge is purged when it is attached again.
func TestPurgeAppliesToReattachedDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 4<<20)
		k := open(t, plain(pageBytes), 1<<20, tier.Config{}, disk)
		hashes := chain(1, 0, 4)
		k.toDisk(hashes)
		k.DetachDisk(0)
		disk.Close()

		k.SetPurges(purgeEverything)
		time.Sleep(time.Second)
		if p := k.PurgeProgress(); len(p.OfflineDisks) != 1 {
			t.Errorf("got progress %+v, want one offline disk", p)
		}

		disk = disk.Reopen()
		if err := k.AttachDisk(t.Context(), 0, disk, nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if k.usablePrefix(hashes) != 0 || disk.Usage().Pages != 0 || len(disk.Namespaces()) != 0 || !k.purgeIsDone() {
			t.Errorf("got %d hits and progress %+v, want an empty disk and a finished purge", k.usablePrefix(hashes), k.PurgeProgress())
		}
	})
}

// BenchmarkPurge purges a million blocks, and compares another namespace's fetches meanwhile with
// those on an idle node.
func BenchmarkPurge(b *testing.B) {
	for b.Loop() {
		d := &emptyDisk{ns: plain(256 << 10), pages: 1 << 20}
		d.Durable = tiertest.NewMap(paging.TierNVMe, 1<<50)
		k := open(b, plain(pageBytes), 1<<20, tier.Config{}, d)
		hashes := chain(1, 0, 16)
		k.putPrefix(hashes)
		runtime.GC()

		// fetchP99 repeats a fetch while more returns true, and returns the 99th percentile
		// latency.
		fetchP99 := func(more func(fetches int) bool) time.Duration {
			var times []time.Duration
			for more(len(times)) {
				time.Sleep(100 * time.Microsecond)
				start := time.Now()
				pinned, err := k.Fetch(b.Context(), tier.FetchRequest{Namespace: k.id, Hashes: hashes})
				if err != nil {
					b.Fatal(err)
				}
				pinned.Release()
				times = append(times, time.Since(start))
			}
			slices.Sort(times)
			return times[len(times)*99/100]
		}
		idle := fetchP99(func(fetches int) bool { return fetches < 1000 })

		start := time.Now()
		k.SetPurges(paging.PurgeList{{Selector: paging.Selector{Namespace: d.ns.ID()}, Generation: 1}})
		b.ReportMetric(float64(time.Since(start).Microseconds()), "µs-to-stop-hits")
		busy := fetchP99(func(fetches int) bool { return fetches == 0 || k.PurgeProgress().Dropping })
		b.ReportMetric(time.Since(start).Seconds(), "s-to-drop")
		b.ReportMetric(float64(idle.Microseconds()), "µs-p99-idle")
		b.ReportMetric(float64(busy.Microseconds()), "µs-p99-purging")
	}
}
