package server_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// Such lists would take up to forty times their size once decoded.
func TestLongListsAreRefused(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	reports := &kvtierv1.LookupReports{Reports: slices.Repeat([]*kvtierv1.LookupReport{{}}, 1<<18)}
	for name, req := range map[string]*kvtierv1.AttachRequest{
		"messages": {Message: &kvtierv1.AttachRequest_Lookups{Lookups: reports}},
		"numbers":  {Message: &kvtierv1.AttachRequest_Revoked{Revoked: &kvtierv1.Revoked{LeaseIds: make([]uint64, 1<<18)}}},
	} {
		e := n.attachRaw(t, "", &kvtierv1.Hello{})
		_ = e.stream.Send(req) // the next call reports why the stream has ended
		if _, err := e.callRenew(&kvtierv1.RenewRequest{}); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("a long list of %s: got %v, want ErrInvalid", name, err)
		}
	}
}

// A write keeps its header for as long as its client leaves the stream open.
func TestOpenWritesCountAgainstRequestMemory(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, "", &kvtierv1.Hello{})
	header := &kvtierv1.WritePagesHeader{
		NamespaceId: e.register(4096, onePart),
		BlockHashes: packHashes(blockHashes(0, 1<<15)),
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()

	// The stream takes a receive buffer from the staging pool once it has decoded its header.
	staging := n.RAM().StagingAvailable()
	stream := must(e.pages.WritePages(ctx))
	if err := stream.Send(
		&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Header{Header: header}},
	); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the header is decoded", func() bool { return n.RAM().StagingAvailable() < staging })
	if charged := n.Metrics().RPC.RequestBytes; charged < 1<<20 {
		t.Errorf("a header of 1 MiB is charged %d bytes", charged)
	}

	cancel()
	testutil.Eventually(t, "the header is refunded", func() bool { return n.Metrics().RPC.RequestBytes == 0 })
}
