package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
)

// connInfo is the credentials.AuthInfo of an accepted connection.
type connInfo struct {
	credentials.CommonAuthInfo
	conn *connection
}

// AuthType implements credentials.AuthInfo.
func (connInfo) AuthType() string { return "kvtier" }

// serverCredentials is the server's gRPC handshake. It identifies the client of a Unix connection
// by its peer credentials (SO_PEERCRED), and that of a TCP connection by its TLS certificate, if
// any. It then wraps the socket in a connection.
type serverCredentials struct {
	guard   *guard
	tls     credentials.TransportCredentials
	certs   *auth.CertReloader // nil without TLS
	refused *atomic.Uint64     // rejected connections

	adminAddr net.Addr // see Config.AdminAddr
}

func newServerCredentials(g *guard, cfg Config) *serverCredentials {
	t := &serverCredentials{guard: g, certs: cfg.Certs, refused: new(atomic.Uint64), adminAddr: cfg.AdminAddr}
	if cfg.Certs != nil {
		t.tls = credentials.NewTLS(cfg.Certs.ServerConfig(cfg.RequireClientCert, "h2", "http/1.1"))
	}
	return t
}

// ServerHandshake identifies the peer once per connection.
func (t *serverCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	socket := conn.(*conngate.Conn) // see Server.Serve
	socket.NeverBlockWrites()

	var creds auth.Credentials
	var identityErr error
	info := connInfo{CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}}
	switch _, local := socket.Conn.(*net.UnixConn); {
	case local:
		process, err := conngate.PeerCredentials(socket.Conn)
		if err != nil {
			return nil, nil, fmt.Errorf("peer credentials: %w", err)
		}
		creds = auth.Credentials{Local: true, UID: process.Uid, PID: process.Pid}
		creds.UntrustedUID = t.adminAddr != nil && socket.LocalAddr().String() != t.adminAddr.String()
	case t.tls == nil:
		info.SecurityLevel = credentials.NoSecurity
	default:
		secure, tlsInfo, err := t.tls.ServerHandshake(socket)
		if err != nil {
			t.refused.Add(1)
			return nil, nil, err
		}
		conn = secure

		// crypto/tls has already verified the chain.
		if client, ok := tlsInfo.(credentials.TLSInfo); ok && len(client.State.PeerCertificates) > 0 {
			creds.Identity, identityErr = t.certs.ClientIdentity(client.State.PeerCertificates[0])
		}
	}

	socket.EndHandshake()
	if !creds.Local {
		setUserTimeout(socket.Conn)
	}

	// A client whose identity is rejected keeps its connection, so that its calls can fail with the
	// reason.
	if _, err := t.guard.accounts.Authenticate(creds); identityErr != nil || err != nil {
		t.refused.Add(1)
	} else {
		conn = t.checkPreface(conn)
	}
	info.conn = newConnection(t.guard, socket, conn, creds, identityErr)
	return info.conn, info, nil
}

// setUserTimeout sets TCP_USER_TIMEOUT, so that the kernel closes a connection whose data is never
// acknowledged. gRPC does this itself only for sockets that are not wrapped. If it fails, keepalive
// pings detect such a client later.
func setUserTimeout(tcp net.Conn) {
	millis := int(wire.ServerKeepalive().Timeout.Milliseconds())
	_ = conngate.Control(tcp, func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, millis)
	})
}

// checkPreface wraps c so that it is counted as refused if it does not speak HTTP/2.
func (t *serverCredentials) checkPreface(c net.Conn) net.Conn {
	return &prefaceConn{Conn: c, refused: t.refused}
}

// ClientHandshake always fails.
func (*serverCredentials) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("server credentials used by a client")
}

// Info implements credentials.TransportCredentials.
func (*serverCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "kvtier"}
}

// Clone returns t, which is immutable.
func (t *serverCredentials) Clone() credentials.TransportCredentials { return t }

// OverrideServerName does nothing on a server.
func (*serverCredentials) OverrideServerName(string) error { return nil }

// connFromContext returns the connection that a call arrived on.
func connFromContext(ctx context.Context) *connection {
	p, _ := peer.FromContext(ctx)
	return p.AuthInfo.(connInfo).conn
}
