//go:build e2e && linux && amd64 && !nocuda

package hbm

import (
	"errors"
	"slices"
	"strconv"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tier/storage"
)

// TestOnCUDA runs the tier through the CUDA bindings, on the stub driver in gpu/cuda/testdata/stub.
func TestOnCUDA(t *testing.T) {
	library := testutil.CUDAStub(t)
	t.Setenv("CUDA_STUB_MEMORY", strconv.Itoa(64<<20)) // read when the library is loaded
	device := func(t *testing.T) gpu.Device {
		d, err := cuda.Open(cuda.Config{Library: library})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { closeDevice(t, d) })
		return d
	}
	t.Run("FullDevice", func(t *testing.T) { testFullDevice(t, device(t)) })
	t.Run("Conformance", func(t *testing.T) { runConformance(t, device) })
}

// Transfers must keep working, even with larger batches, after an engine has used all device
// memory.
func testFullDevice(t *testing.T, d gpu.Device) {
	if got := d.Info().TotalBytes; got > 64<<20 {
		t.Fatalf("the device has %d bytes, want at most 64 MiB", got)
	}

	a := awaitFullSize(t, openArena(t, Config{Device: d, BudgetBytes: 32 << 20}))

	// Allocate all remaining device memory, as an engine would.
	var engine []gpu.Mem
	for size := int64(16 << 20); size >= 4096; {
		m, err := d.Alloc(size, gpu.Private)
		if errors.Is(err, gpu.ErrNoMemory) {
			size /= 2
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		engine = append(engine, m)
	}

	b := newBatch(t, a, nil, slices.Repeat([]uint32{4096, 8192}, 1000)...)
	a.Fill(b.pages, b.bytes, b.refs, b.errs)
	b.checkErrors(t, "fill")
	a.LoadAll(b.pages, b.refs, b.bytes, b.errs)
	b.checkErrors(t, "load")
	if u := a.Usage(); u.State != storage.Ready {
		t.Errorf("got state %v (%s), want ready", u.State, u.Reason)
	}

	for _, m := range engine {
		if err := m.Free(); err != nil {
			t.Error(err)
		}
	}
}
