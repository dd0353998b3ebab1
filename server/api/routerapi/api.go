package routerapi

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/changefeed"
	"github.com/kvtier/kvtier/server/sessions"
)

// API serves the HTTP endpoints for request routers; the package comment describes them. Each
// limiter is divided among the tenants.
type API struct {
	accounts    *auth.Accounts
	attachments *attach.Manager
	locator     *locate.Locator
	sessions    *sessions.Service // nil on a standalone node
	calls       *auth.FairLimiter // concurrent POST requests
	bodyBytes   *auth.FairLimiter // bytes of their bodies
	lookups     *auth.FairLimiter // concurrent /route requests
	instances   instanceTable
	engines     engineCache
	eventHashes *eventHashIndex
}

// New returns an API that charges request bodies to bodyBytes. The caller must call Close before
// closing the tiers.
func New(
	accounts *auth.Accounts,
	bodyBytes *auth.FairLimiter,
	locator *locate.Locator,
	attachments *attach.Manager,
	sessionService *sessions.Service,
	feed *changefeed.Feed,
	log *slog.Logger,
) *API {
	return &API{
		accounts:    accounts,
		locator:     locator,
		attachments: attachments,
		sessions:    sessionService,
		calls:       accounts.NewLimiter(maxRouterCalls, ""),
		bodyBytes:   bodyBytes,
		lookups:     accounts.NewLimiter(maxLookups),
		instances: instanceTable{
			limiter: accounts.NewLimiter(maxInstances, auth.DefaultTenant),
			log:     log,
			all:     map[string]*registered{},
		},
		engines: engineCache{
			locator: locator,
			limiter: accounts.NewLimiter(maxEngineLists),
			lists:   map[tenantModel]*engineList{},
		},
		eventHashes: newEventHashIndex(locator.Hierarchy, feed),
	}
}

// Close stops background work.
func (api *API) Close() { api.eventHashes.close() }

// invalid formats an error that wraps paging.ErrInvalid.
func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// Request limits.
const (
	maxRouterBody  = 16 << 20 // fits a million token IDs
	maxRouterCalls = 32       // concurrent requests; others wait up to queueTimeout
	maxLookups     = 1024     // concurrent route lookups; others fail
)

// A request that exceeds a limit polls for room until queueTimeout.
const (
	queueTimeout      = time.Second
	queuePollInterval = 2 * time.Millisecond
)

// Routes returns the endpoints.
func (api *API) Routes() []auth.Route {
	return []auth.Route{
		{Pattern: "POST /register", Permission: auth.WriteTenant, Handler: jsonHandler(api, api.registerInstance)},
		{Pattern: "POST /unregister", Permission: auth.WriteTenant, Handler: jsonHandler(api, api.unregisterInstance)},
		{Pattern: "POST /hint", Permission: auth.WriteTenant, Handler: jsonHandler(api, api.hintSession)},
		{Pattern: "GET /route", Permission: auth.ReadTenant, Handler: http.HandlerFunc(api.serveRoute)},
		{Pattern: "POST /query", Permission: auth.ReadTenant, Handler: jsonHandler(api, api.queryTokens)},
		{Pattern: "POST /query_by_hash", Permission: auth.ReadTenant, Handler: jsonHandler(api, api.queryHashes)},
	}
}

// queryHashes serves /query_by_hash, which names the prompt by the hashes in engines' KV events.
func (api *API) queryHashes(ctx context.Context, c auth.Caller, q *routerQuery) (any, error) {
	return api.query(ctx, c, q, true /* byHash */)
}

// resolveTenant returns the tenant that a request acts for. Only administrators may name a tenant
// other than their own.
func resolveTenant(c auth.Caller, requested string) (string, error) {
	tenant := cmp.Or(requested, c.Tenant, auth.DefaultTenant)
	if err := auth.ValidateTenant(tenant); err != nil {
		return "", err
	}
	if tenant != c.Tenant && !c.Admin {
		return "", fmt.Errorf("tenant_id %q is not the caller's tenant: %w", tenant, paging.ErrDenied)
	}
	return tenant, nil
}

// jsonHandler wraps an endpoint with the tenant's limits and JSON encoding.
func jsonHandler[Q any](api *API, handle func(context.Context, auth.Caller, *Q) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		caller := auth.CallerFrom(r.Context())

		// A body of unknown length is charged as the largest allowed one.
		bodyBytes := int64(maxRouterBody)
		if r.ContentLength >= 0 {
			bodyBytes = min(bodyBytes, r.ContentLength)
		}

		if err := acquire(api.calls, caller.Tenant, 1); err != nil {
			auth.WriteHTTPError(w, fmt.Errorf("too many router requests; retry later: %w", err))
			return
		}
		defer api.calls.Release(caller.Tenant, 1)
		if err := acquire(api.bodyBytes, caller.Tenant, bodyBytes); err != nil {
			auth.WriteHTTPError(w, fmt.Errorf("too many request bytes in flight (request-memory): %w", err))
			return
		}
		defer api.bodyBytes.Release(caller.Tenant, bodyBytes)

		body := new(Q)
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRouterBody)).Decode(body); err != nil {
			auth.WriteHTTPError(w, invalid("malformed JSON body: %.200v", err))
			return
		}

		// A caller can delay its body until after its credentials are revoked.
		if api.accounts.Revoked(auth.CredentialsFrom(r.Context()), caller) {
			auth.WriteHTTPError(w, fmt.Errorf("the credentials were revoked: %w", paging.ErrDenied))
			return
		}
		out, err := handle(r.Context(), caller, body)
		writeJSON(w, out, err)
	}
}

// acquire takes n permits for a tenant, waiting up to queueTimeout for them.
func acquire(l *auth.FairLimiter, tenant string, n int64) error {
	deadline := time.Now().Add(queueTimeout)
	for {
		if err := l.TryAcquire(tenant, n); err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(queuePollInterval)
	}
}

// writeJSON responds with out, or with err if it is not nil.
func writeJSON(w http.ResponseWriter, out any, err error) {
	if err != nil {
		auth.WriteHTTPError(w, err)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(out) // fails only if the client has disconnected
}
