package server_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// registerURL registers an engine of model m over HTTP.
func (n testNode) registerURL(t *testing.T, token, url string, ttl time.Duration) {
	t.Helper()
	body := map[string]any{
		"instance_id": url, "modelname": "m", "type": "vLLM", "url": url, "ttl_seconds": ttl.Seconds(),
	}
	if status, reply := n.post(t, "/register", body, token); status != http.StatusOK {
		t.Fatalf("register %s: got %d %s", url, status, reply)
	}
}

// An engine URL is listed until its token is revoked, or until it expires.
func TestEngineURLsEndWithTheirTokenOrTTL(t *testing.T) {
	t.Parallel()
	n := startPlaintextNode(t, func(cfg *config.Config) {
		cfg.Tenants[0].Tokens = []config.Token{{Secret: tokenA}, {Name: "leaked", Secret: tokenC}}
	})
	admin := n.adminClient(t)
	listed := func() (urls []string) {
		for _, u := range must(admin.Tenants(t.Context())).GetEngineUrls() {
			urls = append(urls, u.GetUrl())
		}
		return urls
	}

	n.registerURL(t, tokenA, "http://good", time.Hour)
	n.registerURL(t, tokenC, "http://evil", time.Hour)
	if got := fmt.Sprint(listed()); got != "[http://evil http://good]" {
		t.Errorf("listed %s, want both URLs", got)
	}

	if err := n.reload(func(cfg *config.Config) { cfg.Tenants[0].Tokens = cfg.Tenants[0].Tokens[:1] }); err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		if _, body := n.getRoute(t, nil, tokenA, fmt.Sprint("model=m&session=", i)); !strings.Contains(body, "//good") {
			t.Fatalf("after the revocation, a session is routed to %s", body)
		}
	}

	// Registering again replaces the TTL.
	n.registerURL(t, tokenA, "http://good", time.Second)
	testutil.Eventually(t, "the URL expires", func() bool { return len(listed()) == 0 })
}

// A secret file without a token disables that token, and other changes still apply.
func TestUnusableSecretFileRevokesItsToken(t *testing.T) {
	t.Parallel()
	for name, revoke := range map[string]func(path string) error{
		"deleted": os.Remove,
		"emptied": func(path string) error { return os.WriteFile(path, []byte("\n"), 0o600) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg, dir := servertest.Config(t), t.TempDir()
			writeFile := func(name, text string) {
				if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			load := func() config.Config {
				cfg.Tenants = must(config.Loader{File: filepath.Join(dir, "config")}.Load()).Tenants
				return cfg
			}
			writeFile("config", "tenants: [{name: a, tokens: [{secret-file: first}, {secret-file: second}]}]")
			writeFile("first", tokenA)
			writeFile("second", tokenB)
			n := startNode(t, load())

			writeFile("second", tokenC)
			if err := errors.Join(revoke(filepath.Join(dir, "first")), n.Reload(load())); err != nil {
				t.Fatal(err)
			}
			for token, want := range map[string]error{
				tokenA: paging.ErrDenied, tokenB: paging.ErrDenied, tokenC: paging.ErrUnknownNamespace,
			} {
				if err := callLookup(t, dialRaw(t, cfg.Socket, token)); !errors.Is(err, want) {
					t.Errorf("lookup with %s: got %v, want %v", token, err, want)
				}
			}
			if got := fmt.Sprint(must(n.adminClient(t).Status(t.Context())).Problems); !strings.Contains(got, "first") {
				t.Errorf("the problems do not name the file: %s", got)
			}
		})
	}
}

// A node whose last tenant is removed admits no engine, also after a restart, until it is opened.
func TestRemovingTheLastTenantClosesTheNode(t *testing.T) {
	t.Parallel()
	for name, dir := range map[string]string{"with a data directory": t.TempDir(), "without": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := twoTenantsConfig(t)
			if cfg.Dir = dir; dir != "" {
				cfg.NVMeBytes = 16 << 20
			}

			// Only tokens make this listener secure, which must not prevent their removal.
			cfg.Listen, cfg.TLS = "0.0.0.0:0", tlsFiles(t)
			newTestCA(t, "closed").writeNodeFiles(cfg.TLS, "n0")
			n := startNode(t, cfg)

			expect := func(when string, want error) {
				t.Helper()
				for _, token := range []string{tokenA, noToken} {
					if err := callLookup(t, dialRaw(t, cfg.Socket, token)); !errors.Is(err, want) {
						t.Errorf("%s: lookup with token %q: got %v, want %v", when, token, err, want)
					}
				}
			}
			restart := func() {
				if err := n.Stop(); err != nil {
					t.Fatal(err)
				}
				n = startNode(t, cfg)
			}

			cfg.Tenants = nil
			if err := n.Reload(cfg); err != nil {
				t.Fatal(err)
			}
			expect("after the reload", paging.ErrDenied)
			restart()
			expect("after a restart", paging.ErrDenied)
			if got := fmt.Sprint(
				must(n.adminClient(t).Status(t.Context())).Problems,
			); !strings.Contains(
				got,
				"no-tenants",
			) {
				t.Errorf("the problems do not say how to open the node: %s", got)
			}

			cfg.NoTenants, cfg.Listen = true, config.Off
			restart()
			expect("with no-tenants", paging.ErrUnknownNamespace)
			cfg.NoTenants = false
			restart()
			expect("once opened", paging.ErrUnknownNamespace)
		})
	}
}

// With an admin socket, the node's own UID grants nothing on the engines' socket.
func TestAdminSocket(t *testing.T) {
	t.Parallel()
	for name, cfg := range map[string]config.Config{"tenants": twoTenantsConfig(t), "open": servertest.Config(t)} {
		cfg.AdminSocket = cfg.Socket + "-admin"
		startNode(t, cfg)

		if err := callGetStatus(t, dialRaw(t, cfg.Socket, noToken)); !errors.Is(err, paging.ErrDenied) {
			t.Errorf("%s: status on the engines' socket: got %v, want ErrDenied", name, err)
		}
		if err := callGetStatus(t, dialRaw(t, cfg.AdminSocket, noToken)); err != nil {
			t.Errorf("%s: status on the admin socket: %v", name, err)
		}
		if err := callLookup(t, dialRaw(t, cfg.Socket, tokenA)); !errors.Is(err, paging.ErrUnknownNamespace) {
			t.Errorf("%s: an engine's lookup: got %v, want ErrUnknownNamespace", name, err)
		}
	}
}

// Other web sites cannot use a browser to reach a node without tenants. Other clients are unaffected.
func TestCrossSiteRequestsAreDenied(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = anyPort
	n := startNode(t, cfg)
	self := n.HTTPAddr().String()

	const register = `{"instance_id": "e", "modelname": "m", "type": "vLLM", "url": "http://e"}`
	for _, tc := range []struct {
		method, path, host, header, value string
		want                              int
	}{
		{"POST", "/register", self, "Origin", "http://evil.example", http.StatusForbidden},
		{"POST", "/register", "evil.example", "Origin", "http://evil.example", http.StatusForbidden},
		{"GET", "/route?model=m", self, "Sec-Fetch-Site", "cross-site", http.StatusForbidden},
		{"POST", "/hint", self, "Sec-Fetch-Site", "cross-site", http.StatusForbidden},
		{"GET", "/metrics", "evil.example", "User-Agent", "Mozilla/5.0", http.StatusForbidden},
		{"POST", "/register", self, "Origin", "http://" + self, http.StatusOK},
		{"GET", "/route?model=m", "kvtier_nodes", "X-Session-ID", "s", http.StatusOK},
		{"GET", "/metrics", "node.example", "User-Agent", "Prometheus/3.0", http.StatusOK},
		{"GET", "/healthz", "node.example", "Sec-Fetch-Site", "cross-site", http.StatusOK},
	} {
		req := must(
			http.NewRequestWithContext(t.Context(), tc.method, "http://"+self+tc.path, strings.NewReader(register)),
		)
		req.Host = tc.host
		req.Header.Set(tc.header, tc.value)
		resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != tc.want {
			t.Errorf("%+v: got status %d", tc, resp.StatusCode)
		}
	}
}
