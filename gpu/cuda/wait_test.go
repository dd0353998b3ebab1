//go:build linux && amd64 && !nocuda

package cuda

import (
	"errors"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/gputest"
	"github.com/kvtier/kvtier/internal/testutil"
)

// Runs the conformance suite on a driver that synchronizes the device wherever it is allowed to.
func TestDeviceWithSynchronizingDriver(t *testing.T) {
	testutil.SkipIfShort(t)
	open := func(t *testing.T) gpu.Device {
		d := openStub(t)
		stubSet("wait", 1)
		return d
	}
	gputest.Run(t, gputest.Target{Open: open, Tolerance: 1e-5, Operations: 2000})
}

// A call that blocks in the driver must not prevent other calls on the device.
func TestCallsWhileTheDriverWaits(t *testing.T) {
	host, err := syscall.Mmap(-1, 0, 4096, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	for name, call := range map[string]func(dev *Device, stream gpu.Stream, memory gpu.Mem) error{
		"Free": func(_ *Device, _ gpu.Stream, memory gpu.Mem) error { return memory.Free() },
		"Alloc": func(dev *Device, _ gpu.Stream, _ gpu.Mem) error {
			memory, err := dev.Alloc(4096, gpu.Pool)
			return errors.Join(err, memory.Free())
		},
		"Register": func(dev *Device, _ gpu.Stream, _ gpu.Mem) error {
			memory, err := dev.Register(host)
			return errors.Join(err, memory.Free())
		},
		"NewStream": func(dev *Device, _ gpu.Stream, _ gpu.Mem) error {
			stream, err := dev.NewStream()
			return errors.Join(err, stream.Close())
		},
		"first Attention launch": func(_ *Device, stream gpu.Stream, _ gpu.Mem) error {
			return stream.Launch(&gpu.Attention{Layout: gpu.NHD(gpu.BF16, 16, 1, 64), QHeads: 1, QType: gpu.FP32})
		},
	} {
		t.Run(name, func(t *testing.T) {
			dev := openStub(t)
			var streams [3]gpu.Stream
			for i := range streams {
				if streams[i], err = dev.NewStream(); err != nil {
					t.Fatal(err)
				}
			}

			stalled, err := dev.Alloc(4096, gpu.Private)
			if err != nil {
				t.Fatal(err)
			}

			memory, err := dev.Alloc(4096, gpu.Private)
			if err != nil {
				t.Fatal(err)
			}

			// Block one stream, so that a call that synchronizes the device cannot return.
			resume := stallStream(t, streams[0])
			if err := streams[0].Fill(stalled.Addr(), 8, 1); err != nil {
				t.Fatal(err)
			}

			stubSet("wait", 1)
			results := make(chan error, 2)
			go func() { results <- call(dev, streams[1], memory) }()
			for blockingCalls := 0; blockingCalls == 0; { // spin until the call is inside the driver
				dev.mu.Lock()
				blockingCalls = dev.blockingCalls
				dev.mu.Unlock()
				if len(results) > 0 {
					t.Fatalf("the call did not block in the driver: %v", <-results)
				}
			}

			if err := dev.Close(); !errors.Is(err, gpu.ErrBusy) {
				t.Errorf("Close during a blocked call = %v, want ErrBusy", err)
			}

			// Another stream accepts work while the call is blocked.
			go func() {
				defer resume()
				results <- streams[2].Fill(stalled.Addr()+8, 8, 2)
			}()
			for range 2 {
				select {
				case err := <-results:
					if err != nil {
						t.Error(err)
					}
				case <-time.After(time.Minute):
					t.Fatal("deadlock between the fill and the driver call")
				}
			}

			for _, stream := range streams {
				if err := errors.Join(gpu.Sync(t.Context(), stream), stream.Close()); err != nil {
					t.Error(err)
				}
			}

			if err := memory.Free(); err != nil && !errors.Is(err, gpu.ErrClosed) {
				t.Error(err)
			}
			if err := errors.Join(stalled.Free(), dev.Close()); err != nil {
				t.Error(err)
			}
		})
	}

	if err := syscall.Munmap(host); err != nil {
		t.Error(err)
	}
}

// Any event error other than "not ready" marks the device as lost.
func TestEventErrorMarksDeviceLost(t *testing.T) {
	// The codes are a sample of CUresult errors, and 12345, which CUDA does not define.
	queryCodes := []int{1, 220, 226, 709, 810, 12345} // returned by cuEventQuery
	recordCodes := []int{1, 400}                      // returned by cuEventRecord
	for i, code := range slices.Concat(queryCodes, recordCodes) {
		dev := openStub(t)
		stream, err := dev.NewStream()
		if err != nil {
			t.Fatal(err)
		}

		memory, err := dev.Alloc(4096, gpu.Private)
		if err != nil {
			t.Fatal(err)
		}
		if err := stream.Fill(memory.Addr(), 16, 1); err != nil {
			t.Fatal(err)
		}
		if i >= len(queryCodes) {
			stubFail("cuEventRecord", nextCall, code)
		}

		fence, err := stream.Record()
		if err == nil {
			stubFail("cuEventQuery", nextCall, code)
			_, err = fence.Done()
		}
		if !errors.Is(err, gpu.ErrLost) {
			t.Errorf("driver error %d: got %v, want ErrLost", code, err)
		}

		if err := errors.Join(memory.Free(), stream.Close(), dev.Close()); err != nil {
			t.Error(err)
		}
	}
}
