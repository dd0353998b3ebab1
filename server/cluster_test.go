package server_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// memberlist does not cancel its probe of a stopped node at shutdown. The probe times out within seconds.
var ignoreGossipProbe = goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode")

// clusterConfig returns the configuration of a loopback cluster member. An empty join bootstraps.
func clusterConfig(t testing.TB, join string) config.Config {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.Dir = filepath.Join(filepath.Dir(cfg.Socket), "data")
	cfg.NVMeBytes = 64 << 20
	cfg.PeerListen = "127.0.0.1:0"
	cfg.GossipListen = "127.0.0.1:0"
	cfg.Bootstrap = join == ""
	cfg.Join = join
	return cfg
}

// fetchPrefix fetches and verifies a prefix, and returns its length.
func fetchPrefix(t testing.TB, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash, parts int) int {
	t.Helper()
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: 20 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	checkLease(t, l, hashes, parts)
	return l.Rows
}

// Every node can fetch blocks from the others, including from their disks and after the only holder
// restarts.
func TestThreeNodesAreOneCache(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	nodes := []testNode{
		first,
		startNode(t, clusterConfig(t, first.PeerAddr())),
		startNode(t, clusterConfig(t, first.PeerAddr())),
	}

	clients := make([]*client.Client, len(nodes))
	var ns paging.NamespaceID
	for i, n := range nodes {
		clients[i] = n.client(t, client.Config{Engine: "test"})
		var err error
		if ns, err = clients[i].RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	// Each node writes its own 20 blocks and then reads all 60.
	for i, c := range clients {
		write(t, c, ns, blockHashes(100*i, 20))
	}

	for i, c := range clients {
		for j := range clients {
			hashes := blockHashes(100*j, 20)
			testutil.Eventually(t, "every node sees every block",
				func() bool { return fetchPrefix(t, c, ns, hashes, twoParts) == 20 })
		}
		if m := nodes[i].Metrics(); m.Hierarchy.RemotePages != 80 {
			t.Errorf("node %d fetched %d remote pages, want 80", i, m.Hierarchy.RemotePages)
		}
	}

	// These blocks exist only on the second node's disk.
	diskOnly := blockHashes(5000, 20)
	write(t, clients[1], ns, diskOnly)
	if _, err := clients[1].Demote(t.Context(), ns, diskOnly, client.TierRAM); err != nil {
		t.Fatal(err)
	}
	if err := clients[1].Close(); err != nil {
		t.Error(err)
	}

	// The blocks miss while that node is stopped, and hit again after its restart.
	if err := nodes[1].Stop(); err != nil {
		t.Fatal(err)
	}
	if got := fetchPrefix(t, clients[2], ns, diskOnly, twoParts); got != 0 {
		t.Errorf("fetched %d blocks from a stopped node", got)
	}

	restartConfig := nodes[1].Config
	restartConfig.Join = ""
	nodes[1] = startNode(t, restartConfig)
	testutil.Eventually(t, "the restarted node's blocks are available",
		func() bool { return fetchPrefix(t, clients[2], ns, diskOnly, twoParts) == 20 })
}

// adminClient connects to the node's AdminService.
func (n testNode) adminClient(t testing.TB) *admin.Client {
	t.Helper()
	a, err := admin.Open(withLongTimeouts(client.Config{Socket: n.Config.Socket}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := a.Close(); err != nil {
			t.Error(err)
		}
	})
	return a
}

// Explain gives the right verdict for each kind of hit and miss. Several verdicts depend on claims,
// the directory's records of which node holds a block.
func TestExplain(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.ClaimsGrace = 5 * time.Second
	first := startNode(t, cfg)
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	firstClient := first.client(t, client.Config{Engine: "test"})
	secondClient := second.client(t, client.Config{Engine: "test"})
	ns, err := firstClient.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	if _, err := secondClient.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
		t.Fatal(err)
	}

	other := testNamespace(10000, twoParts)
	other.Layout.Model = "another"
	otherNS, err := secondClient.RegisterNamespace(t.Context(), other)
	if err != nil {
		t.Fatal(err)
	}

	// Prepare one block for each verdict in want below. Block 0 is in the first node's RAM and
	// block 1 on its disk. Block 2 is on the second node, which has dropped block 3 and holds block
	// 4 under another layout. Block 5 is never written, and block 6 lacks one of its two parts.
	hashes := blockHashes(0, 7)
	write(t, firstClient, ns, hashes[:1])
	write(t, firstClient, ns, hashes[1:2])
	write(t, secondClient, ns, hashes[2:3])
	write(t, secondClient, ns, hashes[3:4])
	write(t, secondClient, otherNS, hashes[4:5])
	demoted, err := firstClient.Demote(t.Context(), ns, hashes[1:2], client.TierRAM)
	if err != nil {
		t.Fatal(demoted, err)
	}

	if _, err := secondClient.Drop(t.Context(), ns, hashes[3:4]); err != nil {
		t.Fatal(err)
	}
	_, err = firstClient.WriteBlocks(
		t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes[6:7], Parts: paging.PartsOf(0)},
		client.CommitOptions{},
		func(row, part int, dst []byte) error { fillPage(dst, hashes[6], part); return nil },
	)
	if err != nil {
		t.Fatal(err)
	}

	adminClient := first.adminClient(t)
	want := []string{"hit_here", "hit_disk", "hit_remote", "dropped", "layout_differs", "never_stored", "part_missing"}
	testutil.Eventually(t, "every block is explained", func() bool {
		explanation, err := adminClient.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, b := range explanation.Blocks {
			got = append(got, kvstatus.VerdictName(b.Verdict))
		}
		t.Logf("%v", got)
		return slices.Equal(got, want) && explanation.UsableBlocks == 3 &&
			strings.Contains(explanation.Blocks[4].Text, "model: ")
	})

	_, err = adminClient.Explain(t.Context(), admin.ExplainRequest{Tokens: []uint32{1}})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("Explain of tokens without a namespace: got %v, want ErrInvalid", err)
	}

	// The list omits the usage of a peer that responds too slowly, so retry.
	testutil.Eventually(t, "both nodes report their usage", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && !slices.ContainsFunc(nodes, func(n *kvtierv1.NodeStatus) bool {
			return n.State != "up" || !n.Reachable || len(n.Tiers) != 2 || n.Claims == 0
		})
	})

	// Status and Locate agree with those verdicts.
	s, err := adminClient.Status(t.Context())
	if err != nil || s.Cluster == nil || len(s.Cluster.Leader) == 0 || s.Cluster.NodesSeen != 2 ||
		s.Cluster.Claims == 0 {
		t.Errorf("cluster status = %+v, %v; want a leader, 2 nodes and some claims", s.Cluster, err)
	}

	testutil.Eventually(t, "every block is located", func() bool {
		locations, usable, err := secondClient.Locate(t.Context(), ns, hashes[:3], false)
		return err == nil && usable == 3 && len(locations) == 2 && locations[0].UsableBlocks == 2 &&
			locations[0].Tiers[client.TierRAM] == 1 && locations[0].Tiers[client.TierNVMe] == 2
	})

	explainBlock := func(hash paging.BlockHash) string {
		explanation, err := adminClient.Explain(
			t.Context(),
			admin.ExplainRequest{Namespace: ns, Hashes: []paging.BlockHash{hash}},
		)
		if err != nil {
			t.Fatal(err)
		}
		return kvstatus.VerdictName(explanation.Blocks[0].Verdict)
	}

	// After a block is dropped, its claim is outdated for only milliseconds. Repeat with new blocks
	// until Explain sees such a claim.
	for i, sawStaleClaim := 0, false; !sawStaleClaim; i++ {
		stale := blockHashes(1000+i, 1)
		write(t, secondClient, ns, stale)
		testutil.Eventually(t, "the block is claimed", func() bool { return explainBlock(stale[0]) == "hit_remote" })
		if _, err := secondClient.Drop(t.Context(), ns, stale); err != nil {
			t.Fatal(err)
		}
		sawStaleClaim = explainBlock(stale[0]) == "claim_outdated"
		if i == 100 {
			t.Fatal("never observed a stale claim")
		}
	}

	// Stop the second node. Its blocks are unreachable until its claims are dropped.
	if err := secondClient.Close(); err != nil {
		t.Error(err)
	}
	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the owner is reported unreachable",
		func() bool { return explainBlock(hashes[2]) == "owner_unreachable" })
	for range 2 { // the second fetch already knows that the peer has failed
		l, err := firstClient.Fetch(t.Context(),
			client.FetchRequest{Namespace: ns, Hashes: hashes[2:3], FirstBlock: 2, Timeout: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		if len(l.Misses) != 1 ||
			(l.Misses[0].Reason != client.ReasonUnreachable && explainBlock(hashes[2]) == "owner_unreachable") {
			t.Errorf("fetch from a stopped node: %+v, want unreachable", l.Misses)
		}
		l.ReleaseAsync()
	}

	if testutil.Short() {
		return // the rest waits for failure detection
	}

	// isDownWithClaims reports whether a node is marked down and has at least that many claims.
	isDownWithClaims := func(claims int64) bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil &&
			slices.ContainsFunc(nodes,
				func(n *kvtierv1.NodeStatus) bool { return n.State == "down" && int64(n.Claims) >= claims })
	}

	testutil.Eventually(t, "the directory marks the node down", func() bool { return isDownWithClaims(0) })
	// The claims of a down node are dropped soon, so the verdict holds only while they exist.
	if got := explainBlock(hashes[2]); got != "owner_unreachable" && isDownWithClaims(1) {
		t.Errorf("verdict for a block on a down node: got %s, want owner_unreachable", got)
	}

	testutil.Eventually(t, "the down node's claims are dropped",
		func() bool { return explainBlock(hashes[2]) != "owner_unreachable" })
	if got := explainBlock(hashes[2]); got != "unknown" {
		t.Errorf("verdict after the claims were dropped: got %s, want unknown", got)
	}
}

// A node that has never registered the namespace does not prevent the verdict "never stored".
func TestExplainNamespaceOnOneNode(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	c := first.client(t, client.Config{Engine: "test"})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(10000, onePart))
	if err != nil {
		t.Fatal(err)
	}

	for name, n := range map[string]testNode{"node with the namespace": first, "node without it": second} {
		a := n.adminClient(t)
		testutil.Eventually(t, name+" reports never_stored", func() bool {
			x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: blockHashes(0, 1)})
			return err == nil && kvstatus.VerdictName(x.Blocks[0].Verdict) == "never_stored"
		})
	}
}

// When the directory is full, a stored block gets no claim. It is then a miss on other nodes, but
// is reported as not claimed instead of never stored.
func TestExplainUnclaimedBlock(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.MaxClaims = 2
	first := startNode(t, cfg)
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	firstClient := first.client(t, client.Config{Engine: "test"})
	secondClient := second.client(t, client.Config{Engine: "test"})
	ns, err := firstClient.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	if _, err := secondClient.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 120)
	write(t, secondClient, ns, hashes)
	adminClient := first.adminClient(t)
	testutil.Eventually(t, "the directory is full, and every block is explained", func() bool {
		explanation, err := adminClient.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}

		count, overBudget := map[string]int{}, 0
		for _, b := range explanation.Blocks {
			count[kvstatus.VerdictName(b.Verdict)]++
			if strings.Contains(b.Text, "claim budget") {
				overBudget++
			}
		}
		return count["hit_remote"] > 0 && count["not_claimed"] >= 40 && overBudget >= 40 &&
			count["hit_remote"]+count["not_claimed"] == len(hashes)
	})
}

// Explain identifies a block that was evicted, lost its lease, belongs to another tenant or is
// still being written.
func TestExplainRemovedBlock(t *testing.T) {
	t.Parallel()
	node := startNode(t, twoTenantsConfig(t))
	engine := node.attachRaw(t, tokenA, &kvtierv1.Hello{})
	other := node.attachRaw(t, tokenB, &kvtierv1.Hello{})
	const size = 64 << 10
	ns := engine.register(size, onePart)
	hashes := blockHashes(0, 4)

	// Store blocks 0 and 1, and let a lease on block 1 be revoked.
	engine.put(ns, hashes[:2])
	engine.fetch(ns, hashes[1:2], time.Millisecond)
	var revoked []uint64
	for len(revoked) == 0 {
		msg, err := engine.stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		revoked = msg.GetRevocation().GetLeaseIds()
	}

	err := engine.stream.Send(
		&kvtierv1.AttachRequest{
			Message: &kvtierv1.AttachRequest_Revoked{Revoked: &kvtierv1.Revoked{LeaseIds: revoked}},
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the lease ends", func() bool { return node.Metrics().Leases == 0 })

	// Evict both. Block 2 belongs to the other tenant, and block 3 is still being written.
	churnRAM(t, engine, ns, size, 2*int(node.Config.RAMBytes))
	other.put(other.register(size, onePart), hashes[2:3])
	engine.reserve(ns, hashes[3:4], time.Minute)
	adminClient, err := admin.Open(withLongTimeouts(client.Config{Socket: node.Config.Socket, Token: tokenOperator}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	explanation, err := adminClient.Explain(
		t.Context(),
		admin.ExplainRequest{Namespace: paging.NamespaceID(ns), Hashes: hashes},
	)
	if err != nil {
		t.Fatal(err)
	}

	for i, want := range []string{"evicted", "lease_lost", "other_tenant", "in_flight"} {
		if kvstatus.VerdictName(explanation.Blocks[i].Verdict) != want {
			t.Errorf(
				"block %d: %s, want %s: %s",
				i,
				kvstatus.VerdictName(explanation.Blocks[i].Verdict),
				want,
				explanation.Blocks[i].Text,
			)
		}
	}
}

// A snapshot of the directory can be saved on any node and restored in a new cluster of one. The nodes then
// claim again the blocks that they stored after the snapshot.
func TestDirectorySnapshot(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	firstClient := first.client(t, client.Config{Engine: "test"})
	secondClient := second.client(t, client.Config{Engine: "test"})
	var ns paging.NamespaceID
	for _, c := range []*client.Client{firstClient, secondClient} {
		var err error
		if ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, onePart)); err != nil {
			t.Fatal(err)
		}
	}

	hashes := blockHashes(0, 20)
	write(t, firstClient, ns, hashes[:10])
	testutil.Eventually(t, "the second node sees the blocks",
		func() bool { return fetchPrefix(t, secondClient, ns, hashes[:10], onePart) == 10 })
	var saved bytes.Buffer
	if n, err := second.adminClient(t).SaveSnapshot(t.Context(), &saved); err != nil || n == 0 {
		t.Fatalf("SaveSnapshot = %d, %v; want a non-empty snapshot", n, err)
	}

	write(t, firstClient, ns, hashes[10:]) // not in the snapshot

	// A restore needs a cluster of one, and an intact snapshot.
	_, err := first.adminClient(t).RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("restore in a cluster of two: got %v, want ErrInvalid", err)
	}
	if err := errors.Join(firstClient.Close(), secondClient.Close(), second.Stop(), first.Stop()); err != nil {
		t.Fatal(err)
	}
	first = startNode(t, newClusterConfig(t, first.Config))

	corrupt := slices.Clone(saved.Bytes())
	corrupt[len(corrupt)/2] ^= 1
	_, err = first.adminClient(t).RestoreSnapshot(t.Context(), bytes.NewReader(corrupt))
	if !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("restore of a corrupt snapshot: got %v, want ErrCorrupt", err)
	}

	restored, err := first.adminClient(t).RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
	if err != nil || restored.Nodes == 0 {
		t.Fatalf("RestoreSnapshot = %v, %v; want at least one node", restored, err)
	}

	second = startNode(t, rejoinConfig(t, second.Config, first.PeerAddr()))
	secondClient = second.client(t, client.Config{Engine: "test"})
	must(secondClient.RegisterNamespace(t.Context(), testNamespace(10000, onePart)))
	testutil.Eventually(t, "blocks newer than the snapshot are claimed again",
		func() bool { return fetchPrefix(t, secondClient, ns, hashes, onePart) == 20 })
}

// cluster.json records a node's cluster, and has a backup copy. A node that has lost both copies
// but still has its Raft replica may neither bootstrap nor join, until the replica is removed too.
func TestReplicaWithoutClusterRecordIsRefused(t *testing.T) {
	t.Parallel()
	other := startNode(t, clusterConfig(t, ""))
	node := startNode(t, clusterConfig(t, ""))
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	record := filepath.Join(node.Config.Dir, "cluster.json")
	replica := filepath.Join(node.Config.Dir, "directory")
	if err := errors.Join(os.Remove(record), os.Remove(record+".bak")); err != nil {
		t.Fatal(err)
	}

	for _, join := range []string{"", other.PeerAddr()} {
		cfg := node.Config
		cfg.Bootstrap = join == ""
		cfg.Join = join
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if !errors.Is(err, paging.ErrIncompatible) ||
			!strings.Contains(err.Error(), "remove cluster.json and directory/") {
			t.Errorf("join %q: got %v, want ErrIncompatible with removal advice", join, err)
		}

		if _, err := os.Stat(record); !os.IsNotExist(err) {
			t.Errorf("join %q: stat cluster.json: got %v, want it not to exist", join, err)
		}
	}

	// Following the error's advice lets the node join.
	if err := os.RemoveAll(replica); err != nil {
		t.Fatal(err)
	}

	cfg := node.Config
	cfg.Bootstrap = false
	cfg.Join = other.PeerAddr()
	adminClient := startNode(t, cfg).adminClient(t)
	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})
}

// A first start that fails before creating a replica leaves no cluster record.
func TestFailedFirstStartLeavesNoClusterRecord(t *testing.T) {
	t.Parallel()
	other := startNode(t, clusterConfig(t, ""))
	cfg := clusterConfig(t, "")
	cfg.PeerListen = other.PeerAddr() // already in use
	if _, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
		t.Fatal("Open succeeded on a peer port that is in use")
	}
	if _, err := os.Stat(filepath.Join(cfg.Dir, "cluster.json")); !os.IsNotExist(err) {
		t.Errorf("stat cluster.json: got %v, want it not to exist", err)
	}
}

// Nodes with wildcard listeners advertise a usable address for each port.
func TestWildcardListeners(t *testing.T) {
	t.Parallel()
	startWildcardNode := func(join, advertise string) testNode {
		cfg := clusterConfig(t, join)
		cfg.Listen = "0.0.0.0:0"
		cfg.PeerListen = "0.0.0.0:0"
		cfg.GossipListen = "0.0.0.0:0"
		cfg.InsecureListeners = []string{"grpc", "peer", "gossip"}
		cfg.PeerAdvertise = advertise
		return startNode(t, cfg)
	}

	// The first node's address is explicit, because the machine may have several.
	first := startWildcardNode("", "127.0.0.1:0")
	second, third := startWildcardNode(first.PeerAddr(), ""), startWildcardNode(first.PeerAddr(), "")
	nodes := []testNode{first, second, third}
	testutil.Eventually(t, "all nodes advertise usable addresses", func() bool {
		for _, n := range nodes {
			known, err := n.adminClient(t).Nodes(t.Context())
			if err != nil || len(known) != len(nodes) {
				return false
			}

			for _, x := range known {
				if strings.Contains(x.PeerAddress+x.RpcAddress, "0.0.0.0") ||
					strings.Contains(x.PeerAddress+x.RpcAddress, "[::]") {
					t.Fatalf("node %s advertises %s and %s", x.Name, x.PeerAddress, x.RpcAddress)
				}
				if !x.Reachable || !x.InGossip || x.State != "up" {
					return false
				}
			}
		}
		s, err := first.adminClient(t).Status(t.Context())
		return err == nil && s.Cluster != nil && s.Cluster.Voters == 3 // they reach each other's peer ports
	})

	for _, n := range nodes {
		if strings.Contains(n.GossipAddr(), "0.0.0.0") {
			t.Errorf("gossip is advertised at %s", n.GossipAddr())
		}
	}
}

// A node that cannot bind its sockets fails before the cluster learns of it.
func TestListenFailurePreventsJoin(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	first := startNode(t, cfg)
	for what, reuseAddress := range map[string]func(*config.Config){
		"socket":      func(cfg *config.Config) { cfg.Socket = first.Config.Socket },
		"fd-socket":   func(cfg *config.Config) { cfg.FDSocket = first.Config.FDSocket },
		"listen":      func(cfg *config.Config) { cfg.Listen = first.HTTPAddr().String() },
		"http-listen": func(cfg *config.Config) { cfg.HTTPListen = first.HTTPAddr().String() },
	} {
		cfg := clusterConfig(t, first.PeerAddr())
		reuseAddress(&cfg)
		if s, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
			t.Fatal(errors.Join(fmt.Errorf("%s: two nodes share one address", what), s.Close()))
		}
		for _, name := range []string{"cluster.json", "directory"} {
			if _, err := os.Stat(filepath.Join(cfg.Dir, name)); !os.IsNotExist(err) {
				t.Errorf("%s in use: stat %s: got %v, want it not to exist", what, name, err)
			}
		}
	}

	if nodes, err := first.adminClient(t).Nodes(t.Context()); err != nil || len(nodes) != 1 {
		t.Errorf("got %d nodes, %v; want 1", len(nodes), err)
	}
}

// A failure in the last startup step releases the ports bound earlier.
func TestFailedStartReleasesItsPorts(t *testing.T) {
	t.Parallel()
	first := startNode(t, clusterConfig(t, ""))
	cfg := clusterConfig(t, first.PeerAddr())
	cfg.HTTPListen = testutil.ReserveAddress(t)
	cfg.PeerListen = first.PeerAddr()
	if s, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
		t.Fatal(errors.Join(errors.New("Open succeeded on a peer port that is in use"), s.Close()))
	}

	// Retry, because a child process of another test holds a copy of every socket between its fork
	// and its exec.
	testutil.Eventually(t, "the http-listen address is free again", func() bool {
		again, err := new(net.ListenConfig).Listen(t.Context(), "tcp", cfg.HTTPListen)
		return err == nil && again.Close() == nil
	})
}

// RestoreSnapshot waits for a leader, so it works immediately after startup.
func TestRestoreImmediatelyAfterStartup(t *testing.T) {
	t.Parallel()
	var saved bytes.Buffer
	if _, err := startNode(t, clusterConfig(t, "")).adminClient(t).SaveSnapshot(t.Context(), &saved); err != nil {
		t.Fatal(err)
	}

	adminClient := startNode(t, clusterConfig(t, "")).adminClient(t)
	testutil.Eventually(t, "the snapshot is restored", func() bool {
		start := time.Now()
		_, err := adminClient.RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
		if err != nil && time.Since(start) < 5*time.Second { // only a lower bound, so load cannot break it
			t.Fatalf("restore did not wait for a leader: %v", err)
		}
		return err == nil
	})
}

// A node that starts from a copy of a running node's data directory is refused, whichever join
// address it uses. The error names the original's address. Once its identity files are removed, the
// copy joins as a new node.
func TestCopiedDataDirectoryIsRefused(t *testing.T) {
	t.Parallel()
	original := startNode(t, clusterConfig(t, ""))
	third := startNode(t, clusterConfig(t, original.PeerAddr()))
	c := original.client(t, client.Config{Engine: "test"})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 20)
	write(t, c, ns, hashes)
	if _, err := c.Demote(t.Context(), ns, hashes, client.TierRAM); err != nil {
		t.Fatal(err)
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}

	if err := original.Stop(); err != nil {
		t.Fatal(err)
	}

	// Copy the stopped node's directory, then restart the original.
	copied := clusterConfig(t, "")
	copied.Bootstrap = false
	if err := os.CopyFS(copied.Dir, os.DirFS(original.Config.Dir)); err != nil {
		t.Fatal(err)
	}

	restartConfig := original.Config
	restartConfig.Bootstrap = false
	original = startNode(t, restartConfig)
	reader := third.client(t, client.Config{Engine: "test"})
	if _, err := reader.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
		t.Fatal(err)
	}

	adminClient := third.adminClient(t)

	// isListed reports whether n is up with the given incarnation and number of claims. The address
	// comes from gossip and the rest from the directory, and either may be updated first.
	isListed := func(n testNode, incarnation, claims uint64) bool {
		nodes, err := adminClient.Nodes(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return slices.ContainsFunc(nodes, func(x *kvtierv1.NodeStatus) bool {
			serving := x.State == "up" && x.InGossip && x.PeerAddress == n.PeerAddr()
			return serving && x.Incarnation == incarnation && x.Claims == claims
		})
	}
	testutil.Eventually(t, "the original is back", func() bool { return isListed(original, 2, 1) })

	// The copy is refused with no join address, with that of the original and with that of a third
	// node.
	for _, join := range []string{"", original.PeerAddr(), third.PeerAddr()} {
		copied.Join = join
		refused := original.Metrics().Cluster.Mux.Refused["same_node"]
		s, err := server.Open(t.Context(), copied, server.Options{Drivers: servertest.Drivers()})
		if err == nil {
			t.Fatal(errors.Join(errors.New("a copy of a running node started"), s.Close()))
		}

		for _, want := range []string{copied.Dir, original.PeerAddr(), "node.json", "is a copy"} {
			if !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), want) {
				t.Errorf("join %q: %v, want %q", join, err, want)
			}
		}

		testutil.Eventually(t, "the original counts the refused connection",
			func() bool { return original.Metrics().Cluster.Mux.Refused["same_node"] > refused })
	}

	if third.Metrics().Cluster.Conflicts == 0 {
		t.Error("the third node counted no conflict")
	}

	// Retry, because a busy node can briefly drop out of gossip.
	testutil.Eventually(t, "the original's record is unchanged", func() bool { return isListed(original, 2, 1) })

	// Nodes do not fetch from a restarted peer until a health probe has reached it. The list of
	// nodes does not show that state, so retry.
	testutil.Eventually(t, "the original serves its blocks",
		func() bool { return fetchPrefix(t, reader, ns, hashes, twoParts) == len(hashes) })

	// Without its identity files, the copy joins as a new node with an empty disk.
	for _, name := range []string{"node.json", "cluster.json", "directory", "sessions"} {
		if err := os.RemoveAll(filepath.Join(copied.Dir, name)); err != nil {
			t.Fatal(err)
		}
	}

	copied.Join = third.PeerAddr()
	newNode := startNode(t, copied)
	testutil.Eventually(t, "the copy joins as a new node",
		func() bool { return isListed(newNode, 1, 0) })
	if disk := newNode.Metrics().NVMe; disk.Resets != 1 || disk.Pages != 0 {
		t.Errorf("the disk of the earlier identity was not reset: %+v", disk)
	}
}

// Each node has one of two tenants with the same tag, so neither configuration shows the conflict.
func TestTenantsWithOneTagOnTwoNodes(t *testing.T) {
	t.Parallel()
	start := func(tenant, join string) testNode {
		cfg := clusterConfig(t, join)
		cfg.Tenants = []config.Tenant{{Name: tenant, Tokens: []config.Token{{Secret: tokenA}}}}
		cfg.InsecureListeners = []string{config.PeerListener, config.GossipListener}
		return startNode(t, cfg)
	}
	first := start("t10251", "")
	if err := first.registerAliases(t, tokenA); err != nil {
		t.Fatal(err)
	}

	second := start("t7493", first.PeerAddr())
	testutil.Eventually(t, "the second tenant is refused", func() bool {
		err := second.registerAliases(t, tokenA)
		return err != nil && strings.Contains(err.Error(), "same 32-bit hash")
	})
}
