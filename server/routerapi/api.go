package routerapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/changefeed"
	"github.com/kvtier/kvtier/server/locate"
)

// API serves the router endpoints.
type API struct {
	authenticator auth.HTTPAuthenticator
	attachments   *attach.Manager
	locator       *locate.Locator
	calls         chan struct{} // semaphore
	lookups       *auth.FairLimiter
	instances     instanceTable
	eventHashes   *eventHashIndex
}

// New returns an API. The caller must call Close before closing the tiers.
func New(
	authenticator auth.HTTPAuthenticator,
	locator *locate.Locator,
	attachments *attach.Manager,
	feed *changefeed.Feed,
) *API {
	accounts := authenticator.Accounts
	return &API{
		authenticator: authenticator,
		locator:       locator,
		attachments:   attachments,
		calls:         make(chan struct{}, maxRouterCalls),
		lookups:       accounts.NewLimiter(maxLookups),
		instances: instanceTable{
			limiter: accounts.NewLimiter(maxInstances, auth.DefaultTenant),
			all:     map[string]*instance{},
		},
		eventHashes: newEventHashIndex(locator.Hierarchy, feed),
	}
}

// Close stops background work.
func (api *API) Close() { api.eventHashes.close() }

func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// Request limits.
const (
	maxRouterBody  = 16 << 20 // fits a million token IDs
	maxRouterCalls = 32       // concurrent requests; others wait up to queueTimeout
	maxLookups     = 1024     // concurrent route lookups; others fail
)

const queueTimeout = time.Second

// Register adds the endpoints to mux.
func (api *API) Register(mux *http.ServeMux) {
	mux.HandleFunc("POST /register", jsonHandler(api, api.registerInstance))
	mux.HandleFunc("POST /unregister", jsonHandler(api, api.unregisterInstance))
	mux.HandleFunc("GET /route", api.serveRoute)
	mux.HandleFunc("POST /query", jsonHandler(api, api.queryTokens))
	mux.HandleFunc("POST /query_by_hash", jsonHandler(api, api.queryHashes))
}

func (api *API) queryHashes(ctx context.Context, c auth.Caller, q *routerQuery) (any, error) {
	return api.query(ctx, c, q, true)
}

// resolveTenant returns the tenant that a request acts for. Only administrators may name another
// tenant than their own.
func resolveTenant(c auth.Caller, requested string) (string, error) {
	tenant := cmp.Or(requested, c.Tenant, auth.DefaultTenant)
	if tenant != c.Tenant && !c.Admin {
		return "", fmt.Errorf("tenant_id %q is not the caller's tenant: %w", tenant, paging.ErrDenied)
	}
	return tenant, nil
}

// jsonHandler wraps an endpoint with authentication, a concurrency limit and JSON encoding.
func jsonHandler[Q any](api *API, handle func(context.Context, auth.Caller, *Q) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c, err := api.authenticator.Authenticate(r)
		var out any
		if err == nil {
			timer := time.NewTimer(queueTimeout)
			defer timer.Stop()

			select {
			case api.calls <- struct{}{}:
				defer func() { <-api.calls }()
			case <-timer.C:
				err = fmt.Errorf("%d router requests are already running; retry later: %w",
					maxRouterCalls, paging.ErrUnavailable)
			}
		}

		if err == nil {
			q := new(Q)
			if err = json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRouterBody)).Decode(q); err != nil {
				err = invalid("malformed JSON body: %v", err)
			} else {
				out, err = handle(r.Context(), c, q)
			}
		}

		writeJSON(w, out, err)
	}
}

// writeJSON responds with out, or with err if it is not nil.
func writeJSON(w http.ResponseWriter, out any, err error) {
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		w.WriteHeader(httpStatus(err))
		out = map[string]string{"error": err.Error()}
	}
	_ = json.NewEncoder(w).Encode(out) // fails only if the client has disconnected
}

func httpStatus(err error) int {
	switch {
	case errors.Is(err, paging.ErrInvalid):
		return http.StatusBadRequest
	case errors.Is(err, paging.ErrDenied):
		return http.StatusForbidden
	case errors.Is(err, paging.ErrNotFound), errors.Is(err, paging.ErrUnknownNamespace):
		return http.StatusNotFound
	case errors.Is(err, paging.ErrNoSpace), errors.Is(err, paging.ErrUnavailable), errors.Is(err, paging.ErrClosed):
		return http.StatusServiceUnavailable
	}
	return http.StatusInternalServerError
}
