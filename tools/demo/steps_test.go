package demo

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/tools/harness/replay"
)

// figures is what the cluster demo observes.
type figures struct {
	SessionReport
	cluster    ClusterReport
	standalone replay.Report
	input      Input
}

func successfulFigures() *figures {
	f := &figures{input: Input{Workload: replay.AgentWorkload}}
	f.SessionReport = SessionReport{
		PromptHits:      replay.TierHits{HBM: promptPages, RAM: promptPages, NVMe: promptPages, Remote: promptPages},
		PrefetchedPages: promptPages,
		Decodes:         2,
		BytesCopied:     sessionBytes,
		DrainedBytes:    1 << 20,

		SessionsBeforeRebalance: SessionCounts{8, 1, 0},
		SessionsAfterRebalance:  SessionCounts{3, 3, 3},
		SessionsAfterDrain:      SessionCounts{0, 5, 4},
	}
	f.cluster = ClusterReport{
		Report:  replay.Report{HitBlocks: 1, HitsByTier: replay.TierHits{Remote: 1}},
		Outages: []replay.Outage{{Node: "n1", Leader: true}},
		Session: &f.SessionReport,
	}
	return f
}

func TestStepThatDidNotHappenFails(t *testing.T) {
	for _, c := range []struct {
		name   string
		change func(f *figures)
		failed string // names of the steps that must fail
	}{
		{"everything happened", func(*figures) {}, ""},
		{"a miss in HBM", func(f *figures) { f.PromptHits.HBM-- }, "Tiers"},
		{"a miss in RAM", func(f *figures) { f.PromptHits.RAM-- }, "Tiers"},
		{"a miss on NVMe", func(f *figures) { f.PromptHits.NVMe-- }, "Tiers"},
		{"an incomplete prefetch", func(f *figures) { f.PrefetchedPages-- }, "Prefetch"},
		{"a miss on the peer", func(f *figures) { f.PromptHits.Remote-- }, "Share"},
		{"no attention", func(f *figures) { f.Decodes = 0 }, "Attend"},
		{"attention gave NaN", func(f *figures) { f.RelErr = math.NaN() }, "Attend"},
		{"nothing migrated", func(f *figures) { f.BytesCopied = 0 }, "Migrate"},
		{"a block stayed behind", func(f *figures) { f.RecomputedBlocks = 1 }, "Migrate"},
		{"no rebalance", func(f *figures) { f.SessionsAfterRebalance = f.SessionsBeforeRebalance }, "Rebalance"},
		{"the rebalance lost a session", func(f *figures) { f.SessionsBeforeRebalance[0]++ }, "Rebalance"},
		{"no drain", func(f *figures) { f.SessionsAfterDrain = f.SessionsAfterRebalance }, "Drain"},
		{"the drain lost a session", func(f *figures) { f.SessionsAfterDrain[1]-- }, "Drain"},
		{"the drain copied nothing", func(f *figures) { f.DrainedBytes = 0 }, "Drain"},
		{"the drain lost a block", func(f *figures) { f.AbsentBlocks = 1 }, "Drain"},
		{"a miss during the drain", func(f *figures) { f.FailedFetches = 1 }, "Drain"},
		{"no hits in a generated workload", func(f *figures) { f.cluster.Report = replay.Report{} }, "Replay"},
		{"no hits in a user's trace", func(f *figures) {
			f.cluster.Report = replay.Report{}
			f.input = Input{}
		}, ""},
		{"only a follower died", func(f *figures) { f.cluster.Outages[0].Leader = false }, "Crash"},
		{"a crash lost a block", func(f *figures) { f.cluster.LostDurableBlocks = 1 }, "Crash Verify"},
		{"a failed request", func(f *figures) { f.cluster.FailedRequests = 1 }, "Verify"},
		{"a wrong page in the baseline", func(f *figures) { f.standalone.WrongPages = 1 }, "Verify"},
		{"a wrong page in the scenario", func(f *figures) { f.WrongPages = 1 }, "Verify"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := successfulFigures()
			c.change(f)
			r := &f.cluster
			r.Steps = []Step{
				f.tiersStep(), f.prefetchStep(), f.peerStep(), f.attentionStep(), f.migrationStep(),
				f.rebalanceStep(), f.drainStep(), r.replayStep(f.input), r.crashStep(), r.verifyStep(&f.standalone),
			}

			var failed []string
			for _, step := range r.Steps {
				if strings.Contains(step.String(), "FAILED") {
					failed = append(failed, step.Name)
				}
			}
			if !slices.Equal(failed, strings.Fields(c.failed)) {
				t.Errorf("failed steps = %v, want [%s]", failed, c.failed)
			}
			if err := r.Err(); (err != nil) != (c.failed != "") {
				t.Errorf("Err() = %v with the failed steps [%s]", err, c.failed)
			}
		})
	}
}
