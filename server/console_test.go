package server_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/console"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests cover the JSON form of the gRPC methods, which the web console calls over HTTP.

// jsonRequest returns a request for the JSON form of a method such as "AdminService/ListNodes".
func (n testNode) jsonRequest(t testing.TB, method, token, body string) *http.Request {
	url := "http://" + n.HTTPAddr().String() + console.APIPath + method
	req := must(http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(body)))
	req.Header.Set("Content-Type", "application/json")
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	req.Close = true
	return req
}

// doRequest sends req and returns the response. It fails the test if the response allows
// cross-origin access.
func doRequest(t testing.TB, c *http.Client, req *http.Request) (code int, body string) {
	t.Helper()
	resp, err := c.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()

	if origin := resp.Header.Get("Access-Control-Allow-Origin"); origin != "" {
		t.Errorf("the response is shared with origin %q", origin)
	}
	return resp.StatusCode, string(must(io.ReadAll(resp.Body)))
}

// callJSON calls a method through the HTTP listener, and expects it to succeed.
func (n testNode) callJSON(t testing.TB, method, token string, request, response proto.Message) {
	t.Helper()
	code, body := doRequest(t, http.DefaultClient, n.jsonRequest(t, method, token, protojson.Format(request)))
	if err := protojson.Unmarshal([]byte(body), response); code != http.StatusOK || err != nil {
		t.Fatalf("%s: %d %s (%v)", method, code, body, err)
	}
}

// The JSON API serves only unary methods that the read-only role may call, even to an operator. A
// served method rejects the malformed body with 400, and any other method gives 405.
func TestJSONServesOnlyReadMethods(t *testing.T) {
	t.Parallel()
	n, _ := startNodeWithAuth(t)
	for _, m := range methodsOf("kvtier.v1") {
		want := allowedCallers[m.key()]&asReadOnly != 0 && !m.IsStreamingServer() && !m.IsStreamingClient()
		req := n.jsonRequest(t, strings.Replace(m.key(), ".", "/", 1), tokenOperator, "?")
		code, body := doRequest(t, http.DefaultClient, req)
		if served := code != http.StatusMethodNotAllowed; served != want || (served && code != http.StatusBadRequest) {
			t.Errorf("%s: got %d %s, want served=%v", m.key(), code, body, want)
		}
	}
}

// Without tenants, the JSON API admits the same users as the admin API on the Unix socket. Other
// web sites cannot make a browser call it on behalf of those users.
func TestJSONWithoutTenants(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen, cfg.Pprof = anyPort, true
	node := startNode(t, cfg)

	type testCase struct {
		name   string
		change func(*http.Request)
		want   int
	}
	withHost := func(name string) func(*http.Request) { return func(r *http.Request) { r.Host = name } }
	for _, tc := range []testCase{
		{"request by the node's own user", func(*http.Request) {}, http.StatusOK},
		{"forwarded localhost port", withHost("localhost:8080"), http.StatusOK},
		{"forwarded IPv6 loopback port", withHost("[::1]:8080"), http.StatusOK},
		{"DNS rebinding", withHost("localhost.example.com:7445"), http.StatusForbidden},
		{
			"form posted by another site",
			func(r *http.Request) { r.Header.Set("Content-Type", "text/plain") },
			http.StatusBadRequest,
		},
		{"CORS preflight", func(r *http.Request) { r.Method = http.MethodOptions }, http.StatusMethodNotAllowed},
		{
			"pprof index",
			func(r *http.Request) { r.Method, r.URL.Path = http.MethodGet, "/debug/pprof/" },
			http.StatusOK,
		},
		{"GET from a link on another site", func(r *http.Request) { r.Method = http.MethodGet }, http.StatusNotFound},
		{"body of unknown length", func(r *http.Request) { r.ContentLength = -1 }, http.StatusBadRequest},
	} {
		req := node.jsonRequest(t, "AdminService/GetStatus", "", "{}")
		tc.change(req)
		if code, body := doRequest(t, http.DefaultClient, req); code != tc.want {
			t.Errorf("%s: %d %.200s, want %d", tc.name, code, body, tc.want)
		}
	}

	t.Run("another user", func(t *testing.T) {
		if os.Geteuid() != 0 {
			t.Skip("switching users requires root")
		}
		dial := func(ctx context.Context, network, address string) (net.Conn, error) {
			return dialAs(network, 61001)(ctx, address)
		}
		otherUser := &http.Client{Transport: &http.Transport{DialContext: dial}}
		req := node.jsonRequest(t, "AdminService/GetStatus", noToken, "{}")
		if code, body := doRequest(t, otherUser, req); code != http.StatusForbidden {
			t.Errorf("request by another user: got %d %.200s, want 403", code, body)
		}
	})
}

// Session lists are filtered, counted and confined to the caller's tenant.
func TestJSONSessionSearch(t *testing.T) {
	t.Parallel()
	node, _ := startNodeWithAuth(t)
	newTenantResources(t, node, "a", tokenA, "Session-a", 1 /* regions */)
	newTenantResources(t, node, "b", tokenB, "Session-b", 1 /* regions */)

	// want is the first session, followed by the total number of matches.
	for _, tc := range []struct{ token, tenant, search, want string }{
		{tokenReadOnly, "", "", "Session-a of 2"},
		{tokenReadOnly, "", "sESSION-B", "Session-b of 1"},
		{tokenReadOnly, "", "b/", "Session-b of 1"},
		{tokenReadOnly, "a", "-b", " of 0"},
		{tokenB, "a", "", "Session-b of 1"},
		{tokenB, "", "-a", " of 0"},
	} {
		list := &kvtierv1.ListSessionsResponse{}
		request := &kvtierv1.ListSessionsRequest{Tenant: tc.tenant, Search: tc.search, PageSize: 1}
		node.callJSON(t, "SessionsService/ListSessions", tc.token, request, list)

		got := ""
		for _, session := range list.GetSessions() {
			got += session.GetSession()
		}
		if got += fmt.Sprint(" of ", list.GetTotalSize()); got != tc.want {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

// A running JSON call counts against max-calls-in-flight, the same limit as gRPC calls.
func TestJSONCallsShareTheCallLimit(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen, cfg.MaxCallsInFlight = anyPort, 4
	n := startNode(t, cfg)
	adminClient := kvtierv1.NewAdminServiceClient(dialRaw(t, n.Config.Socket, noToken))
	grpcWorks := func() bool {
		_, err := adminClient.ListTiers(t.Context(), &kvtierv1.ListTiersRequest{})
		return err == nil
	}

	// Each of these JSON calls counts against the limit while it waits for a body that never comes.
	// Such a call can itself be refused while grpcWorks is running, so each attempt opens another
	// one.
	var stalled []net.Conn
	testutil.Eventually(t, "gRPC calls are refused", func() bool {
		conn := must(net.Dial("tcp", n.HTTPAddr().String()))
		stalled = append(stalled, conn)
		fmt.Fprintf(conn, "POST %sAdminService/ListTiers HTTP/1.1\r\nHost: localhost\r\n"+
			"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n", console.APIPath)
		return !grpcWorks()
	})

	for _, conn := range stalled {
		conn.Close()
	}
	testutil.Eventually(t, "gRPC calls are admitted again", grpcWorks)
}

// A miss can be explained even after the engine has stored the block.
func TestExplainRecentMisses(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = anyPort
	node := startNode(t, cfg)
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns, otherLayout := engine.register(4096, onePart), engine.register(8192, onePart)

	dropped, inOtherLayout, neverStored := blockHashes(0, 3), blockHashes(10, 1), blockHashes(20, 1)
	engine.put(ns, dropped)
	must(engine.pages.Drop(engine.ctx, &kvtierv1.DropRequest{NamespaceId: ns, BlockHashes: packHashes(dropped[2:])}))
	engine.put(otherLayout, inOtherLayout)

	want := map[string]kvtierv1.Verdict{
		string(dropped[2][:]):       kvtierv1.Verdict_VERDICT_DROPPED,
		string(inOtherLayout[0][:]): kvtierv1.Verdict_VERDICT_LAYOUT_DIFFERS,
		string(neverStored[0][:]):   kvtierv1.Verdict_VERDICT_NEVER_STORED,
	}

	// Look the blocks up while they are missing, and then store them.
	prompts := [][]byte{
		packHashes(dropped), packHashes(inOtherLayout),
		packHashes(neverStored), packHashes(neverStored), // a repeated miss is listed once
	}
	for _, prompt := range prompts {
		must(engine.pages.Lookup(engine.ctx, &kvtierv1.LookupRequest{NamespaceId: ns, BlockHashes: prompt}))
	}
	engine.put(ns, dropped[2:])
	engine.put(ns, inOtherLayout)
	engine.put(ns, neverStored)

	// Each block is a hit now, but Explain still gives the cause of the earlier miss.
	list := &kvtierv1.ListMissesResponse{}
	node.callJSON(t, "AdminService/ListMisses", "", &kvtierv1.ListMissesRequest{}, list)
	if len(list.GetMisses()) != len(want) {
		t.Fatalf("want %d misses, got %v", len(want), list)
	}
	for _, miss := range list.GetMisses() {
		explanation := &kvtierv1.ExplainResponse{}
		node.callJSON(t, "AdminService/Explain", "", &kvtierv1.ExplainRequest{
			NamespaceId: miss.GetNamespaceId(), BlockHashes: miss.GetBlockHash(), MissedAt: miss.GetAt(),
		}, explanation)

		block := explanation.GetBlocks()[0]
		if block.GetVerdict() != kvtierv1.Verdict_VERDICT_HIT_HERE ||
			block.GetAtMiss().GetVerdict() != want[string(miss.GetBlockHash())] ||
			miss.GetPosition() != miss.GetPromptBlocks()-1 {
			t.Errorf("miss %v: got %v, want a hit now and the cause of the miss at the last block", miss, block)
		}
	}

	// The node keeps only the last 8 misses of each namespace, so many misses in one namespace do
	// not displace those of another.
	for i := range 20 {
		req := &kvtierv1.LookupRequest{NamespaceId: otherLayout, BlockHashes: packHashes(blockHashes(100+i, 1))}
		must(engine.pages.Lookup(engine.ctx, req))
	}
	node.callJSON(t, "AdminService/ListMisses", "", &kvtierv1.ListMissesRequest{}, list)
	if got := len(list.GetMisses()); got != len(want)+8 {
		t.Errorf("%d misses are listed, want %d", got, len(want)+8)
	}
}
