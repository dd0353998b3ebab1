package objectstore

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

func newTestKeeper(budgetBytes int64, maxPacks int) *keeper {
	s := New(Config{BudgetBytes: budgetBytes, MaxPacks: maxPacks})
	s.Connect(Node{Changed: func(ids.BlockKey) {}})
	return &s.keeper
}

func (k *keeper) admits(anchor byte, bytes int64, now time.Time) bool {
	id := packID{anchor: ids.BlockKey{anchor}, parts: paging.PartsOf(0)}
	resp := k.reserve(reservation{id: id, bytes: bytes, expires: now.Add(reservationTTL)})
	return !resp.GetFull() && !resp.GetDuplicate()
}

// The first term is that of a restarted leader. Before the second, another node has led unnoticed.
func TestNewLeaderLeavesRoomForEarlierUploads(t *testing.T) {
	const nodes = 3 // each may have 10 bytes in flight
	k, now := newTestKeeper(100, 10), time.Now()
	for _, term := range []uint64{5, 7} {
		now = now.Add(time.Hour)
		k.observe(leadership{term, true}, nodes, now)
		k.settle(0, now.Add(-time.Second))
		if k.admits(1, 1, now) {
			t.Errorf("term %d: trusted a listing from before the term", term)
		}

		k.settle(60, now.Add(requestTimeout))
		if k.admits(1, 11, now) || !k.admits(1, 10, now) {
			t.Errorf("term %d: want room for exactly 10 bytes while earlier uploads may arrive", term)
		}
		k.settle(60, now.Add(2*reservationTTL))
		if !k.admits(2, 40, now) {
			t.Errorf("term %d: refused a pack after earlier uploads have ended", term)
		}
	}
}

func TestElectionEvictsOnlyWhatUploadsNeed(t *testing.T) {
	for name, test := range map[string]struct {
		nodes, stored, wantVictims int
		areSaved                   bool
	}{
		"small cluster":    {nodes: 3, stored: 90, wantVictims: 4},
		"large cluster":    {nodes: 64, stored: 90, wantVictims: 4},
		"half empty":       {nodes: 64, stored: 50},
		"saved by a drain": {nodes: 3, stored: 90, areSaved: true},
	} {
		k, now := newTestKeeper(100, 1000), time.Now()
		k.observe(leadership{1, true}, test.nodes, now.Add(-time.Minute))
		used := now.Add(-2 * newPackAge)
		if test.areSaved {
			k.beginSave(used)
		}
		for i := range byte(test.stored) {
			k.index.add(&packID{anchor: ids.BlockKey{i + 1}}, 1, used, true /* listed */)
		}
		k.settle(int64(test.stored), now)
		if len(k.victims()) > 0 || k.admits(200, 4, now) {
			t.Errorf("%s: evicted without an upload, or gave away the room of earlier uploads", name)
		}

		victims := len(k.victims())
		k.settle(int64(test.stored-victims), now)
		if victims != test.wantVictims || k.admits(200, 4, now) != (victims > 0) || k.admits(201, 1, now) {
			t.Errorf("%s: %d victims; want %d, and exactly that much room", name, victims, test.wantVictims)
		}
	}
}

func TestUploadsToAFullBucketContinueAfterAnElection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib}, nil /* refuse */)
		n.write("tenant", 0, 80, 16*kib)
		time.Sleep(10 * testPoll)

		n.keeper.observe(leadership{isLeader: false}, 3, time.Now())
		n.keeper.observe(leadership{isLeader: true}, 3, time.Now())
		written := n.write("tenant", 1, 8, 16*kib)
		time.Sleep(reservationTTL / 2)
		if got := n.stored(written); got != 8 {
			t.Errorf("the new leader has admitted %d of 8 blocks", got)
		}
	})
}

func TestUrgentUploadGetsTheNextRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, now := newTestKeeper(100, 10), time.Now()
		k.observe(leadership{isLeader: true}, 1, now)
		k.settle(100, now)
		urgent := reservation{bytes: 5, isUrgent: true}
		if !k.reserve(urgent).GetFull() || !k.awaitsListing() {
			t.Error("want a refusal, and a listing without a rest")
		}
		if k.settle(90, now); k.admits(1, 5, now) || k.reserve(urgent).GetFull() {
			t.Error("the urgent upload did not come first")
		}
		if time.Sleep(urgentTTL); !k.admits(1, 5, now) || k.awaitsListing() {
			t.Error("the urgency has not ended")
		}
	})
}

// One block is being uploaded by a node that never finishes, and another is too large for the bucket.
func TestSaveJudgesEachPack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib}, nil /* refuse */)
		var blocks []paging.BlockID
		for _, pageBytes := range []int{4 * kib, 256 * kib} {
			c := n.write("tenant", 0, 1, pageBytes)
			blocks = append(blocks, paging.BlockID{Namespace: c.ns, Hash: c.hashes[0]})
		}
		drafts, _ := n.cutPacks(n.withAncestors(blocks[:1], nil /* stopsAt */), nil /* victims */)
		n.keeper.reserve(reservation{id: drafts[0].packID, node: ids.NodeID{1}, expires: time.Now().Add(time.Hour)})

		isKept, err := n.Save(t.Context(), blocks)
		if err != nil || len(isKept) != 2 || !isKept[blocks[0]] || isKept[blocks[1]] {
			t.Errorf("Save = %v, %v; want only the first block to be kept", isKept, err)
		}
	})
}

func TestNewLeaderListsWithoutResting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib}, nil /* refuse */)
		n.bucket.listsSlowly.Store(true)
		time.Sleep(testPoll + slowListing)
		before := n.bucket.listings.Load()

		// The node's next look at its role finds that it has become the leader.
		n.keeper.observe(leadership{isLeader: false}, 1, time.Now())
		written := n.write("tenant", 0, paging.RunBlocks, 4*kib)
		time.Sleep(restFactor * slowListing / 2)

		if got := n.stored(written); got != paging.RunBlocks {
			t.Errorf("the new leader has admitted %d of %d blocks", got, paging.RunBlocks)
		}
		if got := n.bucket.listings.Load() - before; got != 1 {
			t.Errorf("the new leader has listed the bucket %d times, want once before it rests again", got)
		}
	})
}

func TestLostUploadCountsUntilItCannotArrive(t *testing.T) {
	k, now := newTestKeeper(100, 10), time.Now()
	k.observe(leadership{isLeader: true}, 1, now)
	k.settle(0, now)
	if !k.admits(1, 60, now) {
		t.Fatal("refused the first pack")
	}

	k.settle(0, now.Add(requestTimeout))
	if k.admits(2, 60, now) {
		t.Error("admitted more than the budget")
	}
	k.settle(0, now.Add(2*reservationTTL))
	if !k.admits(2, 60, now) {
		t.Error("the lost upload still counts")
	}
}

// The leader may evict a pack that it has just uploaded, before any listing has shown it.
func TestDeletedPackStopsCounting(t *testing.T) {
	b, err := bucket.Open("file://" + t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	s := New(Config{Bucket: b, BudgetBytes: 100, MaxPacks: 10})
	s.Connect(Node{Changed: func(ids.BlockKey) {}})
	s.epoch.Store(1)

	k, now := &s.keeper, time.Now()
	k.observe(leadership{isLeader: true}, 1, now)
	k.settle(0, now)
	if !k.admits(1, 95, now) {
		t.Fatal("refused the first pack")
	}
	s.index.add(&packID{anchor: ids.BlockKey{1}, parts: paging.PartsOf(0)}, 95, now, false /* listed */)
	if _, err := s.deleteAll(t.Context(), k.victims()); err != nil {
		t.Fatal(err)
	}

	k.settle(0, now)
	if !k.admits(2, 95, now) {
		t.Error("the deleted pack still counts")
	}
}

func TestNumberOfPacksIsLimited(t *testing.T) {
	const limit = 10
	k, now := newTestKeeper(1<<30, limit), time.Now()
	k.observe(leadership{isLeader: true}, 1, now)
	k.settle(0, now)
	for i := range byte(2 * limit) {
		k.index.add(&packID{anchor: ids.BlockKey{i + 1}}, 1, now, true /* listed */)
	}

	if k.index.len() != limit || k.admits(100, 1, now) || len(k.victims()) != 1 {
		t.Errorf("%d packs and %d victims, want %d, 1 and no room", k.index.len(), len(k.victims()), limit)
	}
}
