package peer

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// Monitor is a failure detector. It returns an error if node is unreachable, and otherwise a
// context that ends when contact with the node is lost.
//
// gRPC's keepalive needs at least ten seconds to notice a dead peer, which is too slow for the
// directory and for migrations.
type Monitor func(ctx context.Context, node ids.NodeID) (alive context.Context, err error)

// Clients keeps one gRPC connection per peer. A connection is opened on first use and closed when
// the Monitor loses contact with the peer, which fails its pending calls at once. It is safe for
// concurrent use.
type Clients struct {
	mux     *Mux
	monitor Monitor
	closers sync.WaitGroup // one goroutine per open connection

	mu     sync.Mutex
	closed bool
	conns  map[ids.NodeID]*clientConn
}

// clientConn is the gRPC connection to one peer.
type clientConn struct {
	*grpc.ClientConn
	ctx    context.Context // ends when the connection must be closed
	cancel context.CancelFunc
}

// NewClients returns a connection pool that dials through mux. With a nil monitor, failures are
// detected only by gRPC.
func NewClients(mux *Mux, monitor Monitor) *Clients {
	if monitor == nil {
		monitor = func(context.Context, ids.NodeID) (context.Context, error) { return mux.ctx, nil }
	}
	return &Clients{mux: mux, monitor: monitor, conns: map[ids.NodeID]*clientConn{}}
}

// For returns a client for node. Its calls fail with the sentinel that the remote handler returned,
// with the context's error, with paging.ErrInvalid for a message over 1 MiB, or with
// paging.ErrUnavailable. After a timeout or ErrUnavailable, the handler may or may not have run.
func (c *Clients) For(node ids.NodeID) kvtierv1.PeerServiceClient {
	return kvtierv1.NewPeerServiceClient(nodeChannel{c, node})
}

// Close closes all connections. Later calls fail with paging.ErrClosed. It is idempotent.
func (c *Clients) Close() {
	c.mu.Lock()
	c.closed = true
	for _, conn := range c.conns {
		conn.cancel()
	}
	c.mu.Unlock()

	c.closers.Wait()
}

// connFor returns the connection to node, creating it if necessary.
func (c *Clients) connFor(ctx context.Context, node ids.NodeID) (*clientConn, error) {
	// Ask the monitor first, so that a call to a node that is known to be down fails at once.
	alive, err := c.monitor(ctx, node)
	if err != nil {
		return nil, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return nil, fmt.Errorf("call node %s: %w", node.Short(), paging.ErrClosed)
	}

	// A cancelled connection may still be in the map, because it is removed asynchronously.
	if conn := c.conns[node]; conn != nil && conn.ctx.Err() == nil {
		return conn, nil
	}

	conn := &clientConn{}
	conn.ctx, conn.cancel = context.WithCancel(alive)
	if conn.ClientConn, err = c.newGRPCClient(conn.ctx, node); err != nil { //nolint:contextcheck // outlives the call
		conn.cancel()
		return nil, err
	}

	c.conns[node] = conn

	// Close and forget the connection when contact is lost or Clients is closed.
	c.closers.Go(func() {
		<-conn.ctx.Done()
		closeQuietly(conn)

		c.mu.Lock()
		defer c.mu.Unlock()
		if c.conns[node] == conn {
			delete(c.conns, node)
		}
	})
	return conn, nil
}

// newGRPCClient configures a gRPC client for node. It does no I/O.
func (c *Clients) newGRPCClient(alive context.Context, node ids.NodeID) (*grpc.ClientConn, error) {
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		conn, err := c.mux.DialKind(ctx, node, RPC)
		if err != nil {
			return nil, err
		}

		// Close the socket directly: gRPC would wait for seconds to send GOAWAY to a dead peer.
		stop := context.AfterFunc(alive, func() { closeQuietly(conn) })
		return &rpcConn{Conn: conn, release: func() { stop() }}, nil
	}

	return grpc.NewClient("passthrough:///"+node.String(),
		grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()), // the Mux provides TLS
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  10 * time.Millisecond,
				Multiplier: 2,
				MaxDelay:   200 * time.Millisecond,
			},
			MinConnectTimeout: c.mux.cfg.HandshakeTimeout,
		}),
		grpc.WithKeepaliveParams(wire.ClientKeepalive()),
		grpc.WithStaticStreamWindowSize(windowBytes),
		grpc.WithStaticConnWindowSize(windowBytes),
		grpc.WithDefaultCallOptions(grpc.MaxCallSendMsgSize(maxMessageBytes), grpc.MaxCallRecvMsgSize(maxMessageBytes)),
	)
}

// nodeChannel implements grpc.ClientConnInterface for one node. It looks up the connection on every
// call, so a client stays valid when the connection is replaced.
type nodeChannel struct {
	clients *Clients
	node    ids.NodeID
}

// Invoke sends a unary call over the node's current connection.
func (ch nodeChannel) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	conn, err := ch.clients.connFor(ctx, ch.node)
	if err != nil {
		return err
	}
	if err := conn.Invoke(ctx, method, req, resp, opts...); err != nil {
		return ch.decodeError(ctx, err)
	}
	return nil
}

func (nodeChannel) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.New("streaming calls between peers are not supported")
}

// decodeError converts a gRPC status into an error that wraps a sentinel.
func (ch nodeChannel) decodeError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}

	s := status.Convert(err)
	switch {
	case s.Code() == codes.Canceled, s.Code() == codes.Unknown:
		// The caller did not cancel, so the connection was closed, the peer is shutting down, or its
		// handler failed without a sentinel.
		return fmt.Errorf("call node %s: %s: %w", ch.node.Short(), s.Message(), paging.ErrUnavailable)
	case len(s.Details()) > 0:
		// The handler's own error. Leave its text alone: it may be relayed to a client.
		return kvstatus.Err(err)
	case s.Code() == codes.ResourceExhausted:
		// An oversized message must not be mistaken for a full cache.
		return fmt.Errorf("call node %s: %s: %w", ch.node.Short(), s.Message(), paging.ErrInvalid)
	}
	return fmt.Errorf("call node %s: %w", ch.node.Short(), kvstatus.Err(err))
}
