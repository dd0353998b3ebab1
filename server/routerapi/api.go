package routerapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/changefeed"
	"github.com/kvtier/kvtier/server/locate"
	"github.com/kvtier/kvtier/tier"
)

// API serves the router endpoints.
type API struct {
	accounts    *auth.Accounts
	locator     *locate.Locator
	calls       chan struct{} // semaphore
	instances   instanceTable
	eventHashes *eventHashIndex
}

// New returns an API. The caller must call Close before closing hier.
func New(accounts *auth.Accounts, locator *locate.Locator, hier *tier.Hierarchy, feed *changefeed.Feed) *API {
	return &API{
		accounts:    accounts,
		locator:     locator,
		calls:       make(chan struct{}, maxRouterCalls),
		instances:   instanceTable{limiter: accounts.NewLimiter(maxInstances, defaultTenant)},
		eventHashes: newEventHashIndex(hier, feed),
	}
}

// Close stops background work.
func (api *API) Close() { api.eventHashes.close() }

func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// Request limits.
const (
	maxRouterBody    = 16 << 20 // fits a million token IDs
	maxRouterCalls   = 32       // concurrent requests; others wait up to queueTimeout
	maxInstances     = 256      // per node
	maxInstanceBytes = 3072     // as JSON; all instances must fit in one peer response
	defaultTenant    = auth.DefaultTenant
)

const queueTimeout = time.Second

// instance is an engine that a router can send requests to.
type instance struct {
	Endpoint   string  `json:"endpoint"`
	Type       string  `json:"type"`
	Model      string  `json:"modelname"`
	LoRA       string  `json:"lora_name"`
	Tenant     string  `json:"tenant_id"`
	ID         string  `json:"instance_id"`
	BlockSize  uint32  `json:"block_size"`
	DPRank     *uint32 `json:"dp_rank"`
	Salt       string  `json:"additionalsalt"`
	ReplayFrom string  `json:"replay_endpoint"`
}

func (x *instance) rank() string {
	if x.DPRank == nil {
		return "0"
	}
	return fmt.Sprint(*x.DPRank)
}

func (x *instance) key() string { return x.ID + "|" + x.Tenant + "|" + x.rank() }

// instanceTable holds the engines registered at this node.
type instanceTable struct {
	limiter *auth.FairLimiter
	mu      sync.Mutex
	all     map[string]*instance
}

func (r *instanceTable) put(x *instance) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.all == nil {
		r.all = map[string]*instance{}
	}
	if _, known := r.all[x.key()]; !known {
		if err := r.limiter.TryAcquire(x.Tenant, 1); err != nil {
			return fmt.Errorf("too many instances (%w); unregister stale ones: %w", err, paging.ErrNoSpace)
		}
	}
	r.all[x.key()] = x
	return nil
}

func (r *instanceTable) remove(key string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	x, known := r.all[key]
	if known {
		r.limiter.Release(x.Tenant, 1)
		delete(r.all, key)
	}
	return known
}

func (r *instanceTable) list() []*instance {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := make([]*instance, 0, len(r.all))
	for _, x := range r.all {
		out = append(out, x)
	}
	slices.SortFunc(out, func(a, b *instance) int { return cmp.Compare(a.key(), b.key()) })
	return out
}

// serves reports whether the instance can serve q. An instance registered without a LoRA adapter
// matches any adapter.
func (x *instance) serves(q *routerQuery) bool {
	return x.Model == q.Model && x.Tenant == q.Tenant && (x.LoRA == "" || x.LoRA == q.LoRA) &&
		(x.BlockSize == 0 || q.BlockSize == 0 || x.BlockSize == q.BlockSize)
}

// ListInstances returns this node's registered instances, for a peer.
func (api *API) ListInstances() *kvtierv1.ListInstancesResponse {
	resp := &kvtierv1.ListInstancesResponse{}
	for _, x := range api.instances.list() {
		resp.Instances = append(resp.Instances, &kvtierv1.EngineInstance{
			Id:             x.ID,
			Model:          x.Model,
			Lora:           x.LoRA,
			Tenant:         x.Tenant,
			BlockSize:      x.BlockSize,
			DpRank:         x.DPRank,
			Salt:           x.Salt,
			Type:           x.Type,
			Endpoint:       x.Endpoint,
			ReplayEndpoint: x.ReplayFrom,
		})
	}
	return resp
}

func decodeInstances(resp *kvtierv1.ListInstancesResponse) (all []*instance) {
	for _, x := range resp.GetInstances() {
		all = append(all, &instance{
			ID:         x.Id,
			Model:      x.Model,
			LoRA:       x.Lora,
			Tenant:     x.Tenant,
			BlockSize:  x.BlockSize,
			DPRank:     x.DpRank,
			Salt:       x.Salt,
			Type:       x.Type,
			Endpoint:   x.Endpoint,
			ReplayFrom: x.ReplayEndpoint,
		})
	}
	return all
}

// Register adds the endpoints to mux.
func (api *API) Register(mux *http.ServeMux) {
	mux.HandleFunc("POST /register", jsonHandler(api, api.registerInstance))
	mux.HandleFunc("POST /unregister", jsonHandler(api, api.unregisterInstance))
	mux.HandleFunc("POST /query", jsonHandler(api, api.queryTokens))
	mux.HandleFunc("POST /query_by_hash", jsonHandler(api, api.queryHashes))
}

func (api *API) registerInstance(_ context.Context, c auth.Caller, x *instance) (any, error) {
	if err := x.authorize(c); err != nil {
		return nil, err
	}

	switch {
	case x.ID == "" || x.Model == "" || x.Endpoint == "":
		return nil, invalid("instance_id, modelname and endpoint are required")
	case x.Type != "vLLM" && x.Type != "SGLang" && x.Type != "Mooncake":
		return nil, invalid("type %q: want vLLM, SGLang or Mooncake", x.Type)
	}

	if err := x.checkSize(); err != nil {
		return nil, err
	}
	if err := api.instances.put(x); err != nil {
		return nil, err
	}
	return map[string]string{"status": "registered successfully", "instance_id": x.ID}, nil
}

func (api *API) unregisterInstance(_ context.Context, c auth.Caller, x *instance) (any, error) {
	if err := x.authorize(c); err != nil {
		return nil, err
	}
	removed := []string{}
	if api.instances.remove(x.key()) {
		removed = append(removed, x.key())
	}
	return map[string]any{"status": "unregistered successfully", "removed_instances": removed}, nil
}

func (api *API) queryHashes(ctx context.Context, c auth.Caller, q *routerQuery) (any, error) {
	return api.query(ctx, c, q, true)
}

// authorize defaults the instance's tenant to the caller's, and returns paging.ErrDenied if the
// caller may not modify that tenant.
func (x *instance) authorize(c auth.Caller) error {
	x.Tenant = cmp.Or(x.Tenant, c.Tenant, defaultTenant)
	switch {
	case c.Role == auth.RoleReadOnly:
		return fmt.Errorf("the read-only role cannot modify instances: %w", paging.ErrDenied)
	case x.Tenant != c.Tenant && !c.Admin:
		return fmt.Errorf("tenant_id %q is not the caller's tenant: %w", x.Tenant, paging.ErrDenied)
	}
	return nil
}

// checkSize limits the size of a registration, which is stored and sent to peers.
func (x *instance) checkSize() error {
	b, err := json.Marshal(x)
	if err == nil && len(b) > maxInstanceBytes {
		err = invalid("instance has %d bytes of JSON; the limit is %d", len(b), maxInstanceBytes)
	}
	return err
}

// jsonHandler wraps an endpoint with authentication, a concurrency limit and JSON encoding.
func jsonHandler[Q any](api *API, handle func(context.Context, auth.Caller, *Q) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c, err := api.accounts.Bearer(r.Header.Get("Authorization"))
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

		w.Header().Set("Content-Type", "application/json")
		if err != nil {
			w.WriteHeader(httpStatus(err))
			out = map[string]string{"error": err.Error()}
		}
		_ = json.NewEncoder(w).Encode(out) // fails only if the client has disconnected
	}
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
