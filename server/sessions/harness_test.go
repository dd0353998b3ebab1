package sessions

import (
	"context"
	"fmt"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/migrate"
)

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) != "" {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

// childEnv marks a subprocess in which a test may leak an abandoned Store.
const childEnv = "KVTIER_SESSIONS_TEST_CHILD"

const pageBytes = clustertest.PageBytes

var chain = clustertest.Chain

type world struct {
	*clustertest.Cluster[*machine]
	change func(*Config) // optional; applied whenever a node starts
}

// testNode is a node that runs the session service.
type machine struct {
	*clustertest.Node
	w  *world
	fs *vfs.MemFS // survives restarts

	store *Store
	m     *Manager
}

// withCluster runs a test against a converged cluster in fake time. configure may be nil.
func inWorld(t *testing.T, nodes int, configure func(*world), test func(t *testing.T, w *world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		w := &world{Cluster: clustertest.New[*machine](t)}
		if configure != nil {
			configure(w)
		}
		w.Start(nodes, func(base *clustertest.Node) *machine {
			m := &machine{Node: base, w: w, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		w.WaitReady()
		test(t, w)
	})
}

func (m *machine) newServices(clusterCfg *cluster.Config) ([]clustertest.Service, func() error) {
	var err error
	if m.store, err = OpenStore("hashes", m.fs, clusterCfg.Logger); err != nil {
		m.w.T.Fatal(err)
	}
	cfg := Config{Self: m.ID, Store: m.store, Logger: clusterCfg.Logger}
	if m.w.change != nil {
		m.w.change(&cfg)
	}
	m.m = New(cfg)
	clusterCfg.PeerService = m.m.PeerService(clusterCfg.PeerService)
	return []clustertest.Service{m.m}, m.store.Close
}

// put writes blocks with their standard contents.
func (m *machine) put(names []paging.BlockHash, first int) { m.Write(names, first, clustertest.Page) }

// pin keeps blocks in RAM until release is called.
func (m *machine) pin(names []paging.BlockHash) (release func()) {
	pinned := m.Pin(names)
	return func() { pinned.Release() }
}

func (m *machine) open(session string, change func(*kvtierv1.OpenSessionRequest)) (*kvtierv1.OpenSessionResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	r := &kvtierv1.OpenSessionRequest{Session: session, Tenant: "t", NamespaceId: m.w.NamespaceID[:]}
	if change != nil {
		change(r)
	}
	return m.m.Open(ctx, r)
}

func (m *machine) mustOpen(session string, change func(*kvtierv1.OpenSessionRequest)) *kvtierv1.OpenSessionResponse {
	m.w.T.Helper()
	a, err := m.open(session, change)
	if err != nil {
		m.w.T.Fatal(err)
	}
	return a
}

func (m *machine) append(session string, first int, names []paging.BlockHash) (*kvtierv1.AppendSessionResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	return m.m.Append(ctx, &kvtierv1.AppendSessionRequest{Session: session, Tenant: "t", FirstBlock: uint64(first), BlockHashes: packNames(names)})
}

// grow stores blocks at a node and appends them to a session.
func (m *machine) grow(session string, c, first, n int) {
	m.w.T.Helper()
	names := chain(c, first, n)
	m.put(names, first)
	if a, err := m.append(session, first, names); err != nil || a.GetBlocks() != uint64(first+n) {
		m.w.T.Fatalf("append of blocks %d to %d: %v, %v", first, first+n, a, err)
	}
}

func (m *machine) get(session string) *kvtierv1.SessionInfo {
	m.w.T.Helper()
	a, err := m.m.Get(context.Background(), &kvtierv1.GetSessionRequest{Session: session, Tenant: "t"})
	if err != nil {
		m.w.T.Fatal(err)
	}
	return a.GetSession()
}

// move migrates a session and returns the final progress.
func (m *machine) move(session string, to *machine, change func(*kvtierv1.MigrateSessionRequest)) (last *kvtierv1.MoveProgress, plan *kvtierv1.MovePlan, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	r := &kvtierv1.MigrateSessionRequest{Session: session, Tenant: "t", To: fmt.Sprint("node", to.Index)}
	if change != nil {
		change(r)
	}
	err = m.m.Migrate(ctx, r, func(a *kvtierv1.MigrateSessionResponse) error {
		if p := a.GetPlan(); p != nil {
			plan = p
		} else {
			last = a.GetProgress()
		}
		return nil
	})
	return last, plan, err
}

func (m *machine) mustMove(session string, to *machine) *kvtierv1.MoveProgress {
	m.w.T.Helper()
	p, _, err := m.move(session, to, nil)
	if err != nil || p.GetState() != migrate.Done.String() {
		m.w.T.Fatalf("move of %s to node %d: %v, %v", session, to.Index, p, err)
	}
	return p
}

// owner waits until all nodes agree that want owns the session, and returns its epoch.
func (w *world) owner(session string, want *machine) (epoch uint64) {
	w.T.Helper()
	w.Eventually(20*time.Second, fmt.Sprintf("node %d owns %s", want.Index, session), func() bool {
		for _, m := range w.Nodes {
			if !m.IsUp() {
				continue
			}
			x := m.m.record("t/" + session)
			if x == nil || ownerOf(x) != want.ID || x.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
				return false
			}
			epoch = x.GetEpoch()
		}
		return true
	})
	return epoch
}
