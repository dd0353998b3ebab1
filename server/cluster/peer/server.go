package peer

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

const (
	// maxCalls limits concurrent incoming calls. Short and long calls each have this many permits,
	// so that block replication cannot starve directory commands. In a cluster of 64, the leader needs
	// one for the claims of each node, and more for their sessions and copies.
	maxCalls = 256
	// shortCallTimeout is the longest deadline that still counts as a short call.
	shortCallTimeout = 5 * time.Second
	// maxCallTimeout caps a handler's run time, regardless of the caller's deadline.
	maxCallTimeout = 2 * time.Minute
	// maxMessageBytes limits requests and responses.
	maxMessageBytes = 1 << 20
	// windowBytes is the HTTP/2 flow-control window. Fixing it turns off gRPC's bandwidth
	// estimation, which would add a ping to most calls.
	windowBytes = 4 << 20
)

// Server serves the gRPC PeerService on a Mux's RPC connections. It limits the number and duration
// of concurrent calls, and encodes handler errors so that callers can match their sentinels.
type Server struct {
	mux      *Mux
	grpc     *grpc.Server
	listener *rpcListener
	serving  sync.WaitGroup

	shortCalls chan struct{} // one permit per running call
	longCalls  chan struct{}
}

// Serve starts serving service on the RPC connections of mux. Close the Server before the Mux.
func Serve(mux *Mux, service kvtierv1.PeerServiceServer) *Server {
	s := &Server{
		mux:        mux,
		listener:   newRPCListener(mux.Addr()),
		shortCalls: make(chan struct{}, maxCalls),
		longCalls:  make(chan struct{}, maxCalls),
	}

	s.grpc = grpc.NewServer(
		grpc.UnaryInterceptor(s.intercept),
		grpc.ConnectionTimeout(mux.cfg.HandshakeTimeout),
		grpc.KeepaliveParams(wire.ServerKeepalive()),
		grpc.KeepaliveEnforcementPolicy(wire.ServerEnforcement()),
		grpc.MaxRecvMsgSize(maxMessageBytes),
		grpc.MaxSendMsgSize(maxMessageBytes),
		grpc.StaticStreamWindowSize(windowBytes),
		grpc.StaticConnWindowSize(windowBytes),
		grpc.WaitForHandlers(true),
	)
	kvtierv1.RegisterPeerServiceServer(s.grpc, service)

	s.serving.Go(func() { _ = s.grpc.Serve(s.listener) }) // fails only once the listener is closed
	mux.Handle(RPC, s.listener.deliver)
	return s
}

// Close closes all connections, cancels running handlers and waits for them. It is idempotent.
func (s *Server) Close() {
	s.mux.Handle(RPC, nil)
	s.grpc.Stop()
	s.serving.Wait()
}

// intercept applies the concurrency and time limits to a call and encodes its error.
func (s *Server) intercept(
	ctx context.Context,
	req any,
	_ *grpc.UnaryServerInfo,
	handler grpc.UnaryHandler,
) (any, error) {
	// Choose the pool by the caller's deadline. A full pool refuses the call instead of queuing it.
	permits := s.longCalls
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) <= shortCallTimeout {
		permits = s.shortCalls
	}

	select {
	case permits <- struct{}{}:
		defer func() { <-permits }()
	default:
		return nil, kvstatus.Status(fmt.Errorf("peer is already serving %d calls: %w", maxCalls, paging.ErrUnavailable))
	}

	ctx, cancel := context.WithTimeout(ctx, maxCallTimeout)
	defer cancel()
	resp, err := handler(ctx, req)
	return resp, kvstatus.Status(err)
}

// Caller returns the node that made the call that a PeerService handler is serving, as established
// by the handshake. It returns the zero ID for any other context.
func Caller(ctx context.Context) ids.NodeID {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if addr, ok := p.Addr.(nodeAddr); ok {
			return addr.NodeID
		}
	}
	return ids.NodeID{}
}

// nodeAddr is a net.Addr that carries the caller's identity through gRPC.
type nodeAddr struct{ ids.NodeID }

func (nodeAddr) Network() string { return "peer" }

// rpcListener adapts the Mux's per-connection callback to the net.Listener that gRPC expects.
type rpcListener struct {
	addr   net.Addr
	conns  chan net.Conn
	ctx    context.Context // ends when the listener is closed
	cancel context.CancelFunc
}

func newRPCListener(addr net.Addr) *rpcListener {
	l := &rpcListener{addr: addr, conns: make(chan net.Conn)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	return l
}

// deliver passes conn to Accept and blocks until gRPC closes either the connection or the listener.
// The Mux closes the connection when deliver returns.
func (l *rpcListener) deliver(conn *Conn) {
	ctx, release := context.WithCancel(l.ctx)
	defer release()

	select {
	case l.conns <- &rpcConn{Conn: conn, release: release}:
		<-ctx.Done()
	case <-ctx.Done():
	}
}

func (l *rpcListener) Accept() (net.Conn, error) {
	select {
	case conn := <-l.conns:
		return conn, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

func (l *rpcListener) Close() error {
	l.cancel()
	return nil
}

func (l *rpcListener) Addr() net.Addr { return l.addr }

// rpcConn is a connection that gRPC owns. It calls release when gRPC closes it.
type rpcConn struct {
	*Conn
	release func()
}

func (c *rpcConn) RemoteAddr() net.Addr { return nodeAddr{c.Node} }

func (c *rpcConn) Close() error {
	defer c.release()
	return c.Conn.Close()
}
