package client

import (
	"bytes"
	"context"
	"errors"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// These tests cover how the client maps extents (the node's shared memory allocations) and validates
// slot tables, the lists of page locations in the node's responses.

const (
	ramExtent     = paging.ExtentID(1)
	stagingExtent = paging.ExtentID(2)
	extentBytes   = 64 << 10
)

// mapExtent maps real memory as if it had arrived on the fd socket.
func mapExtent(t testing.TB, s *shmmap.Set, id paging.ExtentID, kind shm.Kind) {
	t.Helper()
	var mem *shm.Memory
	var err error
	if kind == shm.KindStaging {
		mem, err = shm.CreateStaging("kvtier-slots-test", extentBytes)
	} else {
		mem, err = shm.CreateExtent("kvtier-slots-test", extentBytes, shm.Options{NUMANode: -1})
	}
	if err != nil {
		t.Fatal(err)
	}
	defer mem.Close()

	fd, err := unix.Dup(mem.FD())
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Add(&shm.Extent{ID: id, Kind: kind, Bytes: extentBytes, FD: fd}); err != nil {
		t.Fatal(err)
	}
}

// FuzzSlots checks that every slot table that the client accepts can be fully read or written
// without a fault.
func FuzzSlots(f *testing.F) {
	set := shmmap.NewSet(nil, func() {})
	mapExtent(f, set, ramExtent, shm.KindRAM)
	mapExtent(f, set, stagingExtent, shm.KindStaging)
	f.Cleanup(set.Retire)
	ns := &namespace{pageBytes: []uint64{4096, 8192}}
	ns.Layout.Parts = []paging.Part{{PageBytes: 4096, BlocksPerPage: 1}, {PageBytes: 8192, BlocksPerPage: 1}}

	encodeSlot := func(extent paging.ExtentID, bytes uint32, offset uint64) []byte {
		return paging.AppendSlot(nil, paging.Slot{Extent: extent, Bytes: bytes, Offset: offset})
	}
	validTable := paging.AppendSlot(encodeSlot(ramExtent, 4096, 4096),
		paging.Slot{Extent: ramExtent, Bytes: 8192, Offset: extentBytes - 8192, Generation: 3, Checksum: 9})
	emptyThenStaging := paging.AppendSlot(make([]byte, 32), paging.Slot{Extent: stagingExtent, Bytes: 100})

	for _, seed := range []struct {
		table                  []byte
		partMask, usableBlocks byte
		layoutKnown            bool
	}{
		{table: validTable, partMask: 3},
		{table: emptyThenStaging, partMask: 2, usableBlocks: 1, layoutKnown: true},
		// The slot starts at the end of the extent.
		{table: encodeSlot(ramExtent, 1, extentBytes), partMask: 1, usableBlocks: 1, layoutKnown: true},
		// The end of the slot overflows a uint64.
		{table: encodeSlot(ramExtent, 1<<32-1, ^uint64(0)-4095), partMask: 1},
		// The extent is unknown.
		{table: encodeSlot(9, 1, 4096), partMask: 1},
		// The slot extends past the end of the extent.
		{table: encodeSlot(ramExtent, 8192, extentBytes-4096), partMask: 1},
		{table: encodeSlot(stagingExtent, 8192, extentBytes-4096), partMask: 1},
		// The table is shorter than one slot.
		{table: []byte{1, 0, 0}, partMask: 1},
	} {
		f.Add(seed.table, seed.partMask, seed.usableBlocks, seed.layoutKnown)
	}

	cancelled, cancel := context.WithCancel(f.Context())
	cancel() // do not wait for unknown extents
	f.Fuzz(func(t *testing.T, table []byte, parts, usable byte, layoutKnown bool) {
		layout := ns
		if !layoutKnown {
			layout = nil
		}

		// Treat the table as a fetch response.
		c := &Client{}
		transport := &shmTransport{client: c, extents: set}
		lease := &Lease{
			ID:           1,
			UsableBlocks: int(usable),
			Parts:        paging.PartMask(uint64(parts)),
			slots:        table,
			transport:    transport,
			counts:       &c.counts,
		}

		if err := lease.validateShape(layout, ModeSet, 1024); err != nil {
			requireSentinelError(t, err)
		} else if err := transport.refSlots(cancelled, lease); err != nil {
			requireSentinelError(t, err)
		} else {
			readAllPages(t, lease)
			set.Unref(lease.mappings)
		}

		// Treat it as a reserve response.
		res := &Reservation{
			Parts: paging.PartMask(uint64(parts)),
			cols:  paging.PartMask(uint64(parts)).Len(),
			slots: table,
			token: make([]byte, 16),
		}

		mappings, err := set.Resolve(cancelled, table, true /* staging */, nil)
		if err != nil || res.cols == 0 || len(table)%(res.cols*paging.SlotBytes) != 0 {
			return
		}

		for range len(table) / (res.cols * paging.SlotBytes) {
			res.blocks = append(res.blocks, 0)
			res.open = append(res.open, true)
		}

		res.mappings = mappings
		for row := range res.blocks {
			for part := range paging.MaxParts {
				clear(res.Page(row, part))
			}
		}
	})
}

// requireSentinelError stops the test unless err is one of the errors that a bad slot table may
// cause.
func requireSentinelError(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Fatalf("got %v, want ErrInvalid or ErrUnknownNamespace", err)
	}
}

// readAllPages reads every byte of every page of the lease, so that a bad mapping faults.
func readAllPages(t *testing.T, lease *Lease) {
	t.Helper()
	for row := range lease.Rows {
		for part := range paging.MaxParts {
			view, ok := lease.Page(row, part)
			if !ok {
				continue
			}
			// Count touches every byte. Its result does not matter.
			if bytes.Count(view.Bytes(), []byte{0}) == 0 && len(view.Bytes()) == 0 {
				t.Fatal("Page returned an empty view")
			}
			if err := view.Close(); err != nil && !errors.Is(err, paging.ErrLost) {
				t.Fatal(err)
			}
		}
	}
}

// The client's mapping of an extent must be read-only.
func TestExtentIsReadOnly(t *testing.T) {
	set := shmmap.NewSet(nil, func() {})
	mapExtent(t, set, ramExtent, shm.KindRAM)
	defer set.Retire()

	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()

	if _, err := w.Write([]byte{1}); err != nil {
		t.Fatal(err)
	}

	// A read(2) into the mapping fails with EFAULT, whereas a direct write would crash the test.
	_, err = r.Read(mustMapping(t, set, ramExtent).Page(paging.Slot{Offset: 4096, Bytes: 1}))
	if !errors.Is(err, unix.EFAULT) {
		t.Errorf("writing into an extent: %v, want EFAULT", err)
	}
}

// onIdle is called once, after Retire and the last reader. Staging references do not delay it.
func TestExtentSetIdle(t *testing.T) {
	idleCalls := 0
	set := shmmap.NewSet(nil, func() { idleCalls++ })
	mapExtent(t, set, ramExtent, shm.KindRAM)
	mapExtent(t, set, stagingExtent, shm.KindStaging)
	ramMappings := []*shmmap.Mapping{mustMapping(t, set, ramExtent)}
	stagingMappings := []*shmmap.Mapping{mustMapping(t, set, stagingExtent)}
	if !set.Ref(ramMappings) || !set.Ref(stagingMappings) {
		t.Fatal("Ref failed before Retire")
	}

	set.Retire()
	set.Retire()
	if idleCalls != 0 || set.IsIdle() {
		t.Error("idle while a reader holds a reference")
	}
	if set.Ref(ramMappings) {
		t.Error("Ref succeeded after Retire")
	}

	if _, err := set.Await(t.Context(), 7); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("await after retire: got %v, want ErrUnavailable", err)
	}

	set.Unref(ramMappings)
	if idleCalls != 1 || !set.IsIdle() {
		t.Errorf("after the last reader, onIdle was called %d times; want once and an idle set", idleCalls)
	}

	set.Unref(stagingMappings)
	if idleCalls != 1 {
		t.Errorf("onIdle was called %d times, want once", idleCalls)
	}
}

// mustMapping returns the mapping of an extent in set.
func mustMapping(t *testing.T, set *shmmap.Set, id paging.ExtentID) *shmmap.Mapping {
	t.Helper()
	m, err := set.Await(t.Context(), id)
	if err != nil {
		t.Fatal(err)
	}
	return m
}
