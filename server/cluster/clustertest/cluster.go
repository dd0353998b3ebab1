package clustertest

import (
	"cmp"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// PageBytes is the page size of the test namespace.
const PageBytes = 4096

// Env holds the network, namespaces and settings that the nodes of a test cluster share. Nodes read
// the settings each time they start.
type Env struct {
	T      *testing.T
	Net    *Fabric
	Gossip *Gossip

	Namespace       *paging.Namespace // has one part and belongs to tenant "t"
	NamespaceID     paging.NamespaceID
	ExtraNamespaces []*paging.Namespace

	RAMMiB             int64
	DiskMiB            int64 // read only once, by Cluster.Start; 0 for no disk
	TickTiers          bool  // run the tiers' periodic maintenance
	MaxClaims          int64
	GracePeriod        time.Duration
	MigrationBandwidth int64
	SpillBandwidth     int64
	ClockSkew          map[int]time.Duration // initial skew by node index
	Store              transport.Store       // optional
}

// Wrapper is a test's own node type. It embeds *Node and adds the services and helpers of the
// package under test.
type Wrapper interface {
	comparable
	base() *Node
}

// Cluster is a set of in-process nodes. It must be used inside a synctest bubble.
type Cluster[N Wrapper] struct {
	Env
	Nodes []N
}

// New returns a cluster with default settings and no nodes.
func New[N Wrapper](t *testing.T) *Cluster[N] {
	network := NewFabric()
	ns := tiertest.Namespace(1)
	ns.Tenant = "t"

	return &Cluster[N]{Env: Env{
		T:           t,
		Net:         network,
		Gossip:      NewGossip(network, 1),
		Namespace:   ns,
		NamespaceID: ns.ID(),
		RAMMiB:      4,
		DiskMiB:     16,
	}}
}

// Start creates and starts count nodes, which are stopped when the test ends. Node 0 bootstraps the
// cluster and is its first leader. wrap is called once per node, before it starts.
func (c *Cluster[N]) Start(count int, wrap func(*Node) N) {
	c.T.Helper()
	for i := range count {
		c.Nodes = append(c.Nodes, wrap(newNode(&c.Env, i)))
	}

	c.T.Cleanup(func() {
		for _, n := range c.Nodes {
			n.base().Raft.Hang(false)
			n.base().Crash()
		}
	})

	for i, n := range c.Nodes {
		n.base().Start()
		if i == 0 {
			c.Leader()
		}
	}
}

// WaitReady waits until the voters are chosen and every node sees all others as up.
func (c *Cluster[N]) WaitReady() {
	c.T.Helper()
	voters := 1
	if len(c.Nodes) >= 3 {
		voters = 3
	}
	if len(c.Nodes) >= 7 {
		voters = 5
	}

	c.Eventually(30*time.Second, "the cluster to converge", func() bool {
		for _, n := range c.Nodes {
			if n.base().Cluster.Directory().Status().Voters != voters {
				return false
			}
			for _, other := range c.Nodes {
				id := other.base().ID
				if n.base().StateOf(id) != kvtierv1.NodeState_NODE_STATE_UP || !n.base().Cluster.Reachable(id) {
					return false
				}
			}
		}
		return true
	})
}

// Running returns the nodes that are running, except for the given ones.
func (c *Cluster[N]) Running(except ...N) []N {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n N) bool {
		return !n.base().IsUp() || slices.Contains(except, n)
	})
}

// Leader waits until all running nodes follow the same running leader, and returns it.
func (c *Cluster[N]) Leader() N {
	c.T.Helper()
	return c.WaitForLeader(20 * time.Second)
}

// WaitForLeader is Leader with an explicit timeout.
func (c *Cluster[N]) WaitForLeader(timeout time.Duration) (leader N) {
	c.T.Helper()
	c.Eventually(timeout, "agreement on a leader", func() bool {
		running := c.Running()
		for i, n := range running {
			id, ok := n.base().Cluster.Directory().Leader()
			if !ok || (i > 0 && id != leader.base().ID) {
				return false
			}
			leader = c.Nodes[id[0]-1] // an ID's first byte is the node's index plus one
		}
		return slices.Contains(running, leader)
	})
	return leader
}

// Follower returns a running node that is not the leader.
func (c *Cluster[N]) Follower() N {
	c.T.Helper()
	return c.Running(c.Leader())[0]
}

// Eventually polls cond in fake time and fails the test after timeout.
func (e *Env) Eventually(timeout time.Duration, what string, cond func() bool) {
	e.T.Helper()
	testutil.EventuallyWithin(e.T, timeout, what, cond)
}

// Seeds returns the range of seeds for a randomized cluster test. By default these are 1 to full,
// or 1 to short under -short. KVTIER_TORTURE=n selects n fresh seeds, and KVTIER_SEED the first one.
func Seeds(short, full int) (first uint64, count int) {
	seed, _ := strconv.ParseUint(os.Getenv("KVTIER_SEED"), 10, 64)
	torture, _ := strconv.Atoi(os.Getenv("KVTIER_TORTURE"))

	switch {
	case torture > 0:
		return cmp.Or(seed, uint64(time.Now().UnixNano())), torture
	case seed != 0:
		return seed, 1
	case testutil.Short():
		return 1, short
	default:
		return 1, full
	}
}
