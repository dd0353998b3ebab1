package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"sigs.k8s.io/controller-runtime/pkg/log"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/plugin"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/requestcontrol"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/plugins/requestcontrol/requestheader/agentidentity"
)

const (
	filterType    = "kvtier-filter"
	sessionHeader = "x-session-id" // the header that vLLM reads

	// SGLang passes on only this header. Its linker opens the session that follows the prefix.
	routingKeyHeader = "x-sgl-routing-key"
	routingKeyPrefix = "kvtier:"

	claudeCodeAgentHeader = "x-claude-code-agent-id"
	codexThreadHeader     = "thread-id"

	// If a subagent's session would exceed the node's limit, its parts keep this many bytes at each end.
	maxSessionBytes  = 64
	parentEndBytes   = 12
	subagentEndBytes = 19

	lookupTimeout   = time.Second // exceeds the 0.6 s that a node may wait for a slow peer
	maxIdleConns    = 64          // per node
	maxResponseSize = 1 << 20
	maxErrorSize    = 256
)

// sessionHeaders name a request's session. The first one that is set counts.
var sessionHeaders = []string{
	sessionHeader,
	agentidentity.ClaudeCodeSessionHeader,
	agentidentity.OpenCodeSessionHeader,
	agentidentity.CodexSessionHeader,
	agentidentity.CodexSessionHeaderLegacy,
}

// parameters is the filter's section of the picker's configuration.
type parameters struct {
	Nodes     []string `json:"nodes"`     // URLs of the router API; any node answers for the whole cluster
	TokenFile string   `json:"tokenFile"` // the tenant's token, if tenants are configured

	// For HTTPS: the CA of the nodes, and a client certificate if they require one.
	CAFile   string `json:"caFile"`
	CertFile string `json:"certFile"`
	KeyFile  string `json:"keyFile"`
}

// tlsConfig returns the configuration for HTTPS. The client certificate is read for each connection, so
// that it can be rotated.
func (p *parameters) tlsConfig() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS13}
	if p.CertFile != "" {
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			cert, err := tls.LoadX509KeyPair(p.CertFile, p.KeyFile)
			return &cert, err
		}
	}

	if p.CAFile != "" {
		pem, err := os.ReadFile(p.CAFile)
		if err != nil {
			return nil, err
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no certificate", p.CAFile)
		}
	}
	return config, nil
}

// route is the part of the response of /route that the filter uses.
type route struct {
	URLs          []string `json:"urls"`     // the owner's engines, if it has any
	Node          string   `json:"node"`     // the node of the engine that /route chose from URLs
	Draining      bool     `json:"draining"` // that node is draining or drained
	InServiceURLs []string `json:"in_service_urls"`
	Owner         struct {
		Node   string `json:"node"`
		Pinned bool   `json:"pinned"`
	} `json:"owner"`
}

// pinnedURLs returns the engines to which the session is pinned, if any. A drain overrides a pin.
func (r *route) pinnedURLs() []string {
	if r.Owner.Pinned && r.Node == r.Owner.Node && !r.Draining {
		return r.URLs
	}
	return nil
}

// filter applies an operator's decisions: it keeps the endpoints on the owner of a pinned session, and
// otherwise those on all nodes in service. llm-d's scorers choose among them. An unpinned session is free to
// leave its owner, because any engine can load its pages. The filter is safe for concurrent use.
type filter struct {
	name    string
	params  parameters
	client  *http.Client
	current atomic.Uint32 // selects the node to ask; advanced when it fails
}

var (
	_ scheduling.Filter                     = (*filter)(nil)
	_ requestcontrol.RequestHeaderProcessor = (*filter)(nil)
)

// newFilter implements plugin.FactoryFunc.
func newFilter(name string, raw *json.Decoder, _ plugin.Handle) (plugin.Plugin, error) {
	f := &filter{name: name}
	if raw != nil {
		if err := raw.Decode(&f.params); err != nil {
			return nil, fmt.Errorf("%s: %w", filterType, err)
		}
	}

	isInvalid := func(node string) bool { return hostPort(node) == "" }
	if len(f.params.Nodes) == 0 || slices.ContainsFunc(f.params.Nodes, isInvalid) {
		return nil, fmt.Errorf("%s: nodes is %q, want URLs such as http://10.0.0.1:7445", filterType, f.params.Nodes)
	}

	tlsConfig, err := f.params.tlsConfig()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", filterType, err)
	}
	f.client = &http.Client{
		Timeout:   lookupTimeout,
		Transport: &http.Transport{MaxIdleConnsPerHost: maxIdleConns, TLSClientConfig: tlsConfig},
	}
	return f, nil
}

// TypedName implements plugin.Plugin.
func (f *filter) TypedName() plugin.TypedName {
	return plugin.TypedName{Type: filterType, Name: f.name}
}

// RequestHeader copies the session to the headers from which vLLM's connector and SGLang's linker open it.
func (f *filter) RequestHeader(_ context.Context, request *scheduling.InferenceRequest) error {
	for _, header := range sessionHeaders {
		if session := strings.TrimSpace(request.Headers[header]); session != "" {
			request.Headers[sessionHeader] = sessionName(session, subagentOf(request.Headers))
			request.Headers[routingKeyHeader] = routingKeyPrefix + request.Headers[sessionHeader]
			break
		}
	}
	return nil
}

// subagentOf returns the subagent that sent a request, or "" for the main agent.
func subagentOf(headers map[string]string) string {
	if agent := strings.TrimSpace(headers[claudeCodeAgentHeader]); agent != "" {
		return agent
	}

	// Codex names every thread, and its main one after the session.
	thread := headers[codexThreadHeader]
	session := cmp.Or(headers[agentidentity.CodexSessionHeader], headers[agentidentity.CodexSessionHeaderLegacy])
	if thread == session {
		return ""
	}
	return strings.TrimSpace(thread)
}

// sessionName gives a subagent its own session, because its history would replace that of its parent's.
// deploy/nginx.conf, which cannot hash, makes the same names.
func sessionName(parent, subagent string) string {
	if subagent == "" {
		return parent
	}
	if name := parent + ":" + subagent; len(name) <= maxSessionBytes {
		return name
	}
	return ends(parent, parentEndBytes) + ":" + ends(subagent, subagentEndBytes)
}

// ends shortens an ID to its first and last n bytes. It may begin with a time, or end with a team's name.
func ends(id string, n int) string {
	if len(id) <= 2*n {
		return id
	}
	return id[:n] + id[len(id)-n:]
}

// Filter implements scheduling.Filter. The cache never fails a request, so it keeps every endpoint if
// the lookup fails or none of them is in service.
func (f *filter) Filter(
	ctx context.Context,
	request *scheduling.InferenceRequest,
	endpoints []scheduling.Endpoint,
) []scheduling.Endpoint {
	found, err := f.lookUp(ctx, request.TargetModel, request.Headers[sessionHeader])
	if err != nil {
		log.FromContext(ctx).Error(err, "kvtier's route lookup failed; ignoring pins and drains")
		return endpoints
	}

	// llm-d may have removed the owner's engines from its pool. A pinned session then still avoids drained nodes.
	for _, urls := range [][]string{found.pinnedURLs(), found.InServiceURLs} {
		if kept := endpointsAt(urls, endpoints); len(kept) > 0 {
			return kept
		}
	}
	log.FromContext(ctx).Info("no endpoint is on a kvtier node in service; ignoring pins and drains; "+
		"check that kvtier.engine_url is the endpoint's IP address and port", "inService", found.InServiceURLs)
	return endpoints
}

// endpointsAt returns the endpoints that have the address of one of the URLs.
func endpointsAt(urls []string, endpoints []scheduling.Endpoint) []scheduling.Endpoint {
	addresses := map[string]bool{}
	for _, engine := range urls {
		addresses[hostPort(engine)] = true
	}
	return slices.DeleteFunc(slices.Clone(endpoints), func(e scheduling.Endpoint) bool {
		return !addresses[net.JoinHostPort(e.GetMetadata().Address, e.GetMetadata().Port)]
	})
}

// lookUp returns a request's route. It asks at most two nodes.
func (f *filter) lookUp(ctx context.Context, model, session string) (*route, error) {
	var errs []error
	for range min(2, len(f.params.Nodes)) {
		current := f.current.Load()
		node := f.params.Nodes[current%uint32(len(f.params.Nodes))]
		found, err := f.ask(ctx, node, url.Values{"model": {model}, "session": {session}})
		if err == nil {
			return found, nil
		}

		errs = append(errs, err)
		f.current.CompareAndSwap(current, current+1)
	}
	return nil, errors.Join(errs...)
}

// ask calls /route on one node.
func (f *filter) ask(ctx context.Context, node string, query url.Values) (*route, error) {
	address := strings.TrimSuffix(node, "/") + "/route?" + query.Encode()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}

	// Read the token each time, so that it can be rotated.
	if f.params.TokenFile != "" {
		token, err := os.ReadFile(f.params.TokenFile)
		if err != nil {
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+strings.TrimSpace(string(token)))
	}

	resp, err := f.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseSize))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", node, err)
	}
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s: %s", node, resp.Status, body[:min(len(body), maxErrorSize)])
	}

	found := &route{}
	if err := json.Unmarshal(body, found); err != nil {
		return nil, fmt.Errorf("%s: %w", node, err)
	}
	return found, nil
}

// hostPort returns the host:port of an HTTP or HTTPS URL, and "" for anything else.
func hostPort(address string) string {
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" {
		return ""
	}

	defaultPort, isHTTP := map[string]string{"http": "80", "https": "443"}[u.Scheme]
	if !isHTTP {
		return ""
	}
	return net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), defaultPort))
}
