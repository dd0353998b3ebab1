//go:build e2e

package e2e

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/demo"
	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/replay"
	"github.com/kvtier/kvtier/internal/harness/report"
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

	if last != total || total != 2*r.Requests+demo.ScenarioSteps {
		t.Errorf("progress ended at %d of %d", last, total)
	}

	s := r.Session
	migrated := s != nil && s.BytesCopied >= demo.ScenarioBytes && s.Bytes >= s.BytesCopied && s.PauseMS > 0
	drained := s != nil && s.DrainedBytes != 0 && s.Fetches != 0
	if !migrated || !drained || s.Decodes != 4 {
		t.Errorf("session scenario = %+v, want a full migration, 4 decodes and a drain under load", s)
	}

	checkClusterReport(t, r)
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("leftover files: %v, error: %v", left, err)
	}
}

// checkClusterReport checks the documented JSON keys and table rows.
func checkClusterReport(t *testing.T, r *demo.ClusterReport) {
	t.Helper()
	text, err := json.Marshal(r)
	if err != nil {
		t.Fatal(err)
	}

	var keys map[string]any
	if err := json.Unmarshal(text, &keys); err != nil {
		t.Fatal(err)
	}

	for _, key := range []string{
		"requests", "served_requests", "wrong_pages", "hit_by_tier",
		"remote_hit_blocks", "hit_without_directory", "recovery_ms", "session",
	} {
		if _, ok := keys[key]; !ok {
			t.Errorf("the report has no %s", key)
		}
	}

	var table strings.Builder
	if err := report.WriteTable(&table, r); err != nil {
		t.Fatal(err)
	}

	for _, row := range []string{
		"prefill tokens saved", "generated agent workload",
		"without directory", "from other nodes", "leader killed", "node killed", "wrong pages",
		"lost durable blocks", "session migrated", "pause", "node drained", "failed fetches",
	} {
		if !strings.Contains(table.String(), row) {
			t.Errorf("the table has no row %q:\n%s", row, &table)
		}
	}

	r.FailedRequests++
	if err := r.Err(); err == nil || !strings.Contains(err.Error(), "failed") {
		t.Errorf("Err() = %v, want a failed-request error", err)
	}
}
