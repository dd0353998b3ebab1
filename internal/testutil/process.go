package testutil

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

const childEnv = "KVTIER_TEST_CHILD"

// IsChild reports whether this process was started by InChild.
func IsChild() bool { return os.Getenv(childEnv) != "" }

// InChild reruns the calling top-level test in its own process, for tests that leak goroutines on
// purpose. It marks the parent test as parallel. It returns true in the child, which should run the
// test body. In the parent it reports the child's result and returns false.
func InChild(t *testing.T) bool {
	t.Helper()
	return inChild(t, nil)
}

// InMountNamespace is InChild for a test that mounts file systems. Only the child sees them, and they end with it.
// Without root, the test is skipped.
func InMountNamespace(t *testing.T) bool {
	t.Helper()
	if os.Geteuid() != 0 {
		t.Skip("a mount namespace needs root")
	}
	return inChild(t, &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNS})
}

func inChild(t *testing.T, attributes *syscall.SysProcAttr) bool {
	t.Helper()
	if IsChild() {
		return true
	}

	t.Parallel()

	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$", "-test.v")
	cmd.Env = append(os.Environ(), childEnv+"=1")
	cmd.SysProcAttr = attributes
	out, err := cmd.CombinedOutput()
	if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
		t.Errorf("child process: %v\n%s", err, out)
	}
	return false
}

// CUDAStub returns the path of a private copy of the stub CUDA driver, so that each caller loads
// its own instance. It copies KVTIER_CUDA_STUB if that is set, and otherwise compiles the stub.
func CUDAStub(t testing.TB) string {
	t.Helper()
	library := filepath.Join(t.TempDir(), "libcuda.so.1")
	if err := InstallCUDAStub(library); err != nil {
		t.Fatal(err)
	}
	return library
}

// InstallCUDAStub is like CUDAStub, for callers that choose the path and lifetime themselves.
func InstallCUDAStub(path string) error {
	if prebuilt := os.Getenv("KVTIER_CUDA_STUB"); prebuilt != "" {
		data, err := os.ReadFile(prebuilt)
		if err != nil {
			return err
		}
		return os.WriteFile(path, data, 0o700)
	}

	goMod, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return fmt.Errorf("find the module root: %w", err)
	}

	build := exec.Command("testdata/stub/build.sh", path, "kernels")
	build.Dir = filepath.Join(filepath.Dir(string(goMod)), "gpu", "cuda")
	if out, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build the stub CUDA driver (needs g++): %w\n%s", err, out)
	}
	return nil
}
