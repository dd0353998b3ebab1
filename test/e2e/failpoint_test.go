//go:build e2e && failpoint

package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/tools/demo"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// smallReplayArgs runs a scaled-down replay with 4 KiB pages.
const smallReplayArgs = "replay -o json --block-bytes 4KiB --ram 4MiB --nvme 64MiB"

// runWithFailpoint runs a demo or a replay with the given failpoints enabled, decodes its report and
// returns its exit code. KVTIER_BIN must be built with the overlay; see "make test-failpoints".
func runWithFailpoint(t *testing.T, failpoints, args string, report any) int {
	t.Helper()
	argv := append(strings.Fields(args), "--temp-dir", clusterTempDir(t))
	program := daemonBinary(t)
	if argv[0] == "replay" {
		program = benchBinary(t)
	}
	cmd := exec.CommandContext(t.Context(), program, argv...)
	cmd.Env = append(os.Environ(), "KVTIER_FAILPOINTS="+failpoints)
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}

	if err := json.Unmarshal(stdout.Bytes(), report); err != nil {
		t.Fatalf("no report: %v\n%s%s", err, stdout.String(), stderr.String())
	}
	return cmd.ProcessState.ExitCode()
}

// Each injected bug must show up in the report and the exit code.
func TestFailpointsAreDetected(t *testing.T) {
	wrongPages := func(r *replay.Report) int64 { return r.WrongPages }
	for _, c := range []struct {
		name, failpoints, args string
		countErrors            func(r *replay.Report) int64 // the errors that the bug should cause
	}{
		{"skip-disk-checksum", "skip-disk-checksum",
			smallReplayArgs + " --kill-at 0.5 --durable-every 1 --damage 400", wrongPages},
		{"read-adjacent-slot", "read-adjacent-slot", smallReplayArgs, wrongPages},
		{"read-adjacent-slot in the demo", "read-adjacent-slot", "demo --nodes 1 -o json", wrongPages},
		{"wrong-block-table", "wrong-block-table", "demo --nodes 1 -o json",
			func(r *replay.Report) int64 { return r.WrongDecodes }},
		{"skip-device-copy", "skip-device-copy", "demo --nodes 1 -o json", wrongPages},
		{"read-adjacent-slot in the cluster demo", "read-adjacent-slot", "demo --nodes 3 -o json", wrongPages},
		{"reuse-leased-slot", "reuse-leased-slot",
			"replay -o json --trace agent --requests 200 --block-bytes 4KiB --ram 2MiB --nvme 64MiB --clients 4",
			func(r *replay.Report) int64 { return r.WrongPages + r.LeaseViolations }},
	} {
		t.Run(c.name, func(t *testing.T) {
			var r, control replay.Report
			code := runWithFailpoint(t, c.failpoints, c.args, &r)
			if n := c.countErrors(&r); n == 0 || code != 1 {
				t.Errorf("%d errors, exit %d; want errors and exit 1\n%+v", n, code, r)
			}
			if code := runWithFailpoint(t, "", c.args, &control); code != 0 || c.countErrors(&control) != 0 {
				t.Errorf("without the failpoint: %d errors, exit %d\n%+v", c.countErrors(&control), code, control)
			}
		})
	}
}

// The failpoint commits a page's index record before its data is written. That only causes damage
// if a kill lands between the two, so run several rounds.
func TestFailpointCommitBeforeWrite(t *testing.T) {
	countErrors := func(rounds int) int64 {
		c := runCrashRounds(t, 1 /* seed */, rounds)
		return c.stats.CorruptPages.Load() + c.stats.WrongPages.Load() + c.lostDurableBlocks
	}
	if n := countErrors(2); n != 0 {
		t.Errorf("%d errors without the failpoint", n)
	}

	t.Setenv("KVTIER_FAILPOINTS", "commit-before-write")
	if countErrors(10) == 0 {
		t.Error("no errors with the failpoint")
	}
}

// Skipping the target's check for missing blocks leaves blocks behind, which the demo must report.
func TestFailpointSkipMissingBlockQuery(t *testing.T) {
	var r demo.ClusterReport
	code := runWithFailpoint(t, "skip-missing-block-query", "demo --nodes 3 -o json", &r)
	if code != 1 || r.Session == nil || r.Session.RecomputedBlocks == 0 {
		t.Errorf("exit %d with session %+v, want exit 1 and recomputed blocks", code, r.Session)
	}
}
