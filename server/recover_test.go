package server_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/formation"
)

// threeNodeCluster is a cluster of three Raft voters, each of which has its own blocks on disk.
type threeNodeCluster struct {
	nodes  [3]testNode
	ns     paging.NamespaceID
	hashes []paging.BlockHash // 10 per node
}

func startThreeNodeCluster(t *testing.T) *threeNodeCluster {
	t.Helper()
	cluster := &threeNodeCluster{hashes: blockHashes(0, 30)}
	join := ""
	for i := range cluster.nodes {
		cluster.nodes[i] = startNode(t, clusterConfig(t, join))
		join = cluster.nodes[0].PeerAddr()
	}

	for i, n := range cluster.nodes {
		c := n.client(t, client.Config{Engine: "test"})
		cluster.register(t, c)
		own := cluster.hashes[10*i : 10*i+10]
		write(t, c, cluster.ns, own)
		if _, err := c.Demote(t.Context(), cluster.ns, own, client.TierRAM); err != nil {
			t.Fatal(err)
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	}
	cluster.awaitHealthy(t)
	return cluster
}

// register registers the test namespace through c and stores its ID.
func (cluster *threeNodeCluster) register(t *testing.T, c *client.Client) {
	t.Helper()
	var err error
	if cluster.ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
		t.Fatal(err)
	}
}

// awaitHealthy waits until every node sees three voters, a leader and all blocks.
func (cluster *threeNodeCluster) awaitHealthy(t *testing.T) {
	t.Helper()
	for _, n := range cluster.nodes {
		a := n.adminClient(t)
		testutil.Eventually(t, "every node sees three voters and a leader", func() bool {
			s, err := a.Status(t.Context())
			return err == nil && s.Cluster != nil && s.Cluster.Voters == 3 && len(s.Cluster.Leader) > 0 &&
				s.Cluster.NodesSeen == 3
		})

		c := n.client(t, client.Config{Engine: "test"})
		cluster.register(t, c)
		testutil.Eventually(t, "every node has all blocks",
			func() bool { return fetchPrefix(t, c, cluster.ns, cluster.hashes, twoParts) == len(cluster.hashes) })
	}
}

// stop stops the nodes with the given indexes, in order.
func (cluster *threeNodeCluster) stop(t *testing.T, nodes ...int) {
	t.Helper()
	for _, i := range nodes {
		if err := cluster.nodes[i].Stop(); err != nil {
			t.Fatal(err)
		}
	}
}

// restart starts node i again, after applying configure to its configuration.
func (cluster *threeNodeCluster) restart(t *testing.T, i int, configure func(*config.Config)) {
	t.Helper()
	cfg := cluster.nodes[i].Config
	cfg.Bootstrap = false
	cfg.Join = ""
	configure(&cfg)
	cluster.nodes[i] = startNode(t, cfg)
}

// keepConfig is the argument to restart that changes nothing.
func keepConfig(*config.Config) {}

// wipeClusterState removes a node's cluster record and its replica of the Raft log.
func wipeClusterState(t *testing.T, cfg *config.Config) {
	t.Helper()
	if err := os.Remove(filepath.Join(cfg.Dir, "cluster.json")); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(filepath.Join(cfg.Dir, "directory")); err != nil {
		t.Fatal(err)
	}
}

// After two of three voters are lost, the documented procedure turns the survivor into a new
// cluster that the others can join. Every block on disk is kept. So are the sessions, even though
// the survivor has restarted without a quorum and so has not applied its Raft log.
func TestRecoveryFromLostQuorum(t *testing.T) {
	t.Parallel()
	cluster := startThreeNodeCluster(t)
	before := cluster.appendToSession(t, 0, 10)

	// Stop all nodes and restart only node 0, which then has no quorum.
	cluster.stop(t, 1, 2, 0)
	cluster.restart(t, 0, keepConfig)

	c := cluster.nodes[0].client(t, client.Config{Engine: "test"})
	cluster.register(t, c)
	testutil.Eventually(t, "the survivor serves its own blocks",
		func() bool { return fetchPrefix(t, c, cluster.ns, cluster.hashes[:10], twoParts) == 10 })
	if err := c.Close(); err != nil {
		t.Error(err)
	}

	// Recovery needs a stopped node, and keeps a backup of the old replica.
	options := formation.RecoverOptions{Dir: cluster.nodes[0].Config.Dir, Requester: "test"}
	if _, err := formation.RecoverCluster(options); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("recovery of a running node: got %v, want ErrUnavailable", err)
	}

	cluster.stop(t, 0)
	r, err := formation.RecoverCluster(options)
	if err != nil || r.Sessions != 1 || r.NewCluster == r.OldCluster {
		t.Fatalf("RecoverCluster = %+v, %v; want 1 session and a new cluster ID", r, err)
	}
	if saved, err := directory.PlanRecovery(filepath.Join(r.Backup, "directory"), r.Node); err != nil ||
		saved.LastIndex != r.LastIndex || saved.Sessions != r.Sessions {
		t.Errorf("the backup holds %+v, %v; want the same log index and sessions as the recovery", saved, err)
	}

	// The other nodes join the new cluster after removing their old state.
	cluster.restart(t, 0, keepConfig)
	for _, i := range []int{1, 2} {
		cluster.restart(t, i, func(cfg *config.Config) {
			wipeClusterState(t, cfg)
			cfg.Join = cluster.nodes[0].PeerAddr()
		})
	}
	cluster.awaitHealthy(t)

	// The session's epoch (its ownership counter) must jump far ahead, because the lost voters
	// could have raised it any number of times.
	if after := cluster.appendToSession(t, 10, 20); after.Blocks != 10 || after.Epoch < before.Epoch+1<<30 {
		t.Errorf("got session %+v, want 10 blocks and an epoch at least 2^30 above that of %+v", after, before)
	}
}

// appendToSession opens a session at node 0, appends a range of blocks and returns the session as
// it was opened.
func (cluster *threeNodeCluster) appendToSession(t *testing.T, from, to int) *kvtierv1.SessionInfo {
	t.Helper()
	c := cluster.nodes[0].client(t, client.Config{Engine: "test"})
	cluster.register(t, c)
	var s *client.Session
	testutil.Eventually(t, "the session opens", func() bool {
		var err error
		s, err = c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: cluster.ns})
		return err == nil
	})

	opened := s.Info()
	if err := errors.Join(s.Append(uint64(from), cluster.hashes[from:to]), s.Wait(t.Context()), c.Close()); err != nil {
		t.Fatal(err)
	}
	return opened
}

// All nodes restart at new addresses and find each other through one join address.
func TestAllAddressesChange(t *testing.T) {
	t.Parallel()
	cluster := startThreeNodeCluster(t)
	cluster.stop(t, 0, 1, 2)
	cluster.restart(t, 0, keepConfig)
	for _, i := range []int{1, 2} {
		cluster.restart(t, i, func(cfg *config.Config) { cfg.Join = cluster.nodes[0].PeerAddr() })
	}
	cluster.awaitHealthy(t)
}

// A node of another cluster takes over a stopped node's address. The clusters stay separate, and
// the stopped node can return at a new address.
func TestAddressReusedByAnotherCluster(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	peerAddress, gossipAddress := testutil.ReserveAddress(t), testutil.ReserveAddress(t)
	cfg := clusterConfig(t, first.PeerAddr())
	cfg.PeerListen, cfg.GossipListen = peerAddress, gossipAddress
	movedNode := startNode(t, cfg)
	seesNodes := func(n testNode, want uint32) func() bool {
		a := n.adminClient(t)
		return func() bool {
			s, err := a.Status(t.Context())
			return err == nil && s.Cluster != nil && s.Cluster.NodesSeen == want
		}
	}

	testutil.Eventually(t, "the first node sees both nodes", seesNodes(first, 2))
	if err := movedNode.Stop(); err != nil {
		t.Fatal(err)
	}

	// A node of a new cluster takes over both of the stopped node's ports.
	cfg = clusterConfig(t, "")
	cfg.PeerListen, cfg.GossipListen = peerAddress, gossipAddress
	otherCluster := startNode(t, cfg)
	testutil.Eventually(t, "traffic for the stopped node is refused", func() bool {
		m := otherCluster.Metrics().Cluster
		refused := m.GossipRefused
		for _, n := range m.Mux.Refused {
			refused += n
		}
		return refused > 0
	})

	// The stopped node returns on other ports.
	cfg = movedNode.Config
	cfg.PeerListen, cfg.GossipListen = anyPort, anyPort
	cfg.Bootstrap = false
	cfg.Join = ""
	movedNode = startNode(t, cfg)
	testutil.Eventually(t, "the node is found at its new address", seesNodes(first, 2))
	testutil.Eventually(t, "the node finds the first node", seesNodes(movedNode, 2))

	// A busy node may drop out of gossip for a moment, so only too many nodes are an error.
	for want, n := range map[uint32]testNode{1: otherCluster, 2: first} {
		if s, err := n.adminClient(t).Status(t.Context()); err != nil || s.Cluster.NodesSeen > want {
			t.Errorf("got cluster status %+v, %v; want at most %d nodes", s.Cluster, err, want)
		}
	}

	nodes, err := first.adminClient(t).Nodes(t.Context())
	if err != nil || len(nodes) != 2 {
		t.Errorf("got nodes %+v, %v; want 2", nodes, err)
	}
}

// A node that has lost its replica must not bootstrap again, even with Bootstrap set. That would
// fork the Raft log.
func TestLostReplicaDoesNotBootstrap(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	record := filepath.Join(first.Config.Dir, "cluster.json")
	testutil.Eventually(t, "the first node records its peer's address", func() bool {
		b, err := os.ReadFile(record)
		return err == nil && strings.Contains(string(b), second.PeerAddr())
	})

	if err := first.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(filepath.Join(first.Config.Dir, "directory")); err != nil {
		t.Fatal(err)
	}

	cfg := first.Config
	cfg.Bootstrap = true
	cfg.Join = ""

	// The peer has taken the vote if it had caught up by the stop, and then the node may already have rejoined it.
	// Only a new group has the node as its only voter.
	s, err := startNode(t, cfg).adminClient(t).Status(t.Context())
	if err != nil || (s.Cluster.Voter && s.Cluster.Voters == 1) {
		t.Errorf("got cluster status %+v, %v; want the node not to be the only voter", s.Cluster, err)
	}
}

// recoverCluster recovers a cluster from a stopped node, and returns the ID of the old one.
func (n storeNode) recoverCluster() string {
	return must(formation.RecoverCluster(formation.RecoverOptions{Dir: n.Config.Dir})).OldCluster
}

func testStoreFollowsARecovery(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) { cfg.Bootstrap = true })
	sameNode := func(cfg *config.Config) { *cfg = n.Config }
	ns := n.register(t, "m", 4096)
	n.store(t, ns, blockHashes(0, 4))
	n.stop(t)

	// The first recovered cluster never reaches the store.
	original := n.recoverCluster()
	s.isDown.Store(true)
	n = s.open(t, sameNode)
	awaitProblem(t, n.testNode, "injected outage")
	n.stop(t)
	s.isDown.Store(false)
	n.recoverCluster()

	// A restart starts no further epoch.
	for range 2 {
		s.start(t, sameNode).stop(t)
	}
	n = s.start(t, sameNode)
	joined := s.start(t, func(cfg *config.Config) { cfg.Join = n.PeerAddr() })
	joined.store(t, joined.register(t, "m", 4096), blockHashes(10, 4))
	joined.awaitStored(t, ns, blockHashes(0, 4))
	if epoch := joined.status().GetEpoch(); epoch != 2 {
		t.Errorf("epoch = %d, want 2", epoch)
	}

	putObject(t, s.raw, "epochs/3-cluster-"+original, []byte("x"))
	awaitProblem(t, n.testNode, "set object-store-epoch to 4")
}

func testStoreIsNotStolenByARecovery(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) { cfg.Bootstrap = true })
	n.stop(t)
	putObject(t, s.raw, "epochs/2-cluster-rival", []byte("x"))
	original := n.recoverCluster()

	n = s.open(t, func(cfg *config.Config) { *cfg = n.Config })
	awaitProblem(t, n.testNode, "set object-store-epoch to 3")
	putObject(t, s.raw, "epochs/3-cluster-"+original, []byte("x"))
	awaitProblem(t, n.testNode, "set object-store-epoch to 4")
}
