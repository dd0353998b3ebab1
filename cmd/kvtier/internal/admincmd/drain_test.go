package admincmd

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// planStatus returns a drain of gpu-7 that has moved three sessions.
func planStatus(state kvtierv1.PlanState, reason string) *kvtierv1.PlanStatus {
	record := &kvtierv1.PlanRecord{
		Kind:             kvtierv1.PlanKind_PLAN_KIND_DRAIN,
		State:            state,
		Reason:           reason,
		MigratedSessions: 3,
		CopiedBytes:      1 << 20,
	}
	if state != kvtierv1.PlanState_PLAN_STATE_RUNNING && state != kvtierv1.PlanState_PLAN_STATE_PAUSED {
		record.EndedUnixMs = 2000
	}
	return &kvtierv1.PlanStatus{Record: record, NodeName: "gpu-7"}
}

// Without a terminal, only pausing and resuming are logged.
func TestPausedPlanIsLogged(t *testing.T) {
	var b bytes.Buffer
	l := newStatusLine(&b)
	for _, state := range []string{"running", "paused", "paused", "running", "running", "done"} {
		value := kvtierv1.PlanState_value["PLAN_STATE_"+strings.ToUpper(state)]
		l.showPlan(planStatus(kvtierv1.PlanState(value), "doing "+state))
	}

	l.close()
	got := strings.Split(strings.TrimSpace(b.String()), "\n")
	if len(got) != 2 || !strings.Contains(got[0], "doing paused") ||
		!strings.Contains(got[1], "doing running") {
		t.Errorf("got log lines %q, want one for pausing and one for resuming", got)
	}
}

// A plan that did not complete is an error that includes the reason.
func TestReportPlanResult(t *testing.T) {
	var b bytes.Buffer
	out := &cli.Output{W: &b}
	err := reportPlanResult(out, planStatus(kvtierv1.PlanState_PLAN_STATE_DONE, ""))
	if err != nil ||
		!strings.Contains(b.String(), "drain of gpu-7: done in 2s: 3 sessions moved, 1 MiB copied") {
		t.Errorf("got %q, %v; want a summary of the finished drain", b.String(), err)
	}

	for _, p := range []*kvtierv1.PlanStatus{
		nil,
		planStatus(kvtierv1.PlanState_PLAN_STATE_FAILED, "the deadline has passed"),
		planStatus(kvtierv1.PlanState_PLAN_STATE_CANCELLED, ""),
	} {
		if err := reportPlanResult(out, p); !errors.Is(err, errIncomplete) ||
			(p != nil && !strings.Contains(err.Error(), p.Record.Reason)) {
			t.Errorf("plan %+v: got %v, want errIncomplete with the plan's reason", p, err)
		}
	}
}

func TestProposalRoundTripsThroughFile(t *testing.T) {
	step := &kvtierv1.PlanStep{
		Session:   "t/s",
		Epoch:     3,
		From:      bytes.Repeat([]byte{1}, 16),
		To:        bytes.Repeat([]byte{2}, 16),
		Bytes:     30,
		Rationale: "reason",
	}
	proposal := &kvtierv1.PlanProposal{Steps: []*kvtierv1.PlannedStep{{Step: step, RamBytes: 10, NvmeBytes: 20}}}

	file := filepath.Join(t.TempDir(), "plan.yaml")
	if err := writePlan(file, proposal, nil); err != nil {
		t.Fatal(err)
	}
	if err := writePlan(file, proposal, nil); err == nil {
		t.Error("an existing file was overwritten")
	}

	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}

	got, err := parseSteps(file, text, nil)
	if err != nil || len(got) != 1 || !proto.Equal(got[0], step) {
		t.Errorf("parseSteps = %+v, %v; want the proposal's step", got, err)
	}
}

// The message says that a node is back in service unless the node is known not to respond.
func TestUndrainMessage(t *testing.T) {
	nodes := nodeList{
		{Name: "a", State: "up", InGossip: true},
		{Name: "b", State: "up"},
		{Name: "c", State: "down"},
		{Node: []byte{0x0b, 0xad, 0xca, 0xfe, 1}, State: "down"},
	}

	for name, inService := range map[string]bool{"a": true, "b": false, "c": false, "0badcafe": false, "new": true} {
		if got := undrainMessage(name, nodes); strings.Contains(got, "back in service") != inService ||
			strings.Contains(got, "kvtier rebalance") != inService ||
			strings.Contains(got, "when it restarts") == inService {
			t.Errorf("node %s: got message %q, want in service = %v", name, got, inService)
		}
	}
}

// A node that has stopped responding is shown as unresponsive, even if the directory lists it as
// up.
func TestUnresponsiveNode(t *testing.T) { synctest.Test(t, testUnresponsiveNode) }

func testUnresponsiveNode(t *testing.T) {
	var b bytes.Buffer
	since := timestamppb.New(time.Now().Add(-time.Hour))
	nodes := []*kvtierv1.NodeStatus{
		{Name: "a", State: "up", InGossip: true, Since: since},
		{Name: "b", State: "up", Since: since},
		{Name: "c", State: "left", Since: since},
	}

	if err := printNodes(&cli.Output{W: &b}, nodes); err != nil {
		t.Fatal(err)
	}

	// Each row starts with the name, state, time in that state, voter, version and reachability. The
	// nodes have no IDs, so that column is empty.
	for i, want := range []string{"a up 1h0m0s no - unhealthy", "b unresponsive - no", "c left 1h0m0s no"} {
		line := strings.Join(strings.Fields(strings.Split(b.String(), "\n")[i+1]), " ")
		if !strings.HasPrefix(line, want) {
			t.Errorf("got row %q, want prefix %q", line, want)
		}
	}
}
