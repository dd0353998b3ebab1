package admin

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// fakeAdminService returns fixed responses. ListTiers is always denied, and ListAttachments hangs.
type fakeAdminService struct {
	kvtierv1.UnimplementedAdminServiceServer
	lastListRequest *kvtierv1.ListBlocksRequest // the most recent ListBlocks request
}

func (*fakeAdminService) GetStatus(context.Context, *kvtierv1.GetStatusRequest) (*kvtierv1.GetStatusResponse, error) {
	return &kvtierv1.GetStatusResponse{
		Node:     []byte{0xab, 0xcd},
		State:    "ready",
		Tiers:    []*kvtierv1.TierStatus{{Tier: kvtierv1.Tier_TIER_NVME, Pages: 7}},
		Counters: map[string]float64{"kvtier_x_total": 3},
		Config:   []*kvtierv1.ConfigValue{{Name: "ram", Value: "1GiB", Origin: "flag"}},
	}, nil
}

func (*fakeAdminService) ListTiers(context.Context, *kvtierv1.ListTiersRequest) (*kvtierv1.ListTiersResponse, error) {
	return nil, kvstatus.Status(paging.ErrDenied)
}

func (n *fakeAdminService) ListBlocks(
	_ context.Context,
	r *kvtierv1.ListBlocksRequest,
) (*kvtierv1.ListBlocksResponse, error) {
	n.lastListRequest = r
	return &kvtierv1.ListBlocksResponse{Blocks: []*kvtierv1.BlockInfo{{
		BlockHash: []byte{1, 2},
		Tiers:     []kvtierv1.Tier{kvtierv1.Tier_TIER_RAM, kvtierv1.Tier_TIER_NVME},
		Idle:      durationpb.New(1500 * time.Millisecond),
	}}, NextPageToken: "next"}, nil
}

func (*fakeAdminService) GetBlock(_ context.Context, r *kvtierv1.GetBlockRequest) (*kvtierv1.GetBlockResponse, error) {
	p := &kvtierv1.PageInfo{Checksum: 0xbeef, Tier: kvtierv1.Tier_TIER_RAM}
	if r.GetVerify() {
		p.Verdict = "ok"
	}
	return &kvtierv1.GetBlockResponse{
		Block: &kvtierv1.BlockInfo{BlockHash: []byte{1}},
		Pages: []*kvtierv1.PageInfo{p},
	}, nil
}

func (*fakeAdminService) ListAttachments(
	ctx context.Context,
	_ *kvtierv1.ListAttachmentsRequest,
) (*kvtierv1.ListAttachmentsResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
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

// The client converts requests to their wire form, and responses to the types that the CLI prints.
func TestResponsesAreDecoded(t *testing.T) {
	t.Parallel()

	a, node := openTestAdmin(t, time.Minute)
	s, err := a.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if s.Node != "abcd" || s.Tiers[0].Tier != "nvme" || s.Tiers[0].Pages != 7 || s.Counters["kvtier_x_total"] != 3 ||
		s.Config[0].Origin != "flag" {
		t.Errorf("Status = %+v, want the values that the fake service sent", s)
	}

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

	text, err := json.Marshal(blocks[0])
	if err != nil || !strings.Contains(string(text), `"name":"0102"`) ||
		!strings.Contains(string(text), `"tiers":["ram","nvme"]`) ||
		!strings.Contains(string(text), `"idle_s":1.5`) {
		t.Errorf("block as JSON = %s, %v; want a hex name, tier names and idle seconds", text, err)
	}

	_, pages, err := a.Block(t.Context(), "01", true /* verify */)
	if err != nil || pages[0].Checksum != "000000000000beef" || pages[0].Verdict != "ok" {
		t.Errorf("Block returned pages %+v, %v; want checksum beef and verdict ok", pages, err)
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
	_, err := shortTimeout.Attachments(t.Context())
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
