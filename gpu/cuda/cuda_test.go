//go:build linux && amd64 && !nocuda

package cuda

import (
	"encoding/binary"
	"errors"
	"os"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/gputest"
	"github.com/kvtier/kvtier/internal/testutil"
)

func TestDeviceOnStub(t *testing.T) {
	// openStubForSuite checks for leaks.
	target := gputest.Target{
		Open:       openStubForSuite,
		Stall:      stallStream,
		Lazy:       true,
		Tolerance:  1e-5,
		Operations: 100_000,
	}
	if testutil.Short() {
		target.Operations = 5000
	}
	gputest.Run(t, target)
}

// Runs the conformance suite on a driver without batched copies.
func TestDeviceWithoutBatchCopies(t *testing.T) {
	testutil.SkipIfShort(t)
	target := gputest.Target{
		Stall:      stallStream,
		Lazy:       true,
		Tolerance:  1e-5,
		Operations: 2000,
	}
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
	testutil.SkipIfShort(t)
	target := gputest.Target{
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
	if _, err := d.Import(f, 2<<20); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import of an empty file: got %v, want ErrArgument", err)
	}
	if _, err := f.Write(make([]byte, ipcFileBytes)); err != nil {
		t.Fatal(err)
	}

	if _, err := d.Import(f, 2<<20); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import of a file that is not a handle: got %v, want ErrArgument", err)
	}
	if err := errors.Join(f.Close(), d.Close()); err != nil {
		t.Error(err)
	}
	checkLeaks(t)
}

// Two imports of one IPC handle share a mapping until both are freed.
func TestImportByHandle(t *testing.T) {
	dev := openStub(t)
	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	const size = 3<<20 + 512 // not a multiple of the granularity
	exported, err := dev.Alloc(size, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}

	handle, err := exported.(*mem).exportLegacy()
	if err != nil {
		t.Fatal(err)
	}

	before := dev.Stats()
	var imports [2]gpu.Mem
	for i := range imports {
		if imports[i], err = dev.Import(handle, size); err != nil {
			t.Fatal(err)
		}
	}

	first, second := imports[0], imports[1]
	if first.Addr() != second.Addr() || first.Size() != size {
		t.Errorf("imports at %#x and %#x of %d bytes, want one mapping of the full size",
			first.Addr(), second.Addr(), first.Size())
	}
	err = errors.Join(stream.Fill(exported.Addr(), size, 7), gpu.Sync(t.Context(), stream), first.Free())
	if err != nil {
		t.Fatal(err)
	}

	if err := first.Free(); !errors.Is(err, gpu.ErrClosed) {
		t.Errorf("second Free = %v, want ErrClosed", err)
	}

	got, err := readPool(dev, stream, second)
	if err != nil || got[0] != 7 {
		t.Errorf("the second import begins with %d, want 7; error: %v", got[0], err)
	}
	if err := second.Free(); err != nil {
		t.Error(err)
	}
	if err := stream.Copy(
		[]gpu.Copy{{Dst: exported.Addr(), Src: second.Addr(), Bytes: 1}},
	); !errors.Is(
		err,
		gpu.ErrFault,
	) {
		t.Errorf("Copy from freed memory = %v, want ErrFault", err)
	}

	// A file that overstates the size must be rejected; an out-of-bounds copy would kill the
	// context.
	overstatedSize := binary.LittleEndian.AppendUint64(nil, size+1)
	if _, err := handle.WriteAt(overstatedSize, int64(len(ipcMagic))); err != nil {
		t.Fatal(err)
	}
	if _, err := dev.Import(handle, size+1); !errors.Is(err, gpu.ErrArgument) {
		t.Errorf("import larger than the allocation = %v, want ErrArgument", err)
	}
	if got := dev.Stats(); got != before {
		t.Errorf("leaked: %+v, before %+v", got, before)
	}

	if err := errors.Join(handle.Close(), exported.Free(), stream.Close(), dev.Close()); err != nil {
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
		dev, err := Open(Config{Library: stub.path})
		if err != nil {
			t.Fatal(err)
		}

		stream, err := dev.NewStream()
		if err != nil {
			t.Fatal(err)
		}

		devMem, err := dev.Alloc(32, gpu.Private)
		if err != nil {
			t.Fatal(err)
		}

		stubSet("pace", 50) // the stream completes 50 operations per query
		before := stubCount("idle streams")
		longBatch := slices.Repeat([]gpu.Copy{{Dst: devMem.Addr(), Src: devMem.Addr() + 16, Bytes: 16}}, 5000)
		if err := stream.Copy(longBatch); err != nil {
			t.Fatal(err)
		}
		if n := stubCount("idle streams") - before; n != 1 {
			t.Errorf("compute %d: the stream was idle %d times, want only once, at the start", compute, n)
		}

		if n := stubCount("cuMemcpyBatchAsync"); n != wantBatchCalls {
			t.Errorf("compute %d: %d batch copies, want %d", compute, n, wantBatchCalls)
		}
		if err := errors.Join(gpu.Sync(t.Context(), stream), devMem.Free(), stream.Close(), dev.Close()); err != nil {
			t.Error(err)
		}
		checkLeaks(t)
	}
}
