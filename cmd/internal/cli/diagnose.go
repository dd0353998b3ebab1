package cli

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/client"
)

// probeTimeout limits the diagnosis of a failed connection.
const probeTimeout = 2 * time.Second

// diagnoseConnection probes the node's address to explain err, because gRPC's connection errors
// rarely show the cause. It returns err if it finds nothing.
func diagnoseConnection(ctx context.Context, cfg client.Config, err error) error {
	if ctx.Err() != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	network, address := "unix", cfg.Socket
	if cfg.Address != "" {
		network = "tcp"
		address = cfg.Address
	}

	// A plain dial shows whether the problem is a permission or a missing listener.
	conn, dialErr := (&net.Dialer{}).DialContext(ctx, network, address)
	if errors.Is(dialErr, fs.ErrPermission) {
		return fmt.Errorf("permission denied on socket %s; run as root or as a member of the node's socket-group, "+
			"or choose another with --socket", address)
	} else if dialErr != nil {
		if op, ok := errors.AsType[*net.OpError](dialErr); ok {
			dialErr = op.Err
		}
		return fmt.Errorf(
			"cannot connect to %s: %w\nis a node running there? Start one with kvtier serve, or set --socket or --address",
			address,
			dialErr,
		)
	}
	defer conn.Close() //nolint:errcheck // probe only

	// The address accepts connections, so the remaining suspects are a TLS mismatch and a wrong
	// port.
	if network == "tcp" {
		if reason := diagnoseTLS(ctx, conn, cfg.TLS); reason != "" {
			return fmt.Errorf("connected to %s, but %s", address, reason)
		}
	}
	return err
}

// diagnoseTLS attempts a handshake and describes any TLS mismatch, or returns "". clientTLS is nil
// if the failed call used plaintext.
func diagnoseTLS(ctx context.Context, conn net.Conn, clientTLS *tls.Config) string {
	// The probe sends no data, so it need not verify the server.
	probeConfig := &tls.Config{MinVersion: tls.VersionTLS13, InsecureSkipVerify: true}
	if clientTLS != nil {
		probeConfig = clientTLS.Clone()
	}

	probeConfig.NextProtos = []string{"h2"}
	c := tls.Client(conn, probeConfig)
	err := c.HandshakeContext(ctx)
	if err == nil && c.ConnectionState().NegotiatedProtocol != "h2" {
		return notGRPC
	}
	if err == nil && clientTLS != nil { // TLS 1.3 rejects a client certificate only after the handshake
		deadline, _ := ctx.Deadline()
		_ = c.SetReadDeadline(deadline)
		_, err = c.Read(make([]byte, 1))
	}
	return explainHandshake(err, clientTLS != nil)
}

// notGRPC is the diagnosis for a port that does not serve the client API.
const notGRPC = "it is not a kvtier client port; use the node's listen address, not peer-listen or gossip-listen"

// explainHandshake turns a handshake result into advice. usedTLS is true if the failed call
// used TLS.
func explainHandshake(err error, usedTLS bool) string {
	var unknownCA x509.UnknownAuthorityError
	var wrongHost x509.HostnameError
	var invalid x509.CertificateInvalidError
	var notTLS tls.RecordHeaderError
	var remote *net.OpError
	switch {
	case err == nil && !usedTLS:
		return "it requires TLS; use --tls-ca with the cluster's ca.pem, or --tls for the system's CAs"
	case errors.As(err, &unknownCA):
		return "its certificate is signed by an untrusted CA; use --tls-ca with the cluster's ca.pem"
	case errors.As(err, &wrongHost):
		return fmt.Sprintf("its certificate is for %s, not for %s; set the expected name with --tls-name",
			certificateHosts(wrongHost.Certificate), wrongHost.Host)
	case errors.As(err, &invalid):
		return "its certificate is invalid: " + invalid.Error()
	// crypto/tls reports an alert from the server as a "remote error".
	case errors.As(err, &remote) && remote.Op == "remote error":
		return fmt.Sprintf("it requires a valid client certificate (%v); use --tls-cert and --tls-key", remote.Err)
	// An HTTP/1 response or a dropped connection suggests that the port serves another protocol.
	case errors.As(err, &notTLS) && string(notTLS.RecordHeader[:4]) == "HTTP",
		errors.Is(err, io.EOF),
		errors.Is(err, syscall.ECONNRESET):
		return notGRPC
	case errors.As(err, &notTLS) && usedTLS:
		return "it does not use TLS; omit --tls, --tls-ca and KVTIER_TLS_CA"
	}
	return ""
}

// certificateHosts lists the hosts that a certificate is valid for.
func certificateHosts(c *x509.Certificate) string {
	names := slices.Clone(c.DNSNames)
	for _, ip := range c.IPAddresses {
		names = append(names, ip.String())
	}
	if len(names) == 0 {
		return "no host"
	}
	return strings.Join(names, ", ")
}
