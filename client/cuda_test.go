//go:build e2e && linux && amd64 && !nocuda

package client_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/node/config"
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
			ram.Config{BudgetBytes: int64(cfg.RAMBytes), Changed: changed, Logger: log, Mapped: pool.Register})
	}
	return d
}

// Runs the full CUDA path on the stub driver (gpu/cuda/testdata/stub): promote pages, import their
// extents, read them in place, commit from device staging, and run attention over both.
func TestCUDAEndToEnd(t *testing.T) {
	library := testutil.CUDAStub(t)
	cfg := servertest.Config(t)
	cfg.HBMBytes = 64 << 20
	node := servertest.Start(t, cfg, cudaDrivers(library))
	local := localDaemonConfig(node)
	local.DevicePool = true
	local.DeviceStagingBytes = 2 << 20
	local.Fences = true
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

	// Write other pages to device staging and commit them there.
	deviceHashes := chain(2, 5)
	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: deviceHashes, Tier: client.TierHBM})
	if err != nil || reservation.Rows() != 5 {
		t.Fatalf("Reserve of 5 rows in HBM failed: %v", err)
	}

	for row, hash := range deviceHashes {
		for part := range 2 {
			slot, _ := reservation.Slot(row, part)
			page := make([]byte, slot.Bytes)
			fillPage(hash, part, page)
			engine.writeSlot(slot, page)
		}
	}

	out, err := reservation.Commit(t.Context(), client.CommitOptions{})
	if err != nil || out[4] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, %v; want all committed", out, err)
	}

	hbmLease := fetchToHBM(t, c, ns, deviceHashes)
	if hbmLease.UsableBlocks != 5 || hbmLease.Tiers[0] != client.TierHBM {
		t.Errorf("got %d blocks from %v, want 5 from HBM", hbmLease.UsableBlocks, hbmLease.Tiers)
	}

	engine.checkLease(hbmLease, deviceHashes)

	// Exercise fences, regions and attention on the same node.
	engine.checkInvalidRegion(ns)
	engine.checkFences(ns, chain(3, 3))
	engine.checkRegion(ns, chain(4, 5))
	engine.checkIPCRegion(library, ns, chain(6, 5))
	kvHashes := chain(5, 6)
	checkAttentionInPlace(t, c, kvHashes, writeKV(t, c, kvHashes), engine.stream, engine.hostMem, engine.deviceAddr)

	// The pages committed on the device also have copies in RAM.
	ramLease := mustFetch(t, c, ns, deviceHashes)
	err = errors.Join(
		verifyLease(ramLease, deviceHashes, testParts),
		ramLease.Release(t.Context()),
		hbmLease.Release(t.Context()),
	)
	if err != nil {
		t.Error(err)
	}

	engine.close()
	testutil.Eventually(t, "all leases to be released",
		func() bool { return node.Metrics().FencedLeases == 0 && node.Metrics().Leases == 0 })
}

// cudaEngine simulates an engine with its own CUDA device handle.
type cudaEngine struct {
	t         *testing.T
	c         *client.Client
	device    gpu.Device
	stream    gpu.Stream
	space     gpu.Space                   // the address range into which the pool's extents are imported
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
// ReadWrite access means that the slot is in device staging.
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

// writeSlot copies page into a device staging slot and waits for the copy.
func (e *cudaEngine) writeSlot(s paging.Slot, page []byte) {
	e.t.Helper()
	copy(e.hostBytes, page)
	err := e.stream.Copy(
		[]gpu.Copy{{Dst: e.deviceAddr(s, gpu.ReadWrite), Src: e.hostMem.Addr(), Bytes: int64(len(page))}},
	)
	if err := errors.Join(err, gpu.Sync(e.t.Context(), e.stream)); err != nil {
		e.t.Fatal(err)
	}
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
				[]gpu.Copy{{Dst: e.hostMem.Addr(), Src: e.deviceAddr(slot, gpu.ReadOnly), Bytes: int64(slot.Bytes)}},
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

	const (
		startGate = iota // raised by the test to let the device proceed
		writeDone        // raised by the device after it has written the pages
		readDone         // raised by the device after it has read a page
	)
	fenceAddr := func(slot int) gpu.Addr { return slots.Addr() + gpu.Addr(8*slot) }
	reservation, err := e.c.Reserve(e.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Tier: client.TierHBM})
	if err != nil || reservation.Rows() != len(hashes) {
		e.t.Fatal(err)
	}

	// Queue the device's writes behind startGate.
	errs := []error{e.stream.Await(fenceAddr(startGate), 1)}
	offset := 0
	for row, hash := range hashes {
		for part := range 2 {
			slot, _ := reservation.Slot(row, part)
			fillPage(hash, part, e.hostBytes[offset:offset+int(slot.Bytes)])
			upload := gpu.Copy{
				Dst:   e.deviceAddr(slot, gpu.ReadWrite),
				Src:   e.hostMem.Addr() + gpu.Addr(offset),
				Bytes: int64(slot.Bytes),
			}
			errs = append(errs, e.stream.Copy([]gpu.Copy{upload}))
			offset += int(slot.Bytes)
		}
	}

	if err := errors.Join(append(errs, e.stream.Signal(fenceAddr(writeDone), 1))...); err != nil {
		e.t.Fatal(err)
	}

	// A commit times out while the device is blocked, and succeeds once it has written.
	shortWait := fences.At(writeDone, 1)
	shortWait.Timeout = time.Millisecond
	_, err = reservation.Commit(e.t.Context(), client.CommitOptions{Wait: shortWait})
	if !errors.Is(err, paging.ErrExpired) {
		e.t.Errorf("commit before the device has written: got %v, want ErrExpired", err)
	}

	done := make(chan error, 1)
	go func() {
		_, err := reservation.Commit(e.t.Context(), client.CommitOptions{Wait: fences.At(writeDone, 1)})
		done <- err
	}()

	fences.Signal(startGate, 1)
	if err := errors.Join(gpu.Sync(e.t.Context(), e.stream), <-done); err != nil {
		e.t.Fatal(err)
	}

	lease := fetchToHBM(e.t, e.c, ns, hashes)
	if lease.UsableBlocks != len(hashes) || lease.Tiers[0] != client.TierHBM {
		e.t.Errorf("got %d blocks from %v, want all from HBM", lease.UsableBlocks, lease.Tiers)
	}

	e.checkLease(lease, hashes)

	// Queue a read behind startGate, and release the lease before the read has run.
	slot, _ := lease.Slot(0, 0)
	err = errors.Join(
		e.stream.Await(fenceAddr(startGate), 2),
		e.stream.Copy(
			[]gpu.Copy{{Dst: e.hostMem.Addr(), Src: e.deviceAddr(slot, gpu.ReadOnly), Bytes: int64(slot.Bytes)}},
		),
		e.stream.Signal(fenceAddr(readDone), 1),
		lease.ReleaseAfter(e.t.Context(), fences.At(readDone, 1)),
	)
	if err != nil {
		e.t.Fatal(err)
	}

	fences.Signal(startGate, 2)
	err = errors.Join(gpu.Sync(e.t.Context(), e.stream), checkPage(hashes[0], 0, e.hostBytes[:slot.Bytes]))
	if err != nil {
		e.t.Fatal(err)
	}
	if fences.Load(readDone) != 1 {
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
		e.t.Errorf("registering a regular file: got %v, want ErrInvalid", err)
	}
	if err := f.Close(); err != nil {
		e.t.Error(err)
	}
}

// checkRegion commits pages from an engine allocation and fetches them into other blocks of it.
// In the allocation, a page of part 0 is split into two pieces, and a page of part 1 is contiguous.
func (e *cudaEngine) checkRegion(ns paging.NamespaceID, hashes []paging.BlockHash) {
	e.t.Helper()
	const blocks, kvPageBytes, indexPageBytes = 16, 16 << 10, 4096
	mem, err := e.device.Alloc(blocks*(kvPageBytes+indexPageBytes), gpu.Shared)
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
			{Part: 0, BlockStride: kvPageBytes / 2, Pieces: 2, PieceStride: blocks * kvPageBytes / 2},
			{Part: 1, Offset: blocks * kvPageBytes, BlockStride: indexPageBytes},
		},
	}

	// The same memory can be registered twice, but not with a wrong length.
	duplicate, err := e.c.RegisterRegion(e.t.Context(), request) // K and V may share an allocation
	if err != nil {
		e.t.Fatal(err)
	}

	region, err := e.c.RegisterRegion(e.t.Context(), request)
	if err := errors.Join(err, duplicate.Unregister(e.t.Context())); err != nil {
		e.t.Fatal(err)
	}

	request.Bytes *= 2
	if _, err := e.c.RegisterRegion(e.t.Context(), request); !errors.Is(err, paging.ErrInvalid) {
		e.t.Errorf("a region longer than its memory: got %v, want ErrInvalid", err)
	}
	if err := f.Close(); err != nil {
		e.t.Error(err)
	}

	// copyPages copies the pages of a block between the region and the start of e.hostBytes.
	copyPages := func(block int, toRegion bool) {
		e.t.Helper()
		addr := mem.Addr() + gpu.Addr(block*kvPageBytes/2)
		batch := []gpu.Copy{
			{Dst: addr, Src: e.hostMem.Addr(), Bytes: kvPageBytes / 2},
			{Dst: addr + blocks*kvPageBytes/2, Src: e.hostMem.Addr() + kvPageBytes/2, Bytes: kvPageBytes / 2},
			{
				Dst:   mem.Addr() + gpu.Addr(blocks*kvPageBytes+block*indexPageBytes),
				Src:   e.hostMem.Addr() + kvPageBytes,
				Bytes: indexPageBytes,
			},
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

	srcBlocks := []int{3, 0, 15, 7, 8}
	dstBlocks := []int{4, 15, 5, 0, 9}
	for i, hash := range hashes {
		fillPage(hash, 0, e.hostBytes[:kvPageBytes])
		fillPage(hash, 1, e.hostBytes[kvPageBytes:][:indexPageBytes])
		copyPages(srcBlocks[i], true /* toRegion */)
	}

	reservation, err := e.c.Reserve(e.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: srcBlocks, Tier: client.TierHBM})
	if err != nil {
		e.t.Fatal(err)
	}
	out, err := reservation.Commit(e.t.Context(), client.CommitOptions{})
	if err != nil || out[len(out)-1] != client.OutcomeCommitted {
		e.t.Fatalf("Commit = %v, %v; want all committed", out, err)
	}

	// Fetch the blocks back into the cleared region, first from HBM and then from RAM.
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

		got, err := e.c.FetchInto(e.t.Context(), client.FetchIntoRequest{
			Namespace: ns,
			Hashes:    hashes,
			Region:    region,
			Blocks:    dstBlocks,
			Timeout:   20 * time.Second,
		})
		if err != nil || got.UsableBlocks != len(hashes) || got.Tiers[0] != tier {
			e.t.Fatalf("from %v: %+v, %v", tier, got, err)
		}

		for i, hash := range hashes {
			copyPages(dstBlocks[i], false /* toRegion */)
			err := errors.Join(
				checkPage(hash, 0, e.hostBytes[:kvPageBytes]),
				checkPage(hash, 1, e.hostBytes[kvPageBytes:][:indexPageBytes]),
			)
			if err != nil {
				e.t.Errorf("from %v: %v", tier, err)
			}
		}
	}

	if err := errors.Join(region.Unregister(e.t.Context()), mem.Free()); err != nil {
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

	noVMMLibrary := library + ".novmm" // a second copy, because the driver reads its environment on load
	if err := os.WriteFile(noVMMLibrary, driver, 0o600); err != nil {
		e.t.Fatal(err)
	}

	e.t.Setenv("CUDA_STUB_VMM", "0")
	engine := newCUDAEngine(e.t, noVMMLibrary, e.c)
	if _, err := engine.device.Reserve(2 << 20); !errors.Is(err, gpu.ErrUnsupported) {
		e.t.Fatalf("Reserve without VMM support: got %v, want ErrUnsupported", err)
	}
	engine.checkRegion(ns, hashes)
	engine.close()
}

// close frees the engine's imports, buffers and device.
func (e *cudaEngine) close() {
	e.t.Helper()
	var errs []error
	for _, m := range e.extents {
		errs = append(errs, m.Free())
	}

	if e.space != nil {
		errs = append(errs, e.space.Free())
	}
	err := errors.Join(
		append(errs, e.hostMem.Free(), e.stream.Close(), e.device.Close(), syscall.Munmap(e.hostBytes))...)
	if err != nil {
		e.t.Error(err)
	}
}
