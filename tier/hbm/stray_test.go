package hbm

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// strayWriteDevice simulates a buggy engine that writes to the pool, which CUDA cannot prevent. It
// overwrites a few bytes after a given number of stream calls.
type strayWriteDevice struct {
	gpu.Device
	at        gpu.Addr // where to write
	callsLeft int      // Copy and Launch calls until the write; 0 disables it
}

// strayWriteStream is a stream of a strayWriteDevice.
type strayWriteStream struct {
	gpu.Stream
	dev *strayWriteDevice
}

func (d *strayWriteDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &strayWriteStream{s, d}, err
}

// maybeWrite counts one call, and queues the stray write if it is due.
func (s *strayWriteStream) maybeWrite() error {
	if s.dev.callsLeft == 0 {
		return nil
	}
	s.dev.callsLeft--
	if s.dev.callsLeft > 0 {
		return nil
	}
	return s.Fill(s.dev.at, 3, 0x5a)
}

func (s *strayWriteStream) Copy(batch []gpu.Copy) error {
	return errors.Join(s.Stream.Copy(batch), s.maybeWrite())
}

func (s *strayWriteStream) Launch(k gpu.Kernel) error {
	return errors.Join(s.Stream.Launch(k), s.maybeWrite())
}

// No matter when a stray write lands during a copy from the device to the host, the page either
// arrives intact or is rejected.
func TestStrayWriteDuringOffload(t *testing.T) {
	device := &strayWriteDevice{Device: openHostDevice(t, true /* strict */)}
	hbm := awaitFullSize(t, openArena(t, Config{Device: device, BudgetBytes: 64 << 20}))
	memory, err := shm.CreateExtent("kvtier-test", 1<<20, shm.Options{NUMANode: -1})
	if err != nil {
		t.Fatal(err)
	}
	defer memory.Close()
	defer hbm.Register(memory.Bytes())()

	for _, size := range []uint32{65536, 4097} { // checksummed by the device and by the host
		page, content := tiertest.Page(tiertest.Namespace(1).ID(), 1, size)
		ref, err := hbm.Alloc("default", size, 1, tier.AnyNUMANode)
		if err != nil {
			t.Fatal(err)
		}

		refs := []tier.Ref{ref}
		for name, dst := range map[string][]byte{
			"registered":   memory.Bytes()[:size],
			"unregistered": make([]byte, size),
		} {
			// Inject the write after the first stream call, then after the second, and so on,
			// until the transfer ends before the write is due.
			rejected, injected := 0, 0
			for afterCall := 1; ; afterCall++ {
				pages := []tier.Page{page}
				errs := make([]error, 1)
				hbm.Fill(pages, [][]byte{slices.Clone(content)}, refs, errs)
				if errs[0] != nil {
					t.Fatal(errs[0])
				}

				clear(dst)
				device.at = hbm.Addr(ref) + 100
				device.callsLeft = afterCall
				hbm.LoadAll(pages, refs, [][]byte{dst}, errs)

				what := fmt.Sprintf("%d bytes %s, written to after call %d",
					size, name, afterCall)
				if errs[0] == nil && paging.Checksum(dst) != pages[0].Checksum {
					t.Errorf("%s: wrong bytes were returned without an error", what)
				} else if errs[0] != nil {
					rejected++
				}
				if device.callsLeft > 0 {
					device.callsLeft = 0
					break
				}
				injected++
			}

			// The test must have injected several writes. The last of them land
			// after the page has left the slot, so not every transfer may be rejected.
			if injected < 2 || rejected == injected {
				t.Errorf("%d bytes %s: %d of %d stray writes failed the transfer; want at least 2 writes, "+
					"and some that LoadAll survives", size, name, rejected, injected)
			}
		}

		hbm.Free(ref)
	}
}
