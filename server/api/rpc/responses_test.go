package rpc

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// largeFetch returns a fetch that hits and has a response of about 256 KiB.
func largeFetch() *kvtierv1.AttachRequest {
	m := fetchMessage(packedHashes(maxInlineBlocks), 0)
	m.GetFetch().Mode = kvtierv1.FetchMode_FETCH_MODE_SET
	return m
}

// closeIfStalled runs the periodic check of every connection now.
func (n *testNode) closeIfStalled() {
	g := n.server.guard
	g.mu.Lock()
	conns := slices.Collect(maps.Keys(g.conns))
	g.mu.Unlock()

	for _, c := range conns {
		c.closeIfStalled()
	}
}

// TestClientThatStopsReadingLosesItsConnection checks that unread responses are charged to the
// tenant, and that the node closes the connection to get that memory back.
func TestClientThatStopsReadingLosesItsConnection(t *testing.T) {
	node := newTestNode(t)

	// With a fixed window, gRPC receives no more than 64 KiB that the test has not asked for.
	conn, err := grpc.NewClient("unix:"+node.listen(t, "unix", t.TempDir()+"/s"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10))
	must(t, err)
	defer conn.Close()
	node.client = kvtierv1.NewPagesServiceClient(conn)
	stream, _ := node.attach(t)

	// A client that reads keeps its connection, and so does an idle one.
	for request := range uint64(4) {
		send(t, stream, 2+request, largeFetch())
		node.closeIfStalled()
		recv(t, stream)
	}
	node.closeIfStalled()
	node.closeIfStalled()
	if held := node.RequestBytes.Used(); held != 0 {
		t.Errorf("%d bytes are still charged after all responses were read", held)
	}

	// Now leave a response unread.
	send(t, stream, 10, largeFetch())
	testutil.Eventually(t, "the unread response is charged", func() bool { return node.unsentBytes() > 128<<10 })
	if held := node.RequestBytes.Used(); held < 128<<10 {
		t.Errorf("the unread response is charged %d bytes, want at least 128 KiB", held)
	}

	testutil.Eventually(t, "the attachment is gone and its memory is released", func() bool {
		node.closeIfStalled()
		return len(node.Attachments.List()) == 0 && node.RequestBytes.Used() == 0
	})
}

// unsentBytes returns the response bytes that gRPC holds.
func (n *testNode) unsentBytes() (total int64) {
	g := n.server.guard
	g.mu.Lock()
	defer g.mu.Unlock()

	for conn := range g.conns {
		conn.mu.Lock()
		for _, c := range conn.calls {
			total += c.backlog.unsent
		}
		conn.mu.Unlock()
	}
	return total
}

// TestResponseOverBudgetFailsOnlyItsRequest checks that a response that exceeds the tenant's budget
// fails its fetch, releases its lease and leaves the stream usable.
func TestResponseOverBudgetFailsOnlyItsRequest(t *testing.T) {
	node := newTestNode(t)
	stream, _ := node.attach(t)

	// The request is under unchargedRequestBytes, so it needs no budget. Its response is larger and does.
	node.RequestBytes.SetTotal(0)
	fetch := largeFetch()
	fetch.GetFetch().BlockHashes = packedHashes(500)
	send(t, stream, 2, fetch)
	if err := kvstatus.FromDetail(recv(t, stream).GetError()); !errors.Is(err, paging.ErrUnavailable) {
		t.Fatalf("got %v, want ErrUnavailable", err)
	}
	if held := node.Hierarchy.Metrics().PinnedSets; held != 0 {
		t.Errorf("the failed fetch left %d sets of pages pinned, want 0", held)
	}

	send(t, stream, 3, fetchMessage(packedHashes(2), 0))
	if got := recv(t, stream).GetFetch().GetUsableBlocks(); got != 2 {
		t.Errorf("a small fetch got %d blocks, want 2", got)
	}
}
