package server_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/servertest"
)

// A trace contains only the lookups of the selected model, with block hashes replaced by sequence
// numbers. The engine has two models, named "kept" and "purged", and the trace selects "kept".
func TestRecordTrace(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	engine, adminClient := n.connectTwoModelEngine(t), n.adminClient(t)

	options := admin.TraceOptions{Selector: paging.Selector{Model: "kept"}, Duration: time.Hour, MaxRequests: 3}

	// Once the recording has started, a second one is refused. Of the four lookups, the one for the
	// other model must be skipped.
	options.Started = func() {
		second := admin.TraceOptions{Duration: time.Hour, MaxRequests: 1}
		if _, err := adminClient.RecordTrace(t.Context(), second, nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("second concurrent recording: got %v, want ErrUnavailable", err)
		}

		for _, r := range []client.FetchRequest{
			{Namespace: engine.kept, Hashes: blockHashes(70, 2)},
			{Namespace: engine.purged, Hashes: blockHashes(70, 2)},
			{Namespace: engine.kept, Hashes: blockHashes(70, 3)},
			{Namespace: engine.kept, Hashes: blockHashes(10, 1)},
		} {
			if _, err := engine.Lookup(t.Context(), r.Namespace, r.Hashes, paging.PartSet{}); err != nil {
				t.Error(err)
			}
		}
	}

	// Each request is formatted as its token count and its block numbers.
	var got []string
	summary, err := adminClient.RecordTrace(t.Context(), options, func(r *admin.TraceRequest) error {
		got = append(got, fmt.Sprint(r.InputTokens, r.Blocks))
		return nil
	})
	if want := "[32 [0 1] 48 [0 1 2] 16 [3]]"; err != nil || fmt.Sprint(got) != want ||
		summary.StopReason != "requests" {
		t.Errorf("got %v, %+v, %v; want %s", got, summary, err, want)
	}
}

// A recording from any node covers all that have engines, and names those that it cannot reach.
func TestRecordTraceOfACluster(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name, cfg.DirectoryOnly = "voter", true
	voter := startNode(t, cfg)
	var nodes []testNode
	for _, name := range []string{"a", "b", "stopped"} {
		nodes = append(nodes, startNeverVotingNode(t, name, voter.PeerAddr()))
	}
	awaitHealthyButForVoters(t, voter.adminClient(t), 4)
	awaitHealthyButForVoters(t, nodes[0].adminClient(t), 4)
	if err := nodes[2].Stop(); err != nil {
		t.Fatal(err)
	}
	engines := []twoModelEngine{nodes[0].connectTwoModelEngine(t), nodes[1].connectTwoModelEngine(t)}
	write(t, engines[0].Client, engines[0].kept, blockHashes(70, 1))

	options := admin.TraceOptions{Duration: time.Hour, MaxRequests: 2}
	options.Started = func() {
		for i, engine := range engines {
			if _, err := engine.Lookup(t.Context(), engine.kept, blockHashes(70, 2+i), paging.PartSet{}); err != nil {
				t.Error(err)
			}
			fetchPrefix(t, engine.Client, engine.kept, blockHashes(70, 1), onePart)
		}
	}
	for _, from := range []testNode{voter, nodes[0]} {
		var got []string
		summary, err := from.adminClient(t).RecordTrace(t.Context(), options, func(r *admin.TraceRequest) error {
			got = append(got, fmt.Sprint(r.Blocks, r.SpanBytes, r.Nodes, r.MissedNodes))
			return nil
		})
		slices.Sort(got)
		if want := "[[0 1 2] 12288 2 1 [0 1] 12288 2 1]"; err != nil || fmt.Sprint(got) != want {
			t.Errorf("got %v, %v; want %s", got, err, want)
		}
		missed := summary.Coverage.GetMissedNodes()
		if summary.Coverage.GetNodes() != 2 || len(missed) != 1 || missed[0].GetName() != "stopped" {
			t.Errorf("got the coverage %v; want two nodes, and the stopped one missed", summary.Coverage)
		}
	}
}
