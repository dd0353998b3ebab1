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
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// The fence slots used by these tests.
const (
	startGate   = iota // blocks the engine's device until the test raises it
	engineDone         // raised by the engine when it has finished with the region
	nodeDone           // raised by the node when it has finished with the region
	neverRaised        // not raised by any device, so waits on it block
)

// fencedBlocks is the number of blocks in a fencedEngine's region.
const fencedBlocks = 4

// fencedEngine simulates an inference engine: a client, a registered region with one page per
// block, and an emulated device whose stream can wait for and raise the client's fences.
type fencedEngine struct {
	*client.Client
	t         *testing.T
	ns        paging.NamespaceID
	fences    *client.Fences
	region    *client.Region
	memory    []byte // the region's bytes
	device    gpu.Device
	stream    gpu.Stream
	regionMem gpu.Mem // the region, registered with the device
	scratch   gpu.Mem // a private buffer of the same size
	fenceMem  gpu.Mem // the fence slots, registered with the device
}

// fencedPageBytes is the page size of a fencedEngine's namespace.
const fencedPageBytes = 16 << 10

// newFencedEngine returns an engine attached to n. The test must call close.
func newFencedEngine(t *testing.T, n *servertest.Node) *fencedEngine {
	t.Helper()
	return newFencedEngineWithConfig(t, localDaemonConfig(n))
}

// newFencedEngineWithConfig is like newFencedEngine but connects with cfg.
func newFencedEngineWithConfig(t *testing.T, cfg client.Config) *fencedEngine {
	t.Helper()
	cfg.DevicePool = true
	cfg.Fences = true
	e := &fencedEngine{Client: openClient(t, cfg), t: t}

	// Register a single-part namespace and a region of shared memory.
	namespace := testNamespace()
	namespace.Layout.Parts = namespace.Layout.Parts[:1]
	engineMem, err := shm.CreateStaging("kvtier-test-engine", fencedBlocks*fencedPageBytes)
	e.must(err)
	t.Cleanup(func() { _ = engineMem.Close() })
	e.memory = engineMem.Bytes()
	e.ns, err = e.RegisterNamespace(t.Context(), namespace)
	e.must(err)
	e.fences, err = e.Fences(t.Context())
	e.must(err)
	fd, err := syscall.Dup(engineMem.FD())
	e.must(err)
	file := os.NewFile(uintptr(fd), "engine")
	defer file.Close()

	e.region, err = e.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: e.ns,
		File:      file,
		Bytes:     engineMem.Size(),
		Blocks:    fencedBlocks,
		Parts:     []client.RegionPart{{Part: 0, BlockStride: fencedPageBytes}},
	})
	e.must(err)

	// Give the device access to the region and the fences.
	e.device, err = host.Open(host.Config{MemoryBytes: 1 << 20})
	e.must(err)
	e.stream, err = e.device.NewStream()
	e.must(err)
	e.regionMem, err = e.device.Register(e.memory)
	e.must(err)
	e.scratch, err = e.device.Alloc(fencedBlocks*fencedPageBytes, gpu.Private)
	e.must(err)
	e.fenceMem, err = e.device.Register(e.fences.Memory)
	e.must(err)
	return e
}

// must fails the test if any error is non-nil.
func (e *fencedEngine) must(errs ...error) {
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
	e.must(gpu.Sync(ctx, e.stream))
}

// close frees the device's resources. It closes the fences twice to check that Close is idempotent.
func (e *fencedEngine) close() {
	e.t.Helper()
	e.must(
		e.regionMem.Free(),
		e.scratch.Free(),
		e.fenceMem.Free(),
		e.stream.Close(),
		e.device.Close(),
		e.fences.Close(),
		e.fences.Close(),
	)
}

// fenceAddr returns the device address of fence slot i.
func (e *fencedEngine) fenceAddr(i int) gpu.Addr { return e.fenceMem.Addr() + gpu.Addr(8*i) }

// expectedBytes returns the expected contents of the blocks.
func (e *fencedEngine) expectedBytes(hashes []paging.BlockHash) []byte {
	all := make([]byte, 0, len(hashes)*fencedPageBytes)
	for _, hash := range hashes {
		page := make([]byte, fencedPageBytes)
		fillPage(hash, 0, page)
		all = append(all, page...)
	}
	return all
}

// write stores blocks through host staging, without using the region.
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
	e.must(err)
}

// fetchInto copies blocks into the start of the region. The node waits for the wait fence before it
// copies and raises signal afterwards. Either may be nil.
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

// startDaemonWithHBM starts a daemon with a 32 MiB emulated HBM tier.
func startDaemonWithHBM(t *testing.T) *servertest.Node {
	return startDaemon(t, func(cfg *config.Config) { cfg.HBMBytes = 32 << 20 })
}

// awaitNoCalls waits until the node has no call in flight. A call counts until just after its
// response is sent, so a test that waits for its next call to arrive could otherwise see this one.
func awaitNoCalls(t *testing.T, n *servertest.Node) {
	t.Helper()
	testutil.Eventually(t, "earlier calls to end", func() bool { return n.Metrics().RPC.InFlight == 0 })
}

// The device is still writing the blocks when FetchInto is called, and reads them before the call
// returns. Only the fences order these accesses.
func TestFetchIntoBetweenFences(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	engine := newFencedEngine(t, node)
	hashes := chain(1, fencedBlocks)
	engine.write(hashes)

	// queueLateWrite queues the engine's last write to the region, which runs once startGate is raised
	// and must precede the node's write.
	queueLateWrite := func() {
		engine.must(
			engine.stream.Await(engine.fenceAddr(startGate), 1),
			engine.stream.Fill(engine.regionMem.Addr(), engine.regionMem.Size(), 0xee),
			engine.stream.Signal(engine.fenceAddr(engineDone), 1),
		)
	}

	queueLateWrite()
	readRegion := gpu.Copy{Dst: engine.scratch.Addr(), Src: engine.regionMem.Addr(), Bytes: engine.regionMem.Size()}
	engine.must(engine.stream.Await(engine.fenceAddr(nodeDone), 1), engine.stream.Copy([]gpu.Copy{readRegion}))

	// The node must not copy before the engine's late write, nor signal before it has copied.
	done := make(chan error, 1)
	awaitNoCalls(t, node)
	go func() {
		got, err := engine.fetchInto(hashes, engine.fences.At(engineDone, 1), engine.fences.At(nodeDone, 1))
		if err == nil && got.UsableBlocks != fencedBlocks {
			err = errors.New("not all blocks were copied")
		}
		done <- err
	}()

	testutil.Eventually(t, "the call to reach the node", func() bool { return node.Metrics().RPC.InFlight > 0 })
	engine.fences.Signal(startGate, 1)
	engine.sync() // waits for the fence, not for the response
	if !bytes.Equal(engine.scratch.Bytes(), engine.expectedBytes(hashes)) {
		t.Error("the engine read wrong bytes between the fences")
	}

	engine.must(<-done)

	// Negative control: without the fence, the engine's late write wins.
	got, err := engine.fetchInto(hashes, nil, nil)
	if err != nil || got.UsableBlocks != fencedBlocks || !bytes.Equal(engine.memory, engine.expectedBytes(hashes)) {
		t.Fatalf("FetchInto without fences = %+v, %v; want all blocks intact", got, err)
	}

	queueLateWrite()
	engine.sync() // startGate is already raised, so the write runs at once
	if bytes.Count(engine.memory, []byte{0xee}) != len(engine.memory) {
		t.Error("the unfenced late write did not overwrite the region, so the test cannot detect a wrong order")
	}
	engine.close()
}

// Commit is called before the device has written the pages, and they are overwritten as soon as the
// node signals.
func TestCommitBetweenFences(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	engine := newFencedEngine(t, node)
	hashes := chain(2, fencedBlocks)
	copy(engine.scratch.Bytes(), engine.expectedBytes(hashes))

	// Once startGate is raised, the device writes the pages, signals, waits for the node, and then
	// overwrites them.
	writePages := gpu.Copy{Dst: engine.regionMem.Addr(), Src: engine.scratch.Addr(), Bytes: engine.regionMem.Size()}
	engine.must(
		engine.stream.Await(engine.fenceAddr(startGate), 1),
		engine.stream.Copy([]gpu.Copy{writePages}),
		engine.stream.Signal(engine.fenceAddr(engineDone), 1),
		engine.stream.Await(engine.fenceAddr(nodeDone), 2),
		engine.stream.Fill(engine.regionMem.Addr(), engine.regionMem.Size(), 0xee),
	)
	reservation, err := engine.Reserve(t.Context(),
		client.ReserveRequest{Namespace: engine.ns, Hashes: hashes, Region: engine.region, Blocks: []int{0, 1, 2, 3}})
	engine.must(err)
	defer reservation.Abort(context.WithoutCancel(t.Context()))

	// The first commit times out. The rows stay open and the signal is still raised.
	shortWait := engine.fences.At(engineDone, 1)
	shortWait.Timeout = time.Millisecond
	_, err = reservation.Commit(t.Context(),
		client.CommitOptions{Wait: shortWait, Signal: engine.fences.At(nodeDone, 1)})
	if !errors.Is(err, paging.ErrExpired) || engine.fences.Load(nodeDone) != 1 {
		t.Errorf("commit before the engine has written: got %v and signal %d, want ErrExpired and 1",
			err, engine.fences.Load(nodeDone))
	}

	done := make(chan error, 1)
	awaitNoCalls(t, node)
	go func() {
		out, err := reservation.Commit(t.Context(),
			client.CommitOptions{Wait: engine.fences.At(engineDone, 1), Signal: engine.fences.At(nodeDone, 2)})
		if err == nil && out[fencedBlocks-1] != client.OutcomeCommitted {
			err = errors.New("not committed")
		}
		done <- err
	}()

	testutil.Eventually(t, "the call to reach the node", func() bool { return node.Metrics().RPC.InFlight > 0 })
	engine.fences.Signal(startGate, 1)
	engine.sync()
	engine.must(<-done)
	if bytes.Count(engine.memory, []byte{0xee}) != len(engine.memory) {
		t.Error("the device did not overwrite the region after the node's signal")
	}

	lease := mustFetch(t, engine.Client, engine.ns, hashes)
	engine.must(verifyLease(lease, hashes, 1), lease.Release(t.Context()))
	engine.close()
}

// If an engine never signals, its calls time out without writing, its fenced pages stay pinned and
// charged to it, and other engines are unaffected.
func TestEngineThatNeverSignals(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	engine := newFencedEngine(t, node)
	other := newFencedEngine(t, node)
	hashes := chain(3, fencedBlocks)
	engine.write(hashes)
	clear(engine.memory)

	// A fetch whose wait fence times out writes nothing but still raises its signal.
	neverReached := engine.fences.At(neverRaised, 1)
	neverReached.Timeout = time.Millisecond
	_, err := engine.fetchInto(hashes, neverReached, engine.fences.At(nodeDone, 1))
	if !errors.Is(err, paging.ErrExpired) || engine.fences.Load(nodeDone) != 1 {
		t.Errorf("FetchInto with an unreached fence: got %v and signal %d, want ErrExpired and 1",
			err, engine.fences.Load(nodeDone))
	}

	if bytes.Count(engine.memory, []byte{0}) != len(engine.memory) {
		t.Error("blocks that the engine still uses were written")
	}

	// Make a lease's release wait for the same fence. This is allowed only once its views are
	// closed.
	lease := fetchToHBM(t, engine.Client, engine.ns, hashes)
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}
	if err := lease.ReleaseAfter(t.Context(), neverReached); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("release with a view open: got %v, want ErrInvalid", err)
	}

	slot, _ := lease.Slot(0, 0)
	pool, err := engine.Pool()
	engine.must(err, view.Close(), lease.ReleaseAfter(t.Context(), neverReached))
	pageBytes := pool.Memory[pool.Offset(slot):][:slot.Bytes]

	// Many calls waiting for fences must not block other work.
	neverReached.Timeout = time.Minute
	waitCtx, stop := context.WithCancel(t.Context())
	results := make(chan error, 8)
	for range cap(results) {
		go func() {
			_, err := engine.FetchInto(waitCtx, client.FetchIntoRequest{
				Namespace: engine.ns,
				Hashes:    hashes,
				Region:    engine.region,
				Blocks:    []int{0, 1, 2, 3},
				Wait:      neverReached,
			})
			results <- err
		}()
	}

	testutil.Eventually(t, "the calls to block", func() bool { return node.Metrics().RPC.InFlight == cap(results) })
	for i := range 60 { // writes more pages than the HBM tier holds
		otherHashes := chain(100+i, 40)
		other.write(otherHashes)
		hbmLease := fetchToHBM(t, other.Client, other.ns, otherHashes)
		if hbmLease.UsableBlocks == 0 {
			t.Fatalf("round %d: no usable blocks; misses %+v", i, hbmLease.Misses)
		}
		engine.must(hbmLease.Release(t.Context()))
		got, err := other.fetchInto(otherHashes[:fencedBlocks], nil, nil)
		want := other.expectedBytes(otherHashes[:fencedBlocks])
		if err != nil || got.UsableBlocks != fencedBlocks || !bytes.Equal(other.memory, want) {
			t.Fatalf("round %d: FetchInto = %+v, %v; want all blocks intact", i, got, err)
		}
	}

	// The fenced lease kept its page through all of that eviction.
	m := node.Metrics()
	if m.FencedLeases != 1 || m.Leases != 1 || m.FencesExpired != 1 || m.LeasedBytes == 0 {
		t.Errorf("got %d fenced leases, %d leases, %d leased bytes and %d expired fences; want 1, 1, some and 1",
			m.FencedLeases, m.Leases, m.LeasedBytes, m.FencesExpired)
	}

	if err := checkPage(hashes[0], 0, pageBytes); err != nil {
		t.Errorf("a page that the device is still reading: %v", err)
	}

	stop()
	for range cap(results) {
		if err := <-results; err == nil {
			t.Error("a call succeeded without its fence")
		}
	}

	// Reaching the fence releases the pages.
	engine.fences.Signal(neverRaised, 1)
	testutil.Eventually(t, "the lease to be released", func() bool {
		m := node.Metrics()
		return m.FencedLeases == 0 && m.Leases == 0 && m.LeasedBytes == 0
	})

	secondLease := fetchToHBM(t, engine.Client, engine.ns, hashes)
	engine.must(secondLease.ReleaseAfter(t.Context(), engine.fences.At(neverRaised, 2)))
	testutil.Eventually(t, "another lease to wait for its fence",
		func() bool { return node.Metrics().FencedLeases == 1 })

	// Closing the client does not release a page that its device is still reading.
	engine.must(engine.Close())
	testutil.Eventually(t, "the client to detach", func() bool { return node.Metrics().Attachments == 1 })
	for i := range 20 {
		otherHashes := chain(200+i, 40)
		other.write(otherHashes)
		engine.must(fetchToHBM(t, other.Client, other.ns, otherHashes).Release(t.Context()))
	}

	if m := node.Metrics(); m.Leases != 1 || m.FencedLeases != 1 {
		t.Errorf("after the client closed: got %d leases, %d of them fenced; want 1, 1", m.Leases, m.FencedLeases)
	}

	engine.fences.Signal(neverRaised, 2)
	testutil.Eventually(t, "the leases to be released",
		func() bool { m := node.Metrics(); return m.Leases == 0 && m.LeasedBytes == 0 })
	engine.close()
	other.close()
}

// lossyProxy is a Unix socket proxy that can drop what a client sends.
type lossyProxy struct {
	listener net.Listener
	dropping atomic.Bool // while set, bytes from the client are discarded
	mu       sync.Mutex
	conns    []net.Conn // pairs: the client side, then the node side
}

// newLossyProxy starts a proxy to the Unix socket at path target. It stops when the test ends.
func newLossyProxy(t *testing.T, target string) *lossyProxy {
	t.Helper()
	l, err := net.Listen("unix", filepath.Join(filepath.Dir(target), "wire.sock"))
	if err != nil {
		t.Fatal(err)
	}

	proxy := &lossyProxy{listener: l}
	var copies sync.WaitGroup
	copies.Go(func() {
		for {
			local, err := l.Accept()
			if err != nil {
				return
			}

			remote, err := net.Dial("unix", target)
			if err != nil {
				local.Close()
				continue
			}

			proxy.mu.Lock()
			proxy.conns = append(proxy.conns, local, remote)
			proxy.mu.Unlock()
			copies.Go(func() { _, _ = io.Copy(local, remote) })
			copies.Go(func() { proxy.forward(remote, local) })
		}
	})
	t.Cleanup(func() { l.Close(); proxy.closeConns(); copies.Wait() })
	return proxy
}

// forward copies the client's bytes to the node, except while dropping is set.
func (proxy *lossyProxy) forward(to, from net.Conn) {
	b := make([]byte, 64<<10)
	for {
		n, err := from.Read(b)
		if err != nil {
			return
		}
		if !proxy.dropping.Load() {
			_, _ = to.Write(b[:n])
		}
	}
}

// closeClientConns closes the client side of each connection, without the node noticing.
func (proxy *lossyProxy) closeClientConns() {
	proxy.mu.Lock()
	defer proxy.mu.Unlock()
	for i := 0; i < len(proxy.conns); i += 2 {
		proxy.conns[i].Close()
	}
}

// closeConns closes both sides of every connection.
func (proxy *lossyProxy) closeConns() {
	proxy.mu.Lock()
	defer proxy.mu.Unlock()
	for _, c := range proxy.conns {
		c.Close()
	}
	proxy.conns = nil
}

// The stream breaks before a fenced release arrives. The pages must still stay pinned until the
// fence is reached.
func TestFencedReleaseLostInTransit(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	proxy := newLossyProxy(t, node.Config.Socket)
	cfg := localDaemonConfig(node)
	cfg.Socket = proxy.listener.Addr().String()
	cfg.DevicePool = true
	cfg.Fences = true
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	fences, err := c.Fences(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	// The proxy drops the release, and then the connection breaks.
	lease := fetchToHBM(t, c, ns, hashes)
	proxy.dropping.Store(true)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()

	if err := lease.ReleaseAfter(ctx, fences.At(engineDone, 1)); err != nil {
		t.Fatal(err)
	}

	proxy.closeConns()
	proxy.dropping.Store(false)
	testutil.Eventually(t, "the client to reconnect",
		func() bool { return c.Metrics().Reconnects == 1 && c.Renew(t.Context(), 0) == nil })
	if m := node.Metrics(); m.Leases != 1 {
		t.Errorf("%d leases while the device reads, want 1", m.Leases)
	}

	fences.Signal(engineDone, 1)
	testutil.Eventually(t, "the pages to be released", func() bool { return node.Metrics().Leases == 0 })
	if err := fences.Close(); err != nil {
		t.Error(err)
	}
}

// If the connection is lost while the node is about to write engine memory, the signal must not be
// raised until the node has finished.
func TestSignalWaitsForNodeAfterDisconnect(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	proxy := newLossyProxy(t, node.Config.Socket)
	cfg := localDaemonConfig(node)
	cfg.Socket = proxy.listener.Addr().String()
	engine := newFencedEngineWithConfig(t, cfg)
	hashes := chain(1, fencedBlocks)
	engine.write(hashes)

	// An open view makes the node keep the attachment's state after the connection is lost.
	lease := fetchToHBM(t, engine.Client, engine.ns, hashes)
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}

	// Disconnect the client while the node waits for the engine's fence.
	wait := engine.fences.At(engineDone, 1)
	wait.Timeout = time.Minute
	results := make(chan error, 1)
	awaitNoCalls(t, node)
	go func() {
		_, err := engine.fetchInto(hashes, wait, engine.fences.At(nodeDone, 1))
		results <- err
	}()

	testutil.Eventually(t, "the call to block", func() bool { return node.Metrics().RPC.InFlight > 0 })
	proxy.closeClientConns()
	if err := <-results; !errors.Is(err, paging.ErrUnavailable) {
		t.Fatalf("FetchInto = %v, want ErrUnavailable", err)
	}

	testutil.Eventually(t, "the client to reconnect",
		func() bool { return engine.Metrics().Reconnects == 1 && engine.Renew(t.Context(), 0) == nil })
	if engine.fences.Load(nodeDone) != 0 {
		t.Error("signal raised before the node wrote the memory")
	}

	// Once the engine's fence is reached, the node copies the blocks and only then raises the
	// signal.
	engine.fences.Signal(engineDone, 1)
	engine.must(engine.stream.Await(engine.fenceAddr(nodeDone), 1))
	engine.sync()
	if !bytes.Equal(engine.memory, engine.expectedBytes(hashes)) {
		t.Error("the node signalled before it was done")
	}

	view.Close()
	proxy.closeConns()
	engine.close()
}

// A device must not wait forever for a node that has exited.
func TestSignalIsRaisedWhenNodeExits(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	engine := newFencedEngine(t, node)
	hashes := chain(1, fencedBlocks)
	engine.write(hashes)
	engine.must(engine.stream.Await(engine.fenceAddr(nodeDone), 1))
	wait := engine.fences.At(neverRaised, 1)
	wait.Timeout = time.Minute
	results := make(chan error, 1)
	awaitNoCalls(t, node)
	go func() {
		_, err := engine.fetchInto(hashes, wait, engine.fences.At(nodeDone, 1))
		results <- err
	}()

	testutil.Eventually(t, "the call to block", func() bool { return node.Metrics().RPC.InFlight > 0 })
	if err := node.Stop(); err != nil {
		t.Error(err)
	}
	if err := <-results; err == nil {
		t.Error("the call succeeded unexpectedly")
	}

	engine.sync()
	if _, err := engine.fetchInto(hashes, nil, engine.fences.At(nodeDone, 2)); err == nil {
		t.Error("a call without a node succeeded unexpectedly")
	}
	engine.close()
}

func TestInvalidFencesAreRejected(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	engine := newFencedEngine(t, node)
	hashes := chain(1, fencedBlocks)
	engine.write(hashes)
	for name, fence := range map[string]*client.Fence{
		"negative slot":     engine.fences.At(-1, 1),
		"slot out of range": engine.fences.At(engine.fences.Slots(), 1),
		"nil Fences":        {Slot: 1, Value: 1},
		"long timeout":      {Fences: engine.fences, Slot: neverRaised, Value: 1, Timeout: 2 * time.Minute},
	} {
		_, err := engine.fetchInto(hashes, fence, engine.fences.At(nodeDone, 1))
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}

	if engine.fences.Load(nodeDone) != 1 {
		t.Error("a rejected call did not raise its signal")
	}
	if _, err := openClient(t, localDaemonConfig(node)).Fences(t.Context()); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("fences without Config.Fences: got %v, want ErrInvalid", err)
	}
	engine.close()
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

	cfg := localDaemonConfig(n)
	cfg.DevicePool = true
	c := openClient(t, cfg)
	namespace := testNamespace()
	namespace.Layout.Parts = namespace.Layout.Parts[:1]
	ns, err := c.RegisterNamespace(t.Context(), namespace)
	if err != nil {
		t.Fatal(err)
	}

	// Write more to disk than RAM can hold.
	const blocks = 800 // 12.5 MiB
	hashes := chain(1, blocks)
	for first := 0; first < blocks; first += 100 {
		_, err := c.WriteBlocks(
			t.Context(),
			client.ReserveRequest{Namespace: ns, Hashes: hashes[first : first+100], FirstBlock: first},
			client.CommitOptions{Durable: true},
			func(row, part int, dst []byte) error { fillPage(hashes[first+row], part, dst); return nil },
		)
		if err != nil {
			t.Fatal(err)
		}
	}

	// Fetch the whole prefix into a region.
	engineMem, err := shm.CreateStaging("kvtier-test-engine", blocks*fencedPageBytes)
	if err != nil {
		t.Fatal(err)
	}
	defer engineMem.Close()

	fd, err := syscall.Dup(engineMem.FD())
	if err != nil {
		t.Fatal(err)
	}

	file := os.NewFile(uintptr(fd), "engine")
	defer file.Close()

	region, err := c.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     engineMem.Size(),
		Blocks:    blocks,
		Parts:     []client.RegionPart{{BlockStride: fencedPageBytes}},
	})
	if err != nil {
		t.Fatal(err)
	}

	blockIDs := make([]int, blocks)
	for i := range blockIDs {
		blockIDs[i] = i
	}

	got, err := c.FetchInto(t.Context(), client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    hashes,
		Region:    region,
		Blocks:    blockIDs,
		Timeout:   30 * time.Second,
	})
	allServed := err == nil && got.UsableBlocks == blocks && len(got.Misses) == 0
	if !allServed || len(got.Tiers) != blocks || got.UsableTokens != 16*blocks {
		t.Fatalf("FetchInto = %+v, %v; want all 800 blocks", got, err)
	}

	for row, hash := range hashes {
		if err := checkPage(hash, 0, engineMem.Bytes()[row*fencedPageBytes:][:fencedPageBytes]); err != nil {
			t.Fatalf("row %d: %v", row, err)
		}
	}

	// Fetch it again, into HBM.
	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, TargetTier: client.TierHBM, Timeout: 30 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	if lease.UsableBlocks != blocks {
		t.Fatalf("got %d usable blocks, want %d", lease.UsableBlocks, blocks)
	}
	err = errors.Join(verifyLease(lease, hashes, 1), lease.Release(t.Context()), region.Unregister(t.Context()))
	if err != nil {
		t.Error(err)
	}
}
