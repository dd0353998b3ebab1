package objectstore

import (
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
)

var errInjected = errors.New("injected fault")

// The store evicts most of what it receives, and can never take one of the blocks.
func TestEvictedPacksAreNotUploadedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const chains = 48
		n := startUploadNode(t, Config{BudgetBytes: mib}, nil)
		n.write("a", 0, 1, 256*kib)
		for i := range chains {
			n.write("a", i, 12, 4*kib)
		}
		n.expectIdle(1)
		if got := n.bucket.attempts.Load(); got != chains || n.Status().DeletedBytes == 0 {
			t.Errorf("%d uploads of %d packs; status: %v", got, chains, n.Status())
		}
	})
}

func TestBadPacksCostOnlyTheirOwnBlocks(t *testing.T) {
	const packs = 12
	for _, c := range []struct {
		err         error
		first, last uint32 // the bad packs
	}{
		{errInjected, 1, 1},
		{bucket.ErrObject, packs - 1, packs - 1},
		{errInjected, 0, 9}, // at first, this looks like an outage
	} {
		synctest.Test(t, func(t *testing.T) {
			n := startUploadNode(t, Config{BudgetBytes: 64 * mib}, func(p packID) error {
				if i := p.position / paging.RunBlocks; i >= c.first && i <= c.last {
					return c.err
				}
				return nil
			})
			written, bad := n.write("a", 0, packs*paging.RunBlocks, kib), int(c.last-c.first+1)
			n.expectIdle(uint64(bad * paging.RunBlocks))
			if got := n.stored(written); got != (packs-bad)*paging.RunBlocks {
				t.Errorf("%v: %d blocks are stored", c, got)
			}
		})
	}
}

func TestLoneBadPackIsNoOutage(t *testing.T) {
	for _, err := range []error{errInjected, bucket.ErrObject, bucket.ErrThrottled} {
		synctest.Test(t, func(t *testing.T) {
			n := startUploadNode(t, Config{BudgetBytes: mib}, func(packID) error { return err })
			n.write("a", 0, 4, kib)
			n.expectIdle(4)
			noError(t, n.bucket.List(t.Context(), packsDir, func(o bucket.Object) bool {
				t.Errorf("%s is left behind", o.Name)
				return true
			}))
		})
	}
}

func TestFullStoreIsAnOutageAlthoughAProbeFits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib}, func(packID) error { return paging.ErrNoSpace })
		n.write("a", 0, 4, kib)
		time.Sleep(100 * testPoll)
		if s := n.Status(); s.Problem == "" || s.SkippedBlocks != 0 {
			t.Errorf("status = %v, want a problem and no skipped blocks", s)
		}
	})
}

func TestUploadsOutlastAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const polls, packs = 100, 20
		var isUp atomic.Bool
		var salts sync.Map
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib}, func(p packID) error {
			if _, isReused := salts.LoadOrStore(p.salt, true); isReused {
				t.Error("two attempts share a salt")
			}
			if isUp.Load() {
				return nil
			}
			return errors.Join(errInjected, bucket.ErrObject) // as with read-only credentials
		})
		n.bucket.refusesProbes.Store(true)
		written := n.write("a", 0, packs*paging.RunBlocks, kib)
		time.Sleep(polls * testPoll)
		if s := n.Status(); !strings.Contains(s.Problem, "injected") || n.bucket.attempts.Load() > polls*packs/4 {
			t.Errorf("status after %d attempts: %v", n.bucket.attempts.Load(), s)
		}

		isUp.Store(true)
		n.expectIdle(0)
		if got := n.stored(written); got != len(written.hashes) {
			t.Errorf("%d of %d blocks are stored", got, len(written.hashes))
		}
	})
}

func TestAlarmEndsWithTheFailingBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib}, func(packID) error { return errInjected })
		written := n.write("a", 0, 4, kib)
		time.Sleep(2 * testPoll)
		_, err := n.node.Hierarchy.Drop(written.ns, written.hashes)
		noError(t, err)
		n.expectIdle(4)
	})
}

func TestEvictedBlockDoesNotCostItsPack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: mib, Bandwidth: kib}, nil)
		written := n.write("a", 0, paging.RunBlocks, kib)
		time.Sleep(2 * testPoll) // the pack is cut, and waits for bandwidth
		_, err := n.node.Hierarchy.Drop(written.ns, written.hashes[30:])
		noError(t, err)
		n.expectIdle(2)
		if got := n.stored(written); got != 30 {
			t.Errorf("%d blocks are stored, want 30", got)
		}
	})
}

func TestTenantsShareTheBandwidth(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// One tenant is first, and its packs are 8 times as large. A page takes a quarter of a second.
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: 16 * kib}, nil)
		large := n.write("large", 0, 512, 4*kib)
		time.Sleep(testPoll)
		var small []chain
		for i := range 64 {
			small = append(small, n.write("small", i, 4, 4*kib))
		}
		time.Sleep(testPoll)

		largeBefore, smallBefore := n.stored(large), n.stored(small...)
		time.Sleep(64 * time.Second)
		for _, got := range []int{n.stored(large) - largeBefore, n.stored(small...) - smallBefore} {
			if got < 120 || got > 136 {
				t.Errorf("a tenant has uploaded %d of 256 pages", got)
			}
		}
	})
}

func TestDrainGoesBeforeTheBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startUploadNode(t, Config{BudgetBytes: 64 * mib, Bandwidth: 16 * kib}, nil)
		backlog := n.write("a", 0, 256, 4*kib)
		time.Sleep(testPoll)

		urgent, before := n.write("a", 1, 1, 4*kib), n.stored(backlog)
		_, err := n.Save(t.Context(), []paging.BlockID{{Namespace: urgent.ns, Hash: urgent.hashes[0]}})
		noError(t, err)
		if n.stored(urgent) != 1 || n.stored(backlog) != before {
			t.Errorf("the drain has waited for %d blocks", n.stored(backlog)-before)
		}
		n.expectIdle(0)
		if got := n.bucket.attempts.Load(); got != 9 {
			t.Errorf("%d uploads of 9 packs", got)
		}
	})
}

// Some blocks wait for a retry, and others for their first turn.
func TestFlushRetriesBriefly(t *testing.T) {
	for failures, want := range map[int64]int{1: 8, 3: 8, 100: 0} {
		synctest.Test(t, func(t *testing.T) {
			var attempts atomic.Int64
			n := startUploadNode(t, Config{BudgetBytes: mib}, func(packID) error {
				if attempts.Add(1) <= failures {
					return errInjected
				}
				return nil
			})
			failed := n.write("a", 0, 4, kib)
			time.Sleep(testPoll)
			fresh := n.write("b", 0, 4, kib)

			n.Flush(t.Context())
			if got := n.stored(failed, fresh); got != want {
				t.Errorf("with %d failures, %d blocks are stored, want %d", failures, got, want)
			}
		})
	}
}
