package kernels

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
)

func TestModulesAreComplete(t *testing.T) {
	for _, m := range Modules {
		text, err := PTX(m)
		if err != nil {
			t.Fatal(err)
		}
		if text[len(text)-1] != 0 || !bytes.Contains(text, []byte(".version 7.8")) ||
			!bytes.Contains(text, []byte(".target sm_80")) {
			t.Errorf("%s is not NUL-terminated PTX 7.8 for sm_80", m)
		}
	}

	if _, err := PTX("nothing"); err == nil {
		t.Error("PTX of an unknown module returned no error")
	}
}

// For performance, no kernel may use the stack, and the decode kernels must use 16-byte loads.
func TestPTXUsesVectorLoads(t *testing.T) {
	for _, m := range Modules {
		text, err := PTX(m)
		if err != nil {
			t.Fatal(err)
		}
		if bytes.Contains(text, []byte(".local ")) {
			t.Errorf("%s uses a stack frame", m)
		}

		for _, entry := range bytes.Split(text, []byte(".entry "))[1:] {
			name, _, _ := bytes.Cut(entry, []byte("("))
			if string(name) != "kv_decode_combine" && !bytes.Contains(entry, []byte("ld.global.nc.v4")) {
				t.Errorf("%s: no 16-byte load", name)
			}
		}
	}
}

// The sources have the hashes that build.sh recorded. This detects stale PTX without a compiler.
func TestPTXMatchesSourceHashes(t *testing.T) {
	list, err := os.ReadFile("sources.sha256")
	if err != nil {
		t.Fatal(err)
	}

	var current []byte
	for line := range strings.Lines(string(list)) {
		_, name, _ := strings.Cut(strings.TrimSpace(line), "  ")
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		current = fmt.Appendf(current, "%x  %s\n", sha256.Sum256(text), name)
	}

	sources, err := filepath.Glob("*.cu")
	if err != nil || len(sources) == 0 || bytes.Count(current, []byte(".cu\n")) != len(sources) {
		t.Errorf("sources.sha256 does not list exactly %v; error: %v", sources, err)
	}
	if !bytes.Equal(current, list) {
		t.Errorf("the kernel sources have changed; run make ptx and commit the result\n%s", current)
	}
}

// Recompiling the sources reproduces the checked-in PTX.
func TestPTXIsCurrent(t *testing.T) {
	if testutil.Short() {
		t.Skip("compiles the kernels; run make ptx-check")
	}
	clang, err := exec.LookPath("clang-19")
	if err != nil {
		t.Skip("no clang-19 (Debian: apt-get install clang-19)")
	}

	dir := t.TempDir()
	cmd := exec.CommandContext(t.Context(), "./build.sh", dir)
	cmd.Env = append(os.Environ(), "CLANG="+clang)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("build.sh: %v\n%s", err, out)
	}

	for _, m := range Modules {
		want, err := PTX(m)
		if err != nil {
			t.Fatal(err)
		}

		f, err := os.Open(filepath.Join(dir, m+".ptx.gz"))
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		r, err := gzip.NewReader(f)
		if err != nil {
			t.Fatal(err)
		}

		got, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(got, want[:len(want)-1]) {
			t.Errorf("%s is stale; run make ptx and commit the result", m)
		}
	}
}

// Assembles the PTX for sm_80 and sm_90, and fails on any stack frame or register spill.
func TestPTXAssembles(t *testing.T) {
	if testutil.Short() {
		t.Skip("compiles the kernels; run make ptx-check")
	}
	ptxas, err := exec.LookPath("ptxas")
	if err != nil {
		t.Skip("ptxas not found (make ptx-check installs it)")
	}

	for _, m := range Modules {
		for _, arch := range []string{"sm_80", "sm_90"} {
			t.Run(m+"/"+arch, func(t *testing.T) {
				t.Parallel()
				text, err := PTX(m)
				if err != nil {
					t.Fatal(err)
				}

				in := filepath.Join(t.TempDir(), m+".ptx")
				if err := os.WriteFile(in, text[:len(text)-1], 0o600); err != nil {
					t.Fatal(err)
				}

				out, err := exec.CommandContext(t.Context(), ptxas, "-arch="+arch, "-v", in, "-o",
					in+".cubin").CombinedOutput()
				if err != nil {
					t.Fatalf("ptxas: %v\n%s", err, out)
				}

				spillFreeKernels := strings.Count(
					string(out),
					"0 bytes stack frame, 0 bytes spill stores, 0 bytes spill loads",
				)
				if entries := bytes.Count(text, []byte(".entry ")); spillFreeKernels != entries {
					t.Errorf(
						"only %d of %d kernels are free of stack use and spills\n%s",
						spillFreeKernels,
						entries,
						out,
					)
				}
			})
		}
	}
}
