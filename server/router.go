package server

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

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/rpc"
)

// The router face answers over HTTP who holds the longest prefix of a prompt, in the
// shape that Mooncake's conductor and Dynamo's indexer have (RFC 1403 of Mooncake).
// Engines register at the node beside them; an answer names the instances of each
// node, or the node where none is registered.

// Bounds of the router face.
const (
	maxRouterBody   = 8 << 20
	maxRouterCalls  = 32   // at once; more wait for routerPatience, then they are told to come again
	maxInstances    = 256  // on a node
	maxInstanceText = 3072 // bytes of JSON of one: all are told to another node in one answer
	defaultTenant   = rpc.DefaultTenant
)

const routerPatience = time.Second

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

// instances are the engines registered at this node.
type instances struct {
	places *rpc.Shares
	mu     sync.Mutex
	all    map[string]*instance
}

func (r *instances) put(x *instance) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.all == nil {
		r.all = map[string]*instance{}
	}
	if _, known := r.all[x.key()]; !known {
		if err := r.places.Take(x.Tenant, 1); err != nil {
			return fmt.Errorf("registered instances: %w: unregister those that are gone: %w", err, paging.ErrNoSpace)
		}
	}
	r.all[x.key()] = x
	return nil
}

func (r *instances) remove(key string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	x, known := r.all[key]
	if known {
		r.places.Give(x.Tenant, 1)
		delete(r.all, key)
	}
	return known
}

func (r *instances) list() []*instance {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := make([]*instance, 0, len(r.all))
	for _, x := range r.all {
		out = append(out, x)
	}
	slices.SortFunc(out, func(a, b *instance) int { return cmp.Compare(a.key(), b.key()) })
	return out
}

// serves reports whether requests of a query can go to the instance. One that was
// registered without an adapter takes requests for any.
func (x *instance) serves(q *routerQuery) bool {
	return x.Model == q.Model && x.Tenant == q.Tenant && (x.LoRA == "" || x.LoRA == q.LoRA) &&
		(x.BlockSize == 0 || q.BlockSize == 0 || x.BlockSize == q.BlockSize)
}

func (s peerService) ListInstances(context.Context, *kvtierv1.ListInstancesRequest) (*kvtierv1.ListInstancesResponse, error) {
	resp := &kvtierv1.ListInstancesResponse{}
	for _, x := range s.node.instances.list() {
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
	return resp, nil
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

// routerFace adds the router's calls to the HTTP face.
func (n *node) routerFace(mux *http.ServeMux) {
	places := make(chan struct{}, maxRouterCalls)
	mux.HandleFunc("POST /register", routed(n, places, func(_ context.Context, c rpc.Caller, x *instance) (any, error) {
		if err := x.belongsTo(c); err != nil {
			return nil, err
		}
		switch {
		case x.ID == "" || x.Model == "" || x.Endpoint == "":
			return nil, wrongRequest("instance_id, modelname and endpoint are needed")
		case x.Type != "vLLM" && x.Type != "SGLang" && x.Type != "Mooncake":
			return nil, wrongRequest("type %q: want vLLM, SGLang or Mooncake", x.Type)
		}
		if err := x.check(); err != nil {
			return nil, err
		}
		if err := n.instances.put(x); err != nil {
			return nil, err
		}
		return map[string]string{"status": "registered successfully", "instance_id": x.ID}, nil
	}))
	mux.HandleFunc("POST /unregister", routed(n, places, func(_ context.Context, c rpc.Caller, x *instance) (any, error) {
		if err := x.belongsTo(c); err != nil {
			return nil, err
		}
		removed := []string{}
		if n.instances.remove(x.key()) {
			removed = append(removed, x.key())
		}
		return map[string]any{"status": "unregistered successfully", "removed_instances": removed}, nil
	}))
	mux.HandleFunc("POST /query", routed(n, places, n.queryTokens))
	mux.HandleFunc("POST /query_by_hash", routed(n, places, func(ctx context.Context, c rpc.Caller, q *routerQuery) (any, error) {
		return n.query(ctx, c, q, true)
	}))
}

// belongsTo fills in the tenant of an instance that says none: paging.ErrDenied if the caller
// may not change what that tenant has.
func (x *instance) belongsTo(c rpc.Caller) error {
	x.Tenant = cmp.Or(x.Tenant, c.Tenant, defaultTenant)
	switch {
	case c.Role == rpc.RoleReadOnly:
		return fmt.Errorf("the role read-only changes nothing: %w", paging.ErrDenied)
	case x.Tenant != c.Tenant && !c.Admin:
		return fmt.Errorf("tenant_id %q is another tenant: %w", x.Tenant, paging.ErrDenied)
	}
	return nil
}

// check bounds what an instance may say: each is kept, and told to other nodes.
func (x *instance) check() error {
	b, err := json.Marshal(x)
	if err == nil && len(b) > maxInstanceText {
		err = wrongRequest("an instance of %d bytes of JSON, at most %d", len(b), maxInstanceText)
	}
	return err
}

// routed recognises the caller, takes a place, reads a body and writes the answer.
func routed[Q any](n *node, places chan struct{}, answer func(context.Context, rpc.Caller, *Q) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c, err := n.accounts.Bearer(r.Header.Get("Authorization"))
		var out any
		if err == nil {
			patience := time.NewTimer(routerPatience)
			defer patience.Stop()
			select {
			case places <- struct{}{}:
				defer func() { <-places }()
			case <-patience.C:
				err = fmt.Errorf("%d calls of routers run already: come again soon: %w", maxRouterCalls, paging.ErrUnavailable)
			}
		}
		if err == nil {
			q := new(Q)
			if err = json.NewDecoder(http.MaxBytesReader(w, r.Body, maxRouterBody)).Decode(q); err != nil {
				err = wrongRequest("the body is not the JSON of this call: %v", err)
			} else {
				out, err = answer(r.Context(), c, q)
			}
		}
		w.Header().Set("Content-Type", "application/json")
		if err != nil {
			w.WriteHeader(httpStatus(err))
			out = map[string]string{"error": err.Error()}
		}
		_ = json.NewEncoder(w).Encode(out) // the client went away: nothing to tell it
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
