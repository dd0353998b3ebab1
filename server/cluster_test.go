package server_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/servertest"
)

// clusterConfig is a node of a cluster on this machine; join "" is the first.
func clusterConfig(t testing.TB, join string) config.Config {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.Dir = filepath.Join(filepath.Dir(cfg.Socket), "data")
	cfg.NVMeBytes = 64 << 20
	cfg.PeerListen, cfg.GossipListen = "127.0.0.1:0", "127.0.0.1:0"
	cfg.Bootstrap, cfg.Join = join == "", join
	return cfg
}

// prefix fetches a prefix, checks every byte, and returns how long it was.
func prefix(t testing.TB, c *client.Client, ns paging.NamespaceID, names []paging.BlockHash, parts int) int {
	t.Helper()
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: names, Timeout: 20 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	checkLease(t, l, names, parts)
	return l.Rows
}

// Three nodes are one cache: what one of them has, all can fetch, also when it comes
// from the disk of another, and after the node that had it alone was restarted.
func TestThreeNodesAreOneCache(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	nodes := []testNode{first, startNode(t, clusterConfig(t, first.PeerAddr())), startNode(t, clusterConfig(t, first.PeerAddr()))}
	clients := make([]*client.Client, len(nodes))
	var ns paging.NamespaceID
	for i, n := range nodes {
		clients[i] = n.client(t, client.Config{Engine: "test"})
		var err error
		if ns, err = clients[i].RegisterNamespace(t.Context(), testNamespace(10000, 2)); err != nil {
			t.Fatal(err)
		}
	}
	for i, c := range clients {
		write(t, c, ns, blockHashes(100*i, 20))
	}
	for i, c := range clients {
		for j := range clients {
			names := blockHashes(100*j, 20)
			eventually(t, "every node sees every block", func() bool { return prefix(t, c, ns, names, 2) == 20 })
		}
		if m := nodes[i].Metrics(); m.Hierarchy.RemotePages != 80 {
			t.Errorf("node %d: %d pages came from others, want 80", i, m.Hierarchy.RemotePages)
		}
	}

	// The second node alone has these, on its disk.
	own := blockHashes(5000, 20)
	write(t, clients[1], ns, own)
	if _, err := clients[1].Demote(t.Context(), ns, own, client.TierRAM); err != nil {
		t.Fatal(err)
	}
	if err := clients[1].Close(); err != nil {
		t.Error(err)
	}
	if err := nodes[1].Stop(); err != nil {
		t.Fatal(err)
	}
	if got := prefix(t, clients[2], ns, own, 2); got != 0 {
		t.Errorf("%d blocks of a node that is stopped", got)
	}
	again := nodes[1].Config
	again.Join = ""
	nodes[1] = startNode(t, again)
	eventually(t, "the blocks of the node are back", func() bool { return prefix(t, clients[2], ns, own, 2) == 20 })
}

func TestJoinFindsNobody(t *testing.T) {
	cfg := clusterConfig(t, "127.0.0.1:1")
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if _, err := server.Open(ctx, cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
		t.Fatal("joined nobody")
	}
	if _, err := os.Stat(filepath.Join(cfg.Dir, "cluster.json")); !os.IsNotExist(err) {
		t.Errorf("cluster.json: %v", err)
	}
}

// asker asks a node what operators ask.
func (n testNode) asker(t testing.TB) *admin.Client {
	t.Helper()
	a, err := admin.Open(patient(client.Config{Socket: n.Config.Socket}))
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

// Each reason why a block is a hit, or is not, as a person is told it.
func TestExplain(t *testing.T) {
	cfg := clusterConfig(t, "")
	cfg.ClaimsGrace = 5 * time.Second
	first := startNode(t, cfg)
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	c1, c2 := first.client(t, client.Config{Engine: "test"}), second.client(t, client.Config{Engine: "test"})
	ns, err := c1.RegisterNamespace(t.Context(), testNamespace(10000, 2))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c2.RegisterNamespace(t.Context(), testNamespace(10000, 2)); err != nil {
		t.Fatal(err)
	}
	other := testNamespace(10000, 2)
	other.Layout.Model = "another"
	otherNS, err := c2.RegisterNamespace(t.Context(), other)
	if err != nil {
		t.Fatal(err)
	}
	names := blockHashes(0, 7)
	write(t, c1, ns, names[:1])
	write(t, c1, ns, names[1:2])
	write(t, c2, ns, names[2:3])
	write(t, c2, ns, names[3:4])
	write(t, c2, otherNS, names[4:5])
	demoted, err := c1.Demote(t.Context(), ns, names[1:2], client.TierRAM)
	if err != nil {
		t.Fatal(demoted, err)
	}
	if _, err := c2.Drop(t.Context(), ns, names[3:4]); err != nil {
		t.Fatal(err)
	}
	if _, err := c1.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: names[6:7], Parts: 1}, client.CommitOptions{},
		func(row, part int, dst []byte) error { fillPage(dst, names[6], part); return nil }); err != nil {
		t.Fatal(err)
	}
	a := first.asker(t)
	want := []string{"hit_here", "hit_disk", "hit_remote", "dropped", "layout_differs", "never_stored", "part_missing"}
	eventually(t, "every block is explained", func() bool {
		x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: names})
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, b := range x.Blocks {
			got = append(got, b.Verdict)
		}
		t.Logf("%v", got)
		return slices.Equal(got, want) && x.Usable == 3 && strings.Contains(x.Blocks[4].Text, "model: ")
	})
	if _, err := a.Explain(t.Context(), admin.ExplainRequest{Tokens: []uint32{1}}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("tokens without a namespace: %v", err)
	}
	// What another node is asked for is left out of an answer if it does not come at once.
	eventually(t, "both nodes tell how they are", func() bool {
		nodes, err := a.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && !slices.ContainsFunc(nodes, func(n admin.NodeStatus) bool {
			return n.State != "up" || !n.Reachable || len(n.Tiers) != 2 || n.Claims == 0
		})
	})
	s, err := a.Status(t.Context())
	if err != nil || s.Cluster == nil || s.Cluster.Leader == "" || s.Cluster.NodesSeen != 2 || s.Cluster.Claims == 0 {
		t.Errorf("status: %+v, %v", s.Cluster, err)
	}
	eventually(t, "every block is located", func() bool {
		at, usable, err := c2.Locate(t.Context(), ns, names[:3], false)
		return err == nil && usable == 3 && len(at) == 2 && at[0].Usable == 2 && at[0].Tiers[client.TierRAM] == 1 && at[0].Tiers[client.TierNVMe] == 2
	})
	verdict := func(name paging.BlockHash) string {
		x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: []paging.BlockHash{name}})
		if err != nil {
			t.Fatal(err)
		}
		return x.Blocks[0].Verdict
	}
	for i, seen := 0, false; !seen; i++ { // a claim is given up some milliseconds after its block
		left := blockHashes(1000+i, 1)
		write(t, c2, ns, left)
		eventually(t, "the block is claimed", func() bool { return verdict(left[0]) == "hit_remote" })
		if _, err := c2.Drop(t.Context(), ns, left); err != nil {
			t.Fatal(err)
		}
		if seen = verdict(left[0]) == "claim_outdated"; i == 100 {
			t.Fatal("a claim without a block was never seen")
		}
	}
	if err := c2.Close(); err != nil {
		t.Error(err)
	}
	if err := second.Stop(); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the owner is known to be out of reach", func() bool { return verdict(names[2]) == "owner_unreachable" })
	for range 2 { // not only the first time, when it was asked in vain
		l, err := c1.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: names[2:3], First: 2, Timeout: time.Second})
		if err != nil {
			t.Fatal(err)
		}
		if len(l.Misses) != 1 || l.Misses[0].Reason != client.ReasonUnreachable && verdict(names[2]) == "owner_unreachable" {
			t.Errorf("what only a node has that is away: %+v, want unreachable", l.Misses)
		}
		l.ReleaseAsync()
	}
	down := func(claims int64) bool {
		nodes, err := a.Nodes(t.Context())
		return err == nil && slices.ContainsFunc(nodes, func(n admin.NodeStatus) bool { return n.State == "down" && int64(n.Claims) >= claims })
	}
	eventually(t, "the directory has it as down", func() bool { return down(0) })
	if got := verdict(names[2]); got != "owner_unreachable" && down(1) { // its claims are dropped soon
		t.Errorf("what a node has that is recorded as down: %s", got)
	}
	eventually(t, "its claims are dropped", func() bool { return verdict(names[2]) != "owner_unreachable" })
	if got := verdict(names[2]); got != "unknown" {
		t.Errorf("what a node stored that is away: %s", got)
	}
}

// A node that never served a model does not keep the others from knowing that a block of
// it was never stored.
func TestExplainWhereOneNodeServesTheModel(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	ns, err := first.client(t, client.Config{Engine: "test"}).RegisterNamespace(t.Context(), testNamespace(10000, 1))
	if err != nil {
		t.Fatal(err)
	}
	for name, n := range map[string]testNode{"the node that serves it": first, "the other": second} {
		a := n.asker(t)
		eventually(t, name+" knows", func() bool {
			x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: blockHashes(0, 1)})
			return err == nil && x.Blocks[0].Verdict == "never_stored"
		})
	}
}

// A block that a node has and did not claim is a miss elsewhere, and nobody is told that
// it was never stored.
func TestExplainWhatIsNotClaimed(t *testing.T) {
	cfg := clusterConfig(t, "")
	cfg.MaxClaims = 20
	first := startNode(t, cfg)
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	c1, c2 := first.client(t, client.Config{Engine: "test"}), second.client(t, client.Config{Engine: "test"})
	ns, err := c1.RegisterNamespace(t.Context(), testNamespace(10000, 2))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c2.RegisterNamespace(t.Context(), testNamespace(10000, 2)); err != nil {
		t.Fatal(err)
	}
	names := blockHashes(0, 60)
	write(t, c2, ns, names)
	a := first.asker(t)
	eventually(t, "the directory is full, and every block is explained", func() bool {
		x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: ns, Hashes: names})
		if err != nil {
			t.Fatal(err)
		}
		count, full := map[string]int{}, 0
		for _, b := range x.Blocks {
			if count[b.Verdict]++; strings.Contains(b.Text, "claim budget") {
				full++
			}
		}
		return count["hit_remote"] > 0 && count["not_claimed"] >= 40 && full >= 40 && count["hit_remote"]+count["not_claimed"] == len(names)
	})
}

// Why a block that was here is a miss now, or one of another tenant is.
func TestExplainWhatIsGone(t *testing.T) {
	n := startNode(t, twoTenants(t))
	e, other := n.raw(t, tokenA, &kvtierv1.Hello{}), n.raw(t, tokenB, &kvtierv1.Hello{})
	const size = 64 << 10
	ns := e.register(size, 1)
	names := blockHashes(0, 4)
	e.put(ns, names[:2])
	e.fetch(ns, names[1:2], time.Millisecond)
	var revoked []uint64
	for len(revoked) == 0 {
		m, err := e.stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		revoked = m.GetRevocation().GetLeaseIds()
	}
	if err := e.stream.Send(&kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Revoked{Revoked: &kvtierv1.Revoked{LeaseIds: revoked}}}); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the lease ends", func() bool { return n.Metrics().Leases == 0 })
	fill(t, e, ns, size, 2*int(n.Config.RAMBytes))
	other.put(other.register(size, 1), names[2:3])
	e.reserve(ns, names[3:4], time.Minute)
	a, err := admin.Open(patient(client.Config{Socket: n.Config.Socket, Token: tokenOps}))
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()
	x, err := a.Explain(t.Context(), admin.ExplainRequest{Namespace: paging.NamespaceID(ns), Hashes: names})
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"evicted", "lease_lost", "other_tenant", "in_flight"} {
		if x.Blocks[i].Verdict != want {
			t.Errorf("block %d: %s, want %s: %s", i, x.Blocks[i].Verdict, want, x.Blocks[i].Text)
		}
	}
}

// The directory is saved from any node, and restored on the leader; claims that the
// snapshot is behind of are repaired from the inventories.
func TestSnapshotOfTheDirectory(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	c1, c2 := first.client(t, client.Config{Engine: "test"}), second.client(t, client.Config{Engine: "test"})
	var ns paging.NamespaceID
	for _, c := range []*client.Client{c1, c2} {
		var err error
		if ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, 1)); err != nil {
			t.Fatal(err)
		}
	}
	names := blockHashes(0, 20)
	write(t, c1, ns, names[:10])
	eventually(t, "the second node sees them", func() bool { return prefix(t, c2, ns, names[:10], 1) == 10 })
	var saved bytes.Buffer
	if n, err := second.asker(t).SaveSnapshot(t.Context(), &saved); err != nil || n == 0 {
		t.Fatal(n, err)
	}
	write(t, c1, ns, names[10:]) // the snapshot does not know of these
	if _, _, err := second.asker(t).RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes())); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("restored by a node that does not lead: %v", err)
	}
	damaged := slices.Clone(saved.Bytes())
	damaged[len(damaged)/2] ^= 1
	if _, _, err := first.asker(t).RestoreSnapshot(t.Context(), bytes.NewReader(damaged)); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("restored a damaged one: %v", err)
	}
	nodes, _, err := first.asker(t).RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
	if err != nil || nodes == 0 {
		t.Fatal(nodes, err)
	}
	eventually(t, "what the snapshot is behind of is claimed again", func() bool { return prefix(t, c2, ns, names, 1) == 20 })
}

// A replica of one cluster never becomes one of another: without cluster.json the
// node is refused, whether it is to begin a cluster or to join one, and may join when
// the replica is removed as well.
func TestReplicaWithoutItsClusterIsRefused(t *testing.T) {
	other := startNode(t, clusterConfig(t, ""))
	mine := startNode(t, clusterConfig(t, ""))
	if err := mine.Stop(); err != nil {
		t.Fatal(err)
	}
	record, replica := filepath.Join(mine.Config.Dir, "cluster.json"), filepath.Join(mine.Config.Dir, "directory")
	if err := os.Remove(record); err != nil {
		t.Fatal(err)
	}
	for _, join := range []string{"", other.PeerAddr()} {
		cfg := mine.Config
		cfg.Bootstrap, cfg.Join = join == "", join
		if _, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), replica) {
			t.Errorf("join %q: %v", join, err)
		}
		if _, err := os.Stat(record); !os.IsNotExist(err) {
			t.Errorf("join %q: cluster.json: %v", join, err)
		}
	}
	if err := os.RemoveAll(replica); err != nil {
		t.Fatal(err)
	}
	cfg := mine.Config
	cfg.Bootstrap, cfg.Join = false, other.PeerAddr()
	asker := startNode(t, cfg).asker(t)
	eventually(t, "both know both", func() bool {
		nodes, err := asker.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})
}

// A start that fails before the node has a replica leaves it of no cluster.
func TestFailedFirstStartIsOfNoCluster(t *testing.T) {
	other := startNode(t, clusterConfig(t, ""))
	cfg := clusterConfig(t, "")
	cfg.PeerListen = other.PeerAddr() // taken
	if _, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
		t.Fatal("two nodes on one peer port")
	}
	if _, err := os.Stat(filepath.Join(cfg.Dir, "cluster.json")); !os.IsNotExist(err) {
		t.Errorf("cluster.json: %v", err)
	}
}

// Nodes that listen on all addresses tell others one that these can use, of each port.
func TestNodesOnAllAddresses(t *testing.T) {
	open := func(join, advertise string) testNode {
		cfg := clusterConfig(t, join)
		cfg.Listen, cfg.PeerListen, cfg.GossipListen, cfg.Insecure = "0.0.0.0:0", "0.0.0.0:0", "0.0.0.0:0", true
		cfg.PeerAdvertise = advertise
		return startNode(t, cfg)
	}
	first := open("", "127.0.0.1:0") // a machine with several addresses does not say which
	nodes := []testNode{first, open(first.PeerAddr(), ""), open(first.PeerAddr(), "")}
	eventually(t, "all see all at addresses that can be used", func() bool {
		for _, n := range nodes {
			known, err := n.asker(t).Nodes(t.Context())
			if err != nil || len(known) != len(nodes) {
				return false
			}
			for _, x := range known {
				if strings.Contains(x.PeerAddress+x.RPCAddress, "0.0.0.0") || strings.Contains(x.PeerAddress+x.RPCAddress, "[::]") {
					t.Fatalf("node %s is told at %s and %s", x.Name, x.PeerAddress, x.RPCAddress)
				}
				if !x.Reachable || !x.Seen || x.State != "up" {
					return false
				}
			}
		}
		s, err := first.asker(t).Status(t.Context())
		return err == nil && s.Cluster.Voters == 3 // they reach each other's peer ports
	})
	for _, n := range nodes {
		if strings.Contains(n.GossipAddr(), "0.0.0.0") {
			t.Errorf("gossip is told at %s", n.GossipAddr())
		}
	}
}

// A node that cannot listen is refused before others hear of it: they would reckon with it.
func TestNodeThatCannotListenJoinsNobody(t *testing.T) {
	cfg := clusterConfig(t, "")
	cfg.HTTPListen = "127.0.0.1:0"
	first := startNode(t, cfg)
	for what, take := range map[string]func(*config.Config){
		"socket":      func(cfg *config.Config) { cfg.Socket = first.Config.Socket },
		"fd-socket":   func(cfg *config.Config) { cfg.FDSocket = first.Config.FDSocket },
		"listen":      func(cfg *config.Config) { cfg.Listen = first.HTTPAddr().String() },
		"http-listen": func(cfg *config.Config) { cfg.HTTPListen = first.HTTPAddr().String() },
	} {
		cfg := clusterConfig(t, first.PeerAddr())
		take(&cfg)
		if s, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
			t.Fatal(errors.Join(fmt.Errorf("%s: two nodes on one", what), s.Close()))
		}
		for _, name := range []string{"cluster.json", "directory"} {
			if _, err := os.Stat(filepath.Join(cfg.Dir, name)); !os.IsNotExist(err) {
				t.Errorf("%s: it has become a node of the cluster: %s: %v", what, name, err)
			}
		}
	}
	if nodes, err := first.asker(t).Nodes(t.Context()); err != nil || len(nodes) != 1 {
		t.Errorf("%d nodes are known: %v", len(nodes), err)
	}
}

// A start that fails on the last thing that it opens gives back the ports before it.
func TestFailedStartReleasesItsPorts(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	free, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cfg := clusterConfig(t, first.PeerAddr())
	cfg.HTTPListen, cfg.PeerListen = free.Addr().String(), first.PeerAddr()
	if err := free.Close(); err != nil {
		t.Fatal(err)
	}
	if s, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); err == nil {
		t.Fatal(errors.Join(errors.New("two nodes on one peer port"), s.Close()))
	}
	again, err := new(net.ListenConfig).Listen(t.Context(), "tcp", cfg.HTTPListen)
	if err != nil {
		t.Fatalf("http-listen of a start that failed: %v", err)
	}
	if err := again.Close(); err != nil {
		t.Error(err)
	}
}

// A snapshot may be restored as soon as the node serves: the call waits for a leader.
func TestRestoreRightAfterTheStart(t *testing.T) {
	var saved bytes.Buffer
	if _, err := startNode(t, clusterConfig(t, "")).asker(t).SaveSnapshot(t.Context(), &saved); err != nil {
		t.Fatal(err)
	}
	asker := startNode(t, clusterConfig(t, "")).asker(t)
	eventually(t, "it is restored", func() bool {
		began := time.Now()
		_, _, err := asker.RestoreSnapshot(t.Context(), bytes.NewReader(saved.Bytes()))
		if err != nil && time.Since(began) < 5*time.Second { // a slow disk may take longer to have a leader
			t.Fatalf("it did not wait: %v", err)
		}
		return err == nil
	})
}

// A node is started from a copy of the data directory of one that runs: it is refused
// with the address of that one, whether it asks that one or another, and nothing
// changes at either. Without what makes it the same node it is one of its own.
func TestCopiedDataDirectoryIsRefused(t *testing.T) {
	original := startNode(t, clusterConfig(t, ""))
	third := startNode(t, clusterConfig(t, original.PeerAddr()))
	c := original.client(t, client.Config{Engine: "test"})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(10000, 2))
	if err != nil {
		t.Fatal(err)
	}
	names := blockHashes(0, 20)
	write(t, c, ns, names)
	if _, err := c.Demote(t.Context(), ns, names, client.TierRAM); err != nil {
		t.Fatal(err)
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
	if err := original.Stop(); err != nil {
		t.Fatal(err)
	}
	copied := clusterConfig(t, "")
	copied.Bootstrap = false
	if err := os.CopyFS(copied.Dir, os.DirFS(original.Config.Dir)); err != nil {
		t.Fatal(err)
	}
	again := original.Config
	again.Bootstrap = false
	original = startNode(t, again)
	reader := third.client(t, client.Config{Engine: "test"})
	if _, err := reader.RegisterNamespace(t.Context(), testNamespace(10000, 2)); err != nil {
		t.Fatal(err)
	}
	asker := third.asker(t)
	known := func() string {
		nodes, err := asker.Nodes(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		for _, x := range nodes {
			if x.State == "up" && x.Seen {
				fmt.Fprintln(&out, x.Node, x.Incarnation, x.PeerAddress, x.Claims)
			}
		}
		return out.String()
	}
	var before string
	eventually(t, "the original is back", func() bool {
		before = known()
		return strings.Contains(before, original.PeerAddr()+" 20") && strings.Contains(before, third.PeerAddr())
	})
	for _, join := range []string{"", original.PeerAddr(), third.PeerAddr()} {
		copied.Join = join
		refused := original.Metrics().Cluster.Port.Refused["same_node"]
		s, err := server.Open(t.Context(), copied, server.Options{Drivers: servertest.Drivers()})
		if err == nil {
			t.Fatal(errors.Join(errors.New("a copy of a node that runs was started"), s.Close()))
		}
		for _, want := range []string{copied.Dir, original.PeerAddr(), "node.json", "is a copy"} {
			if !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), want) {
				t.Errorf("join %q: %v, want %q", join, err, want)
			}
		}
		eventually(t, "it is counted", func() bool { return original.Metrics().Cluster.Port.Refused["same_node"] > refused })
	}
	if third.Metrics().Cluster.Conflicts == 0 {
		t.Error("the third node counted no conflict")
	}
	eventually(t, "the nodes are as before", func() bool { return known() == before }) // a busy one may be out of sight for a moment
	if got := prefix(t, reader, ns, names, 2); got != len(names) {
		t.Errorf("%d blocks of the original, want %d", got, len(names))
	}

	for _, name := range []string{"node.json", "cluster.json", "directory", "sessions"} {
		if err := os.RemoveAll(filepath.Join(copied.Dir, name)); err != nil {
			t.Fatal(err)
		}
	}
	copied.Join = third.PeerAddr()
	own := startNode(t, copied)
	eventually(t, "a node of its own, with its pages", func() bool { return strings.Contains(known(), own.PeerAddr()+" 20") })
}
