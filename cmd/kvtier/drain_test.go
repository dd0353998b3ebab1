package main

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
)

// What drain prints as JSON, that programs read.
func TestDrainJSON(t *testing.T) {
	b, err := json.Marshal(drainOut{Proposal: &admin.Proposal{Steps: []admin.PlanStep{{}}, Unplaced: []admin.PlanUnplaced{{}}}, Plan: &admin.PlanStatus{}})
	if err != nil {
		t.Fatal(err)
	}
	const want = `{"proposal":{"steps":[{"kind":"","session":"","epoch":0,"from":"","to":"","bytes":0,"hot":false,"why":"","state":"","reason":"","done_bytes":0,"hbm_bytes":0,"ram_bytes":0,"nvme_bytes":0}],` +
		`"unplaced":[{"session":"","node":"","bytes":0,"why":""}],"more":false,"bytes":0,"expected_s":0},` +
		`"plan":{"plan":"","kind":"","node":"","state":"","why":"","who":"","round":0,"started":"0001-01-01T00:00:00Z","took_s":0,"sessions":0,"moved_sessions":0,"bytes":0,"copied_bytes":0,` +
		`"bytes_per_second":0,"left_s":0,"left_sessions":0,"left_bytes":0,"doing":"","steps":null}}`
	if string(b) != want {
		t.Errorf("%s\nwant\n%s", b, want)
	}
}

// Without a terminal it is told once that a plan waits, and for what, and once that it goes on.
func TestWaitingPlanIsToldInLogs(t *testing.T) {
	var b bytes.Buffer
	l := newLive(&b)
	for _, state := range []string{"running", "paused", "paused", "running", "running", "done"} {
		l.plan(&admin.PlanStatus{State: state, Doing: "doing " + state})
	}
	l.close()
	if got := strings.Split(strings.TrimSpace(b.String()), "\n"); len(got) != 2 || !strings.Contains(got[0], "doing paused") || !strings.Contains(got[1], "doing running") {
		t.Errorf("%q", got)
	}
}

// Bandwidth is written with its time or without.
func TestBandwidth(t *testing.T) {
	for text, want := range map[string]bandwidth{"2GiB/s": 2 << 30, "2GiB": 2 << 30, "0": 0, "500 MB/s": 5e8, "1GiB/h": -1, "/s": -1} {
		var b bandwidth
		if err := b.Set(text); (err != nil) != (want < 0) || err == nil && b != want {
			t.Errorf("%q: %d, %v", text, b, err)
		}
	}
}

// A plan that ended otherwise than done is a failure that says what is left.
func TestEndOfPlan(t *testing.T) {
	var b bytes.Buffer
	out := &output{w: &b}
	if err := endOfPlan(out, &admin.PlanStatus{Kind: "drain", Node: "n", State: "done", Moved: 2, CopiedBytes: 1 << 20}); err != nil || !strings.Contains(b.String(), "drain of n: done in 0s: 2 sessions moved, 1 MiB copied") {
		t.Errorf("%q, %v", b.String(), err)
	}
	for _, p := range []*admin.PlanStatus{nil, {Kind: "drain", State: "failed", Why: "the deadline has passed"}, {State: "cancelled"}} {
		if err := endOfPlan(out, p); !errors.Is(err, errLeft) || p != nil && !strings.Contains(err.Error(), p.Why) {
			t.Errorf("%+v: %v", p, err)
		}
	}
}

// A proposal goes through its file to the steps that are carried out.
func TestPlanThroughAFile(t *testing.T) {
	a, b := strings.Repeat("01", 16), strings.Repeat("02", 16)
	p := &admin.Proposal{Steps: []admin.PlanStep{{Kind: "move", Session: "t/s", Epoch: 3, From: a, To: b, Bytes: 30, RAMBytes: 10, NVMeBytes: 20, Why: "why"}}}
	file := filepath.Join(t.TempDir(), "plan.yaml")
	if err := writePlan(file, p, nil); err != nil {
		t.Fatal(err)
	}
	if err := writePlan(file, p, nil); err == nil {
		t.Error("a file that exists was written over")
	}
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	got, err := stepsOf(file, text, nil)
	want := []admin.PlanStep{{Kind: "move", Session: "t/s", Epoch: 3, From: a, To: b, Bytes: 30, Why: "why"}}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
}

// What is said of a node whose drain was ended is true of one that is down too.
func TestUndrained(t *testing.T) {
	nodes := roster{{Name: "a", State: "up", Seen: true}, {Name: "b", State: "up"}, {Name: "c", State: "down"}, {Node: "0badcafe01", State: "down"}}
	for name, again := range map[string]bool{"a": true, "b": false, "c": false, "0badcafe": false, "new": true} {
		if got := undrained(name, nodes); strings.Contains(got, "takes part again") != again || strings.Contains(got, "when it runs again") == again {
			t.Errorf("%s: %s", name, got)
		}
	}
}

// A node that was killed is not said to be up until the directory has recorded it.
func TestSilentNode(t *testing.T) {
	var b bytes.Buffer
	nodes := []admin.NodeStatus{{Name: "a", State: "up", Seen: true, SinceS: 60}, {Name: "b", State: "up", SinceS: 60}, {Name: "c", State: "left", SinceS: 60}}
	if err := printNodes(&output{w: &b}, nodes); err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"a up 1m0s left out of reads", "b silent - no", "c left 1m0s no"} {
		if line := strings.Join(strings.Fields(strings.Split(b.String(), "\n")[i+1]), " "); !strings.HasPrefix(line, want) {
			t.Errorf("%q, want %q", line, want)
		}
	}
}
