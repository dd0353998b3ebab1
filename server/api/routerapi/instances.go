package routerapi

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"log/slog"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

const (
	// maxInstances limits both the HTTP registrations at a node and the length of ListInstances.
	maxInstances = 256
	// maxInstanceBytes limits an encoded instance, so that a full list fits in one peer response.
	maxInstanceBytes = 3072

	// A registration with a URL expires unless it is repeated within its TTL.
	defaultURLTTL = 5 * time.Minute
	maxURLTTL     = time.Hour
)

// instance is an engine that a router can send requests to. It is immutable once registered.
type instance = kvtierv1.EngineInstance

// instanceKey identifies a registration. Each data-parallel rank of an engine registers separately.
func instanceKey(inst *instance) string {
	return fmt.Sprintf("%s|%s|%d", inst.GetId(), inst.GetTenant(), inst.GetDpRank())
}

// ValidateInstance returns paging.ErrInvalid if an engine's registration is malformed.
func ValidateInstance(inst *kvtierv1.EngineInstance) error {
	switch {
	case proto.Size(inst) > maxInstanceBytes:
		return invalid("the instance has %d bytes; the limit is %d", proto.Size(inst), maxInstanceBytes)
	case inst.GetId() == "" || inst.GetModel() == "" || (inst.GetEndpoint() == "" && inst.GetUrl() == ""):
		return invalid("an instance needs an ID, a model, and a URL or an event endpoint")
	case inst.GetUrl() != "":
		return validateURL(inst.GetUrl())
	}
	return nil
}

// urlPattern matches an engine URL. Proxies use the URL verbatim, so it may contain only a scheme,
// a host and a port.
var urlPattern = regexp.MustCompile(`^https?://([A-Za-z0-9][A-Za-z0-9.-]{0,252}|\[[0-9A-Fa-f:.]+\])(:[1-9]\d*)?$`)

// validateURL returns paging.ErrInvalid unless raw is a URL that a proxy can safely connect to.
func validateURL(raw string) error {
	u, err := url.Parse(raw)
	if err != nil || !urlPattern.MatchString(raw) {
		return invalid("engine URL %q: want http://host:port or https://host:port, without a path", raw)
	}
	if _, err := strconv.ParseUint(cmp.Or(u.Port(), "80"), 10, 16); err != nil {
		return invalid("engine URL %q: want a port from 1 to 65535", raw)
	}

	// The usual mistake is the engine's listen address, 0.0.0.0.
	if ip, err := netip.ParseAddr(u.Hostname()); err == nil && !ip.IsGlobalUnicast() && !ip.IsLoopback() {
		return invalid("engine URL %q: want an address that the proxy can connect to", raw)
	}
	return nil
}

// registered is an instance that was registered over HTTP. It lasts only as long as the credentials
// of the caller that last registered it.
type registered struct {
	*instance
	caller  auth.Caller
	creds   auth.Credentials
	expires time.Time // applies only if the instance has a URL
}

// instanceTable holds the engines that were registered at this node over HTTP.
type instanceTable struct {
	limiter *auth.FairLimiter
	log     *slog.Logger

	mu  sync.Mutex
	all map[string]*registered
}

// put adds or renews a registration. It returns paging.ErrNoSpace if the tenant has too many.
func (t *instanceTable) put(r *registered) error {
	t.mu.Lock()
	key := instanceKey(r.instance)
	old := t.all[key]
	if old == nil {
		if err := t.limiter.TryAcquire(r.GetTenant(), 1); err != nil {
			t.mu.Unlock()
			return fmt.Errorf("too many instances (%w); unregister stale ones: %w", err, paging.ErrNoSpace)
		}
	}
	t.all[key] = r
	t.mu.Unlock()

	if old == nil || old.GetUrl() != r.GetUrl() || old.caller != r.caller {
		t.log.Info("registered an engine", r.logAttrs()...)
	}
	return nil
}

// removeIf deletes the registrations that match, logs them with the reason, and returns their keys.
func (t *instanceTable) removeIf(reason string, matches func(*registered) bool) []string {
	var removed []*registered
	t.mu.Lock()
	for key, r := range t.all {
		if matches(r) {
			t.limiter.Release(r.GetTenant(), 1)
			delete(t.all, key)
			removed = append(removed, r)
		}
	}
	t.mu.Unlock()

	keys := []string{}
	for _, r := range removed {
		t.log.Info("removed an engine", append(r.logAttrs(), "reason", reason)...)
		keys = append(keys, instanceKey(r.instance))
	}
	return keys
}

func (r *registered) logAttrs() []any {
	return []any{"tenant", r.GetTenant(), "instance", r.GetId(), "url", r.GetUrl(), "caller", r.caller.String()}
}

// list returns a tenant's instances, in no particular order.
func (t *instanceTable) list(tenant string) (out []*instance) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, r := range t.all {
		if r.GetTenant() == tenant {
			out = append(out, r.instance)
		}
	}
	return out
}

// Sweep removes the HTTP registrations that have expired or whose credentials were revoked, and
// the unused lists of peers' engines.
func (api *API) Sweep(now time.Time) {
	api.engines.sweep(now)
	api.instances.removeIf("revoked", func(r *registered) bool { return api.accounts.Revoked(r.creds, r.caller) })
	api.instances.removeIf("expired", func(r *registered) bool { return r.GetUrl() != "" && now.After(r.expires) })
}

// EngineURLs returns the URLs that were registered at this node over HTTP, in no particular order.
func (api *API) EngineURLs() (urls []*kvtierv1.EngineURL) {
	api.instances.mu.Lock()
	defer api.instances.mu.Unlock()

	for _, r := range api.instances.all {
		if r.GetUrl() == "" {
			continue
		}
		urls = append(urls, &kvtierv1.EngineURL{
			Tenant:       r.GetTenant(),
			Model:        r.GetModel(),
			Url:          r.GetUrl(),
			Node:         api.locator.NodeName,
			RegisteredBy: r.caller.String(),
			Expires:      timestamppb.New(r.expires),
		})
	}
	return urls
}

// ListInstances returns this node's instances of one tenant and model.
func (api *API) ListInstances(req *kvtierv1.ListInstancesRequest) *kvtierv1.ListInstancesResponse {
	all := append(api.instances.list(req.GetTenant()), api.attachments.Instances(req.GetTenant())...)
	all = slices.DeleteFunc(all, func(inst *instance) bool {
		return inst.GetModel() != req.GetModel() && !slices.Contains(inst.GetAliases(), req.GetModel())
	})
	slices.SortFunc(all, func(a, b *instance) int { return cmp.Compare(a.GetId(), b.GetId()) })
	return &kvtierv1.ListInstancesResponse{
		Instances:           all[:min(len(all), maxInstances)],
		PrivateNamespaceIds: api.attachments.PrivateNamespaces(req.GetTenant()),
	}
}

// instancesByNode lists the instances on the nodes for which include returns true, and the namespaces
// in which an engine there has private hashes. It omits nodes that do not respond in time.
func (api *API) instancesByNode(
	ctx context.Context,
	tenant, model string,
	include func(ids.NodeID) bool,
) (instances map[ids.NodeID][]*instance, private map[ids.NodeID][][]byte) {
	req := &kvtierv1.ListInstancesRequest{Tenant: tenant, Model: model}
	instances, private = map[ids.NodeID][]*instance{}, map[ids.NodeID][][]byte{}

	var mu sync.Mutex
	add := func(id ids.NodeID, resp *kvtierv1.ListInstancesResponse) {
		mu.Lock()
		defer mu.Unlock()
		instances[id], private[id] = resp.GetInstances(), resp.GetPrivateNamespaceIds()
	}

	if include(api.locator.NodeID) {
		add(api.locator.NodeID, api.ListInstances(req))
	}
	api.locator.QueryPeers(ctx, func(ctx context.Context, id ids.NodeID, peer kvtierv1.PeerServiceClient) {
		if !include(id) {
			return
		}
		if resp, err := peer.ListInstances(ctx, req); err == nil {
			add(id, resp)
		}
	})
	return instances, private
}

// registration is the body of /register and /unregister.
type registration struct {
	ID             string   `json:"instance_id"`
	Type           string   `json:"type"`
	Model          string   `json:"modelname"`
	LoRA           string   `json:"lora_name"`
	Tenant         string   `json:"tenant_id"`
	BlockSize      uint32   `json:"block_size"`
	DPRank         *uint32  `json:"dp_rank"`
	Salt           string   `json:"additionalsalt"`
	URL            string   `json:"url"`
	Endpoint       string   `json:"endpoint"`
	ReplayEndpoint string   `json:"replay_endpoint"`
	TTLSeconds     uint32   `json:"ttl_seconds"`
	Namespaces     []string `json:"namespaces"` // IDs, in hex
}

// authorize returns the instance that r describes, or paging.ErrDenied if c may not modify it.
func (r *registration) authorize(c auth.Caller) (*instance, error) {
	tenant, err := resolveTenant(c, r.Tenant)
	if err != nil {
		return nil, err
	}

	var namespaces [][]byte
	for _, digits := range r.Namespaces {
		id, err := hex.DecodeString(digits)
		if err != nil || len(id) != len(paging.NamespaceID{}) {
			return nil, invalid("namespace %.80q: want 64 hex digits", digits)
		}
		namespaces = append(namespaces, id)
	}

	return &instance{
		Id:             r.ID,
		Type:           r.Type,
		Model:          r.Model,
		Lora:           r.LoRA,
		Tenant:         tenant,
		BlockSize:      r.BlockSize,
		DpRank:         r.DPRank,
		Salt:           r.Salt,
		Url:            r.URL,
		Endpoint:       r.Endpoint,
		ReplayEndpoint: r.ReplayEndpoint,
		NamespaceIds:   namespaces,
	}, nil
}

// registerInstance serves /register.
func (api *API) registerInstance(ctx context.Context, c auth.Caller, r *registration) (any, error) {
	inst, err := r.authorize(c)
	if err != nil {
		return nil, err
	}
	if err := ValidateInstance(inst); err != nil {
		return nil, err
	}
	if r.Type != "vLLM" && r.Type != "SGLang" && r.Type != "Mooncake" {
		return nil, invalid("type %q: want vLLM, SGLang or Mooncake", r.Type)
	}

	ttl := cmp.Or(time.Duration(r.TTLSeconds)*time.Second, defaultURLTTL)
	if ttl > maxURLTTL {
		return nil, invalid("ttl_seconds %d: want at most %.0f", r.TTLSeconds, maxURLTTL.Seconds())
	}

	entry := &registered{instance: inst, caller: c, creds: auth.CredentialsFrom(ctx), expires: time.Now().Add(ttl)}
	if err := api.instances.put(entry); err != nil {
		return nil, err
	}
	return map[string]string{"status": "registered successfully", "instance_id": r.ID}, nil
}

// unregisterInstance serves /unregister. An unknown instance is not an error.
func (api *API) unregisterInstance(_ context.Context, c auth.Caller, r *registration) (any, error) {
	inst, err := r.authorize(c)
	if err != nil {
		return nil, err
	}

	key := instanceKey(inst)
	removed := api.instances.removeIf(
		"unregistered",
		func(r *registered) bool { return instanceKey(r.instance) == key },
	)
	return map[string]any{"status": "unregistered successfully", "removed_instances": removed}, nil
}
