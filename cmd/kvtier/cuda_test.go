//go:build linux && amd64 && !nocuda

package main

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/config"
)

// A node on a CUDA device, here that of the driver without a GPU
// (gpu/cuda/testdata/stub, built by g++), and nodes whose driver is absent or fails.
func TestServeOnCUDA(t *testing.T) {
	library := filepath.Join(t.TempDir(), "libcuda.so.1")
	build := exec.CommandContext(t.Context(), "testdata/stub/build.sh", library, "kernels")
	build.Dir = "../../gpu/cuda"
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("build the stub driver (needs g++): %v\n%s", err, out)
	}
	t.Setenv(config.CUDALibraryEnv, library)
	socket, log := startLogged(t, "--hbm", "64MiB", "--device", "cuda:0")
	if !strings.Contains(log.String(), `msg="device opened" driver=cuda name="Stub GPU 0"`) {
		t.Errorf("the log does not name the device:\n%s", log)
	}
	if code, stdout, stderr := kvtier(t, "tiers", "--socket", socket); code != exitOK || !strings.Contains(stdout, "hbm (cuda)") {
		t.Errorf("exit %d, no HBM tier in\n%s%s", code, stdout, stderr)
	}

	t.Setenv(config.CUDALibraryEnv, library+".absent")
	dir := t.TempDir()
	code, stdout, stderr := kvtier(t, "serve", "--dir", filepath.Join(dir, "data"), "--socket", filepath.Join(dir, "k.sock"), "--ram", "16MiB", "--nvme", "32MiB",
		"--http-listen", "off", "--hbm", "64MiB", "--device", "cuda:0")
	if code != exitFailed || stdout != "" || !strings.Contains(stderr, "device cuda:0") || !strings.Contains(stderr, "kvtier doctor tells more") {
		t.Errorf("without a driver: exit %d, %s%s", code, stdout, stderr)
	}

	t.Setenv(config.CUDALibraryEnv, "libc.so.6") // a library, and no driver that works
	_, log = startLogged(t, "--hbm", "64MiB", "--device", "auto")
	if !strings.Contains(log.String(), "the CUDA device cannot be used: memory of this machine serves as one") {
		t.Errorf("with a driver that is not well, the log says:\n%s", log)
	}
}
