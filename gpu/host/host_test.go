package host

import (
	"errors"
	"math/rand/v2"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/gputest"
)

func openDevice(t *testing.T, strict bool) gpu.Device {
	t.Helper()
	d, err := Open(Config{MemoryBytes: 256 << 20, Strict: strict})
	if err != nil {
		t.Fatal(err)
	}
	return d
}

// stallStream queues an operation that blocks until resume is called.
func stallStream(t *testing.T, s gpu.Stream) (resume func()) {
	resumed := make(chan struct{})
	if err := s.(*stream).enqueue(work{run: func() { <-resumed }}); err != nil {
		t.Fatal(err)
	}
	return func() { close(resumed) }
}

func TestDevice(t *testing.T) {
	gputest.Run(
		t,
		gputest.Target{
			Open:       func(t *testing.T) gpu.Device { return openDevice(t, false) },
			Stall:      stallStream,
			Tolerance:  3e-6,
			Operations: 20000,
		},
	)
}

func TestStrictDevice(t *testing.T) {
	gputest.Run(
		t,
		gputest.Target{
			Open:       func(t *testing.T) gpu.Device { return openDevice(t, true) },
			Stall:      stallStream,
			Tolerance:  3e-6,
			Lazy:       true,
			Operations: 5000,
		},
	)
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestOpenRejectsBadConfig(t *testing.T) {
	for _, c := range []Config{{}, {MemoryBytes: -1}, {MemoryBytes: 1, Workers: -1}} {
		if _, err := Open(c); !errors.Is(err, gpu.ErrArgument) {
			t.Errorf("Open(%+v) = %v, want ErrArgument", c, err)
		}
	}
}

// A full queue blocks the caller and loses nothing.
func TestQueueIsBounded(t *testing.T) {
	for _, strict := range []bool{false, true} {
		dev := openDevice(t, strict)
		stream, err := dev.NewStream()
		if err != nil {
			t.Fatal(err)
		}

		slot, err := dev.Alloc(8, gpu.Private)
		if err != nil {
			t.Fatal(err)
		}

		for i := range 3 * queueLength {
			if err := stream.Fill(slot.Addr(), 8, byte(i)); err != nil {
				t.Fatal(err)
			}
			if n := dev.Stats().UnfinishedWork; n > queueLength {
				t.Fatalf("%d entries queued, bound %d", n, queueLength)
			}
		}

		if err := gpu.Sync(t.Context(), stream); err != nil {
			t.Fatal(err)
		}
		if got := slot.Bytes()[0]; got != byte((3*queueLength-1)&0xff) {
			t.Errorf("the slot's low byte is %d, want that of the last fill", got)
		}
		if err := errors.Join(stream.Close(), slot.Free(), dev.Close()); err != nil {
			t.Error(err)
		}
	}
}

// Compares batched copies of 64 KiB pages with plain copy.
func BenchmarkCopy(b *testing.B) {
	const page, count = 64 << 10, 2048
	dev, err := Open(Config{MemoryBytes: 1 << 30})
	if err != nil {
		b.Fatal(err)
	}

	pool, err := dev.Alloc(2*page*count, gpu.Pool)
	if err != nil {
		b.Fatal(err)
	}

	stream, err := dev.NewStream()
	if err != nil {
		b.Fatal(err)
	}

	var batch []gpu.Copy
	for i, srcPage := range rand.Perm(count) {
		src := pool.Addr() + gpu.Addr(page*srcPage)
		dst := pool.Addr() + gpu.Addr(page*(count+i)) // in the second half of the pool
		batch = append(batch, gpu.Copy{Dst: dst, Src: src, Bytes: page})
	}

	deviceTime := time.Duration(1 << 62)
	memcpyTime := time.Duration(1 << 62)
	for b.Loop() {
		start := time.Now()
		if err := errors.Join(stream.Copy(batch), gpu.Sync(b.Context(), stream)); err != nil {
			b.Fatal(err)
		}
		deviceTime = min(deviceTime, time.Since(start))
		start = time.Now()
		for _, c := range batch {
			copy(pool.Bytes()[c.Dst-pool.Addr():][:page], pool.Bytes()[c.Src-pool.Addr():][:page])
		}
		memcpyTime = min(memcpyTime, time.Since(start))
	}

	b.ReportMetric(page*count/deviceTime.Seconds()/1e9, "GB/s")
	b.ReportMetric(page*count/memcpyTime.Seconds()/1e9, "memcpyGB/s")
	b.ReportMetric(memcpyTime.Seconds()/deviceTime.Seconds(), "ratio")
	if err := errors.Join(stream.Close(), pool.Free(), dev.Close()); err != nil {
		b.Fatal(err)
	}
}
