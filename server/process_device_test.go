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
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/servertest"
)

// In these tests, engine processes run paged attention directly on the device pool: the node's HBM
// tier, which they map into their own address space. The GPU is emulated in host memory.

const (
	devicePoolBytes = 16 << 20
	decodeBlocks    = 6
	decodeRepeats   = 20
)

var decodeLayout = gpu.NHD(gpu.BF16, 16, 2, 64)

// decodeNamespace returns a namespace with one page of decodeLayout per block.
func decodeNamespace() paging.Namespace {
	return testNamespace(uint64(decodeLayout.PageStride), onePart)
}

// fillKV writes finite keys and values derived from the block hash.
func fillKV(page []byte, hash paging.BlockHash) {
	r := rand.New(rand.NewPCG(uint64(hash[0]), uint64(hash[31])))
	for i := 0; i < len(page); i += 2 {
		gpu.BF16.Store(page[i:], float32(r.NormFloat64()))
	}
}

// writeKV stores blocks with the contents of fillKV.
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
	device  gpu.Device
	stream  gpu.Stream
	scratch gpu.Mem // holds the query and the output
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
	d.scratch, err = d.device.Alloc(64<<10, gpu.Private)
	return d, err
}

func (d *decoder) close() error {
	return errors.Join(d.scratch.Free(), d.stream.Close(), d.device.Close())
}

// leasedPages is an engine's lease on pool pages. Its views stay valid even after the node dies.
type leasedPages struct {
	lease *client.Lease
	pool  *client.Pool
	table []int32 // block table: each page's index in the pool
	views []client.View
}

// leaseInHBM fetches blocks into the HBM pool and keeps their lease and views.
func leaseInHBM(ctx context.Context, c *client.Client, hashes []paging.BlockHash) (*leasedPages, error) {
	ns, err := c.RegisterNamespace(ctx, decodeNamespace())
	if err != nil {
		return nil, err
	}

	lease, err := c.Fetch(ctx,
		client.FetchRequest{Namespace: ns, Hashes: hashes, TargetTier: client.TierHBM, Timeout: 20 * time.Second})
	if err != nil {
		return nil, fmt.Errorf("fetch into HBM: %w", err)
	}
	if lease.UsableBlocks != len(hashes) {
		return nil, fmt.Errorf("fetched %d usable blocks, want %d", lease.UsableBlocks, len(hashes))
	}

	leased := &leasedPages{lease: lease}
	if leased.pool, err = c.Pool(); err != nil {
		return nil, err
	}

	for row := range hashes {
		slot, ok := lease.Slot(row, 0)
		view, hasPage := lease.Page(row, 0)
		if !ok || !hasPage {
			return nil, errors.Join(fmt.Errorf("row %d has no page", row), lease.Err())
		}
		leased.table = append(leased.table, int32(leased.pool.Offset(slot)/leased.pool.UnitBytes))
		leased.views = append(leased.views, view)
	}
	return leased, nil
}

// decode repeatedly runs attention and compares each result with a float64 reference.
func (d *decoder) decode(ctx context.Context, leased *leasedPages, hashes []paging.BlockHash) error {
	mapped, err := d.device.Register(leased.pool.Memory)
	if err != nil {
		return err
	}
	defer mapped.Free()

	// Attend over the leased pages in place. The query and the output each use half of scratch.
	attention := gpu.Attention{
		Layout:   decodeLayout,
		QHeads:   8,
		QType:    gpu.FP32,
		MaxPages: len(hashes),
		Table:    leased.table,
		SeqLens:  []int32{int32(16*len(hashes) - 5)}, // the last block is only partly filled
	}

	attention.PageBytes = decodeLayout.PageStride
	attention.PageStride = leased.pool.UnitBytes
	attention.Pages = int(int64(len(leased.pool.Memory)) / leased.pool.UnitBytes)
	attention.Pool = mapped.Addr()
	attention.Q = d.scratch.Addr()
	attention.Out = d.scratch.Addr() + 32<<10
	q := d.scratch.Bytes()[:attention.QBytes()]
	r := rand.New(rand.NewPCG(1, 2))
	for i := 0; i < len(q); i += 4 {
		gpu.FP32.Store(q[i:], float32(r.NormFloat64()))
	}

	// Compute the expected output from a private, contiguous copy of the same pages.
	reference := attention
	reference.Layout = decodeLayout
	reference.Table = nil
	reference.Pages = len(hashes)
	pages := make([]byte, decodeLayout.PoolBytes(len(hashes)))
	for row, hash := range hashes {
		reference.Table = append(reference.Table, int32(row))
		fillKV(pages[int64(row)*decodeLayout.PageStride:][:decodeLayout.PageStride], hash)
	}

	want := reference.Reference(q, pages)
	for range decodeRepeats {
		err := errors.Join(
			d.stream.Fill(attention.Out, attention.OutBytes(), 0xff),
			d.stream.Launch(&attention),
			gpu.Sync(ctx, d.stream),
		)
		if err != nil {
			return err
		}
		if rel := gpu.RelativeError(d.scratch.Bytes()[32<<10:][:attention.OutBytes()], want); !(rel < 3e-6) {
			return fmt.Errorf("relative error %.2g", rel)
		}
	}
	return nil
}

// decodingEngine is an engine that runs attention over leased pages. It keeps one lease for each
// node process that it has attached to.
type decodingEngine struct {
	*client.Client
	*decoder
	leases []*leasedPages
}

// runCommand runs one command from the parent. "attach" first leases the pages in the node's current
// pool. Every command then decodes over all leases and prints "correct" and their number.
func (e *decodingEngine) runCommand(ctx context.Context, line string) error {
	if strings.TrimSpace(line) == "attach" {
		if err := e.Ready(ctx); err != nil {
			return err
		}
		leased, err := leaseInHBM(ctx, e.Client, blockHashes(0, decodeBlocks))
		if err != nil {
			return err
		}
		e.leases = append(e.leases, leased)
	}

	for i, leased := range e.leases {
		if err := e.decode(ctx, leased, blockHashes(0, decodeBlocks)); err != nil {
			return fmt.Errorf("pool %d: %w", i, err)
		}
		for _, v := range leased.views {
			if err := v.Check(); err != nil {
				return fmt.Errorf("pool %d: %w", i, err)
			}
		}
	}
	fmt.Println("correct", len(e.leases))
	return nil
}

// runDecodingEngine runs a decodingEngine that executes commands from standard input until it closes.
func runDecodingEngine(socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), maxChildLifetime)
	defer cancel()

	nodeClient, err := client.Open(ctx,
		withLongTimeouts(client.Config{Socket: socket, Engine: "decoding", StagingBytes: 1 << 20, DevicePool: true}))
	if err != nil {
		return err
	}
	defer nodeClient.Close()

	decoder, err := newDecoder()
	if err != nil {
		return err
	}

	leased, err := leaseInHBM(ctx, nodeClient, blockHashes(0, decodeBlocks))
	if err != nil {
		return err
	}

	engine := &decodingEngine{nodeClient, decoder, []*leasedPages{leased}}
	fmt.Println("ready")
	for stdin := bufio.NewReader(os.Stdin); ; {
		line, err := stdin.ReadString('\n')
		if errors.Is(err, io.EOF) {
			return decoder.close()
		}
		if err == nil {
			err = engine.runCommand(ctx, line)
		}
		if err != nil {
			return err
		}
	}
}

// runLeaseHolder keeps a process alive with a lease that the node must not release yet. The
// process has shut down its sockets but has not exited.
func runLeaseHolder(socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), maxChildLifetime)
	defer cancel()

	cfg := client.Config{Socket: socket, Engine: "disconnected", StagingBytes: 1 << 20, DevicePool: true}
	c, err := client.Open(ctx, withLongTimeouts(cfg))
	if err != nil {
		return err
	}
	defer c.Close()

	if _, err := leaseInHBM(ctx, c, blockHashes(0, decodeBlocks)); err != nil {
		return err
	}
	if err := shutDownSockets(); err != nil {
		return err
	}

	fmt.Println("ready")
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// shutDownSockets calls shutdown(2) on every socket of this process. To the node, the connections
// look as if the process had exited.
func shutDownSockets() error {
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

// broadcast sends a command to all engines, and checks that each responds with want.
func broadcast(t *testing.T, command, want string, engines ...*child) {
	t.Helper()
	for _, e := range engines {
		fmt.Fprintln(e.in, command)
	}
	for i, e := range engines {
		if line := e.readLine(t); line != want {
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

	ns, err := writer.RegisterNamespace(t.Context(), decodeNamespace())
	if err != nil {
		t.Fatal(err)
	}

	var engines []*child
	for range 2 {
		if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodeBlocks)); err != nil {
			t.Fatal(err)
		}
		engines = append(engines, startChild(t, "decoding", cfg.Socket))
	}

	broadcast(t, "decode", "correct 1", engines...)

	// Each restart adds one pool to those that the engines decode over.
	for round := range 2 {
		node.signal(t, syscall.SIGKILL)
		if err := node.cmd.Wait(); err == nil {
			t.Error("the node was not killed")
		}

		broadcast(t, "decode", fmt.Sprint("correct ", round+1), engines...)
		node = startChild(t, "device-node", cfg.Socket)
		if err := writer.Ready(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, err := writer.RegisterNamespace(t.Context(), decodeNamespace()); err != nil {
			t.Fatal(err)
		}

		if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodeBlocks)); err != nil {
			t.Fatal(err)
		}
		broadcast(t, "attach", fmt.Sprint("correct ", round+2), engines...)
	}
}

// Two engines decode the same pages under eviction pressure. When one is killed, its lease is
// released and the other continues.
func TestTwoEnginesOnOnePool(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.HBMBytes = devicePoolBytes
	node := startNode(t, cfg)
	writer := node.client(t, client.Config{DevicePool: true})
	ns, err := writer.RegisterNamespace(t.Context(), decodeNamespace())
	if err != nil {
		t.Fatal(err)
	}

	if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodeBlocks)); err != nil {
		t.Fatal(err)
	}

	victim := node.startEngine(t, "decoding")
	survivor := node.startEngine(t, "decoding")
	broadcast(t, "decode", "correct 1", victim, survivor)

	// churnPool passes twice the pool's size through HBM, which evicts every page that is not leased.
	churnPool := func(from int) {
		t.Helper()
		for first := from; first < from+2*devicePoolBytes/int(decodeLayout.PageStride); first += 256 {
			hashes := blockHashes(first, 256)
			if err := writeKV(t.Context(), writer, ns, hashes); err != nil {
				t.Fatal(err)
			}

			lease, err := writer.Fetch(
				t.Context(),
				client.FetchRequest{
					Namespace:  ns,
					Hashes:     hashes,
					TargetTier: client.TierHBM,
					Timeout:    20 * time.Second,
				},
			)
			if err != nil || lease.UsableBlocks == 0 {
				t.Fatalf("Fetch into HBM = %+v, %v; want a hit", lease, err)
			}
			if err := lease.Release(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}

	// Both engines decode while other blocks churn through the pool.
	for _, engine := range []*child{victim, survivor} {
		fmt.Fprintln(engine.in, "decode")
	}

	churnPool(1000)
	if node.Metrics().Hierarchy.DeviceBlocks >= 2*devicePoolBytes/decodeLayout.PageStride ||
		node.Metrics().Leases != 2 {
		t.Errorf("%d blocks in HBM and %d leases; want evictions, with the leases kept",
			node.Metrics().Hierarchy.DeviceBlocks, node.Metrics().Leases)
	}

	if line := survivor.readLine(t); line != "correct 1" {
		t.Errorf("second engine printed %q, want correct 1", line)
	}

	// Kill one engine in the middle of decoding.
	fmt.Fprintln(victim.in, strings.Repeat("decode\n", 100))
	victim.signal(t, syscall.SIGKILL)
	testutil.Eventually(t, "the lease of the dead engine ends", func() bool {
		stats := node.Metrics()
		return stats.Leases == 1 && stats.Attachments == 2 && stats.OrphanedClients == 0
	})

	fmt.Fprintln(survivor.in, "decode")
	churnPool(10000)
	if line := survivor.readLine(t); line != "correct 1" {
		t.Errorf("surviving engine printed %q, want correct 1", line)
	}
}

// A device may still be reading after its engine's socket closes, so pages stay pinned until the
// process exits.
func TestPagesStayPinnedUntilProcessExits(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.HBMBytes = devicePoolBytes
	node := startNode(t, cfg)
	writer := node.client(t, client.Config{DevicePool: true})
	ns, err := writer.RegisterNamespace(t.Context(), decodeNamespace())
	if err != nil {
		t.Fatal(err)
	}

	if err := writeKV(t.Context(), writer, ns, blockHashes(0, decodeBlocks)); err != nil {
		t.Fatal(err)
	}

	engine := node.startEngine(t, "disconnected")
	testutil.Eventually(t, "the release is deferred", func() bool { return node.Metrics().OrphanedClients == 1 })
	hashes := blockHashes(1000, 256)
	for range 5 { // give a premature release time to happen
		if err := writeKV(t.Context(), writer, ns, hashes); err != nil {
			t.Fatal(err)
		}
	}

	if stats := node.Metrics(); stats.Leases != 1 || stats.OrphanedClients != 1 {
		t.Errorf("%d leases while the process is alive, want 1 whose release is deferred", stats.Leases)
	}

	engine.signal(t, syscall.SIGKILL)
	testutil.Eventually(t, "its lease ends", func() bool {
		stats := node.Metrics()
		return stats.Leases == 0 && stats.Attachments == 1 && stats.OrphanedClients == 0
	})
}
