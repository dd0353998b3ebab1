package tier_test

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// longPrefix runs f with a chain of blocks on disk that is longer than RAM, and a
// device that holds so many of them.
func longPrefix(t *testing.T, pages int64, f func(t *testing.T, k *kit, disk *tiertest.Faulty, names []paging.BlockHash)) {
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 8<<20)}
		t.Cleanup(func() { disk.Close() })
		k := open(t, plain(pageBytes), 1<<20, tier.Config{Durable: disk, Device: openDevice(t, 2*pages*devicePage)})
		names := chain(1, 0, 150)
		for at := 0; at < len(names); at += 30 {
			k.toDiskAt(names[at:at+30], at)
		}
		f(t, k, disk, names)
		synctest.Wait()
	})
}

// toDiskAt is toDisk for a part of a chain.
func (k *kit) toDiskAt(names []paging.BlockHash, first int) {
	k.t.Helper()
	if out := k.put(names, first, 0, tier.CommitOptions{Durable: true}); !all(out, paging.OutcomeCommitted) {
		k.t.Fatalf("durable: %v", out)
	}
	if out, err := k.Demote(k.id, names, paging.TierRAM); err != nil || len(out) != len(names) {
		k.t.Fatalf("demote: %v, %v", out, err)
	}
}

func TestPrefixLongerThanRAMComesUpInPieces(t *testing.T) {
	longPrefix(t, 200, func(t *testing.T, k *kit, _ *tiertest.Faulty, names []paging.BlockHash) {
		before := k.Metrics()
		hold := k.up(names)
		if hold.Usable != len(names) || len(hold.Tiers) != len(names) || len(hold.Misses) != 0 {
			t.Fatalf("%d of %d blocks, %v", hold.Usable, len(names), hold.Misses)
		}
		k.served(hold, paging.TierNVMe)
		for row, name := range names {
			if !bytes.Equal(hold.Page(row, 0), k.content(name, 0)) {
				t.Fatalf("row %d has other bytes", row)
			}
		}
		m := k.Metrics()
		if m.Holds != before.Holds+1 || m.Fetches != before.Fetches+1 || m.RequestedBlocks != before.RequestedBlocks+150 || m.DiskHitBlocks != before.DiskHitBlocks+150 || m.LeasedBytes != 0 {
			t.Errorf("%d holds, %d fetches, %d requested, %d from disk, %d bytes of RAM leased", m.Holds-before.Holds, m.Fetches-before.Fetches,
				m.RequestedBlocks-before.RequestedBlocks, m.DiskHitBlocks-before.DiskHitBlocks, m.LeasedBytes)
		}
		again := k.up(names) // in one piece: nothing is to be brought up
		k.served(again, paging.TierHBM)
		if !hold.Release() || !again.Release() || k.Metrics().Holds != before.Holds {
			t.Errorf("%d holds are left", k.Metrics().Holds)
		}
	})
}

// The head is granted where the device, the disk or the time ends; no row is lost or
// counted twice.
func TestPiecesEnd(t *testing.T) {
	longPrefix(t, 100, func(t *testing.T, k *kit, _ *tiertest.Faulty, names []paging.BlockHash) {
		before := k.Metrics()
		hold := k.up(names)
		if hold.Usable < 90 || hold.Usable > 100 || hold.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("%d blocks on a device for 100: %v", hold.Usable, hold.Misses)
		}
		k.counted(hold, before)
		hold.Release()
	})
	longPrefix(t, 200, func(t *testing.T, k *kit, disk *tiertest.Faulty, names []paging.BlockHash) {
		if out, err := k.Drop(k.id, names[70:71]); err != nil || out[0] != paging.ItemAccepted {
			t.Fatal(out, err)
		}
		before := k.Metrics()
		hold := k.up(names)
		if hold.Usable != 70 || hold.Misses[0].Reason != paging.ReasonNotFound {
			t.Errorf("%d blocks before one that is not there: %v", hold.Usable, hold.Misses)
		}
		k.counted(hold, before)
		hold.Release()
	})
	longPrefix(t, 200, func(t *testing.T, k *kit, _ *tiertest.Faulty, names []paging.BlockHash) {
		before := k.Metrics()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		cancel()
		hold := k.fetch(ctx, tier.FetchRequest{Hashes: names, Target: paging.TierHBM})
		if hold.Usable != 0 || hold.Misses[0].Reason != paging.ReasonCancelled {
			t.Errorf("%d blocks of a call that was cancelled: %v", hold.Usable, hold.Misses)
		}
		k.counted(hold, before)
		hold.Release()
	})
}

// counted checks that the misses cover the rows that were not granted, once, and
// that each row was asked for once.
func (k *kit) counted(hold *tier.PinnedPages, before tier.Metrics) {
	k.t.Helper()
	at := hold.Usable
	for _, s := range hold.Misses {
		if s.Block != at {
			k.t.Errorf("misses %v after %d blocks", hold.Misses, hold.Usable)
		}
		at += s.Count
	}
	m := k.Metrics()
	if asked, missed := m.RequestedBlocks-before.RequestedBlocks, m.MissedBlocks-before.MissedBlocks; at != 150 || asked != 150 || missed != int64(150-hold.Usable) {
		k.t.Errorf("misses end at %d; %d blocks were asked for, %d missed", at, asked, missed)
	}
}
