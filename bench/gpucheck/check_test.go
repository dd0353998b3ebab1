//go:build e2e && linux && amd64 && !nocuda

package main

import (
	"debug/elf"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// The program must time out, and print its report, before run.sh kills it.
func TestTimeoutPrecedesScriptTimeout(t *testing.T) {
	script, err := os.ReadFile("run.sh")
	if err != nil {
		t.Fatal(err)
	}

	_, rest, _ := strings.Cut(string(script), "\ntimeout ")
	var seconds int
	_, err = fmt.Sscan(rest, &seconds)
	if err != nil ||
		time.Duration(seconds)*time.Second < runTimeout+30*time.Second {
		t.Errorf(
			"run.sh kills the program after %d s, want at least 30 s after %v; error: %v",
			seconds,
			runTimeout,
			err,
		)
	}
}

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

// The output of "make gpu-check" is self-contained. It passes on the stub driver and reports a
// missing driver.
func TestPackagedCheck(t *testing.T) {
	if testing.Short() {
		t.Skip("runs make gpu-check, which takes 15 s")
	}

	dir := t.TempDir()
	out, err := exec.CommandContext(t.Context(), "make", "-C", "../..", "gpu-check",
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

	for library, wantSuccess := range map[string]bool{
		filepath.Join(dir, "libcuda-stub.so"): true,
		filepath.Join(dir, "nothing.so"):      false,
	} {
		var report struct{ Device result }
		out, err := exec.CommandContext(t.Context(), filepath.Join(dir, "run.sh"), "-library", library, "-scale",
			"64").Output()
		var exit *exec.ExitError
		if err != nil && !errors.As(err, &exit) {
			t.Fatal(err)
		}

		if err := json.Unmarshal(out, &report); err != nil {
			t.Fatalf("no report: %v\n%s", err, out)
		}
		r := report.Device
		if ok := err == nil && len(r.Errors) == 0; ok != wantSuccess {
			t.Errorf("%s: got %v and errors %v, want success: %v", filepath.Base(library), err, r.Errors, wantSuccess)
		}

		passed := r.CrossProcess == "ok" && r.Conformance == "ok"
		if wantSuccess && (!passed || len(r.Attention) != 3 || len(r.Copies.Copies) == 0) {
			t.Errorf("incomplete report: %+v", r)
		}
	}
}
