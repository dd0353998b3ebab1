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
)

// Runs the conformance suite on a driver that synchronizes the device wherever it is allowed to.
func TestDeviceWithSynchronizingDriver(t *testing.T) {
	open := func(t *testing.T) gpu.Device {
		d := openStub(t)
		stubSet("wait", 1)
		return d
	}
	gputest.Run(t, gputest.Target{Open: open, Checksum: referencePageSum, Tolerance: 1e-5, Operations: 2000})
}

// A call that blocks in the driver must not prevent this process from signalling the stream.
func TestSignalWhileTheDriverWaits(t *testing.T) {
	host, err := syscall.Mmap(-1, 0, 4096, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	for name, call := range map[string]func(d *Device, s gpu.Stream, m gpu.Mem) error{
		"Free": func(_ *Device, _ gpu.Stream, m gpu.Mem) error { return m.Free() },
		"Alloc": func(d *Device, _ gpu.Stream, _ gpu.Mem) error {
			m, err := d.Alloc(4096, gpu.Pool)
			return errors.Join(err, m.Free())
		},
		"Register": func(d *Device, _ gpu.Stream, _ gpu.Mem) error {
			m, err := d.Register(host)
			return errors.Join(err, m.Free())
		},
		"NewStream": func(d *Device, _ gpu.Stream, _ gpu.Mem) error {
			s, err := d.NewStream()
			return errors.Join(err, s.Close())
		},
		"first PageSum launch": func(_ *Device, s gpu.Stream, m gpu.Mem) error {
			return s.Launch(&gpu.PageSum{Pages: []gpu.Addr{m.Addr()}, Bytes: 16, Out: m.Addr() + 64})
		},
		"first Attention launch": func(_ *Device, s gpu.Stream, _ gpu.Mem) error {
			return s.Launch(&gpu.Attention{Layout: gpu.NHD(gpu.BF16, 16, 1, 64), QHeads: 1, QType: gpu.FP32})
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := openStub(t)
			var streams [3]gpu.Stream
			for i := range streams {
				if streams[i], err = d.NewStream(); err != nil {
					t.Fatal(err)
				}
			}

			slot, err := d.Alloc(4096, gpu.Shared)
			if err != nil {
				t.Fatal(err)
			}

			m, err := d.Alloc(4096, gpu.Private)
			if err != nil {
				t.Fatal(err)
			}

			// Block one stream, so that a call that synchronizes the device cannot return.
			if err := streams[0].Await(slot.Addr(), 1); err != nil {
				t.Fatal(err)
			}

			stubSet("wait", 1)
			results := make(chan error, 2)
			go func() { results <- call(d, streams[1], m) }()
			for blockingCalls := 0; blockingCalls == 0; { // spin until the call is inside the driver
				d.mu.Lock()
				blockingCalls = d.blockingCalls
				d.mu.Unlock()
				if len(results) > 0 {
					t.Fatalf("the call did not block in the driver: %v", <-results)
				}
			}

			if err := d.Close(); !errors.Is(err, gpu.ErrBusy) {
				t.Errorf("Close during a blocked call = %v, want ErrBusy", err)
			}

			// Signalling from another stream must unblock both the first stream and the call.
			go func() { results <- streams[2].Signal(slot.Addr(), 1) }()
			for range 2 {
				select {
				case err := <-results:
					if err != nil {
						t.Error(err)
					}
				case <-time.After(time.Minute):
					t.Fatal("deadlock between the signal and the driver call")
				}
			}

			for _, s := range streams {
				if err := errors.Join(gpu.Sync(t.Context(), s), s.Close()); err != nil {
					t.Error(err)
				}
			}

			if err := m.Free(); err != nil && !errors.Is(err, gpu.ErrClosed) {
				t.Error(err)
			}
			if err := errors.Join(slot.Free(), d.Close()); err != nil {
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
	queryCodes := []int{1, 220, 226, 709, 810, 12345} // returned by cuEventQuery
	recordCodes := []int{1, 400}                      // returned by cuEventRecord
	for i, code := range slices.Concat(queryCodes, recordCodes) {
		d := openStub(t)
		s, err := d.NewStream()
		if err != nil {
			t.Fatal(err)
		}

		m, err := d.Alloc(4096, gpu.Private)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Fill(m.Addr(), 16, 1); err != nil {
			t.Fatal(err)
		}
		if i >= len(queryCodes) {
			stubFail("cuEventRecord", nextCall, code)
		}

		f, err := s.Record()
		if err == nil {
			stubFail("cuEventQuery", nextCall, code)
			_, err = f.Done()
		}
		if !errors.Is(err, gpu.ErrLost) {
			t.Errorf("driver error %d: got %v, want ErrLost", code, err)
		}

		if err := errors.Join(m.Free(), s.Close(), d.Close()); err != nil {
			t.Error(err)
		}
	}
}
