package client_test

import (
	"errors"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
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

// checkAttentionInPlace runs attention in place over fetched pages. deviceAddr maps a slot to its
// device address, and scratch is 64 KiB of registered memory.
func checkAttentionInPlace(
	t *testing.T,
	c *client.Client,
	hashes []paging.BlockHash,
	pages []byte,
	stream gpu.Stream,
	scratch gpu.Mem,
	deviceAddr func(paging.Slot) gpu.Addr,
) {
	t.Helper()
	ns, err := c.RegisterNamespace(t.Context(), kvNamespace())
	if err != nil {
		t.Fatal(err)
	}

	lease := fetchToHBM(t, c, ns, hashes)
	if lease.UsableBlocks != len(hashes) {
		t.Fatalf("got %d usable blocks, want all", lease.UsableBlocks)
	}

	pool, err := c.Pool()
	if err != nil {
		t.Fatal(err)
	}

	// Describe the kernel launch. The pool's base address is derived from the first slot.
	firstSlot, _ := lease.Slot(0, 0)
	base := deviceAddr(firstSlot) - gpu.Addr(pool.Offset(firstSlot))
	attention := gpu.Attention{
		Layout:   kvLayout,
		QHeads:   8,
		QType:    gpu.FP32,
		MaxPages: len(hashes),
		SeqLens:  []int32{int32(kvLayout.Tokens*len(hashes) - 5)},
		Q:        scratch.Addr() + 32<<10,
		Out:      scratch.Addr() + 48<<10,
		Pool:     base,
		Pages:    int(int64(pool.MaxExtents) * pool.ExtentBytes / pool.UnitBytes),
	}

	attention.PageBytes = kvLayout.PageStride
	attention.PageStride = pool.UnitBytes

	// The reference computation sees the same pages stored contiguously, so its block table is 0,
	// 1, 2 and so on.
	reference := attention
	reference.Layout = kvLayout
	reference.Pages = len(hashes)
	for row := range reference.Pages {
		slot, _ := lease.Slot(row, 0)
		attention.Table = append(attention.Table, int32(pool.Offset(slot)/pool.UnitBytes))
		reference.Table = append(reference.Table, int32(row))
	}

	// scratch holds the query at 32 KiB and the output at 48 KiB.
	r := rand.New(rand.NewPCG(3, 4))
	q := scratch.Bytes()[32<<10:][:attention.QBytes()]
	out := scratch.Bytes()[48<<10:][:attention.OutBytes()]
	for i := 0; i < len(q); i += 4 {
		gpu.FP32.Store(q[i:], float32(r.NormFloat64()))
	}

	// Run the kernel, and compare it with the reference.
	if err := errors.Join(stream.Launch(&attention), gpu.Sync(t.Context(), stream)); err != nil {
		t.Fatal(err)
	}
	if rel := gpu.RelativeError(out, reference.Reference(q, pages)); !(rel < 3e-6) {
		t.Errorf("relative error %.2g, want less than 3e-6", rel)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}
}

// Two engines run paged attention in place over the same pages.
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
			func(slot paging.Slot) gpu.Addr { return mapped.Addr() + gpu.Addr(pool.Offset(slot)) })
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

// Closing a client frees its device leases and its reservations.
func TestCloseFreesDeviceMemory(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
	cfg := localDaemonConfig(node)
	cfg.DevicePool = true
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
		client.ReserveRequest{Namespace: ns, Hashes: chain(2, 4)},
	)
	if err != nil || reservation.Rows() != 4 || lease.UsableBlocks != 4 {
		t.Fatalf("want 4 reserved rows and 4 leased blocks; Reserve error: %v", err)
	}

	_ = c.Close() // with a lease and a reservation open, as in a crash
	testutil.Eventually(t, "all device memory to be freed", func() bool {
		m := node.Metrics()
		return m.Leases == 0 && m.Reservations == 0 && m.Attachments == 0
	})

	// Another client can write the blocks that the closed client had reserved.
	other := openClient(t, localDaemonConfig(node))
	mustWrite(t, other, registerNamespace(t, other), chain(2, 4))
}
