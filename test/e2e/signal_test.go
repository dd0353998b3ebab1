//go:build e2e

package e2e

import (
	"bytes"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
)

// startDemo starts "kvtier demo", waits for its last node to listen, and returns that node's socket path.
func startDemo(t *testing.T, dir string) (*exec.Cmd, string) {
	t.Helper()
	cmd := exec.Command(daemonBinary(t), "demo", "--temp-dir", dir)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	socket := ""
	testutil.EventuallyWithin(t, time.Minute, "the demo's node is listening", func() bool {
		found, err := filepath.Glob(filepath.Join(dir, "*", "n3", "kvtier.sock"))
		if err != nil || len(found) == 0 {
			return false
		}
		socket = found[0]
		return isListening(socket)
	})
	return cmd, socket
}

func isListening(socket string) bool {
	conn, err := net.Dial("unix", socket)
	if err != nil {
		return false
	}
	conn.Close()
	return true
}

func TestDemoInterrupted(t *testing.T) {
	t.Parallel()
	dir := clusterTempDir(t)
	cmd, socket := startDemo(t, dir)
	if err := cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err == nil || cmd.ProcessState.ExitCode() != 1 {
		t.Errorf("interrupted demo returned %v, want exit code 1", err)
	}

	if isListening(socket) {
		t.Error("the node is still running")
	}
	checkNoFilesLeft(t, dir)
}

// As in "kvtier demo | head -1", the demo's reader goes away while the nodes run.
func TestDemoOutputClosed(t *testing.T) {
	t.Parallel()
	dir := clusterTempDir(t)
	cmd := exec.Command("sh", "-c", `"$0" demo --temp-dir "$1" | head -1`, daemonBinary(t), dir)
	out, err := cmd.CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("broken pipe")) {
		t.Errorf("the demo did not report a broken pipe: %v\n%s", err, out)
	}
	checkNoFilesLeft(t, dir)
}

// The node must not outlive a demo that is killed with SIGKILL.
func TestDemoKilled(t *testing.T) {
	t.Parallel()
	cmd, socket := startDemo(t, clusterTempDir(t))
	if err := cmd.Process.Signal(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err == nil {
		t.Error("killed demo exited successfully")
	}

	testutil.EventuallyWithin(t, time.Minute, "the node exits with the demo",
		func() bool { return !isListening(socket) })
}
