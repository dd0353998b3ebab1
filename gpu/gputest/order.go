package gputest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"sync"
	"testing"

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

func testWaitOrdersStreams(e *env) {
	defer e.closeDevice()

	producer, consumer := e.newStream(), e.newStream()
	src := e.alloc(1<<20, gpu.Private)
	dst := e.alloc(1<<20, gpu.Private)

	// The producer fills src and the consumer copies it to dst. Only the fences order the two streams.
	for round := range 50 {
		e.must(producer.Fill(src.Addr(), 1<<20, byte(round)))
		fillDone, err := producer.Record()
		e.must(err)
		e.must(consumer.Wait(fillDone))
		e.must(consumer.Copy([]gpu.Copy{{Dst: dst.Addr(), Src: src.Addr(), Bytes: 1 << 20}}))
		copyDone, err := consumer.Record() // src must not be overwritten before it has been read
		e.must(err)
		e.must(producer.Wait(copyDone))
		if round%10 == 9 {
			got := e.download(consumer, dst.Addr(), 1<<20)
			if !bytes.Equal(got, bytes.Repeat([]byte{byte(round)}, 1<<20)) {
				e.Fatalf("round %d: the second stream did not wait", round)
			}
		}
	}

	e.sync(producer)
	e.closeStreams(producer, consumer)
	e.free(src, dst)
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

// A copy that is queued right after an engine's write, and waits for it, must see the final bytes.
// On a lazy device, omitting the wait must be detected.
func testCopyWaitsForEngineWrite(e *env) {
	defer e.closeDevice()

	rounds := 1000
	if testing.Short() {
		rounds = 50
	}

	engine, store := e.newStream(), e.newStream()
	page := e.alloc(4096, gpu.Shared)
	copied := e.alloc(4096, gpu.Pool)
	h := e.registerHost(4096)

	// runRound has the engine fill the page with i and the store copy it out, after waiting for the
	// engine if wait is set. It returns the value that the store saw.
	runRound := func(i int, wait bool) byte {
		e.must(engine.Fill(page.Addr(), 4096, byte(i)))
		if wait {
			f, err := engine.Record()
			e.must(err)
			e.must(store.Wait(f))
		}

		e.must(store.Copy([]gpu.Copy{{Dst: copied.Addr(), Src: page.Addr(), Bytes: 4096}}))
		e.must(store.Copy([]gpu.Copy{{Dst: h.Addr(), Src: copied.Addr(), Bytes: 4096}}))
		e.sync(store)
		if bytes.Count(h.b, h.b[:1]) != 4096 {
			e.Fatalf("round %d: the page is only partly written", i)
		}

		got := h.b[0]
		e.sync(engine)
		return got
	}

	for i := range rounds {
		if got := runRound(i, true); got != byte(i) {
			e.Fatalf("round %d: stored stale value %d", i, got)
		}
	}

	// Negative control: a lazy device must copy stale bytes if the wait is omitted.
	if e.Lazy && runRound(rounds, false) == byte(rounds) {
		e.Error("the stored bytes were correct even without the wait")
	}
	e.closeStreams(engine, store)
	e.free(page, copied, h)
}

// Memory, streams and the device cannot be freed while queued work uses them.
func testFreeWithPendingWork(e *env) {
	defer e.closeDevice()

	stream, signaller := e.newStream(), e.newStream()
	slot := e.alloc(4096, gpu.Shared)
	dst := e.alloc(4096, gpu.Pool)
	src := e.registerHost(4096)
	e.must(stream.Fill(slot.Addr(), 4096, 0))
	e.sync(stream)

	// Queue a copy that cannot run yet. Everything that it uses must then be busy.
	e.must(stream.Await(slot.Addr(), 1)) // blocks all later work on the stream
	e.must(stream.Copy([]gpu.Copy{{Dst: dst.Addr(), Src: src.Addr(), Bytes: 4096}}))
	for name, mem := range map[string]gpu.Mem{"slot": slot, "destination": dst, "source": src.Mem} {
		e.expectError(mem.Free(), gpu.ErrBusy, "Free of the "+name)
	}

	e.expectError(stream.Close(), gpu.ErrBusy, "Close of the stream")
	e.expectError(e.dev.Close(), gpu.ErrBusy, "Close of the device")

	// Once the copy has run, closing succeeds and is idempotent, and the stream rejects more work.
	e.signalAndSync(signaller, slot.Addr(), 1)
	e.sync(stream)
	e.closeStreams(stream, signaller)
	e.must(stream.Close())
	e.expectError(stream.Fill(dst.Addr(), 1, 1), gpu.ErrClosed, "Fill on a closed stream")
	e.free(slot, dst, src)
	_, err := stream.Record()
	e.expectError(err, gpu.ErrClosed, "Record on a closed stream")
}

// signalAndSync raises a slot to value from a separate stream, as the daemon does for a dead
// engine. Create that stream before another one starts to wait, because creating it may synchronize
// the device.
func (e *env) signalAndSync(signaller gpu.Stream, slot gpu.Addr, value uint64) {
	e.Helper()
	e.must(signaller.Signal(slot, value))
	e.sync(signaller)
}

// Fence.Wait returns when its context is cancelled, and the fence still completes later.
func testFenceContext(e *env) {
	defer e.closeDevice()

	stream := e.newStream()
	signaller := e.newStream()
	slot := e.alloc(4096, gpu.Shared)
	e.must(stream.Fill(slot.Addr(), 4096, 0))
	e.sync(stream)
	e.must(stream.Await(slot.Addr(), 1))
	fence, err := stream.Record()
	e.must(err)

	// The fence cannot complete before the slot is signalled, so only the context ends this wait.
	ctx, cancel := context.WithCancel(e.Context())
	cancel()
	e.expectError(fence.Wait(ctx), context.Canceled, "Wait with a cancelled context")
	if done, err := fence.Done(); done || err != nil {
		e.Errorf("Done before the slot was signalled: %v, %v", done, err)
	}

	e.signalAndSync(signaller, slot.Addr(), 1)
	e.must(fence.Wait(e.Context()))
	if done, err := fence.Done(); !done || err != nil {
		e.Errorf("Done after Wait: %v, %v", done, err)
	}

	e.closeStreams(stream, signaller)
	e.must(fence.Wait(e.Context())) // a fence outlives its stream
	e.free(slot)
}

// foreignFence is a fence that no device created.
type foreignFence struct{ gpu.Fence }

func testForeignFence(e *env) {
	defer e.closeDevice()
	s := e.newStream()
	e.expectError(s.Wait(foreignFence{}), gpu.ErrArgument, "Wait on a foreign fence")
	e.closeStreams(s)
}

// A producer and a consumer stream take turns through two timeline slots.
func testTimeline(e *env) {
	defer e.closeDevice()

	producer, consumer := e.newStream(), e.newStream()
	slots := e.alloc(4096, gpu.Shared)
	src := e.alloc(4096, gpu.Private)
	dst := e.alloc(4096, gpu.Private)
	e.must(producer.Fill(slots.Addr(), 4096, 0))
	e.sync(producer)

	// The producer signals ready after filling src, and the consumer signals consumed after copying
	// it. Each waits for the other's slot before its next turn.
	ready := slots.Addr()
	consumed := slots.Addr() + 8
	for round := uint64(1); round <= 50; round++ { // no host synchronization in between
		e.must(producer.Await(consumed, round-1))
		e.must(producer.Fill(src.Addr(), 4096, byte(round)))
		e.must(producer.Signal(ready, round))
		e.must(consumer.Await(ready, round))
		e.must(consumer.Copy([]gpu.Copy{{Dst: dst.Addr(), Src: src.Addr(), Bytes: 4096}}))
		e.must(consumer.Signal(consumed, round))
	}

	if got := e.download(consumer, dst.Addr(), 4096); !bytes.Equal(got, bytes.Repeat([]byte{50}, 4096)) {
		e.Errorf("got value %d after 50 rounds, want 50", got[0])
	}

	e.sync(producer)
	got := e.download(producer, slots.Addr(), 16)
	if binary.LittleEndian.Uint64(got) != 50 || binary.LittleEndian.Uint64(got[8:]) != 50 {
		e.Errorf("slots = % x, want 50 in both", got)
	}

	e.must(producer.Await(ready, 7)) // already reached
	e.sync(producer)
	e.closeStreams(producer, consumer)
	e.free(slots, src, dst)
}

// Signal and Await also work on timeline slots in registered host memory.
func testHostTimeline(e *env) {
	defer e.closeDevice()

	stream := e.newStream()
	signaller := e.newStream()
	mem := e.alloc(4096, gpu.Private)
	slots := e.registerHost(4096)
	e.must(stream.Fill(mem.Addr(), 4096, 1))
	e.must(stream.Await(slots.Addr(), 5))
	e.must(stream.Fill(mem.Addr(), 4096, 2))
	e.must(stream.Signal(slots.Addr()+8, 9))
	fence, err := stream.Record()
	e.must(err)

	// A value below the awaited one must not end the wait, and a value above it must.
	e.signalAndSync(signaller, slots.Addr(), 4)
	if done, err := fence.Done(); done || err != nil {
		e.Fatalf("wait for value 5 ended at 4: %v, %v", done, err)
	}

	e.signalAndSync(signaller, slots.Addr(), 6)
	e.must(fence.Wait(e.Context()))
	if v := binary.LittleEndian.Uint64(slots.b[8:]); v != 9 {
		e.Errorf("signalled value = %d, want 9", v)
	}
	if got := e.download(stream, mem.Addr(), 4096); !bytes.Equal(got, bytes.Repeat([]byte{2}, 4096)) {
		e.Errorf("got value %d after the wait, want 2", got[0])
	}
	e.closeStreams(stream, signaller)
	e.free(mem, slots)
}

// A wait for an engine that never signals ends when the daemon signals the slot.
func testDaemonEndsWaitForDeadEngine(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	signaller := e.newStream()
	slot := e.alloc(4096, gpu.Shared)
	e.must(s.Fill(slot.Addr(), 4096, 0))
	e.sync(s)
	e.must(s.Await(slot.Addr(), 1))
	f, err := s.Record()
	e.must(err)
	if done, err := f.Done(); done || err != nil {
		e.Fatalf("Done before the signal = %v, %v; want false, nil", done, err)
	}

	for _, f := range []func(gpu.Addr, uint64) error{s.Signal, s.Await} {
		e.expectError(f(slot.Addr(), 1<<63), gpu.ErrArgument, "a value that wraps around on hardware")
	}

	e.signalAndSync(signaller, slot.Addr(), gpu.MaxSlotValue)
	e.must(f.Wait(e.Context()))
	e.closeStreams(s, signaller)
	e.free(slot)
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
		mem, err := e.dev.Alloc(size, gpu.AllocKind(i%3))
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
