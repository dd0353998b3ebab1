package rpc

import (
	"context"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/stats"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/auth/conngate"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/tracerecord"
	"github.com/kvtier/kvtier/tier"
)

// handshakeTimeout limits connection setup, including TLS.
const handshakeTimeout = 10 * time.Second

// maxHeaderBytes limits the decoded headers of a call.
const maxHeaderBytes = 8 << 10

// Buffer sizes of a connection. Page streams run 1.5 times faster than with gRPC's defaults of
// 32 KiB. Only authenticated connections get a read buffer. gRPC takes a write buffer for any
// connection while it writes, so that size counts towards what anonymous callers can hold.
const (
	readBufferBytes  = 512 << 10
	writeBufferBytes = 128 << 10
)

// Fixed flow-control windows. Setting them disables gRPC's bandwidth estimator, which would add a
// ping to every round trip.
const (
	streamWindowBytes = 2 << 20
	connWindowBytes   = 4 << 20
)

// streamWorkers is the number of goroutines that are kept for running handlers, which saves each
// call the cost of growing a new stack. gRPC starts a goroutine if all of them are busy.
const streamWorkers = 64

// Config holds the dependencies of a Server. Fields are required unless noted.
type Config struct {
	Identity    datadir.Identity
	Hierarchy   *tier.Hierarchy
	Attachments *attach.Manager
	Locator     *locate.Locator
	Sessions    *sessions.Service // nil on a standalone node
	Admin       kvtierv1.AdminServiceServer
	Tap         *tracerecord.Tap // may be nil
	Logger      *slog.Logger

	Accounts          *auth.Accounts
	Denials           *auth.Denials
	Gate              *conngate.Gate     // holds connections until they authenticate
	Certs             *auth.CertReloader // nil serves TCP without TLS
	AdminAddr         net.Addr           // if set, the only Unix socket on which a UID grants rights
	RequireClientCert bool

	// Limits, each divided among the tenants. See the settings of the same names.
	MaxConnections   int
	MaxAttachments   int
	MaxCallsInFlight int
	RequestBytes     *auth.FairLimiter // the --request-memory limit, which the router API uses too

	// CapacityOf, if set, returns the bytes that a tenant can store on this node. Engines are told when they attach.
	CapacityOf func(tenant string) uint64
	// CheckServing, if set, returns why the node must refuse the calls of engines and routers, or nil.
	CheckServing func(auth.Permission) error
	// Stats optionally traces calls.
	Stats stats.Handler
	// OnRegister, if set, is called for each registered namespace with the engine's prefill rate in
	// tokens per second, or 0 if unknown. isNew is whether the node did not have the namespace. It
	// returns the response's namespace_version.
	OnRegister func(ns *paging.Namespace, prefillRate float64, isNew bool) uint64
}

// services lists kvtier's own gRPC services, for metrics and health reporting.
var services = []*grpc.ServiceDesc{
	&kvtierv1.PagesService_ServiceDesc,
	&kvtierv1.AdminService_ServiceDesc,
	&kvtierv1.ClusterService_ServiceDesc,
	&kvtierv1.SessionsService_ServiceDesc,
}

// Server serves the gRPC services on any number of listeners.
type Server struct {
	grpc   *grpc.Server
	health *health.Server
	pages  *pagesService
	guard  *guard
	gate   *conngate.Gate
	creds  *serverCredentials
}

// New returns a server that is not yet serving.
func New(cfg Config) *Server {
	callGuard := newGuard(cfg)
	creds := newServerCredentials(callGuard, cfg)
	opts := []grpc.ServerOption{
		grpc.Creds(creds),
		grpc.KeepaliveParams(wire.ServerKeepalive()),
		grpc.KeepaliveEnforcementPolicy(wire.ServerEnforcement()),
		grpc.MaxConcurrentStreams(uint32(cfg.MaxCallsInFlight)),
		grpc.MaxRecvMsgSize(wire.MaxMessageBytes),
		grpc.ConnectionTimeout(handshakeTimeout),
		grpc.MaxHeaderListSize(maxHeaderBytes),
		grpc.WriteBufferSize(writeBufferBytes),
		grpc.StaticStreamWindowSize(streamWindowBytes),
		grpc.StaticConnWindowSize(connWindowBytes),
		grpc.NumStreamWorkers(streamWorkers),
		grpc.WaitForHandlers(true),
	}
	opts = append(opts, callGuard.serverOptions()...)

	if cfg.Stats != nil {
		opts = append(opts, grpc.StatsHandler(cfg.Stats))
	}

	server := &Server{
		grpc:   grpc.NewServer(opts...),
		health: health.NewServer(),
		guard:  callGuard,
		gate:   cfg.Gate,
		creds:  creds,
	}
	server.pages = newPagesService(cfg, callGuard.metrics)

	// Register every service through the guard, including health and reflection, so that no handler
	// runs unchecked.
	guarded := guardedServer{server.grpc, callGuard}
	kvtierv1.RegisterPagesServiceServer(guarded, server.pages)
	kvtierv1.RegisterAdminServiceServer(guarded, cfg.Admin)
	kvtierv1.RegisterClusterServiceServer(guarded, &clusterService{locator: cfg.Locator})
	kvtierv1.RegisterSessionsServiceServer(
		guarded,
		&sessionsService{sessions: cfg.Sessions, attachments: cfg.Attachments},
	)
	healthv1.RegisterHealthServer(guarded, server.health)
	reflection.Register(guarded)
	server.SetServing(false)
	return server
}

// SetServing sets the status reported by the gRPC health service.
func (s *Server) SetServing(ok bool) {
	status := healthv1.HealthCheckResponse_NOT_SERVING
	if ok {
		status = healthv1.HealthCheckResponse_SERVING
	}
	s.health.SetServingStatus("", status)
	for _, service := range services {
		s.health.SetServingStatus(service.ServiceName, status)
	}
}

// Serve accepts connections on l until Stop. It takes ownership of l.
func (s *Server) Serve(l net.Listener) error { return s.grpc.Serve(s.gate.Listen(l)) }

// SetLimits changes the limits of Config. Running calls are not affected. gRPC cannot change its
// limit on the streams of one connection, so that stays at the initial MaxCallsInFlight.
func (s *Server) SetLimits(maxConnections, maxCallsInFlight int, requestBytes int64) {
	s.guard.connections.SetTotal(int64(maxConnections))
	s.guard.pools[callPool].SetTotal(int64(maxCallsInFlight))
	s.guard.requestBytes.SetTotal(requestBytes)
}

// Reauthenticate ends the calls and streams whose credentials an update of the accounts has revoked
// or changed. It returns their number.
func (s *Server) Reauthenticate() int { return s.guard.reauthenticate() }

// Stop closes the listeners, lets running calls finish until ctx ends, then cancels them and waits
// for their handlers. Call attach.Manager.BeginShutdown first to end the Attach streams.
func (s *Server) Stop(ctx context.Context) {
	s.health.Shutdown()
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.grpc.GracefulStop()
	}()

	select {
	case <-done:
	case <-ctx.Done():
		s.grpc.Stop()
		<-done
	}
	s.pages.streams.Wait()
}
