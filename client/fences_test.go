package client_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// The fence slots used by these tests.
const (
	slotGate = iota // blocks the engine's device until the test raises it
	engineDone
	nodeDone
	neverRaised
)

const fencedBlocks = 4

// fencedEngine has a region with pages of part 0, a device, and fences on it.
type fencedEngine struct {
	*client.Client
	t       *testing.T
	ns      paging.NamespaceID
	fences  *client.Fences
	region  *client.Region
	memory  []byte // of the region
	device  gpu.Device
	stream  gpu.Stream
	mem     gpu.Mem // memory, as the device sees it
	scratch gpu.Mem // a private buffer of the same size
	slots   gpu.Mem
}

const fencedPage = 16 << 10

func newFencedEngine(t *testing.T, n *servertest.Node) *fencedEngine {
	t.Helper()
	return newFencedEngineAt(t, daemonConfigs(n)[false])
}

func newFencedEngineAt(t *testing.T, cfg client.Config) *fencedEngine {
	t.Helper()
	cfg.DevicePool = true
	cfg.Fences = true
	e := &fencedEngine{Client: open(t, cfg), t: t}
	layout := testNamespace()
	layout.Layout.Parts = layout.Layout.Parts[:1]
	staged, err := shm.CreateStaging("kvtier-test-engine", fencedBlocks*fencedPage)
	e.ok(err)
	t.Cleanup(func() { _ = staged.Close() })
	e.memory = staged.Bytes()
	e.ns, err = e.RegisterNamespace(t.Context(), layout)
	e.ok(err)
	e.fences, err = e.Fences(t.Context())
	e.ok(err)
	fd, err := syscall.Dup(staged.FD())
	e.ok(err)
	file := os.NewFile(uintptr(fd), "engine")
	defer file.Close()

	e.region, err = e.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: e.ns,
		File:      file,
		Bytes:     staged.Size(),
		Blocks:    fencedBlocks,
		Parts:     []client.RegionPart{{Part: 0, BlockStride: fencedPage}},
	})

	e.ok(err)
	e.device, err = host.Open(host.Config{MemoryBytes: 1 << 20})
	e.ok(err)
	e.stream, err = e.device.NewStream()
	e.ok(err)
	e.mem, err = e.device.Register(e.memory)
	e.ok(err)
	e.scratch, err = e.device.Alloc(fencedBlocks*fencedPage, gpu.Private)
	e.ok(err)
	e.slots, err = e.device.Register(e.fences.Memory)
	e.ok(err)
	return e
}

func (e *fencedEngine) ok(errs ...error) {
	e.t.Helper()
	if err := errors.Join(errs...); err != nil {
		e.t.Fatal(err)
	}
}

// sync waits for the engine's device.
func (e *fencedEngine) sync() {
	e.t.Helper()
	ctx, cancel := context.WithTimeout(e.t.Context(), time.Minute)
	defer cancel()
	e.ok(gpu.Sync(ctx, e.stream))
}

func (e *fencedEngine) close() {
	e.t.Helper()
	e.ok(e.mem.Free(), e.scratch.Free(), e.slots.Free(), e.stream.Close(), e.device.Close(), e.fences.Close(),
		e.fences.Close())
}

func (e *fencedEngine) slot(i int) gpu.Addr { return e.slots.Addr() + gpu.Addr(8*i) }

// pages returns the expected contents of the blocks.
func (e *fencedEngine) pages(hashes []paging.BlockHash) []byte {
	all := make([]byte, 0, len(hashes)*fencedPage)
	for _, hash := range hashes {
		page := make([]byte, fencedPage)
		fillPage(hash, 0, page)
		all = append(all, page...)
	}
	return all
}

func (e *fencedEngine) write(hashes []paging.BlockHash) {
	e.t.Helper()
	_, err := e.WriteBlocks(
		e.t.Context(),
		client.ReserveRequest{Namespace: e.ns, Hashes: hashes},
		client.CommitOptions{},
		func(row, part int, dst []byte) error {
			fillPage(hashes[row], part, dst)
			return nil
		},
	)
	e.ok(err)
}

func (e *fencedEngine) fetchInto(
	hashes []paging.BlockHash,
	wait, signal *client.Fence,
) (*client.FetchIntoResult, error) {
	return e.FetchInto(e.t.Context(), client.FetchIntoRequest{
		Namespace: e.ns,
		Hashes:    hashes,
		Region:    e.region,
		Blocks:    []int{0, 1, 2, 3}[:len(hashes)],
		Timeout:   20 * time.Second,
		Wait:      wait,
		Signal:    signal,
	})
}

func startFenced(t *testing.T) *servertest.Node {
	return startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
}

// The device is still writing the blocks when FetchInto is called, and reads them before the call
// returns. Only the fences order these accesses.
func TestFetchIntoBetweenFences(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	e := newFencedEngine(t, n)
	hashes := chain(1, fencedBlocks)
	e.write(hashes)
	queueLateWrite := func() { // the engine's last write, which must precede the node's
		e.ok(e.stream.Await(e.slot(slotGate), 1), e.stream.Fill(e.mem.Addr(), e.mem.Size(), 0xee),
			e.stream.Signal(e.slot(engineDone), 1))
	}

	queueLateWrite()
	e.ok(e.stream.Await(e.slot(nodeDone), 1),
		e.stream.Copy([]gpu.Copy{{Dst: e.scratch.Addr(), Src: e.mem.Addr(), Bytes: e.mem.Size()}}))
	done := make(chan error, 1)
	go func() {
		got, err := e.fetchInto(hashes, e.fences.At(engineDone, 1), e.fences.At(nodeDone, 1))
		if err == nil && got.Usable != fencedBlocks {
			err = errors.New("not all blocks were copied")
		}
		done <- err
	}()

	testutil.Eventually(t, "the call to reach the node", func() bool { return n.Metrics().RPC.InFlight > 0 })
	e.fences.Raise(slotGate, 1)
	e.sync() // waits for the fence, not for the response
	if !bytes.Equal(e.scratch.Bytes(), e.pages(hashes)) {
		t.Error("the engine read wrong bytes between the fences")
	}

	e.ok(<-done)

	// Negative control: without the fence, the engine's late write wins.
	got, err := e.fetchInto(hashes, nil, nil)
	if err != nil || got.Usable != fencedBlocks || !bytes.Equal(e.memory, e.pages(hashes)) {
		t.Fatalf("FetchInto without fences = %+v, %v; want all blocks intact", got, err)
	}

	queueLateWrite()
	e.sync() // its gate is open
	if bytes.Count(e.memory, []byte{0xee}) != len(e.memory) {
		t.Error("the late write would not have been noticed")
	}
	e.close()
}

// Commit is called before the device has written the pages, and they are overwritten as soon as the
// node signals.
func TestCommitBetweenFences(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	e := newFencedEngine(t, n)
	hashes := chain(2, fencedBlocks)
	copy(e.scratch.Bytes(), e.pages(hashes))
	e.ok(
		e.stream.Await(e.slot(slotGate), 1),
		e.stream.Copy([]gpu.Copy{{Dst: e.mem.Addr(), Src: e.scratch.Addr(), Bytes: e.mem.Size()}}),
		e.stream.Signal(e.slot(engineDone), 1),
		e.stream.Await(e.slot(nodeDone), 2),
		e.stream.Fill(e.mem.Addr(), e.mem.Size(), 0xee),
	)
	reservation, err := e.Reserve(t.Context(),
		client.ReserveRequest{Namespace: e.ns, Hashes: hashes, Region: e.region, Blocks: []int{0, 1, 2, 3}})
	e.ok(err)
	defer reservation.Abort(context.WithoutCancel(t.Context()))

	// The first commit times out. The rows stay open and the signal is still raised.
	early := e.fences.At(engineDone, 1)
	early.Timeout = time.Millisecond
	_, err = reservation.Commit(t.Context(), client.CommitOptions{Wait: early, Signal: e.fences.At(nodeDone, 1)})
	if !errors.Is(err, paging.ErrExpired) || e.fences.Load(nodeDone) != 1 {
		t.Errorf("commit before the engine has written: %v, slot at %d", err, e.fences.Load(nodeDone))
	}

	done := make(chan error, 1)
	go func() {
		out, err := reservation.Commit(t.Context(),
			client.CommitOptions{Wait: e.fences.At(engineDone, 1), Signal: e.fences.At(nodeDone, 2)})
		if err == nil && out[fencedBlocks-1] != client.OutcomeCommitted {
			err = errors.New("not committed")
		}
		done <- err
	}()

	testutil.Eventually(t, "the call to reach the node", func() bool { return n.Metrics().RPC.InFlight > 0 })
	e.fences.Raise(slotGate, 1)
	e.sync()
	e.ok(<-done)
	if bytes.Count(e.memory, []byte{0xee}) != len(e.memory) {
		t.Error("the blocks were not used again after the signal")
	}

	lease := fetch(t, e.Client, e.ns, hashes)
	e.ok(readAll(lease, hashes, 1), lease.Release(t.Context()))
	e.close()
}

// If an engine never signals, its calls time out without writing, its fenced pages stay pinned and
// charged to it, and other engines are unaffected.
func TestEngineThatNeverSignals(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	e := newFencedEngine(t, n)
	other := newFencedEngine(t, n)
	hashes := chain(3, fencedBlocks)
	e.write(hashes)
	clear(e.memory)
	never := e.fences.At(neverRaised, 1)
	never.Timeout = time.Millisecond
	_, err := e.fetchInto(hashes, never, e.fences.At(nodeDone, 1))
	if !errors.Is(err, paging.ErrExpired) || e.fences.Load(nodeDone) != 1 {
		t.Errorf("fence timeout: %v, slot at %d", err, e.fences.Load(nodeDone))
	}

	if bytes.Count(e.memory, []byte{0}) != len(e.memory) {
		t.Error("blocks that the engine still uses were written")
	}

	lease := fetchToHBM(t, e.Client, e.ns, hashes)
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("no view")
	}
	if err := lease.ReleaseAfter(t.Context(), never); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("release with a view open: %v", err)
	}

	slot, _ := lease.Slot(0, 0)
	pool, err := e.Pool()
	e.ok(err, view.Close(), lease.ReleaseAfter(t.Context(), never))
	pageBytes := pool.Memory[pool.Offset(slot):][:slot.Bytes]

	// Many calls waiting for fences must not block other work.
	never.Timeout = time.Minute
	waitCtx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 8)
	for range cap(ended) {
		go func() {
			_, err := e.FetchInto(
				waitCtx,
				client.FetchIntoRequest{
					Namespace: e.ns,
					Hashes:    hashes,
					Region:    e.region,
					Blocks:    []int{0, 1, 2, 3},
					Wait:      never,
				},
			)
			ended <- err
		}()
	}

	testutil.Eventually(t, "the calls to block", func() bool { return n.Metrics().RPC.InFlight == cap(ended) })
	for i := range 60 { // more than the pool holds
		otherHashes := chain(100+i, 40)
		other.write(otherHashes)
		hbmLease := fetchToHBM(t, other.Client, other.ns, otherHashes)
		if hbmLease.Usable == 0 {
			t.Fatalf("round %d: no usable blocks; misses %+v", i, hbmLease.Misses)
		}
		e.ok(hbmLease.Release(t.Context()))
		got, err := other.fetchInto(otherHashes[:fencedBlocks], nil, nil)
		if err != nil || got.Usable != fencedBlocks ||
			!bytes.Equal(other.memory, other.pages(otherHashes[:fencedBlocks])) {
			t.Fatalf("round %d: FetchInto = %+v, %v; want all blocks intact", i, got, err)
		}
	}

	m := n.Metrics()
	if m.FencedLeases != 1 || m.Leases != 1 || m.FencesExpired != 1 || m.LeasedBytes == 0 {
		t.Errorf("%d leases wait for a fence, %d are held, %d bytes, %d fences expired",
			m.FencedLeases, m.Leases, m.LeasedBytes, m.FencesExpired)
	}

	if err := checkPage(hashes[0], 0, pageBytes); err != nil {
		t.Errorf("a page that the device is still reading: %v", err)
	}

	stop()
	for range cap(ended) {
		if err := <-ended; err == nil {
			t.Error("a call succeeded without its fence")
		}
	}

	// Reaching the fence releases the pages.
	e.fences.Raise(neverRaised, 1)
	testutil.Eventually(t, "the lease ends", func() bool {
		m := n.Metrics()
		return m.FencedLeases == 0 && m.Leases == 0 && m.LeasedBytes == 0
	})

	again := fetchToHBM(t, e.Client, e.ns, hashes)
	e.ok(again.ReleaseAfter(t.Context(), e.fences.At(neverRaised, 2)))
	testutil.Eventually(t, "another lease to wait for its fence", func() bool { return n.Metrics().FencedLeases == 1 })

	// Closing the client does not release a page that its device is still reading.
	e.ok(e.Close())
	testutil.Eventually(t, "the detach", func() bool { return n.Metrics().Attachments == 1 })
	for i := range 20 {
		otherHashes := chain(200+i, 40)
		other.write(otherHashes)
		e.ok(fetchToHBM(t, other.Client, other.ns, otherHashes).Release(t.Context()))
	}

	if m := n.Metrics(); m.Leases != 1 || m.FencedLeases != 1 {
		t.Errorf("after the client closed: got %d leases, %d of them fenced; want 1, 1", m.Leases, m.FencedLeases)
	}

	e.fences.Raise(neverRaised, 2)
	testutil.Eventually(t, "the leases to be released",
		func() bool { m := n.Metrics(); return m.Leases == 0 && m.LeasedBytes == 0 })
	e.close()
	other.close()
}

// lossyProxy is a Unix socket proxy that can drop what a client sends.
type lossyProxy struct {
	listener net.Listener
	dropping atomic.Bool
	mu       sync.Mutex
	conns    []net.Conn
}

func newLossyProxy(t *testing.T, to string) *lossyProxy {
	t.Helper()
	l, err := net.Listen("unix", filepath.Join(filepath.Dir(to), "wire.sock"))
	if err != nil {
		t.Fatal(err)
	}

	w := &lossyProxy{listener: l}
	var copies sync.WaitGroup
	copies.Go(func() {
		for {
			local, err := l.Accept()
			if err != nil {
				return
			}

			remote, err := net.Dial("unix", to)
			if err != nil {
				local.Close()
				continue
			}

			w.mu.Lock()
			w.conns = append(w.conns, local, remote)
			w.mu.Unlock()
			copies.Go(func() { _, _ = io.Copy(local, remote) })
			copies.Go(func() { w.forward(remote, local) })
		}
	})
	t.Cleanup(func() { l.Close(); w.cut(); copies.Wait() })
	return w
}

func (w *lossyProxy) forward(to, from net.Conn) {
	b := make([]byte, 64<<10)
	for {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		if !w.dropping.Load() {
			_, _ = to.Write(b[:n])
		}
	}
}

// hangUp closes the client side of each connection, without the node noticing.
func (w *lossyProxy) hangUp() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for i := 0; i < len(w.conns); i += 2 {
		w.conns[i].Close()
	}
}

func (w *lossyProxy) cut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range w.conns {
		c.Close()
	}
	w.conns = nil
}

// The stream breaks before a fenced release arrives. The pages must still stay pinned until the
// fence is reached.
func TestFencedReleaseLostInTransit(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	w := newLossyProxy(t, n.Config.Socket)
	cfg := daemonConfigs(n)[false]
	cfg.Socket = w.listener.Addr().String()
	cfg.DevicePool = true
	cfg.Fences = true
	c := open(t, cfg)
	ns := register(t, c)
	hashes := chain(1, 4)
	write(t, c, ns, hashes)
	fences, err := c.Fences(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	lease := fetchToHBM(t, c, ns, hashes)
	w.dropping.Store(true)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()

	if err := lease.ReleaseAfter(ctx, fences.At(engineDone, 1)); err != nil {
		t.Fatal(err)
	}

	w.cut()
	w.dropping.Store(false)
	testutil.Eventually(t, "the reconnect",
		func() bool { return c.Metrics().Attached == 1 && c.Renew(t.Context(), 0) == nil })
	if m := n.Metrics(); m.Leases != 1 {
		t.Errorf("%d leases while the device reads, want 1", m.Leases)
	}

	fences.Raise(engineDone, 1)
	testutil.Eventually(t, "the pages to be released", func() bool { return n.Metrics().Leases == 0 })
	if err := fences.Close(); err != nil {
		t.Error(err)
	}
}

// If the connection is lost while the node is about to write engine memory, the signal must not be
// raised until the node has finished.
func TestSignalWaitsForNodeAfterDisconnect(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	w := newLossyProxy(t, n.Config.Socket)
	cfg := daemonConfigs(n)[false]
	cfg.Socket = w.listener.Addr().String()
	e := newFencedEngineAt(t, cfg)
	hashes := chain(1, fencedBlocks)
	e.write(hashes)
	held := fetchToHBM(t, e.Client, e.ns, hashes) // with a view, so that the attachment stays in quarantine
	view, ok := held.Page(0, 0)
	if !ok {
		t.Fatal("no view")
	}

	wait := e.fences.At(engineDone, 1)
	wait.Timeout = time.Minute
	ended := make(chan error, 1)
	go func() {
		_, err := e.fetchInto(hashes, wait, e.fences.At(nodeDone, 1))
		ended <- err
	}()

	testutil.Eventually(t, "the call to block", func() bool { return n.Metrics().RPC.InFlight > 0 })
	w.hangUp()
	if err := <-ended; !errors.Is(err, paging.ErrUnavailable) {
		t.Fatalf("FetchInto = %v, want ErrUnavailable", err)
	}

	testutil.Eventually(t, "the reconnect",
		func() bool { return e.Metrics().Attached == 1 && e.Renew(t.Context(), 0) == nil })
	if e.fences.Load(nodeDone) != 0 {
		t.Error("signal raised before the node wrote the memory")
	}

	e.fences.Raise(engineDone, 1)
	e.ok(e.stream.Await(e.slot(nodeDone), 1))
	e.sync()
	if !bytes.Equal(e.memory, e.pages(hashes)) {
		t.Error("the node signalled before it was done")
	}

	view.Close()
	w.cut()
	e.close()
}

// A device must not wait forever for a node that has exited.
func TestSignalIsRaisedWhenNodeExits(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	e := newFencedEngine(t, n)
	hashes := chain(1, fencedBlocks)
	e.write(hashes)
	e.ok(e.stream.Await(e.slot(nodeDone), 1))
	wait := e.fences.At(neverRaised, 1)
	wait.Timeout = time.Minute
	ended := make(chan error, 1)
	go func() {
		_, err := e.fetchInto(hashes, wait, e.fences.At(nodeDone, 1))
		ended <- err
	}()

	testutil.Eventually(t, "the call to block", func() bool { return n.Metrics().RPC.InFlight > 0 })
	if err := n.Stop(); err != nil {
		t.Error(err)
	}
	if err := <-ended; err == nil {
		t.Error("the call succeeded unexpectedly")
	}

	e.sync()
	if _, err := e.fetchInto(hashes, nil, e.fences.At(nodeDone, 2)); err == nil {
		t.Error("a call without a node succeeded unexpectedly")
	}
	e.close()
}

func TestInvalidFencesAreRejected(t *testing.T) {
	t.Parallel()

	n := startFenced(t)
	e := newFencedEngine(t, n)
	hashes := chain(1, fencedBlocks)
	e.write(hashes)
	for name, f := range map[string]*client.Fence{
		"negative slot":     e.fences.At(-1, 1),
		"slot out of range": e.fences.At(e.fences.Slots(), 1),
		"nil Fences":        {Slot: 1, Value: 1},
		"long timeout":      {Fences: e.fences, Slot: neverRaised, Value: 1, Timeout: 2 * time.Minute},
	} {
		if _, err := e.fetchInto(hashes, f, e.fences.At(nodeDone, 1)); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}

	if e.fences.Load(nodeDone) != 1 {
		t.Error("a rejected call did not raise its signal")
	}
	if _, err := open(t, daemonConfigs(n)[false]).Fences(t.Context()); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("fences without Config.Fences: %v", err)
	}
	e.close()
}

// A prefix larger than the RAM tier is copied in chunks, both into a region and into HBM.
func TestPrefixLongerThanRAM(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) {
		cfg.RAMBytes = 8 << 20
		cfg.HBMBytes = 32 << 20
		cfg.Dir = filepath.Join(filepath.Dir(cfg.Socket), "data")
		cfg.NVMeBytes = 64 << 20
	})

	cfg := daemonConfigs(n)[false]
	cfg.DevicePool = true
	c := open(t, cfg)
	layout := testNamespace()
	layout.Layout.Parts = layout.Layout.Parts[:1]
	ns, err := c.RegisterNamespace(t.Context(), layout)
	if err != nil {
		t.Fatal(err)
	}

	const blocks = 800 // 12.5 MiB
	hashes := chain(1, blocks)
	for first := 0; first < blocks; first += 100 {
		_, err := c.WriteBlocks(
			t.Context(),
			client.ReserveRequest{Namespace: ns, Hashes: hashes[first : first+100], First: first},
			client.CommitOptions{Durable: true},
			func(row, part int, dst []byte) error { fillPage(hashes[first+row], part, dst); return nil },
		)
		if err != nil {
			t.Fatal(err)
		}
	}

	staged, err := shm.CreateStaging("kvtier-test-engine", blocks*fencedPage)
	if err != nil {
		t.Fatal(err)
	}
	defer staged.Close()

	fd, err := syscall.Dup(staged.FD())
	if err != nil {
		t.Fatal(err)
	}

	file := os.NewFile(uintptr(fd), "engine")
	defer file.Close()

	region, err := c.RegisterRegion(
		t.Context(),
		client.RegionRequest{
			Namespace: ns,
			File:      file,
			Bytes:     staged.Size(),
			Blocks:    blocks,
			Parts:     []client.RegionPart{{BlockStride: fencedPage}},
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	blockIDs := make([]int, blocks)
	for i := range blockIDs {
		blockIDs[i] = i
	}

	got, err := c.FetchInto(
		t.Context(),
		client.FetchIntoRequest{
			Namespace: ns,
			Hashes:    hashes,
			Region:    region,
			Blocks:    blockIDs,
			Timeout:   30 * time.Second,
		},
	)
	if err != nil || got.Usable != blocks || len(got.Tiers) != blocks || len(got.Misses) != 0 ||
		got.UsableTokens != 16*blocks {
		t.Fatalf("FetchInto = %+v, %v; want all 800 blocks", got, err)
	}

	for row, hash := range hashes {
		if err := checkPage(hash, 0, staged.Bytes()[row*fencedPage:][:fencedPage]); err != nil {
			t.Fatalf("row %d: %v", row, err)
		}
	}

	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, Wanted: client.TierHBM, Timeout: 30 * time.Second})
	if err != nil || lease.Usable != blocks {
		t.Fatalf("got %d usable blocks, want 800; error: %v", lease.Usable, err)
	}
	if err := errors.Join(readAll(lease, hashes, 1), lease.Release(t.Context()), region.Drop(t.Context())); err != nil {
		t.Error(err)
	}
}
