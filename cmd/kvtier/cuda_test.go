//go:build e2e && linux && amd64 && !nocuda

package main

import (
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/config"
)

// Covers the stub CUDA driver, a missing driver and a broken one.
func TestServeOnCUDA(t *testing.T) {
	library := testutil.CUDAStub(t)
	t.Setenv(config.CUDALibraryEnv, library)
	socket, log := startServeWithLog(t, "--hbm", "64MiB", "--device", "cuda:0")
	if !strings.Contains(log.String(), `msg="device opened" device=cuda:0 driver=cuda name="Stub GPU 0"`) {
		t.Errorf("the log does not name the device:\n%s", log)
	}
	if code, stdout, stderr := kvtier(t, "tiers", "--socket", socket); code != exitOK ||
		!strings.Contains(stdout, "hbm (cuda)") {
		t.Errorf("exit %d, no HBM tier in\n%s%s", code, stdout, stderr)
	}

	// Without a driver, a node that is configured for cuda:0 must fail to start.
	t.Setenv(config.CUDALibraryEnv, library+".absent")
	dir := t.TempDir()
	code, stdout, stderr := kvtier(t, "serve", "--dir", filepath.Join(dir, "data"), "--socket",
		filepath.Join(dir, "k.sock"), "--ram", "16MiB", "--nvme", "32MiB", "--http-listen", "off", "--hbm", "64MiB",
		"--device", "cuda:0")
	if code != exitFailed || stdout != "" || !strings.Contains(stderr, "device cuda:0") ||
		!strings.Contains(stderr, "kvtier doctor") {
		t.Errorf("without a driver: exit %d, %s%s", code, stdout, stderr)
	}

	// With "all", it starts without an HBM tier, and says so.
	checkDegraded := func(reason string) {
		socket, _ := startServeWithLog(t, "--hbm", "64MiB", "--device", "all")
		_, stdout, _ := kvtier(t, "status", "--socket", socket)
		if !strings.Contains(stdout, "tier hbm is bypassed") || !strings.Contains(stdout, reason) {
			t.Errorf("the status does not report %q:\n%s", reason, stdout)
		}
	}
	checkDegraded("cannot open shared object file")

	// So it does if the pool would take the last twentieth of the GPU's memory.
	small := filepath.Join(t.TempDir(), "libcuda.so.1") // a copy, because settings are read at load time
	if err := testutil.InstallCUDAStub(small); err != nil {
		t.Fatal(err)
	}
	t.Setenv(config.CUDALibraryEnv, small)
	t.Setenv("CUDA_STUB_MEMORY", strconv.Itoa(8<<20+256<<10))
	checkDegraded("leave more memory free")

	// With a broken driver, "auto" logs a warning and starts anyway.
	t.Setenv(config.CUDALibraryEnv, "libc.so.6") // loads, but is not a CUDA driver
	_, log = startServeWithLog(t, "--hbm", "64MiB", "--device", "auto")
	if !strings.Contains(log.String(), "CUDA device is unusable") {
		t.Errorf("the log does not warn about the broken driver:\n%s", log)
	}
}
