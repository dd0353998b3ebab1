//go:build e2e

package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"testing"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/check"
)

// buildDir holds the daemon if the tests had to build it.
var buildDir string

func TestMain(m *testing.M) {
	code := m.Run()
	if buildDir != "" {
		os.RemoveAll(buildDir)
	}
	if code == 0 {
		if err := goleak.Find(); err != nil {
			fmt.Fprintln(os.Stderr, "leaked goroutines:", err)
			code = 1
		}
	}
	os.Exit(code)
}

// daemonBinary returns $KVTIER_BIN, or builds the daemon once if the variable is unset.
func daemonBinary(t *testing.T) string {
	t.Helper()
	if path := os.Getenv("KVTIER_BIN"); path != "" {
		return path
	}
	path, err := buildDaemon()
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// benchBinary returns the kvtier-bench beside the daemon.
func benchBinary(t *testing.T) string {
	t.Helper()
	return filepath.Join(filepath.Dir(daemonBinary(t)), "kvtier-bench")
}

var buildDaemon = sync.OnceValues(func() (_ string, err error) {
	if buildDir, err = os.MkdirTemp("", "kvtier-test-"); err != nil {
		return "", err
	}

	args := []string{"build", "-o", buildDir}
	if check.Race {
		args = append(args, "-race", "-tags", "pebblegozstd")
	}
	out, err := exec.Command("go", append(args, "github.com/kvtier/kvtier/cmd/...")...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("build kvtier: %w\n%s", err, out)
	}
	return filepath.Join(buildDir, "kvtier"), nil
})
