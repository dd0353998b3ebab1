package conn

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
)

// Setting the HTTP/2 flow-control windows disables gRPC's bandwidth estimator, which would add a
// ping to every round trip. The window for page streams must also absorb data while this process is
// busy. With a 2 MiB window the node often has to wait, which costs a context switch on both sides.
const (
	localWindowBytes  = 1 << 20
	streamWindowBytes = 8 << 20
	streamBufferBytes = 512 << 10
)

// Endpoint describes how to reach a node. See client.Config for the meaning of the fields.
type Endpoint struct {
	Socket  string
	Address string
	TLS     *tls.Config
	Token   string
	Dialer  func(ctx context.Context, network, address string) (net.Conn, error)
}

// Validate reports all problems with the endpoint. Each error matches paging.ErrInvalid.
func (e Endpoint) Validate() error {
	var errs []error
	addError := func(problem string) {
		errs = append(errs, fmt.Errorf("client config: %s: %w", problem, paging.ErrInvalid))
	}

	if (e.Socket == "") == (e.Address == "") {
		addError("set exactly one of Socket and Address")
	}
	if e.TLS != nil && e.Address == "" {
		addError("TLS requires Address")
	}
	if e.Token != "" && e.Address != "" && e.TLS == nil && !isLoopback(e.Address) {
		addError("a Token for " + e.Address + " needs TLS: it would be sent in the clear")
	}
	return errors.Join(errs...)
}

// Dial creates a gRPC client, which connects on first use. Proxy settings are ignored.
func (e Endpoint) Dial(extra ...grpc.DialOption) (*grpc.ClientConn, error) {
	opts := []grpc.DialOption{
		grpc.WithKeepaliveParams(wire.ClientKeepalive()),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
		grpc.WithUserAgent(release.Supported().UserAgent()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(wire.MaxMessageBytes)),
	}

	if e.Token != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(bearerToken(e.Token)))
	}

	// A Unix socket carries only small control messages. A TCP connection also carries pages, so it
	// needs larger buffers.
	creds := insecure.NewCredentials()
	dial := (&net.Dialer{}).DialContext
	network := "tcp"
	address := e.Address
	target := "passthrough:///" + e.Address
	if e.Socket != "" {
		network = "unix"
		address = e.Socket
		target = "passthrough:///kvtier"
		opts = append(opts,
			grpc.WithStaticStreamWindowSize(localWindowBytes), grpc.WithStaticConnWindowSize(localWindowBytes))
	} else {
		opts = append(opts,
			grpc.WithStaticStreamWindowSize(streamWindowBytes), grpc.WithStaticConnWindowSize(streamWindowBytes),
			grpc.WithReadBufferSize(streamBufferBytes), grpc.WithWriteBufferSize(streamBufferBytes))
		if e.TLS != nil {
			creds = credentials.NewTLS(e.TLS.Clone())
		}
		if e.Dialer != nil {
			dial = e.Dialer
		}
	}

	opts = append(opts, grpc.WithTransportCredentials(creds),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return dial(ctx, network, address)
		}))

	cc, err := grpc.NewClient(target, append(opts, extra...)...)
	if err != nil {
		return nil, fmt.Errorf("connect: %w (%w)", err, paging.ErrInvalid)
	}
	return cc, nil
}

// isLoopback reports whether a host:port address refers to this machine's loopback interface.
func isLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}

// bearerToken sends a token with each call. Endpoint.Validate ensures that it never crosses a
// network unencrypted.
type bearerToken string

func (b bearerToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{wire.AuthorizationKey: "Bearer " + string(b)}, nil
}

func (bearerToken) RequireTransportSecurity() bool { return false }
