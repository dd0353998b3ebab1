package release

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// runMake runs the project's Makefile with shell scripts in place of some programs, and returns its output.
func runMake(t *testing.T, scripts map[string]string, args ...string) (string, error) {
	t.Helper()
	dir := t.TempDir()
	for name, script := range scripts {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+script), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	cmd := exec.CommandContext(t.Context(), "make", append([]string{"-C", "../.."}, args...)...)
	cmd.Env = append(os.Environ(), "MAKEFLAGS=", "PATH="+dir+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestMakeAdaptsToThePlatform(t *testing.T) {
	for _, tc := range []struct {
		system, machine, arch, target string
		needsDocker, buildsStub       bool
	}{
		{"Linux", "x86_64", "amd64", "test", false, true},
		{"Linux", "aarch64", "arm64", "test", false, false},
		{"Linux", "riscv64", "riscv64", "test", true, false},
		{"Darwin", "arm64", "arm64", "test", true, false},
		{"Darwin", "x86_64", "amd64", "demo", true, false},
		{"Darwin", "arm64", "arm64", "help", false, false},
	} {
		out, err := runMake(t, map[string]string{
			"uname": `[ "$1" = -s ] && echo ` + tc.system + " || echo " + tc.machine,
			"go":    "echo " + tc.arch,
		}, "--dry-run", "--always-make", tc.target)
		printsDocker, buildsStub := strings.Contains(out, "docker run"), strings.Contains(out, "stub/build.sh")
		if (err != nil) != tc.needsDocker || printsDocker != tc.needsDocker || buildsStub != tc.buildsStub {
			t.Errorf("%+v: %v\n%s", tc, err, out)
		}
	}
}

func TestLongTestsFailWithoutTheirTraces(t *testing.T) {
	out, err := runMake(t, map[string]string{"go": "true"},
		"--assume-old=test-e2e-go-partial", "--assume-old=bin/python/ready", "test-e2e-go", "KVTIER_TRACES=")
	if err == nil || !strings.Contains(out, "INCOMPLETE: skipped the tests that need agent_trace") {
		t.Errorf("got %v, want a failure that names the traces:\n%s", err, out)
	}
}

func TestMakeInstallsANewlyPinnedVLLM(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "lib/python3.11/site-packages/vllm-0.1.0.dist-info"), 0o700); err != nil {
		t.Fatal(err)
	}
	ready := filepath.Join(dir, "ready")
	if err := os.WriteFile(ready, nil, 0o600); err != nil {
		t.Fatal(err)
	}

	for pinned, installs := range map[string]bool{"0.1.0": false, "0.2.0": true} {
		out, err := runMake(t, nil,
			"--dry-run", "--assume-old=client/python/pyproject.toml", ready, "PINNED="+dir, "PINNED_VLLM="+pinned)
		if err != nil || strings.Contains(out, "vllm=="+pinned) != installs {
			t.Errorf("vLLM %s is pinned: %v\n%s", pinned, err, out)
		}
	}
}

func TestMakeInstallsSystemPackagesOnlyInCI(t *testing.T) {
	for ci, installs := range map[string]bool{"": false, "false": false, "true": true} {
		scripts := map[string]string{"dpkg": "exit 1", "apt-get": "echo ran $1"}
		out, err := runMake(t, scripts, "dist-packages", "CI="+ci)
		if strings.Contains(out, "ran install") != installs || (err == nil) != installs {
			t.Errorf("CI=%s: %v\n%s", ci, err, out)
		}
	}
}
