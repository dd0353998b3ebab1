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

// opsPerCheckpoint is the interval of automatic checkpoints. They let a full queue accept more work
// before it has drained.
const opsPerCheckpoint = 128

// stream implements gpu.Stream on a CUDA stream.
//
// It numbers its operations and tracks their progress with checkpoints, which are CUDA events
// recorded between them. Fences, scratch space and the check that memory is idle all compare an
// operation number with done. All fields are guarded by dev.mu.
type stream struct {
	dev             *Device
	handle          uintptr
	closed          bool
	queued          int64 // operations ever queued
	done            int64 // operations known to be done
	checkpoints     []checkpoint
	scratch         *scratch   // nil until first needed
	outgrownScratch []*scratch // outgrown buffers, possibly still in use
}

// checkpoint is an event that completes once the stream has finished ops operations.
type checkpoint struct {
	ops   int64
	event uintptr
}

// pollLocked advances done past the completed checkpoints.
func (s *stream) pollLocked() {
	for len(s.checkpoints) > 0 {
		first := s.checkpoints[0]
		err := s.dev.callLocked(func() error { return s.dev.lib.call(eventQuery, first.event) })
		if err != nil {
			if !errors.Is(err, gpu.ErrBusy) {
				_ = s.dev.markLostLocked(err) // reported by the fence
			}
			return
		}
		s.done = first.ops
		s.dev.events = append(s.dev.events, first.event)
		s.checkpoints = s.checkpoints[1:]
	}
}

// recordCheckpointLocked ensures that an event follows the last queued operation.
func (s *stream) recordCheckpointLocked() error {
	if s.done == s.queued || (len(s.checkpoints) > 0 && s.checkpoints[len(s.checkpoints)-1].ops == s.queued) {
		return nil
	}

	err := s.dev.callLocked(func() error {
		event, err := s.dev.getEventLocked()
		if err != nil {
			return err
		}
		if err := s.dev.lib.call(eventRecord, event, s.handle); err != nil {
			s.dev.events = append(s.dev.events, event)
			return err
		}
		s.checkpoints = append(s.checkpoints, checkpoint{s.queued, event})
		return nil
	})
	if err != nil && !errors.Is(err, gpu.ErrNoMemory) {
		return s.dev.markLostLocked(err)
	}
	return err
}

// markLostLocked marks an open device as lost after an event call failed with err, because the
// streams' progress can no longer be tracked. It returns the error to report.
func (d *Device) markLostLocked(err error) error {
	if d.closed {
		return err
	}
	if d.lost == nil {
		d.lost = fmt.Errorf("%w: %w", gpu.ErrLost, err)
	}
	return d.lost
}

// updateProgressLocked records a checkpoint and polls.
func (s *stream) updateProgressLocked() {
	if err := s.recordCheckpointLocked(); err != nil {
		return
	}
	s.pollLocked()
}

// getEventLocked returns a reusable event, or creates one. The context must be current.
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
func (s *stream) fitsLocked(need cost) bool {
	if s.queued-s.done+int64(len(s.checkpoints))+need.operations > maxUnfinished {
		return false
	}
	if need.scratch == 0 {
		return true
	}
	_, ok := s.scratch.findSpace(alignScratch(need.scratch), s.done)
	return ok
}

// lockWhenReady waits until a submission fits. On success it returns with dev.mu held.
func (s *stream) lockWhenReady(need cost) error {
	for pause := 10 * time.Microsecond; ; pause = min(2*pause, time.Millisecond) {
		s.dev.mu.Lock()
		err := s.errLocked()

		// Growing the scratch buffer may release the lock, so check the stream again afterwards.
		if err == nil && need.scratch > 0 && (s.scratch == nil || s.scratch.size < alignScratch(need.scratch)) {
			if err = s.growScratchLocked(alignScratch(need.scratch)); err == nil {
				err = s.errLocked()
			}
		}

		// If the submission does not fit, see whether completed work has made room. Otherwise sleep
		// without the lock and try again.
		if err == nil && !s.fitsLocked(need) {
			s.updateProgressLocked()
			err = s.errLocked()
		}

		if err == nil && s.fitsLocked(need) {
			return nil
		}
		s.dev.mu.Unlock()
		if err != nil {
			return err
		}
		time.Sleep(pause)
	}
}

// errLocked returns the reason why the stream cannot accept work, or nil.
func (s *stream) errLocked() error {
	if s.closed || s.dev.closed {
		return gpu.ErrClosed
	}
	return s.dev.lost
}

// submit validates spans and then calls queue with dev.mu held and the context current.
func (s *stream) submit(op string, spans func(yield func(gpu.Span) bool), need cost, queue func() error) error {
	if err := s.lockWhenReady(need); err != nil {
		return err
	}
	defer s.dev.mu.Unlock()
	mems, err := s.dev.resolveSpansLocked(op, spans)
	if err != nil {
		return err
	}

	// Record that the submission uses mems.
	s.queued += need.operations // count it even on failure, since part may have been queued
	for _, m := range mems {
		m.lastUse[s] = s.queued
	}

	if err := s.dev.callLocked(queue); err != nil {
		return fmt.Errorf("gpu/cuda: %s: %w", op, err)
	}

	// Add a checkpoint at regular intervals, so that progress is visible before the queue drains.
	checkpointed := s.done
	if n := len(s.checkpoints); n > 0 {
		checkpointed = s.checkpoints[n-1].ops
	}
	if s.queued-checkpointed >= opsPerCheckpoint {
		_ = s.recordCheckpointLocked() // lockWhenReady retries; the next call reports a lost device
	}
	return nil
}

// Fill implements gpu.Stream.
func (s *stream) Fill(dst gpu.Addr, n int64, value byte) error {
	if n <= 0 {
		return &gpu.ArgError{Op: "fill", Arg: "n", Got: n, Want: "a positive size"}
	}
	span := func(yield func(gpu.Span) bool) { yield(gpu.Span{Addr: dst, Bytes: n, Write: true}) }
	return s.submit("fill", span, cost{operations: 1}, func() error {
		return s.dev.lib.call(memsetAsync, uintptr(dst), uintptr(value), uintptr(n), s.handle)
	})
}

// Record implements gpu.Stream.
func (s *stream) Record() (gpu.Fence, error) {
	s.dev.mu.Lock()
	defer s.dev.mu.Unlock()
	if err := s.errLocked(); err != nil {
		return nil, err
	}
	if err := s.recordCheckpointLocked(); err != nil {
		return nil, fmt.Errorf("gpu/cuda: record: %w", err)
	}
	return fence{s, s.queued}, nil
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
	if err := d.inContext(s.destroyLocked); err != nil && d.lost == nil {
		return fmt.Errorf("gpu/cuda: close stream: %w", err)
	}
	return nil
}

// destroyLocked destroys the stream. Its scratch buffers are kept for reuse, because freeing them
// could block on other streams. The context must be current.
func (s *stream) destroyLocked() error {
	s.closed = true
	var errs []error
	for _, cp := range s.checkpoints { // only left on a lost device
		errs = append(errs, s.dev.lib.call(eventDestroy, cp.event))
	}

	if s.scratch != nil {
		s.outgrownScratch = append(s.outgrownScratch, s.scratch)
	}

	for _, buf := range s.outgrownScratch {
		buf.pieces = nil
	}

	s.dev.spareScratch = append(s.dev.spareScratch, s.outgrownScratch...)
	s.checkpoints = nil
	s.scratch = nil
	s.outgrownScratch = nil
	return errors.Join(append(errs, s.dev.lib.call(streamDestroy, s.handle))...)
}

// fence implements gpu.Fence. It completes once its stream has finished ops operations.
type fence struct {
	stream *stream
	ops    int64
}

func (f fence) Done() (bool, error) {
	d := f.stream.dev
	d.mu.Lock()
	defer d.mu.Unlock()

	if f.stream.done < f.ops && !d.closed && d.lost == nil {
		f.stream.pollLocked()
	}
	if f.stream.done >= f.ops {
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
