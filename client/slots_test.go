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

const (
	fuzzRAM     = paging.ExtentID(1)
	fuzzStaging = paging.ExtentID(2)
	fuzzBytes   = 64 << 10
)

// mapExtent maps real memory as if it had arrived on the fd socket.
func mapExtent(t testing.TB, s *shmmap.Set, id paging.ExtentID, kind shm.Kind) {
	t.Helper()
	var mem *shm.Memory
	var err error
	if kind == shm.KindStaging {
		mem, err = shm.CreateStaging("kvtier-slots-test", fuzzBytes)
	} else {
		mem, err = shm.CreateExtent("kvtier-slots-test", fuzzBytes, shm.Options{NUMANode: -1})
	}
	if err != nil {
		t.Fatal(err)
	}
	defer mem.Close()

	fd, err := unix.Dup(mem.FD())
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Add(&shm.Extent{ID: id, Kind: kind, Bytes: fuzzBytes, FD: fd}); err != nil {
		t.Fatal(err)
	}
}

// FuzzSlots checks that every slot table that the client accepts can be fully read or written
// without a fault.
func FuzzSlots(f *testing.F) {
	set := shmmap.NewSet(nil, func() {})
	mapExtent(f, set, fuzzRAM, shm.KindRAM)
	mapExtent(f, set, fuzzStaging, shm.KindStaging)
	f.Cleanup(set.Retire)
	ns := &namespace{pageBytes: []uint64{4096, 8192}}
	ns.Layout.Parts = []paging.Part{{PageBytes: 4096, BlocksPerPage: 1}, {PageBytes: 8192, BlocksPerPage: 1}}

	// Each seed is a slot table, a part mask, a usable count, and whether the namespace is known.
	good := paging.AppendSlot(nil, paging.Slot{Extent: fuzzRAM, Bytes: 4096, Offset: 4096})
	good = paging.AppendSlot(good,
		paging.Slot{Extent: fuzzRAM, Bytes: 8192, Offset: fuzzBytes - 8192, Generation: 3, Checksum: 9})
	f.Add(good, byte(3), byte(0), false)
	f.Add(paging.AppendSlot(make([]byte, 32), paging.Slot{Extent: fuzzStaging, Bytes: 100, Offset: 0}), byte(2),
		byte(1), true)
	f.Add(paging.AppendSlot(nil, paging.Slot{Extent: fuzzRAM, Bytes: 1, Offset: fuzzBytes}), byte(1), byte(1), true)
	f.Add(paging.AppendSlot(nil, paging.Slot{Extent: fuzzRAM, Bytes: 1<<32 - 1, Offset: ^uint64(0) - 4095}), byte(1),
		byte(0), false)
	f.Add(paging.AppendSlot(nil, paging.Slot{Extent: 9, Bytes: 1, Offset: 4096}), byte(1), byte(0), false)
	f.Add(paging.AppendSlot(nil, paging.Slot{Extent: fuzzRAM, Bytes: 8192, Offset: fuzzBytes - 4096}), byte(1),
		byte(0), false)
	f.Add(paging.AppendSlot(nil, paging.Slot{Extent: fuzzStaging, Bytes: 8192, Offset: fuzzBytes - 4096}), byte(1),
		byte(0), false)
	f.Add([]byte{1, 0, 0}, byte(1), byte(0), false)

	cancelled, cancel := context.WithCancel(f.Context())
	cancel() // do not wait for unknown extents
	f.Fuzz(func(t *testing.T, table []byte, parts, usable byte, known bool) {
		layout := ns
		if !known {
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

		mappings, err := set.Resolve(cancelled, table, true, nil)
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
			if bytes.Count(view.Bytes(), []byte{0}) == 0 && len(view.Bytes()) == 0 {
				t.Fatal("empty view")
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
	mapExtent(t, set, fuzzRAM, shm.KindRAM)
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
	_, err = r.Read(mustMapping(t, set, fuzzRAM).Page(paging.Slot{Offset: 4096, Bytes: 1}))
	if !errors.Is(err, unix.EFAULT) {
		t.Errorf("writing into an extent: %v, want EFAULT", err)
	}
}

// onIdle is called once, after Retire and the last reader. Staging references do not delay it.
func TestExtentSetIdle(t *testing.T) {
	idle := 0
	set := shmmap.NewSet(nil, func() { idle++ })
	mapExtent(t, set, fuzzRAM, shm.KindRAM)
	mapExtent(t, set, fuzzStaging, shm.KindStaging)
	held := []*shmmap.Mapping{mustMapping(t, set, fuzzRAM)}
	staged := []*shmmap.Mapping{mustMapping(t, set, fuzzStaging)}
	if !set.Ref(held) || !set.Ref(staged) {
		t.Fatal("Ref failed before Retire")
	}

	set.Retire()
	set.Retire()
	if idle != 0 || set.IsIdle() {
		t.Error("idle while a reader holds a reference")
	}
	if set.Ref(held) {
		t.Error("Ref succeeded after Retire")
	}

	if _, err := set.Await(t.Context(), 7); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("await after retire: got %v, want ErrUnavailable", err)
	}

	set.Unref(held)
	if idle != 1 || !set.IsIdle() {
		t.Errorf("idle called %d times after the last reader", idle)
	}

	set.Unref(staged)
	if idle != 1 {
		t.Errorf("onIdle was called %d times, want once", idle)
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
