//go:build linux && amd64 && !nocuda

package cuda

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/internal/testutil"
)

// The CUresult codes that these tests inject or expect.
const (
	codeInvalidValue   = 1
	codeOutOfMemory    = 2
	codeInvalidContext = 201
	codeInvalidPTX     = 218
	codeIllegalAddress = 700
	codeNotSupported   = 801
)

// nextCall and secondCall select which upcoming call stubFail fails.
const nextCall, secondCall = 1, 2

func TestNoDriver(t *testing.T) {
	stubReset()
	text := filepath.Join(t.TempDir(), "libcuda.so.1")
	if err := os.WriteFile(text, []byte("not a library"), 0o600); err != nil {
		t.Fatal(err)
	}

	for _, path := range []string{"/nowhere/libcuda.so.1", text} {
		if _, err := Open(Config{Library: path}); !errors.Is(err, gpu.ErrNoDevice) {
			t.Errorf("Open(%s) = %v, want ErrNoDevice", path, err)
		}
		if r, err := Probe(path); !errors.Is(err, gpu.ErrNoDevice) || len(r.Devices) != 0 {
			t.Errorf("probe %s: %+v, %v", path, r, err)
		}
	}

	for _, ordinal := range []int{-1, 1, 99} {
		if _, err := Open(Config{Library: stub.path, Ordinal: ordinal}); !errors.Is(err, gpu.ErrNoDevice) {
			t.Errorf("Open of device %d of 1 = %v, want ErrNoDevice", ordinal, err)
		}
	}

	stubSet("devices", 0)
	if _, err := Open(Config{Library: stub.path}); !errors.Is(err, gpu.ErrNoDevice) {
		t.Errorf("Open without devices = %v, want ErrNoDevice", err)
	}
	stubReset()
	checkLeaks(t)
}

// Drivers before CUDA 12 lack cuGetProcAddress_v2. Any missing entry point is named in the error.
func TestDriverTooOld(t *testing.T) {
	library, err := os.ReadFile(stub.path)
	if err != nil {
		t.Fatal(err)
	}

	oldLibrary := filepath.Join(t.TempDir(), "libcuda.so.1")
	err = os.WriteFile(oldLibrary,
		bytes.ReplaceAll(library, []byte("cuGetProcAddress_v2"), []byte("cuGetProcAddress_v0")), 0o600)
	if err != nil {
		t.Fatal(err)
	}

	stubReset()
	for _, c := range []struct{ path, missingSymbol string }{
		{oldLibrary, "cuGetProcAddress_v2"},
		{stub.path, "cuDeviceGetUuid@11040"},
	} {
		if c.path == stub.path {
			stubSet("version", 11000)
		}
		_, err := Open(Config{Library: c.path})
		if !errors.Is(err, gpu.ErrDriver) || !strings.Contains(err.Error(), c.missingSymbol) {
			t.Errorf("Open = %v, want ErrDriver naming %s", err, c.missingSymbol)
		}

		r, err := Probe(c.path)
		if !errors.Is(err, gpu.ErrDriver) || r.DriverVersion == 0 || !slices.Contains(r.Missing, c.missingSymbol) {
			t.Errorf("Probe = %+v, %v; want ErrDriver with %s missing", r, err, c.missingSymbol)
		}
	}
	stubReset()
}

func TestProbe(t *testing.T) {
	stubReset()
	stubSet("devices", 2)
	r, err := Probe(stub.path)
	if err != nil {
		t.Fatal(err)
	}
	if r.DriverVersion != 12080 || !r.BatchCopies || len(r.Devices) != 2 {
		t.Fatalf("Probe = %+v, want driver 12080 with batched copies and 2 devices", r)
	}

	d := r.Devices[1]
	identityOK := d.Name == "Stub GPU 1" && d.UUID != r.Devices[0].UUID
	featuresOK := d.ComputeCapability == "9.0" && d.VMM && d.PosixFD && d.TotalBytes == 1<<30
	if !identityOK || !featuresOK || !d.Peers[0] || d.Peers[1] {
		t.Errorf("device 1 = %+v, which does not match the stub's properties", d)
	}
	stubReset()
	checkLeaks(t)
}

// Fails each driver call of Open, Alloc, Import, Register and NewStream in turn. The operation must
// return the matching sentinel error and leak nothing.
func TestSetupHandlesEachDriverError(t *testing.T) {
	for _, tc := range []struct {
		call string
		code int
		want error
	}{
		{"cuDevicePrimaryCtxRetain", codeOutOfMemory, gpu.ErrNoMemory},
		{"cuMemGetAllocationGranularity", codeNotSupported, gpu.ErrUnsupported},
		{"cuDeviceGetUuid_v2", codeInvalidValue, gpu.ErrArgument},
		{"cuCtxSetCurrent", codeInvalidContext, gpu.ErrArgument},
	} {
		stubReset()
		stubFail(tc.call, nextCall, tc.code)
		if _, err := Open(Config{Library: stub.path}); !errors.Is(err, tc.want) {
			t.Errorf("open with %s failing: %v, want %v", tc.call, err, tc.want)
		}
		checkLeaks(t)
	}

	// Each of these calls runs out of memory in every operation that makes it.
	for _, call := range []string{
		"cuMemAlloc_v2", "cuMemCreate", "cuMemAddressReserve", "cuMemMap", "cuMemSetAccess",
		"cuMemImportFromShareableHandle", "cuMemHostRegister_v2", "cuMemHostGetDevicePointer_v2",
		"cuStreamCreate", "cuEventCreate", "cuMemsetD8Async", "cuStreamQuery",
	} {
		dev := openStub(t)
		pool, err := dev.Alloc(4096, gpu.Pool)
		if err != nil {
			t.Fatal(err)
		}

		poolFile, err := pool.Export()
		if err != nil {
			t.Fatal(err)
		}

		host, err := syscall.Mmap(-1, 0, 4096, syscall.PROT_READ|syscall.PROT_WRITE,
			syscall.MAP_PRIVATE|syscall.MAP_ANON)
		if err != nil {
			t.Fatal(err)
		}

		before := dev.Stats()
		failed := 0
		for _, step := range []func() (resource, error){
			func() (resource, error) { return dev.Alloc(4096, gpu.Private) },
			func() (resource, error) { return dev.Alloc(4096, gpu.Pool) },
			func() (resource, error) { return dev.Import(poolFile, pool.Size()) },
			func() (resource, error) { return dev.Register(host) },
			func() (resource, error) { s, err := dev.NewStream(); return streamResource{s}, err },
		} {
			calls := stubCount(call)
			stubFail(call, nextCall, codeOutOfMemory)
			created, err := step()
			if stubCount(call) == calls { // this step does not make the call, so clear the fault
				stubReset()
			}
			if err != nil {
				failed++
				if !errors.Is(err, gpu.ErrNoMemory) {
					t.Errorf("%s out of memory: got %v, want ErrNoMemory", call, err)
				}
				continue
			}

			if err := created.Free(); err != nil {
				t.Error(err)
			}
		}

		if failed == 0 || dev.Stats() != before {
			t.Errorf("%s: %d steps failed with stats %+v, want at least one failure and stats %+v",
				call, failed, dev.Stats(), before)
		}
		err = errors.Join(poolFile.Close(), pool.Free(), dev.Close(), syscall.Munmap(host))
		if err != nil {
			t.Error(err)
		}
	}
}

// resource is a device object that can be freed.
type resource interface{ Free() error }

// streamResource adapts a stream to resource.
type streamResource struct{ gpu.Stream }

func (c streamResource) Free() error { return c.Close() }

// oneTokenLaunch returns attention over one token, in an allocation of at least 64 KiB.
func oneTokenLaunch(m gpu.Mem) *gpu.Attention {
	return &gpu.Attention{
		Layout:   gpu.NHD(gpu.BF16, 16, 1, 64),
		QHeads:   1,
		QType:    gpu.FP32,
		Q:        m.Addr(),
		Out:      m.Addr() + 4096,
		Pool:     m.Addr() + 8192,
		Pages:    1,
		MaxPages: 1,
		Table:    []int32{0},
		SeqLens:  []int32{1},
	}
}

// The first launch loads its kernel and allocates scratch memory. If that fails, it can be retried.
func TestFirstLaunchCanBeRetried(t *testing.T) {
	dev := openStub(t)
	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	devMem, err := dev.Alloc(1<<20, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}

	launch := oneTokenLaunch(devMem)
	for _, tc := range []struct {
		call string
		code int
		want error
	}{
		{"cuModuleLoadDataEx", codeInvalidPTX, gpu.ErrDriver},
		{"cuModuleGetFunction", codeInvalidValue, gpu.ErrDriver},
		{"cuMemHostRegister_v2", codeOutOfMemory, gpu.ErrNoMemory},
		{"cuMemAlloc_v2", codeOutOfMemory, gpu.ErrNoMemory},
	} {
		stubFail(tc.call, nextCall, tc.code)
		if err := stream.Launch(launch); !errors.Is(err, tc.want) {
			t.Errorf("Launch with %s failing = %v, want %v", tc.call, err, tc.want)
		}
	}

	err = errors.Join(stream.Launch(launch), gpu.Sync(t.Context(), stream), stream.Close(), devMem.Free(), dev.Close())
	if err != nil {
		t.Error(err)
	}
}

// After a device loss, every call and fence fails, nothing hangs, and resources can still be freed.
func TestDeviceLost(t *testing.T) {
	dev := openStub(t)
	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	pool, err := dev.Alloc(1<<20, gpu.Pool)
	if err != nil {
		t.Fatal(err)
	}

	devMem, err := dev.Alloc(4096, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.Fill(devMem.Addr(), 16, 1); err != nil {
		t.Fatal(err)
	}

	fenceBeforeLoss, err := stream.Record()
	if err != nil {
		t.Fatal(err)
	}

	// The first copy succeeds, and the second one loses the device.
	stubFail("cuMemcpyAsync", secondCall, codeIllegalAddress)
	singleCopy := []gpu.Copy{{Dst: devMem.Addr(), Src: devMem.Addr() + 64, Bytes: 16}}
	if err := stream.Copy(singleCopy); err != nil {
		t.Fatal(err)
	}

	for name, call := range map[string]func() error{
		"the copy":  func() error { return stream.Copy(singleCopy) },
		"Fill":      func() error { return stream.Fill(devMem.Addr(), 1, 1) },
		"Record":    func() error { _, err := stream.Record(); return err },
		"Wait":      func() error { return fenceBeforeLoss.Wait(t.Context()) },
		"NewStream": func() error { _, err := dev.NewStream(); return err },
		"Alloc":     func() error { _, err := dev.Alloc(1, gpu.Private); return err },
		"Export":    func() error { _, err := pool.Export(); return err },
	} {
		if name != "the copy" { // map order is random, so trigger the loss first
			_ = stream.Copy(singleCopy)
		}
		if err := call(); !errors.Is(err, gpu.ErrLost) {
			t.Errorf("%s: %v, want ErrLost", name, err)
		}
	}

	if err := errors.Join(pool.Free(), devMem.Free(), stream.Close(), dev.Close()); err != nil {
		t.Error(err)
	}
}

// A kernel fault is reported by the next fence.
func TestFaultInsideAKernel(t *testing.T) {
	dev := openStub(t)
	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	devMem, err := dev.Alloc(1<<16, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.Launch(oneTokenLaunch(devMem)); err != nil {
		t.Fatal(err)
	}

	alias := *devMem.(*mem) // free it directly while the launch is queued
	if err := dev.inContext(alias.release); err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	if err := gpu.Sync(ctx, stream); !errors.Is(err, gpu.ErrLost) {
		t.Errorf("use after free: %v, want ErrLost", err)
	}
	if err := stream.Close(); err != nil {
		t.Error(err)
	}
	if err := dev.Close(); !errors.Is(err, gpu.ErrLeak) {
		t.Errorf("Close = %v, want ErrLeak", err)
	}
}

// Contexts are per thread, so a driver call outside inContext fails.
func TestContextIsPerThread(t *testing.T) {
	d := openStub(t)
	errs := make(chan error)
	go func() {
		runtime.LockOSThread() // and never unlocked: the thread ends with the goroutine
		if err := d.lib.call(ctxSetCurrent, 0); err != nil {
			errs <- err
			return
		}
		var addr uint64
		errs <- d.lib.call(memAlloc, uintptr(unsafe.Pointer(&addr)), 4096)
	}()

	var e *Error
	if err := <-errs; !errors.As(err, &e) || e.Code != codeInvalidContext {
		t.Errorf("without a context: %v, want code 201", err)
	}

	for range 50 { // Device methods work on any thread
		go func() {
			m, err := d.Alloc(4096, gpu.Private)
			if err == nil {
				err = m.Free()
			}
			errs <- err
		}()
	}

	for range 50 {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}

	if err := d.Close(); err != nil {
		t.Error(err)
	}
}

// A stalled stream blocks only its own callers.
func TestFullStreamBlocksOnlyItself(t *testing.T) {
	dev := openStub(t)
	stuck, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	slot, err := dev.Alloc(4096, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}

	resume := stallStream(t, stuck)
	queued := make(chan error)
	go func() {
		var err error
		for range 4 * maxUnfinished { // more than the driver's queue holds
			err = errors.Join(err, stuck.Fill(slot.Addr(), 16, 1))
		}
		queued <- err
	}()

	// Another stream makes progress while the first one's caller is blocked.
	other, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(other.Fill(slot.Addr()+128, 8, 2), gpu.Sync(t.Context(), other)); err != nil {
		t.Fatal(err)
	}

	for dev.Stats().UnfinishedWork < maxUnfinished/4 {
		runtime.Gosched()
	}

	select {
	case err := <-queued:
		t.Fatalf("%d operations were accepted on a stalled stream: %v", 4*maxUnfinished, err)
	default:
	}

	// Resuming the first stream unblocks its caller.
	resume()
	err = errors.Join(<-queued, gpu.Sync(t.Context(), stuck))
	if err != nil {
		t.Fatal(err)
	}

	if err := errors.Join(stuck.Close(), other.Close(), slot.Free(), dev.Close()); err != nil {
		t.Error(err)
	}
}

func TestStructsHaveTheDriversSizes(t *testing.T) {
	for name, s := range map[string]struct{ got, want uintptr }{
		"allocation property": {unsafe.Sizeof(allocationProp{}), 32},
		"access descriptor":   {unsafe.Sizeof(access{}), 12},
		"copy attributes":     {unsafe.Sizeof(copyAttributes{}), 24},
		"attention arguments": {unsafe.Sizeof(attentionArgs{}), 128},
	} {
		if s.got != s.want {
			t.Errorf("%s: %d bytes, want %d", name, s.got, s.want)
		}
	}
}

// Negative control: bugs injected into the kernels cause an error in the stub driver or wrong output.
func TestStubDetectsInjectedKernelBugs(t *testing.T) {
	if testutil.Short() {
		t.Skip("builds the stub once for each fault")
	}

	for name, c := range map[string]struct{ original, buggy string }{
		"barrier removed": {
			original: "  barrier();\n#pragma unroll\n  for (int g = 0; g < G; g++) {\n    float top",
			buggy:    "#pragma unroll\n  for (int g = 0; g < G; g++) {\n    float top",
		},
		"last token dropped": {
			original: "to = from + size < len ? from + size : len;",
			buggy:    "to = (from + size < len ? from + size : len) - 1;",
		},
		"divergent trip count": {
			original: "base < to; base += teams * TOKENS",
			buggy:    "base + (i32)team < to; base += teams * TOKENS",
		},
	} {
		dir := t.TempDir()
		for _, f := range []string{"simt.h", "decode.cu"} {
			text, err := os.ReadFile(filepath.Join("kernels", f))
			if err != nil {
				t.Fatal(err)
			}
			if f == "decode.cu" {
				if !bytes.Contains(text, []byte(c.original)) {
					t.Fatalf("%s: the kernel source has changed; update the injected bug", name)
				}
				text = bytes.Replace(text, []byte(c.original), []byte(c.buggy), 1)
			}

			if err := os.WriteFile(filepath.Join(dir, f), text, 0o600); err != nil {
				t.Fatal(err)
			}
		}

		lib := filepath.Join(dir, "libcuda.so.1")
		if err := buildStub(lib, dir); err != nil {
			t.Fatal(err)
		}

		relErr, err := measureAttentionError(t, lib)
		t.Logf("%s: relative error %.2g, %v", name, relErr, err)
		if err == nil && relErr <= 1e-5 {
			t.Errorf("%s: the injected bug was not detected", name)
		}
	}

	if relErr, err := measureAttentionError(t, stub.path); err != nil || relErr > 1e-5 {
		t.Errorf("unmodified kernels: relative error %.2g, %v; want at most 1e-5", relErr, err)
	}
}

// measureAttentionError runs attention over 37 tokens with the driver at path lib, and returns the
// relative error against a float64 reference.
func measureAttentionError(t *testing.T, lib string) (float64, error) {
	t.Helper()
	dev, err := Open(Config{Library: lib})
	if err != nil {
		t.Fatal(err)
	}

	stream, err := dev.NewStream()
	if err != nil {
		t.Fatal(err)
	}

	devMem, err := dev.Alloc(1<<20, gpu.Private)
	if err != nil {
		t.Fatal(err)
	}

	host, err := syscall.Mmap(-1, 0, 1<<20, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	hostMem, err := dev.Register(host)
	if err != nil {
		t.Fatal(err)
	}

	rng := rand.New(rand.NewPCG(1, 1))
	for i := 0; i < len(host); i += 2 {
		gpu.BF16.Store(host[i:], float32(rng.NormFloat64()))
	}

	// One allocation holds the query, the output and the pool, in that order.
	const outOffset, poolOffset = 64 << 10, 128 << 10
	const pageTokens, kvHeads, headDim = 16, 2, 128
	launch := &gpu.Attention{
		Layout:   gpu.NHD(gpu.BF16, pageTokens, kvHeads, headDim),
		QHeads:   8,
		QType:    gpu.BF16,
		Q:        devMem.Addr(),
		Out:      devMem.Addr() + outOffset,
		Pool:     devMem.Addr() + poolOffset,
		Pages:    4,
		MaxPages: 3,
		Table:    []int32{3, 1, 2},
		SeqLens:  []int32{37},
	}

	want := launch.Reference(host, host[poolOffset:])
	upload := []gpu.Copy{{Dst: devMem.Addr(), Src: hostMem.Addr(), Bytes: 1 << 20}}
	err = errors.Join(stream.Copy(upload), stream.Launch(launch), gpu.Sync(t.Context(), stream))
	if err == nil {
		err = errors.Join(stream.Copy([]gpu.Copy{{Dst: hostMem.Addr(), Src: launch.Out, Bytes: launch.OutBytes()}}),
			gpu.Sync(t.Context(), stream))
	}

	relErr := gpu.RelativeError(host, want)
	closeErr := errors.Join(stream.Close(), devMem.Free(), hostMem.Free(), dev.Close(), syscall.Munmap(host))
	if closeErr != nil {
		t.Error(closeErr)
	}
	return relErr, err
}
