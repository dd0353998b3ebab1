package sessions

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/sessions/hashdb"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

func TestMain(m *testing.M) {
	testutil.TuneForFakeTime()
	goleak.VerifyTestMain(m)
}

const pageBytes = clustertest.PageBytes

// chain returns n block hashes of a test chain, starting at block first: chain(id, first, n).
// Chains with different IDs share no blocks.
var chain = clustertest.Chain

// IDs of unrelated test chains.
const chainA, chainB, chainC = 1, 2, 3

// noRateLimit lets a migration copy at full speed.
const noRateLimit = 0

// testCluster is a fake-time cluster whose nodes run the session service. Its tenant is "t", so
// session "s" has the directory name "t/s".
type testCluster struct {
	*clustertest.Cluster[*testNode]
	configure func(*Config) // optional; applied whenever a node starts
}

// testNode is a node that runs the session service.
type testNode struct {
	*clustertest.Node
	tc *testCluster
	fs *vfs.MemFS // survives restarts

	store *hashdb.Store
	svc   *Service
}

// withCluster runs a test against a converged cluster in fake time. configure may be nil.
func withCluster(t *testing.T, nodes int, configure func(*testCluster), test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		tc := &testCluster{Cluster: clustertest.New[*testNode](t)}
		if configure != nil {
			configure(tc)
		}
		tc.Start(nodes, func(base *clustertest.Node) *testNode {
			m := &testNode{Node: base, tc: tc, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		tc.WaitReady()
		test(t, tc)
	})
}

// newServices opens the node's hash store and creates its session service, on every start.
func (m *testNode) newServices(clusterCfg *cluster.Config) ([]clustertest.Service, func() error) {
	var err error
	if m.store, err = hashdb.Open("hashes", m.fs, clusterCfg.Logger); err != nil {
		m.tc.T.Fatal(err)
	}
	cfg := Config{Self: m.ID, Store: m.store, Logger: clusterCfg.Logger}
	if m.tc.configure != nil {
		m.tc.configure(&cfg)
	}
	m.svc = New(cfg)
	clusterCfg.PeerService = m.svc.PeerService(clusterCfg.PeerService)
	return []clustertest.Service{m.svc}, m.store.Close
}

// writePages stores the pages of blocks, the first of which is at position first of its chain. The
// pages have the standard test contents.
func (m *testNode) writePages(hashes []paging.BlockHash, first int) {
	m.Write(hashes, first, clustertest.Page)
}

// pin keeps blocks in RAM until release is called.
func (m *testNode) pin(hashes []paging.BlockHash) (release func()) {
	pinned := m.Pin(hashes)
	return func() { pinned.Release() }
}

// open opens a session on this node. configure, if not nil, edits the request.
func (m *testNode) open(
	session string,
	configure func(*kvtierv1.OpenSessionRequest),
) (*kvtierv1.OpenSessionResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	r := &kvtierv1.OpenSessionRequest{Session: session, Tenant: "t", NamespaceId: m.tc.NamespaceID[:]}
	if configure != nil {
		configure(r)
	}
	return m.svc.Open(ctx, r)
}

// mustOpen is like open, but fails the test on an error.
func (m *testNode) mustOpen(
	session string,
	configure func(*kvtierv1.OpenSessionRequest),
) *kvtierv1.OpenSessionResponse {
	m.tc.T.Helper()
	resp, err := m.open(session, configure)
	if err != nil {
		m.tc.T.Fatal(err)
	}
	return resp
}

// append appends hashes to a session, starting at block first, without storing their pages.
func (m *testNode) append(
	session string,
	first int,
	hashes []paging.BlockHash,
) (*kvtierv1.AppendSessionResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	return m.svc.Append(ctx, &kvtierv1.AppendSessionRequest{
		Session:     session,
		Tenant:      "t",
		FirstBlock:  uint64(first),
		BlockHashes: paging.PackHashes(hashes),
	})
}

// writeAndAppend stores n blocks of a test chain, starting at block first, and appends them to a
// session.
func (m *testNode) writeAndAppend(session string, chainID, first, n int) {
	m.tc.T.Helper()
	hashes := chain(chainID, first, n)
	m.writePages(hashes, first)
	if resp, err := m.append(session, first, hashes); err != nil || resp.GetBlocks() != uint64(first+n) {
		m.tc.T.Fatalf("append of blocks %d to %d: %v, %v", first, first+n, resp, err)
	}
}

// getSession returns this node's view of a session.
func (m *testNode) getSession(session string) *kvtierv1.SessionInfo {
	m.tc.T.Helper()
	resp, err := m.svc.Get(context.Background(), &kvtierv1.GetSessionRequest{Session: session, Tenant: "t"})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	return resp.GetSession()
}

// migrate migrates a session and returns the final progress.
func (m *testNode) migrate(
	session string,
	to *testNode,
	configure func(*kvtierv1.MigrateSessionRequest),
) (last *kvtierv1.MigrationProgress, plan *kvtierv1.MigrationPlan, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	req := &kvtierv1.MigrateSessionRequest{Session: session, Tenant: "t", To: fmt.Sprint("node", to.Index)}
	if configure != nil {
		configure(req)
	}

	err = m.svc.Migrate(ctx, req, func(resp *kvtierv1.MigrateSessionResponse) error {
		if p := resp.GetPlan(); p != nil {
			plan = p
		} else {
			last = resp.GetProgress()
		}
		return nil
	})
	return last, plan, err
}

// mustMigrate migrates a session and fails the test unless the migration completes.
func (m *testNode) mustMigrate(session string, to *testNode) *kvtierv1.MigrationProgress {
	m.tc.T.Helper()
	p, _, err := m.migrate(session, to, nil)
	if err != nil || p.GetState() != migrate.Done.String() {
		m.tc.T.Fatalf("migration of %s to node %d: %v, %v", session, to.Index, p, err)
	}
	return p
}

// awaitOwner waits until all nodes agree that want owns the session, and returns its epoch.
func (tc *testCluster) awaitOwner(session string, want *testNode) (epoch uint64) {
	tc.T.Helper()
	tc.Eventually(20*time.Second, fmt.Sprintf("node %d to own %s", want.Index, session), func() bool {
		for _, m := range tc.Nodes {
			if !m.IsUp() {
				continue
			}
			rec := m.svc.records.get("t/" + session)
			if rec == nil || ownerOf(rec) != want.ID || rec.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
				return false
			}
			epoch = rec.GetEpoch()
		}
		return true
	})
	return epoch
}
