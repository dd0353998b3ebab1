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

// startNode starts a router API that prefers the given URLs for session "a b" of model "m".
func startNode(t *testing.T, urls ...string) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "Bearer secret" || r.URL.RequestURI() != "/route?model=m&session=a+b" {
			http.Error(w, "denied", http.StatusForbidden)
			return
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"urls": urls})
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestFilter(t *testing.T) {
	const down = "http://127.0.0.1:1"
	owner := startNode(t, "http://10.0.0.1", "http://10.0.0.1:8000")
	all := []string{"80", "8000", "9000"}
	for name, test := range map[string]struct {
		nodes []string
		token string
		want  []string // ports
	}{
		"the owner's engines": {[]string{owner}, "secret\n", []string{"80", "8000"}},
		"one node is down":    {[]string{down, owner}, "secret", []string{"80", "8000"}},
		"all nodes are down":  {[]string{down}, "secret", all},
		"a wrong token":       {[]string{owner}, "wrong", all},
		"an unknown engine":   {[]string{startNode(t, "http://10.0.0.2:8000")}, "secret", all},
	} {
		t.Run(name, func(t *testing.T) {
			params := parameters{Nodes: test.nodes, TokenFile: filepath.Join(t.TempDir(), "token")}
			if err := os.WriteFile(params.TokenFile, []byte(test.token), 0o600); err != nil {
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
