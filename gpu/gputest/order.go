package gputest

import (
	"bytes"
	"context"
	"errors"
	"sync"

	"github.com/kvtier/kvtier/gpu"
)

func testStreamOrder(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	a := e.alloc(65536, gpu.Private)
	b := e.alloc(65536, gpu.Private)
	for i := range 100 {
		e.must(s.Fill(a.Addr(), 65536, byte(i)))
		e.must(s.Copy([]gpu.Copy{{Dst: b.Addr(), Src: a.Addr(), Bytes: 65536}}))
	}

	if got := e.download(s, b.Addr(), 65536); !bytes.Equal(got, bytes.Repeat([]byte{99}, 65536)) {
		e.Error("work of one stream ran out of order")
	}
	e.closeStreams(s)
	e.free(a, b)
}

// Negative control: without the wait, a lazy device copies stale bytes.
func testMissingWaitIsDetected(e *env) {
	defer e.closeDevice()

	if !e.Lazy {
		return
	}

	s1, s2 := e.newStream(), e.newStream()
	a := e.alloc(4096, gpu.Private)
	b := e.alloc(4096, gpu.Private)
	e.upload(s1, a.Addr(), bytes.Repeat([]byte{1}, 4096))
	e.must(s1.Fill(a.Addr(), 4096, 2))
	e.must(s2.Copy([]gpu.Copy{{Dst: b.Addr(), Src: a.Addr(), Bytes: 4096}}))
	if got := e.download(s2, b.Addr(), 4096)[0]; got != 1 {
		e.Errorf("read %d without a wait, want the stale 1, or a missing wait would go undetected", got)
	}

	e.sync(s1)
	e.closeStreams(s1, s2)
	e.free(a, b)
}

// Memory, streams and the device cannot be freed while queued work uses them.
func testFreeWithPendingWork(e *env) {
	defer e.closeDevice()

	e.skipUnlessStallable()
	stream := e.newStream()
	dst := e.alloc(4096, gpu.Pool)
	src := e.registerHost(4096)

	// Queue a copy that cannot run yet. Everything that it uses must then be busy.
	resume := e.Stall(e.T, stream)
	e.must(stream.Copy([]gpu.Copy{{Dst: dst.Addr(), Src: src.Addr(), Bytes: 4096}}))
	for name, mem := range map[string]gpu.Mem{"destination": dst, "source": src.Mem} {
		e.expectError(mem.Free(), gpu.ErrBusy, "Free of the "+name)
	}

	e.expectError(stream.Close(), gpu.ErrBusy, "Close of the stream")
	e.expectError(e.dev.Close(), gpu.ErrBusy, "Close of the device")

	// Once the copy has run, closing succeeds and is idempotent, and the stream rejects more work.
	resume()
	e.sync(stream)
	e.closeStreams(stream)
	e.must(stream.Close())
	e.expectError(stream.Fill(dst.Addr(), 1, 1), gpu.ErrClosed, "Fill on a closed stream")
	e.free(dst, src)
	_, err := stream.Record()
	e.expectError(err, gpu.ErrClosed, "Record on a closed stream")
}

// Fence.Wait returns when its context is cancelled, and the fence still completes later.
func testFenceContext(e *env) {
	defer e.closeDevice()

	e.skipUnlessStallable()
	stream := e.newStream()
	mem := e.alloc(4096, gpu.Private)
	resume := e.Stall(e.T, stream)
	e.must(stream.Fill(mem.Addr(), 4096, 0))
	fence, err := stream.Record()
	e.must(err)

	// The fence cannot complete before the stream resumes, so only the context ends this wait.
	ctx, cancel := context.WithCancel(e.Context())
	cancel()
	e.expectError(fence.Wait(ctx), context.Canceled, "Wait with a cancelled context")
	if done, err := fence.Done(); done || err != nil {
		e.Errorf("Done on a stalled stream: %v, %v", done, err)
	}

	resume()
	e.must(fence.Wait(e.Context()))
	if done, err := fence.Done(); !done || err != nil {
		e.Errorf("Done after Wait: %v, %v", done, err)
	}

	e.closeStreams(stream)
	e.must(fence.Wait(e.Context())) // a fence outlives its stream
	e.free(mem)
}

// Concurrent goroutines use one stream each.
func testConcurrentStreams(e *env) {
	defer e.closeDevice()
	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			if err := e.exerciseStream(byte(g + 1)); err != nil {
				e.Error(err)
			}
		})
	}
	wg.Wait()
}

// exerciseStream repeatedly fills and reads back memory on a new stream, with a pattern unique to
// id.
func (e *env) exerciseStream(id byte) error {
	stream, err := e.dev.NewStream()
	if err != nil {
		return err
	}

	const size = 64 << 10
	buf := mapPages(e.T, size)
	host, err := e.dev.Register(buf)
	if err != nil {
		return err
	}

	// Cycle through the kinds of allocation, while the other goroutines also allocate and free.
	for i := range 20 {
		mem, err := e.dev.Alloc(size, gpu.AllocKind(i%2))
		if err != nil {
			return err
		}

		want := bytes.Repeat([]byte{id ^ byte(i<<3)}, size)
		readBack := []gpu.Copy{{Dst: host.Addr(), Src: mem.Addr(), Bytes: size}}
		err = errors.Join(stream.Fill(mem.Addr(), size, want[0]), stream.Copy(readBack),
			gpu.Sync(e.Context(), stream), mem.Free())
		if err != nil {
			return err
		}

		if !bytes.Equal(buf, want) {
			return errors.New("read bytes that another stream wrote")
		}
	}
	return errors.Join(host.Free(), stream.Close())
}
