package admin

import (
	"context"
	"errors"
	"net"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fakeAdminService returns fixed responses. ListTiers is always denied, and ListNodes hangs.
type fakeAdminService struct {
	kvtierv1.UnimplementedAdminServiceServer
	lastListRequest *kvtierv1.ListBlocksRequest // the most recent ListBlocks request
}

func (*fakeAdminService) ListTiers(context.Context, *kvtierv1.ListTiersRequest) (*kvtierv1.ListTiersResponse, error) {
	return nil, kvstatus.Status(paging.ErrDenied)
}

func (n *fakeAdminService) ListBlocks(
	_ context.Context,
	r *kvtierv1.ListBlocksRequest,
) (*kvtierv1.ListBlocksResponse, error) {
	n.lastListRequest = r
	return &kvtierv1.ListBlocksResponse{Blocks: []*kvtierv1.BlockInfo{{}}, NextPageToken: "next"}, nil
}

func (*fakeAdminService) ListNodes(
	ctx context.Context,
	_ *kvtierv1.ListNodesRequest,
) (*kvtierv1.ListNodesResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (*fakeAdminService) DrainNode(_ *kvtierv1.DrainNodeRequest, stream kvtierv1.AdminService_DrainNodeServer) error {
	proposal := &kvtierv1.DrainNodeResponse_Proposal{Proposal: &kvtierv1.PlanProposal{}}
	status := &kvtierv1.DrainNodeResponse_Status{Status: &kvtierv1.PlanStatus{}}
	return errors.Join(
		stream.Send(&kvtierv1.DrainNodeResponse{Message: proposal}),
		stream.Send(&kvtierv1.DrainNodeResponse{Message: status}))
}

func (*fakeAdminService) VerifyClaims(
	context.Context,
	*kvtierv1.VerifyClaimsRequest,
) (*kvtierv1.VerifyClaimsResponse, error) {
	return &kvtierv1.VerifyClaimsResponse{}, nil
}

func (*fakeAdminService) ScrubPages(
	context.Context,
	*kvtierv1.ScrubPagesRequest,
) (*kvtierv1.ScrubPagesResponse, error) {
	return &kvtierv1.ScrubPagesResponse{Pages: 3}, nil
}

func (*fakeAdminService) RecordTrace(
	_ *kvtierv1.RecordTraceRequest,
	stream kvtierv1.AdminService_RecordTraceServer,
) error {
	return errors.Join(
		stream.Send(&kvtierv1.RecordTraceResponse{Request: &kvtierv1.TraceRequest{}}),
		stream.Send(&kvtierv1.RecordTraceResponse{Limit: "requests"}))
}

// openTestAdmin starts a fake service on a Unix socket and returns a client that is connected to
// it.
func openTestAdmin(t *testing.T, callTimeout time.Duration) (*Client, *fakeAdminService) {
	t.Helper()
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}

	node := &fakeAdminService{}
	server := grpc.NewServer()
	kvtierv1.RegisterAdminServiceServer(server, node)
	done := make(chan error)
	go func() { done <- server.Serve(l) }()
	a, err := Open(client.Config{Socket: socket, CallTimeout: callTimeout})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := a.Close(); err != nil {
			t.Error(err)
		}
		server.Stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return a, node
}

// The client converts requests to their wire form.
func TestRequestsAreEncoded(t *testing.T) {
	t.Parallel()

	a, node := openTestAdmin(t, time.Minute)
	blocks, next, err := a.Blocks(t.Context(),
		BlocksRequest{
			Selector: paging.Selector{
				Namespace: paging.NamespaceID{9},
			},
			Tier:      paging.TierRAM,
			Limit:     5,
			PageToken: "here",
		})
	if err != nil || next != "next" || len(blocks) != 1 {
		t.Fatalf("Blocks = %v, %q, %v; want one block and a page token", blocks, next, err)
	}
	r := node.lastListRequest
	if r.GetPageSize() != 5 || r.GetPageToken() != "here" || r.GetTier() != kvtierv1.Tier_TIER_RAM ||
		r.GetNamespaceId()[0] != 9 {
		t.Errorf("the service received %v, want the fields of the BlocksRequest", r)
	}
}

func TestCallbacksMayBeNil(t *testing.T) {
	t.Parallel()

	a, _ := openTestAdmin(t, time.Minute)
	if last, err := a.Drain(t.Context(), "a", PlanOptions{}, false /* dryRun */, nil); err != nil || last == nil {
		t.Errorf("Drain = %v, %v; want the final status", last, err)
	}
	if v, err := a.Verify(t.Context(), nil, VerifyOptions{Scrub: true}, nil); err != nil || v.ScrubbedPages != 3 {
		t.Errorf("Verify = %+v, %v; want 3 scrubbed pages", v, err)
	}
	if summary, err := a.RecordTrace(t.Context(), TraceOptions{}, nil); err != nil || summary.Requests != 1 {
		t.Errorf("RecordTrace = %+v, %v; want 1 request", summary, err)
	}
}

// Each kind of failure matches its sentinel error.
func TestAdminErrors(t *testing.T) {
	t.Parallel()

	a, _ := openTestAdmin(t, time.Minute)
	if _, err := a.Tiers(t.Context()); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("denied call: got %v, want ErrDenied", err)
	}

	shortTimeout, _ := openTestAdmin(t, 10*time.Millisecond)
	_, err := shortTimeout.Nodes(t.Context())
	if !errors.Is(err, paging.ErrExpired) && !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("unresponsive node: got %v, want a timeout", err)
	}
	if _, err := Open(client.Config{}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("empty config: got %v, want ErrInvalid", err)
	}

	withoutNode, err := Open(client.Config{Socket: filepath.Join(t.TempDir(), "absent")})
	if err != nil {
		t.Fatal(err)
	}
	defer withoutNode.Close()

	if _, err := withoutNode.Status(t.Context()); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("no node: got %v, want ErrUnavailable", err)
	}
}
