//go:build e2e && linux && amd64 && !nocuda

package main

import (
	"debug/elf"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

// runConformance passes the requested GPU ordinal to the conformance suite and disables the stub.
func TestConformanceDevice(t *testing.T) {
	o := options{dir: t.TempDir(), ordinal: 3}
	suite := "#!/bin/sh\n[ \"$KVTIER_GPU\" = 3 ] && [ \"$KVTIER_TEST_STUB\" = none ]\n"
	if err := os.WriteFile(filepath.Join(o.dir, "conformance.test"), []byte(suite), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := runConformance(t.Context(), o); err != nil {
		t.Error(err)
	}
}

// The parts that need no engine pass on the stub driver. A part that is left out or cannot run fails.
func TestPackagedCheck(t *testing.T) {
	if testutil.Short() {
		t.Skip("runs make gpu-check, which takes 15 s")
	}

	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "make", "-C", "../..", "gpu-check", "bin/python/ready",
		"GPU_CHECK="+dir).CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}

	stub, err := elf.Open(filepath.Join(dir, "libcuda-stub.so"))
	if err != nil {
		t.Fatal(err)
	}
	defer stub.Close()

	isCompilerLibrary := func(s string) bool {
		return strings.HasPrefix(s, "libstdc++") || strings.HasPrefix(s, "libgcc")
	}
	if libraries, err := stub.ImportedLibraries(); err != nil || slices.ContainsFunc(libraries, isCompilerLibrary) {
		t.Errorf("the stub depends on this machine's compiler libraries: %v, %v", libraries, err)
	}

	python, err := filepath.Abs("../../bin/python/bin") // it has no vLLM
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", python+":"+os.Getenv("PATH"))

	// Each case runs as in a container: as process 1, or under one that reaps no orphans.
	container := strings.Fields("unshare --map-root-user --pid --fork --kill-child --mount-proc")
	careless := []string{"python3", "-c", "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:]))"}
	for _, c := range []struct {
		setting, args string
		init          []string
		gpus          int
		attention     string
		want          []string // the start of each failure
	}{
		{"CUDA_STUB_READONLY=1", "--only device dma attention", nil, 1, "passed", []string{"kvtier: skipped"}},
		{"CUDA_STUB_READONLY=0", "", careless, 1, "not checked", []string{"versions: python3 has no vLLM"}},
		{
			"KVTIER_SEAL_MEMORY=true", "--only dma", nil, 1, "not checked",
			[]string{"dma: gpu0, writable", "kvtier: skipped"},
		},
		{"CUDA_STUB_DEVICES=4", "--only dma --ram 1TiB", nil, 2, "not checked", []string{"kvtier: skipped"}},
		{
			"CUDA_STUB_DEVICES=0", "--only device dma attention", nil, 1, "FAILED",
			[]string{"dma: CudaError", "kvtier: skipped", "device: "},
		},
	} {
		check := append([]string{filepath.Join(dir, "run.sh")}, strings.Fields("--rehearse --quick "+c.args)...)
		args := slices.Concat(container, c.init, check)
		cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
		cmd.Dir, cmd.Env = t.TempDir(), append(os.Environ(), c.setting)
		out, exit := cmd.Output()

		var report struct {
			Failures  []string
			GPUs      int
			Attention string `json:"attention_verdict"`
		}
		if err := json.Unmarshal(out, &report); err != nil {
			t.Fatalf("%s: no report: %v, %v", c.setting, exit, err)
		}
		if exit == nil || !slices.EqualFunc(report.Failures, c.want, strings.HasPrefix) {
			t.Errorf("%s: got %v, want status 1 and the failures %q:\n%s", c.setting, exit, c.want, out)
		}
		if report.GPUs != c.gpus || report.Attention != c.attention {
			t.Errorf("%s: got %+v, want %d GPUs and attention %q", c.setting, report, c.gpus, c.attention)
		}
		if strings.Contains(string(out), `"processes_ended": false`) {
			t.Errorf("%s: the check waited in vain for a part's processes:\n%s", c.setting, out)
		}
	}
}

// The package for arm64 has every program, including the conformance suite.
func TestPackageForArm64(t *testing.T) {
	if testutil.Short() {
		t.Skip("compiles the daemon for arm64")
	}

	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "make", "-C", "../..", "gpu-check", "GPU_CHECK="+dir)
	cmd.Env = append(os.Environ(), "GOARCH=arm64")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}

	for _, name := range []string{"check", "conformance.test", "python/xxhash/_xxhash.cpython-312-aarch64-linux-gnu.so"} {
		program, err := elf.Open(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		if program.Machine != elf.EM_AARCH64 {
			t.Errorf("%s is for %v", name, program.Machine)
		}
		program.Close()
	}
}
