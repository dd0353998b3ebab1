package rpc

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/tap"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kvtier/kvtier/paging"
)

// These tests check the assumptions listed in grpcinternals.go against a plain gRPC server. If one
// fails after an upgrade of grpc-go, the node no longer bounds the memory of hostile callers.

// rawClient speaks HTTP/2 to a plain gRPC server. Its flow-control window is zero.
type rawClient struct {
	*http2.Framer // writes to pending
	t             *testing.T
	conn          net.Conn
	server        *observedListener
	pending       bytes.Buffer
	flushed       int
}

// observedListener records how far each read of its one connection got.
type observedListener struct {
	net.Listener
	mu       sync.Mutex
	readEnds []int
}

type observedConn struct {
	net.Conn
	listener *observedListener
	offset   int
}

func (l *observedListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	return &observedConn{Conn: conn, listener: l}, err
}

func (l *observedListener) reads() []int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.readEnds)
}

func (c *observedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.offset += n
	c.listener.mu.Lock()
	defer c.listener.mu.Unlock()
	c.listener.readEnds = append(c.listener.readEnds, c.offset)
	return n, err
}

// dialPlainServer serves every call with handler, and connects to it. It needs a synctest bubble.
func dialPlainServer(t *testing.T, handler func(grpc.ServerStream), opts ...grpc.ServerOption) *rawClient {
	pipe := bufconn.Listen(1 << 20)
	c := &rawClient{t: t, server: &observedListener{Listener: pipe}}
	server := grpc.NewServer(append(opts, grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		handler(stream)
		return nil
	}))...)
	go func() { _ = server.Serve(c.server) }()
	t.Cleanup(server.Stop)

	var err error
	c.conn, err = pipe.Dial()
	must(t, err)
	t.Cleanup(func() { c.conn.Close() })
	go func() { _, _ = io.Copy(io.Discard, c.conn) }()

	c.pending.WriteString(http2.ClientPreface)
	c.Framer = http2.NewFramer(&c.pending, nil)
	must(t, c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize}))
	return c
}

// startCall adds the headers of a call whose requests have the given encoding.
func (c *rawClient) startCall(stream uint32, compression string) {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{
		{":method", "POST"}, {":scheme", "http"}, {":path", "/s/m"}, {":authority", "n"},
		{"content-type", "application/grpc"}, {"grpc-encoding", compression},
	} {
		must(c.t, encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
	}
	must(c.t, c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: block.Bytes(), EndHeaders: true}))
}

// offset returns the number of bytes added so far.
func (c *rawClient) offset() int { return c.flushed + c.pending.Len() }

// flush sends the added frames in one write, and waits until the server is idle.
func (c *rawClient) flush() {
	n, err := c.pending.WriteTo(c.conn)
	must(c.t, err)
	c.flushed += int(n)
	synctest.Wait()
}

// Assumption 1.
func TestGRPCReadsOneFrameAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c *rawClient
		var readAtTap []int
		onTap := func(ctx context.Context, _ *tap.Info) (context.Context, error) {
			if _, ok := peer.FromContext(ctx); !ok {
				t.Error("the tap's context has no peer")
			}
			readAtTap = append(readAtTap, slices.Max(c.server.reads()))
			return ctx, nil
		}
		c = dialPlainServer(t, func(s grpc.ServerStream) { <-s.Context().Done() },
			grpc.ReadBufferSize(0), grpc.InTapHandle(onTap))

		var callEnds, dataHeaderEnds []int
		for stream := uint32(1); stream < 20; stream += 2 {
			c.startCall(stream, encoding.Identity)
			callEnds = append(callEnds, c.offset())
			dataHeaderEnds = append(dataHeaderEnds, c.offset()+frameHeaderBytes)
			must(t, c.WriteData(stream, false, make([]byte, 100)))
		}
		c.flush()

		if !slices.Equal(readAtTap, callEnds) {
			t.Errorf("the tap ran after %v bytes, want after each HEADERS frame: %v", readAtTap, callEnds)
		}
		for _, end := range dataHeaderEnds {
			if !slices.Contains(c.server.reads(), end) {
				t.Errorf("the DATA header that ends at %d was read together with its payload", end)
			}
		}
	})
}

// Assumption 2.
func TestGRPCLetsACallBeEndedWhileItReceives(t *testing.T) {
	liveHeap := func() int64 {
		var m runtime.MemStats
		runtime.GC()
		runtime.GC() // empties the pools
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}

	synctest.Test(t, func(t *testing.T) {
		const requestBytes = 32 << 20
		streams, received := make(chan grpc.ServerTransportStream, 2), make(chan error, 2)
		c := dialPlainServer(t, func(s grpc.ServerStream) {
			streams <- grpc.ServerTransportStreamFromContext(s.Context())
			received <- s.RecvMsg(new(emptypb.Empty))
			<-t.Context().Done() // keep the stream alive
		}, grpc.MaxRecvMsgSize(2*requestBytes))

		for i, compression := range []string{encoding.Identity, gzip.Name} {
			// The handler waits for the rest of a large request.
			id := uint32(2*i + 1)
			c.startCall(id, compression)
			must(t, c.WriteData(id, false, binary.BigEndian.AppendUint32([]byte{0}, requestBytes+1)))
			c.flush()

			stream, ok := (<-streams).(serverStream)
			if !ok {
				t.Fatal("the transport stream does not implement serverStream")
			}
			if got := isCompressed(stream); got != (compression == gzip.Name) {
				t.Errorf("isCompressed = %v for the encoding %s", got, compression)
			}

			endStream(stream, paging.ErrUnavailable)
			synctest.Wait()
			if len(received) == 0 || <-received == nil {
				t.Fatal("writing the status did not fail the handler's receive")
			}

			before, frame := liveHeap(), make([]byte, 16<<10)
			for range requestBytes / len(frame) {
				must(t, c.WriteData(id, false, frame))
				c.flush()
			}
			if held := liveHeap() - before; held > requestBytes/2 {
				t.Errorf("gRPC holds %d bytes of a call that has ended", held)
			}
			runtime.KeepAlive(stream)
		}
	})
}

// Assumption 3.
func TestGRPCBlocksASenderWhoseClientDoesNotRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var queued atomic.Int64
		c := dialPlainServer(t, func(s grpc.ServerStream) {
			for queued.Load() < 1<<20 && s.SendMsg(wrapperspb.Bytes(make([]byte, smallChunkBytes))) == nil {
				queued.Add(smallChunkBytes)
			}
		})
		c.startCall(1, encoding.Identity)
		c.flush()

		if n := queued.Load(); n == 0 || n > 64<<10+unchargedRequestBytes {
			t.Errorf("gRPC queued %d bytes, want about 64 KiB", n)
		}
	})
}

// Assumption 4.
func TestGRPCBuffersFitTheChunks(t *testing.T) {
	for _, size := range []int{smallChunkBytes, minLargeChunkBytes, largeChunkBytes} {
		buffers, err := encoding.GetCodecV2("proto").Marshal(wrapperspb.Bytes(make([]byte, size)))
		must(t, err)
		held := 0
		for _, b := range buffers {
			held += cap(b.ReadOnlyData())
		}
		buffers.Free()
		if held > 4*size {
			t.Errorf("gRPC holds %d bytes for a chunk of %d", held, size)
		}
	}
}

// Assumption 5.
func TestGRPCEndsAReceiveWhenItsHandlerReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		received, handlerMayReturn := make(chan error, 1), make(chan struct{})
		c := dialPlainServer(t, func(s grpc.ServerStream) {
			go func() { received <- s.RecvMsg(new(emptypb.Empty)) }()
			<-handlerMayReturn
		})
		c.startCall(1, encoding.Identity)
		c.flush()

		close(handlerMayReturn)
		synctest.Wait()
		if len(received) == 0 || <-received == nil {
			t.Error("the receive did not fail when its handler returned")
		}
	})
}
