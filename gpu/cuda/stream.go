//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"context"
	"errors"
	"fmt"
	"time"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// maxUnfinished keeps a stream well below the roughly 1,000 queued operations at which the driver
// blocks.
const maxUnfinished = 512

// opsPerMark is the interval of automatic marks. They let a full queue accept more work before it
// has drained.
const opsPerMark = 128

// stream implements gpu.Stream. Everything is guarded by dev.mu.
type stream struct {
	dev     *Device
	handle  uintptr
	closed  bool
	queued  int64 // operations ever queued
	done    int64 // operations known to be done
	marks   []mark
	scratch *scratch   // nil until first needed
	retired []*scratch // outgrown buffers, possibly still in use
}

// mark is an event that completes after the stream's first at operations.
type mark struct {
	at    int64
	event uintptr
}

// pollLocked advances done past the completed marks.
func (s *stream) pollLocked() {
	for len(s.marks) > 0 {
		first := s.marks[0]
		err := s.dev.tryLocked(func() error { return s.dev.lib.call(eventQuery, first.event) })
		if err != nil {
			if !errors.Is(err, gpu.ErrBusy) {
				_ = s.dev.markLostLocked(err) // reported by the fence
			}
			return
		}
		s.done = first.at
		s.dev.events = append(s.dev.events, first.event)
		s.marks = s.marks[1:]
	}
}

// markLocked ensures that an event follows the last queued operation.
func (s *stream) markLocked() error {
	if s.done == s.queued || (len(s.marks) > 0 && s.marks[len(s.marks)-1].at == s.queued) {
		return nil
	}

	err := s.dev.tryLocked(func() error {
		event, err := s.dev.getEventLocked()
		if err != nil {
			return err
		}
		if err := s.dev.lib.call(eventRecord, event, s.handle); err != nil {
			s.dev.events = append(s.dev.events, event)
			return err
		}
		s.marks = append(s.marks, mark{s.queued, event})
		return nil
	})
	if err != nil && !errors.Is(err, gpu.ErrNoMemory) {
		return s.dev.markLostLocked(err)
	}
	return err
}

// markLostLocked treats any err as fatal, because the streams' progress can no longer be tracked.
func (d *Device) markLostLocked(err error) error {
	if d.closed {
		return err
	}
	if d.lost == nil {
		d.lost = fmt.Errorf("%w: %w", gpu.ErrLost, err)
	}
	return d.lost
}

// updateProgressLocked records a mark and polls.
func (s *stream) updateProgressLocked() {
	if err := s.markLocked(); err != nil {
		return
	}
	s.pollLocked()
}

func (d *Device) getEventLocked() (event uintptr, err error) {
	if n := len(d.events); n > 0 {
		event = d.events[n-1]
		d.events = d.events[:n-1]
		return event, nil
	}
	err = d.lib.call(eventCreate, uintptr(unsafe.Pointer(&event)), eventDisableTiming)
	return event, err
}

// cost is the stream capacity that one submission uses.
type cost struct {
	operations int64 // driver queue entries; far below maxUnfinished
	scratch    int   // bytes
}

// fitsLocked reports whether a submission can be queued without blocking in the driver.
func (s *stream) fitsLocked(n cost) bool {
	if s.queued-s.done+int64(len(s.marks))+n.operations > maxUnfinished {
		return false
	}
	if n.scratch == 0 {
		return true
	}
	_, ok := s.scratch.find(align(n.scratch), s.done)
	return ok
}

// lockWhenReady waits until a submission fits. On success it returns with dev.mu held.
func (s *stream) lockWhenReady(n cost) error {
	for pause := 10 * time.Microsecond; ; pause = min(2*pause, time.Millisecond) {
		s.dev.mu.Lock()
		err := s.errLocked()
		if err == nil && n.scratch > 0 && (s.scratch == nil || s.scratch.size < align(n.scratch)) {
			if err = s.growLocked(align(n.scratch)); err == nil {
				err = s.errLocked()
			}
		}
		if err == nil && !s.fitsLocked(n) {
			s.updateProgressLocked()
			err = s.errLocked()
		}

		if err == nil && s.fitsLocked(n) {
			return nil
		}
		s.dev.mu.Unlock()
		if err != nil {
			return err
		}
		time.Sleep(pause)
	}
}

func (s *stream) errLocked() error {
	if s.closed || s.dev.closed {
		return gpu.ErrClosed
	}
	return s.dev.lost
}

// submit validates spans and then calls queue with dev.mu held and the context current.
func (s *stream) submit(op string, spans func(yield func(gpu.Span) bool), n cost, queue func() error) error {
	if err := s.lockWhenReady(n); err != nil {
		return err
	}
	defer s.dev.mu.Unlock()
	held, err := s.dev.resolveSpansLocked(op, spans)
	if err != nil {
		return err
	}
	return s.enqueueLocked(op, held, n, queue)
}

// enqueueLocked runs queue and records that the submission uses held.
func (s *stream) enqueueLocked(op string, held []*mem, n cost, queue func() error) error {
	s.queued += n.operations // count it even on failure, since part may have been queued
	for _, m := range held {
		m.last[s] = s.queued
	}

	if err := s.dev.tryLocked(queue); err != nil {
		return fmt.Errorf("gpu/cuda: %s: %w", op, err)
	}

	marked := s.done
	if n := len(s.marks); n > 0 {
		marked = s.marks[n-1].at
	}
	if s.queued-marked >= opsPerMark {
		_ = s.markLocked() // lockWhenReady retries; the next call reports a lost device
	}
	return nil
}

// Fill implements gpu.Stream.
func (s *stream) Fill(dst gpu.Addr, n int64, value byte) error {
	if n <= 0 {
		return &gpu.ArgError{Op: "fill", Arg: "n", Got: n, Want: "a positive size"}
	}
	return s.submit("fill", singleSpan(dst, n, true), cost{operations: 1}, func() error {
		return s.dev.lib.call(memsetAsync, uintptr(dst), uintptr(value), uintptr(n), s.handle)
	})
}

// singleSpan returns an iterator over one span.
func singleSpan(a gpu.Addr, n int64, write bool) func(yield func(gpu.Span) bool) {
	return func(yield func(gpu.Span) bool) { yield(gpu.Span{Addr: a, Bytes: n, Write: write}) }
}

// Signal implements gpu.Stream.
func (s *stream) Signal(slot gpu.Addr, value uint64) error {
	return s.slot("signal", streamWriteValue, slot, value, 0, true)
}

// Await implements gpu.Stream.
func (s *stream) Await(slot gpu.Addr, value uint64) error {
	return s.slot("await", streamWaitValue, slot, value, waitGreaterOrEqual, false)
}

func (s *stream) slot(op string, e entry, slot gpu.Addr, value uint64, flags uintptr, write bool) error {
	if err := gpu.ValidateSlot(op, slot, value); err != nil {
		return err
	}
	return s.submit(op, singleSpan(slot, 8, write), cost{operations: 1}, func() error {
		return s.dev.lib.call(e, s.handle, uintptr(slot), uintptr(value), flags)
	})
}

// Record implements gpu.Stream.
func (s *stream) Record() (gpu.Fence, error) {
	s.dev.mu.Lock()
	defer s.dev.mu.Unlock()
	if err := s.errLocked(); err != nil {
		return nil, err
	}
	if err := s.markLocked(); err != nil {
		return nil, fmt.Errorf("gpu/cuda: record: %w", err)
	}
	return fence{s, s.queued}, nil
}

// Wait implements gpu.Stream.
func (s *stream) Wait(f gpu.Fence) error {
	other, ok := f.(fence)
	if !ok || other.stream.dev != s.dev {
		return fmt.Errorf("%w: wait for a fence of another device", gpu.ErrArgument)
	}
	if other.stream == s { // stream order already guarantees it
		return nil
	}

	n := cost{operations: 1}
	if err := s.lockWhenReady(n); err != nil {
		return err
	}
	defer s.dev.mu.Unlock()

	for _, m := range other.stream.marks {
		if m.at >= other.at && other.stream.done < other.at {
			return s.enqueueLocked("wait", nil, n,
				func() error { return s.dev.lib.call(streamWaitEvent, s.handle, m.event, 0) })
		}
	}
	return nil // the fence has already completed
}

// Close implements gpu.Stream.
func (s *stream) Close() error {
	d := s.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if s.closed || d.closed {
		return nil
	}
	if d.lost == nil {
		s.updateProgressLocked()
	}
	if s.done < s.queued && d.lost == nil {
		return fmt.Errorf("%w: %d operations", gpu.ErrBusy, s.queued-s.done)
	}

	delete(d.streams, s)
	if err := d.do(s.destroyLocked); err != nil && d.lost == nil {
		return fmt.Errorf("gpu/cuda: close stream: %w", err)
	}
	return nil
}

// destroyLocked destroys the stream. Its scratch buffers are kept for reuse, because freeing them
// could block on other streams. The context must be current.
func (s *stream) destroyLocked() error {
	s.closed = true
	var errs []error
	for _, m := range s.marks { // only left on a lost device
		errs = append(errs, s.dev.lib.call(eventDestroy, m.event))
	}

	if s.scratch != nil {
		s.retired = append(s.retired, s.scratch)
	}

	for _, buf := range s.retired {
		buf.pieces = nil
	}

	s.dev.spare = append(s.dev.spare, s.retired...)
	s.marks = nil
	s.scratch = nil
	s.retired = nil
	return errors.Join(append(errs, s.dev.lib.call(streamDestroy, s.handle))...)
}

// fence implements gpu.Fence. It completes after its stream's first at operations.
type fence struct {
	stream *stream
	at     int64
}

func (f fence) Done() (bool, error) {
	d := f.stream.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if f.stream.done < f.at && !d.closed && d.lost == nil {
		f.stream.pollLocked()
	}
	if f.stream.done >= f.at {
		return true, nil
	}
	if d.closed {
		return false, gpu.ErrClosed
	}
	return false, d.lost
}

// Wait polls with backoff, because a wait inside the driver cannot be cancelled.
func (f fence) Wait(ctx context.Context) error {
	for pause := 2 * time.Microsecond; ; pause = min(2*pause, 500*time.Microsecond) {
		done, err := f.Done()
		if done || err != nil {
			return err
		}
		if ctx.Err() != nil {
			return fmt.Errorf("gpu/cuda: wait for a fence: %w", context.Cause(ctx))
		}
		time.Sleep(pause)
	}
}
