//go:build e2e && linux && amd64 && !nocuda

package client_test

import (
	"context"
	"errors"
	"log/slog"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
)

// deviceOwningArena is an HBM tier whose Close also closes its device.
type deviceOwningArena struct {
	*hbm.Arena
	device gpu.Device
}

func (t *deviceOwningArena) Close() error { return errors.Join(t.Arena.Close(), t.device.Close()) }

// cudaDrivers returns tiers that use the stub CUDA driver, with the RAM tier registered as host
// memory.
func cudaDrivers(library string) server.Drivers {
	d := servertest.Drivers()
	var pool *hbm.Arena
	d.HBM = func(
		ctx context.Context, cfg config.Config, name config.Device, log *slog.Logger, changed func(string),
	) (attach.HBM, error) {
		device, err := cuda.Open(cuda.Config{Library: library, Ordinal: name.Ordinal})
		if err != nil {
			return nil, err
		}
		pool, err = hbm.Open(ctx,
			hbm.Config{Device: device, BudgetBytes: int64(cfg.HBMBytes), Changed: changed, Logger: log})
		if err != nil {
			return nil, errors.Join(err, device.Close())
		}
		return &deviceOwningArena{pool, device}, nil
	}

	d.RAM = func(ctx context.Context, cfg config.Config, log *slog.Logger, changed func(string)) (attach.RAM, error) {
		return ram.Open(ctx,
			ram.Config{
				BudgetBytes: int64(cfg.RAMBytes), Changed: changed, Logger: log,
				Mapped: func(extent []byte, _ int) func() { return pool.Register(extent) },
			})
	}
	return d
}

// Runs the full CUDA path on the stub driver (gpu/cuda/testdata/stub): promote pages, import their
// extents, read them in place and run attention over them.
func TestCUDAEndToEnd(t *testing.T) {
	library := testutil.CUDAStub(t)
	cfg := servertest.Config(t)
	cfg.HBMBytes = 64 << 20
	node := servertest.Start(t, cfg, cudaDrivers(library))
	local := localDaemonConfig(node)
	local.DevicePool = true
	c := openClient(t, local)
	ns := registerNamespace(t, c)

	// Promote pages written on the host, and read them on the device.
	hashes := chain(1, 6)
	mustWrite(t, c, ns, hashes)
	engine := newCUDAEngine(t, library, c)
	lease := fetchToHBM(t, c, ns, hashes)
	engine.checkLease(lease, hashes)
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}

	kvHashes := chain(5, 6)
	checkAttentionInPlace(t, c, kvHashes, writeKV(t, c, kvHashes), engine.stream, engine.hostMem, engine.deviceAddr)

	engine.close()
	testutil.Eventually(t, "all leases to be released",
		func() bool { return node.Metrics().Leases == 0 })
}

// cudaEngine simulates an engine with its own CUDA device handle.
type cudaEngine struct {
	t         *testing.T
	c         *client.Client
	device    gpu.Device
	stream    gpu.Stream
	extents   map[paging.ExtentID]gpu.Mem // the extents imported so far
	hostMem   gpu.Mem                     // hostBytes, registered with the device
	hostBytes []byte                      // a 64 KiB buffer for copies to and from the device
}

// newCUDAEngine opens a device with the CUDA driver at path library. The caller must call close.
func newCUDAEngine(t *testing.T, library string, c *client.Client) *cudaEngine {
	t.Helper()
	e := &cudaEngine{t: t, c: c, extents: map[paging.ExtentID]gpu.Mem{}}
	var err error
	if e.device, err = cuda.Open(cuda.Config{Library: library}); err != nil {
		t.Fatal(err)
	}
	if e.stream, err = e.device.NewStream(); err != nil {
		t.Fatal(err)
	}

	e.hostBytes, err = syscall.Mmap(-1, 0, 64<<10, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	if e.hostMem, err = e.device.Register(e.hostBytes); err != nil {
		t.Fatal(err)
	}
	return e
}

// deviceAddr returns the device address of a slot, and imports the slot's extent on first use.
func (e *cudaEngine) deviceAddr(s paging.Slot) gpu.Addr {
	e.t.Helper()
	pool, err := e.c.Pool()
	if err != nil {
		e.t.Fatal(err)
	}
	if e.extents[s.Extent] == nil {
		if pool.Device != "cuda" || pool.Memory != nil {
			e.t.Fatalf("got a pool on %q with mapped = %v, want an unmapped cuda pool", pool.Device, pool.Memory != nil)
		}

		f, err := pool.Descriptor(e.t.Context(), s.Extent)
		if err != nil {
			e.t.Fatal(err)
		}

		m, err := e.device.Import(f, pool.ExtentBytes)
		if err := errors.Join(err, f.Close()); err != nil {
			e.t.Fatal(err)
		}
		e.extents[s.Extent] = m
	}
	return e.extents[s.Extent].Addr() + gpu.Addr(s.Offset)
}

// checkLease reads every page of a lease on the engine's device.
func (e *cudaEngine) checkLease(lease *client.Lease, hashes []paging.BlockHash) {
	e.t.Helper()
	for row, hash := range hashes {
		for part := range 2 {
			slot, ok := lease.Slot(row, part)
			if !ok {
				e.t.Fatalf("no slot for row %d part %d", row, part)
			}

			err := e.stream.Copy(
				[]gpu.Copy{{Dst: e.hostMem.Addr(), Src: e.deviceAddr(slot), Bytes: int64(slot.Bytes)}},
			)
			err = errors.Join(err, gpu.Sync(e.t.Context(), e.stream), checkPage(hash, part, e.hostBytes[:slot.Bytes]))
			if err != nil {
				e.t.Fatal(err)
			}

			view, ok := lease.Page(row, part)
			if !ok || view.Bytes() != nil {
				e.t.Errorf("row %d part %d: got ok = %v, want a view without host bytes", row, part, ok)
			}
			if err := view.Close(); err != nil { // still checks the generation
				e.t.Error(err)
			}
		}
	}
}

// close frees the engine's imports, buffers and device.
func (e *cudaEngine) close() {
	e.t.Helper()
	var errs []error
	for _, m := range e.extents {
		errs = append(errs, m.Free())
	}

	err := errors.Join(
		append(errs, e.hostMem.Free(), e.stream.Close(), e.device.Close(), syscall.Munmap(e.hostBytes))...)
	if err != nil {
		e.t.Error(err)
	}
}
