package server_test

import (
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests cover GET /route, which tells a request router which engine should serve a model or a
// session.

// getRoute calls /route, over HTTPS if conf is set. The status is 0 if the connection fails.
func (n testNode) getRoute(t testing.TB, conf *tls.Config, token, params string) (status int, body string) {
	t.Helper()
	base := "http://" + n.HTTPAddr().String()
	if conf != nil {
		base = "https://" + n.HTTPSAddr().String()
	}
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, base+"/route?"+params, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}

	resp, err := (&http.Transport{TLSClientConfig: conf, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()

	reply, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, strings.TrimSpace(string(reply))
}

// A lookup reveals only the engines and sessions of the caller's tenant and the given model.
func TestRouteIsScopedByTenantAndModel(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name = "n"
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Tenants = twoTenantsConfig(t).Tenants
	node := startNode(t, cfg)

	// Tenant a registers an engine for each of two models. An engine of tenant b claims to belong
	// to tenant a, which the node must ignore.
	for model, url := range map[string]string{"m": "http://a", "other": "http://a-other"} {
		body := map[string]any{"instance_id": model, "modelname": model, "type": "SGLang", "url": url}
		if status, reply := node.post(t, "/register", body, tokenA); status != http.StatusOK {
			t.Fatalf("register: got %d %s, want 200", status, reply)
		}
	}
	forged := &kvtierv1.EngineInstance{Id: "m", Model: "m", Tenant: "a", Url: "http://b"}
	engineB := node.attachRaw(t, tokenB, &kvtierv1.Hello{Instance: forged})

	engine := node.client(t, client.Config{Engine: "test", Token: tokenA})
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(4096, onePart))
	if err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the session opens", func() bool {
		session, err := engine.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
		if err == nil {
			session.Close()
		}
		_, reply := node.getRoute(t, nil, tokenA, "model=m&session=s")
		return strings.Contains(reply, "epoch")
	})

	// routeResponse returns the expected response for an engine and the session's owner.
	routeResponse := func(url, id, owner string) string {
		return `{"url":"` + url + `","urls":["` + url + `"],"instance_id":"` + id +
			`","node":"n","draining":false,"owner":` + owner + `,"in_service_urls":["` + url + `"]}`
	}
	withOwner := routeResponse("http://a", "m", `{"node":"n","epoch":1,"pinned":false}`)
	for _, tc := range []struct {
		token, params string
		status        int
		body          string
	}{
		{tokenA, "model=m&session=s", http.StatusOK, withOwner},
		{tokenReadOnly, "model=m&session=s&tenant_id=a", http.StatusOK, withOwner},
		{tokenA, "model=other&session=s", http.StatusOK, routeResponse("http://a-other", "other", "null")},
		{tokenB, "model=m&session=s", http.StatusOK, routeResponse("http://b", "m", "null")},
		{tokenB, "model=m&session=unknown", http.StatusOK, routeResponse("http://b", "m", "null")},
		{tokenB, "model=m&session=../a/s", http.StatusOK, routeResponse("http://b", "m", "null")},
		{tokenB, "model=other", http.StatusNotFound, "engine_url"},
		{tokenB, "model=m&session=s&tenant_id=a", http.StatusForbidden, "tenant"},
		{"", "model=m&session=s", http.StatusForbidden, "token"},
		{tokenA, "session=s", http.StatusBadRequest, "model"},
	} {
		status, body := node.getRoute(t, nil, tc.token, tc.params)
		if status != tc.status || !strings.Contains(body, tc.body) {
			t.Errorf("%s with token %q: got %d %s, want %d %s", tc.params, tc.token, status, body, tc.status, tc.body)
		}
	}

	engineB.conn.Close()
	testutil.Eventually(t, "a detached engine is unregistered", func() bool {
		status, _ := node.getRoute(t, nil, tokenB, "model=m")
		return status == http.StatusNotFound
	})
}

// If gRPC requires a client certificate, so does the router API, even without configured tenants.
func TestRouterRequiresClientCertificate(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t, "c")
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.HTTPSListen = "127.0.0.1:0"
	if err := cfg.Validate(); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("https-listen without a certificate: got %v, want ErrInvalid", err)
	}
	cfg.TLS = tlsFiles(t)
	cfg.TLS.ClientAuth = true
	ca.writeNodeFiles(cfg.TLS, "one")
	node := startNode(t, cfg)
	instance := &kvtierv1.EngineInstance{Id: "i", Model: "m", Url: "http://a"}
	node.attachRaw(t, noToken, &kvtierv1.Hello{Instance: instance})

	for _, path := range []string{"/query", "/query_by_hash", "/register", "/unregister"} {
		if status, reply := node.post(t, path, struct{}{}, noToken); status != http.StatusForbidden {
			t.Errorf("%s over plain HTTP: got %d %s, want 403", path, status, reply)
		} else if strings.Contains(reply, "set https-listen") {
			t.Errorf("%s over plain HTTP: %s, but that is set", path, reply)
		}
	}

	// engineTLS returns the TLS settings of an engine whose certificate comes from issuer.
	engineTLS := func(issuer *testCA, tenant string) *tls.Config {
		id := auth.Identity{Kind: auth.Client, Name: "x", Role: auth.RoleNameEngine, Tenant: tenant}
		return ca.clientConfig(issuer.issue(id, issuedNow))
	}
	for name, tc := range map[string]struct {
		conf   *tls.Config
		status int // 0 if the handshake must fail
	}{
		"same tenant":    {engineTLS(ca, auth.DefaultTenant), http.StatusOK},
		"another tenant": {engineTLS(ca, "other"), http.StatusNotFound},
		"node certificate": {ca.clientConfig(ca.issue(auth.Identity{Kind: auth.Node, Name: "two"}, issuedNow)),
			http.StatusForbidden},
		"plain HTTP":     {nil, http.StatusForbidden},
		"no certificate": {ca.clientConfig(nil), 0},
		"another CA":     {engineTLS(newTestCA(t, "c"), auth.DefaultTenant), 0},
	} {
		// Retry, because the TLS handshake can time out on a busy machine.
		testutil.Eventually(t, name+" gets its status", func() bool {
			status, body := node.getRoute(t, tc.conf, "", "model=m")
			if status != 0 && status != tc.status {
				t.Fatalf("%s: got %d %s, want %d", name, status, body, tc.status)
			}
			return status == tc.status
		})
	}
}
