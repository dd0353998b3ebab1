package hbm

import (
	"errors"
	"testing"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/arena"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("runtime.ensureSigM")) }

// openHostDevice opens a 1 GiB device that is emulated in host memory. It is closed when the test
// ends. For strict, see host.Config.Strict.
func openHostDevice(t *testing.T, strict bool) gpu.Device {
	t.Helper()
	d, err := host.Open(host.Config{MemoryBytes: 1 << 30, Strict: strict})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { closeDevice(t, d) })
	return d
}

// closeDevice fails the test if the tier leaked device resources.
func closeDevice(t *testing.T, d gpu.Device) {
	t.Helper()
	if err := d.Close(); err != nil {
		t.Error(err)
	}
}

// openArena opens an arena that is closed when the test ends.
func openArena(t *testing.T, cfg Config) *Arena {
	t.Helper()
	a, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := a.Close(); err != nil {
			t.Error(err)
		}
	})
	return a
}

// awaitFullSize waits until all extents exist.
func awaitFullSize(t *testing.T, a *Arena) *Arena {
	t.Helper()
	testutil.Eventually(t, "all extents exist", func() bool { return !a.Usage().Growing })
	return a
}

// runConformance runs the tier suite on arenas whose devices are created by device.
func runConformance(t *testing.T, device func(t *testing.T) gpu.Device) {
	open := func(t *testing.T, budget int64, namespaces ...*paging.Namespace) tiertest.Driver {
		a, err := Open(
			t.Context(),
			Config{Device: device(t), BudgetBytes: budget, MaxPageBytes: 4 << 20},
		)
		if err != nil {
			t.Fatal(err)
		}
		return tiertest.AdaptArena(awaitFullSize(t, a), namespaces[0].Tenant)
	}
	tiertest.Run(t, tiertest.Subject{Open: open})
}

func TestConformanceOnHost(t *testing.T) {
	runConformance(t, func(t *testing.T) gpu.Device { return openHostDevice(t, false /* strict */) })
}

func TestConformanceOnStrictHost(t *testing.T) {
	runConformance(t, func(t *testing.T) gpu.Device { return openHostDevice(t, true /* strict */) })
}

// Open rejects invalid configurations.
func TestConfig(t *testing.T) {
	d := openHostDevice(t, false /* strict */)
	for name, bad := range map[string]Config{
		"no device":           {BudgetBytes: 8 << 20},
		"no budget":           {Device: d},
		"page size too large": {Device: d, BudgetBytes: 8 << 20, MaxPageBytes: 9 << 20},
		"extent too small":    {Device: d, BudgetBytes: 64 << 20, MaxPageBytes: 4 << 20, ExtentBytes: 2 << 20},
		"too many extents":    {Device: d, BudgetBytes: 64 << 20, MaxPageBytes: 4096, ExtentBytes: 4096},
	} {
		if _, err := Open(t.Context(), bad); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want %v", name, err, paging.ErrInvalid)
		}
	}

	_, err := Open(t.Context(), Config{Device: d, BudgetBytes: 2 << 30, ExtentBytes: 2 << 30})
	if !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("extent larger than the device: got %v, want ErrNoSpace", err)
	}
}

// batch holds the parallel slices that the arena's batch calls take.
type batch struct {
	pages []storage.Page
	bytes [][]byte
	refs  []storage.Ref
	errs  []error
}

// newBatch generates pages of the given sizes and allocates a slot for each. Their contents are
// placed in memory, or on the Go heap if it is nil.
func newBatch(t *testing.T, a *Arena, memory []byte, sizes ...uint32) *batch {
	t.Helper()
	b := &batch{errs: make([]error, len(sizes))}
	ns := tiertest.Namespace(1).ID()
	for i, size := range sizes {
		p, content := tiertest.Page(ns, uint64(i), size)
		if memory != nil {
			slot := memory[:size:size]
			memory = memory[arena.SlotSize(size):]
			copy(slot, content)
			content = slot
		}

		r, err := a.Alloc("default", size, uint32(i+1), storage.AnyNUMANode)
		if err != nil {
			t.Fatal(err)
		}
		b.pages = append(b.pages, p)
		b.bytes = append(b.bytes, content)
		b.refs = append(b.refs, r)
	}
	return b
}

// checkErrors fails the test for each page that the last call failed. what names that call.
func (b *batch) checkErrors(t *testing.T, what string) {
	t.Helper()
	for i, err := range b.errs {
		if err != nil {
			t.Errorf("%s of page %d (%d bytes): %v", what, i, b.pages[i].Bytes, err)
		}
	}
}

// A probe needs no stored page, and leaks no device memory.
func TestProbe(t *testing.T) {
	hbm := openArena(t, Config{Device: openHostDevice(t, true /* strict */), BudgetBytes: 64 << 20})
	if bytes, took := hbm.Probe(t.Context()); bytes == 0 || took == 0 {
		t.Errorf("Probe = %d bytes in %v, want a measurement", bytes, took)
	}
}

// Batches work with registered and unregistered memory, and a modified slot is detected on the way
// out.
func TestBatches(t *testing.T) {
	hbm := awaitFullSize(t, openArena(t, Config{Device: openHostDevice(t, true /* strict */), BudgetBytes: 64 << 20}))
	ram, err := shm.CreateExtent("kvtier-test", 32<<20, shm.Options{NUMANode: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer ram.Close()

	release := hbm.Register(ram.Bytes())
	defer release()

	sizes := []uint32{65536, 65536, 65536, 1, 4097, 16, 65536, 5<<20 + 3, 2 << 20, 2 << 20}
	for name, memory := range map[string][]byte{"registered": ram.Bytes(), "unregistered": nil} {
		// Copy the pages to the device, and check that each has reached its slot.
		batch := newBatch(t, hbm, memory, sizes...)
		hbm.Fill(batch.pages, batch.bytes, batch.refs, batch.errs)
		batch.checkErrors(t, name+": fill")
		out := make([][]byte, len(sizes))
		for i, size := range sizes {
			out[i] = make([]byte, size)
			if memory != nil {
				out[i] = batch.bytes[i]
				clear(out[i])
			}
			if got := paging.Checksum(hbm.Bytes(batch.refs[i], size)); got != batch.pages[i].Checksum {
				t.Errorf("%s: page %d is not in its slot", name, i)
			}
		}

		// Corrupt pages 1 and 4 on the device.
		hbm.Bytes(batch.refs[1], 1)[0] ^= 1
		hbm.Bytes(batch.refs[4], 1)[0] ^= 1
		hbm.LoadAll(batch.pages, batch.refs, out, batch.errs)
		for i := range sizes {
			if i == 1 || i == 4 {
				if !errors.Is(batch.errs[i], paging.ErrCorrupt) {
					t.Errorf("%s: load of modified page %d: got %v, want ErrCorrupt", name, i, batch.errs[i])
				}
			} else if batch.errs[i] != nil || paging.Checksum(out[i]) != batch.pages[i].Checksum {
				t.Errorf("%s: load of page %d: %v", name, i, batch.errs[i])
			}
		}
		hbm.Free(batch.refs...)
	}
}

// Engines receive each extent's generation table and then the extent, and can map both read-only.
func TestExtentDescriptors(t *testing.T) {
	hbm := awaitFullSize(t, openArena(t, Config{Device: openHostDevice(t, false /* strict */), BudgetBytes: 64 << 20}))
	ref, err := hbm.Alloc("x", 4096, 1, storage.AnyNUMANode)
	if err != nil {
		t.Fatal(err)
	}

	list, _ := hbm.NewMapper("x").Update()
	if len(list) != 2 || list[0].Kind != shm.KindPoolTable || list[1].Kind != shm.KindPool || list[0].ID != list[1].ID {
		t.Fatalf("got descriptors %+v, want the table and then the pool of one extent", list)
	}

	// The extent's ID is in the HBM range, and its low bits index one of the pool's 7 extents.
	slot := hbm.Slot(ref, 4096, 0)
	inHBMRange := slot.Extent >= firstPoolID && slot.Extent < 2*firstPoolID
	if slot.Extent != list[1].ID || !inHBMRange || slot.Extent%maxExtents >= 7 {
		t.Errorf("extent ID %#x does not match its descriptor or is out of range", uint32(slot.Extent))
	}

	// Through its own mappings, an engine sees the slot's bytes and generation.
	pool, err := shm.MapReadOnly(list[1].FD, list[1].Bytes)
	if err != nil {
		t.Fatal(err)
	}

	table, err := shm.MapReadOnly(list[0].FD, list[0].Bytes)
	if err != nil {
		t.Fatal(err)
	}

	copy(hbm.Bytes(ref, 4096), "seen in place")
	if got := string(pool.Bytes()[slot.Offset:][:13]); got != "seen in place" {
		t.Errorf("the engine's mapping has %q, want the bytes written to the slot", got)
	}
	if got := shm.TableOf(table.Bytes()).Load(slot.Offset); got != slot.Generation || got == 0 {
		t.Errorf("generation %d, want %d", got, slot.Generation)
	}
	if err := errors.Join(pool.Close(), table.Close()); err != nil {
		t.Error(err)
	}

	if _, err := shm.MapReadWrite(list[1].FD, list[1].Bytes); !errors.Is(err, paging.ErrIO) {
		t.Errorf("mapping a pool for writing: got %v, want ErrIO", err)
	}
}
