package server

import (
	"context"
	"fmt"
	"net/http"
	"net/http/pprof"
	"slices"

	"github.com/kvtier/kvtier/server/api/console"
	"github.com/kvtier/kvtier/server/auth"
)

// maxHTTPConnections limits the authenticated connections of all HTTP listeners.
const maxHTTPConnections = 4096

// httpRoutes returns the endpoints of http-listen and https-listen, and those of metrics-listen.
func (s *Server) httpRoutes() (api, metrics []auth.Route) {
	metrics = s.monitor.Routes()
	api = slices.Concat(metrics, s.router.Routes(), console.Routes(), s.rpc.JSONRoutes(console.APIPath))
	if s.cfg.Pprof {
		addProfileRoute := func(pattern string, handler http.HandlerFunc) {
			api = append(api, auth.Route{Pattern: pattern, Permission: auth.WriteAdmin, Handler: handler})
		}
		addProfileRoute("GET /debug/pprof/", pprof.Index)
		addProfileRoute("GET /debug/pprof/profile", pprof.Profile)
		addProfileRoute("GET /debug/pprof/trace", pprof.Trace)
	}

	// The metrics listener needs no credentials. It is off unless an operator sets metrics-listen.
	for i := range metrics {
		metrics[i].Permission = auth.Public
	}
	return api, metrics
}

// httpGuard authorizes all HTTP requests, before their bodies are read.
type httpGuard struct {
	authenticator auth.HTTPAuthenticator
	denials       *auth.Denials
	connections   *auth.FairLimiter // authenticated connections, per tenant
	checkServing  func() error
}

// register adds routes to h, each behind an authorization check. It does nothing if h is nil.
func (g *httpGuard) register(h *httpServer, routes []auth.Route) {
	if h == nil {
		return
	}
	for _, route := range routes {
		h.mux.HandleFunc(route.Pattern, func(w http.ResponseWriter, r *http.Request) {
			ctx, err := g.admit(w, r, route)
			if err != nil {
				w.Header().Set("Connection", "close")
				auth.WriteHTTPError(w, err)
				return
			}
			route.Handler.ServeHTTP(w, r.WithContext(ctx)) //nolint:contextcheck // admit derives it from the request
		})
	}
}

// admit authorizes a request and returns a context with its caller. A new connection counts against
// the limit on unauthenticated connections (see conngate.Gate). Its first authenticated request
// makes it count against the caller's tenant instead.
func (g *httpGuard) admit(w http.ResponseWriter, r *http.Request, route auth.Route) (context.Context, error) {
	conn := r.Context().Value(activityKey{}).(*connActivity)
	socket := conn.socket
	ctx, err := g.authenticator.Authorize(r, route, conn.localUser)
	caller := auth.CallerFrom(ctx)
	if err != nil {
		g.denials.Record(caller, socket.Source(), route.Pattern, route.Permission, err)
		return ctx, err
	}
	if err := g.checkServing(); err != nil && route.Permission.ActsForTenant() {
		return ctx, err
	}

	if route.Permission != auth.Public && socket.IsAnonymous() {
		if err := g.connections.TryAcquire(caller.Tenant, 1); err != nil {
			return ctx, fmt.Errorf("too many HTTP connections: %w", err)
		}
		socket.Promote(func() { g.connections.Release(caller.Tenant, 1) })
		w.Header().Del("Connection") // allow keep-alive; see markRequests
	}
	return ctx, nil
}
