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
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// A purge deletes all data of a namespace by raising its generation number. Old blocks miss at
// once, and are then removed from memory and erased from the disks in the background.

// purgeEverything moves every namespace to generation 7.
var purgeEverything = paging.PurgeList{{Generation: 7}}

// purgeIsDone reports whether the purged blocks have been dropped and the attached disks erased.
func (cache *testCache) purgeIsDone() bool {
	p := cache.PurgeProgress()
	return !p.Dropping && len(p.ErasingDisks) == 0
}

// A purge hides blocks in every state: on disk, leased to a reader, being flushed, and reserved by
// a writer. The reader keeps its pages until it releases them.
func TestPurgeFencesReadersAndWriters(t *testing.T) {
	runWithDisk(t, func(t *testing.T, cache *testCache, disk *tiertest.Faulty) {
		onDisk, leased := promptHashes(1, 4), promptHashes(2, 4)
		flushing, reserved := promptHashes(3, 1), promptHashes(4, 1)
		cache.putOnDiskOnly(onDisk)
		cache.putPrefix(leased)
		pinned := cache.fetch(t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: leased})

		// One block is on its way to the disk, and another is being written by an engine.
		resume := make(chan struct{})
		disk.SetStore(func(context.Context, []storage.Page) error { <-resume; return nil })
		cache.putPrefix(flushing)
		cache.Cluster().RequestFlush(cache.nsID, flushing)
		res, _, _, err := cache.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: cache.nsID, Hashes: reserved, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		defer res.Abort()
		synctest.Wait()

		cache.SetPurges(purgeEverything)
		out, err := res.Commit(t.Context(),
			[]tier.CommitRow{cache.commitRow(res, 0, reserved[0], cache.ns.Layout.AllParts())}, tier.CommitOptions{})
		if err != nil || !allOutcomesAre(out, paging.OutcomePurged) {
			t.Errorf("commit after the purge = %v, %v; want purged", out, err)
		}
		for _, hashes := range [][]paging.BlockHash{onDisk, leased, flushing, reserved} {
			if cache.fetchPrefixLen(hashes) != 0 {
				t.Errorf("block %s hits after the purge", hashes[0].Short())
			}
		}

		// Store the same blocks again right after the purge. The new copies must survive when the
		// purged copies are removed in the background.
		if out := cache.putPrefix(leased); !allOutcomesAre(out, paging.OutcomeCommitted) {
			t.Errorf("put after the purge = %v, want all committed", out)
		}
		time.Sleep(time.Second)
		if cache.purgeIsDone() {
			t.Error("the purge is done while a purged page is being written")
		}

		// Once the flush ends, the purge completes, and only the four rewritten blocks remain.
		close(resume)
		time.Sleep(time.Minute)
		cache.verifyPages(pinned, leased)
		pinned.Release()
		if !cache.purgeIsDone() || cache.fetchPrefixLen(leased) != 4 || cache.fetchPrefixLen(flushing) != 0 ||
			disk.Usage().Pages != 4 {
			t.Errorf("got progress %+v and %d pages on disk, want a finished purge and the 4 new blocks",
				cache.PurgeProgress(), disk.Usage().Pages)
		}
		if stored := disk.Namespaces(); len(stored) != 1 || stored[0].Generation != 7 {
			t.Errorf("the disk lists namespaces %+v, want one of generation 7", stored)
		}
	})
}

// A disk that was detached during a purge is purged when it is attached again.
func TestPurgeAppliesToReattachedDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(4 * mib)
		cache := openCache(t, singlePartNamespace(pageBytes), mib, tier.Config{}, disk)
		hashes := promptHashes(1, 4)
		cache.putOnDiskOnly(hashes)
		cache.DetachDisk(0)
		disk.Close()

		cache.SetPurges(purgeEverything)
		time.Sleep(time.Second)
		if p := cache.PurgeProgress(); len(p.OfflineDisks) != 1 {
			t.Errorf("got progress %+v, want one offline disk", p)
		}

		disk = disk.Reopen()
		if err := cache.AttachDisk(t.Context(), 0, disk, nil); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		if cache.fetchPrefixLen(hashes) != 0 || disk.Usage().Pages != 0 || len(disk.Namespaces()) != 0 ||
			!cache.purgeIsDone() {
			t.Errorf("got %d hits and progress %+v, want an empty disk and a finished purge",
				cache.fetchPrefixLen(hashes), cache.PurgeProgress())
		}
	})
}

// BenchmarkPurge purges a million blocks, and measures the fetch latency of another namespace during
// the purge and on an idle node.
func BenchmarkPurge(b *testing.B) {
	for b.Loop() {
		d := &indexOnlyDisk{ns: singlePartNamespace(256 << 10), pages: 1 << 20}
		d.Durable = tiertest.NewMap(1 << 50)
		cache := openCache(b, singlePartNamespace(pageBytes), mib, tier.Config{}, d)
		hashes := promptHashes(1, 16)
		cache.putPrefix(hashes)
		runtime.GC()

		// fetchP99 repeats a fetch while more returns true, and returns the 99th percentile
		// latency.
		fetchP99 := func(more func(fetches int) bool) time.Duration {
			var times []time.Duration
			for more(len(times)) {
				time.Sleep(100 * time.Microsecond)
				start := time.Now()
				pinned, err := cache.Fetch(b.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes})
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
		cache.SetPurges(paging.PurgeList{{Selector: paging.Selector{Namespace: d.ns.ID()}, Generation: 1}})
		b.ReportMetric(float64(time.Since(start).Microseconds()), "µs-to-stop-hits")
		busy := fetchP99(func(fetches int) bool { return fetches == 0 || cache.PurgeProgress().Dropping })
		b.ReportMetric(time.Since(start).Seconds(), "s-to-drop")
		b.ReportMetric(float64(idle.Microseconds()), "µs-p99-idle")
		b.ReportMetric(float64(busy.Microseconds()), "µs-p99-purging")
	}
}
