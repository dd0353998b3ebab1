//go:build monitoring

package monitoring

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tools/harness"
)

// must returns a function that yields value, or fails the test if err is not nil. It is used as
// must(f())(t).
func must[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// promtool runs promtool, and marks the test as failed if that fails.
func promtool(t *testing.T, stdin io.Reader, args ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "promtool", args...)
	cmd.Stdin = stdin
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%s: %v\n%s", cmd, err, out)
	}
}

func TestAlertRules(t *testing.T) {
	promtool(t, nil, "check", "rules", "alerts.yaml")
	promtool(t, nil, "test", "rules", "alerts_test.yaml")
}

const token = "the-token-of-the-chat-tenant"

// node is a cluster member with one engine.
type node struct {
	*servertest.Node
	engine *client.Client
	ns     paging.NamespaceID
}

// startCluster starts three nodes with all tiers, and waits until they are all healthy voters.
func startCluster(t *testing.T) (nodes []node) {
	store := "file://" + t.TempDir()
	for i := range 3 {
		cfg := servertest.Config(t)
		cfg.Name, cfg.Dir = fmt.Sprint("gpu-", i), filepath.Join(filepath.Dir(cfg.Socket), "data")
		cfg.NVMeBytes, cfg.HBMBytes = 64<<20, 16<<20
		cfg.PeerListen, cfg.GossipListen, cfg.MetricsListen = "127.0.0.1:0", "127.0.0.1:0", "127.0.0.1:0"
		cfg.ObjectStore, cfg.ObjectStoreBytes = store, 1<<30
		cfg.InsecureListeners = []string{"peer", "gossip"}
		cfg.Tenants = []config.Tenant{{Name: "chat", RAMBytes: 16 << 20, Tokens: []config.Token{{Secret: token}}}}
		if cfg.Bootstrap = i == 0; i > 0 {
			cfg.Join = nodes[0].PeerAddr()
		}

		n := node{Node: servertest.Start(t, cfg, servertest.Drivers())}
		n.engine = must(client.Open(t.Context(), client.Config{
			Socket: cfg.Socket, Token: token, DevicePool: true,
			CallTimeout: time.Minute, DialTimeout: time.Minute, StallTimeout: time.Minute,
		}))(t)
		t.Cleanup(func() { n.engine.Close() })

		ns := tiertest.Namespace(1)
		ns.Tenant, ns.Layout.Model = "", `org/"model" {é}\` // the model name needs escaping in labels
		n.ns = must(n.engine.RegisterNamespace(t.Context(), *ns))(t)
		nodes = append(nodes, n)
	}

	for _, n := range nodes {
		testutil.Eventually(t, "the cluster has three healthy voters", func() bool {
			c := n.Metrics().Cluster
			return c != nil && c.FailureTolerance == 1
		})
	}
	return nodes
}

// promptHashes returns the block hashes of the test prompt with the given number.
func promptHashes(number, blocks int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, blocks)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(number<<16+i+1))
	}
	return hashes
}

// read fetches blocks into a tier and releases them.
func (n node) read(t *testing.T, hashes []paging.BlockHash, target client.Tier) {
	req := client.FetchRequest{Namespace: n.ns, Hashes: hashes, TargetTier: target, Timeout: time.Minute}
	if err := must(n.engine.Fetch(t.Context(), req))(t).Release(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// write stores blocks durably.
func (n node) write(t *testing.T, hashes []paging.BlockHash) {
	must(n.engine.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: n.ns, Hashes: hashes},
		client.CommitOptions{Durable: true}, func(row, _ int, page []byte) error {
			copy(page, hashes[row][:])
			return nil
		}))(t)
}

// serveRound generates one round of traffic: a miss, a hit in each tier and a failed call.
func serveRound(t *testing.T, a, b node, round int) {
	hashes := promptHashes(round, 4)
	a.read(t, hashes, client.TierRAM) // miss
	a.write(t, hashes)
	a.read(t, hashes, client.TierRAM) // RAM hit
	must(a.engine.Demote(t.Context(), a.ns, hashes, client.TierRAM))(t)
	a.read(t, hashes, client.TierHBM)                   // NVMe hit, after the demotion
	a.read(t, hashes, client.TierHBM)                   // HBM hit
	b.read(t, promptHashes(round/2, 4), client.TierRAM) // hit on a peer

	if _, err := a.engine.Lookup(t.Context(), paging.NamespaceID{}, hashes, paging.PartSet{}); err == nil {
		t.Fatal("Lookup in an unknown namespace succeeded, want an error")
	}
}

// startSlowDrain starts a drain that outlasts the test.
func startSlowDrain(t *testing.T, n node) {
	n.write(t, promptHashes(1<<20, 256))
	operator := must(admin.Open(client.Config{Socket: n.Config.Socket, CallTimeout: time.Minute}))(t)
	defer operator.Close()

	testutil.Eventually(t, "the drain starts", func() (started bool) {
		ctx, detach := context.WithCancel(t.Context())
		defer detach()

		// Detaching ends the call with an error, but not the drain.
		_, _ = operator.Drain(ctx, n.Config.Name, admin.PlanOptions{NodeBytesPerSecond: 1024}, false,
			func(_ *kvtierv1.PlanProposal, status *kvtierv1.PlanStatus) {
				if started = started || status != nil; started {
					detach()
				}
			})
		return started
	})
}

// prometheus is the base URL of a Prometheus server.
type prometheus string

// startPrometheus runs a Prometheus server that scrapes the nodes every second.
func startPrometheus(t *testing.T, nodes []node) prometheus {
	var targets []string
	for _, n := range nodes {
		targets = append(targets, n.MetricsAddr().String())
	}

	dir := t.TempDir()
	cfg := fmt.Appendf(nil, `
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%q]
scrape_configs: [{job_name: kvtier, static_configs: [{targets: [%s]}]}]
`, must(filepath.Abs("alerts.yaml"))(t), strings.Join(targets, ", "))
	if err := os.WriteFile(dir+"/prometheus.yaml", cfg, 0o600); err != nil {
		t.Fatal(err)
	}

	address := testutil.ReserveAddress(t)
	cmd := exec.Command("prometheus", "--config.file", dir+"/prometheus.yaml", "--storage.tsdb.path", dir+"/data",
		"--web.listen-address", address, "--log.level", "warn")
	cmd.Stderr = t.Output()
	exited := make(chan struct{})
	if err := harness.Launch(cmd, func(error) { close(exited) }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		cmd.Process.Kill()
		<-exited
	})
	return prometheus("http://" + address)
}

// checkHasData returns an error unless a query yields at least one series, and only numbers.
func (p prometheus) checkHasData(query string) error {
	resp, err := http.PostForm(string(p)+"/api/v1/query", url.Values{"query": {query}})
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	var body struct {
		Error string
		Data  struct{ Result []struct{ Value [2]any } }
	}
	if err := json.NewDecoder(resp.Body).Decode(&body); err != nil {
		return err
	}
	if len(body.Data.Result) == 0 {
		return fmt.Errorf("no data: %s", body.Error)
	}
	for _, series := range body.Data.Result {
		if value := series.Value[1]; value == "NaN" || value == "+Inf" {
			return fmt.Errorf("the value is %s", value)
		}
	}
	return nil
}

// dashboardQueries returns the queries of all panels and variables, as Grafana would send them.
func dashboardQueries(t *testing.T) (queries []string) {
	var dashboard struct {
		Panels []struct {
			Type, Title string
			Targets     []struct{ Expr string }
		}
		Templating struct {
			List []struct{ Type, Query string }
		}
	}
	variables := strings.NewReplacer("$job", "kvtier", "$instance", ".*", "$tenant", "chat", "$model", ".*",
		"$__rate_interval", "1m", "$__range", "1h")
	if err := json.Unmarshal([]byte(variables.Replace(readFile(t, "dashboard.json"))), &dashboard); err != nil {
		t.Fatal(err)
	}

	for _, panel := range dashboard.Panels {
		if panel.Type != "row" && len(panel.Targets) == 0 {
			t.Errorf("panel %q has no query", panel.Title)
		}
		for _, target := range panel.Targets {
			queries = append(queries, target.Expr)
		}
	}
	for _, variable := range dashboard.Templating.List {
		if args, ok := strings.CutPrefix(variable.Query, "label_values("); ok {
			queries = append(queries, args[:strings.LastIndex(args, ",")])
		}
	}
	return queries
}

// Runs a real Prometheus against a cluster under load, and waits until every dashboard query
// returns data.
func TestEveryPanelHasData(t *testing.T) {
	nodes := startCluster(t)
	server := startPrometheus(t, nodes)
	startSlowDrain(t, nodes[2])

	// The additional queries check that key metrics have meaningful values, and not just zeros.
	pending := append(dashboardQueries(t),
		`count(sum by (tier) (rate(kvtier_cache_hit_tokens_total{tier!="store"}[1m])) > 0) == 4`,
		`kvtier_cache_hit_tokens_total{tier="store"}`,
		`count(sum by (stage) (kvtier_cache_wait_seconds_total{operation="read"}) > 0) == 4`,
		`count(count by (cluster_id) (kvtier_node_info{cluster_id!="", name=~"gpu-."}) == 3) == 1`,
		`kvtier_plan_bytes{kind="drain", drained_node="gpu-2"} > 0`,
		`kvtier_node_state{state="draining"} == 1`,
		`min(kvtier_directory_failure_tolerance) == 1 and max(kvtier_cluster_nodes_down) == 0`,
	)
	defer func() {
		for _, query := range pending {
			t.Errorf("query %s never returned data: %v", query, server.checkHasData(query))
		}
	}()

	round := 0
	testutil.Eventually(t, "every query returns data", func() bool {
		round++
		serveRound(t, nodes[0], nodes[1], round)
		time.Sleep(200 * time.Millisecond)
		pending = slices.DeleteFunc(pending, func(query string) bool { return server.checkHasData(query) == nil })
		return len(pending) == 0
	})

	// Lint each node's metrics.
	for _, n := range nodes {
		resp, err := http.Get("http://" + n.MetricsAddr().String() + "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		promtool(t, resp.Body, "check", "metrics")
		resp.Body.Close()
	}
	http.DefaultClient.CloseIdleConnections()
}
