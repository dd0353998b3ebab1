package drain

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/sessions/hashdb"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

func TestMain(m *testing.M) {
	testutil.TuneForFakeTime()
	goleak.VerifyTestMain(m)
}

const pageBytes = clustertest.PageBytes

// testCluster is a fake-time cluster whose nodes run sessions and plans. Its tenant is "t".
type testCluster struct {
	*clustertest.Cluster[*testNode]
}

// testNode is a node that runs sessions and plans.
type testNode struct {
	*clustertest.Node
	tc *testCluster
	fs *vfs.MemFS // survives restarts

	store          *hashdb.Store
	sessionService *sessions.Service
	runner         *Runner
}

// withCluster runs a test against a converged cluster in fake time.
func withCluster(t *testing.T, nodes int, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	withClusterAndClaimBudget(t, nodes, 0, test)
}

// withClusterAndClaimBudget is withCluster with a limit on the directory's claims (records that a
// node stores a block). 0 selects the default.
func withClusterAndClaimBudget(t *testing.T, nodes int, maxClaims int64, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	withConfiguredCluster(t, nodes, func(env *clustertest.Env) { env.MaxClaims = maxClaims }, test)
}

// withConfiguredCluster is withCluster with a function that changes the settings.
func withConfiguredCluster(
	t *testing.T,
	nodes int,
	configure func(*clustertest.Env),
	test func(t *testing.T, tc *testCluster),
) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		tc := &testCluster{clustertest.New[*testNode](t)}
		configure(&tc.Env)
		tc.Start(nodes, func(base *clustertest.Node) *testNode {
			m := &testNode{Node: base, tc: tc, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		tc.WaitReady()
		test(t, tc)
	})
}

// newServices opens the node's hash store and creates its services, on every start.
func (m *testNode) newServices(cfg *cluster.Config) ([]clustertest.Service, func() error) {
	var err error
	if m.store, err = hashdb.Open("hashes", m.fs, cfg.Logger); err != nil {
		m.tc.T.Fatal(err)
	}
	m.sessionService = sessions.New(sessions.Config{Self: m.ID, Store: m.store, Logger: cfg.Logger})
	m.runner = New(Config{Self: m.ID, Sessions: m.sessionService, Logger: cfg.Logger, Tiers: m.tierBytes})
	cfg.PeerService = m.runner.PeerService(m.sessionService.PeerService(cfg.PeerService))
	return []clustertest.Service{m.sessionService, m.runner}, m.store.Close
}

// tierBytes returns the node's budget and usage per tier. It has no HBM.
func (m *testNode) tierBytes() (budget, used placement.TierBytes) {
	budget = placement.TierBytes{0, m.tc.RAMMiB << 20, m.Disk.Usage().BudgetBytes}
	used = placement.TierBytes{0, m.RAM.Usage().PageBytes, m.Disk.Usage().PageBytes}
	return budget, used
}

// chain returns the first n block hashes of a test chain. Chains with different IDs share no
// blocks.
func chain(chainID, n int) []paging.BlockHash { return clustertest.Chain(chainID, 0, n) }

// put writes the first n blocks of a chain and waits until every running node sees their claims,
// the directory's records of which node holds them.
func (m *testNode) put(chainID, n int) {
	m.tc.T.Helper()
	hashes := chain(chainID, n)
	m.write(chainID, 0, n)
	m.tc.Eventually(10*time.Second, "the claims to reach every replica", func() bool {
		allClaimed := true
		for _, other := range m.tc.Nodes {
			if !other.IsUp() {
				continue
			}
			for _, claimants := range other.Cluster.FindClaimants(cluster.ClaimKeys(m.tc.NamespaceID, hashes)) {
				allClaimed = allClaimed && len(claimants.Up) > 0
			}
		}
		return allClaimed
	})
}

// write stores n blocks of a chain, starting at block from, without waiting for their claims.
func (m *testNode) write(chainID, from, n int) {
	m.tc.T.Helper()
	m.Write(clustertest.Chain(chainID, from, n), from, clustertest.Page)
}

// fetch reads and verifies a chain, and returns the number of blocks found.
func (m *testNode) fetch(chainID, n int) int {
	m.tc.T.Helper()
	return m.Read(chain(chainID, n))
}

// createSession creates a session with the first n blocks of a chain.
func (m *testNode) createSession(name string, chainID, n int) {
	m.tc.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()

	m.put(chainID, n)
	_, err := m.sessionService.Open(ctx,
		&kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: m.tc.NamespaceID[:]})
	if err != nil {
		m.tc.T.Fatal(err)
	}

	packed := paging.PackHashes(chain(chainID, n))
	_, err = m.sessionService.Append(
		ctx,
		&kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", BlockHashes: packed},
	)
	if err != nil {
		m.tc.T.Fatal(err)
	}
}

// owner returns a session's owner according to this node's replica.
func (m *testNode) owner(name string) *testNode {
	current, known := m.runner.session("t/" + name)
	if !known {
		return nil
	}
	return m.tc.Nodes[current.owner[0]-1]
}

// startDrain starts draining a node and returns the plan ID.
func (m *testNode) startDrain(node *testNode, options *kvtierv1.PlanOptions) []byte {
	m.tc.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	p, err := m.runner.ProposeDrain(ctx, node.ID, options)
	if err != nil {
		m.tc.T.Fatal(err)
	}

	id, err := m.runner.Drain(ctx, node.ID, p, options, "operator")
	if err != nil {
		m.tc.T.Fatal(err)
	}
	return id
}

// waitForPlan waits until this node's replica reflects that a plan has ended.
func (m *testNode) waitForPlan(id []byte, timeout time.Duration) (p *dirstate.Plan) {
	m.tc.T.Helper()
	start := time.Now()
	for {
		p = m.runner.plan(id)
		if p != nil && dirstate.PlanEnded(p) {
			return p
		}
		if time.Since(start) > timeout {
			m.tc.T.Fatalf("the plan has not ended within %v: %v", timeout, p)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// waitForPlanState waits for a plan to end and checks its final state.
func (m *testNode) waitForPlanState(id []byte, want kvtierv1.PlanState) *dirstate.Plan {
	m.tc.T.Helper()
	p := m.waitForPlan(id, 5*time.Minute)
	if p.GetState() != want {
		m.tc.T.Fatalf("the plan ended %v (%s), want %v: %v", p.GetState(), p.GetReason(), want, p)
	}
	return p
}

// mustDrain drains a node with the default options, and ends the test unless that succeeds.
func (m *testNode) mustDrain(node *testNode) {
	m.tc.T.Helper()
	m.waitForPlanState(m.startDrain(node, nil), planDone)
}
