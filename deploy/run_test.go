//go:build deploy || kubernetes

package deploy

import (
	"os/exec"
	"strings"
	"testing"
)

// mustRun executes a command that must succeed, and returns its standard output.
func mustRun(t *testing.T, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(name, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v\n%s%s", cmd, err, out, &stderr)
	}
	return string(out)
}
