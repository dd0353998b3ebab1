//go:build e2e && linux && amd64 && !nocuda

package client_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
)

// cudaTier is an HBM tier that closes its device too.
type cudaTier struct {
	*hbm.Arena
	device gpu.Device
}

func (t *cudaTier) Close() error { return errors.Join(t.Arena.Close(), t.device.Close()) }

// cudaDrivers returns tiers that use the stub CUDA driver, with the RAM tier registered as host
// memory.
func cudaDrivers(library string) server.Drivers {
	d := servertest.Drivers()
	var pool *hbm.Arena
	d.HBM = func(ctx context.Context, cfg config.Config, name config.Device, log *slog.Logger, changed func(string)) (attach.HBM, error) {
		device, err := cuda.Open(cuda.Config{Library: library, Ordinal: name.Ordinal})
		if err != nil {
			return nil, err
		}
		pool, err = hbm.Open(ctx,
			hbm.Config{Device: device, BudgetBytes: int64(cfg.HBMBytes), Changed: changed, Logger: log})
		if err != nil {
			return nil, errors.Join(err, device.Close())
		}
		return &cudaTier{pool, device}, nil
	}

	d.RAM = func(ctx context.Context, cfg config.Config, log *slog.Logger, changed func(string)) (attach.RAM, error) {
		return ram.Open(ctx,
			ram.Config{BudgetBytes: int64(cfg.RAMBytes), Changed: changed, Logger: log, Mapped: pool.Register})
	}
	return d
}

// Runs the full CUDA path on the stub driver (gpu/cuda/testdata/stub): promote pages, import their
// extents, read them in place, commit from device staging, and run attention over both.
func TestCUDAEndToEnd(t *testing.T) {
	library := cudaStub(t)
	cfg := servertest.Config(t)
	cfg.HBMBytes = 64 << 20
	n := servertest.Start(t, cfg, cudaDrivers(library))
	local := daemonConfigs(n)[false]
	local.DevicePool = true
	local.DeviceStagingBytes = 2 << 20
	local.Fences = true
	c := open(t, local)
	ns := register(t, c)
	hashes := chain(1, 6)
	write(t, c, ns, hashes)
	e := newCUDAEngine(t, library, c)
	lease := fetchToHBM(t, c, ns, hashes)
	e.check(lease, hashes)
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}

	fresh := chain(2, 5)
	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: fresh, Tier: client.TierHBM})
	if err != nil || reservation.Rows() != 5 {
		t.Fatalf("Reserve of 5 rows in HBM failed: %v", err)
	}

	for row, name := range fresh {
		for part := range 2 {
			slot, _ := reservation.Slot(row, part)
			page := make([]byte, slot.Bytes)
			fillPage(name, part, page)
			e.put(slot, page)
		}
	}

	if out, err := reservation.Commit(t.Context(), client.CommitOptions{}); err != nil ||
		out[4] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, %v; want all committed", out, err)
	}

	hbmLease := fetchToHBM(t, c, ns, fresh)
	if hbmLease.Usable != 5 || hbmLease.Tiers[0] != client.TierHBM {
		t.Errorf("%d blocks from %v after a commit on the device", hbmLease.Usable, hbmLease.Tiers)
	}

	e.check(hbmLease, fresh)
	e.checkInvalidRegion(ns)
	e.checkFences(ns, chain(3, 3))
	e.checkRegion(ns, chain(4, 5))
	e.checkIPCRegion(library, ns, chain(6, 5))
	kv := chain(5, 6)
	attend(t, c, kv, writeKV(t, c, kv), e.stream, e.host, e.deviceAddr)
	ramLease := fetch(t, c, ns, fresh)
	err = errors.Join(readAll(ramLease, fresh, 2), ramLease.Release(t.Context()), hbmLease.Release(t.Context()))
	if err != nil {
		t.Error(err)
	}

	e.close()
	testutil.Eventually(t, "all leases to be released",
		func() bool { return n.Metrics().FencedLeases == 0 && n.Metrics().Leases == 0 })
}

// cudaStub returns the path of a private copy of the stub driver, which it builds unless
// KVTIER_CUDA_STUB names one. Each copy has its own state when loaded.
func cudaStub(t *testing.T) string {
	t.Helper()
	library := filepath.Join(t.TempDir(), "libcuda.so.1")
	cmd := exec.CommandContext(t.Context(), "testdata/stub/build.sh", library, "kernels")
	cmd.Dir = "../gpu/cuda"
	if prebuilt := os.Getenv("KVTIER_CUDA_STUB"); prebuilt != "" {
		cmd = exec.CommandContext(t.Context(), "cp", prebuilt, library)
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("prepare the stub driver (building it needs g++): %v\n%s", err, out)
	}
	return library
}

// cudaEngine simulates an engine with its own CUDA device handle.
type cudaEngine struct {
	t       *testing.T
	c       *client.Client
	device  gpu.Device
	stream  gpu.Stream
	space   gpu.Space
	extents map[paging.ExtentID]gpu.Mem
	host    gpu.Mem
	bytes   []byte
}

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

	e.bytes, err = syscall.Mmap(-1, 0, 64<<10, syscall.PROT_READ|syscall.PROT_WRITE,
		syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	if e.host, err = e.device.Register(e.bytes); err != nil {
		t.Fatal(err)
	}
	return e
}

// deviceAddr returns the device address of a slot in the engine's address space.
func (e *cudaEngine) deviceAddr(s paging.Slot, access gpu.Access) gpu.Addr {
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

		bytes := pool.ExtentBytes
		if access == gpu.ReadWrite {
			bytes = pool.DeviceStagingBytes
		}
		if e.space == nil {
			e.space, err = e.device.Reserve(int64(pool.MaxExtents)*pool.ExtentBytes + pool.DeviceStagingBytes)
			if err != nil {
				e.t.Fatal(err)
			}
		}

		m, err := e.space.Import(f, pool.Offset(s)-int64(s.Offset), bytes, access)
		if err := errors.Join(err, f.Close()); err != nil {
			e.t.Fatal(err)
		}
		e.extents[s.Extent] = m
	}
	return e.space.Addr() + gpu.Addr(pool.Offset(s))
}

func (e *cudaEngine) put(s paging.Slot, page []byte) {
	e.t.Helper()
	copy(e.bytes, page)
	err := e.stream.Copy([]gpu.Copy{{Dst: e.deviceAddr(s, gpu.ReadWrite), Src: e.host.Addr(), Bytes: int64(len(page))}})
	if err := errors.Join(err, gpu.Sync(e.t.Context(), e.stream)); err != nil {
		e.t.Fatal(err)
	}
}

// check reads every page of a lease on the engine's device.
func (e *cudaEngine) check(lease *client.Lease, hashes []paging.BlockHash) {
	e.t.Helper()
	for row, hash := range hashes {
		for part := range 2 {
			slot, ok := lease.Slot(row, part)
			if !ok {
				e.t.Fatalf("no slot of row %d part %d", row, part)
			}

			err := e.stream.Copy(
				[]gpu.Copy{{Dst: e.host.Addr(), Src: e.deviceAddr(slot, gpu.ReadOnly), Bytes: int64(slot.Bytes)}},
			)
			err = errors.Join(err, gpu.Sync(e.t.Context(), e.stream), checkPage(hash, part, e.bytes[:slot.Bytes]))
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

// checkFences commits pages before the device has written them, and releases a lease while the
// device is still reading. Only the fences order these operations.
func (e *cudaEngine) checkFences(ns paging.NamespaceID, hashes []paging.BlockHash) {
	e.t.Helper()
	fences, err := e.c.Fences(e.t.Context())
	if err != nil {
		e.t.Fatal(err)
	}

	slots, err := e.device.Register(fences.Memory)
	if err != nil {
		e.t.Fatal(err)
	}

	const gate, written, read = 0, 1, 2
	fenceAddr := func(slot int) gpu.Addr { return slots.Addr() + gpu.Addr(8*slot) }
	reservation, err := e.c.Reserve(e.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Tier: client.TierHBM})
	if err != nil || reservation.Rows() != len(hashes) {
		e.t.Fatal(err)
	}

	errs := []error{e.stream.Await(fenceAddr(gate), 1)}
	offset := 0
	for row, hash := range hashes {
		for part := range 2 {
			slot, _ := reservation.Slot(row, part)
			fillPage(hash, part, e.bytes[offset:offset+int(slot.Bytes)])
			errs = append(
				errs,
				e.stream.Copy(
					[]gpu.Copy{
						{
							Dst:   e.deviceAddr(slot, gpu.ReadWrite),
							Src:   e.host.Addr() + gpu.Addr(offset),
							Bytes: int64(slot.Bytes),
						},
					},
				),
			)
			offset += int(slot.Bytes)
		}
	}

	if err := errors.Join(append(errs, e.stream.Signal(fenceAddr(written), 1))...); err != nil {
		e.t.Fatal(err)
	}

	early := fences.At(written, 1)
	early.Timeout = time.Millisecond
	_, err = reservation.Commit(e.t.Context(), client.CommitOptions{Wait: early})
	if !errors.Is(err, paging.ErrExpired) {
		e.t.Errorf("commit before the device has written: %v", err)
	}

	done := make(chan error, 1)
	go func() {
		_, err := reservation.Commit(e.t.Context(), client.CommitOptions{Wait: fences.At(written, 1)})
		done <- err
	}()

	fences.Raise(gate, 1)
	if err := errors.Join(gpu.Sync(e.t.Context(), e.stream), <-done); err != nil {
		e.t.Fatal(err)
	}

	lease := fetchToHBM(e.t, e.c, ns, hashes)
	if lease.Usable != len(hashes) || lease.Tiers[0] != client.TierHBM {
		e.t.Errorf("got %d blocks from %v, want all from HBM", lease.Usable, lease.Tiers)
	}

	e.check(lease, hashes)
	slot, _ := lease.Slot(0, 0)
	err = errors.Join(
		e.stream.Await(fenceAddr(gate), 2),
		e.stream.Copy(
			[]gpu.Copy{{Dst: e.host.Addr(), Src: e.deviceAddr(slot, gpu.ReadOnly), Bytes: int64(slot.Bytes)}},
		),
		e.stream.Signal(fenceAddr(read), 1),
		lease.ReleaseAfter(e.t.Context(), fences.At(read, 1)),
	)
	if err != nil {
		e.t.Fatal(err)
	}

	fences.Raise(gate, 2)
	err = errors.Join(gpu.Sync(e.t.Context(), e.stream), checkPage(hashes[0], 0, e.bytes[:slot.Bytes]))
	if err != nil {
		e.t.Fatal(err)
	}
	if fences.Load(read) != 1 {
		e.t.Error("the device finished reading but did not signal the fence")
	}

	if err := errors.Join(slots.Free(), fences.Close()); err != nil {
		e.t.Error(err)
	}
}

// checkInvalidRegion registers a file that is not device memory, which must fail without affecting
// the tier.
func (e *cudaEngine) checkInvalidRegion(ns paging.NamespaceID) {
	e.t.Helper()
	const bytes = 2 << 20
	f, err := os.Create(filepath.Join(e.t.TempDir(), "not-device-memory"))
	if err != nil {
		e.t.Fatal(err)
	}
	if err := f.Truncate(bytes); err != nil {
		e.t.Fatal(err)
	}

	request := client.RegionRequest{
		Namespace: ns,
		File:      f,
		Bytes:     bytes,
		Blocks:    1,
		Parts:     []client.RegionPart{{Part: 1}},
	}

	if _, err := e.c.RegisterRegion(e.t.Context(), request); !errors.Is(err, paging.ErrInvalid) {
		e.t.Errorf("registering a regular file: %v", err)
	}
	if err := f.Close(); err != nil {
		e.t.Error(err)
	}
}

// checkRegion commits pages from an engine allocation and fetches them into other blocks of it.
// Part 0 has two pieces and part 1 has one.
func (e *cudaEngine) checkRegion(ns paging.NamespaceID, hashes []paging.BlockHash) {
	e.t.Helper()
	const blocks, page0, page1 = 16, 16 << 10, 4096
	mem, err := e.device.Alloc(blocks*(page0+page1), gpu.Shared)
	if err != nil {
		e.t.Fatal(err)
	}

	f, err := mem.Export()
	if err != nil {
		e.t.Fatal(err)
	}

	request := client.RegionRequest{
		Namespace: ns,
		File:      f,
		Bytes:     mem.Size(),
		Blocks:    blocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: page0 / 2, Pieces: 2, PieceStride: blocks * page0 / 2},
			{Part: 1, Offset: blocks * page0, BlockStride: page1},
		},
	}

	other, err := e.c.RegisterRegion(e.t.Context(), request) // K and V may share an allocation
	if err != nil {
		e.t.Fatal(err)
	}

	region, err := e.c.RegisterRegion(e.t.Context(), request)
	if err := errors.Join(err, other.Drop(e.t.Context())); err != nil {
		e.t.Fatal(err)
	}

	request.Bytes *= 2
	if _, err := e.c.RegisterRegion(e.t.Context(), request); !errors.Is(err, paging.ErrInvalid) {
		e.t.Errorf("a region longer than its memory: %v", err)
	}
	if err := f.Close(); err != nil {
		e.t.Error(err)
	}

	// copyPages copies the pages of a block between the region and the start of e.bytes.
	copyPages := func(block int, toRegion bool) {
		e.t.Helper()
		addr := mem.Addr() + gpu.Addr(block*page0/2)
		batch := []gpu.Copy{
			{Dst: addr, Src: e.host.Addr(), Bytes: page0 / 2},
			{Dst: addr + blocks*page0/2, Src: e.host.Addr() + page0/2, Bytes: page0 / 2},
			{Dst: mem.Addr() + gpu.Addr(blocks*page0+block*page1), Src: e.host.Addr() + page0, Bytes: page1},
		}

		for i := range batch {
			if !toRegion {
				batch[i].Dst, batch[i].Src = batch[i].Src, batch[i].Dst
			}
		}

		if err := errors.Join(e.stream.Copy(batch), gpu.Sync(e.t.Context(), e.stream)); err != nil {
			e.t.Fatal(err)
		}
	}

	from := []int{3, 0, 15, 7, 8}
	to := []int{4, 15, 5, 0, 9}
	for i, hash := range hashes {
		fillPage(hash, 0, e.bytes[:page0])
		fillPage(hash, 1, e.bytes[page0:][:page1])
		copyPages(from[i], true)
	}

	reservation, err := e.c.Reserve(e.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: from, Tier: client.TierHBM})
	if err != nil {
		e.t.Fatal(err)
	}
	out, err := reservation.Commit(e.t.Context(), client.CommitOptions{})
	if err != nil || out[len(out)-1] != client.OutcomeCommitted {
		e.t.Fatalf("Commit = %v, %v; want all committed", out, err)
	}

	for _, tier := range []client.Tier{client.TierHBM, client.TierRAM} {
		if tier == client.TierRAM {
			out, err := e.c.Demote(e.t.Context(), ns, hashes, client.TierHBM)
			if err != nil || out[0] != client.ItemAccepted {
				e.t.Fatalf("demote: %v, %v", out, err)
			}
		}

		if err := errors.Join(e.stream.Fill(mem.Addr(), mem.Size(), 0), gpu.Sync(e.t.Context(), e.stream)); err != nil {
			e.t.Fatal(err)
		}

		got, err := e.c.FetchInto(
			e.t.Context(),
			client.FetchIntoRequest{
				Namespace: ns,
				Hashes:    hashes,
				Region:    region,
				Blocks:    to,
				Timeout:   20 * time.Second,
			},
		)
		if err != nil || got.Usable != len(hashes) || got.Tiers[0] != tier {
			e.t.Fatalf("from %v: %+v, %v", tier, got, err)
		}

		for i, hash := range hashes {
			copyPages(to[i], false)
			err := errors.Join(checkPage(hash, 0, e.bytes[:page0]), checkPage(hash, 1, e.bytes[page0:][:page1]))
			if err != nil {
				e.t.Errorf("from %v: %v", tier, err)
			}
		}
	}

	if err := errors.Join(region.Drop(e.t.Context()), mem.Free()); err != nil {
		e.t.Error(err)
	}
}

// checkIPCRegion repeats checkRegion with cudaMalloc memory, which can only be shared by IPC handle.
func (e *cudaEngine) checkIPCRegion(library string, ns paging.NamespaceID, hashes []paging.BlockHash) {
	e.t.Helper()
	driver, err := os.ReadFile(library)
	if err != nil {
		e.t.Fatal(err)
	}

	plain := library + ".plain" // a second copy, because the driver reads its environment on load
	if err := os.WriteFile(plain, driver, 0o600); err != nil {
		e.t.Fatal(err)
	}

	e.t.Setenv("CUDA_STUB_VMM", "0")
	engine := newCUDAEngine(e.t, plain, e.c)
	if _, err := engine.device.Reserve(2 << 20); !errors.Is(err, gpu.ErrUnsupported) {
		e.t.Fatalf("Reserve without VMM support: got %v, want ErrUnsupported", err)
	}
	engine.checkRegion(ns, hashes)
	engine.close()
}

func (e *cudaEngine) close() {
	e.t.Helper()
	var errs []error
	for _, m := range e.extents {
		errs = append(errs, m.Free())
	}

	if e.space != nil {
		errs = append(errs, e.space.Free())
	}
	err := errors.Join(append(errs, e.host.Free(), e.stream.Close(), e.device.Close(), syscall.Munmap(e.bytes))...)
	if err != nil {
		e.t.Error(err)
	}
}
