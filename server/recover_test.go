package server_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// trio is three nodes that vote, each with blocks on its disk that it alone has.
type trio struct {
	nodes [3]testNode
	ns    paging.NamespaceID
	names []paging.BlockHash // 10 of each node
}

func startTrio(t *testing.T) *trio {
	t.Helper()
	w := &trio{names: blockHashes(0, 30)}
	join := ""
	for i := range w.nodes {
		w.nodes[i] = startNode(t, clusterConfig(t, join))
		join = w.nodes[0].PeerAddr()
	}
	for i, n := range w.nodes {
		c := n.client(t, client.Config{Engine: "test"})
		w.register(t, c)
		own := w.names[10*i : 10*i+10]
		write(t, c, w.ns, own)
		if _, err := c.Demote(t.Context(), w.ns, own, client.TierRAM); err != nil {
			t.Fatal(err)
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	}
	w.settled(t)
	return w
}

func (w *trio) register(t *testing.T, c *client.Client) {
	t.Helper()
	var err error
	if w.ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, 2)); err != nil {
		t.Fatal(err)
	}
}

// settled waits until every node sees three voters, a leader, and all blocks.
func (w *trio) settled(t *testing.T) {
	t.Helper()
	for _, n := range w.nodes {
		a := n.asker(t)
		eventually(t, "every node sees three voters and a leader", func() bool {
			s, err := a.Status(t.Context())
			return err == nil && s.Cluster.Voters == 3 && s.Cluster.Leader != "" && s.Cluster.NodesSeen == 3
		})
		c := n.client(t, client.Config{Engine: "test"})
		w.register(t, c)
		eventually(t, "every node has all blocks", func() bool { return prefix(t, c, w.ns, w.names, 2) == len(w.names) })
	}
}

func (w *trio) stop(t *testing.T, nodes ...int) {
	t.Helper()
	for _, i := range nodes {
		if err := w.nodes[i].Stop(); err != nil {
			t.Fatal(err)
		}
	}
}

// again starts node i as it was, after change.
func (w *trio) again(t *testing.T, i int, change func(*config.Config)) {
	t.Helper()
	cfg := w.nodes[i].Config
	cfg.Bootstrap, cfg.Join = false, ""
	change(&cfg)
	w.nodes[i] = startNode(t, cfg)
}

// forget removes what a node knows of its cluster.
func forget(t *testing.T, cfg *config.Config) {
	t.Helper()
	if err := os.Remove(filepath.Join(cfg.Dir, "cluster.json")); err != nil {
		t.Fatal(err)
	}
	if err := os.RemoveAll(filepath.Join(cfg.Dir, "directory")); err != nil {
		t.Fatal(err)
	}
}

// Two of three voters do not come back: what docs/cluster.md says makes the survivor a
// cluster that the others join, and no block on any disk is lost.
func TestWayBackFromALostQuorum(t *testing.T) {
	w := startTrio(t)
	w.stop(t, 1, 2)
	c := w.nodes[0].client(t, client.Config{Engine: "test"})
	if got := prefix(t, c, w.ns, w.names[:10], 2); got != 10 {
		t.Errorf("%d of its own blocks without a quorum", got)
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
	var saved bytes.Buffer
	if _, err := w.nodes[0].asker(t).SaveSnapshot(t.Context(), &saved); err != nil {
		t.Fatal(err)
	}
	w.stop(t, 0)
	w.again(t, 0, func(cfg *config.Config) { forget(t, cfg); cfg.Bootstrap = true })
	if nodes, _, err := w.nodes[0].asker(t).RestoreSnapshot(t.Context(), &saved); err != nil || nodes != 3 {
		t.Fatal(nodes, err)
	}
	for _, i := range []int{1, 2} {
		w.again(t, i, func(cfg *config.Config) { forget(t, cfg); cfg.Join = w.nodes[0].PeerAddr() })
	}
	w.settled(t)
}

// All nodes come back at addresses that nobody knows: one is named to the others.
func TestAllAddressesChange(t *testing.T) {
	w := startTrio(t)
	w.stop(t, 0, 1, 2)
	w.again(t, 0, func(*config.Config) {})
	for _, i := range []int{1, 2} {
		w.again(t, i, func(cfg *config.Config) { cfg.Join = w.nodes[0].PeerAddr() })
	}
	w.settled(t)
}

// A node of another cluster begins at the address of one that has gone: each keeps to its
// own, what comes in is refused and counted, and the one that went is found elsewhere.
func TestStolenAddress(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	gone := startNode(t, clusterConfig(t, first.PeerAddr()))
	seen := func(n testNode, want uint32) func() bool {
		a := n.asker(t)
		return func() bool {
			s, err := a.Status(t.Context())
			return err == nil && s.Cluster.NodesSeen == want
		}
	}
	eventually(t, "both see both", seen(first, 2))
	peers, gossip := gone.PeerAddr(), gone.GossipAddr()
	if err := gone.Stop(); err != nil {
		t.Fatal(err)
	}
	cfg := clusterConfig(t, "")
	cfg.PeerListen, cfg.GossipListen = peers, gossip
	thief := startNode(t, cfg)
	eventually(t, "what is for the node that went is refused", func() bool {
		m := thief.Metrics().Cluster
		refused := m.GossipRefused
		for _, n := range m.Port.Refused {
			refused += n
		}
		return refused > 0
	})
	cfg = gone.Config
	cfg.Bootstrap, cfg.Join = false, ""
	gone = startNode(t, cfg)
	eventually(t, "the node is found at its new address", seen(first, 2))
	eventually(t, "it finds the first", seen(gone, 2))
	if !seen(thief, 1)() || !seen(first, 2)() {
		t.Error("a node of another cluster is seen")
	}
	nodes, err := first.asker(t).Nodes(t.Context())
	if err != nil || len(nodes) != 2 {
		t.Errorf("nodes %+v, %v", nodes, err)
	}
}

// A node that is still started with Bootstrap, and has lost its replica, begins no second
// history of the cluster: the others would take its entries for ones that they have.
func TestLostReplicaBeginsNoNewHistory(t *testing.T) {
	first := startNode(t, clusterConfig(t, ""))
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	record := filepath.Join(first.Config.Dir, "cluster.json")
	eventually(t, "the first knows the second", func() bool {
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
	cfg.Bootstrap, cfg.Join = true, ""
	s, err := startNode(t, cfg).asker(t).Status(t.Context())
	if err != nil || s.Cluster.Voters != 0 {
		t.Errorf("%+v, %v: want no voter", s.Cluster, err)
	}
}
