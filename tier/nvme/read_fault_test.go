package nvme

import (
	"context"
	"encoding/binary"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// openHierarchy opens a Hierarchy on top of the disk.
func openHierarchy(t *testing.T, cfg Config) (h *tier.Hierarchy, stop func()) {
	t.Helper()
	disk, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	arena, err := ram.Open(t.Context(),
		ram.Config{BudgetBytes: 1 << 20, ExtentBytes: 1 << 20, StagingBytes: -1, MaxPageBytes: 4096})
	if err != nil {
		t.Fatal(err)
	}
	if h, err = tier.OpenWithDisks(t.Context(), tier.Config{Arena: arena}, disk); err != nil {
		t.Fatal(err)
	}

	stop = func() {
		if err := errors.Join(h.Close(context.Background()), arena.Close(), disk.Close()); err != nil {
			t.Error(err)
		}
	}
	return h, stop
}

// A temporary failure of all reads loses no pages.
func TestReadsFailForAWhile(t *testing.T) {
	t.Parallel()
	injected := &faults{}
	cfg := memConfig(vfs.NewMem(), injected)
	hierarchy, stop := openHierarchy(t, cfg)
	ns, err := hierarchy.RegisterNamespace(tiertest.Namespace(1))
	if err != nil {
		t.Fatal(err)
	}

	// Store 100 blocks durably and remove them from RAM, so that a fetch must read the disk.
	hashes := make([]paging.BlockHash, 100)
	rows := make([]tier.CommitRow, 100)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(i+1))
		rows[i] = tier.CommitRow{Row: i, Src: [][]byte{make([]byte, 4096)}}
	}

	reservation, _, _, err := hierarchy.Reserve(t.Context(),
		tier.ReserveRequest{Namespace: ns, Hashes: hashes, Deadline: time.Now().Add(time.Minute)})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := reservation.Commit(t.Context(), rows, tier.CommitOptions{Durable: true}); err != nil {
		t.Fatal(err)
	}

	reservation.Abort()
	if _, err := hierarchy.Demote(ns, hashes, paging.TierRAM); err != nil {
		t.Fatal(err)
	}

	wantUsable := func(usable int) {
		t.Helper()
		req := tier.FetchRequest{Namespace: ns, Hashes: hashes, Mode: tier.ModeSet}
		pinned, err := hierarchy.Fetch(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		if pinned.UsableBlocks != usable {
			t.Errorf("%d blocks are usable, want %d: %+v", pinned.UsableBlocks, usable, pinned.Misses)
		}
		pinned.Release()
	}

	// The blocks miss while reads fail, but hit again afterwards, and also after a restart.
	injected.set(func(f *faults) { f.beforeRead = func(string) error { return unix.EIO } })
	wantUsable(0)
	injected.set(func(f *faults) { f.beforeRead = nil })
	wantUsable(len(hashes))
	stop()
	hierarchy, stop = openHierarchy(t, cfg)
	defer stop()
	wantUsable(len(hashes))
}

// A location that fails twice while others are readable returns ErrIO. A single failure is retried.
func TestBadSector(t *testing.T) {
	t.Parallel()
	injected := &faults{}
	disk := mustOpen(t, memConfig(vfs.NewMem(), injected))
	page, ref := mustStore(t, disk, 1, 70_000)
	otherPage, otherRef := mustStore(t, disk, 2, testSegmentBytes) // in another segment

	// The next readsToFail reads of the first page's segment fail.
	var readsToFail atomic.Int32
	name := segmentName(locationOf(ref).Extent)
	injected.set(func(f *faults) {
		f.beforeRead = func(file string) error {
			if file == name && readsToFail.Add(-1) >= 0 {
				return unix.EIO
			}
			return nil
		}
	})

	readsToFail.Store(1)
	mustLoad(t, disk, 1, page, ref)
	readsToFail.Store(2)
	_, err := load(t.Context(), disk, page, ref)
	if !errors.Is(err, paging.ErrIO) || errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("load from a bad sector: %v, want %v", err, paging.ErrIO)
	}
	mustLoad(t, disk, 2, otherPage, otherRef)
}
