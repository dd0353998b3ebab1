//go:build linux && amd64 && !nocuda

package cuda

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"unsafe"

	"github.com/ebitengine/purego"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/cuda/kernels"
	"github.com/kvtier/kvtier/internal/testutil"
)

// stub is the fake driver from testdata/stub. Its state is process-wide, so its tests cannot run in
// parallel.
var stub struct {
	path             string
	set, fail, count uintptr
	reset, failure   uintptr
}

func TestMain(m *testing.M) {
	flag.Parse()
	code, err := withStub(m)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	os.Exit(code)
}

// withStub installs and loads the stub driver, and then runs the tests.
func withStub(m *testing.M) (int, error) {
	stub.path = os.Getenv(stubPathEnv)
	if stub.path == "" { // children reuse the parent's copy
		dir, err := os.MkdirTemp("", "kvtier-stub")
		if err != nil {
			return 1, err
		}
		defer os.RemoveAll(dir)
		stub.path = filepath.Join(dir, "libcuda.so.1")
		if err := testutil.InstallCUDAStub(stub.path); err != nil {
			return 1, err
		}
	}

	if stub.path == noStub {
		return m.Run(), nil
	}

	h, err := purego.Dlopen(stub.path, purego.RTLD_NOW|purego.RTLD_LOCAL)
	if err != nil {
		return 1, err
	}

	for name, fn := range map[string]*uintptr{
		"stub_set": &stub.set, "stub_fail": &stub.fail, "stub_count": &stub.count,
		"stub_reset": &stub.reset, "stub_failure": &stub.failure,
	} {
		if *fn, err = purego.Dlsym(h, name); err != nil {
			return 1, err
		}
	}
	return m.Run(), nil
}

// stubPathEnv passes the stub's path to a child process. The value noStub skips loading it, for
// TestRealDevice.
const (
	stubPathEnv = "KVTIER_TEST_STUB"
	noStub      = "none"
)

// buildStub builds the stub to path with the kernels of a directory.
func buildStub(path, kernels string) error {
	cmd := exec.Command("testdata/stub/build.sh", path, kernels)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build the stub driver (needs g++): %w\n%s", err, out)
	}
	return nil
}

// stubSet changes a setting of the stub driver. testdata/stub/stub.cpp lists the settings.
func stubSet(key string, value int) {
	k := cString(key)
	invoke(stub.set, uintptr(unsafe.Pointer(&k[0])), uintptr(value))
}

// stallStream keeps a stream of the stub driver from running its work until resume is called.
func stallStream(_ *testing.T, s gpu.Stream) (resume func()) {
	stubSet("stall", int(s.(*stream).handle))
	return func() { stubSet("stall", 0) }
}

// stubFail makes the nth call from now on of a driver function return code.
func stubFail(call string, nth, code int) {
	k := cString(call)
	invoke(stub.fail, uintptr(unsafe.Pointer(&k[0])), uintptr(nth), uintptr(code))
}

// stubCount returns the number of calls of a driver function or kernel, or the number of live
// resources of a kind.
func stubCount(what string) int {
	k := cString(what)
	r, _, _ := purego.SyscallN(stub.count, uintptr(unsafe.Pointer(&k[0])))
	return int(r)
}

// stubReset restores the stub's default settings and clears injected faults and call counts.
func stubReset() { invoke(stub.reset) }

// openStub opens the stub device and checks for driver leaks at the end of the test.
func openStub(t *testing.T) *Device {
	t.Helper()
	stubReset()
	return openConfiguredStub(t)
}

// openConfiguredStub is like openStub, but keeps the stub's current settings.
func openConfiguredStub(t *testing.T) *Device {
	t.Helper()
	t.Cleanup(func() { checkLeaks(t) })
	d, err := Open(Config{Library: stub.path})
	if err != nil {
		t.Fatal(err)
	}
	return d.(*Device)
}

// checkLeaks fails the test if the stub driver still holds any resource.
func checkLeaks(t *testing.T) {
	t.Helper()
	for _, what := range []string{"ranges", "reserved", "handles", "streams", "events", "modules", "contexts", "used"} {
		if n := stubCount(what); n != 0 {
			t.Errorf("the driver still holds %d %s", n, what)
		}
	}
}

// openStubForSuite opens the stub for the suite, and checks that the attention test covers every decode
// kernel.
func openStubForSuite(t *testing.T) gpu.Device {
	t.Helper()
	if strings.HasSuffix(t.Name(), "/OutOfMemory") {
		// That test allocates several times the device's size, and the stub writes to every byte.
		stubReset()
		stubSet("memory", 64<<20)
		return openConfiguredStub(t)
	}

	d := openStub(t)
	if strings.HasSuffix(t.Name(), "/Attention") {
		t.Cleanup(func() { checkAllDecodeKernelsRan(t) })
	}
	return d
}

// checkAllDecodeKernelsRan fails the test unless every decode kernel in the PTX was launched.
func checkAllDecodeKernelsRan(t *testing.T) {
	t.Helper()
	seen := 0
	for _, module := range kernels.Modules {
		text, err := kernels.PTX(module)
		if err != nil {
			t.Fatal(err)
		}

		for _, entry := range strings.Split(string(text), ".entry ")[1:] {
			name, _, _ := strings.Cut(entry, "(")
			if !strings.HasPrefix(name, "kv_decode_") {
				continue
			}
			seen++
			if stubCount(name) == 0 {
				t.Errorf("%s was not launched", name)
			}
		}
	}

	if seen == 0 {
		t.Error("no decode kernels")
	}
}
