//go:build linux && amd64 && !nocuda

package cuda

import (
	"encoding/binary"
	"errors"
	"os"
	"slices"
	"syscall"
	"testing"

	"github.com/zeebo/xxh3"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/gputest"
)

// referencePageSum is an independent implementation of the page checksum's definition.
func referencePageSum(page []byte) uint64 {
	var sums []byte
	for n := uint64(len(page)); len(page) > 0; {
		chunk := page[:min(gpu.ChunkBytes, len(page))]
		sum := xxh3.Hash(chunk)
		for i := range 8 {
			sums = append(sums, byte(sum>>(8*i)))
		}
		page = page[len(chunk):]
		if len(page) == 0 {
			return xxh3.HashSeed(sums, n)
		}
	}
	return 0
}

func TestDeviceOnStub(t *testing.T) {
	// openStubForSuite checks for leaks.
	target := gputest.Target{
		Open:       openStubForSuite,
		Checksum:   referencePageSum,
		Lazy:       true,
		Tolerance:  1e-5,
		Operations: 100_000,
	}
	if testing.Short() {
		target.Operations = 5000
	}
	gputest.Run(t, target)
}

// Runs the conformance suite on a driver without batched copies.
func TestDeviceWithoutBatchCopies(t *testing.T) {
	target := gputest.Target{Checksum: referencePageSum, Lazy: true, Tolerance: 1e-5, Operations: 2000}
	target.Open = func(t *testing.T) gpu.Device {
		stubReset()
		stubSet("batch", 0)
		t.Cleanup(func() { checkLeaks(t) })
		d, err := Open(Config{Library: stub.path})
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	gputest.Run(t, target)
}

// Runs the conformance suite on a device that only supports legacy IPC handles.
func TestDeviceWithLegacyHandles(t *testing.T) {
	target := gputest.Target{
		Checksum:             referencePageSum,
		Lazy:                 true,
		Tolerance:            1e-5,
		Operations:           2000,
		PoolsDieWithExporter: true,
	}
	target.Open = func(t *testing.T) gpu.Device {
		stubReset()
		stubSet("vmm", 0)
		t.Cleanup(func() { checkLeaks(t) })
		d, err := Open(Config{Library: stub.path})
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	gputest.Run(t, target)
}

// Import rejects a file that does not contain a legacy IPC handle.
func TestLegacyHandleRefused(t *testing.T) {
	stubReset()
	stubSet("vmm", 0)
	d, err := Open(Config{Library: stub.path})
	if err != nil {
		t.Fatal(err)
	}

	f, err := os.CreateTemp(t.TempDir(), "")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := d.Import(f, 2<<20, gpu.ReadOnly); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import of an empty file: got %v, want ErrArgument", err)
	}
	if _, err := f.Write(make([]byte, ipcFileBytes)); err != nil {
		t.Fatal(err)
	}

	if _, err := d.Import(f, 2<<20, gpu.ReadOnly); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import of a file that is not a handle: got %v, want ErrArgument", err)
	}
	if err := errors.Join(f.Close(), d.Close()); err != nil {
		t.Error(err)
	}
	checkLeaks(t)
}

// Engine tensors arrive as IPC handles even on devices with virtual memory management (VMM). Two
// imports of one allocation share a mapping until both are freed.
func TestTensorByHandle(t *testing.T) {
	d := openStub(t)
	s, err := d.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	const size = 3<<20 + 512 // not a multiple of the granularity
	tensor, err := d.Alloc(size, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}

	f, err := tensor.(*mem).exportLegacy()
	if err != nil {
		t.Fatal(err)
	}

	before := d.Stats()
	var parts [2]gpu.Mem
	for i := range parts {
		if parts[i], err = d.Import(f, size, gpu.ReadWrite); err != nil {
			t.Fatal(err)
		}
	}

	k, v := parts[0], parts[1]
	if k.Addr() != v.Addr() || k.Size() != size {
		t.Errorf("imports at %#x and %#x of %d bytes, want one mapping of the full size", k.Addr(), v.Addr(), k.Size())
	}
	err = errors.Join(s.Fill(k.Addr(), size, 7), k.Free(), s.Fill(v.Addr()+size-1, 1, 8), gpu.Sync(t.Context(), s))
	if err != nil {
		t.Fatal(err)
	}

	if err := k.Free(); !errors.Is(err, gpu.ErrClosed) {
		t.Errorf("second Free = %v, want ErrClosed", err)
	}

	got, err := readPool(d, s, 0, tensor)
	if err != nil || got[0] != 7 {
		t.Errorf("the tensor begins with %d, want 7; error: %v", got[0], err)
	}
	if err := v.Free(); err != nil {
		t.Error(err)
	}
	if err := s.Fill(v.Addr(), 1, 0); !errors.Is(err, gpu.ErrFault) {
		t.Errorf("Fill of freed memory = %v, want ErrFault", err)
	}

	// A file that overstates the size must be rejected; an out-of-bounds copy would kill the
	// context.
	overstatedSize := binary.LittleEndian.AppendUint64(nil, size+1)
	if _, err := f.WriteAt(overstatedSize, int64(len(ipcMagic))); err != nil {
		t.Fatal(err)
	}
	if _, err := d.Import(f, size+1, gpu.ReadWrite); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import larger than the allocation = %v, want ErrArgument", err)
	}
	if got := d.Stats(); got != before {
		t.Errorf("leaked: %+v, before %+v", got, before)
	}

	if err := errors.Join(f.Close(), tensor.Free(), s.Close(), d.Close()); err != nil {
		t.Error(err)
	}
}

// Unaligned host-to-host copies are rejected, because the driver would block on them.
func TestUnalignedCopyWithinHost(t *testing.T) {
	d := openStub(t)
	s, err := d.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	b, err := syscall.Mmap(-1, 0, 8192, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	h, err := d.Register(b)
	if err != nil {
		t.Fatal(err)
	}

	for _, c := range []gpu.Copy{
		{Dst: h.Addr() + 8, Src: h.Addr() + 4096, Bytes: 16},
		{Dst: h.Addr(), Src: h.Addr() + 4097, Bytes: 16},
		{Dst: h.Addr(), Src: h.Addr() + 4096, Bytes: 17},
	} {
		if err := s.Copy([]gpu.Copy{c}); !errors.Is(err, gpu.ErrAlign) {
			t.Errorf("Copy(%+v) = %v, want ErrAlign", c, err)
		}
	}

	if err := errors.Join(h.Free(), s.Close(), d.Close(), syscall.Munmap(b)); err != nil {
		t.Error(err)
	}
}

// During a long batch, the stream refills the driver's queue before that queue runs empty. This holds
// with and without batched copies.
func TestLongBatchLeavesNoGap(t *testing.T) {
	// Batched copies are used with compute capability 9, but not with 10.
	for compute, wantBatchCalls := range map[int]int{9: 40, 10: 0} {
		stubReset()
		stubSet("compute", compute)
		d, err := Open(Config{Library: stub.path, KernelPageBytes: -1})
		if err != nil {
			t.Fatal(err)
		}

		s, err := d.NewStream()
		if err != nil {
			t.Fatal(err)
		}

		m, err := d.Alloc(32, gpu.Private)
		if err != nil {
			t.Fatal(err)
		}

		stubSet("pace", 50) // the stream completes 50 operations per query
		before := stubCount("idle streams")
		if err := s.Copy(slices.Repeat([]gpu.Copy{{Dst: m.Addr(), Src: m.Addr() + 16, Bytes: 16}}, 5000)); err != nil {
			t.Fatal(err)
		}
		if n := stubCount("idle streams") - before; n != 1 {
			t.Errorf("compute %d: the stream was idle %d times, want only once, at the start", compute, n)
		}

		if n := stubCount("cuMemcpyBatchAsync"); n != wantBatchCalls {
			t.Errorf("compute %d: %d batch copies, want %d", compute, n, wantBatchCalls)
		}
		if err := errors.Join(gpu.Sync(t.Context(), s), m.Free(), s.Close(), d.Close()); err != nil {
			t.Error(err)
		}
		checkLeaks(t)
	}
}
