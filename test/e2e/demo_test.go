//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/demo"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// clusterTempDir returns a directory whose path is short enough for Unix sockets.
func clusterTempDir(t testing.TB) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "kvt")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// The cluster demo beats standalone nodes, survives both kills, completes its migration and drain,
// and removes its files.
func TestDemoCluster(t *testing.T) {
	input, err := demo.OpenInput(replay.AgentWorkload)
	if err != nil {
		t.Fatal(err)
	}

	dir := clusterTempDir(t)
	var last, total int64
	r, err := demo.RunCluster(t.Context(), demo.Config{
		Input:    input,
		Nodes:    3,
		Requests: 240,
		Node:     harness.NodeConfig{Program: daemonBinary(t)},
		TempDir:  dir,
		Progress: func(done, steps int64) {
			last = done
			total = steps
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := r.Err(); err != nil {
		t.Errorf("%v\n%+v", err, r)
	}
	beatsStandalone := r.HitRateWithoutDirectory != 0 && r.HitRate > r.HitRateWithoutDirectory
	if !beatsStandalone || r.RemoteHitBlocks == 0 || r.ServedDuringOutage == 0 {
		t.Errorf("the cluster did not outperform standalone nodes: %+v", r)
	}
	leaderThenFollower := len(r.Outages) == 2 && r.Outages[0].Leader && !r.Outages[1].Leader &&
		r.Outages[0].Node != r.Outages[1].Node
	if !leaderThenFollower || r.RecoveryMS <= 0 {
		t.Errorf("outages = %+v, want the leader and then a follower", r.Outages)
	}

	if last != total || total != 2*r.Requests {
		t.Errorf("progress ended at %d of %d", last, total)
	}

	s := r.Session
	migrated := s != nil && s.Bytes >= s.BytesCopied && s.PauseMS > 0
	drained := s != nil && s.DrainedBytes != 0 && s.Fetches != 0
	if !migrated || !drained || s.Decodes != 4 {
		t.Errorf("session scenario = %+v, want a full migration, 4 decodes and a drain under load", s)
	}

	checkNoFilesLeft(t, dir)
}

func checkNoFilesLeft(t *testing.T, dir string) {
	t.Helper()
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("leftover files: %v, error: %v", left, err)
	}
}

// The default demo fits on one screen, and prints what the README quotes, apart from the numbers.
func TestDemoMatchesReadme(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), daemonBinary(t), "demo", "--temp-dir", clusterTempDir(t))
	cmd.Args[0] = "bin/kvtier" // as under "make demo"

	// The demo's commands must not drain the cluster that the user's environment names.
	cmd.Env = append(os.Environ(), "KVTIER_ADDRESS=127.0.0.1:1", "KVTIER_CONTEXT=production")
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}

	const rows, columns = 24, 80
	if n := strings.Count(string(out), "\n"); n > rows {
		t.Errorf("the demo prints %d lines, want at most %d", n, rows)
	}
	for line := range strings.SplitSeq(string(out), "\n") {
		if len(line) > columns {
			t.Errorf("line exceeds %d columns: %s", columns, line)
		}
	}

	readme, err := os.ReadFile("../../README.md")
	if err != nil {
		t.Fatal(err)
	}
	_, excerpt, found := strings.Cut(string(readme), "$ make demo\n")
	if !found {
		t.Fatal("the README does not quote the demo")
	}
	excerpt, _, _ = strings.Cut(excerpt, "```")

	number := regexp.MustCompile(`\d+`)
	rest := number.ReplaceAllString(string(out), "N")
	for passage := range strings.SplitSeq(excerpt, "...\n") {
		if _, rest, found = strings.Cut(rest, number.ReplaceAllString(passage, "N")); !found {
			t.Fatalf("the README quotes\n%s\nbut the demo prints\n%s", passage, out)
		}
	}
}

// A command that exits with 0 but does nothing fails its step.
func TestDemoDetectsCommandWithoutEffect(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, step := range []string{"Migrate", "Rebalance", "Drain"} {
		t.Run(step, func(t *testing.T) {
			program := filepath.Join(t.TempDir(), "kvtier")
			script := fmt.Sprintf("#!/bin/sh\n[ $1 = %s ] && exec echo {}\nexec %q \"$@\"\n",
				strings.ToLower(step), daemonBinary(t))
			if err := os.WriteFile(program, []byte(script), 0o700); err != nil {
				t.Fatal(err)
			}

			dir := clusterTempDir(t)
			_, err := demo.RunCluster(t.Context(), demo.Config{
				Node:    harness.NodeConfig{Program: program},
				TempDir: dir,
				OnStep: func(s demo.Step) error {
					switch {
					case s.Failure != "":
						return fmt.Errorf("step %s failed: %s", s.Name, s.Failure)
					case s.Name == step:
						return errors.New("the step passed")
					}
					return nil
				},
			})
			if err == nil || !strings.HasPrefix(err.Error(), "step "+step+" failed") {
				t.Errorf("RunCluster() = %v, want a failure of step %s", err, step)
			}
			t.Log(err)
			checkNoFilesLeft(t, dir)
		})
	}
}
