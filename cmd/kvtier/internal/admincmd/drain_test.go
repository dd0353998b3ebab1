package admincmd

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

// The JSON keys of the drain output are a stable interface for scripts.
func TestDrainJSON(t *testing.T) {
	b, err := json.Marshal(drainOutput{
		Proposal: &admin.Proposal{Steps: []admin.PlanStep{{}}, Unplaced: []admin.UnplacedData{{}}},
		Plan:     &admin.PlanStatus{},
	})
	if err != nil {
		t.Fatal(err)
	}

	const want = `{"proposal":{"steps":[{"kind":"","session":"","epoch":0,"from":"","to":"","bytes":0,"hot":false,"rationale":"","state":"","reason":"","done_bytes":0,"hbm_bytes":0,"ram_bytes":0,"nvme_bytes":0}],` +
		`"unplaced":[{"session":"","node":"","bytes":0,"reason":""}],"truncated":false,"bytes":0,"expected_s":0},` +
		`"plan":{"plan":"","kind":"","node":"","state":"","reason":"","requester":"","round":0,"started":"0001-01-01T00:00:00Z","elapsed_s":0,"sessions":0,"migrated_sessions":0,"bytes":0,"copied_bytes":0,` +
		`"bytes_per_second":0,"remaining_s":0,"remaining_sessions":0,"remaining_bytes":0,"activity":"","steps":null}}`
	if string(b) != want {
		t.Errorf("got\n%s\nwant\n%s", b, want)
	}
}

// Without a terminal, only pausing and resuming are logged.
func TestPausedPlanIsLogged(t *testing.T) {
	var b bytes.Buffer
	l := newStatusLine(&b)
	for _, state := range []string{"running", "paused", "paused", "running", "running", "done"} {
		l.showPlan(&admin.PlanStatus{State: state, Activity: "doing " + state})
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
	err := reportPlanResult(out,
		&admin.PlanStatus{Kind: "drain", Node: "n", State: "done", MigratedSessions: 2, CopiedBytes: 1 << 20})
	if err != nil ||
		!strings.Contains(b.String(), "drain of n: done in 0s: 2 sessions moved, 1 MiB copied") {
		t.Errorf("got %q, %v; want a summary of the finished drain", b.String(), err)
	}

	for _, p := range []*admin.PlanStatus{
		nil,
		{Kind: "drain", State: "failed", Reason: "the deadline has passed"},
		{State: "cancelled"},
	} {
		if err := reportPlanResult(out, p); !errors.Is(err, errIncomplete) ||
			(p != nil && !strings.Contains(err.Error(), p.Reason)) {
			t.Errorf("plan %+v: got %v, want errIncomplete with the plan's reason", p, err)
		}
	}
}

func TestProposalRoundTripsThroughFile(t *testing.T) {
	sourceID := strings.Repeat("01", 16)
	targetID := strings.Repeat("02", 16)
	proposal := &admin.Proposal{
		Steps: []admin.PlanStep{
			{
				Kind:      "move",
				Session:   "t/s",
				Epoch:     3,
				From:      sourceID,
				To:        targetID,
				Bytes:     30,
				RAMBytes:  10,
				NVMeBytes: 20,
				Rationale: "reason",
			},
		},
	}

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
	want := []admin.PlanStep{
		{Kind: "move", Session: "t/s", Epoch: 3, From: sourceID, To: targetID, Bytes: 30, Rationale: "reason"},
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("parseSteps = %+v, %v; want the proposal's step", got, err)
	}
}

// The message says that a node is back in service unless the node is known not to respond.
func TestUndrainMessage(t *testing.T) {
	nodes := nodeList{
		{Name: "a", State: "up", InGossip: true},
		{Name: "b", State: "up"},
		{Name: "c", State: "down"},
		{Node: "0badcafe01", State: "down"},
	}

	for name, inService := range map[string]bool{"a": true, "b": false, "c": false, "0badcafe": false, "new": true} {
		if got := undrainMessage(name, nodes); strings.Contains(got, "back in service") != inService ||
			strings.Contains(got, "when it restarts") == inService {
			t.Errorf("node %s: got message %q, want in service = %v", name, got, inService)
		}
	}
}

// A node that has stopped responding is shown as unresponsive, even if the directory lists it as
// up.
func TestUnresponsiveNode(t *testing.T) {
	var b bytes.Buffer
	nodes := []admin.NodeStatus{
		{Name: "a", State: "up", InGossip: true, StateAgeSeconds: 60},
		{Name: "b", State: "up", StateAgeSeconds: 60},
		{Name: "c", State: "left", StateAgeSeconds: 60},
	}

	if err := printNodes(&cli.Output{W: &b}, nodes); err != nil {
		t.Fatal(err)
	}

	// Each row starts with the name, state, time in that state, voter, version and reachability. The
	// nodes have no IDs, so that column is empty.
	for i, want := range []string{"a up 1m0s no - unhealthy", "b unresponsive - no", "c left 1m0s no"} {
		line := strings.Join(strings.Fields(strings.Split(b.String(), "\n")[i+1]), " ")
		if !strings.HasPrefix(line, want) {
			t.Errorf("got row %q, want prefix %q", line, want)
		}
	}
}
