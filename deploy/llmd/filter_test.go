package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/datalayer"
	"github.com/llm-d/llm-d-router/pkg/epp/framework/interface/scheduling"
)

// The node "a" has the engines on ports 80 and 8000, and "b" has the one on 9000. Port 7000 is on a drained node.
const (
	enginesOfA = `"http://10.0.0.1", "http://10.0.0.1:8000"`
	engineOfB  = `"http://10.0.0.1:9000"`
	unknown    = `"http://10.0.0.2:8000"` // an engine that is not among llm-d's endpoints

	routedToA    = `"node": "a", "urls": [` + enginesOfA + `], `
	pinnedToA    = `"owner": {"node": "a", "pinned": true}, `
	allInService = `"in_service_urls": [` + enginesOfA + `, ` + engineOfB + `]`
	bInService   = `"in_service_urls": [` + engineOfB + `]`
)

// startNode starts a router API that returns the given fields for session "a b" of model "m". Without a
// session, it returns no owner.
func startNode(t *testing.T, fields string) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch uri := r.URL.RequestURI(); {
		case r.Header.Get("Authorization") != "Bearer secret":
			http.Error(w, "denied", http.StatusForbidden)
		case uri == "/route?model=m&session=a+b":
			fmt.Fprint(w, "{"+fields+"}")
		case uri == "/route?model=m&session=":
			fmt.Fprint(w, "{"+routedToA+`"owner": null, `+allInService+"}")
		default:
			http.NotFound(w, r)
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestFilter(t *testing.T) {
	const down = "http://127.0.0.1:1"
	hung := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
	defer hung.Close()
	pinned := startNode(t, routedToA+pinnedToA+allInService)
	nodeWith := func(fields string) []string { return []string{startNode(t, fields)} }

	all := []string{"80", "7000", "8000", "9000"}
	inService, onA, onB := []string{"80", "8000", "9000"}, []string{"80", "8000"}, []string{"9000"}
	for name, test := range map[string]struct {
		nodes      []string
		wrongToken bool
		noSession  bool
		want       []string // ports
	}{
		"pinned":     {nodes: []string{pinned}, want: onA},
		"not pinned": {nodes: nodeWith(routedToA + `"owner": {"node": "a"}, ` + allInService), want: inService},
		"no session": {nodes: []string{pinned}, noSession: true, want: inService},
		"pinned to a draining node": {
			nodes: nodeWith(routedToA + pinnedToA + `"draining": true, ` + bInService), want: onB},
		"pinned to an engine that llm-d lacks": {
			nodes: nodeWith(`"node": "a", "urls": [` + unknown + `], ` + pinnedToA + bInService), want: onB},
		"every node is draining": {
			nodes: nodeWith(routedToA + `"draining": true, "in_service_urls": []`), want: all},
		"only unknown engines": {nodes: nodeWith(`"in_service_urls": [` + unknown + `]`), want: all},
		"a malformed response": {nodes: nodeWith(`"urls"`), want: all},
		"one node is down":     {nodes: []string{down, pinned}, want: onA},
		"all nodes are down":   {nodes: []string{down}, want: all},
		"the only node hangs":  {nodes: []string{hung.URL}, want: all},
		"a wrong token":        {nodes: []string{pinned}, wrongToken: true, want: all},
	} {
		t.Run(name, func(t *testing.T) {
			token := "secret\n"
			if test.wrongToken {
				token = "wrong"
			}
			params := parameters{Nodes: test.nodes, TokenFile: filepath.Join(t.TempDir(), "token")}
			if err := os.WriteFile(params.TokenFile, []byte(token), 0o600); err != nil {
				t.Fatal(err)
			}
			raw, _ := json.Marshal(params)
			created, err := newFilter("kvtier", json.NewDecoder(strings.NewReader(string(raw))), nil)
			if err != nil {
				t.Fatal(err)
			}

			var endpoints []scheduling.Endpoint
			for _, port := range all {
				metadata := &datalayer.EndpointMetadata{Address: "10.0.0.1", Port: port}
				endpoints = append(endpoints, scheduling.NewEndpoint(metadata, datalayer.NewMetrics(), nil))
			}

			f := created.(*filter)
			request := &scheduling.InferenceRequest{TargetModel: "m", Headers: map[string]string{"session-id": "a b"}}
			if test.noSession {
				clear(request.Headers)
			}
			if err := f.RequestHeader(t.Context(), request); err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, e := range f.Filter(t.Context(), request, endpoints) {
				got = append(got, e.GetMetadata().Port)
			}
			if !slices.Equal(got, test.want) {
				t.Errorf("kept the ports %v, want %v", got, test.want)
			}
		})
	}
}

// The test of deploy/nginx.conf has the same cases.
func TestEachAgentHasItsOwnSession(t *testing.T) {
	raw, err := os.ReadFile("testdata/sessions.json")
	if err != nil {
		t.Fatal(err)
	}
	var tests []struct {
		Headers map[string]string
		Session string
	}
	if err := json.Unmarshal(raw, &tests); err != nil {
		t.Fatal(err)
	}

	for _, test := range tests {
		request := &scheduling.InferenceRequest{Headers: test.Headers}
		if err := new(filter).RequestHeader(t.Context(), request); err != nil {
			t.Fatal(err)
		}
		if got := request.Headers[sessionHeader]; got != test.Session {
			t.Errorf("%v has the session %q, want %q", test.Headers, got, test.Session)
		}

		wantKey := ""
		if test.Session != "" {
			wantKey = "kvtier:" + test.Session
		}
		if got := request.Headers[routingKeyHeader]; got != wantKey {
			t.Errorf("%v has the routing key %q, want %q", test.Headers, got, wantKey)
		}
	}
}

func TestInvalidNodesAreRefused(t *testing.T) {
	for _, nodes := range []string{`[]`, `["10.0.0.1:7445"]`, `["unix:///run/kvtier.sock"]`} {
		raw := json.NewDecoder(strings.NewReader(fmt.Sprintf(`{"nodes": %s}`, nodes)))
		if _, err := newFilter("kvtier", raw, nil); err == nil {
			t.Errorf("accepted the nodes %s", nodes)
		}
	}
}
