package hbm

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// strayWriteDevice simulates a buggy engine that writes to the pool, which CUDA cannot prevent.
type strayWriteDevice struct {
	gpu.Device
	before, after gpu.Addr // where to write before or after each copy; 0 for nowhere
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

func (s *strayWriteStream) write(at gpu.Addr) error {
	if at == 0 {
		return nil
	}
	return s.Fill(at, 3, 0x5a)
}

func (s *strayWriteStream) Copy(batch []gpu.Copy) error {
	return errors.Join(s.write(s.dev.before), s.Stream.Copy(batch), s.write(s.dev.after))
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

	const size = 65536
	for _, host := range [][]byte{memory.Bytes(), nil} { // registered and unregistered
		for when, want := range map[*gpu.Addr]error{&device.before: paging.ErrCorrupt, &device.after: nil} {
			b := newBatch(t, hbm, host, size)
			hbm.Fill(b.pages, b.bytes, b.refs, b.errs)
			b.checkErrors(t, "fill")

			clear(b.bytes[0])
			*when = hbm.Addr(b.refs[0]) + 100
			hbm.LoadAll(b.pages, b.refs, b.bytes, b.errs)
			*when = 0
			intact := paging.Checksum(b.bytes[0]) == b.pages[0].Checksum
			if !errors.Is(b.errs[0], want) || intact != (want == nil) {
				t.Errorf("got %v and an intact page: %v, want %v", b.errs[0], intact, want)
			}
			hbm.Free(b.refs...)
		}
	}
}
