package server_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/servertest"
)

func TestRecordTrace(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e, a := n.purgeEngine(t), n.adminClient(t)

	options := admin.TraceOptions{Selector: paging.Selector{Model: "kept"}, Duration: time.Hour, MaxRequests: 3}
	options.Started = func() {
		second := admin.TraceOptions{Duration: time.Hour, MaxRequests: 1}
		if _, err := a.RecordTrace(t.Context(), second, nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("a second recording: %v", err)
		}

		for _, r := range []client.FetchRequest{
			{Namespace: e.kept, Hashes: blockHashes(70, 2)},
			{Namespace: e.purged, Hashes: blockHashes(70, 2)},
			{Namespace: e.kept, Hashes: blockHashes(70, 3)},
			{Namespace: e.kept, Hashes: blockHashes(10, 1)},
		} {
			if _, err := e.Lookup(t.Context(), r.Namespace, r.Hashes, paging.PartSet{}); err != nil {
				t.Error(err)
			}
		}
	}

	var got []string
	summary, err := a.RecordTrace(t.Context(), options, func(r *admin.TraceRequest) error {
		got = append(got, fmt.Sprint(r.InputTokens, r.Blocks))
		return nil
	})
	if want := "[32 [0 1] 48 [0 1 2] 16 [3]]"; err != nil || fmt.Sprint(got) != want || summary.Limit != "requests" {
		t.Errorf("got %v, %+v, %v; want %s", got, summary, err, want)
	}
}
