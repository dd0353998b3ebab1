//go:build e2e

package sessions

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/api/routerapi"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/drain"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/sessions/hashdb"
	"github.com/kvtier/kvtier/server/sessions/placement"
	"github.com/kvtier/kvtier/tier"
)

const (
	tenant   = auth.DefaultTenant // needs no credentials
	operator = "operator"

	engineStartup = 5 * time.Second
	planTimeout   = time.Minute
)

// fleet is a cluster with an engine beside each node.
type fleet struct {
	*clustertest.Cluster[*server]
	engineBlocks int

	// turn is held while a request is served, and while an engine starts or stops. It guards each server's engine.
	// A goroutine that waits for a mutex would keep fake time from advancing.
	turn chan struct{}

	stopped         counters // of the processes that have ended
	sessionFailures atomic.Int64
	movedSessions   uint64 // by plans
}

// server is a node with sessions, plans and the router API.
type server struct {
	*clustertest.Node
	fleet *fleet
	fs    *vfs.MemFS // survives restarts

	sessions *sessions.Service
	plans    *drain.Runner
	router   *router
	engine   *engine // nil while it is stopped
}

// startFleet starts the servers and their engines. It must run in a synctest bubble.
func startFleet(t *testing.T, servers int, s size, diskMiB int64) *fleet {
	f := &fleet{Cluster: clustertest.New[*server](t), engineBlocks: s.EngineBlocks, turn: make(chan struct{}, 1)}
	f.Namespace.Tenant = tenant
	f.NamespaceID = f.Namespace.ID()
	f.RAMMiB, f.DiskMiB = s.RAMMiB, diskMiB
	f.SpillBandwidth, f.TickTiers = config.DefaultSpillBandwidth, true

	f.Start(servers, func(node *clustertest.Node) *server {
		s := &server{Node: node, fleet: f, fs: vfs.NewMem()}
		node.NewServices = s.newServices
		return s
	})
	f.WaitReady()

	for _, s := range f.Nodes {
		s.startEngine()
	}
	t.Cleanup(func() {
		for _, s := range f.Running() {
			s.stopEngine()
		}
	})
	return f
}

// newServices creates the node's services, on every start.
func (s *server) newServices(cfg *cluster.Config) ([]clustertest.Service, func() error) {
	store, err := hashdb.Open("hashes", s.fs, cfg.Logger)
	if err != nil {
		s.fleet.T.Fatal(err)
	}
	s.sessions = sessions.New(sessions.Config{Self: s.ID, Store: store, Logger: cfg.Logger})
	s.plans = drain.New(
		drain.Config{Self: s.ID, Sessions: s.sessions, Logger: cfg.Logger, Tiers: s.tierBytes},
	)
	s.router = &router{PeerServiceServer: cfg.PeerService, locator: locate.Locator{NodeID: s.ID, NodeName: cfg.Name}}
	cfg.PeerService = s.plans.PeerService(s.sessions.PeerService(s.router))
	return []clustertest.Service{s.sessions, s.plans, s.router}, store.Close
}

func (s *server) tierBytes() (budget, used placement.TierBytes) {
	budget = placement.TierBytes{0, s.fleet.RAMMiB << 20, s.Disk.Usage().BudgetBytes}
	used = placement.TierBytes{0, s.RAM.Usage().PageBytes, s.Disk.Usage().PageBytes}
	return budget, used
}

// router serves a node's router API without a listener, and tells the node's peers about its engine.
type router struct {
	kvtierv1.PeerServiceServer
	locator locate.Locator
	api     atomic.Pointer[routerapi.API] // peers may call before Start
	mux     http.ServeMux
}

func (r *router) Start(node *cluster.Node, tiers *tier.Hierarchy) {
	r.locator.Hierarchy, r.locator.Cluster, r.locator.QueryTimeout = tiers, new(cluster.Ref), time.Second
	r.locator.Cluster.Set(node)

	// Engines register over HTTP, so none is attached. Only hints need the sessions, and only queries the feed.
	accounts := auth.NewAccounts(nil, 0)
	log := slog.New(slog.DiscardHandler)
	api := routerapi.New(accounts, accounts.NewLimiter(1<<20), &r.locator, new(attach.Manager), nil, nil, log)
	for _, route := range api.Routes() {
		r.mux.Handle(route.Pattern, route.Handler)
	}
	r.api.Store(api)
}

func (r *router) Close() { r.api.Load().Close() }

func (r *router) ListInstances(
	_ context.Context,
	req *kvtierv1.ListInstancesRequest,
) (*kvtierv1.ListInstancesResponse, error) {
	if api := r.api.Load(); api != nil {
		return api.ListInstances(req), nil
	}
	return &kvtierv1.ListInstancesResponse{}, nil
}

// call sends an HTTP request as the tenant.
func (r *router) call(method, target, body string) *httptest.ResponseRecorder {
	ctx := auth.NewContext(context.Background(), &auth.Caller{Tenant: tenant, Role: auth.RoleEngine})
	response := httptest.NewRecorder()
	r.mux.ServeHTTP(response, httptest.NewRequestWithContext(ctx, method, target, strings.NewReader(body)))
	return response
}

// route asks /route for a session's server, and tries the next node if one fails, as the proxy does. The caller
// must hold the turn.
func (f *fleet) route(session string) (*server, error) {
	var lastError string
	for _, via := range f.serving() {
		response := via.router.call(http.MethodHead, "/route?model="+f.Namespace.Layout.Model+"&session="+session, "")
		for _, s := range f.serving() {
			if s.engineURL() == response.Header().Get("X-Kvtier-Engine") {
				return s, nil
			}
		}
		lastError = response.Body.String()
	}
	return nil, fmt.Errorf("no node routes session %s to a running engine: %s", session, lastError)
}

// serving returns the servers whose engine runs.
func (f *fleet) serving() []*server {
	return slices.DeleteFunc(slices.Clone(f.Nodes), func(s *server) bool { return s.engine == nil })
}

func (s *server) engineURL() string { return fmt.Sprintf("http://engine%d:8000", s.Index) }

// startEngine starts an engine with an empty cache.
func (s *server) startEngine() {
	s.fleet.turn <- struct{}{}
	defer func() { <-s.fleet.turn }()

	s.engine = newEngine(s)
	s.postEngine("/register")
}

func (s *server) stopEngine() {
	s.fleet.turn <- struct{}{}
	defer func() { <-s.fleet.turn }()

	if s.engine != nil {
		s.postEngine("/unregister")
		s.engine.stop()
		s.engine = nil
	}
}

func (s *server) postEngine(path string) {
	body := fmt.Sprintf(`{"instance_id": "engine%d", "type": "vLLM", "modelname": %q, "url": %q}`,
		s.Index, s.fleet.Namespace.Layout.Model, s.engineURL())
	if response := s.router.call(http.MethodPost, path, body); response.Code != http.StatusOK {
		s.fleet.T.Fatalf("%s at node %d: %s", path, s.Index, response.Body)
	}
}

// The operator's commands follow. They run on the test's goroutine, while another one sends the requests.

// stop shuts down the engine, and then the node.
func (s *server) stop() {
	s.stopEngine()
	s.fleet.stopped.add(s)
	s.Terminate()
}

// start starts the node, and then the engine.
func (s *server) start() {
	s.Start()
	time.Sleep(engineStartup)
	s.startEngine()
}

// drain runs "kvtier drain" with its defaults.
func (s *server) drain() {
	f := s.fleet
	plans := f.Running(s)[0].plans
	proposal, err := plans.ProposeDrain(f.T.Context(), s.ID, nil)
	f.must(err)
	id, err := plans.Drain(f.T.Context(), s.ID, proposal, nil, operator)
	f.must(err)
	f.awaitPlan(plans, id)
}

func (s *server) undrain() {
	f := s.fleet
	f.must(f.Running(s)[0].plans.Undrain(f.T.Context(), s.ID, operator))
}

// rebalance runs "kvtier rebalance plan" and "apply" once, with their defaults.
func (f *fleet) rebalance() {
	plans := f.Running()[0].plans
	proposal, err := plans.ProposeRebalance(f.T.Context(), &kvtierv1.PlanRebalanceRequest{})
	f.must(err)
	if len(proposal.GetSteps()) == 0 {
		return
	}

	var steps []*kvtierv1.PlanStep
	for _, planned := range proposal.GetSteps() {
		steps = append(steps, planned.GetStep())
	}
	id, err := plans.Apply(f.T.Context(), steps, nil, operator)
	f.must(err)
	f.awaitPlan(plans, id)
}

// awaitPlan ends the test unless a plan succeeds.
func (f *fleet) awaitPlan(plans *drain.Runner, id []byte) {
	var plan *dirstate.Plan
	f.Eventually(planTimeout, "the plan to end", func() bool {
		status, err := plans.Status(f.T.Context(), id)
		f.must(err)
		plan = status.GetRecord()
		return dirstate.PlanEnded(plan)
	})
	if plan.GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		f.T.Fatalf("the plan ended %v: %s", plan.GetState(), plan.GetReason())
	}
	f.movedSessions += plan.GetMigratedSessions()
}

func (f *fleet) must(err error) {
	f.T.Helper()
	if err != nil {
		f.T.Fatal(err)
	}
}

// counters sums the metrics of nodes, in pages. A block has one page.
type counters struct {
	saved, written, fromPeers int64
}

func (c *counters) add(s *server) {
	metrics := s.Tiers.Metrics()
	c.saved += metrics.CommittedBlocks
	c.written += metrics.FlushedBlocks
	c.fromPeers += s.Cluster.PageTransport().Metrics().BytesReceived / clustertest.PageBytes
}

// counters returns the totals of all processes so far.
func (f *fleet) counters() counters {
	total := f.stopped
	for _, s := range f.Running() {
		total.add(s)
	}
	return total
}
