package tier_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// onDisk counts blocks that are on disk.
func (k *kit) onDisk(hashes []paging.BlockHash) (n int) {
	for _, hash := range hashes {
		if _, disk := k.residency(hash); disk {
			n++
		}
	}
	return n
}

// A block is flushed after FlushDelay on an idle disk, or immediately on its second hit, at
// priority 50, or on request.
func TestWritebackTriggers(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		idle := chain(1, 0, 1)
		hit := chain(2, 0, 1)
		important := chain(3, 0, 1)
		durable := chain(4, 0, 1)
		k.put(idle, 0, paging.PartSet{}, tier.CommitOptions{})
		k.put(hit, 0, paging.PartSet{}, tier.CommitOptions{})
		k.put(important, 0, paging.PartSet{}, tier.CommitOptions{Retention: &paging.Retention{Priority: 50}})
		k.put(durable, 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		k.usable(hit)
		time.Sleep(time.Second)
		got := []int{k.onDisk(idle), k.onDisk(hit), k.onDisk(important), k.onDisk(durable)}
		if !slices.Equal(got, []int{0, 1, 1, 1}) {
			t.Errorf("blocks on disk after a second: got %v, want [0 1 1 1]", got)
		}

		time.Sleep(10 * time.Second)
		if k.onDisk(idle) != 1 {
			t.Error("the idle block is not on disk after FlushDelay")
		}
		if got := disk.Stores.Load(); got > 6 { // two may be repeated after storing the namespace
			t.Errorf("got %d batches for 4 blocks, want at most 6", got)
		}
	})
}

// RequestFlush starts the write immediately and reports blocks once they are on disk.
func TestRequestFlush(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		hashes := chain(1, 0, 3)
		k.put(hashes[:2], 0, paging.PartSet{}, tier.CommitOptions{})
		for round, want := range [][]paging.PartSet{{paging.PartSet{}, paging.PartSet{}, paging.PartSet{}}, {paging.PartsOf(0), paging.PartsOf(0), paging.PartSet{}}} {
			saved, err := k.RequestFlush(k.id, hashes)
			if err != nil || !slices.Equal(saved, want) {
				t.Errorf("round %d: %v, %v", round, saved, err)
			}
			time.Sleep(time.Second)
		}

		if _, err := k.RequestFlush(paging.NamespaceID{9}, hashes); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("RequestFlush in an unknown namespace: got %v, want ErrUnknownNamespace", err)
		}
	})

	k := open(t, plain(pageBytes), 1<<20, tier.Config{})
	k.put(chain(1, 0, 1), 0, paging.PartSet{}, tier.CommitOptions{})
	saved, err := k.RequestFlush(k.id, chain(1, 0, 2))
	if err != nil || !slices.Equal(saved, []paging.PartSet{paging.PartsOf(0), {}}) {
		t.Errorf("without a disk: %v, %v", saved, err)
	}
}

// Writing more than RAM holds is throttled to disk speed and loses nothing.
func TestWritePressure(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error { time.Sleep(10 * time.Millisecond); return nil })
		hashes := chain(1, 0, 200)
		for i := 0; i < 200; i += 20 {
			out := k.put(hashes[i:i+20], i, paging.PartSet{}, tier.CommitOptions{})
			if !all(out, paging.OutcomeCommitted) {
				t.Fatalf("blocks from %d: %v", i, out)
			}
		}

		time.Sleep(time.Minute)
		if got := k.onDisk(hashes); got != 200 {
			t.Errorf("%d of 200 blocks on disk", got)
		}
		if m := k.Metrics(); m.EvictedUncopied != 0 || m.StoredBlocks != 200 || m.EvictedBlocks == 0 {
			t.Errorf("evicted %d, %d of them without a copy, stored %d",
				m.EvictedBlocks, m.EvictedUncopied, m.StoredBlocks)
		}
	})
}

func TestReserveWritebackWaitHonoursDeadline(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error { time.Sleep(time.Minute); return nil })
		k.put(chain(1, 0, ramPages), 0, paging.PartSet{}, tier.CommitOptions{})
		start := time.Now()
		a, out, _, err := k.Reserve(within(t, time.Second),
			tier.ReserveRequest{Namespace: k.id, Hashes: chain(2, 0, 1), Deadline: time.Now().Add(time.Minute)})
		if err != nil || out[0] != paging.OutcomeGranted || time.Since(start) != time.Second/2 {
			t.Fatalf("Reserve = %v, %v after %v; want OutcomeGranted after 500ms", out, err, time.Since(start))
		}
		a.Abort()
		if got := k.Metrics().DroppedWritebacks; got != 1 {
			t.Errorf("%d dropped write-backs, want 1", got)
		}
	})
}

// A disk that rejects writes is bypassed without failing requests, and is used again once it
// recovers.
func TestBypass(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error { return paging.ErrUnavailable })
		disk.SetUsage(func(u tier.Usage) tier.Usage { u.State = tier.Bypass; return u })
		hashes := chain(1, 0, 200)
		for i := 0; i < 200; i += 20 {
			out := k.put(hashes[i:i+20], i, paging.PartSet{}, tier.CommitOptions{Durable: i == 100})
			if !all(
				out,
				map[bool]paging.Outcome{false: paging.OutcomeCommitted, true: paging.OutcomeNotDurable}[i == 100],
			) {
				t.Fatalf("blocks from %d: %v", i, out)
			}
		}

		m := k.Metrics()
		if !m.Bypassed || m.EvictedUncopied < 200-ramPages || m.NotDurableBlocks != 20 {
			t.Errorf("bypassed %v, %d evicted without a copy, %d not durable",
				m.Bypassed, m.EvictedUncopied, m.NotDurableBlocks)
		}

		disk.SetStore(nil)
		disk.SetUsage(nil)
		time.Sleep(30 * time.Second)
		if m := k.Metrics(); m.Bypassed || m.DirtyBytes != 0 || m.StoredBlocks < ramPages-3 {
			t.Errorf("after the disk came back: bypassed %v, %d bytes dirty, %d blocks stored",
				m.Bypassed, m.DirtyBytes, m.StoredBlocks)
		}
	})
}

// A failed flush is retried.
func TestStoreErrors(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error { return paging.ErrIO })
		out := k.put(chain(1, 0, 3), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		if !all(out, paging.OutcomeNotDurable) {
			t.Errorf("durable on a broken disk: %v", out)
		}

		time.Sleep(30 * time.Second)
		if got := disk.Stores.Load(); got > 400 {
			t.Errorf("got %d write attempts in 30 s, want at most 400", got)
		}

		disk.SetStore(nil)
		time.Sleep(30 * time.Second)
		if got := k.onDisk(chain(1, 0, 3)); got != 3 {
			t.Errorf("got %d blocks on disk after it recovered, want 3", got)
		}
	})
}

// Write-back must back off from a disk that reports Ready but rejects every write.
func TestWritebackBacksOffFromRejectingDisk(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error {
			if disk.Stores.Load() > 400 {
				return nil // break out of a busy loop
			}
			return paging.ErrUnavailable
		})

		hashes := chain(1, 0, ramPages)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		time.Sleep(30 * time.Second)
		if got := disk.Stores.Load(); got > 400 {
			t.Errorf("got %d write attempts in 30 s, want at most 400", got)
		}

		disk.SetStore(nil)
		time.Sleep(30 * time.Second)
		if got := k.onDisk(hashes); got != ramPages {
			t.Errorf("%d of %d blocks on disk after it recovered", got, ramPages)
		}
	})
}

// Disk eviction follows the disk's own policy and leaves RAM copies alone.
func TestDiskEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 100*pageBytes)}
		defer disk.Close()

		k := open(t, plain(pageBytes), 1<<20, tier.Config{}, disk)
		k.toDisk(chain(1, 0, 40))
		kept := k.fetch(t.Context(), tier.FetchRequest{Hashes: chain(1, 0, 10)})
		for c := 2; c < 6; c++ {
			k.toDisk(chain(c, 0, 40))
		}

		if m := k.Metrics(); m.DiskBytes > 100*pageBytes || m.DiskEvictedBlocks < 60 {
			t.Errorf("%d bytes on disk, %d blocks evicted", m.DiskBytes, m.DiskEvictedBlocks)
		}
		if got := k.onDisk(chain(5, 0, 40)); got != 40 {
			t.Errorf("%d of the newest 40 blocks are on disk", got)
		}
		if got := k.onDisk(chain(1, 10, 30)); got != 0 {
			t.Errorf("%d of the oldest 30 blocks are on disk", got)
		}

		k.verify(kept, chain(1, 0, 10))
		kept.Release()
		if got := k.usable(chain(1, 0, 40)); got != 10 {
			t.Errorf("usable %d of the blocks that were held in RAM, want 10", got)
		}
	})
}

// A block evicted from disk is not flushed again unless it gets a hit.
func TestDiskEvictedBlocksAreDiscardable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 10*pageBytes)}
		defer disk.Close()

		k := open(t, plain(pageBytes), 1<<20, tier.Config{}, disk)
		k.put(chain(1, 0, 10), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		k.put(chain(2, 0, 10), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		time.Sleep(time.Minute)
		if a, b := k.onDisk(chain(1, 0, 10)), k.onDisk(chain(2, 0, 10)); a > 2 || a+b != 10 {
			t.Fatalf("%d and %d blocks on disk, want about 0 and 10", a, b)
		}

		stored := k.Metrics().StoredBlocks
		for range 2 {
			k.usable(chain(1, 0, 10))
		}

		time.Sleep(time.Minute)
		if got := k.Metrics().StoredBlocks - stored; got < 8 || k.onDisk(chain(1, 0, 10)) < 8 {
			t.Errorf("%d of the 10 blocks that were used again were written again", got)
		}

		k.put(chain(3, 0, ramPages-3), 0, paging.PartSet{}, tier.CommitOptions{})
		if m := k.Metrics(); m.EvictedUncopied == 0 {
			t.Errorf("no block was evicted without a disk copy: %+v", m)
		}
	})
}

// The head of a chain is evicted last.
func TestTailsAreEvictedFirst(t *testing.T) {
	inRAM(t, func(t *testing.T, k *kit) {
		k.put(chain(1, 0, 40), 0, paging.PartSet{}, tier.CommitOptions{})
		k.put(chain(2, 0, 30), 0, paging.PartSet{}, tier.CommitOptions{})
		got := k.usable(chain(1, 0, 40))
		if want := ramPages - 30; got < want-2 || got > want {
			t.Errorf("usable %d of the first chain, want its head of %d", got, want)
		}
	})
}

func TestCloseWritesTheHottestFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pageBytes, batch = 16 << 10, 80 // two batches of 1/64 of RAM
		m := tiertest.NewMap(paging.TierNVMe, 64<<20)
		disk := &tiertest.Faulty{Durable: m}
		arena := openRAM(t, 40<<20, ram.Config{})
		k := &kit{t: t, ns: plain(pageBytes), ram: arena}
		k.start(tier.Config{Arena: arena, FlushDelay: time.Hour}, disk)
		k.putOnDisk(chain(2, 0, 1)) // the first batch also has to store the namespace
		hashes := chain(1, 0, 240)
		for i := range 6 {
			k.put(hashes[40*i:40*i+40], 0, paging.PartSet{}, tier.CommitOptions{})
			time.Sleep(2 * time.Second)
		}

		disk.SetStore(func(_ context.Context, pages []tier.Page) error {
			time.Sleep(time.Second)
			return nil
		})

		ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
		defer cancel()

		start := time.Now()
		if err := k.Close(ctx); err != nil {
			t.Errorf("close: %v", err)
		}
		if d := time.Since(start); d > 4*time.Second {
			t.Errorf("Close returned after %v, want at most 4s", d)
		}
		_, err := k.Fetch(t.Context(), tier.FetchRequest{Namespace: k.id, Hashes: hashes})
		if !errors.Is(err, paging.ErrClosed) {
			t.Errorf("fetch after close: %v", err)
		}

		if got := k.onDisk(hashes[200:]); got != 40 {
			t.Errorf("%d of the 40 hottest blocks are on disk", got)
		}
		if got := k.onDisk(hashes); got != batch {
			t.Errorf("%d blocks on disk, want those of one round, %d", got, batch)
		}
	})
}

// After a restart, blocks are served from disk and keep their eviction order.
func TestRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := tiertest.NewMap(paging.TierNVMe, 100*pageBytes)
		arena := openRAM(t, 1<<20, ram.Config{})
		k := &kit{t: t, ns: plain(pageBytes), ram: arena}
		k.start(tier.Config{Arena: arena}, m)
		for c := range 3 {
			k.put(chain(c, 0, 20), 0, paging.PartSet{}, tier.CommitOptions{})
			time.Sleep(20 * time.Second)
		}

		k.put(chain(3, 0, 20), 0, paging.PartSet{}, tier.CommitOptions{})
		if err := k.Close(within(t, time.Minute)); err != nil {
			t.Fatal(err)
		}

		m.Close()
		m = m.Reopen()
		defer m.Close()

		k.ram = openRAM(t, 1<<20, ram.Config{})
		k.start(tier.Config{Arena: k.ram}, m)
		if mt := k.Metrics(); mt.Blocks != 80 || mt.DiskBytes != 80*pageBytes {
			t.Fatalf("recovered %d blocks and %d bytes, want 80 blocks", mt.Blocks, mt.DiskBytes)
		}
		if got := k.usable(chain(3, 0, 20)); got != 20 {
			t.Errorf("got %d usable blocks after the restart, want 20", got)
		}

		k.toDisk(chain(4, 0, 40))
		for c, want := range []int{0, 20, 20, 20, 40} {
			if got := k.onDisk(chain(c, 0, 40)); got != want {
				t.Errorf("chain %d: %d blocks on disk, want %d", c, got, want)
			}
		}
	})
}

// A namespace registered during a bypass is persisted with its first block.
func TestNamespaceWhileBypassed(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		if err := disk.DropNamespace(k.id, 0)(); err != nil {
			t.Fatal(err)
		}
		out := k.put(chain(1, 0, 2), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		if !all(out, paging.OutcomeCommitted) {
			t.Errorf("durable commit: %v", out)
		}
	})
}

// Clean blocks are evicted before dirty ones, regardless of age.
func TestDirtyBlocksStay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 4<<20)
		defer disk.Close()

		k := open(t, plain(pageBytes), 1<<20, tier.Config{FlushDelay: time.Hour}, disk)
		old := chain(1, 0, 5)
		k.put(old, 0, paging.PartSet{}, tier.CommitOptions{})
		for c := 2; c < 10; c++ {
			out := k.put(chain(c, 0, 20), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
			if !all(out, paging.OutcomeCommitted) {
				t.Fatalf("chain %d: %v", c, out)
			}
		}

		if m := k.Metrics(); m.EvictedUncopied != 0 || m.EvictedBlocks == 0 {
			t.Errorf("%d blocks evicted, %d of them without a copy", m.EvictedBlocks, m.EvictedUncopied)
		}
		if got := k.usable(old); got != 5 {
			t.Errorf("%d of 5 dirty blocks are left", got)
		}
	})
}

// RAM hits are reported to the disk policy when the block is evicted from RAM.
func TestHitsInRAMCountOnDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 100*pageBytes)
		defer disk.Close()

		k := open(t, plain(pageBytes), 1<<20, tier.Config{DiskPolicy: "lru_rev"}, disk)
		hot := chain(1, 0, 10)
		k.put(hot, 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		k.toDisk(chain(2, 0, 40))
		k.usable(hot)
		if _, err := k.Demote(k.id, hot, paging.TierRAM); err != nil {
			t.Fatal(err)
		}

		k.toDisk(chain(3, 0, 40))
		k.toDisk(chain(4, 0, 40))
		if a, b := k.onDisk(hot), k.onDisk(chain(2, 0, 40)); a != 10 || b != 10 {
			t.Errorf("the disk kept %d of 10 hot blocks and %d of 40 older ones", a, b)
		}
	})
}

// A durable commit returns immediately if its block exceeds the disk quota or is dropped.
func TestDurableCommitFailsFast(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		disk.SetStore(func(context.Context, []tier.Page) error { time.Sleep(time.Minute); return nil })
		k.put(chain(1, 0, 1), 0, paging.PartSet{}, tier.CommitOptions{Retention: &paging.Retention{Priority: 50}})
		synctest.Wait() // keep the disk busy
		hash := chain(2, 0, 1)
		start := time.Now()
		stored := make(chan []paging.Outcome)
		go func() { stored <- k.put(hash, 0, paging.PartSet{}, tier.CommitOptions{Durable: true}) }()
		synctest.Wait()
		pinned := k.fetch(t.Context(), tier.FetchRequest{Hashes: hash})
		defer pinned.Release()

		if _, err := k.Drop(k.id, hash); err != nil {
			t.Fatal(err)
		}
		if out := <-stored; out[0] != paging.OutcomeNotDurable || time.Since(start) > 0 {
			t.Errorf("dropped: %v after %v", out, time.Since(start))
		}
	})

	synctest.Test(t, func(t *testing.T) {
		disk := tiertest.NewMap(paging.TierNVMe, 4<<20)
		defer disk.Close()

		ns := plain(pageBytes)
		k := open(t, ns, 1<<20,
			tier.Config{Quotas: map[string]tier.Quota{ns.Tenant: {DiskBytes: pageBytes / 2}}}, disk)
		start := time.Now()
		out := k.put(chain(1, 0, 1), 0, paging.PartSet{}, tier.CommitOptions{Durable: true})
		if out[0] != paging.OutcomeNotDurable || time.Since(start) > 0 {
			t.Errorf("over the quota: %v after %v", out, time.Since(start))
		}
	})
}

// Close keeps flushing after one failed write.
func TestCloseAfterAFailedStore(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		hashes := chain(1, 0, 20)
		k.put(hashes, 0, paging.PartSet{}, tier.CommitOptions{})
		var tries atomic.Int64
		disk.SetStore(func(context.Context, []tier.Page) error {
			if tries.Add(1) == 1 {
				return paging.ErrIO
			}
			return nil
		})

		if err := k.Close(within(t, time.Minute)); err != nil {
			t.Fatal(err)
		}
		if got := k.onDisk(hashes); got != len(hashes) {
			t.Errorf("%d of %d blocks on disk", got, len(hashes))
		}
	})
}

// A hung write pins only its own blocks.
func TestHungWriteIsABypass(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		hang := make(chan struct{})
		defer close(hang)

		disk.SetStore(
			func(context.Context, []tier.Page) error { return paging.WithPendingIO(paging.ErrUnavailable, hang) },
		)
		disk.SetUsage(func(u tier.Usage) tier.Usage { u.State = tier.Bypass; return u })
		hashes := chain(1, 0, 200)
		for i := 0; i < 200; i += 20 {
			out := k.put(hashes[i:i+20], i, paging.PartSet{}, tier.CommitOptions{Durable: i == 0})
			if !all(
				out,
				map[bool]paging.Outcome{false: paging.OutcomeCommitted, true: paging.OutcomeNotDurable}[i == 0],
			) {
				t.Fatalf("blocks from %d: %v", i, out)
			}
		}

		if m := k.Metrics(); !m.Bypassed || m.Bypasses > 2 {
			t.Errorf("bypassed %v, %d times", m.Bypassed, m.Bypasses)
		}
	})
}

// A durable duplicate commit waits for the pending flush.
func TestDurableDuplicateWaits(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, _ *tiertest.Faulty) {
		hashes := chain(1, 0, 1)
		a, _, _, err := k.Reserve(t.Context(),
			tier.ReserveRequest{Namespace: k.id, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
		if err != nil {
			t.Fatal(err)
		}
		defer a.Abort()

		rows := []tier.CommitRow{k.row(a, 0, hashes[0], k.ns.Layout.AllParts())}
		for _, c := range []struct {
			durable bool
			want    paging.Outcome
		}{{false, paging.OutcomeCommitted}, {true, paging.OutcomeDuplicate}} {
			out, err := a.Commit(t.Context(), rows, tier.CommitOptions{Durable: c.durable})
			if err != nil || out[0] != c.want {
				t.Fatalf("durable %v: %v, %v", c.durable, out, err)
			}
		}

		if _, disk := k.residency(hashes[0]); !disk {
			t.Error("the block is not on disk")
		}
	})
}

// A durable Reserve only reports Exists once the block is on disk.
func TestDurableReserveFlushesExistingBlocks(t *testing.T) {
	inBubble(t, func(t *testing.T, k *kit, disk *tiertest.Faulty) {
		hashes := chain(1, 0, 4)
		k.put(hashes[:3], 0, paging.PartSet{}, tier.CommitOptions{})
		reserve := func() []paging.Outcome {
			t.Helper()
			a, out, _, err := k.Reserve(
				within(t, time.Second),
				tier.ReserveRequest{
					Namespace: k.id,
					Hashes:    hashes,
					Deadline:  time.Now().Add(time.Minute),
					Durable:   true,
				},
			)
			if err != nil {
				t.Fatal(err)
			}
			a.Abort()
			return out
		}

		disk.SetStore(func(context.Context, []tier.Page) error { return paging.ErrNoSpace })
		if out := reserve(); !all(out[:3], paging.OutcomeNotDurable) || out[3] != paging.OutcomeGranted {
			t.Errorf("on a disk that rejects writes: %v", out)
		}

		disk.SetStore(nil)
		if out := reserve(); !all(out[:3], paging.OutcomeExists) || out[3] != paging.OutcomeGranted ||
			k.onDisk(hashes) != 3 {
			t.Errorf("durable Reserve = %v with %d blocks on disk, want 3 existing and on disk", out, k.onDisk(hashes))
		}
	})
}

// A block that a caller needs on disk is not evicted before it is written.
func TestDurableWaitPreventsEviction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := &tiertest.Faulty{Durable: tiertest.NewMap(paging.TierNVMe, 4<<20)}
		defer disk.Close()

		k := open(t, layouts()["ranks"], 1<<20, tier.Config{}, disk)
		hash := chain(1, 0, 1)
		busy := chain(2, 0, 1)
		reserve := func(hashes []paging.BlockHash, parts paging.PartSet, durable bool) []paging.Outcome {
			a, out, _, err := k.Reserve(within(t, 20*time.Second), tier.ReserveRequest{
				Namespace: k.id, Hashes: hashes, Parts: parts, Deadline: time.Now().Add(time.Minute), Durable: durable})
			if err != nil {
				t.Error(err)
			}
			if a != nil {
				t.Cleanup(a.Abort)
			}
			return out
		}

		disk.SetStore(func(context.Context, []tier.Page) error { return paging.ErrNoSpace })
		k.put(hash, 0, paging.PartsOf(0), tier.CommitOptions{Durable: true})
		disk.SetStore(func(context.Context, []tier.Page) error { time.Sleep(time.Second); return nil })
		go k.put(busy, 0, paging.PartsOf(0), tier.CommitOptions{Durable: true})
		synctest.Wait()
		reserve(hash, paging.PartMask(2), false)
		start := time.Now()
		go func() {
			out := reserve(hash, paging.PartsOf(0), true)
			if out[0] != paging.OutcomeExists || time.Since(start) > 2*time.Second {
				t.Errorf("durable Reserve = %v after %v, want OutcomeExists within 2s", out, time.Since(start))
			}
		}()

		synctest.Wait()
		reserve(chain(3, 0, 2*ramPages), paging.PartsOf(0), false)
		if _, onDisk := k.Resident(paging.BlockID{Namespace: k.id, Hash: hash[0]}); onDisk.IsEmpty() {
			t.Fatal("the block is not on disk")
		}
		time.Sleep(30 * time.Second)
	})
}
