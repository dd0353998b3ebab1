package plans

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/server/sessions"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const pageBytes = clustertest.PageBytes

type world struct{ *clustertest.Cluster[*machine] }

// testNode is a node that runs sessions and plans.
type machine struct {
	*clustertest.Node
	w  *world
	fs *vfs.MemFS // survives restarts

	store *sessions.Store
	m     *sessions.Manager
	r     *Runner
}

// withCluster runs a test against a converged cluster in fake time.
func inWorld(t *testing.T, nodes int, test func(t *testing.T, w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &world{clustertest.New[*machine](t)}
		w.Start(nodes, func(base *clustertest.Node) *machine {
			m := &machine{Node: base, w: w, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		w.WaitReady()
		test(t, w)
	})
}

func (m *machine) newServices(cfg *cluster.Config) ([]clustertest.Service, func() error) {
	var err error
	if m.store, err = sessions.OpenStore("hashes", m.fs, cfg.Logger); err != nil {
		m.w.T.Fatal(err)
	}
	m.m = sessions.New(sessions.Config{Self: m.ID, Store: m.store, Logger: cfg.Logger})
	m.r = New(Config{Self: m.ID, Mover: m.m, Logger: cfg.Logger, Tiers: m.tierBytes})
	cfg.PeerService = m.r.PeerService(m.m.PeerService(cfg.PeerService))
	return []clustertest.Service{m.m, m.r}, m.store.Close
}

func (m *machine) tierBytes() (budget, used placement.TierBytes) {
	budget = placement.TierBytes{0, m.w.RAMMiB << 20, m.Disk.Usage().BudgetBytes}
	used = placement.TierBytes{0, m.RAM.Usage().PageBytes, m.Disk.Usage().PageBytes}
	return budget, used
}

func chain(c, n int) []paging.BlockHash { return clustertest.Chain(c, 0, n) }

// put writes a chain and waits until every running node sees its claims.
func (m *machine) put(c, n int) {
	m.w.T.Helper()
	names := chain(c, n)
	m.write(c, 0, n)
	m.w.Eventually(10*time.Second, "claims", func() bool {
		all := true
		for _, other := range m.w.Nodes {
			if !other.IsUp() {
				continue
			}
			other.Cluster.Directory().Read(func(s *directory.State) {
				for _, name := range names {
					all = all && len(s.Locate(cluster.ClaimKey(m.w.NamespaceID, name), nil)) > 0
				}
			})
		}
		return all
	})
}

// write stores blocks of a chain at a node.
func (m *machine) write(c, from, n int) {
	m.w.T.Helper()
	m.Write(clustertest.Chain(c, from, n), from, clustertest.Page)
}

// fetch reads and verifies a chain, and returns the number of blocks found.
func (m *machine) fetch(c, n int) int {
	m.w.T.Helper()
	return m.Read(chain(c, n))
}

// session creates a session with n blocks of chain c.
func (m *machine) session(name string, c, n int) {
	m.w.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	m.put(c, n)
	if _, err := m.m.Open(ctx, &kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: m.w.NamespaceID[:]}); err != nil {
		m.w.T.Fatal(err)
	}
	packed := paging.PackHashes(chain(c, n))
	if _, err := m.m.Append(ctx, &kvtierv1.AppendSessionRequest{Session: name, Tenant: "t", BlockHashes: packed}); err != nil {
		m.w.T.Fatal(err)
	}
}

// owner returns a session's owner according to this node's replica.
func (m *machine) owner(name string) *machine {
	at, known := m.r.session("t/" + name)
	if !known {
		return nil
	}
	return m.w.Nodes[at.owner[0]-1]
}

// drain starts draining a node and returns the plan ID.
func (m *machine) drain(node *machine, o *kvtierv1.PlanOptions) []byte {
	m.w.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	p, err := m.r.ProposeDrain(ctx, node.ID, o)
	if err != nil {
		m.w.T.Fatal(err)
	}
	id, err := m.r.Drain(ctx, node.ID, p, o, "operator")
	if err != nil {
		m.w.T.Fatal(err)
	}
	return id
}

// waitForPlan waits until this node's replica shows that a plan has ended.
func (m *machine) ended(id []byte, within time.Duration) (p *directory.Plan) {
	m.w.T.Helper()
	start := time.Now()
	for {
		if p = m.r.plan(id); p != nil && directory.PlanEnded(p) {
			return p
		}
		if time.Since(start) > within {
			m.w.T.Fatalf("the plan has not ended within %v: %v", within, p)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (m *machine) mustEnd(id []byte, want kvtierv1.PlanState) *directory.Plan {
	m.w.T.Helper()
	p := m.ended(id, 5*time.Minute)
	if p.GetState() != want {
		m.w.T.Fatalf("the plan ended %v (%s), want %v: %v", p.GetState(), p.GetWhy(), want, p)
	}
	return p
}
