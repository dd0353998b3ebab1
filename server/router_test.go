package server_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests cover the HTTP API for request routers. A router registers engine instances, and asks
// how many tokens of a prompt are cached for each. It identifies the prompt by its tokens, or by
// the block hashes that engines publish in their KV events (event hashes).

// post sends JSON to the node's HTTP API and returns the status and body.
func (n testNode) post(t testing.TB, path string, body any, token string) (int, string) {
	t.Helper()
	b, err := json.Marshal(body)
	if err != nil {
		t.Fatal(err)
	}

	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+n.HTTPAddr().String()+path,
		bytes.NewReader(b))
	if err != nil {
		t.Fatal(err)
	}

	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}

	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()

	reply, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(reply)
}

// awaitQueryResponse repeats a query until its response is want. It retries because a response may
// omit a slow peer.
func (n testNode) awaitQueryResponse(t testing.TB, want string, query map[string]any) {
	t.Helper()
	var got string
	defer func() {
		if got != want+"\n" {
			t.Logf("got %s, want %s", got, want)
		}
	}()
	testutil.Eventually(t, "the query returns the expected result", func() bool {
		_, got = n.post(t, "/query", query, noToken)
		return got == want+"\n"
	})
}

// longestMatch extracts an instance's longest match from a response.
func longestMatch(t testing.TB, reply, tenant, instance string) uint64 {
	t.Helper()
	var got map[string]map[string]struct {
		Longest uint64            `json:"longest_matched"`
		CPU     uint64            `json:"CPU"`
		DP      map[string]uint64 `json:"DP"`
	}

	if err := json.Unmarshal([]byte(reply), &got); err != nil {
		t.Fatalf("decode response: %v: %s", err, reply)
	}

	m := got[tenant][instance]
	if m.Longest != m.CPU {
		t.Errorf("%s: longest_matched differs from CPU: %s", instance, reply)
	}
	return m.Longest
}

// A router finds the engine with the longest prefix, by tokens or by event hashes.
func TestRouterAPI(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Name = "first"
	first := startNode(t, cfg)
	cfg = clusterConfig(t, first.PeerAddr())
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Name = "second"
	second := startNode(t, cfg)

	// The prompt has six blocks of 16 tokens. The first node stores two and the second four.
	layout := testNamespace(10000, onePart)
	layout.Layout.HashAlgorithm = paging.HashVLLMSHA256
	tokens := make([]uint32, 16*6+3)
	for i := range tokens {
		tokens[i] = uint32(i * 7919)
	}

	hashes, err := paging.HashTokens(&layout.Layout, tokens, "")
	if err != nil || len(hashes) != 6 {
		t.Fatalf("HashTokens = %d hashes, %v; want 6", len(hashes), err)
	}

	var ns paging.NamespaceID
	for i, n := range []testNode{first, second} {
		c := n.client(t, client.Config{Engine: "test"})
		if ns, err = c.RegisterNamespace(t.Context(), layout); err != nil {
			t.Fatal(err)
		}
		write(t, c, ns, hashes[:2+2*i])
	}

	// An engine registers on the second node. The first node has no registered engine, so responses
	// list it under its node name.
	register := map[string]any{
		"endpoint":    "tcp://10.0.0.1:5557",
		"type":        "vLLM",
		"modelname":   "m",
		"instance_id": "vllm-1",
		"block_size":  16,
		"dp_rank":     0,
	}

	if status, reply := second.post(t, "/register", register, noToken); status != http.StatusOK {
		t.Fatalf("register: got %d %s, want 200", status, reply)
	}

	eventHashes := make([]uint64, len(hashes))
	for i := range hashes {
		eventHashes[i] = paging.VLLMEventHash(hashes[i][:])
	}

	for path, body := range map[string]map[string]any{
		"/query":         {"model": "m", "token_ids": tokens, "block_size": 16},
		"/query_by_hash": {"model": "m", "seq_hashes": eventHashes, "block_size": 16},
	} {
		testutil.Eventually(t, path+" finds both nodes", func() bool {
			_, reply := first.post(t, path, body, noToken)
			return longestMatch(t, reply, "default", "first") == 32 && longestMatch(t, reply, "default", "vllm-1") == 64
		})
	}

	// Demote two blocks to disk and register more instances. In the response, the count of each
	// tier includes the faster tiers, and every instance that matches the query is listed.
	demoted, err := second.client(t, client.Config{Engine: "test"}).Demote(t.Context(), ns, hashes[2:4], client.TierRAM)
	if err != nil {
		t.Fatal(demoted, err)
	}

	for id, other := range map[string]map[string]any{
		"vllm-2": {},
		"vllm-3": {"block_size": 32}, // does not match the query
		"vllm-4": {"lora_name": "a"}, // does not match the query
	} {
		registration := maps.Clone(register)
		maps.Copy(registration, other)
		registration["instance_id"] = id
		if status, reply := first.post(t, "/register", registration, noToken); status != http.StatusOK {
			t.Fatalf("register: got %d %s, want 200", status, reply)
		}
	}

	want := `{"default":{"vllm-1":{"longest_matched":64,"GPU":0,"CPU":32,"DISK":64,"DP":{"0":64}},` +
		`"vllm-2":{"longest_matched":32,"GPU":0,"CPU":32,"DISK":32,"DP":{"0":32}}}}`

	// The response settles once the demoted blocks have left RAM.
	first.awaitQueryResponse(t, want, map[string]any{"model": "m", "token_ids": tokens, "block_size": 16})
	want = `{"default":{"vllm-1":{"longest_matched":0,"GPU":0,"CPU":0,"DISK":0,"DP":{"0":0}},` +
		`"vllm-2":{"longest_matched":0,"GPU":0,"CPU":0,"DISK":0,"DP":{"0":0}}}}`

	// An uncached prompt lists the same instances with no match.
	second.awaitQueryResponse(t, want, map[string]any{"model": "m", "token_ids": tokens[1:], "block_size": 16})

	// Remove the extra instances, and query in Dynamo's format.
	for _, id := range []string{"vllm-2", "vllm-3", "vllm-4"} {
		_, reply := first.post(t, "/unregister", map[string]any{"instance_id": id, "dp_rank": 0}, noToken)
		if !strings.Contains(reply, id) {
			t.Errorf("unregister %s: %s", id, reply)
		}
	}

	want = `{"scores":{},"frequencies":[],"instances":{` +
		`"first":{"longest_matched":32,"gpu":0,"cpu":32,"disk":32,"dp":{"0":0}},` +
		`"vllm-1":{"longest_matched":64,"gpu":0,"cpu":32,"disk":64,"dp":{"0":0}}}}`
	first.awaitQueryResponse(t, want, map[string]any{"model_name": "m", "token_ids": tokens})
	body := map[string]any{"model": "m", "token_ids": tokens, "block_size": 16, "instance_id": "vllm-1"}
	testutil.Eventually(t, "only the requested instance is listed", func() bool {
		_, reply := first.post(t, "/query", body, noToken)
		return !strings.Contains(reply, "first") && strings.Contains(reply, `"vllm-1":{"longest_matched":64`)
	})

	// Another block size or salt matches nothing.
	for _, other := range []map[string]any{
		{"model": "m", "token_ids": tokens, "block_size": 32},
		{"model": "m", "token_ids": tokens, "cache_salt": "s"},
	} {
		if status, reply := first.post(t, "/query", other, noToken); status != http.StatusOK ||
			longestMatch(t, reply, "default", "first") != 0 {
			t.Errorf("query for model %v: got %d %s, want no match", other["model"], status, reply)
		}
	}

	// Malformed requests are rejected.
	if status, _ := first.post(t, "/query", "no object", noToken); status != http.StatusBadRequest {
		t.Errorf("malformed query: got status %d, want 400", status)
	}

	register["instance_id"] = ""
	if status, _ := first.post(t, "/register", register, noToken); status != http.StatusBadRequest {
		t.Errorf("registering an instance without an ID: got status %d, want 400", status)
	}

	register["instance_id"] = strings.Repeat("x", 1<<20)
	if status, _ := first.post(t, "/register", register, noToken); status != http.StatusBadRequest {
		t.Errorf("registering an instance with a 1 MiB ID: got status %d, want 400", status)
	}

	register["instance_id"] = "vllm-1"
	_, reply := second.post(t, "/unregister", register, noToken)
	want = `{"removed_instances":["vllm-1|default|0"],"status":"unregistered successfully"}` + "\n"
	if reply != want {
		t.Errorf("unregister: got %s, want %s", reply, want)
	}
}

// The router API understands both of vLLM's salt encodings, and SGLang's signed hashes.
func TestRouterEngineHashFormats(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Name = "n"
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{Engine: "test"})
	tokens := make([]uint32, 48)
	for i := range tokens {
		tokens[i] = uint32(i * 41)
	}

	// Store one block without a salt, and two with one.
	for i, salt := range []string{"", "new"} {
		layout := testNamespace(10000, onePart)
		layout.Layout.HashAlgorithm = paging.HashVLLMSHA256
		ns, err := engine.RegisterNamespace(t.Context(), layout)
		if err != nil {
			t.Fatal(err)
		}
		hashes, err := paging.HashTokens(&layout.Layout, tokens, salt)
		if err != nil {
			t.Fatal(err)
		}
		write(t, engine, ns, hashes[:1+i])
	}

	// Store three blocks of another model with SGLang's hashes, at least one of which is negative.
	layout := testNamespace(10000, onePart)
	layout.Layout.HashAlgorithm = paging.HashSGLang
	layout.Layout.Model = "s"
	ns, err := engine.RegisterNamespace(t.Context(), layout)
	if err != nil {
		t.Fatal(err)
	}

	hashes, err := paging.HashTokens(&layout.Layout, tokens, "")
	if err != nil {
		t.Fatal(err)
	}

	write(t, engine, ns, hashes)
	signed := make([]int64, len(hashes))
	for i := range hashes {
		signed[i] = paging.SGLangEventHash(hashes[i])
	}

	if !slices.ContainsFunc(signed, func(hash int64) bool { return hash < 0 }) {
		t.Fatal("no hash is negative: choose other tokens")
	}

	// The keys are the expected numbers of matched tokens.
	for want, query := range map[uint64]map[string]any{
		0:  {"model": "m", "token_ids": tokens, "cache_salt": "another"},
		16: {"model": "m", "token_ids": tokens},
		32: {"model": "m", "token_ids": tokens, "cache_salt": "new"},
	} {
		if _, reply := node.post(t, "/query", query, noToken); longestMatch(t, reply, "default", "n") != want {
			t.Errorf("salt %v: %s, want %d tokens", query["cache_salt"], reply, want)
		}
	}

	testutil.Eventually(t, "signed hashes are found", func() bool {
		_, reply := node.post(t, "/query_by_hash", map[string]any{"model": "s", "seq_hashes": signed}, noToken)
		return longestMatch(t, reply, "default", "n") == 48
	})
}

// A token query agrees with the engine or fails, and credits each engine with what it can load.
func TestRouterAgreesOrFails(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{Engine: "test"})
	tokens := make([]uint32, 64)

	// Each engine stores a different number of blocks, for a request with the cache salt "user".
	for i, e := range []struct {
		name, kind, algorithm, salt string
		namesNamespace              bool
	}{
		{"vllm", "vLLM", paging.HashVLLMSHA256 + "/media=7,8", "", false},
		{"sglang", "SGLang", paging.HashSGLang + "/media=7,8", "", false},
		{"salted", "vLLM", paging.HashVLLMSHA256 + "/media=7,8", "fleet", false},
		{"named", "Mooncake", "other/hash", "", true},
	} {
		spec := testNamespace(10000, onePart)
		spec.Layout.HashAlgorithm, spec.Salt = e.algorithm, []byte(e.salt)
		ns := must(engine.RegisterNamespace(t.Context(), spec))
		body := map[string]any{
			"instance_id": e.name, "type": e.kind, "modelname": "m", "endpoint": "tcp://x:1", "additionalsalt": e.salt,
		}
		if e.namesNamespace {
			body["namespaces"] = []string{ns.String()}
		} else {
			write(t, engine, ns, must(paging.HashTokens(&spec.Layout, tokens, "user"))[:1+i])
		}
		if status, reply := node.post(t, "/register", body, noToken); status != http.StatusOK {
			t.Fatalf("register %s: %s", e.name, reply)
		}
	}

	query := func(fields map[string]any) (int, string) {
		body := map[string]any{"model": "m", "token_ids": tokens, "cache_salt": "user", "block_mm_infos": []any{nil}}
		maps.Copy(body, fields)
		return node.post(t, "/query", body, noToken)
	}

	_, reply := query(map[string]any{"additionalsalt": "fleet"})
	for name, want := range map[string]uint64{"vllm": 16, "sglang": 32, "salted": 48, "named": 0} {
		if got := longestMatch(t, reply, "default", name); got != want {
			t.Errorf("%s: %d tokens, want %d: %s", name, got, want, reply)
		}
	}

	// An engine whose prefix is unknown says why.
	_, reply = query(nil)
	if longestMatch(t, reply, "default", "salted") != 0 || strings.Count(reply, `"error"`) != 2 ||
		!strings.Contains(reply, "additionalsalt") || !strings.Contains(reply, "other/hash") {
		t.Errorf("without the engine's salt: %s, want errors for salted and named", reply)
	}

	for field, value := range map[string]any{
		"lora_name": "a", "lora_path": "a", "image_data": []string{"a.png"}, "token_ids": []int{1, 8},
		"model": "adapter", "model_name": "m:adapter",
	} {
		if status, reply := query(map[string]any{field: value}); status != http.StatusBadRequest {
			t.Errorf("%s: status %d, want 400: %s", field, status, reply)
		}
	}
}

// The node limits the number of requests whose bodies have stalled, which bounds their memory.
func TestRouterLimitsConcurrency(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	startStalledRequest := func() {
		c, err := net.Dial("tcp", n.HTTPAddr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		_, err = c.Write([]byte("POST /query_by_hash HTTP/1.1\r\nHost: n\r\nContent-Length: 100\r\n\r\n{"))
		if err != nil {
			t.Fatal(err)
		}
	}

	for range 32 {
		startStalledRequest()
	}

	query := map[string]any{"model": "m", "token_ids": []int{1}}
	testutil.Eventually(t, "a request over the limit is rejected", func() bool {
		startStalledRequest() // replaces one that timed out
		status, _ := n.post(t, "/query", query, noToken)
		return status == http.StatusServiceUnavailable
	})
}

// With tenants configured, a router sees only its token's tenant.
func TestRouterRequiresToken(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	secret := "a-secret-of-sixteen-or-more"
	cfg.Tenants = []config.Tenant{{Name: "a", Tokens: []config.Token{{Secret: secret}}}, {Name: "b"}}
	n := startNode(t, cfg)
	engine := map[string]any{"modelname": "m", "instance_id": "i", "endpoint": "e", "type": "vLLM"}
	if status, reply := n.post(t, "/register", engine, secret); status != http.StatusOK {
		t.Fatalf("register: %s", reply)
	}

	query := map[string]any{"model": "m", "tenant_id": "a", "token_ids": []int{1}}
	if status, _ := n.post(t, "/query", query, noToken); status != http.StatusForbidden {
		t.Errorf("query without a token: got status %d, want 403", status)
	}

	if status, reply := n.post(t, "/query", query, secret); status != http.StatusOK {
		t.Errorf("query with a token: got %d %s, want 200", status, reply)
	}

	delete(query, "tenant_id")
	if status, reply := n.post(t, "/query", query, secret); status != http.StatusOK ||
		!strings.Contains(reply, `"a"`) {
		t.Errorf("query without tenant_id: got %d %s, want 200 for the token's tenant", status, reply)
	}

	query["tenant_id"] = "b"
	if status, _ := n.post(t, "/query", query, secret); status != http.StatusForbidden {
		t.Errorf("query for another tenant: got status %d, want 403", status)
	}
}

// A tenant can be named by a client certificate without being configured. An unauthenticated HTTP
// caller cannot act for such a tenant.
func TestRouterHidesCertificateTenants(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	for _, path := range []string{"/query", "/register", "/unregister"} {
		body := map[string]any{
			"model":       "m",
			"modelname":   "m",
			"tenant_id":   "chat",
			"token_ids":   []int{1},
			"instance_id": "i",
			"endpoint":    "e",
			"type":        "vLLM",
		}

		if status, reply := n.post(t, path, body, noToken); status != http.StatusForbidden {
			t.Errorf("%s as tenant chat, without a token: got %d %s, want 403", path, status, reply)
		}
	}
}

// A read-only token can query any tenant, but cannot register or unregister instances.
func TestRouterReadOnlyCannotRegister(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Tenants = twoTenantsConfig(t).Tenants
	n := startNode(t, cfg)
	for _, tenant := range []string{"a", "b"} {
		body := map[string]any{
			"model":       "m",
			"modelname":   "m",
			"tenant_id":   tenant,
			"token_ids":   []int{1},
			"instance_id": "i",
			"endpoint":    "e",
			"type":        "vLLM",
		}

		for path, want := range map[string]int{
			"/query_by_hash": http.StatusOK, "/register": http.StatusForbidden, "/unregister": http.StatusForbidden,
		} {
			if status, reply := n.post(t, path, body, tokenReadOnly); status != want {
				t.Errorf("%s of tenant %s: got %d %s, want %d", path, tenant, status, reply, want)
			}
		}
	}
}

// One tenant's registrations cannot crowd out or hide another's.
func TestRouterInstanceLimitIsFair(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	allowPlaintextPeers(&cfg)
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Tenants = twoTenantsConfig(t).Tenants
	n := startNode(t, cfg)
	register := func(token, id string) int {
		status, _ := n.post(
			t,
			"/register",
			map[string]any{
				"modelname":   "m",
				"instance_id": id,
				"endpoint":    "e" + strings.Repeat("<", 400),
				"type":        "vLLM",
			},
			token,
		)
		return status
	}

	// Tenant a registers instances until it is refused. Tenant b can still register one.
	registered := 0
	for register(tokenA, fmt.Sprint(registered)) == http.StatusOK {
		registered++
	}

	if registered < 100 || register(tokenB, "instance-of-b") != http.StatusOK {
		t.Errorf("tenant a registered %d instances, want at least 100 and room left for b", registered)
	}

	// A peer can still list the instance of tenant b.
	cfg = clusterConfig(t, n.PeerAddr())
	cfg.HTTPListen = "127.0.0.1:0"
	cfg.Tenants = twoTenantsConfig(t).Tenants
	allowPlaintextPeers(&cfg)
	other := startNode(t, cfg)
	testutil.Eventually(t, "a peer lists the instance", func() bool {
		_, reply := other.post(t, "/query", map[string]any{"model": "m", "token_ids": []int{1}}, tokenB)
		return strings.Contains(reply, "instance-of-b")
	})
}
