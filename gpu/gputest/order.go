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

	s1, s2 := e.newStream(), e.newStream()
	a := e.alloc(1<<20, gpu.Private)
	b := e.alloc(1<<20, gpu.Private)

	// s1 fills a and s2 copies it to b. Only the fences order the two streams.
	for i := range 50 {
		e.must(s1.Fill(a.Addr(), 1<<20, byte(i)))
		f, err := s1.Record()
		e.must(err)
		e.must(s2.Wait(f))
		e.must(s2.Copy([]gpu.Copy{{Dst: b.Addr(), Src: a.Addr(), Bytes: 1 << 20}}))
		copyDone, err := s2.Record() // s1 must not overwrite a before s2 has read it
		e.must(err)
		e.must(s1.Wait(copyDone))
		if i%10 == 9 {
			if got := e.download(s2, b.Addr(), 1<<20); !bytes.Equal(got, bytes.Repeat([]byte{byte(i)}, 1<<20)) {
				e.Fatalf("round %d: the second stream did not wait", i)
			}
		}
	}

	e.sync(s1)
	e.closeStreams(s1, s2)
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

	s, signaller := e.newStream(), e.newStream()
	slot := e.alloc(4096, gpu.Shared)
	a := e.alloc(4096, gpu.Pool)
	h := e.registerHost(4096)
	e.must(s.Fill(slot.Addr(), 4096, 0))
	e.sync(s)

	// Queue a copy that cannot run yet. Everything that it uses must then be busy.
	e.must(s.Await(slot.Addr(), 1)) // blocks all later work on s
	e.must(s.Copy([]gpu.Copy{{Dst: a.Addr(), Src: h.Addr(), Bytes: 4096}}))
	for name, m := range map[string]gpu.Mem{"slot": slot, "destination": a, "source": h.Mem} {
		e.expectError(m.Free(), gpu.ErrBusy, "Free of the "+name)
	}

	e.expectError(s.Close(), gpu.ErrBusy, "Close of the stream")
	e.expectError(e.dev.Close(), gpu.ErrBusy, "Close of the device")

	// Once the copy has run, closing succeeds and is idempotent, and the stream rejects more work.
	e.signalAndSync(signaller, slot.Addr(), 1)
	e.sync(s)
	e.closeStreams(s, signaller)
	e.must(s.Close())
	e.expectError(s.Fill(a.Addr(), 1, 1), gpu.ErrClosed, "Fill on a closed stream")
	e.free(slot, a, h)
	_, err := s.Record()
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

	s := e.newStream()
	signaller := e.newStream()
	slot := e.alloc(4096, gpu.Shared)
	e.must(s.Fill(slot.Addr(), 4096, 0))
	e.sync(s)
	e.must(s.Await(slot.Addr(), 1))
	f, err := s.Record()
	e.must(err)

	// The fence cannot complete before the slot is signalled, so only the context ends this wait.
	ctx, cancel := context.WithCancel(e.Context())
	cancel()
	e.expectError(f.Wait(ctx), context.Canceled, "Wait with a cancelled context")
	if done, err := f.Done(); done || err != nil {
		e.Errorf("Done before the slot was signalled: %v, %v", done, err)
	}

	e.signalAndSync(signaller, slot.Addr(), 1)
	e.must(f.Wait(e.Context()))
	if done, err := f.Done(); !done || err != nil {
		e.Errorf("Done after Wait: %v, %v", done, err)
	}

	e.closeStreams(s, signaller)
	e.must(f.Wait(e.Context())) // a fence outlives its stream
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

	s1, s2 := e.newStream(), e.newStream()
	slots := e.alloc(4096, gpu.Shared)
	a := e.alloc(4096, gpu.Private)
	b := e.alloc(4096, gpu.Private)
	e.must(s1.Fill(slots.Addr(), 4096, 0))
	e.sync(s1)

	// s1 signals ready after filling a, and s2 signals consumed after copying it. Each waits for the
	// other's slot before its next turn.
	ready := slots.Addr()
	consumed := slots.Addr() + 8
	for i := uint64(1); i <= 50; i++ { // no host synchronization in between
		e.must(s1.Await(consumed, i-1))
		e.must(s1.Fill(a.Addr(), 4096, byte(i)))
		e.must(s1.Signal(ready, i))
		e.must(s2.Await(ready, i))
		e.must(s2.Copy([]gpu.Copy{{Dst: b.Addr(), Src: a.Addr(), Bytes: 4096}}))
		e.must(s2.Signal(consumed, i))
	}

	if got := e.download(s2, b.Addr(), 4096); !bytes.Equal(got, bytes.Repeat([]byte{50}, 4096)) {
		e.Errorf("got value %d after 50 rounds, want 50", got[0])
	}

	e.sync(s1)
	got := e.download(s1, slots.Addr(), 16)
	if binary.LittleEndian.Uint64(got) != 50 || binary.LittleEndian.Uint64(got[8:]) != 50 {
		e.Errorf("slots = % x, want 50 in both", got)
	}

	e.must(s1.Await(ready, 7)) // already reached
	e.sync(s1)
	e.closeStreams(s1, s2)
	e.free(slots, a, b)
}

// Signal and Await also work on timeline slots in registered host memory.
func testHostTimeline(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	signaller := e.newStream()
	a := e.alloc(4096, gpu.Private)
	h := e.registerHost(4096)
	e.must(s.Fill(a.Addr(), 4096, 1))
	e.must(s.Await(h.Addr(), 5))
	e.must(s.Fill(a.Addr(), 4096, 2))
	e.must(s.Signal(h.Addr()+8, 9))
	f, err := s.Record()
	e.must(err)

	// A value below the awaited one must not end the wait, and a value above it must.
	e.signalAndSync(signaller, h.Addr(), 4)
	if done, err := f.Done(); done || err != nil {
		e.Fatalf("wait for value 5 ended at 4: %v, %v", done, err)
	}

	e.signalAndSync(signaller, h.Addr(), 6)
	e.must(f.Wait(e.Context()))
	if v := binary.LittleEndian.Uint64(h.b[8:]); v != 9 {
		e.Errorf("signalled value = %d, want 9", v)
	}
	if got := e.download(s, a.Addr(), 4096); !bytes.Equal(got, bytes.Repeat([]byte{2}, 4096)) {
		e.Errorf("got value %d after the wait, want 2", got[0])
	}
	e.closeStreams(s, signaller)
	e.free(a, h)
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
	s, err := e.dev.NewStream()
	if err != nil {
		return err
	}

	b := mapPages(e.T, 65536)
	h, err := e.dev.Register(b)
	if err != nil {
		return err
	}

	// Cycle through the kinds of allocation, while the other goroutines also allocate and free.
	for i := range 20 {
		m, err := e.dev.Alloc(65536, gpu.AllocKind(i%3))
		if err != nil {
			return err
		}

		want := bytes.Repeat([]byte{id ^ byte(i<<3)}, 65536)
		err = errors.Join(s.Fill(m.Addr(), 65536, want[0]),
			s.Copy([]gpu.Copy{{Dst: h.Addr(), Src: m.Addr(), Bytes: 65536}}), gpu.Sync(e.Context(), s), m.Free())
		if err != nil {
			return err
		}

		if !bytes.Equal(b, want) {
			return errors.New("read bytes that another stream wrote")
		}
	}
	return errors.Join(h.Free(), s.Close())
}
