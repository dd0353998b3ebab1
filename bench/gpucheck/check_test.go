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
	if testing.Short() {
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

	for _, c := range []struct {
		setting, args string
		want          []string // the start of each failure
	}{
		{"CUDA_STUB_READONLY=1", "--only device dma", []string{"kvtier: skipped"}},
		{"CUDA_STUB_READONLY=0", "", []string{"kvtier: ModuleNotFoundError"}},
		{"KVTIER_SEAL_MEMORY=true", "--only dma", []string{"dma: gpu0, writable", "kvtier: skipped"}},
		{"CUDA_STUB_DEVICES=2", "--only dma --tensor-parallel-size 2 --ram 1TiB", []string{"kvtier: skipped"}},
		{"CUDA_STUB_DEVICES=0", "--only device dma", []string{"dma: CudaError", "kvtier: skipped", "device: "}},
	} {
		args := strings.Fields("--rehearse --quick " + c.args)
		cmd := exec.CommandContext(t.Context(), filepath.Join(dir, "run.sh"), args...)
		cmd.Dir, cmd.Env = t.TempDir(), append(os.Environ(), c.setting)
		out, exit := cmd.Output()

		var report struct{ Failures []string }
		if err := json.Unmarshal(out, &report); err != nil {
			t.Fatalf("%s: no report: %v, %v", c.setting, exit, err)
		}
		if exit == nil || !slices.EqualFunc(report.Failures, c.want, strings.HasPrefix) {
			t.Errorf("%s: got %v, want status 1 and the failures %q:\n%s", c.setting, exit, c.want, out)
		}
	}
}
