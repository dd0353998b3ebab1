package plans

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/server/sessions"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const pageBytes = clustertest.PageBytes

type testCluster struct {
	*clustertest.Cluster[*testNode]
}

// testNode is a node that runs sessions and plans.
type testNode struct {
	*clustertest.Node
	tc *testCluster
	fs *vfs.MemFS // survives restarts

	store  *sessions.Store
	svc    *sessions.Service
	runner *Runner
}

// withCluster runs a test against a converged cluster in fake time.
func withCluster(t *testing.T, nodes int, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	withClaimBudget(t, nodes, 0, test)
}

func withClaimBudget(t *testing.T, nodes int, maxClaims int64, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		tc := &testCluster{clustertest.New[*testNode](t)}
		tc.MaxClaims = maxClaims
		tc.Start(nodes, func(base *clustertest.Node) *testNode {
			m := &testNode{Node: base, tc: tc, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		tc.WaitReady()
		test(t, tc)
	})
}

func (m *testNode) newServices(cfg *cluster.Config) ([]clustertest.Service, func() error) {
	var err error
	if m.store, err = sessions.OpenStore("hashes", m.fs, cfg.Logger); err != nil {
		m.tc.T.Fatal(err)
	}
	m.svc = sessions.New(sessions.Config{Self: m.ID, Store: m.store, Logger: cfg.Logger})
	m.runner = New(Config{Self: m.ID, Sessions: m.svc, Logger: cfg.Logger, Tiers: m.tierBytes})
	cfg.PeerService = m.runner.PeerService(m.svc.PeerService(cfg.PeerService))
	return []clustertest.Service{m.svc, m.runner}, m.store.Close
}

func (m *testNode) tierBytes() (budget, used placement.TierBytes) {
	budget = placement.TierBytes{0, m.tc.RAMMiB << 20, m.Disk.Usage().BudgetBytes}
	used = placement.TierBytes{0, m.RAM.Usage().PageBytes, m.Disk.Usage().PageBytes}
	return budget, used
}

func chain(c, n int) []paging.BlockHash { return clustertest.Chain(c, 0, n) }

// put writes a chain and waits until every running node sees its claims.
func (m *testNode) put(c, n int) {
	m.tc.T.Helper()
	hashes := chain(c, n)
	m.write(c, 0, n)
	m.tc.Eventually(10*time.Second, "claims", func() bool {
		all := true
		for _, other := range m.tc.Nodes {
			if !other.IsUp() {
				continue
			}
			other.Cluster.Directory().Read(func(s *dirstate.State) {
				for _, hash := range hashes {
					all = all && len(s.Locate(cluster.ClaimKey(m.tc.NamespaceID, hash), nil)) > 0
				}
			})
		}
		return all
	})
}

// write stores blocks of a chain at a node.
func (m *testNode) write(c, from, n int) {
	m.tc.T.Helper()
	m.Write(clustertest.Chain(c, from, n), from, clustertest.Page)
}

// fetch reads and verifies a chain, and returns the number of blocks found.
func (m *testNode) fetch(c, n int) int {
	m.tc.T.Helper()
	return m.Read(chain(c, n))
}

// session creates a session with n blocks of chain c.
func (m *testNode) session(name string, c, n int) {
	m.tc.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()

	m.put(c, n)
	_, err := m.svc.Open(ctx,
		&kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: m.tc.NamespaceID[:]})
	if err != nil {
		m.tc.T.Fatal(err)
	}

	packed := paging.PackHashes(chain(c, n))
	_, err = m.svc.Append(ctx, &kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", BlockHashes: packed})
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

// drain starts draining a node and returns the plan ID.
func (m *testNode) drain(node *testNode, o *kvtierv1.PlanOptions) []byte {
	m.tc.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	p, err := m.runner.ProposeDrain(ctx, node.ID, o)
	if err != nil {
		m.tc.T.Fatal(err)
	}

	id, err := m.runner.Drain(ctx, node.ID, p, o, "operator")
	if err != nil {
		m.tc.T.Fatal(err)
	}
	return id
}

// waitForPlan waits until this node's replica shows that a plan has ended.
func (m *testNode) waitForPlan(id []byte, within time.Duration) (p *dirstate.Plan) {
	m.tc.T.Helper()
	start := time.Now()
	for {
		p = m.runner.plan(id)
		if p != nil && dirstate.PlanEnded(p) {
			return p
		}
		if time.Since(start) > within {
			m.tc.T.Fatalf("the plan has not ended within %v: %v", within, p)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// mustEnd waits for a plan to end and checks its final state.
func (m *testNode) mustEnd(id []byte, want kvtierv1.PlanState) *dirstate.Plan {
	m.tc.T.Helper()
	p := m.waitForPlan(id, 5*time.Minute)
	if p.GetState() != want {
		m.tc.T.Fatalf("the plan ended %v (%s), want %v: %v", p.GetState(), p.GetReason(), want, p)
	}
	return p
}
