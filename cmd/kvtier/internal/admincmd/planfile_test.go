package admincmd

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// A plan survives a round trip through its file. Steps may be removed, and invalid edits are
// rejected.
func TestPlanFile(t *testing.T) {
	source := ids.NodeID{1}
	target := ids.NodeID{2}

	// The session names need quoting in YAML.
	plan := &placement.Plan{
		Migrations: []placement.Migration{
			{
				Session: "s: 1",
				From:    source,
				To:      target,
				Epoch:   3,
				Bytes:   30,
				Reason:  "n1 is being drained; n2 is at its share",
			},
			{Session: "true", From: source, To: target, Epoch: 1, Reason: "x"},
		},
		Unplaced: []placement.UnplacedData{
			{Session: "q", Node: source, Bytes: 5, Reason: "no room"},
			{Node: source, Bytes: 6, Reason: "no room"},
		},
		Bytes:            30,
		ExpectedDuration: 1500 * time.Millisecond,
		Truncated:        true,
	}

	data, err := encodePlan(plan, nil)
	if err != nil {
		t.Fatal(err)
	}

	frozen.Text(t, "plan file", strings.TrimPrefix(string(data), planHeader))
	got, err := decodePlan(data, nil)
	if err != nil || !cmp.Equal(got, plan) {
		t.Fatalf("round trip failed (error %v) (-want +got):\n%s\n%s", err, cmp.Diff(plan, got), data)
	}

	// Remove the second move, which has no bytes.
	text := string(data)
	start := strings.Index(text, `    - session: "true"`)
	end := strings.Index(text, "unplaced:")
	got, err = decodePlan([]byte(text[:start]+text[end:]), nil)
	if err != nil || len(got.Migrations) != 1 || got.Bytes != 30 {
		t.Errorf("after removing a move: got %+v, %v; want 1 move and 30 bytes", got, err)
	}

	// Each edit must make the plan invalid.
	for _, edit := range []struct{ old, new string }{
		{"version: 1", "version: 2"},
		{`to: "02`, `to: "01`}, // same as the source
		{`to: "02`, `to: "2`},  // malformed node ID
		{"epoch: 3", "epoch: 0"},
		{"epoch: 3", "epoch: x"},
		{"  bytes: 30", "  bytes: -10"},
		{"  bytes: 30", "  btyes: 10"}, // unknown key
		{`"true"`, `"s: 1"`},           // the session moves twice
		{"expected: 1.5s", "expected: soon"},
		{text, ""}, // empty file
	} {
		edited := strings.Replace(text, edit.old, edit.new, 1)
		if edited == text {
			t.Fatalf("%q is not in\n%s", edit.old, text)
		}
		if _, err := decodePlan([]byte(edited), nil); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%q instead of %q: got %v, want ErrInvalid", edit.new, edit.old, err)
		}
	}
}

// Plan files use node names where unambiguous, and accept names and ID prefixes.
func TestPlanFileNamesNodes(t *testing.T) {
	gpu7 := ids.NodeID{0xa1}
	namedTrue := ids.NodeID{0xb2}
	twin1 := ids.NodeID{0xc3, 1}
	twin2 := ids.NodeID{0xc3, 2}
	nodes := nodeList{
		{Node: gpu7[:], Name: "gpu-7"},
		{Node: namedTrue[:], Name: "true"},
		{Node: twin1[:], Name: "twin"},
		{Node: twin2[:], Name: "twin"},
	}

	plan := &placement.Plan{
		Migrations: []placement.Migration{
			{Session: "t/1", From: gpu7, To: namedTrue, Epoch: 1},
			{Session: "t/2", From: twin1, To: twin2, Epoch: 1},
		},
	}

	data, err := encodePlan(plan, nodes)
	if err != nil {
		t.Fatal(err)
	}

	text := string(data)
	for _, want := range []string{"from: gpu-7\n", `to: "true"`, "from: " + twin1.String(), "to: " + twin2.String()} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is not in\n%s", want, text)
		}
	}

	got, err := decodePlan(data, nodes)
	if err != nil || !cmp.Equal(got, plan) {
		t.Errorf("round trip failed (error %v) (-want +got):\n%s", err, cmp.Diff(plan, got))
	}

	withUnknownNode := text + "unplaced:\n    - node: gpu-9\n      bytes: 1\n      reason: timed out\n"
	if _, err := decodePlan([]byte(withUnknownNode), nodes); err != nil {
		t.Errorf("informational entry for a node that has left: %v", err)
	}

	// Rewrite the second move to go from the node named "true" to the given text. The zero ID means
	// that the text must not resolve.
	for to, want := range map[string]ids.NodeID{
		"gpu-7":            gpu7,
		"A100":             gpu7, // ID prefix in upper case
		namedTrue.String(): namedTrue,
		"c302":             twin2, // ID prefix
		"twin":             {},    // ambiguous name
		"gpu-8":            {},    // unknown name
		"a10":              {},    // ID prefix that is too short
	} {
		secondMove := twin1.String() + "\n      to: " + twin2.String()
		edited := strings.Replace(text, secondMove, "\"true\"\n      to: \""+to+"\"", 1)
		got, err := decodePlan([]byte(edited), nodes)
		switch {
		case want == ids.NodeID{} || want == namedTrue: // unknown, ambiguous, or the same as the source
			if !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("move to %s: got %v, want ErrInvalid", to, err)
			}
		case err != nil || got.Migrations[1].To != want:
			t.Errorf("move to %s did not resolve to node %v: %v", to, want, err)
		}
	}
}

// Errors explain how to create a plan file, or point to the bad line.
func TestMalformedPlanFile(t *testing.T) {
	for text, want := range map[string]string{
		"":                                      "not a plan file",
		"ram: 1GiB\n":                           "not a plan file",
		"\x00\x01":                              "not a plan file",
		"1, 2, 3":                               "not a plan file",
		"version: 1\nmigrations:\n- epoch: x\n": "line 3: cannot unmarshal !!str `x` into uint64",
	} {
		_, err := decodePlan([]byte(text), nil)
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), want) ||
			!strings.Contains(err.Error(), "kvtier rebalance plan -f FILE") ||
			strings.Contains(err.Error(), "admincmd.") {
			t.Errorf("decodePlan(%q): got %v, want ErrInvalid with the cause and advice", text, err)
		}
	}
}
