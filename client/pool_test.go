package client_test

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
)

// startDaemonWithPoolClient starts a daemon with an emulated HBM tier and a client that maps its pool.
func startDaemonWithPoolClient(t *testing.T) (*servertest.Node, *client.Client) {
	t.Helper()
	n := startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
	cfg := localDaemonConfig(n)
	cfg.DevicePool = true
	return n, openClient(t, cfg)
}

// fetchToHBM leases blocks in the HBM tier, promoting them if necessary.
func fetchToHBM(t *testing.T, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) *client.Lease {
	t.Helper()
	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, TargetTier: client.TierHBM, Timeout: 20 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

// A fetch to HBM returns pages that the client can read in its mapping of the device pool.
func TestPagesOnTheDevice(t *testing.T) {
	t.Parallel()

	n, c := startDaemonWithPoolClient(t)
	ns := registerNamespace(t, c)
	hashes := chain(1, 20)
	mustWrite(t, c, ns, hashes)

	// The first fetch promotes the pages from RAM, and the second finds them in HBM.
	for _, from := range []client.Tier{client.TierRAM, client.TierHBM} {
		lease := fetchToHBM(t, c, ns, hashes)
		if lease.UsableBlocks != 20 || lease.Tiers[0] != from || lease.Tiers[19] != from {
			t.Errorf("%d blocks from %v, want 20 from %v", lease.UsableBlocks, lease.Tiers, from)
		}

		pool, err := c.Pool()
		if err != nil {
			t.Fatal(err)
		}

		for row, hash := range hashes {
			slot, ok := lease.Slot(row, 1)
			if !ok {
				t.Fatalf("no slot for row %d", row)
			}
			offset := pool.Offset(slot)
			page := pool.Memory[offset : offset+int64(slot.Bytes)]
			aligned := offset%pool.UnitBytes == 0
			if err := checkPage(hash, 1, page); err != nil || !aligned {
				t.Errorf("row %d at pool offset %d: want an aligned, intact page; error: %v", row, offset, err)
			}
		}

		if err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context())); err != nil {
			t.Error(err)
		}
	}

	if m := n.Metrics(); m.Hierarchy.DeviceHitBlocks != 20 || m.Hierarchy.PromotedPages != 40 || m.HBM.Pages != 40 {
		t.Errorf("got %d HBM hits, %d promoted pages and %d pages in HBM; want 20, 40 and 40",
			m.Hierarchy.DeviceHitBlocks, m.Hierarchy.PromotedPages, m.HBM.Pages)
	}

	// A client that did not set DevicePool can use neither HBM nor the pool.
	withoutPool := openClient(t, localDaemonConfig(n))
	_, err := withoutPool.Fetch(t.Context(),
		client.FetchRequest{Namespace: registerNamespace(t, withoutPool), Hashes: hashes, TargetTier: client.TierHBM})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("HBM fetch without DevicePool: got %v, want ErrInvalid", err)
	}

	if _, err := withoutPool.Pool(); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("a client without the pool: got %v, want ErrInvalid", err)
	}
}

// kvLayout is the page layout for the attention tests.
var kvLayout = gpu.NHD(gpu.BF16, 16 /* tokens */, 2 /* KV heads */, 64 /* head dimension */)

// kvNamespace returns a namespace with a single part whose pages have kvLayout.
func kvNamespace() paging.Namespace {
	ns := testNamespace()
	ns.Layout.BlockTokens = uint32(kvLayout.Tokens)
	ns.Layout.Parts = []paging.Part{{Name: "kv", PageBytes: uint64(kvLayout.PageStride), BlocksPerPage: 1}}
	return ns
}

// fillKV fills page with normally distributed BF16 values.
func fillKV(r *rand.Rand, page []byte) {
	for i := 0; i < len(page); i += 2 {
		gpu.BF16.Store(page[i:], float32(r.NormFloat64()))
	}
}

// writeKV writes blocks of keys and values, and returns their pages one after another.
func writeKV(t *testing.T, c *client.Client, hashes []paging.BlockHash) (pages []byte) {
	t.Helper()
	ns, err := c.RegisterNamespace(t.Context(), kvNamespace())
	if err != nil {
		t.Fatal(err)
	}

	reservation, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes})
	if err != nil {
		t.Fatal(err)
	}

	r := rand.New(rand.NewPCG(1, 2))
	for row := range reservation.Rows() {
		fillKV(r, reservation.Page(row, 0))
		pages = append(pages, reservation.Page(row, 0)...)
	}

	if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); err != nil {
		t.Fatal(err)
	}
	return pages
}

// checkAttentionInPlace runs attention in place over fetched pages and one freshly written device
// staging page, using a single block table. deviceAddr maps a slot to its device address, and
// scratch is 64 KiB of registered memory.
func checkAttentionInPlace(
	t *testing.T,
	c *client.Client,
	hashes []paging.BlockHash,
	pages []byte,
	stream gpu.Stream,
	scratch gpu.Mem,
	deviceAddr func(paging.Slot, gpu.Access) gpu.Addr,
) {
	t.Helper()
	ns, err := c.RegisterNamespace(t.Context(), kvNamespace())
	if err != nil {
		t.Fatal(err)
	}

	lease := fetchToHBM(t, c, ns, hashes)
	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: chain(99, 1), Tier: client.TierHBM})
	if err != nil || lease.UsableBlocks != len(hashes) {
		t.Fatalf("got %d usable blocks, want all; Reserve error: %v", lease.UsableBlocks, err)
	}

	pool, err := c.Pool()
	if err != nil {
		t.Fatal(err)
	}

	stagingSlot, _ := reservation.Slot(0, 0)
	if offset := pool.Offset(stagingSlot); offset < int64(pool.MaxExtents)*pool.ExtentBytes {
		t.Errorf("device staging page at %d overlaps the extents", offset)
	}

	// Describe the kernel launch. The pool's base address is derived from the staging slot.
	base := deviceAddr(stagingSlot, gpu.ReadWrite) - gpu.Addr(pool.Offset(stagingSlot))
	attention := gpu.Attention{
		Layout:   kvLayout,
		QHeads:   8,
		QType:    gpu.FP32,
		MaxPages: len(hashes) + 1,
		SeqLens:  []int32{int32(kvLayout.Tokens*(len(hashes)+1) - 5)},
		Q:        scratch.Addr() + 32<<10,
		Out:      scratch.Addr() + 48<<10,
		Pool:     base,
		Pages:    int((int64(pool.MaxExtents)*pool.ExtentBytes + pool.DeviceStagingBytes) / pool.UnitBytes),
	}

	attention.PageBytes = kvLayout.PageStride
	attention.PageStride = pool.UnitBytes

	// The reference computation sees the same pages stored contiguously, so its block table is 0,
	// 1, 2 and so on.
	reference := attention
	reference.Layout = kvLayout
	reference.Pages = len(hashes) + 1
	for row := range reference.Pages {
		slot := stagingSlot
		if row < len(hashes) {
			slot, _ = lease.Slot(row, 0)
			deviceAddr(slot, gpu.ReadOnly) // on a GPU, this imports the slot's extent
		}
		attention.Table = append(attention.Table, int32(pool.Offset(slot)/pool.UnitBytes))
		reference.Table = append(reference.Table, int32(row))
	}

	// scratch holds the new page at offset 0, the query at 32 KiB and the output at 48 KiB.
	r := rand.New(rand.NewPCG(3, 4))
	page := scratch.Bytes()[:kvLayout.PageStride]
	q := scratch.Bytes()[32<<10:][:attention.QBytes()]
	out := scratch.Bytes()[48<<10:][:attention.OutBytes()]
	fillKV(r, page)
	for i := 0; i < len(q); i += 4 {
		gpu.FP32.Store(q[i:], float32(r.NormFloat64()))
	}

	// Copy the new page into device staging, run the kernel, and compare it with the reference.
	upload := []gpu.Copy{{Dst: base + gpu.Addr(pool.Offset(stagingSlot)), Src: scratch.Addr(), Bytes: int64(len(page))}}
	if err := errors.Join(stream.Copy(upload), stream.Launch(&attention), gpu.Sync(t.Context(), stream)); err != nil {
		t.Fatal(err)
	}
	if rel := gpu.RelativeError(out, reference.Reference(q, slices.Concat(pages, page))); !(rel < 3e-6) {
		t.Errorf("relative error %.2g, want less than 3e-6", rel)
	}
	if err := errors.Join(reservation.Abort(t.Context()), lease.Release(t.Context())); err != nil {
		t.Error(err)
	}
}

// Two engines run paged attention in place over the same pages plus one private page each.
func TestAttentionInPlace(t *testing.T) {
	t.Parallel()

	node, writer := startDaemonWithPoolClient(t)
	hashes := chain(3, 6)
	pages := writeKV(t, writer, hashes)
	device, err := host.Open(host.Config{MemoryBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}

	stream, err := device.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	memory, err := shm.CreateStaging("kvtier-test-engine", 64<<10)
	if err != nil {
		t.Fatal(err)
	}

	scratch, err := device.Register(memory.Bytes())
	if err != nil {
		t.Fatal(err)
	}

	for range 2 {
		cfg := localDaemonConfig(node)
		cfg.DevicePool = true
		cfg.DeviceStagingBytes = 1 << 20
		c := openClient(t, cfg)
		pool, err := c.Pool()
		if err != nil {
			t.Fatal(err)
		}

		mapped, err := device.Register(pool.Memory)
		if err != nil {
			t.Fatal(err)
		}

		checkAttentionInPlace(t, c, hashes, pages, stream, scratch,
			func(slot paging.Slot, _ gpu.Access) gpu.Addr { return mapped.Addr() + gpu.Addr(pool.Offset(slot)) })
		if err := mapped.Free(); err != nil {
			t.Error(err)
		}
	}

	if err := errors.Join(scratch.Free(), stream.Close(), device.Close(), memory.Close()); err != nil {
		t.Error(err)
	}
}

// Pool views stay readable after the daemon exits, and the client maps the next daemon's pool.
func TestPoolOutlivesItsDaemon(t *testing.T) {
	t.Parallel()

	node, c := startDaemonWithPoolClient(t)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := fetchToHBM(t, c, ns, hashes)
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}

	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := checkPage(hashes[0], 0, view.Bytes()); err != nil {
		t.Errorf("after the daemon stopped: %v", err)
	}

	restarted := servertest.Start(t, node.Config, servertest.Drivers())
	testutil.Eventually(t, "the client to reconnect", func() bool { return c.Ready(t.Context()) == nil })
	mustWrite(t, c, ns, hashes)
	next := fetchToHBM(t, c, ns, hashes)
	err := errors.Join(verifyLease(next, hashes, testParts), checkPage(hashes[0], 0, view.Bytes()), view.Close(),
		next.Release(t.Context()))
	if err != nil {
		t.Error(err)
	}
	lease.ReleaseAsync()
	testutil.Eventually(t, "all leases to be released", func() bool { return restarted.Metrics().Leases == 0 })
}

// Slot never returns an empty slot as valid while it races with a release.
func TestSlotWhileTheLeaseEnds(t *testing.T) {
	t.Parallel()

	_, c := startDaemonWithPoolClient(t)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	for range 20 {
		lease := fetchToHBM(t, c, ns, hashes)
		if _, ok := lease.Slot(3, 1); !ok {
			t.Fatal("Slot returned no slot for a leased page")
		}

		var work sync.WaitGroup
		work.Go(func() { lease.ReleaseAsync() })
		for ok := true; ok; {
			var s paging.Slot
			if s, ok = lease.Slot(3, 1); ok && s.Bytes == 0 {
				t.Error("Slot returned ok with an empty slot")
			}
		}
		work.Wait()
	}
}

// Pages written to device staging are committed to both HBM and RAM without a promotion.
func TestWriteOnTheDevice(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
	cfg := localDaemonConfig(node)
	cfg.DevicePool = true
	cfg.DeviceStagingBytes = 1 << 20
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 8)
	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Tier: client.TierHBM})
	if err != nil || reservation.Rows() != 8 {
		t.Fatalf("Reserve of 8 rows in HBM failed: %v", err)
	}

	pool, err := c.Pool()
	if err != nil {
		t.Fatal(err)
	}

	// Reserved pages lie inside the pool mapping.
	for row := range reservation.Rows() {
		for part := range 2 {
			page := reservation.Page(row, part)
			fillPage(hashes[row], part, page)
			slot, ok := reservation.Slot(row, part)
			if offset := pool.Offset(slot); !ok || &pool.Memory[offset] != &page[0] {
				t.Fatalf("device staging page at %d is outside the pool's range", offset)
			}
		}
	}

	outcomes, err := reservation.Commit(t.Context(), client.CommitOptions{})
	if err != nil || outcomes[0] != client.OutcomeCommitted || outcomes[7] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, %v; want all committed", outcomes, err)
	}

	// After the commit, both tiers serve the pages.
	lease := fetchToHBM(t, c, ns, hashes)
	if lease.Tiers[0] != client.TierHBM || lease.UsableBlocks != 8 {
		t.Errorf("got %d blocks from %v, want 8 from HBM", lease.UsableBlocks, lease.Tiers)
	}

	ramLease := mustFetch(t, c, ns, hashes)
	err = errors.Join(
		verifyLease(lease, hashes, testParts),
		lease.Release(t.Context()),
		verifyLease(ramLease, hashes, testParts),
		ramLease.Release(t.Context()),
	)
	if err != nil {
		t.Error(err)
	}

	if m := node.Metrics(); m.Hierarchy.PromotedPages != 0 || m.Hierarchy.GatherErrors != 0 {
		t.Errorf("got %d promoted pages and %d gather errors, want none",
			m.Hierarchy.PromotedPages, m.Hierarchy.GatherErrors)
	}

	// Demotion removes the HBM copies.
	out, err := c.Demote(t.Context(), ns, hashes, client.TierHBM)
	if err != nil || out[0] != client.ItemAccepted || node.Metrics().Hierarchy.DeviceBlocks != 0 {
		t.Errorf("Demote from HBM = %v, %v with %d blocks left; want it accepted and none left",
			out, err, node.Metrics().Hierarchy.DeviceBlocks)
	}

	// A client without device staging cannot reserve in HBM.
	_, err = openClient(t, localDaemonConfig(node)).Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: chain(2, 1), Tier: client.TierHBM})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("without device staging: got %v, want ErrInvalid", err)
	}
}

// startWithWrappedHBM starts a node that uses wrapper as its HBM tier, and stores the real tier in
// *inner for wrapper to delegate to. It also returns a client config with the device pool enabled.
func startWithWrappedHBM(t *testing.T, inner *attach.HBM, wrapper attach.HBM) (*servertest.Node, client.Config) {
	t.Helper()
	conf := servertest.Config(t)
	drivers := servertest.Drivers()
	conf.HBMBytes = 32 << 20
	openHBM := drivers.HBM
	drivers.HBM = func(
		ctx context.Context, cfg config.Config, name config.Device, log *slog.Logger, changed func(string),
	) (_ attach.HBM, err error) {
		*inner, err = openHBM(ctx, cfg, name, log, changed)
		return wrapper, err
	}

	n := servertest.Start(t, conf, drivers)
	clientCfg := localDaemonConfig(n)
	clientCfg.DevicePool = true
	return n, clientCfg
}

// engineMemory returns emulated device memory and a descriptor for it.
func engineMemory(t *testing.T, bytes int64) (*shm.Memory, *os.File) {
	t.Helper()
	mem, err := shm.CreateStaging("kvtier-test-engine", bytes)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = mem.Close() })
	fd, err := syscall.Dup(mem.FD())
	if err != nil {
		t.Fatal(err)
	}

	file := os.NewFile(uintptr(fd), "engine")
	t.Cleanup(func() { _ = file.Close() })
	return mem, file
}

// recordingHBM is an HBM tier that records where committed pages are stored.
type recordingHBM struct {
	attach.HBM
	committedRefs []tier.Ref
}

func (r *recordingHBM) Gather(pages []tier.Page, from [][]tier.Span, refs []tier.Ref, host [][]byte, errs []error) {
	r.committedRefs = append(r.committedRefs, refs...)
	r.HBM.Gather(pages, from, refs, host, errs)
}

// startWithRecordingHBM starts a node with a recordingHBM and opens a client that maps its pool.
func startWithRecordingHBM(t *testing.T) (*servertest.Node, *client.Client, *recordingHBM) {
	t.Helper()
	device := new(recordingHBM)
	n, cfg := startWithWrappedHBM(t, &device.HBM, device)
	return n, openClient(t, cfg), device
}

// mustRegisterRegion registers engine memory and fails the test on error.
func mustRegisterRegion(t *testing.T, c *client.Client, request client.RegionRequest) *client.Region {
	t.Helper()
	region, err := c.RegisterRegion(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	return region
}

// WriteBlocks reads the right region block for each row when it splits a request into batches.
func TestWriteBlocksFromARegionInSeveralBatches(t *testing.T) {
	t.Parallel()

	_, c, _ := startWithRecordingHBM(t)
	ns := registerNamespace(t, c)

	const kvPageBytes, blockBytes = 16 << 10, 20 << 10
	mem, file := engineMemory(t, 2*blockBytes)
	region := mustRegisterRegion(t, c, client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    2,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: blockBytes},
			{Part: 1, Offset: kvPageBytes, BlockStride: blockBytes},
		},
	})

	hashes := chain(1, 2)
	for i, hash := range hashes {
		block := mem.Bytes()[i*blockBytes:][:blockBytes]
		fillPage(hash, 0, block[:kvPageBytes])
		fillPage(hash, 1, block[kvPageBytes:])
	}

	// Repeating the first block pushes the second one into a later batch.
	const repeats = 2000
	request := client.ReserveRequest{
		Namespace: ns,
		Hashes:    append(slices.Repeat(hashes[:1], repeats), hashes[1]),
		Region:    region,
		Blocks:    append(make([]int, repeats), 1),
	}
	_, err := c.WriteBlocks(t.Context(), request, client.CommitOptions{Signal: new(client.Fence)}, nil)
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("with a signal fence: got %v, want ErrInvalid", err)
	}
	if _, err := c.WriteBlocks(t.Context(), request, client.CommitOptions{}, nil); err != nil {
		t.Fatal(err)
	}

	lease := mustFetch(t, c, ns, hashes)
	if err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context())); err != nil {
		t.Error(err)
	}
}

// The node copies pages out of and into a region of engine memory. The region keeps K and V in
// separate planes, and the engine chooses the source and destination blocks.
func TestRegion(t *testing.T) {
	t.Parallel()

	node, c, device := startWithRecordingHBM(t)
	ns := registerNamespace(t, c)
	const blocks, kvPageBytes, indexPageBytes = 16, 16 << 10, 4096
	mem, file := engineMemory(t, blocks*(kvPageBytes+indexPageBytes))
	request := client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    blocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: kvPageBytes / 2, Pieces: 2, PieceStride: blocks * kvPageBytes / 2},
			{Part: 1, Offset: blocks * kvPageBytes, BlockStride: indexPageBytes},
		},
	}
	region := mustRegisterRegion(t, c, request)

	// pieces returns the slices of the region that make up a page: K and V for part 0, and a single
	// slice for part 1.
	pieces := func(block, part int) [][]byte {
		if part == 1 {
			return [][]byte{mem.Bytes()[blocks*kvPageBytes+block*indexPageBytes:][:indexPageBytes]}
		}
		k := mem.Bytes()[block*kvPageBytes/2:][:kvPageBytes/2]
		return [][]byte{k, mem.Bytes()[blocks*kvPageBytes/2+block*kvPageBytes/2:][:kvPageBytes/2]}
	}

	// Fill six scattered blocks of the region and commit them.
	hashes := chain(1, 6)
	srcBlocks := []int{3, 0, 15, 7, 8, 1}
	for i, hash := range hashes {
		for part, size := range []int{kvPageBytes, indexPageBytes} {
			page := make([]byte, size)
			fillPage(hash, part, page)
			for _, piece := range pieces(srcBlocks[i], part) {
				page = page[copy(piece, page):]
			}
		}
	}

	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: srcBlocks})
	if err != nil {
		t.Fatal(err)
	}
	if err := region.Unregister(t.Context()); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("Unregister with an open reservation: got %v, want ErrUnavailable", err)
	}

	out, err := reservation.Commit(t.Context(), client.CommitOptions{})
	if err != nil || out[5] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, %v; want all committed", out, err)
	}

	// The node has its own copy, so clearing the region does not affect a fetch.
	clear(mem.Bytes())
	lease := mustFetch(t, c, ns, hashes)
	if err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context())); err != nil {
		t.Error(err)
	}

	// Fetch seven blocks, of which six are stored, into other blocks of the region.
	dstBlocks := []int{4, 5, 6, 9, 10, 11, 12}
	got, err := c.FetchInto(t.Context(), client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    chain(1, 7),
		Region:    region,
		Blocks:    dstBlocks,
		Timeout:   20 * time.Second,
	})
	if err != nil || got.UsableBlocks != 6 || len(got.Misses) != 1 {
		t.Fatalf("FetchInto = %+v, %v; want 6 blocks and one miss range", got, err)
	}

	for i, hash := range hashes {
		for part := range 2 {
			if err := checkPage(hash, part, slices.Concat(pieces(dstBlocks[i], part)...)); err != nil {
				t.Error(err)
			}
		}
	}

	// The commit left the leading blocks in HBM. A page corrupted there is served from RAM instead.
	if got.Tiers[0] != client.TierHBM {
		t.Errorf("served from %v, want HBM first", got.Tiers)
	}

	clear(mem.Bytes())
	device.Bytes(device.committedRefs[2*testParts], kvPageBytes)[100] ^= 1 // part 0 of the third block
	got, err = c.FetchInto(t.Context(), client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    hashes,
		Region:    region,
		Blocks:    dstBlocks[:6],
		Timeout:   20 * time.Second,
	})
	allServed := err == nil && got.UsableBlocks == 6 && len(got.Misses) == 0
	if !allServed || got.Tiers[1] != client.TierHBM || got.Tiers[2] != client.TierRAM {
		t.Fatalf("FetchInto = %+v, %v; want 6 blocks, the third from RAM", got, err)
	}

	for i, hash := range hashes {
		for part := range 2 {
			if err := checkPage(hash, part, slices.Concat(pieces(dstBlocks[i], part)...)); err != nil {
				t.Errorf("after corrupting a page in HBM: %v", err)
			}
		}
	}

	if m := node.Metrics().Hierarchy; m.CorruptPages != 1 || m.DroppedCopies != 1 {
		t.Errorf("got %d corrupt pages and %d dropped copies, want 1 and 1", m.CorruptPages, m.DroppedCopies)
	}

	// Invalid geometries are rejected at registration.
	for name, mutate := range map[string]func(r *client.RegionRequest){
		"too many blocks": func(r *client.RegionRequest) { r.Blocks = 17 },
		"wrong stride": func(r *client.RegionRequest) {
			r.Parts = []client.RegionPart{{Part: 1, BlockStride: 1 << 40}}
		},
		"blocks overlap": func(r *client.RegionRequest) {
			r.Parts = []client.RegionPart{{Part: 1, BlockStride: indexPageBytes - 16}}
		},
		"pieces overlap": func(r *client.RegionRequest) {
			r.Parts = []client.RegionPart{
				{Part: 0, BlockStride: kvPageBytes / 2, Pieces: 2, PieceStride: kvPageBytes / 2},
			}
		},
		"uneven pieces": func(r *client.RegionRequest) { r.Parts = []client.RegionPart{{Part: 0, Pieces: 3}} },
		"no such part":  func(r *client.RegionRequest) { r.Parts = []client.RegionPart{{Part: 2}} },
		"wrong length":  func(r *client.RegionRequest) { r.Bytes += 4096 },
	} {
		bad := request
		mutate(&bad)
		if _, err := c.RegisterRegion(t.Context(), bad); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}

	// Destination blocks must be in range and distinct.
	_, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes[:1], Region: region, Blocks: []int{16}})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("a block out of range: got %v, want ErrInvalid", err)
	}

	_, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes[:3], Region: region, Blocks: []int{5, 2, 5}})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("duplicate destination block: got %v, want ErrInvalid", err)
	}

	// Unregister is idempotent, and an unregistered region cannot be used.
	if err := errors.Join(region.Unregister(t.Context()), region.Unregister(t.Context())); err != nil {
		t.Error(err)
	}
	_, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes[:1], Region: region, Blocks: []int{1}})
	if !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("an unregistered region: got %v, want ErrNotFound", err)
	}
}

// Closing a client frees its device leases, reservations and staging memory.
func TestCloseFreesDeviceMemory(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
	testutil.Eventually(t, "the HBM tier to finish growing", func() bool { return !node.Metrics().HBM.Growing })
	before := node.Metrics().HBM.AllocatedBytes
	cfg := localDaemonConfig(node)
	cfg.DevicePool = true
	cfg.DeviceStagingBytes = 1 << 20
	c, err := client.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := fetchToHBM(t, c, ns, hashes)
	reservation, err := c.Reserve(
		t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: chain(2, 4), Tier: client.TierHBM},
	)
	if err != nil || reservation.Rows() != 4 || lease.UsableBlocks != 4 {
		t.Fatalf("want 4 reserved rows and 4 leased blocks; Reserve error: %v", err)
	}

	if allocated := node.Metrics().HBM.AllocatedBytes; allocated != before+1<<20 {
		t.Errorf("%d HBM bytes allocated with device staging, want 1 MiB more than %d", allocated, before)
	}

	_ = c.Close() // with a lease and a reservation open, as in a crash
	testutil.Eventually(t, "all device memory to be freed", func() bool {
		m := node.Metrics()
		return m.Leases == 0 && m.Reservations == 0 && m.HBM.AllocatedBytes == before && m.Attachments == 0
	})

	// Another client can write the blocks that the closed client had reserved.
	other := openClient(t, localDaemonConfig(node))
	mustWrite(t, other, registerNamespace(t, other), chain(2, 4))
}
