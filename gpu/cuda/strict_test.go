//go:build linux && amd64 && !nocuda

package cuda

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

// must returns v, and panics on an error.
func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// The stub refuses what NVIDIA's driver refuses. Otherwise, tests on it would pass with such bugs.
func TestStubIsStrict(t *testing.T) {
	a := openStub(t)
	stubSet("devices", 2)
	b := must(Open(Config{Library: stub.path, Ordinal: 1})).(*Device)
	streamA, streamB := must(a.NewStream()).(*stream), must(b.NewStream()).(*stream)
	pool, private := must(a.Alloc(1, gpu.Pool)), must(a.Alloc(1<<16, gpu.Private))
	exported := must(pool.Export())
	defer exported.Close()

	// Four pages: two registered, one read-only and one inaccessible.
	const page = 4096
	host := must(
		syscall.Mmap(-1, 0, 4*page, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON),
	)
	registered := must(a.Register(host[:2*page]))
	must(0, errors.Join(syscall.Mprotect(host[2*page:], syscall.PROT_READ), syscall.Mprotect(host[3*page:], 0)))
	at := uintptr(registered.Addr())

	const registerReadOnly = 8
	for name, c := range map[string]struct {
		entry entry
		args  []uintptr
	}{
		"another GPU's stream":    {streamQuery, []uintptr{streamA.handle}},
		"another GPU's event":     {eventRecord, []uintptr{a.events[0], streamB.handle}},
		"another GPU's memory":    {memsetAsync, []uintptr{uintptr(pool.Addr()), 0, 1, streamB.handle}},
		"overlapping host memory": {memHostRegister, []uintptr{at + page, page, 0}},
		"read-only host memory":   {memHostRegister, []uintptr{at + 2*page, page, 0}},
		"inaccessible memory":     {memHostRegister, []uintptr{at + 2*page, 2 * page, registerReadOnly}},
		"unknown flags":           {memHostRegister, []uintptr{at + 2*page, page, registerReadOnly | 64}},
	} {
		if b.inContext(func() error { return b.lib.call(c.entry, c.args...) }) == nil {
			t.Errorf("%s was accepted", name)
		}
	}

	// The kernel reports an error where the CPU would fault.
	file := must(os.Create(filepath.Join(t.TempDir(), "copy")))
	defer file.Close()
	for _, m := range []gpu.Mem{pool, private} {
		if _, _, errno := syscall.Syscall(syscall.SYS_WRITE, file.Fd(), uintptr(m.Addr()), 1); errno != syscall.EFAULT {
			t.Errorf("reading device memory on the CPU: got %v, want EFAULT", errno)
		}
	}

	// A pool is out of a block table's reach, unless its address is hinted.
	if private.Addr()-pool.Addr() < 8<<40 {
		t.Errorf("the pool at %#x is near the memory at %#x", pool.Addr(), private.Addr())
	}
	const hint, granule = 0x5000_0000_0000, 2 << 20
	var got uintptr
	must(0, a.inContext(func() error {
		err := a.lib.call(memAddressReserve, uintptr(unsafe.Pointer(&got)), granule, 0, hint, 0)
		return errors.Join(err, a.lib.call(memAddressFree, got, granule))
	}))
	if got != hint {
		t.Errorf("reserved %#x, want the hint %#x", got, hint)
	}

	if free := must(b.FreeMemory()); free >= b.info.TotalBytes || free <= must(a.FreeMemory()) {
		t.Errorf("%d bytes are free on the idle GPU, want all but its context", free)
	}

	stubSet("first", 1)
	if _, err := a.Import(exported, pool.Size()); !errors.Is(err, gpu.ErrNoDevice) {
		t.Errorf("import from a hidden GPU: got %v, want ErrNoDevice", err)
	}

	stubSet("compute", 7)
	if err := streamA.Launch(oneTokenLaunch(private)); !errors.Is(err, gpu.ErrDriver) {
		t.Errorf("launch on a GPU that is too old for the PTX: got %v, want ErrDriver", err)
	}

	must(0, errors.Join(pool.Free(), private.Free(), registered.Free(), streamA.Close(), streamB.Close()))
	must(0, errors.Join(a.Close(), b.Close(), syscall.Munmap(host)))
}
