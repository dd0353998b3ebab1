package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/internal/loglimit"
)

// Sizes of the pools that no setting controls.
const (
	maxProbeCalls = 64
	maxPings      = 4096

	// spareAttachStreams leaves room for streams that are ending while their engines reattach.
	spareAttachStreams = 64
)

const (
	// requestTimeout limits the wait for the first message of a call.
	requestTimeout = 30 * time.Second
	// maxDeadlineMargin is the most by which withDeadlineMargin shortens a deadline.
	maxDeadlineMargin = 500 * time.Millisecond
	// refusalRetryDelay is suggested to a caller that was refused by a limit.
	refusalRetryDelay = 20 * time.Millisecond

	pagesPrefix = "/kvtier.v1.PagesService/"
)

// guard is the one place where calls are authenticated, authorized and limited. It works in two
// steps:
//
//  1. admit decides from a call's headers, before any of its body is buffered. It looks up the
//     method's rule (policy.go) and takes a permit from the rule's pool, a limit on concurrent calls.
//  2. protectUnary and protectStream wrap the handler. They check that the IDs in each message belong
//     to the caller's tenant (scopeToTenant), measure the call and convert its error to a gRPC status.
type guard struct {
	accounts    *auth.Accounts
	denials     *auth.Denials
	attachments *attach.Manager
	locator     *locate.Locator
	standalone  bool
	metrics     *callMetrics
	log         *slog.Logger

	checkServing func(auth.Permission) error // see Config.CheckServing

	// In each limiter, callers without a tenant count as one extra tenant.
	pools        [numPools]callLimiter
	connections  *auth.FairLimiter
	requestBytes *auth.FairLimiter
	refused      atomic.Uint64 // refusals by any limit

	mu        sync.Mutex
	conns     map[*connection]struct{}
	stallLogs loglimit.Limiter // by tenant

	readMethods []readMethod // filled in by RegisterService; constant afterwards
}

// callLimiter is the limiter of a pool.
type callLimiter struct {
	*auth.FairLimiter
	description string // what is limited, for error messages
}

func newGuard(cfg Config) *guard {
	limiter := func(n int) *auth.FairLimiter { return cfg.Accounts.NewLimiter(int64(n), "") }
	return &guard{
		accounts:    cfg.Accounts,
		denials:     cfg.Denials,
		attachments: cfg.Attachments,
		locator:     cfg.Locator,
		standalone:  cfg.Sessions == nil,
		log:         cfg.Logger,
		metrics:     newCallMetrics(),
		pools: [numPools]callLimiter{
			callPool:   {limiter(cfg.MaxCallsInFlight), "calls in flight (max-calls-in-flight)"},
			attachPool: {limiter(2*cfg.MaxAttachments + spareAttachStreams), "attach streams (max-attachments)"},
			pingPool:   {limiter(maxPings), "pings in flight"},
			probePool:  {limiter(maxProbeCalls), "health and reflection calls"},
		},
		connections:  limiter(cfg.MaxConnections),
		requestBytes: cfg.RequestBytes,
		checkServing: cfg.CheckServing,
		conns:        map[*connection]struct{}{},
		stallLogs:    loglimit.Limiter{Interval: time.Minute},
	}
}

// authorize sets c.caller, and returns paging.ErrDenied unless it may call the method.
func (g *guard) authorize(c *call) (err error) {
	if err = c.conn.identityErr; err == nil {
		c.caller, err = g.accounts.Authenticate(c.creds)
	}

	// A public method is allowed even with bad credentials.
	if err != nil && c.rule.permission != auth.Public {
		return err
	}
	return c.caller.Check(c.rule.permission)
}

// acquire takes one permit for a tenant, or returns paging.ErrUnavailable with a retry delay.
func (g *guard) acquire(l callLimiter, tenant string) error {
	if err := l.TryAcquire(tenant, 1); err != nil {
		return g.refuseOverLimit(l.description, err)
	}
	return nil
}

// refuseOverLimit counts a refusal caused by the named limit, and returns an error with a retry delay.
func (g *guard) refuseOverLimit(description string, err error) error {
	g.refused.Add(1)
	return kvstatus.WithRetry(fmt.Errorf("too many %s: %w", description, err), refusalRetryDelay)
}

// addConn registers an open connection, so that reauthenticate visits it.
func (g *guard) addConn(c *connection) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.conns[c] = struct{}{}
}

// removeConn unregisters a closed connection.
func (g *guard) removeConn(c *connection) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.conns, c)
}

// reauthenticate ends the calls whose credentials were revoked or changed, and returns their
// number.
func (g *guard) reauthenticate() (ended int) {
	g.mu.Lock()
	conns := slices.Collect(maps.Keys(g.conns))
	g.mu.Unlock()

	for _, conn := range conns {
		ended += conn.reauthenticate()
	}
	return ended
}

// guardedServer registers services with the guard in front of every handler. gRPC's interceptors
// are too late: a unary one runs only after the whole request has been read.
type guardedServer struct {
	*grpc.Server
	guard *guard
}

// RegisterService implements grpc.ServiceRegistrar.
func (s guardedServer) RegisterService(desc *grpc.ServiceDesc, impl any) {
	guarded := *desc
	guarded.Methods = slices.Clone(desc.Methods)
	guarded.Streams = slices.Clone(desc.Streams)
	for i, m := range desc.Methods {
		guarded.Methods[i].Handler = s.guard.protectUnary(m.Handler)
		s.guard.addIfReadOnly(desc.ServiceName, m, impl)
	}
	for i, stream := range desc.Streams {
		guarded.Streams[i].Handler = s.guard.protectStream(stream.Handler, stream.ClientStreams)
	}
	s.Server.RegisterService(&guarded, impl)
}

// protectUnary wraps a unary handler with the guard's checks and accounting.
func (g *guard) protectUnary(handler grpc.MethodHandler) grpc.MethodHandler {
	return func(srv any, ctx context.Context, recv func(any) error, _ grpc.UnaryServerInterceptor) (resp any, err error) {
		c := callFrom(ctx)
		ctx, cancel := withDeadlineMargin(ctx, c.method)
		defer cancel()

		err = g.run(ctx, c, func() (err error) {
			g.awaitStartup(ctx, c)
			resp, err = handler(srv, ctx, func(m any) error { return g.receive(ctx, c, recv, m) }, nil)
			g.reportIfStale(ctx, c)
			if err != nil {
				return err
			}

			// The request is no longer needed, so refund it before charging the response.
			c.refundRequest()
			return c.queueResponse(resp.(proto.Message))
		})
		return resp, err
	}
}

// withDeadlineMargin makes a call time out slightly before its client does. A call may wait for
// other nodes, and the client should learn which one failed instead of seeing only its own
// deadline. Calls of the PagesService keep their whole deadline.
func withDeadlineMargin(ctx context.Context, method string) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok || strings.HasPrefix(method, pagesPrefix) {
		return ctx, func() {}
	}
	return context.WithDeadline(ctx, deadline.Add(-min(time.Until(deadline)/10, maxDeadlineMargin)))
}

// protectStream wraps a streaming handler with the guard's checks and accounting. clientStreaming is
// true if the client streams its requests.
func (g *guard) protectStream(handler grpc.StreamHandler, clientStreaming bool) grpc.StreamHandler {
	return func(srv any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		c := callFrom(ctx)
		c.clientStreaming = clientStreaming
		return g.run(ctx, c, func() error {
			g.awaitStartup(ctx, c)
			g.reportIfStale(ctx, c)
			return handler(srv, &guardedStream{stream, g, c})
		})
	}
}

// awaitStartup briefly delays an administrator's call if this node has only just started.
func (g *guard) awaitStartup(ctx context.Context, c *call) {
	isAdmin := c.rule.permission == auth.ReadAdmin || c.rule.permission == auth.WriteAdmin
	if node := g.locator.Cluster.Node(); node != nil && isAdmin {
		node.Directory().AwaitStartup(ctx)
	}
}

// reportIfStale adds wire.StaleKey to the response header if this node is cut off or behind. It covers
// every method that inspects or operates the cluster, so that none can omit the warning.
func (g *guard) reportIfStale(ctx context.Context, c *call) {
	p := c.rule.permission
	concernsCluster := p == auth.ReadAdmin || p == auth.WriteAdmin || p == auth.ReadTenant ||
		c.method == kvtierv1.SessionsService_CancelMigration_FullMethodName // succeeds without Raft if none runs

	// A cluster that has just been created has no leader yet, which is no cause for a warning.
	if !concernsCluster || c.method == kvtierv1.AdminService_InitCluster_FullMethodName {
		return
	}
	if reason := g.locator.Cluster.StaleReason(); reason != "" {
		_ = grpc.SetHeader(ctx, metadata.Pairs(wire.StaleKey, reason)) // fails only if the call has ended
	}
}

// guardedStream passes a stream's messages through the guard.
type guardedStream struct {
	grpc.ServerStream
	guard *guard
	call  *call
}

// RecvMsg implements grpc.ServerStream.
func (s *guardedStream) RecvMsg(m any) error {
	if err := s.guard.receive(s.Context(), s.call, s.ServerStream.RecvMsg, m); err != nil {
		return err
	}

	// An engine's stream lasts as long as the engine, so the node may have stopped serving since it began.
	return s.guard.checkServes(s.call)
}

// SendMsg implements grpc.ServerStream. See call.queueResponse for its errors.
func (s *guardedStream) SendMsg(m any) error {
	if err := s.call.queueResponse(m.(proto.Message)); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}

// run runs a call's handler, unless admit has refused the call. It records the call's metrics and
// returns a gRPC status.
func (g *guard) run(ctx context.Context, c *call, handler func() error) (err error) {
	timer := g.metrics.forMethod(c.method).start()
	if err = c.start(ctx); err == nil {
		err = g.checkServes(c)
		if err == nil {
			err = handler()
		}
		c.finish()
	}
	timer.end(err)
	return kvstatus.Status(err)
}

// checkServes applies Config.CheckServing to the calls of engines and routers.
func (g *guard) checkServes(c *call) error {
	if g.checkServing == nil || !c.rule.permission.ActsForTenant() {
		return nil
	}
	return g.checkServing(c.rule.permission)
}

// receive reads a request into m, and checks its IDs with scopeToTenant.
func (g *guard) receive(ctx context.Context, c *call, recv func(any) error, m any) error {
	// A stream may reuse m. Its previous contents are no longer charged, so do not keep them during the wait.
	request := m.(proto.Message)
	proto.Reset(request)

	// Receive the request undecoded, as the unknown fields of an empty message, so that its size is
	// known before it is decoded.
	var undecoded emptypb.Empty
	if err := recv(&undecoded); err != nil {
		return err
	}
	encoded := undecoded.ProtoReflect().GetUnknown()
	c.recordReceived(len(encoded))
	if len(encoded) > maxMetadataRequestBytes && !mayBeLarge(m) {
		return invalid("the request has %d bytes, at most %d", len(encoded), maxMetadataRequestBytes)
	}

	// An element takes at least one byte, so small requests need no count.
	mayExpand := len(encoded) > maxListElements && c.rule.permission != auth.WriteAdmin
	if mayExpand && countListElements(encoded, request.ProtoReflect().Descriptor()) > maxListElements {
		return invalid("the lists of the request have more than %d elements", maxListElements)
	}

	// Unknown fields could pad a message that a stream keeps without charge.
	options := proto.UnmarshalOptions{DiscardUnknown: c.clientStreaming}
	if err := options.Unmarshal(encoded, request); err != nil {
		return invalid("malformed request: %v", err)
	}

	// Do not start work for a request whose deadline passed while it was arriving.
	if !c.clientStreaming {
		if err := contextError(ctx); err != nil {
			return err
		}
	}
	err := g.scopeToTenant(c, m)
	if errors.Is(err, paging.ErrDenied) {
		g.denials.Record(c.caller, c.conn.socket.Source(), c.method, c.rule.permission, err)
	}
	return err
}

// maxMetadataRequestBytes limits requests that carry no block hashes or data. Their repeated fields
// can take thirty times as much memory once decoded.
const maxMetadataRequestBytes = 2 << 20

// maxListElements limits the repeated fields of a request, except for an operator's plans. An empty element has two
// bytes, so the largest message could otherwise take over a gigabyte once decoded.
const maxListElements = 2 * wire.MaxReleases

// countListElements returns the elements of all repeated fields in an encoded message, at any depth. It stops at a
// malformed field, as decoding does. No request type contains itself, which bounds the recursion.
func countListElements(encoded []byte, message protoreflect.MessageDescriptor) (count int) {
	for len(encoded) > 0 && count <= maxListElements {
		number, wireType, length := protowire.ConsumeField(encoded)
		if length < 0 {
			break
		}
		var contents []byte
		if wireType == protowire.BytesType {
			_, _, tagLength := protowire.ConsumeTag(encoded)
			contents, _ = protowire.ConsumeBytes(encoded[tagLength:])
		}
		encoded = encoded[length:]

		field := message.Fields().ByNumber(number)
		if field == nil {
			continue
		}
		if field.Cardinality() == protoreflect.Repeated {
			count++
		}
		switch kind := field.Kind(); {
		case kind == protoreflect.MessageKind:
			count += countListElements(contents, field.Message())
		case field.IsList() && kind != protoreflect.BytesKind && kind != protoreflect.StringKind:
			count += countVarints(contents)
		}
	}
	return count
}

// countVarints returns the length of a packed list. Only the last byte of a varint lacks the high bit.
func countVarints(packed []byte) (count int) {
	for _, b := range packed {
		if b < 0x80 {
			count++
		}
	}
	return count
}

// mayBeLarge reports whether a request type carries block hashes or data, and so is exempt from
// maxMetadataRequestBytes.
func mayBeLarge(m any) bool {
	switch m.(type) {
	case chainRequest, *kvtierv1.AppendSessionRequest, *kvtierv1.CommitRequest,
		*kvtierv1.AttachRequest, *kvtierv1.WritePagesRequest, *kvtierv1.RestoreSnapshotRequest:
		return true
	}
	return false
}

// contextError is like ctx.Err, but returns paging.ErrExpired for a missed deadline.
func contextError(ctx context.Context) error {
	err := ctx.Err()
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("the call's deadline has passed: %w", paging.ErrExpired)
	}
	return err
}
