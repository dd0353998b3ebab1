package rpc

import (
	"bytes"
	"context"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// marshalChunk encodes a chunk with pageCodec. The result holds the message's head, and then the
// tracked data buffer.
func marshalChunk(t *testing.T, tracker *chunkTracker, data []byte, c wire.Chunk) mem.BufferSlice {
	t.Helper()
	c.Bytes = uint64(len(data))
	b, err := pageCodec{encoding.GetCodecV2("proto")}.Marshal(&chunkMessage{Chunk: c, data: data, tracker: tracker})
	must(t, err)
	return b
}

// TestChunkEncodingMatchesProtobuf checks that the hand-encoded chunk decodes as an ordinary
// ReadPagesResponse.
func TestChunkEncodingMatchesProtobuf(t *testing.T) {
	for _, data := range [][]byte{{7}, bytes.Repeat([]byte{1, 2, 3}, 5000)} {
		want := wire.Chunk{
			Block:     9,
			Part:      63,
			Offset:    1 << 20,
			PageBytes: 1 << 21,
			Checksum:  ^uint64(0),
			Bytes:     uint64(len(data)),
		}

		b := marshalChunk(t, newChunkTracker(), data, want).Materialize()
		var m kvtierv1.ReadPagesResponse
		if err := proto.Unmarshal(b, &m); err != nil {
			t.Fatal(err)
		}

		c := m.GetChunk()
		got := wire.Chunk{
			Block:     int(c.GetBlock()),
			Part:      int(c.GetPart()),
			Offset:    c.GetOffset(),
			PageBytes: c.GetPageBytes(),
			Checksum:  c.GetChecksum(),
			Bytes:     uint64(len(c.GetData())),
		}

		if got != want || !bytes.Equal(c.GetData(), data) {
			t.Errorf("decoded %+v, want %+v", got, want)
		}
	}
}

// TestChunkTrackerWait checks how long pages stay pinned for each way in which gRPC can treat a
// buffer, and that the connection is closed only if a write is stuck.
func TestChunkTrackerWait(t *testing.T) {
	for _, c := range []struct {
		name         string
		cancelled    bool
		grpcHasBytes bool          // gRPC has obtained the bytes
		freeAfter    time.Duration // 0 if gRPC never frees the buffer
		want         time.Duration // how long wait blocks
	}{
		{name: "slow client", grpcHasBytes: true, freeAfter: time.Hour, want: time.Hour},
		{name: "cancelled before gRPC read the bytes", cancelled: true},
		{name: "freed after cancel", cancelled: true, grpcHasBytes: true, freeAfter: time.Second, want: time.Second},
		{name: "stuck in a write", cancelled: true, grpcHasBytes: true, want: stuckWriteTimeout},
	} {
		synctest.Test(t, func(t *testing.T) {
			// Send two chunks. The first is freed normally, and the second is still queued.
			tracker := newChunkTracker()
			page := make([]byte, 4096)
			marshalChunk(t, tracker, page, wire.Chunk{}).Free()
			queued := marshalChunk(t, tracker, page, wire.Chunk{})[1]
			serverEnd, clientEnd := net.Pipe()
			defer clientEnd.Close()

			// Simulate gRPC's writer, blocked on a client that does not read.
			conn := newTrackedConn(serverEnd, serverEnd)
			go func() { _, _ = conn.Write([]byte("never read")) }()

			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			if c.cancelled {
				cancel()
			}
			if c.grpcHasBytes {
				queued.ReadOnlyData()
			}
			if c.freeAfter > 0 {
				time.AfterFunc(c.freeAfter, queued.Free)
			}

			start := time.Now()
			tracker.wait(ctx, conn)
			if took := time.Since(start); took != c.want {
				t.Errorf("%s: unpinned after %v, want %v", c.name, took, c.want)
			}

			// The slot is reused now. A late read must still see the original page.
			page[0] = 0xff
			if !c.grpcHasBytes && queued.ReadOnlyData()[0] != 0 {
				t.Errorf("%s: gRPC can still read the unpinned page", c.name)
			}

			time.Sleep(time.Minute)
			if closed := serverEnd.SetDeadline(time.Time{}) != nil; closed != (c.want == stuckWriteTimeout) {
				t.Errorf("%s: connection closed = %v, want %v", c.name, closed, !closed)
			}
		})
	}
	newChunkTracker().wait(t.Context(), nil) // nothing was sent
}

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

	// Normally the node has closed the connection. It stays open if the writer blocked between two
	// pages, so also stop once no more data arrives.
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
