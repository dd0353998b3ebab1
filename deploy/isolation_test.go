//go:build kubernetes

package deploy

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/harness"
)

// A kubelet changes sysctls, mounts and cgroups. Each test therefore runs a second copy of itself as
// process 1 of new namespaces, whose end takes every process and mount with it. The first copy owns
// what outlasts namespaces, which is a directory and a cgroup subtree, and checks the host afterwards.

const (
	// cgroupsEnv passes the test's cgroup in each hierarchy to the second copy.
	cgroupsEnv = "TEST_CGROUPS"
	// interruptRequest is the line with which the second copy asks for a SIGINT to the first.
	interruptRequest = "interrupt now"

	isolatedTimeout = 60 * time.Minute
)

// interrupted is set after a signal from the user, so that no further test starts.
var interrupted bool

// isolate runs body in new namespaces, and fails the test if that changes the host.
func isolate(t *testing.T, body func(*testing.T)) {
	if os.Getpid() == 1 && os.Getenv(cgroupsEnv) != "" {
		mustRun(t, "mount", "-t", "proc", "proc", "/proc")
		mustRun(t, "mount", "--bind", "-o", "ro", "/proc/sys", "/proc/sys")
		body(t)
		return
	}

	if interrupted {
		t.Fatal("interrupted")
	}
	if os.Geteuid() != 0 {
		t.Fatal("cannot isolate the kubelets: creating namespaces needs root")
	}
	parents, err := findCgroups(readFile(t, "/proc/self/cgroup"))
	if err != nil {
		t.Fatalf("cannot isolate the kubelets: %v", err)
	}

	// Cleanups run in reverse order, so signals are caught until the host has been checked.
	ctx, stop := signal.NotifyContext(t.Context(), syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGPIPE)
	t.Cleanup(stop)
	before := describeHost(t, parents)
	t.Cleanup(func() { checkHostUnchanged(t, before, describeHost(t, parents)) })

	// Unix socket paths must be short, which those under t.TempDir are not.
	dir, err := os.MkdirTemp("", "kube")
	check(t, err)
	t.Cleanup(func() { check(t, os.RemoveAll(dir)) })

	cgroups := createCgroups(t, parents, filepath.Base(dir))
	t.Cleanup(func() { removeCgroups(t, cgroups) })

	requested, err := runIsolated(ctx, t.Name(), dir, cgroups)
	if interrupted = ctx.Err() != nil && !requested; interrupted {
		t.Fatal("interrupted")
	}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && requested && !exit.Exited() {
		return // killed, as it should be
	}
	if err != nil {
		t.Fatalf("the isolated test failed: %v", err)
	}
}

// runIsolated runs the second copy until it exits or ctx ends. It reports whether that copy has asked
// for an interrupt.
func runIsolated(ctx context.Context, test, dir string, cgroups []string) (requested bool, _ error) {
	if _, subtests, ok := strings.Cut(flag.Lookup("test.run").Value.String(), "/"); ok {
		test += "$/" + subtests
	}
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.v", "-test.run=^"+test,
		"-test.timeout="+isolatedTimeout.String())
	cmd.Env = append(os.Environ(), "TMPDIR="+dir, "HOME="+dir, cgroupsEnv+"="+strings.Join(cgroups, " "))
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:   syscall.CLONE_NEWPID | syscall.CLONE_NEWNET | syscall.CLONE_NEWIPC | syscall.CLONE_NEWUTS,
		Unshareflags: syscall.CLONE_NEWNS, // this also makes all mounts private
		Setpgid:      true,
		Pdeathsig:    syscall.SIGKILL,
	}

	// runc freezes a container for a moment, and a frozen process cannot die.
	cmd.Cancel = func() error {
		err := cmd.Process.Kill()
		time.Sleep(time.Second) // lets a runc that is being killed finish its write
		for _, cgroup := range listDirs(cgroupOf(cgroups, "freezer")) {
			os.WriteFile(cgroup+"/freezer.state", []byte("THAWED"), 0)
		}
		return err
	}

	reader, writer := io.Pipe()
	cmd.Stdout, cmd.Stderr = writer, writer
	if err := harness.Launch(cmd, func(err error) { writer.CloseWithError(err) }); err != nil {
		return false, fmt.Errorf("cannot isolate the kubelets: %w", err)
	}

	lines := bufio.NewScanner(reader)
	for lines.Scan() {
		fmt.Println("  |", lines.Text())
		if lines.Text() == interruptRequest {
			requested = syscall.Kill(os.Getpid(), syscall.SIGINT) == nil
		}
	}
	return requested, lines.Err()
}

// findCgroups returns the directory of each cgroup v1 in the text of /proc/self/cgroup. It fails
// unless they include every controller that a kubelet needs.
func findCgroups(text string) (dirs []string, _ error) {
	var controllers []string
	for line := range strings.Lines(text) {
		if fields := strings.SplitN(strings.TrimSpace(line), ":", 3); fields[0] != "0" {
			controllers = append(controllers, strings.Split(fields[1], ",")...)
			dirs = append(dirs, filepath.Join("/sys/fs/cgroup", strings.TrimPrefix(fields[1], "name="), fields[2]))
		}
	}

	for _, needed := range []string{"cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids"} {
		if !slices.Contains(controllers, needed) {
			return nil, fmt.Errorf("the %s controller is not on cgroup v1; use a machine that was booted with "+
				"systemd.unified_cgroup_hierarchy=0", needed)
		}
	}
	return dirs, nil
}

// cgroupOf returns the one of cgroups that belongs to a controller with a hierarchy of its own.
func cgroupOf(cgroups []string, controller string) string {
	matches := func(dir string) bool { return strings.HasPrefix(dir, "/sys/fs/cgroup/"+controller+"/") }
	return cgroups[slices.IndexFunc(cgroups, matches)]
}

// createCgroups creates a child of each parent, or else none.
func createCgroups(t *testing.T, parents []string, name string) (dirs []string) {
	for _, parent := range parents {
		dir := filepath.Join(parent, name)
		if err := os.Mkdir(dir, 0o755); err != nil {
			removeCgroups(t, dirs)
			t.Fatalf("cannot isolate the kubelets: %v", err)
		}
		dirs = append(dirs, dir)

		// A new cpuset has no CPUs and no memory. If this fails, so does moving a process into it.
		for _, file := range []string{"cpuset.cpus", "cpuset.mems"} {
			if value, err := os.ReadFile(filepath.Join(parent, file)); err == nil {
				os.WriteFile(filepath.Join(dir, file), value, 0)
			}
		}
	}
	return dirs
}

// removeCgroups removes cgroups and their descendants, once their processes have exited.
func removeCgroups(t *testing.T, dirs []string) {
	for _, dir := range dirs {
		testutil.EventuallyWithin(t, time.Minute, dir+" is removed", func() bool {
			for _, cgroup := range slices.Backward(listDirs(dir)) {
				os.Remove(cgroup)
			}
			return len(listDirs(dir)) == 0
		})
	}
}

// listDirs returns root and the directories under it, parents first.
func listDirs(root string) (dirs []string) {
	filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() {
			dirs = append(dirs, path)
		}
		return nil
	})
	return dirs
}

// describeHost returns the set of the host's sysctl values, mounts and cgroups.
func describeHost(t *testing.T, ownCgroups []string) map[string]bool {
	facts := map[string]bool{}
	for line := range strings.Lines(readFile(t, "/proc/self/mountinfo")) {
		facts["mount "+strings.TrimSpace(line)] = true
	}

	// Read-only sysctls are statistics, and the last process ID changes by itself.
	check(t, filepath.Walk("/proc/sys", func(path string, info fs.FileInfo, err error) error {
		if err != nil || info.Mode()&0o600 != 0o600 || path == "/proc/sys/kernel/ns_last_pid" {
			return err
		}
		if value, err := os.ReadFile(path); err == nil {
			facts[fmt.Sprintf("sysctl %s = %q", path, value)] = true
		}
		return nil
	}))

	// A kubelet would create cgroups under its own or at the top. Deeper ones belong to other programs.
	tops, err := filepath.Glob("/sys/fs/cgroup/*")
	check(t, err)
	for _, parent := range slices.Concat(tops, ownCgroups) {
		entries, _ := os.ReadDir(parent)
		for _, entry := range entries {
			if entry.IsDir() {
				facts["cgroup "+filepath.Join(parent, entry.Name())] = true
			}
		}
	}
	return facts
}

func checkHostUnchanged(t *testing.T, before, after map[string]bool) {
	var errs []error
	all := maps.Clone(before)
	maps.Copy(all, after)
	for _, fact := range slices.Sorted(maps.Keys(all)) {
		if !before[fact] {
			errs = append(errs, fmt.Errorf("new: %s", fact))
		} else if !after[fact] {
			errs = append(errs, fmt.Errorf("gone: %s", fact))
		}
	}
	if len(errs) > 0 {
		t.Fatalf("the host has changed:\n%v", errors.Join(errs...))
	}
	t.Logf("the host's %d sysctls, mounts and cgroups are unchanged", len(before))
}

func TestIsolationNeedsCgroupV1(t *testing.T) {
	for _, text := range []string{"0::/user.slice\n", "1:name=systemd:/\n0::/\n"} {
		if _, err := findCgroups(text); err == nil {
			t.Errorf("the cgroups %q were accepted", text)
		}
	}
}

// An interrupt while a pod runs leaves nothing on the host.
func TestInterrupt(t *testing.T) {
	isolate(t, func(t *testing.T) {
		c := startCluster(t)
		c.startServers(t, 1)
		kubectl(t, "run", "sleeper", "--image", busyboxImage)
		kubectl(t, "wait", "pod/sleeper", "--for=condition=Ready", waitFlag)

		fmt.Println(interruptRequest)
		time.Sleep(waitTimeout)
		t.Error("the interrupt did not end the test")
	})
}
