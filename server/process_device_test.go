//go:build e2e

package server_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/metrics"
	"github.com/kvtier/kvtier/server/servertest"
)

// In these tests, engine processes run paged attention in place on the node's HBM pool.

const (
	devicePool    = 16 << 20
	decodedBlocks = 6
	decodeTimes   = 20
)

var decodedLayout = gpu.NHD(gpu.BF16, 16, 2, 64)

func decodedNamespace() paging.Namespace {
	return testNamespace(uint64(decodedLayout.PageStride), 1)
}

// fillKV writes finite keys and values derived from the block hash.
func fillKV(page []byte, hash paging.BlockHash) {
	r := rand.New(rand.NewPCG(uint64(hash[0]), uint64(hash[31])))
	for i := 0; i < len(page); i += 2 {
		gpu.BF16.Store(page[i:], float32(r.NormFloat64()))
	}
}

func writeKV(ctx context.Context, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) error {
	_, err := c.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
		func(row, _ int, dst []byte) error {
			fillKV(dst, hashes[row])
			return nil
		})
	return err
}

// decoder runs attention on a device of this process.
type decoder struct {
	device gpu.Device
	stream gpu.Stream
	own    gpu.Mem
}

func newDecoder() (*decoder, error) {
	d := new(decoder)
	var err error
	if d.device, err = host.Open(host.Config{MemoryBytes: 1 << 20}); err != nil {
		return nil, err
	}
	if d.stream, err = d.device.NewStream(); err != nil {
		return nil, err
	}
	d.own, err = d.device.Alloc(64<<10, gpu.Private)
	return d, err
}

func (d *decoder) close() error {
	return errors.Join(d.own.Free(), d.stream.Close(), d.device.Close())
}

// heldPages is an engine's lease on pool pages. Its views stay valid even after the node dies.
type heldPages struct {
	lease *client.Lease
	pool  *client.Pool
	table []int32
	views []client.View
}

func hold(ctx context.Context, c *client.Client, hashes []paging.BlockHash) (*heldPages, error) {
	ns, err := c.RegisterNamespace(ctx, decodedNamespace())
	if err != nil {
		return nil, err
	}

	lease, err := c.Fetch(ctx,
		client.FetchRequest{Namespace: ns, Hashes: hashes, Wanted: client.TierHBM, Timeout: 20 * time.Second})
	if err != nil || lease.Usable != len(hashes) {
		return nil, fmt.Errorf("fetched %+v: %w", lease, err)
	}

	h := &heldPages{lease: lease}
	if h.pool, err = c.Pool(); err != nil {
		return nil, err
	}

	for row := range hashes {
		slot, ok := lease.Slot(row, 0)
		view, hasPage := lease.Page(row, 0)
		if !ok || !hasPage {
			return nil, fmt.Errorf("row %d has no page: %w", row, lease.Err())
		}
		h.table = append(h.table, int32(h.pool.Offset(slot)/h.pool.UnitBytes))
		h.views = append(h.views, view)
	}
	return h, nil
}

// decode repeatedly runs attention and compares each result with a float64 reference.
func (d *decoder) decode(ctx context.Context, h *heldPages, hashes []paging.BlockHash) error {
	mapped, err := d.device.Register(h.pool.Memory)
	if err != nil {
		return err
	}
	defer mapped.Free()

	a := gpu.Attention{
		Layout:   decodedLayout,
		QHeads:   8,
		QType:    gpu.FP32,
		MaxPages: len(hashes),
		Table:    h.table,
		SeqLens:  []int32{int32(16*len(hashes) - 5)},
	}

	a.PageBytes = decodedLayout.PageStride
	a.PageStride = h.pool.UnitBytes
	a.Pages = int(int64(len(h.pool.Memory)) / h.pool.UnitBytes)
	a.Pool = mapped.Addr()
	a.Q = d.own.Addr()
	a.Out = d.own.Addr() + 32<<10
	q := d.own.Bytes()[:a.QBytes()]
	r := rand.New(rand.NewPCG(1, 2))
	for i := 0; i < len(q); i += 4 {
		gpu.FP32.Store(q[i:], float32(r.NormFloat64()))
	}

	plain := a // the same pages, stored contiguously
	plain.Layout = decodedLayout
	plain.Table = nil
	plain.Pages = len(hashes)
	all := make([]byte, decodedLayout.PoolBytes(len(hashes)))
	for row, hash := range hashes {
		plain.Table = append(plain.Table, int32(row))
		fillKV(all[int64(row)*decodedLayout.PageStride:][:decodedLayout.PageStride], hash)
	}

	want := plain.Reference(q, all)
	for range decodeTimes {
		err := errors.Join(d.stream.Fill(a.Out, a.OutBytes(), 0xff), d.stream.Launch(&a), gpu.Sync(ctx, d.stream))
		if err != nil {
			return err
		}
		if rel := gpu.RelativeError(d.own.Bytes()[32<<10:][:a.OutBytes()], want); !(rel < 3e-6) {
			return fmt.Errorf("relative error %.2g", rel)
		}
	}
	return nil
}

// decodingEngine decodes over the pages it holds in every pool it has attached to.
type decodingEngine struct {
	*client.Client
	*decoder
	holds []*heldPages
}

// execute runs one command from the parent.
func (e *decodingEngine) execute(ctx context.Context, line string) error {
	if strings.TrimSpace(line) == "attach" {
		if err := e.Ready(ctx); err != nil {
			return err
		}
		h, err := hold(ctx, e.Client, blockHashes(0, decodedBlocks))
		if err != nil {
			return err
		}
		e.holds = append(e.holds, h)
	}

	for i, h := range e.holds {
		if err := e.decode(ctx, h, blockHashes(0, decodedBlocks)); err != nil {
			return fmt.Errorf("pool %d: %w", i, err)
		}
		for _, v := range h.views {
			if err := v.Check(); err != nil {
				return fmt.Errorf("pool %d: %w", i, err)
			}
		}
	}
	fmt.Println("right", len(e.holds))
	return nil
}

func runDecoding(socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), childLife)
	defer cancel()

	c, err := client.Open(ctx,
		withLongTimeouts(client.Config{Socket: socket, Engine: "decoding", StagingBytes: 1 << 20, DevicePool: true}))
	if err != nil {
		return err
	}
	defer c.Close()

	d, err := newDecoder()
	if err != nil {
		return err
	}

	h, err := hold(ctx, c, blockHashes(0, decodedBlocks))
	if err != nil {
		return err
	}

	e := &decodingEngine{c, d, []*heldPages{h}}
	fmt.Println("ready")
	for in := bufio.NewReader(os.Stdin); ; {
		line, err := in.ReadString('\n')
		if errors.Is(err, io.EOF) {
			return d.close()
		}
		if err == nil {
			err = e.execute(ctx, line)
		}
		if err != nil {
			return err
		}
	}
}

// runFenced keeps a process alive with a lease that is either waiting for a fence that never fires,
// or whose fd socket has been closed.
func runFenced(mode, socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), childLife)
	defer cancel()

	c, err := client.Open(
		ctx,
		withLongTimeouts(
			client.Config{Socket: socket, Engine: mode, StagingBytes: 1 << 20, DevicePool: true, Fences: true}),
	)
	if err != nil {
		return err
	}
	defer c.Close()

	h, err := hold(ctx, c, blockHashes(0, decodedBlocks))
	if err != nil {
		return err
	}
	if mode == "unfinished" {
		err = closeSockets()
	} else {
		for _, v := range h.views {
			err = errors.Join(err, v.Close())
		}
		fences, fencesErr := c.Fences(ctx)
		if err = errors.Join(err, fencesErr); err == nil {
			err = h.lease.ReleaseAfter(ctx, fences.At(0, 1))
		}
	}
	if err != nil {
		return err
	}

	fmt.Println("ready")
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// closeSockets closes all sockets, as the kernel does when a process exits.
func closeSockets() error {
	files, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		return err
	}

	for _, f := range files {
		link, err := os.Readlink("/proc/self/fd/" + f.Name())
		if fd, parseErr := strconv.Atoi(f.Name()); err == nil && parseErr == nil && strings.HasPrefix(link, "socket:") {
			if err := syscall.Shutdown(fd, syscall.SHUT_RDWR); err != nil && !errors.Is(err, syscall.ENOTCONN) {
				return err
			}
		}
	}
	return nil
}

// broadcast sends a command to all engines, then waits for their responses.
func broadcast(t *testing.T, command, want string, engines ...*child) {
	t.Helper()
	for _, e := range engines {
		fmt.Fprintln(e.in, command)
	}
	for i, e := range engines {
		if line := e.line(t); line != want {
			t.Fatalf("engine %d printed %q, want %q", i, line, want)
		}
	}
}

// When the node is killed, engines keep decoding their leased pages, reattach to the restarted
// node, and use its new pool while the old pages stay correct.
func TestEnginesSurviveNodeKill(t *testing.T) {
	cfg := servertest.Config(t)
	node := startChild(t, "device-node", cfg.Socket)
	writer, err := client.Open(t.Context(), withLongTimeouts(client.Config{Socket: cfg.Socket, StagingBytes: 1 << 20}))
	if err != nil {
		t.Fatal(err)
	}
	defer writer.Close()

	ns, err := writer.RegisterNamespace(t.Context(), decodedNamespace())
	if err != nil {
		t.Fatal(err)
	}

	var engines []*child
	for range 2 {
		if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodedBlocks)); err != nil {
			t.Fatal(err)
		}
		engines = append(engines, startChild(t, "decoding", cfg.Socket))
	}

	broadcast(t, "decode", "right 1", engines...)
	for round := range 2 {
		node.signal(t, syscall.SIGKILL)
		if err := node.cmd.Wait(); err == nil {
			t.Error("the node was not killed")
		}

		broadcast(t, "decode", fmt.Sprint("right ", round+1), engines...)
		node = startChild(t, "device-node", cfg.Socket)
		if err := writer.Ready(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, err := writer.RegisterNamespace(t.Context(), decodedNamespace()); err != nil {
			t.Fatal(err)
		}

		if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodedBlocks)); err != nil {
			t.Fatal(err)
		}
		broadcast(t, "attach", fmt.Sprint("right ", round+2), engines...)
	}
}

// Two engines decode the same pages under eviction pressure. When one is killed, its lease is
// released and the other continues.
func TestTwoEnginesOnOnePool(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.HBMBytes = devicePool
	n := startNode(t, cfg)
	c := n.client(t, client.Config{DevicePool: true})
	ns, err := c.RegisterNamespace(t.Context(), decodedNamespace())
	if err != nil {
		t.Fatal(err)
	}

	if err := writeKV(t.Context(), c, ns, blockHashes(0, decodedBlocks)); err != nil {
		t.Fatal(err)
	}

	victim := n.child(t, "decoding")
	survivor := n.child(t, "decoding")
	broadcast(t, "decode", "right 1", victim, survivor)
	churnPool := func(from int) { // more than fits in the pool
		t.Helper()
		for first := from; first < from+2*devicePool/int(decodedLayout.PageStride); first += 256 {
			hashes := blockHashes(first, 256)
			if err := writeKV(t.Context(), c, ns, hashes); err != nil {
				t.Fatal(err)
			}

			l, err := c.Fetch(t.Context(),
				client.FetchRequest{Namespace: ns, Hashes: hashes, Wanted: client.TierHBM, Timeout: 20 * time.Second})
			if err != nil || l.Usable == 0 {
				t.Fatalf("Fetch into HBM = %+v, %v; want a hit", l, err)
			}
			if err := l.Release(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}

	for _, e := range []*child{victim, survivor} {
		fmt.Fprintln(e.in, "decode")
	}

	churnPool(1000)
	if n.Metrics().Hierarchy.DeviceBlocks >= 2*devicePool/decodedLayout.PageStride || n.Metrics().Leases != 2 {
		t.Errorf("%d blocks in HBM and %d leases; want evictions, with the leases kept",
			n.Metrics().Hierarchy.DeviceBlocks, n.Metrics().Leases)
	}

	if line := survivor.line(t); line != "right 1" {
		t.Errorf("second engine: %q", line)
	}

	fmt.Fprintln(victim.in, strings.Repeat("decode\n", 100))
	victim.signal(t, syscall.SIGKILL)
	testutil.Eventually(t, "the lease of the dead engine ends", func() bool {
		m := n.Metrics()
		return m.Leases == 1 && m.Attachments == 2 && m.OrphanedClients == 0
	})

	fmt.Fprintln(survivor.in, "decode")
	churnPool(10000)
	if line := survivor.line(t); line != "right 1" {
		t.Errorf("surviving engine: %q", line)
	}
}

// A device may still be reading after its engine's socket closes, so pages stay pinned until the
// process exits.
func TestPagesStayPinnedUntilProcessExits(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.HBMBytes = devicePool
	n := startNode(t, cfg)
	c := n.client(t, client.Config{DevicePool: true})
	ns, err := c.RegisterNamespace(t.Context(), decodedNamespace())
	if err != nil {
		t.Fatal(err)
	}

	if err := writeKV(t.Context(), c, ns, blockHashes(0, decodedBlocks)); err != nil {
		t.Fatal(err)
	}

	for mode, isWaiting := range map[string]func(m *metrics.Snapshot) bool{
		"unfinished": func(m *metrics.Snapshot) bool { return m.OrphanedClients == 1 },
		"fenced":     func(m *metrics.Snapshot) bool { return m.FencedLeases == 1 },
	} {
		engine := n.child(t, mode)
		testutil.Eventually(t, mode+": the release is deferred", func() bool { m := n.Metrics(); return isWaiting(&m) })
		hashes := blockHashes(1000, 256)
		for range 5 { // give a premature release time to happen
			if err := writeKV(t.Context(), c, ns, hashes); err != nil {
				t.Fatal(err)
			}
		}

		if m := n.Metrics(); m.Leases != 1 || !isWaiting(&m) {
			t.Errorf("%s: %d leases while the process lives", mode, m.Leases)
		}

		engine.signal(t, syscall.SIGKILL)
		testutil.Eventually(t, mode+": its lease ends", func() bool {
			m := n.Metrics()
			return m.Leases == 0 && m.Attachments == 1 && m.OrphanedClients == 0
		})
	}
}
