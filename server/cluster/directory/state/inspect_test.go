package state

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// InspectSnapshot summarizes an intact snapshot exactly, and a corrupt one as far as it can be read.
func TestInspectSnapshot(t *testing.T) {
	state := New(1 << 40)
	for _, command := range sampleCommands() {
		if _, err := state.Apply(command); err != nil {
			t.Fatal(err)
		}
	}

	snap := state.Snapshot()
	snap.header.LogIndex = 42
	snap.header.LogTerm = 7
	var encoded bytes.Buffer
	if err := snap.Write(&encoded); err != nil {
		t.Fatal(err)
	}

	got, err := InspectSnapshot(bytes.NewReader(encoded.Bytes()))
	if err != nil {
		t.Fatal(err)
	}

	want := &Summary{
		Version:    6,
		Time:       time.UnixMilli(1_700_000_000_000 + int64(len(sampleCommands())) - 1),
		Applied:    uint64(len(sampleCommands())),
		LogIndex:   42,
		LogTerm:    7,
		Namespaces: []NamespaceSummary{{Tenant: "t", Model: "m"}},
		Claims:     state.Claims(),
		Requests:   1,
		Plans:      2,
		Audit:      14,
		Bytes:      int64(encoded.Len()),
	}

	for _, node := range state.Nodes() {
		want.Nodes = append(want.Nodes, NodeSummary{
			ID:          node.ID,
			Incarnation: node.Incarnation,
			Name:        node.Name,
			PeerAddress: node.PeerAddress,
			State:       node.State,
			MissedBatch: node.MissedBatch,
			Claims:      node.Claims,
			number:      node.number,
		})
	}

	for id := range state.namespaces {
		want.Namespaces[0].ID = id
	}

	if diff := cmp.Diff(want, got, cmp.AllowUnexported(NodeSummary{})); diff != "" {
		t.Errorf("summary (-want +got):\n%s", diff)
	}
	if want.Nodes[0].Claims == 0 || want.Nodes[0].State != kvtierv1.NodeState_NODE_STATE_LEFT {
		t.Errorf("test setup: the state is too small: %+v", want.Nodes)
	}

	// A corrupt snapshot returns an error and a partial summary.
	intact := encoded.Bytes()
	for what, data := range map[string][]byte{
		"truncated":     intact[:len(intact)-3],
		"trailing data": append(slices.Clone(intact), 1),
		"empty":         nil,
		"flipped bit":   statetest.FlipBit(intact, len(intact)-5),
	} {
		partial, err := InspectSnapshot(bytes.NewReader(data))
		if !errors.Is(err, paging.ErrCorrupt) || partial == nil {
			t.Errorf("%s: got %+v, %v; want a partial summary and ErrCorrupt", what, partial, err)
		}
		if what == "truncated" && partial.Claims != want.Claims {
			t.Errorf("%s: %d claims found, want %d", what, partial.Claims, want.Claims)
		}
	}

	if _, err := InspectSnapshot(strings.NewReader("no snapshot at all")); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("not a snapshot: got %v, want ErrCorrupt", err)
	}
}
