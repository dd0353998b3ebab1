package host

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host/attn"
)

// queueLength bounds the work of one stream; a full queue makes callers wait.
const queueLength = 1024

// work is one queued operation and the allocations that it pins.
type work struct {
	run    func()
	pinned []*mem
}

// stream implements gpu.Stream with a queue and a goroutine that runs it in order. On a strict
// device the stream is lazy: it only runs as far as a caller has asked for, which runLimit records.
type stream struct {
	dev *Device

	mu       sync.Mutex // acquired after dev.mu
	changed  sync.Cond  // signalled when queue, runLimit or closed changes
	queue    []work     // the first may be running
	queued   int64      // entries ever queued
	done     int64      // entries ever finished
	runLimit int64      // entries that may run; unlimited unless the device is strict
	closed   bool

	exited chan struct{} // closed when loop has returned
}

func newStream(d *Device) *stream {
	s := &stream{dev: d, exited: make(chan struct{})}
	s.changed.L = &s.mu
	if !d.cfg.Strict {
		s.runLimit = 1<<63 - 1
	}
	go s.loop() // exits after stop
	return s
}

// loop runs the queued work in order until the stream is closed.
func (s *stream) loop() {
	defer close(s.exited)

	s.mu.Lock()
	defer s.mu.Unlock()

	for {
		for !s.closed && (len(s.queue) == 0 || s.done >= s.runLimit) {
			s.changed.Wait()
		}

		if s.closed {
			return
		}

		// Run the operation without the lock, but leave it in the queue so that stop sees the stream
		// as busy. Unpin before counting it as done, so that its memory can be freed as soon as a
		// fence completes.
		w := s.queue[0]
		s.mu.Unlock()
		w.run()
		s.dev.unpin(w.pinned)
		s.mu.Lock()
		s.queue = s.queue[1:]
		s.done++
		s.dev.unfinished.Add(-1)
		s.changed.Broadcast()
	}
}

// enqueue queues w. If the queue is full, it lets a lazy stream run and waits.
func (s *stream) enqueue(w work) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	for len(s.queue) >= queueLength && !s.closed {
		s.runLimit = max(s.runLimit, s.queued)
		s.changed.Broadcast()
		s.changed.Wait()
	}

	if s.closed {
		return gpu.ErrClosed
	}

	s.dev.unfinished.Add(1)
	s.queue = append(s.queue, w)
	s.queued++
	s.changed.Broadcast()
	return nil
}

// submit pins the spans, calls prepare with the pinned allocations, and queues the function that
// prepare returns.
func (s *stream) submit(op string, spans func(yield func(gpu.Span) bool), prepare func(pinned []*mem) func()) error {
	pinned, err := s.dev.pinAll(op, spans)
	if err != nil {
		return err
	}
	if err := s.enqueue(work{prepare(pinned), pinned}); err != nil {
		s.dev.unpin(pinned)
		return err
	}
	return nil
}

// runUpTo lets a lazy stream run its first n entries.
func (s *stream) runUpTo(n int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n > s.runLimit {
		s.runLimit = n
		s.changed.Broadcast()
	}
}

// stop ends an idle stream's goroutine. The caller waits for exited without holding a lock.
func (s *stream) stop() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.queue) > 0 {
		return fmt.Errorf("%w: %d operations", gpu.ErrBusy, len(s.queue))
	}
	s.closed = true
	s.changed.Broadcast()
	return nil
}

// Copy implements gpu.Stream.
func (s *stream) Copy(batch []gpu.Copy) error {
	if len(batch) == 0 {
		return nil
	}
	if err := gpu.ValidateCopies(batch); err != nil {
		return err
	}

	// The copies run later, and the caller may reuse its slice once this call returns.
	batch = slices.Clone(batch)

	// Destinations go first, so that consecutive spans tend to share an allocation.
	spans := func(yield func(gpu.Span) bool) {
		for _, c := range batch {
			if !yield(gpu.Span{Addr: c.Dst, Bytes: c.Bytes, Write: true}) {
				return
			}
		}
		for _, c := range batch {
			if !yield(gpu.Span{Addr: c.Src, Bytes: c.Bytes}) {
				return
			}
		}
	}

	return s.submit("copy", spans, func(pinned []*mem) func() {
		return func() {
			for _, c := range batch {
				copy(sliceOf(pinned, c.Dst, c.Bytes), sliceOf(pinned, c.Src, c.Bytes))
			}
		}
	})
}

// sliceOf returns n bytes at a, which must be inside one of the pinned allocations.
func sliceOf(pinned []*mem, a gpu.Addr, n int64) []byte {
	for _, m := range pinned {
		if a >= m.Addr() && a < m.end() {
			return m.slice(a, n)
		}
	}
	panic("gpu/host: validated address is no longer mapped")
}

// Fill implements gpu.Stream.
func (s *stream) Fill(dst gpu.Addr, n int64, value byte) error {
	if n <= 0 {
		return &gpu.ArgError{Op: "fill", Arg: "n", Got: n, Want: "a positive size"}
	}

	span := func(yield func(gpu.Span) bool) { yield(gpu.Span{Addr: dst, Bytes: n, Write: true}) }
	return s.submit("fill", span, func(pinned []*mem) func() {
		return func() {
			b := pinned[0].slice(dst, n)
			b[0] = value
			for done := 1; done < len(b); done *= 2 { // copy is faster than a loop over bytes
				copy(b[done:], b[:done])
			}
		}
	})
}

// Launch implements gpu.Stream.
func (s *stream) Launch(launch *gpu.Attention) error {
	if err := launch.Validate(); err != nil || launch.Batch() == 0 {
		return err
	}

	// The kernel runs later, so copy its arguments and their slices.
	a := *launch
	a.Table, a.SeqLens = slices.Clone(a.Table), slices.Clone(a.SeqLens)
	return s.submit("attention", a.Spans, func(pinned []*mem) func() { return func() { s.runAttention(&a, pinned) } })
}

// runAttention runs the attention kernel on the pinned allocations.
func (s *stream) runAttention(a *gpu.Attention, pinned []*mem) {
	q := sliceOf(pinned, a.Q, a.QBytes())
	out := sliceOf(pinned, a.Out, a.OutBytes())

	// The pool's pages may lie in several allocations. Build one slice that reaches the highest page
	// in use; the kernel only touches pages that submit has validated.
	var maxPage int32
	for b, n := range a.SeqLens {
		first, end := a.Start(b)/a.Tokens, (int(n)+a.Tokens-1)/a.Tokens
		for _, page := range a.Table[b*a.MaxPages+first:][:end-first] {
			maxPage = max(maxPage, page)
		}
	}
	pages := pinned[len(pinned)-1] // any allocation can serve as the base pointer
	pool := pages.uncheckedSlice(a.Pool, a.PoolBytes(int(maxPage)+1))
	attn.Decode(a, s.dev.cfg.Workers, q, pool, out)
}

// Record implements gpu.Stream.
func (s *stream) Record() (gpu.Fence, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return nil, gpu.ErrClosed
	}
	return fence{s, s.queued}, nil
}

// Close implements gpu.Stream.
func (s *stream) Close() error {
	if err := s.stop(); err != nil {
		return err
	}
	<-s.exited
	s.dev.mu.Lock()
	defer s.dev.mu.Unlock()
	delete(s.dev.streams, s)
	return nil
}

// fence implements gpu.Fence. It completes once its stream has finished ops operations.
type fence struct {
	stream *stream
	ops    int64
}

func (f fence) Done() (bool, error) {
	f.stream.runUpTo(f.ops)
	f.stream.mu.Lock()
	defer f.stream.mu.Unlock()
	return f.stream.done >= f.ops, nil
}

func (f fence) Wait(ctx context.Context) error {
	stop := context.AfterFunc(ctx, func() {
		f.stream.mu.Lock()
		defer f.stream.mu.Unlock()
		f.stream.changed.Broadcast()
	})
	defer stop()
	f.wait(ctx)
	if done, _ := f.Done(); !done {
		return fmt.Errorf("gpu/host: wait for a fence: %w", context.Cause(ctx))
	}
	return nil
}

// wait blocks until the fence completes or ctx has ended after a wake-up.
func (f fence) wait(ctx context.Context) {
	f.stream.runUpTo(f.ops)
	f.stream.mu.Lock()
	defer f.stream.mu.Unlock()
	for f.stream.done < f.ops && ctx.Err() == nil {
		f.stream.changed.Wait()
	}
}
