package rpc

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"syscall"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/server/auth"
)

// connInfo is the credentials.AuthInfo of an accepted connection.
type connInfo struct {
	auth.Peer
	conn *trackedConn
}

// serverCredentials authenticates Unix connections by their peer credentials and TCP connections by
// TLS, if configured.
type serverCredentials struct {
	accounts *auth.Accounts
	tls      credentials.TransportCredentials
	certs    *auth.CertReloader // nil without TLS
	refused  *atomic.Uint64     // rejected connections
}

func newServerCredentials(
	accounts *auth.Accounts,
	certs *auth.CertReloader,
	requireClientCert bool,
) *serverCredentials {
	t := &serverCredentials{accounts: accounts, certs: certs, refused: new(atomic.Uint64)}
	if certs != nil {
		t.tls = credentials.NewTLS(certs.ServerConfig(requireClientCert))
	}
	return t
}

// ServerHandshake identifies the peer once per connection.
func (t *serverCredentials) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if uc, ok := conn.(*net.UnixConn); ok {
		cred, err := peerCredentials(uc)
		if err != nil {
			return nil, nil, fmt.Errorf("peer credentials: %w", err)
		}
		info := connInfo{conn: newTrackedConn(t.checkPreface(conn), conn)}
		info.SecurityLevel = credentials.PrivacyAndIntegrity
		info.Caller = t.accounts.Local(cred.Uid, cred.Pid)
		return info.conn, info, nil
	}

	info := connInfo{Peer: auth.Peer{Caller: t.accounts.Anonymous()}}
	if t.tls == nil {
		info.SecurityLevel = credentials.NoSecurity
		info.conn = newTrackedConn(t.checkPreface(conn), conn)
		return info.conn, info, nil
	}

	secure, tlsInfo, err := t.tls.ServerHandshake(conn)
	if err != nil {
		t.refused.Add(1)
		return nil, nil, err
	}

	info.SecurityLevel = credentials.PrivacyAndIntegrity
	if client, ok := tlsInfo.(credentials.TLSInfo); ok && len(client.State.PeerCertificates) > 0 {
		// crypto/tls has already verified the chain.
		var identity auth.Identity
		identity, info.Denied = t.certs.ClientIdentity(client.State.PeerCertificates[0])
		if info.Denied == nil {
			info.Caller, info.Denied = t.accounts.FromIdentity(identity)
		}
	}

	// A rejected identity keeps its connection, so that its calls can fail with the reason.
	if info.Denied != nil {
		t.refused.Add(1)
	} else {
		secure = t.checkPreface(secure)
	}
	info.conn = newTrackedConn(secure, conn)
	return info.conn, info, nil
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

func peerCredentials(conn *net.UnixConn) (*syscall.Ucred, error) {
	raw, err := conn.SyscallConn()
	if err != nil {
		return nil, err
	}

	var cred *syscall.Ucred
	var credErr error
	if err := raw.Control(func(fd uintptr) {
		cred, credErr = syscall.GetsockoptUcred(int(fd), syscall.SOL_SOCKET, syscall.SO_PEERCRED)
	}); err != nil {
		return nil, err
	}
	return cred, credErr
}

// connFromContext returns the connection that a call arrived on.
func connFromContext(ctx context.Context) *trackedConn {
	p, _ := peer.FromContext(ctx)
	return p.AuthInfo.(connInfo).conn
}
