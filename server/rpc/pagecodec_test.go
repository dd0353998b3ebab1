package rpc

import (
	"bytes"
	"context"
	"io"
	"net"
	"runtime"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func marshalPiece(t *testing.T, l *loan, data []byte, c kvstatus.Chunk) ([]byte, func()) {
	t.Helper()
	c.Bytes = uint64(len(data))
	b, err := pageCodec{encoding.GetCodecV2("proto")}.Marshal(&piece{Chunk: c, data: data, loan: l})
	if err != nil {
		t.Fatal(err)
	}
	return b.Materialize(), b.Free
}

func TestPieceIsWhatProtobufReads(t *testing.T) {
	for _, data := range [][]byte{{7}, bytes.Repeat([]byte{1, 2, 3}, 5000)} {
		want := kvstatus.Chunk{Block: 9, Part: 63, Offset: 1 << 20, PageBytes: 1 << 21, Sum: ^uint64(0), Bytes: uint64(len(data))}
		b, free := marshalPiece(t, new(pins).lend(), data, want)
		var m kvtierv1.ReadPagesResponse
		if err := proto.Unmarshal(b, &m); err != nil {
			t.Fatal(err)
		}
		free()
		c := m.GetChunk()
		got := kvstatus.Chunk{Block: int(c.GetBlock()), Part: int(c.GetPart()), Offset: c.GetOffset(), PageBytes: c.GetPageBytes(), Sum: c.GetChecksum(), Bytes: uint64(len(c.GetData()))}
		if got != want || !bytes.Equal(c.GetData(), data) {
			t.Errorf("%+v became %+v", want, got)
		}
	}
}

// Pages stay pinned until gRPC has let go of every piece, of a stream that was cut too. What
// it dropped without a word costs nobody the connection; what it holds on to does.
func TestPinsWait(t *testing.T) {
	const given, dropped, stuck = "given back", "dropped", "stuck"
	for _, c := range []string{given, dropped, stuck} {
		t.Run(c, func(t *testing.T) {
			t.Parallel()
			p := new(pins)
			l := p.lend()
			_, free := marshalPiece(t, l, make([]byte, 4096), kvstatus.Chunk{})
			_, second := marshalPiece(t, l, make([]byte, 4096), kvstatus.Chunk{})
			free()
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			ours, theirs := net.Pipe()
			defer theirs.Close()
			conn := newConnection(ours, ours)
			switch c {
			case given:
				time.AfterFunc(10*time.Millisecond, second)
			case dropped:
				cancel()
			case stuck:
				cancel()
				go func(l *loan) { // ends with the connection
					_, _ = conn.Write([]byte("nobody reads this"))
					runtime.KeepAlive(l)
				}(l)
			}
			p.wait(ctx, conn, new(collector))
			select {
			case <-conn.over:
				if c != stuck {
					t.Error("the connection was closed")
				}
			default:
				if c == stuck {
					t.Error("let go of pages that may still be sent")
				}
			}
			ours.Close()
		})
	}
	new(pins).wait(t.Context(), nil, nil) // nothing was sent
}

// lentPages is a Reading of pages in memory that somebody else gets as soon as it is closed.
type lentPages struct {
	left   int
	memory []byte
	closed chan struct{}
}

func (r *lentPages) Result() *FetchResult { return &FetchResult{Usable: r.left} }

func (r *lentPages) Next() (Page, bool) {
	r.left--
	return Page{Block: 0, Bytes: r.memory}, r.left >= 0
}

func (r *lentPages) Close() {
	for i := range r.memory {
		r.memory[i] = 0xff
	}
	close(r.closed)
}

func (n *fakeNode) Read(context.Context, Caller, *FetchRequest) (Reading, error) { return n.pages, nil }

// A client whose socket is full gets nothing of what comes to lie where its pages were.
func TestPagesOfASocketThatNobodyReads(t *testing.T) {
	node, addr := serveFakeAt(t, "tcp", "127.0.0.1:0")
	node.pages = &lentPages{left: 64, memory: make([]byte, 1<<20), closed: make(chan struct{})}
	stopped, stop := context.WithCancel(t.Context())
	socket := &stoppable{stopped: stopped.Done(), stop: stop}
	conn, err := grpc.NewClient("passthrough:"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(1<<30), grpc.WithInitialConnWindowSize(1<<30),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
			socket.Conn = c
			return socket, err
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	s, err := kvtierv1.NewPagesServiceClient(conn).ReadPages(ctx, &kvtierv1.ReadPagesRequest{NamespaceId: make([]byte, 32), BlockHashes: packedNames(1)})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := s.Recv(); err != nil {
		t.Fatal(err)
	}
	<-node.pages.closed
	defer socket.Conn.Close()
	if err := socket.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	rest, _ := io.ReadAll(socket.Conn) // the node has closed it
	if i := bytes.Index(rest, bytes.Repeat([]byte{0xff}, 64)); i >= 0 || len(rest) == 0 {
		t.Errorf("of %d bytes those from %d on are of another page", len(rest), i)
	}
}

// stoppable is a connection of which nothing is read once the first page has begun. What
// closes it leaves it open.
type stoppable struct {
	net.Conn
	read    int
	stopped <-chan struct{}
	stop    func()
}

func (c *stoppable) Read(b []byte) (int, error) {
	if c.read > 64<<10 {
		<-c.stopped
		return 0, io.EOF
	}
	n, err := c.Conn.Read(b[:min(len(b), 4096)])
	c.read += n
	return n, err
}

func (c *stoppable) Close() error {
	c.stop()
	return nil
}
