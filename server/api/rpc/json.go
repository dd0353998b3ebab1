package rpc

import (
	"context"
	"fmt"
	"io"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
)

// This file serves the read-only gRPC methods as JSON over HTTP, for the web console. It calls the
// same handlers, under the same rules and limits.

const (
	// maxJSONRequestBytes fits an Explain request with 256k tokens.
	maxJSONRequestBytes = 2 << 20
	// jsonCallTimeout stands in for the deadline that a gRPC client would send.
	jsonCallTimeout = 15 * time.Second
)

// readMethod is a unary method that changes nothing.
type readMethod struct {
	name    string // full gRPC method name, the key in rules
	impl    any
	handler grpc.MethodHandler
}

// addIfReadOnly registers a unary method for JSONRoutes if its rule requires only read permission.
func (g *guard) addIfReadOnly(service string, m grpc.MethodDesc, impl any) {
	name := "/" + service + "/" + m.MethodName
	if p := rules[name].permission; p == auth.ReadAdmin || p == auth.ReadTenant {
		g.readMethods = append(g.readMethods, readMethod{name, impl, m.Handler})
	}
}

// JSONRoutes returns a route for each unary read-only method, such as POST
// PREFIX/AdminService/ListNodes. Requests and responses use the JSON mapping of protobuf. A call
// needs the same permission, and counts against the same limits, as it does over gRPC.
func (s *Server) JSONRoutes(prefix string) (routes []auth.Route) {
	for _, m := range s.guard.readMethods {
		routes = append(routes, auth.Route{
			Pattern:    "POST " + prefix + strings.TrimPrefix(m.name, "/kvtier.v1."),
			Permission: rules[m.name].permission,
			MirrorsRPC: true,
			Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Cache-Control", "no-store")
				w.Header().Set("X-Content-Type-Options", "nosniff")

				timer := s.guard.metrics.forMethod(m.name).start()
				err := s.guard.serveJSON(w, r, m)
				timer.end(err)
				if err != nil {
					auth.WriteHTTPError(w, err)
				}
			}),
		})
	}
	return routes
}

// serveJSON runs an authorized call. It writes the response, unless it returns an error.
func (g *guard) serveJSON(w http.ResponseWriter, r *http.Request, m readMethod) error {
	// A page from another site cannot send this type without a CORS preflight, which always fails.
	if mediaType, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type")); mediaType != "application/json" {
		return invalid("the Content-Type must be application/json")
	}
	if r.ContentLength < 0 || r.ContentLength > maxJSONRequestBytes {
		return invalid("the request needs a Content-Length of at most %d bytes", maxJSONRequestBytes)
	}

	// Take the same permit and charge the same budget as a gRPC call would.
	c := &call{method: m.name, rule: rules[m.name], caller: auth.CallerFrom(r.Context())}
	tenant := c.caller.Tenant
	if err := g.acquire(g.pools[c.rule.pool], tenant); err != nil {
		return err
	}
	defer g.pools[c.rule.pool].Release(tenant, 1)

	releaseRequest, err := g.chargeJSON(tenant, r.ContentLength)
	if err != nil {
		return err
	}
	defer releaseRequest()

	response, err := g.invokeJSON(r, c, m)
	if err != nil {
		return err
	}
	if c.rule.permission != auth.ReadAdmin { // operators must be able to inspect a node whose budget is used up
		releaseResponse, err := g.chargeJSON(tenant, int64(len(response)))
		if err != nil {
			return err
		}
		defer releaseResponse()
	}

	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Content-Length", strconv.Itoa(len(response)))
	_, _ = w.Write(response) // fails only if the client has gone
	return nil
}

// chargeJSON charges a buffer of n bytes to a tenant until release is called.
func (g *guard) chargeJSON(tenant string, n int64) (release func(), err error) {
	if n = chargeFor(n); n == 0 {
		return func() {}, nil
	}
	if err := g.requestBytes.TryAcquire(tenant, n); err != nil {
		return nil, g.refuseOverLimit("buffered bytes (request-memory)", err)
	}
	return func() { g.requestBytes.Release(tenant, n) }, nil
}

// invokeJSON decodes the request, restricts it to the caller's tenant, calls the method and returns
// the encoded response.
func (g *guard) invokeJSON(r *http.Request, c *call, m readMethod) ([]byte, error) {
	ctx, cancel := context.WithTimeout(context.WithValue(r.Context(), callKey{}, c), jsonCallTimeout)
	defer cancel()

	// The generated handler calls decode to fill in its request message, so this is where the
	// request is checked against the caller's tenant.
	decode := func(request any) error {
		body, err := io.ReadAll(r.Body)
		if err == nil {
			err = protojson.Unmarshal(body, request.(proto.Message))
		}
		if err != nil {
			return invalid("malformed JSON body: %.200v", err)
		}
		return g.scopeToTenant(c, request)
	}
	response, err := m.handler(m.impl, ctx, decode, nil)
	if err != nil {
		return nil, err
	}

	encoded, err := wire.MarshalJSON(response.(proto.Message))
	if err != nil {
		return nil, fmt.Errorf("encode the response: %w", err)
	}
	return encoded, nil
}
