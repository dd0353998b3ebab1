package rpc

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// awaitUnpinned waits until the node has no pinned pages.
func (n *testNode) awaitUnpinned(t *testing.T) {
	t.Helper()
	testutil.Eventually(t, "all pages are unpinned", func() bool { return n.Hierarchy.Metrics().LeasedBytes == 0 })
}

// Streams cancelled at arbitrary points release their pins and leave the connection usable.
func TestCancelledStreamsReleasePins(t *testing.T) {
	node := newTestNode(t)
	attachStream, _ := node.attach(t)
	for i := range testutil.Rounds(200, 2000) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		stream, err := node.client.ReadPages(ctx,
			&kvtierv1.ReadPagesRequest{NamespaceId: testNamespaceID(), BlockHashes: packedHashes(testBlocks)})
		must(t, err)
		for range 1 + i%4 {
			_, err := stream.Recv()
			must(t, err)
		}
		cancel()
	}

	node.awaitUnpinned(t)
	send(t, attachStream, 2, fetchMessage(packedHashes(1), 0))
	recv(t, attachStream)
}

// A client with gRPC's default limits can read pages, even while its tenant has no budget for
// unread responses.
func TestReadPagesWithAndWithoutBudget(t *testing.T) {
	node := newTestNode(t)
	node.storeBlocks(t, 7)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	for _, budget := range []int64{128 << 20, 0} {
		node.RequestBytes.SetTotal(budget)
		stream, err := node.client.ReadPages(ctx,
			&kvtierv1.ReadPagesRequest{NamespaceId: testNamespaceID(), BlockHashes: packedHashes(testBlocks)})
		must(t, err)

		var received []byte
		m, err := stream.Recv()
		for ; err == nil; m, err = stream.Recv() {
			received = append(received, m.GetChunk().GetData()...)
		}
		if !errors.Is(err, io.EOF) || !bytes.Equal(received, bytes.Repeat([]byte{7}, testBlocks*testPageBytes)) {
			t.Errorf("budget of %d: got %d bytes and %v, want all pages", budget, len(received), err)
		}
	}
}

// A reader that stalls is charged for the chunks that the node holds, and loses its connection and
// its pins long before its deadline.
func TestStalledReaderIsChargedAndDisconnected(t *testing.T) {
	node := newTestNode(t)
	conn, err := grpc.NewClient("unix:"+node.listen(t, "unix", t.TempDir()+"/s"),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10))
	must(t, err)
	defer conn.Close()

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	_, err = kvtierv1.NewPagesServiceClient(conn).ReadPages(ctx,
		&kvtierv1.ReadPagesRequest{NamespaceId: testNamespaceID(), BlockHashes: packedHashes(testBlocks)})
	must(t, err)

	testutil.Eventually(t, "a chunk is charged", func() bool { return node.RequestBytes.Used() > largeChunkBytes/2 })
	testutil.Eventually(t, "the memory and the pins are released", func() bool {
		if held := node.unsentBytes(); held > 3*largeChunkBytes {
			t.Fatalf("the node holds %d bytes for a stalled reader, want at most three chunks", held)
		}
		node.closeIfStalled()
		return node.RequestBytes.Used() == 0 && node.Hierarchy.Metrics().PinnedSets == 0
	})
}

// A call that succeeded without a response would make generated stubs return nothing, or fail obscurely.
func TestWriteWithoutMessagesIsInvalid(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	stream, err := newTestNode(t).client.WritePages(ctx)
	must(t, err)
	if _, err := stream.CloseAndRecv(); !errors.Is(kvstatus.Err(err), paging.ErrInvalid) {
		t.Errorf("got %v, want invalid", err)
	}
}

// A writer that stalls holds only buffers that are charged, and no reservation. Without memory for a
// batch, its blocks are stored one by one.
func TestStalledWriterHoldsOnlyChargedBuffers(t *testing.T) {
	node := newTestNode(t)
	batchMemory := node.server.pages.batchMemory
	page := make([]byte, testPageBytes)
	hashes, err := paging.UnpackHashes(packedHashes(testBlocks))
	must(t, err)

	for _, c := range []struct{ memory, wantHeld, wantStored int64 }{
		{memory: writeBatchMemory, wantHeld: 3 * testPageBytes},
		{memory: 0, wantStored: 3},
	} {
		batchMemory.SetTotal(c.memory)
		_, err := node.Hierarchy.Drop(testNamespace.ID(), hashes)
		must(t, err)
		before := node.Hierarchy.Metrics().CommittedBlocks

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		stream, err := node.client.WritePages(ctx)
		must(t, err)
		header := &kvtierv1.WritePagesHeader{NamespaceId: testNamespaceID(), BlockHashes: packedHashes(testBlocks)}
		must(t, stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Header{Header: header}}))
		for block := range uint32(4) {
			chunk := &kvtierv1.PageChunk{
				Block:     block,
				Data:      page,
				PageBytes: testPageBytes,
				Checksum:  paging.Checksum(page),
			}
			must(t, stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Chunk{Chunk: chunk}}))
		}

		testutil.Eventually(t, "the blocks are buffered or stored", func() bool {
			m := node.Hierarchy.Metrics()
			return batchMemory.Used() == c.wantHeld && m.CommittedBlocks-before == c.wantStored && m.Reservations == 0
		})
		cancel()
		testutil.Eventually(t, "the buffers are refunded", func() bool { return batchMemory.Used() == 0 })
	}
}

// A client with a full socket never receives the data that later reuses its pages' slots.
func TestStalledClientNeverSeesReusedSlots(t *testing.T) {
	t.Parallel()
	node := newTestNode(t)
	addr := node.listen(t, "tcp", "127.0.0.1:0")

	// Connect with huge flow-control windows, so that the socket fills up before gRPC stops
	// sending.
	stopped, stop := context.WithCancel(t.Context())
	socket := &stallingConn{stopped: stopped.Done(), stop: stop}
	conn, err := grpc.NewClient(
		"passthrough:"+addr,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithInitialWindowSize(1<<30),
		grpc.WithInitialConnWindowSize(1<<30),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
			socket.Conn = c
			return socket, err
		}),
	)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()

	stream, err := kvtierv1.NewPagesServiceClient(conn).ReadPages(ctx,
		&kvtierv1.ReadPagesRequest{NamespaceId: testNamespaceID(), BlockHashes: packedHashes(testBlocks)})
	if err != nil {
		t.Fatal(err)
	}

	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}

	// After the deadline the node unpins the pages. Store pages of 0xff in their place.
	node.awaitUnpinned(t)
	node.storeBlocks(t, 0xff)
	defer socket.Conn.Close()

	// Read whatever the node still sends.
	var received bytes.Buffer
	for n := int64(1); n > 0; {
		must(t, socket.SetReadDeadline(time.Now().Add(2*time.Second)))
		n, _ = received.ReadFrom(socket.Conn)
	}
	rest := received.Bytes()
	if i := bytes.Index(rest, bytes.Repeat([]byte{0xff}, 64)); i >= 0 || len(rest) == 0 {
		t.Errorf("received %d bytes, with 0xff data at offset %d; want some bytes and no such data", len(rest), i)
	}
}

// stallingConn stops reading in the middle of the first page. Close leaves the socket open for the
// test.
type stallingConn struct {
	net.Conn
	bytesRead int
	stopped   <-chan struct{}
	stop      func()
}

func (c *stallingConn) Read(b []byte) (int, error) {
	if c.bytesRead > 64<<10 {
		<-c.stopped
		return 0, io.EOF
	}
	n, err := c.Conn.Read(b[:min(len(b), 4096)])
	c.bytesRead += n
	return n, err
}

func (c *stallingConn) Close() error {
	c.stop()
	return nil
}
