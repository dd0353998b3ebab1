package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"time"

	"google.golang.org/grpc/mem"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/experimental"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Setting the HTTP/2 flow-control windows disables gRPC's bandwidth estimator, which would add a
// ping to every round trip. The window for page streams must also absorb data while this process is
// busy: at 2 MiB the node stalls, at the cost of a context switch on both sides.
const (
	localWindow  = 1 << 20
	streamWindow = 8 << 20
	streamBuffer = 512 << 10
)

// defaultTTL is the lease TTL assumed if the node does not announce one.
const defaultTTL = 30 * time.Second

// bearer sends a token with each call. Endpoint.Validate ensures that it never crosses a network
// unencrypted.
type bearer string

func (b bearer) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{kvstatus.AuthorizationKey: "Bearer " + string(b)}, nil
}

func (bearer) RequireTransportSecurity() bool { return false }

// Endpoint describes how to reach a node. See client.Config for the meaning of the fields.
type Endpoint struct {
	Socket  string
	Address string
	TLS     *tls.Config
	Token   string
	Dialer  func(ctx context.Context, network, address string) (net.Conn, error)
	Buffers mem.BufferPool // for received frames
}

// Validate reports all problems with the endpoint. Each error matches paging.ErrInvalid.
func (e Endpoint) Validate() error {
	var errs []error
	invalid := func(problem string) {
		errs = append(errs, fmt.Errorf("client config: %s: %w", problem, paging.ErrInvalid))
	}

	if (e.Socket == "") == (e.Address == "") {
		invalid("set exactly one of Socket and Address")
	}
	if e.TLS != nil && e.Address == "" {
		invalid("TLS requires Address")
	}
	if e.Token != "" && e.Address != "" && e.TLS == nil && !isLoopback(e.Address) {
		invalid("a Token for " + e.Address + " needs TLS: it would be sent in the clear")
	}
	return errors.Join(errs...)
}

// Dial creates a gRPC client, which connects on first use. Proxy settings are ignored.
func (e Endpoint) Dial() (*grpc.ClientConn, error) {
	opts := []grpc.DialOption{
		grpc.WithKeepaliveParams(kvstatus.ClientKeepalive()),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
	}
	if e.Token != "" {
		opts = append(opts, grpc.WithPerRPCCredentials(bearer(e.Token)))
	}
	creds, dial := insecure.NewCredentials(), (&net.Dialer{}).DialContext
	network, address, target := "tcp", e.Address, "passthrough:///"+e.Address
	if e.Socket != "" {
		network, address, target = "unix", e.Socket, "passthrough:///kvtier"
		opts = append(opts, grpc.WithInitialWindowSize(localWindow), grpc.WithInitialConnWindowSize(localWindow))
	} else {
		opts = append(opts,
			grpc.WithInitialWindowSize(streamWindow), grpc.WithInitialConnWindowSize(streamWindow),
			grpc.WithReadBufferSize(streamBuffer), grpc.WithWriteBufferSize(streamBuffer),
			experimental.WithBufferPool(e.Buffers))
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
	cc, err := grpc.NewClient(target, opts...)
	if err != nil {
		return nil, fmt.Errorf("connect: %w (%w)", err, paging.ErrInvalid)
	}
	return cc, nil
}

// connect opens a link and registers the client's namespaces on it.
func (c *Client) connect(ctx context.Context) (*link, error) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.DialTimeout)
	defer cancel()
	cc, err := c.cfg.endpoint().Dial()
	if err != nil {
		return nil, err
	}

	l := &link{reservations: newReservationTable(), connectedAt: time.Now()}
	//nolint:contextcheck // the connection outlives ctx, which only bounds the handshake
	l.Conn = New(c.ctx, cc, Options{
		CallTimeout:  c.cfg.CallTimeout,
		StallTimeout: c.cfg.StallTimeout,
		Log:          c.log,
		OnTrip:       func() { c.counts.stalls.Add(1) },
		OnReset:      c.notify,
	})
	if c.cfg.Socket != "" {
		l.shm = &shmPlane{Conn: l.Conn, client: c}
		l.plane = l.shm
	} else {
		l.plane = &streamPlane{Conn: l.Conn, client: c}
	}

	if err = l.plane.handshake(ctx); err == nil {
		err = c.registerAll(ctx, l)
	}
	if err != nil {
		l.shutdown(err)
		return nil, err
	}

	// An attachment delivers session events and keeps namespaces alive. A remote client must do both itself.
	if l.shm == nil {
		l.Go(func() { c.watchSessions(l) })
		l.Go(func() { c.refreshNamespaces(l) })
	}
	return l, nil
}

// handshake opens the Attach stream and the fd socket.
func (l *shmPlane) handshake(ctx context.Context) error {
	c := l.client
	// The stream must outlive ctx, so ctx can only abort the handshake by failing the connection.
	stop := context.AfterFunc(ctx, func() {
		l.Fail(fmt.Errorf("attach: %w", errors.Join(paging.ErrUnavailable, context.Cause(ctx))))
	})
	stream, err := l.Pages.Attach(l.Ctx) //nolint:contextcheck // see above
	if err != nil {
		return l.attachError(err)
	}
	hello := c.hello()
	if err := stream.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{Hello: hello}}); err != nil {
		// Send only returns io.EOF. Recv returns the actual status.
		_, err = stream.Recv()
		return l.attachError(err)
	}
	msg, err := stream.Recv()
	if err != nil {
		return l.attachError(err)
	}
	if msg.GetError() != nil {
		return l.attachError(kvstatus.FromDetail(msg.GetError()))
	}
	w := msg.GetWelcome()
	switch {
	case w == nil || len(w.GetAttachment()) != kvstatus.AttachmentBytes || w.GetHandoffSocket() == "":
		return fmt.Errorf("attach: the node's welcome is malformed: %w", paging.ErrIncompatible)
	case w.GetProtocolVersion() != kvstatus.ProtocolVersion:
		return fmt.Errorf("attach: the node speaks protocol %d, this client %d: %w", w.GetProtocolVersion(), kvstatus.ProtocolVersion, paging.ErrIncompatible)
	}
	fdConn, err := shm.DialFD(ctx, w.GetHandoffSocket())
	if errors.Is(err, paging.ErrDenied) {
		return fmt.Errorf("attach: %w", err)
	}
	if err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // only ErrUnavailable
	}
	l.fdConn = fdConn
	var pool *PoolRange
	if c.cfg.DevicePool {
		if pool, err = NewPool(w); err != nil {
			_ = fdConn.Close() // nothing is mapped yet
			return fmt.Errorf("attach: %w", err)
		}
	}

	// The node keeps leased pages intact while the fd socket is open, so close it only after the last extent is unmapped.
	l.extents = NewSet(pool, func() { closeFDConn(fdConn, pool != nil) }) //nolint:contextcheck // runs later
	if err := fdConn.SendHello(ctx, shm.AttachmentID(w.GetAttachment())); err != nil {
		return fmt.Errorf("attach: %w: %v", paging.ErrUnavailable, err) //nolint:errorlint // as above
	}
	l.fenceExtent = paging.ExtentID(w.GetFenceExtent())
	l.id, l.tenant = w.GetAttachment(), w.GetTenant()
	if l.ttl = w.GetLeaseTtl().AsDuration(); l.ttl <= 0 {
		l.ttl = defaultTTL
	}
	if !stop() {
		return l.Err()
	}
	l.Attach(stream, l.handleEvent)
	l.leases = newLeaseTable(l.Mux, &c.counts, c.cfg.MaxHold)
	l.tickets = newTicketTable()
	if hello.GetPreviousAttachment() != nil {
		c.mu.Lock()
		c.previousID = nil
		c.mu.Unlock()
	}

	l.StartAttached()
	l.Go(l.receiveExtents)
	l.Go(func() { l.leases.renewLoop(l.Ctx) })
	return nil
}

// finishTimeout limits sending the final frame on the fd socket.
const finishTimeout = time.Second

// closeFDConn closes the fd socket once nothing is mapped. With a device pool it first reports a
// clean finish: every lease was released after the device read it, or behind a fence.
func closeFDConn(fdConn *shm.FDConn, device bool) {
	if !device {
		_ = fdConn.Close() // fails only if already closed
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), finishTimeout)
	defer cancel()
	_ = fdConn.Finish(ctx) // on failure the node waits for this process to exit
}

func (l *shmPlane) attachError(err error) error {
	if cause := context.Cause(l.Ctx); cause != nil {
		return cause
	}
	return fmt.Errorf("attach: %w", kvstatus.Err(err))
}

// hello builds the Hello message. It names the previous attachment if none of its views are open,
// which lets the node free its leases immediately.
func (c *Client) hello() *kvtierv1.Hello {
	h := &kvtierv1.Hello{
		ProtocolVersion: kvstatus.ProtocolVersion,
		Engine:          c.cfg.Engine,
		EngineVersion:   c.cfg.EngineVersion,
		GroupId:         c.cfg.Group,
		GroupSecret:     c.cfg.GroupSecret,
		StagingBytes:    uint64(c.cfg.StagingBytes),
		Ranks:           c.cfg.Ranks,
		DevicePool:      c.cfg.DevicePool,
		WorkingBytes:    uint64(c.cfg.DeviceStagingBytes),
		Fences:          c.cfg.Fences,
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.pruneLocked(); c.previousLink == nil {
		h.PreviousAttachment = c.previousID
	}
	return h
}

// StartRemote checks that a node responds, measures the round-trip time and starts the watchdog.
// address is used in error messages.
func (l *Conn) StartRemote(ctx context.Context, address string) error {
	// Any authenticated caller may send an empty Renew. Taking the minimum filters out scheduling noise.
	rtt := time.Duration(math.MaxInt64)
	for i := range 4 {
		start := time.Now()
		_, err := l.Pages.Renew(ctx, &kvtierv1.RenewRequest{})
		typed := kvstatus.Err(err)
		switch {
		case err == nil:
		case ctx.Err() != nil:
			return fmt.Errorf("connect to %s: %w", address, errors.Join(paging.ErrUnavailable, ctx.Err()))
		case !Responded(err) || errors.Is(typed, paging.ErrDenied):
			return fmt.Errorf("connect to %s: %w", address, typed)
		}
		if i > 0 { // the first call includes connection setup
			rtt = min(rtt, time.Since(start))
		}
	}
	l.stallTimeout += 2 * rtt

	l.Go(l.watchdog)
	l.Go(func() { l.watchTransport(address) })
	return nil
}

// watchTransport fails the Conn when its transport is lost. gRPC can serve calls before it reports
// Ready, so idle and connecting states only count as a loss afterwards.
func (l *Conn) watchTransport(address string) {
	ready := false
	for {
		state := l.GRPC.GetState()
		switch {
		case state == connectivity.Ready:
			ready = true
		case ready || state == connectivity.TransientFailure || state == connectivity.Shutdown:
			l.Fail(fmt.Errorf("connection to %s lost: %w", address, paging.ErrUnavailable))
			return
		}
		if !l.GRPC.WaitForStateChange(l.Ctx, state) {
			return
		}
	}
}
