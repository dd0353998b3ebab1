package rpc

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	testBlocks    = 16
	testPageBytes = 1 << 20 // larger than gRPC's write buffer, so that a write can block mid-page
)

// testNamespace has one part per block, with pages of testPageBytes.
var testNamespace = func() *paging.Namespace {
	ns := tiertest.Namespace(0)
	ns.Tenant = auth.DefaultTenant
	ns.Layout.Parts = []paging.Part{{Name: "kv", PageBytes: testPageBytes, BlocksPerPage: 1}}
	return ns
}()

func testNamespaceID() []byte { return new(testNamespace.ID())[:] }

// slowPeers is a fake cluster. It reports every block whose hash starts with 0xff as held by a
// peer, and delivers such blocks only once the channel is closed.
type slowPeers chan struct{}

func (slowPeers) Locate(_ paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet) {
	for i, h := range hashes {
		if h[0] == 0xff {
			parts[i] = paging.PartsOf(0)
		}
	}
}

func (slowPeers) AskToKeep(context.Context, tier.Offer) []paging.BlockHash { return nil }

func (slowPeers) HasUnreachableHolder(paging.NamespaceID, paging.BlockHash) bool { return false }

// Forecast implements tier.Peers.
func (slowPeers) Forecast(context.Context, paging.NamespaceID, []paging.BlockHash, time.Time) tier.PeerForecast {
	return tier.PeerForecast{}
}

func (p slowPeers) FetchRemote(
	ctx context.Context,
	_ paging.NamespaceID,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) {
	select {
	case <-p:
	case <-ctx.Done():
	}
	for i, page := range pages {
		done(i, paging.Checksum(page.Dst), ctx.Err())
	}
}

// testNode is a Server over a real RAM tier. It starts with the blocks packedHashes(testBlocks),
// whose pages are filled with zeros.
type testNode struct {
	Config
	server    *Server
	slowPeers slowPeers
	client    kvtierv1.PagesServiceClient
}

// must fails the test if err is not nil.
func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newTestNode starts a testNode on a Unix socket and connects a client to it.
func newTestNode(t testing.TB) *testNode {
	t.Helper()
	cfg := config.Config{RAMBytes: 64 << 20, StagingBytes: 1 << 20, ShutdownTimeout: time.Second}.WithDefaults()
	arena, err := ram.Open(t.Context(), ram.Config{BudgetBytes: int64(cfg.RAMBytes)})
	must(t, err)
	n := &testNode{slowPeers: make(slowPeers)}
	n.Config = Config{
		Admin:            kvtierv1.UnimplementedAdminServiceServer{},
		Logger:           slog.New(slog.DiscardHandler),
		Accounts:         auth.NewAccounts(nil, 0),
		Denials:          auth.NewDenials(slog.New(slog.DiscardHandler)),
		Gate:             conngate.NewGate(conngate.Limits{Conns: 16, Timeout: time.Minute}),
		MaxConnections:   64,
		MaxAttachments:   64,
		MaxCallsInFlight: 64,
	}
	n.RequestBytes = n.Accounts.NewLimiter(128 << 20)

	n.Hierarchy, err = tier.Open(t.Context(),
		tier.Config{Arena: arena, MaxPageBytes: arena.MaxPageBytes(), Peers: n.slowPeers})
	must(t, err)
	n.Attachments = attach.NewManager(
		attach.Options{
			Config:    cfg,
			Hierarchy: n.Hierarchy,
			RAM:       arena,
			Accounts:  n.Accounts,
			Logger:    slog.New(slog.DiscardHandler),
		},
	)
	t.Cleanup(func() {
		n.Attachments.Close()
		must(t, errors.Join(n.Hierarchy.Close(context.Background()), arena.Close()))
	})

	_, err = n.Hierarchy.RegisterNamespace(testNamespace)
	must(t, err)
	n.storeBlocks(t, 0)

	n.Locator = &locate.Locator{Hierarchy: n.Hierarchy}
	n.server = New(n.Config)
	path := n.listen(t, "unix", filepath.Join(t.TempDir(), "s"))
	conn, err := grpc.NewClient("unix:"+path, grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	t.Cleanup(func() { conn.Close() })
	n.client = kvtierv1.NewPagesServiceClient(conn)
	return n
}

// storeBlocks replaces the node's blocks with pages of the given byte.
func (n *testNode) storeBlocks(t testing.TB, content byte) {
	t.Helper()
	hashes, err := paging.UnpackHashes(packedHashes(testBlocks))
	must(t, err)
	_, err = n.Hierarchy.Drop(testNamespace.ID(), hashes)
	must(t, err)
	r, _, _, err := n.Hierarchy.Reserve(t.Context(),
		tier.ReserveRequest{Namespace: testNamespace.ID(), Hashes: hashes, Deadline: time.Now().Add(time.Hour)})
	must(t, err)
	defer r.Abort()

	page := bytes.Repeat([]byte{content}, testPageBytes)
	for row := range hashes {
		_, err := r.Commit(t.Context(), []tier.CommitRow{{Row: row, Src: [][]byte{page}}}, tier.CommitOptions{})
		must(t, err)
	}
}

// listen serves on another address until the test ends, and returns the bound address.
func (n *testNode) listen(t testing.TB, network, address string) string {
	t.Helper()
	l, err := net.Listen(network, address)
	must(t, err)
	served := make(chan error, 1)
	go func() { served <- n.server.Serve(l) }()
	t.Cleanup(func() {
		n.server.Stop(t.Context())
		if err := <-served; !errors.Is(err, grpc.ErrServerStopped) {
			must(t, err)
		}
	})
	return l.Addr().String()
}

type clientStream = kvtierv1.PagesService_AttachClient

// attach opens an Attach stream and returns it with the attachment ID.
func (n *testNode) attach(t testing.TB) (clientStream, []byte) {
	t.Helper()
	stream, err := n.client.Attach(t.Context())
	must(t, err)
	hello := &kvtierv1.Hello{ProtocolVersion: wire.ProtocolVersion, GroupId: "g", GroupSecret: make([]byte, 16)}
	send(t, stream, 1, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Hello{Hello: hello}})
	m := recv(t, stream)
	if m.GetWelcome() == nil || m.GetRequestId() != 1 {
		t.Fatalf("response to hello: got %v, want a welcome for request 1", m)
	}
	return stream, m.GetWelcome().GetAttachment()
}

// awaitDetached waits until the node has no attachments.
func (n *testNode) awaitDetached(t testing.TB) {
	t.Helper()
	testutil.Eventually(t, "the attachment is gone", func() bool { return len(n.Attachments.List()) == 0 })
}

// releaseMessage wraps r as a stream message.
func releaseMessage(r *kvtierv1.ReleaseRequest) *kvtierv1.AttachRequest {
	return &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Release{Release: r}}
}

// send sends m with the given request ID. ID 0 asks for no response.
func send(t testing.TB, stream clientStream, id uint64, m *kvtierv1.AttachRequest) {
	t.Helper()
	m.RequestId = id
	if err := stream.Send(m); err != nil {
		t.Fatal(err)
	}
}

// recv returns the next response or event of the stream.
func recv(t testing.TB, stream clientStream) *kvtierv1.AttachResponse {
	t.Helper()
	m, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// fetchMessage returns a stream message that fetches packed hashes from the test namespace.
func fetchMessage(hashes []byte, timeout time.Duration) *kvtierv1.AttachRequest {
	return &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Fetch{Fetch: &kvtierv1.FetchRequest{
		NamespaceId: testNamespaceID(), BlockHashes: hashes, Timeout: durationpb.New(timeout),
	}}}
}

// unstoredHash returns the packed hash of a block that neither the node nor its peers have.
func unstoredHash() []byte { return packedHashes(65)[64*paging.HashBytes:] }

// slowHashes returns two packed hashes, of which the first must come from slowPeers.
func slowHashes() []byte {
	b := packedHashes(2)
	b[0] = 0xff
	return b
}

// TestStreamServesEachMessageType sends fetch, renew and release requests over one stream.
func TestStreamServesEachMessageType(t *testing.T) {
	node := newTestNode(t)
	stream, _ := node.attach(t)

	send(t, stream, 2, fetchMessage(packedHashes(3), 0))
	first := recv(t, stream).GetFetch()
	if first.GetUsableBlocks() != 3 || len(first.GetSlots()) != 3*paging.SlotBytes ||
		first.GetLeaseTtl().AsDuration() != time.Minute {
		t.Errorf("fetch: got %v, want 3 blocks, 3 slots and a lease of one minute", first)
	}

	// The reused response must not carry anything over from the previous one.
	send(t, stream, 3, fetchMessage(packedHashes(1), 0))
	second := recv(t, stream).GetFetch()
	if second.GetLeaseId() == first.GetLeaseId() || len(second.GetSlots()) != paging.SlotBytes ||
		len(second.GetTiers()) != 1 {
		t.Errorf("second fetch: got %v, want a new lease on one block", second)
	}

	// A miss carries no lease or slots from the earlier hits.
	send(t, stream, 3, fetchMessage(unstoredHash(), 0))
	miss := recv(t, stream).GetFetch()
	if miss.GetLeaseId() != 0 || len(miss.GetSlots()) != 0 || miss.GetLeaseTtl() != nil {
		t.Errorf("miss after a hit: got %v, want no lease or slots", miss)
	}

	// A renew reports the lease IDs that it does not know.
	renew := &kvtierv1.RenewRequest{LeaseIds: []uint64{first.GetLeaseId(), 50}}
	send(t, stream, 4, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: renew}})
	if got := recv(t, stream).GetRenew().GetUnknown(); !slices.Equal(got, []uint64{50}) {
		t.Errorf("renew: unknown %v, want [50]", got)
	}

	// A release without a request ID takes effect but gets no response.
	send(t, stream, 0, releaseMessage(&kvtierv1.ReleaseRequest{LeaseIds: []uint64{first.GetLeaseId()}}))
	send(t, stream, 5, releaseMessage(&kvtierv1.ReleaseRequest{LeaseIds: []uint64{second.GetLeaseId()}}))
	if m := recv(t, stream); m.GetRequestId() != 5 || m.GetRelease() == nil || node.Attachments.Stats().Leases != 0 {
		t.Errorf("release: %v, want only a response to request 5 and no leases left", m)
	}

	// Invalid requests get an error and leave the stream open.
	send(t, stream, 8, fetchMessage(packedHashes(2)[:33], 0))
	if got := recv(t, stream); got.GetError().GetCode() != kvtierv1.ErrorCode_ERROR_CODE_INVALID {
		t.Errorf("truncated hashes: got %v, want INVALID", got)
	}

	// Closing the stream ends the attachment.
	if err := stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
	node.awaitDetached(t)
}

// TestSlowFetchDoesNotBlockStream checks that a cache hit is answered while an earlier fetch still
// waits for a peer.
func TestSlowFetchDoesNotBlockStream(t *testing.T) {
	node := newTestNode(t)
	stream, _ := node.attach(t)
	send(t, stream, 2, fetchMessage(slowHashes(), time.Minute))
	send(t, stream, 3, fetchMessage(packedHashes(2), time.Minute))
	if m := recv(t, stream); m.GetRequestId() != 3 {
		t.Errorf("first response is for request %d, want 3", m.GetRequestId())
	}
	close(node.slowPeers)
	if m := recv(t, stream); m.GetRequestId() != 2 || m.GetFetch().GetUsableBlocks() != 2 {
		t.Errorf("second response: got %v, want 2 blocks for request 2", m)
	}
}

// A fetch that is too long to be served inline counts as failed if it cannot be decoded.
func TestInvalidSlowFetchIsCounted(t *testing.T) {
	node := newTestNode(t)
	stream, _ := node.attach(t)
	truncatedHashes := make([]byte, maxInlineBlocks*paging.HashBytes+1)
	send(t, stream, 2, fetchMessage(truncatedHashes, time.Minute))
	if m := recv(t, stream); m.GetError() == nil {
		t.Fatalf("fetch with a truncated hash: got %v, want an error", m)
	}

	failures := node.server.pages.metrics.fetch.errors.WithLabelValues("stream/Fetch", "InvalidArgument")
	testutil.Eventually(t, "the failure is counted", func() bool {
		var sample dto.Metric
		return failures.Write(&sample) == nil && sample.GetCounter().GetValue() == 1
	})
}

// TestSlowFetchesAreBoundedAndEndAtTheirTimeout checks that a stream refuses more than
// maxSlowFetches waiting fetches, and that a fetch reports misses when it times out.
func TestSlowFetchesAreBoundedAndEndAtTheirTimeout(t *testing.T) {
	stream, _ := newTestNode(t).attach(t)
	for i := range maxSlowFetches {
		send(t, stream, uint64(2+i), fetchMessage(slowHashes(), time.Minute))
	}

	send(t, stream, 1000, fetchMessage(slowHashes(), time.Minute))
	m := recv(t, stream)
	if m.GetRequestId() != 1000 || m.GetError().GetCode() != kvtierv1.ErrorCode_ERROR_CODE_UNAVAILABLE ||
		m.GetError().GetRetryAfter() == nil {
		t.Errorf("fetch over the limit: got %v, want UNAVAILABLE with a retry delay", m)
	}

	stream, _ = newTestNode(t).attach(t)
	send(t, stream, 2, fetchMessage(slowHashes(), time.Millisecond))
	if m := recv(t, stream); len(m.GetFetch().GetMisses()) == 0 || m.GetFetch().GetLeaseId() != 0 {
		t.Errorf("fetch that timed out: got %v, want misses and no lease", m)
	}
}

func TestWaitingLoadsLeaveHalfOfRequestMemory(t *testing.T) {
	node := newTestNode(t)
	stream, _ := node.attach(t)
	hashes := slowHashes()
	for i := range 8192 { // blocks that nobody has, which make the request large enough to be charged
		unstored := paging.BlockHash{8: 1, 9: byte(i), 10: byte(i >> 8)}
		hashes = append(hashes, unstored[:]...)
	}
	fetchForLoad := func(id uint64) {
		m := fetchMessage(hashes, time.Minute)
		m.GetFetch().Load = &kvtierv1.Load{Id: id, DueUnixMicros: 1}
		send(t, stream, id, m)
	}

	// This stands for the loads that are already waiting.
	must(t, node.RequestBytes.TryAcquire(testNamespace.Tenant, 65<<20))
	fetchForLoad(2)
	if m := recv(t, stream); m.GetError().GetRetryAfter() == nil {
		t.Errorf("above the half: got %v, want an error with a retry delay", m)
	}

	node.RequestBytes.Release(testNamespace.Tenant, 65<<20)
	close(node.slowPeers)
	fetchForLoad(3)
	if m := recv(t, stream); m.GetFetch().GetUsableBlocks() != 2 {
		t.Errorf("below the half: got %v, want 2 blocks", m)
	}
}

// The stream delivers each kind of event: new extents, revocations, prefetch progress and shutdown.
func TestStreamDeliversEvents(t *testing.T) {
	node := newTestNode(t)
	stream, attachment := node.attach(t)

	// Connecting to the fd socket makes the node announce its shared memory extents.
	fdSocket := filepath.Join(t.TempDir(), "fd")
	l, err := shm.ListenFD(fdSocket, 0o600, -1)
	must(t, err)
	defer l.Close()

	node.Attachments.StartFDServer(l)
	fdConn, err := shm.DialFD(t.Context(), fdSocket)
	must(t, err)
	defer fdConn.Close()

	must(t, fdConn.SendHello(t.Context(), [16]byte(attachment)))

	// An overdue lease is revoked, and ends when the engine acknowledges that.
	send(t, stream, 2, fetchMessage(packedHashes(1), 0))
	leases := []uint64{recv(t, stream).GetFetch().GetLeaseId()}
	node.Attachments.Sweep(time.Now().Add(time.Hour))
	if e := recv(t, stream).GetRevocation(); !slices.Equal(e.GetLeaseIds(), leases) {
		t.Errorf("revocation: got %v, want the lease revoked", e)
	}

	send(t, stream, 0,
		&kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Revoked{Revoked: &kvtierv1.Revoked{LeaseIds: leases}}})
	testutil.Eventually(t, "the revoked lease ends", func() bool { return node.Attachments.Stats().Leases == 0 })

	// A prefetch does not wait for the arena to grow, so free a slot for it.
	_, err = node.Hierarchy.Drop(testNamespace.ID(), []paging.BlockHash{{1}})
	must(t, err)
	prefetch, err := node.client.Prefetch(
		t.Context(),
		&kvtierv1.PrefetchRequest{
			Attachment:  attachment,
			NamespaceId: testNamespaceID(),
			BlockHashes: slowHashes()[:32],
			Timeout:     durationpb.New(time.Minute),
		},
	)
	if err != nil || prefetch.GetAdmittedBlocks() != 1 {
		t.Fatalf("prefetch: got %v, %v; want one block admitted", prefetch, err)
	}

	close(node.slowPeers)
	const bytesPerIndex = 4 // Ready packs block indexes as uint32
	progress := recv(t, stream).GetPrefetch()
	if progress.GetTicket() != prefetch.GetTicket() || len(progress.GetReady()) != bytesPerIndex ||
		!progress.GetDone() {
		t.Errorf("prefetch event: got %v, want the prefetch done with one block ready", progress)
	}

	// The shutdown notice arrives before the stream ends.
	node.Attachments.BeginShutdown()
	if e := recv(t, stream).GetStopping().GetTimeout().AsDuration(); e != time.Second {
		t.Errorf("stopping within %v, want 1s", e)
	}
	if _, err := stream.Recv(); err == nil {
		t.Error("the stream is still open after shutdown began")
	}
	must(t, fdConn.Close())
	node.awaitDetached(t)
}

// Each protocol violation ends the stream with an error that identifies it.
func TestProtocolViolationsEndStream(t *testing.T) {
	hello := &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Hello{Hello: &kvtierv1.Hello{
		ProtocolVersion: wire.ProtocolVersion,
	}}}
	fetch := fetchMessage(packedHashes(1), 0) // has no request ID
	empty := &kvtierv1.AttachRequest{}

	type messages = []*kvtierv1.AttachRequest
	for _, test := range []struct {
		name     string
		messages messages
		wantErr  error
		wantText string
	}{
		{"fetch before hello", messages{fetch}, paging.ErrInvalid, "must start with a hello"},
		{"empty message before hello", messages{empty}, paging.ErrInvalid, "must start with a hello"},

		{"second hello", messages{hello, hello}, paging.ErrInvalid, "duplicate hello"},
		{"empty message after hello", messages{hello, empty}, paging.ErrInvalid, "empty attach message"},
		{"fetch without request ID", messages{hello, fetch}, paging.ErrInvalid, "fetch requires a request_id"},
	} {
		stream, err := newTestNode(t).client.Attach(t.Context())
		must(t, err)
		for _, m := range test.messages {
			if err := stream.Send(m); err != nil {
				break // the server has ended the stream; Recv reports why
			}
		}

		// Skip the welcome, if there is one.
		for err == nil {
			_, err = stream.Recv()
		}
		if err = kvstatus.Err(err); !errors.Is(err, test.wantErr) || !strings.Contains(err.Error(), test.wantText) {
			t.Errorf("%s: the stream ended with %v, want %v with %q", test.name, err, test.wantErr, test.wantText)
		}
	}
}
