package peer

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"syscall"

	"github.com/kvtier/kvtier/internal/ids"
)

// TLS supplies a node's certificate and trust roots. The functions are called on every handshake,
// so certificates can be rotated without a restart. They must be safe for concurrent use.
type TLS struct {
	// Certificate returns the node's certificate, which is used for both server and client
	// authentication.
	Certificate func() (*tls.Certificate, error)
	// Roots returns the CAs that sign node certificates.
	Roots func() (*x509.CertPool, error)
	// IsNode returns nil if a verified certificate belongs to a node of this cluster. A certificate
	// that has a NodeName among its DNS names is valid only for that node; one without is valid for
	// any node. If IsNode is nil, a NodeName is required.
	IsNode func(*x509.Certificate) error
}

// maxTLSHandshakeBytes limits what an unverified dialer can make crypto/tls buffer.
const maxTLSHandshakeBytes = 24 << 10

// nodeDomain is the suffix of every NodeName.
const nodeDomain = ".node.kvtier"

// NodeName returns the DNS name that binds a certificate to a node ID.
func NodeName(id ids.NodeID) string { return id.String() + nodeDomain }

// matchesNode reports whether cert is valid for a node. The zero ID means any cluster member.
// Wildcards are not expanded.
func (t *TLS) matchesNode(cert *x509.Certificate, id ids.NodeID) bool {
	anyNode := id == (ids.NodeID{})
	hasNodeName := slices.ContainsFunc(cert.DNSNames,
		func(name string) bool { return strings.HasSuffix(name, nodeDomain) })

	switch {
	case anyNode && t.IsNode == nil:
		return hasNodeName
	case anyNode:
		return t.IsNode(cert) == nil
	case slices.Contains(cert.DNSNames, NodeName(id)):
		return t.IsNode == nil || t.IsNode(cert) == nil
	}

	// The certificate does not name this node. It is acceptable only if it names no other node.
	return !hasNodeName && t.IsNode != nil && t.IsNode(cert) == nil
}

// baseConfig returns the settings shared by both directions. Session resumption is off, because a
// resumed session would outlive a certificate rotation.
func (t *TLS) baseConfig() (*tls.Config, *x509.CertPool, error) {
	cert, err := t.Certificate()
	if err != nil {
		return nil, nil, fmt.Errorf("load node certificate: %w", err)
	}

	roots, err := t.Roots()
	if err != nil {
		return nil, nil, fmt.Errorf("load CA certificates: %w", err)
	}

	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		Certificates:           []tls.Certificate{*cert},
		SessionTicketsDisabled: true,
	}, roots, nil
}

// accept runs the server side of the TLS handshake. The returned function reports whether the
// client's certificate is valid for a node ID.
func (t *TLS) accept(ctx context.Context, c net.Conn) (net.Conn, func(ids.NodeID) bool, error) {
	conf, roots, err := t.baseConfig()
	if err != nil {
		return nil, nil, err
	}

	conf.ClientAuth = tls.RequireAndVerifyClientCert
	conf.ClientCAs = roots
	socket := &CorkedConn{Conn: c, limitReads: true, readLimit: maxTLSHandshakeBytes}
	tlsConn := tls.Server(socket, conf)
	if err := tlsConn.HandshakeContext(ctx); err != nil {
		return nil, nil, err
	}

	socket.limitReads = false
	leaf := tlsConn.ConnectionState().PeerCertificates[0]
	return tlsConn, func(id ids.NodeID) bool { return t.matchesNode(leaf, id) }, nil
}

// errCertMismatch means that a valid certificate belongs to a different node.
var errCertMismatch = errors.New("certificate does not match the node ID")

// dial runs the client side of the TLS handshake.
func (t *TLS) dial(ctx context.Context, c net.Conn, to ids.NodeID) (net.Conn, error) {
	conf, roots, err := t.baseConfig()
	if err != nil {
		return nil, err
	}

	// crypto/tls verifies a chain only together with a host name. Nodes are identified by ID, not
	// by address, so verifyServer checks both the chain and the ID instead.
	conf.InsecureSkipVerify = true
	conf.VerifyConnection = func(state tls.ConnectionState) error {
		return t.verifyServer(state.PeerCertificates, roots, to)
	}
	tlsConn := tls.Client(&CorkedConn{Conn: c}, conf)
	if err := tlsConn.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	return tlsConn, nil
}

// verifyServer checks a dialed node's certificate before any data is sent.
func (t *TLS) verifyServer(chain []*x509.Certificate, roots *x509.CertPool, node ids.NodeID) error {
	intermediates := x509.NewCertPool()
	for _, c := range chain[1:] {
		intermediates.AddCert(c)
	}

	_, err := chain[0].Verify(x509.VerifyOptions{
		Roots:         roots,
		Intermediates: intermediates,
		KeyUsages:     []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	})
	if err != nil {
		return err
	}

	if !t.matchesNode(chain[0], node) {
		return errCertMismatch
	}
	return nil
}

// TLSError reports that a node was reached, but that one side did not accept the other's certificate.
type TLSError struct {
	Reason string // the cause and its remedy, where "it" is the other node
	Err    error
}

// Error implements error.
func (e *TLSError) Error() string { return fmt.Sprintf("connected, but %s: %v", e.Reason, e.Err) }

// Unwrap returns the error of the handshake.
func (e *TLSError) Unwrap() error { return e.Err }

// SuggestsTLSMismatch reports whether a dial has failed as it does if only one of the two nodes uses TLS. The
// listener cannot give that reason, so it just hangs up.
func SuggestsTLSMismatch(err error) bool {
	_, isNotTLS := errors.AsType[tls.RecordHeaderError](err)
	return isNotTLS || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, syscall.ECONNRESET)
}

// explainTLS returns a *TLSError if a certificate has made a dialer's handshake fail, and otherwise err.
func explainTLS(err error) error {
	invalid, isInvalid := errors.AsType[x509.CertificateInvalidError](err)
	_, isUnknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	refused, isRefused := errors.AsType[*RefusedError](err)

	// The listener gives its reason in an alert, whose type crypto/tls does not export.
	var alert string
	if opErr, ok := errors.AsType[*net.OpError](err); ok && opErr.Op == "remote error" {
		alert = opErr.Err.Error()
	}

	var reason string
	switch {
	case errors.Is(err, errCertMismatch):
		reason = "its certificate does not belong to that node of this cluster"
	case isRefused && refused.Reason == WrongName:
		reason = "it rejected this node's certificate, which belongs to another node or cluster, or to no node; " +
			"issue a new one with kvtier cert issue --node"
	case isUnknownCA:
		reason = "its certificate is not signed by this node's tls.ca (unknown CA); " +
			"it may belong to another cluster, or one node has missed a replacement of the CA"
	case isInvalid && invalid.Reason == x509.Expired:
		reason = "its certificate or CA has expired; renew it, or correct the clocks"
	case isInvalid:
		reason = "its certificate is not valid for a node; issue a new one with kvtier cert issue --node"
	case strings.Contains(alert, "expired certificate"):
		reason = "it rejected this node's certificate or CA as expired; renew it, or correct the clocks"

	// A dialer sends no certificate at all if the listener names only other CAs.
	case strings.Contains(alert, "unknown certificate authority"), strings.Contains(alert, "certificate required"):
		reason = "it rejected this node's certificate, which is not signed by its tls.ca (unknown CA); " +
			"give both nodes the same CAs"
	case alert != "":
		reason = "it rejected this node's certificate"
	default:
		return err
	}
	return &TLSError{Reason: reason, Err: err}
}
