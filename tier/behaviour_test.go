package tier_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

const pageBytes = 16384

// inBubble runs a test in fake time with a Hierarchy of 1 MiB of RAM, 63 pages,
// over a map as disk that holds four times that.
func inBubble(t *testing.T, test func(t *testing.T, k *kit, disk *tiertest.Faulty)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 4<<20)}
		t.Cleanup(func() { disk.Close() })
		test(t, open(t, plain(pageBytes), 1<<20, tier.Config{Durable: disk}), disk)
	})
}

// inRAM does the same without a disk.
func inRAM(t *testing.T, test func(t *testing.T, k *kit)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) { test(t, open(t, plain(pageBytes), 1<<20, tier.Config{})) })
}

const ramPages = 63

// toDisk stores a chain and leaves it on disk only.
func (k *kit) toDisk(names []paging.BlockHash) {
	k.t.Helper()
	if out := k.put(names, 0, 0, tier.CommitOptions{Durable: true}); !all(out, paging.OutcomeCommitted) {
		k.t.Fatalf("store: %v", out)
	}
	if _, err := k.Demote(k.id, names, paging.TierRAM); err != nil {
		k.t.Fatal(err)
	}
	for _, name := range names {
		if ram, disk := k.where(name); ram || !disk {
			k.t.Fatalf("block %x: in RAM %v, on disk %v", number(name), ram, disk)
		}
	}
}

// where tells whether all parts of a block are in RAM and on disk.
func (k *kit) where(name paging.BlockHash) (inRAM, onDisk bool) {
	ram, disk := k.Resident(paging.BlockID{Namespace: k.id, Hash: name})
	all := k.ns.Layout.AllParts()
	return ram == all, disk == all
}

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestConcurrentFetchesShareALoad(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		names := chain(1, 0, 4)
		k.toDisk(names)
		disk.SetLoad(func(context.Context, tier.Page) error { time.Sleep(time.Second); return nil })
		before := disk.Loads.Load()
		var wg sync.WaitGroup
		for range 16 {
			wg.Go(func() {
				hold := k.fetch(within(t, 5*time.Second), tier.FetchRequest{Hashes: names})
				if hold.Usable != 4 || !slices.Equal(hold.Tiers, []paging.Tier{paging.TierNVMe, paging.TierNVMe, paging.TierNVMe, paging.TierNVMe}) {
					t.Errorf("usable %d from %v", hold.Usable, hold.Tiers)
				}
				hold.Release()
			})
		}
		wg.Wait()
		if got := disk.Loads.Load() - before; got != 4 {
			t.Errorf("%d loads for 4 pages", got)
		}
	})
}

// What is not loaded in time is a shortfall; the load that runs becomes cache,
// the ones that no worker began give their slots back.
func TestFetchDeadline(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		names := chain(1, 0, 20)
		k.toDisk(names)
		disk.SetLoad(func(context.Context, tier.Page) error { time.Sleep(30 * time.Second); return nil })
		began := time.Now()
		hold := k.fetch(within(t, 2*time.Second), tier.FetchRequest{Hashes: names})
		if d := time.Since(began); d != 2*time.Second || hold.Usable != 0 {
			t.Errorf("usable %d after %v", hold.Usable, d)
		}
		if want := []paging.MissRange{{Block: 0, Count: 20, Reason: paging.ReasonTimeout}}; !slices.Equal(hold.Misses, want) {
			t.Errorf("misses %+v, want %+v", hold.Misses, want)
		}
		hold.Release()
		if got, want := k.Metrics().InFlightBytes, int64(8*pageBytes); got != want {
			t.Errorf("%d bytes are in flight, want those of the 8 workers, %d", got, want)
		}
		if out := k.put(chain(2, 0, 5), 0, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
			t.Errorf("other blocks while the disk hangs: %v", out)
		}
		if got := k.usable(chain(2, 0, 5)); got != 5 {
			t.Errorf("%d other blocks are served", got)
		}
		time.Sleep(40 * time.Second)
		hold = k.fetch(t.Context(), tier.FetchRequest{Hashes: names, Resident: true})
		if hold.Usable != 8 {
			t.Errorf("%d blocks became cache, want 8", hold.Usable)
		}
		hold.Release()
	})
}

func TestExpiredFetchGrantsWhatIsResident(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		names := chain(1, 0, 6)
		k.put(names[:3], 0, 0, tier.CommitOptions{})
		k.toDisk(chain(1, 3, 3))
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		hold := k.fetch(ctx, tier.FetchRequest{Hashes: names})
		if hold.Usable != 3 || len(hold.Misses) != 1 || hold.Misses[0] != (paging.MissRange{Block: 3, Count: 3, Reason: paging.ReasonCancelled}) {
			t.Errorf("usable %d, misses %+v", hold.Usable, hold.Misses)
		}
		hold.Release()
	})
}

func TestFullOfLeases(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		k.toDisk(chain(9, 0, 1))
		names := chain(1, 0, ramPages)
		if out := k.put(names, 0, 0, tier.CommitOptions{Durable: true}); !all(out, paging.OutcomeCommitted) {
			t.Fatal(out)
		}
		leases := k.fetch(t.Context(), tier.FetchRequest{Hashes: names})
		began := time.Now()
		hold := k.fetch(within(t, time.Minute), tier.FetchRequest{Hashes: chain(9, 0, 1)})
		if hold.Usable != 0 || hold.Misses[0].Reason != paging.ReasonNoSpace {
			t.Errorf("fetch: usable %d, %+v", hold.Usable, hold.Misses)
		}
		hold.Release()
		if out := k.put(chain(2, 0, 2), 0, 0, tier.CommitOptions{}); out[0] != paging.OutcomeNoSpace || out[1] != paging.OutcomeNotReached {
			t.Errorf("reserve: %v", out)
		}
		if d := time.Since(began); d != 0 {
			t.Errorf("answered after %v, want at once", d)
		}
		k.verify(leases, names)
		if !leases.Release() {
			t.Error("a leased slot was reused")
		}
		if got := k.usable(chain(9, 0, 1)); got != 1 {
			t.Errorf("usable %d once there is room", got)
		}
	})
}

// The head of a prefix that is longer than RAM is granted, whatever of its tail
// is resident.
func TestPrefixLongerThanRAM(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		names := chain(1, 0, 100)
		k.toDisk(names[:50])
		if out := k.put(names[50:], 50, 0, tier.CommitOptions{Durable: true}); !all(out, paging.OutcomeCommitted) {
			t.Fatal(out)
		}
		for range 2 {
			before := disk.Loads.Load()
			hold := k.fetch(within(t, time.Second), tier.FetchRequest{Hashes: names})
			if hold.Usable < ramPages-3 {
				t.Errorf("usable %d of %d that fit RAM: %+v", hold.Usable, ramPages, hold.Misses)
			}
			if want := (paging.MissRange{Block: hold.Usable, Count: 100 - hold.Usable, Reason: paging.ReasonNoSpace}); hold.Misses[0] != want {
				t.Errorf("misses %+v, want %+v", hold.Misses, want)
			}
			hold.Release()
			if got := disk.Loads.Load() - before; got > int64(hold.Usable) {
				t.Errorf("%d loads for %d pages: it thrashes", got, hold.Usable)
			}
		}
	})
}

// It is too where the tail was written a moment ago and is in RAM alone: that is written
// down first.
func TestPrefixLongerThanRAMJustWritten(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		names := chain(1, 0, 100)
		k.toDisk(names[:50])
		if out := k.put(names[50:], 50, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
			t.Fatal(out)
		}
		hold := k.fetch(within(t, time.Second), tier.FetchRequest{Hashes: names})
		if hold.Usable < ramPages-3 {
			t.Errorf("usable %d of %d that fit RAM: %+v", hold.Usable, ramPages, hold.Misses)
		}
		hold.Release()
		if m := k.Metrics(); m.EvictedUncopied != 0 {
			t.Errorf("%d blocks are lost", m.EvictedUncopied)
		}
	})
}

// Where writing others down makes the room, the end of a prefix that fits is not given up.
func TestPrefixWaitsForOthersToBeWritten(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		names := chain(1, 0, 40)
		k.toDisk(names[:20])
		for _, x := range []struct {
			names []paging.BlockHash
			first int
		}{{chain(2, 0, 35), 0}, {names[20:], 20}} {
			if out := k.put(x.names, x.first, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
				t.Fatal(out)
			}
		}
		hold := k.fetch(within(t, time.Second), tier.FetchRequest{Hashes: names})
		if hold.Usable != len(names) {
			t.Errorf("usable %d of %d: %+v", hold.Usable, len(names), hold.Misses)
		}
		hold.Release()
	})
}

func TestFailedLoads(t *testing.T) {
	for _, test := range []struct {
		err    error
		reason paging.Reason
		kept   bool
	}{
		{paging.ErrCorrupt, paging.ReasonCorrupt, false},
		{paging.ErrIdentity, paging.ReasonIdentity, false},
		{paging.ErrIO, paging.ReasonIO, false},
		{paging.ErrUnavailable, paging.ReasonIO, true},
	} {
		inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
			names := chain(1, 0, 10)
			k.toDisk(names)
			disk.SetLoad(func(_ context.Context, p tier.Page) error {
				if p.ID.Hash == names[6] {
					return test.err
				}
				return nil
			})
			hold := k.fetch(within(t, time.Second), tier.FetchRequest{Hashes: names})
			if hold.Usable != 6 || hold.Misses[0] != (paging.MissRange{Block: 6, Count: 1, Reason: test.reason}) {
				t.Errorf("%v: usable %d, %+v", test.err, hold.Usable, hold.Misses)
			}
			hold.Release()
			disk.SetLoad(nil)
			if got, want := k.usable(names), map[bool]int{true: 10, false: 6}[test.kept]; got != want {
				t.Errorf("%v: usable %d afterwards, want %d", test.err, got, want)
			}
			m := k.Metrics()
			if m.CorruptPages+m.IdentityPages+m.LoadErrors != 1 || (m.DroppedCopies == 1) == test.kept {
				t.Errorf("%v: counted %+v", test.err, m)
			}
			if out := k.put(names[6:7], 6, 0, tier.CommitOptions{}); (out[0] == paging.OutcomeCommitted) == test.kept {
				t.Errorf("%v: storing it again: %v", test.err, out)
			}
		})
	}
}

func TestCommitTwice(t *testing.T) {
	inRAM(t, func(t *testing.T, k *kit) {
		names := chain(1, 0, 2)
		a, _, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: names, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		rows := []tier.CommitRow{k.row(a, 0, names[0], 1)}
		commit := func(rows []tier.CommitRow) paging.Outcome {
			out, err := a.Commit(t.Context(), rows, tier.CommitOptions{})
			if err != nil {
				t.Fatal(err)
			}
			return out[0]
		}
		other := []tier.CommitRow{{Row: 0, Src: [][]byte{make([]byte, pageBytes)}}}
		for i, want := range []paging.Outcome{paging.OutcomeCommitted, paging.OutcomeDuplicate, paging.OutcomeDuplicateDivergent} {
			if got := commit([][]tier.CommitRow{rows, rows, other}[i]); got != want {
				t.Errorf("commit %d: %d, want %d", i, got, want)
			}
		}
		if got := k.usable(names); got != 1 { // with the first bytes
			t.Errorf("usable %d", got)
		}
		_, out, wait, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: append(chain(1, 0, 2), names...), Deadline: time.Now().Add(time.Second)})
		if err != nil || !slices.Equal(out, []paging.Outcome{paging.OutcomeExists, paging.OutcomeInFlight, paging.OutcomeExists, paging.OutcomeInFlight}) || wait != time.Minute {
			t.Errorf("another reservation: %v, wait %v, %v", out, wait, err)
		}
		if _, err := a.Commit(t.Context(), []tier.CommitRow{{Row: 1, Src: [][]byte{make([]byte, 3)}}}, tier.CommitOptions{}); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("a page of the wrong length: %v", err)
		}
		a.Abort()
		a.Abort()
		if out := k.put(append(names[1:2:2], names[1]), 1, 0, tier.CommitOptions{}); !slices.Equal(out, []paging.Outcome{paging.OutcomeCommitted, paging.OutcomeRepeated}) {
			t.Errorf("after the abort: %v", out)
		}
	})
}

// What a reservation set aside is free at its deadline, without a Tick, and it can
// no longer be committed.
func TestReservationExpires(t *testing.T) {
	inRAM(t, func(t *testing.T, k *kit) {
		names := chain(1, 0, ramPages)
		reserve := func() (*tier.Reservation, []paging.Outcome) {
			a, out, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: names, Deadline: time.Now().Add(time.Minute)})
			if err != nil {
				t.Fatal(err)
			}
			return a, out
		}
		first, out := reserve()
		if !all(out, paging.OutcomeGranted) {
			t.Fatal(out)
		}
		if out := k.put(chain(2, 0, 1), 0, 0, tier.CommitOptions{}); out[0] != paging.OutcomeNoSpace {
			t.Errorf("all is set aside, and yet %v", out)
		}
		late := k.row(first, 0, names[0], 1)
		time.Sleep(time.Minute)
		if out := k.put(chain(2, 0, 1), 0, 0, tier.CommitOptions{}); out[0] != paging.OutcomeCommitted {
			t.Errorf("after the deadline: %v", out)
		}
		second, out := reserve()
		if out[0] != paging.OutcomeGranted {
			t.Errorf("the same blocks after the deadline: %v", out[:2])
		}
		if out, err := first.Commit(t.Context(), []tier.CommitRow{late}, tier.CommitOptions{}); err != nil || out[0] != paging.OutcomeExpired {
			t.Errorf("a late commit: %v, %v", out, err)
		}
		second.Abort()
		if m := k.Metrics(); m.InFlightBytes != 0 || m.ExpiredReservations != 1 {
			t.Errorf("%d bytes in flight, %d reservations expired", m.InFlightBytes, m.ExpiredReservations)
		}
	})
}

// Parts of one block from two writers make it usable; without the second it is
// dropped a minute after the first.
func TestIncompleteBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := open(t, layouts()["ranks"], 1<<20, tier.Config{})
		commit := func(name paging.BlockHash, part int) paging.Outcome {
			parts := paging.PartSet(0).With(part)
			a, out, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: []paging.BlockHash{name}, Parts: parts, Want: 3, Deadline: time.Now().Add(time.Minute)})
			if err != nil || a == nil {
				t.Fatalf("reserve part %d: %v, %v", part, out, err)
			}
			defer a.Abort()
			got, err := a.Commit(t.Context(), []tier.CommitRow{k.row(a, 0, name, parts)}, tier.CommitOptions{})
			if err != nil {
				t.Fatal(err)
			}
			return got[0]
		}
		names := chain(1, 0, 2)
		commit(names[0], 0)
		commit(names[1], 0)
		time.Sleep(30 * time.Second)
		commit(names[0], 1)
		k.Tick()
		if got := k.usable(names); got != 1 {
			t.Errorf("usable %d with the second part of the first block", got)
		}
		if got := k.fetch(t.Context(), tier.FetchRequest{Hashes: names, Parts: 1}); got.Usable != 2 {
			t.Errorf("part 0 alone: usable %d", got.Usable)
		} else {
			time.Sleep(31 * time.Second)
			k.Tick()
			k.Tick()             // once is enough
			k.verify(got, names) // dropped, but leased
			got.Release()
		}
		if m := k.Metrics(); m.IncompleteBlocks != 1 || m.Blocks != 1 || m.IncompleteOpen != 0 {
			t.Errorf("%d incomplete blocks dropped, %d blocks left", m.IncompleteBlocks, m.Blocks)
		}
	})
}

func TestDrop(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		names := chain(1, 0, 3)
		k.put(names, 0, 0, tier.CommitOptions{Durable: true})
		hold := k.fetch(t.Context(), tier.FetchRequest{Hashes: names[:1]})
		if out, err := k.Drop(k.id, chain(1, 0, 4)); err != nil || !slices.Equal(out, []paging.ItemOutcome{paging.ItemDeferred, paging.ItemAccepted, paging.ItemAccepted, paging.ItemMissing}) {
			t.Errorf("drop: %v, %v", out, err)
		}
		if got := k.usable(names); got != 0 {
			t.Errorf("usable %d after the drop", got)
		}
		if out := k.put(names, 0, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
			t.Errorf("storing them anew while the old is leased: %v", out)
		}
		k.verify(hold, names)
		if !hold.Release() {
			t.Error("the leased slot was reused")
		}
		if m := k.Metrics(); m.Blocks != 3 {
			t.Errorf("%d blocks", m.Blocks)
		}
	})
}

// Demote takes nothing out of RAM that is nowhere else, complete or not.
func TestDemoteOfIncompleteBlocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 4<<20)
		defer disk.Close()
		k := open(t, layouts()["ranks"], 1<<20, tier.Config{Durable: disk})
		name := chain(1, 0, 1)
		a, _, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: name, Parts: 1, Want: 3, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := a.Commit(t.Context(), []tier.CommitRow{k.row(a, 0, name[0], 1)}, tier.CommitOptions{}); err != nil {
			t.Fatal(err)
		}
		a.Abort()
		out, err := k.Demote(k.id, name, paging.TierRAM)
		outcomes(t, out, err, paging.ItemDeferred)
		synctest.Wait()
		if ram, disk := k.Resident(paging.BlockID{Namespace: k.id, Hash: name[0]}); ram != 0 || disk != 1 {
			t.Errorf("parts %b in RAM, %b on disk", ram, disk)
		}
		if hold := k.fetch(t.Context(), tier.FetchRequest{Hashes: name, Parts: 1}); hold.Usable != 1 {
			t.Errorf("usable %d", hold.Usable)
		} else {
			hold.Release()
		}
	})
}

// Parts that came first stay until the disk has them while others of their blocks are still
// being written, also where RAM is full and the disk behind.
func TestRanksThatWriteMoreThanRAMHolds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 4<<20)}
		defer disk.Close()
		disk.SetStore(func(context.Context, []tier.Page) error { time.Sleep(time.Second); return nil })
		k := open(t, layouts()["ranks"], 1<<20, tier.Config{Durable: disk})
		names := chain(1, 0, ramPages+20)
		for rank := range 2 {
			parts := paging.PartSet(0).With(rank)
			a, _, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: names, Parts: parts, Want: 3, Deadline: time.Now().Add(time.Minute)})
			if err != nil {
				t.Fatal(err)
			}
			var rows []tier.CommitRow
			for i := range names {
				rows = append(rows, k.row(a, i, names[i], parts))
			}
			if out, err := a.Commit(t.Context(), rows, tier.CommitOptions{}); err != nil || !all(out, paging.OutcomeCommitted) {
				t.Fatalf("rank %d: %v, %v", rank, out, err)
			}
			a.Abort()
		}
		if p, err := k.Lookup(k.id, names, 0); err != nil || p.Usable != len(names) {
			t.Errorf("%d of %d blocks that both ranks stored are usable, %v", p.Usable, len(names), err)
		}
	})
}

// A set longer than RAM is granted block by block, as far as there is room.
func TestSetLongerThanRAM(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		names := chain(1, 0, 100)
		k.toDisk(names[:50])
		k.toDisk(chain(1, 50, 50))
		hold := k.fetch(within(t, time.Second), tier.FetchRequest{Hashes: append([]paging.BlockHash{{1}}, names...), Mode: tier.ModeSet})
		if hold.Usable < ramPages-3 || hold.Usable > ramPages || len(hold.Tiers) != 101 {
			t.Errorf("%d of %d blocks that fit RAM, %d rows", hold.Usable, ramPages, len(hold.Tiers))
		}
		if hold.Misses[0] != (paging.MissRange{Block: 0, Count: 1, Reason: paging.ReasonNotFound}) || hold.Misses[1].Reason != paging.ReasonNoSpace {
			t.Errorf("misses %+v", hold.Misses)
		}
		hold.Release()
	})
}

// Pages that the disk never answers for do not keep others from being read.
func TestHungReadsLeaveTheOthers(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		bad, good := chain(1, 0, 20), chain(2, 0, 1)
		k.toDisk(bad)
		k.toDisk(good)
		hang := make(chan struct{})
		disk.SetLoad(func(_ context.Context, p tier.Page) error {
			if number(p.ID.Hash)>>32 != number(bad[0])>>32 {
				return nil
			}
			<-hang
			return nil
		})
		usable := func(names []paging.BlockHash) int {
			hold := k.fetch(within(t, 2*time.Second), tier.FetchRequest{Hashes: names})
			defer hold.Release()
			return hold.Usable
		}
		if n := usable(bad); n != 0 {
			t.Errorf("%d blocks of which the disk gives none", n)
		}
		time.Sleep(time.Minute)
		if n := usable(good); n != 1 {
			t.Error("another block is not read from disk")
		}
		close(hang)
		if n := usable(bad); n != len(bad) {
			t.Errorf("%d of %d blocks are read then", n, len(bad))
		}
	})
}

// endingReader is a source that fails, and whose engine ends meanwhile.
type endingReader struct{ a **tier.Reservation }

func (r endingReader) ReadAt([]byte, int64) (int, error) {
	(*r.a).Abort()
	return 0, errors.New("cut off")
}

func TestReservationEndsWhileARowFails(t *testing.T) {
	k := open(t, plain(pageBytes), 1<<20, tier.Config{})
	a, _, _, err := k.Reserve(t.Context(), tier.ReserveRequest{Namespace: k.id, Hashes: chain(1, 0, 2), Deadline: time.Now().Add(time.Minute)})
	if err != nil {
		t.Fatal(err)
	}
	out, err := a.Commit(t.Context(), []tier.CommitRow{{Row: 0, From: []io.ReaderAt{endingReader{&a}}}}, tier.CommitOptions{})
	if err != nil || out[0] != paging.OutcomeNotReached {
		t.Errorf("%v, %v", out, err)
	}
	if n := k.ram.Usage().Pages; n != 0 {
		t.Errorf("%d slots stay set aside", n)
	}
	if out := k.put(chain(1, 0, 2), 0, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
		t.Errorf("the blocks again: %v", out)
	}
}

// A prefix costs what it names, not what lies before it: a Fetch from the middle of the
// longest chain there can be holds nobody up.
func TestFetchFarOutInItsChain(t *testing.T) {
	ns := plain(4096)
	ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{Name: "window", PageBytes: 4096, BlocksPerPage: 1, LastBlocks: 2})
	k := open(t, ns, 1<<20, tier.Config{})
	names, first := chain(1, 0, 4), 1<<30-4
	if out := k.put(names, first, 0, tier.CommitOptions{}); !all(out, paging.OutcomeCommitted) {
		t.Fatal(out)
	}
	began := time.Now()
	hold := k.fetch(t.Context(), tier.FetchRequest{Hashes: names, First: first})
	if took := time.Since(began); hold.Usable != 4 || took > time.Second {
		t.Errorf("%d of 4 blocks after %v", hold.Usable, took)
	}
	hold.Release()
}
