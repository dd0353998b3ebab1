package drain

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// lastTierBlocks is the size of a tenant's last tier on each node of a fullCluster.
const lastTierBlocks = 2 << 20 / pageBytes

// fullCluster is the settings of nodes that are quick to fill.
type fullCluster struct {
	ramMiB, diskMiB int64
	quota           tier.Quota
}

var fullClusters = map[string]fullCluster{
	"RAM":        {ramMiB: 2},
	"disks":      {ramMiB: 1, diskMiB: 2},
	"RAM quota":  {ramMiB: 8, quota: tier.Quota{RAMBytes: 2 << 20}},
	"disk quota": {ramMiB: 1, diskMiB: 16, quota: tier.Quota{DiskBytes: 2 << 20}},
	"RAM-only":   {ramMiB: 2, diskMiB: 16, quota: tier.Quota{RAMOnly: true}},
}

func (c fullCluster) run(t *testing.T, nodes int, test func(t *testing.T, tc *testCluster)) {
	t.Parallel()
	withConfiguredCluster(t, nodes, func(env *clustertest.Env) {
		env.RAMMiB, env.DiskMiB, env.SpillBandwidth, env.TickTiers = c.ramMiB, c.diskMiB, 1<<30, true
	}, func(t *testing.T, tc *testCluster) {
		for _, m := range tc.Nodes {
			if err := m.Tiers.SetQuotas(map[string]tier.Quota{"t": c.quota}); err != nil {
				t.Fatal(err)
			}
		}
		test(t, tc)
	})
}

// fill writes chains of 32 blocks, numbered from first, and reuses each once, a little later.
func (m *testNode) fill(first, chains int) {
	for c := range chains {
		m.write(first+c, 0, 32)
		time.Sleep(200 * time.Millisecond)
		m.fetch(first+c, 32)
	}
}

// countFilled returns how many blocks of a fill the node holds.
func (m *testNode) countFilled(first, chains int) (blocks int) {
	for c := range chains {
		blocks += m.countHeld(first+c, 32)
	}
	return blocks
}

// conversation grows by a few blocks in each turn, on one node.
type conversation struct {
	id, blocks  int
	evicted     int // blocks that were already gone when the count of recomputed ones began
	home        *testNode
	due, usedAt time.Time
	isOver      bool
}

// agentTraffic keeps a fixed number of conversations going, with random pauses. Their sessions are never closed.
type agentTraffic struct {
	rng         *rand.Rand
	nodes       []*testNode // that get requests
	hasSessions bool
	live, all   []*conversation
	recomputed  int
}

// turn waits for the next request and serves it.
func (a *agentTraffic) turn(t *testing.T) {
	pause := func() time.Time {
		return time.Now().Add(time.Duration(min(8, math.Exp(0.3+a.rng.NormFloat64())) * float64(time.Second)))
	}
	for len(a.live) < 30 {
		c := &conversation{id: 1 + len(a.all), due: pause()}
		a.live, a.all = append(a.live, c), append(a.all, c)
	}
	c := slices.MinFunc(a.live, func(x, y *conversation) int { return x.due.Compare(y.due) })
	time.Sleep(time.Until(c.due))

	name := fmt.Sprint(c.id)
	if c.home = cmp.Or(a.nodes[0].owner(name), c.home); !slices.Contains(a.nodes, c.home) {
		c.home = a.nodes[a.rng.IntN(len(a.nodes))]
	}
	before, hit := c.blocks, c.home.fetch(c.id, c.blocks)
	a.recomputed += before - hit - c.evicted
	c.blocks, c.evicted = cmp.Or(before, 10)+4, 0
	c.home.Write(chain(c.id, c.blocks), 0, clustertest.Page)

	// As for an engine, these calls fail while the session is elsewhere, and the next turn catches up.
	if service := c.home.sessionService; a.hasSessions {
		_, _ = service.Open(t.Context(),
			&kvtierv1.OpenSessionRequest{Session: name, Tenant: "t", NamespaceId: c.home.tc.NamespaceID[:]})
		_, _ = service.Append(t.Context(), &kvtierv1.AppendSessionRequest{
			Session: name, Tenant: "t", BlockHashes: paging.PackHashes(chain(c.id, c.blocks)),
		})
	}

	c.usedAt, c.due, c.isOver = time.Now(), pause(), a.rng.IntN(4) == 0 || c.blocks >= 50
	a.live = slices.DeleteFunc(a.live, func(c *conversation) bool { return c.isOver })
}

// cached returns how many leading blocks of a conversation the nodes have, without using them.
func (a *agentTraffic) cached(c *conversation) int {
	for i, hash := range chain(c.id, c.blocks) {
		id := paging.BlockID{Namespace: c.home.tc.NamespaceID, Hash: hash}
		if !slices.ContainsFunc(a.nodes, func(m *testNode) bool { return !m.Tiers.BlockState(id).Parts.IsEmpty() }) {
			return i
		}
	}
	return c.blocks
}

// survivors returns the live blocks that the nodes can serve, and those that one LRU cache of their size would hold.
func (a *agentTraffic) survivors() (kept, ideal int) {
	room := len(a.nodes) * lastTierBlocks
	slices.SortFunc(a.all, func(x, y *conversation) int { return y.usedAt.Compare(x.usedAt) })
	for _, c := range a.all {
		if !c.isOver {
			ideal += min(c.blocks, max(room, 0))
			kept += a.cached(c)
		}
		room -= c.blocks
	}
	return kept, ideal
}

// A drain of a full, busy cluster succeeds, and keeps about as many live blocks as one cache of the remaining size. A
// stop without a drain would keep two thirds. Blocks that are recomputed during the drain count as lost.
func TestDrainOfAFullBusyCluster(t *testing.T) {
	t.Parallel()
	for name, c := range fullClusters {
		for _, hasSessions := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, sessions %v", name, hasSessions), func(t *testing.T) {
				if !hasSessions || c.quota != (tier.Quota{}) {
					testutil.SkipIfShort(t)
				}
				c.run(t, 3, func(t *testing.T, tc *testCluster) {
					traffic := agentTraffic{rng: rand.New(rand.NewPCG(1, 1)), nodes: tc.Nodes, hasSessions: hasSessions}
					for range 350 {
						traffic.turn(t)
					}

					for _, c := range traffic.live {
						c.evicted = c.blocks - traffic.cached(c)
					}
					first := tc.Nodes[0]
					traffic.nodes, traffic.recomputed = tc.Nodes[:2], 0
					id := first.startDrain(tc.Nodes[2], nil)
					for i := 0; i < 2000 && !dirstate.PlanEnded(first.runner.plan(id)); i++ {
						traffic.turn(t)
					}

					p := first.waitForPlanState(id, planDone)
					kept, ideal := traffic.survivors()
					t.Logf("kept %d of %d, recomputed %d; %s", kept, ideal, traffic.recomputed, p.GetReason())
					if kept-traffic.recomputed < ideal*80/100 || p.GetRemainingBytes() == 0 {
						t.Error("want 80% of the ideal, and some blocks left")
					}
					if hasSessions && p.GetMigratedSessions() == 0 && len(p.GetSteps()) == 0 {
						t.Error("no session moved")
					}
				})
			})
		}
	}
}

// A full peer gives up its dead blocks for live ones, and none of its live ones for dead ones. The copy is no use of a
// block on either node.
func TestDrainDisplacesOnlyColderBlocks(t *testing.T) {
	t.Parallel()
	const dead, peerDead, peerLive, live = 100, 200, 300, 400
	for name, c := range fullClusters {
		t.Run(name, func(t *testing.T) {
			c.run(t, 2, func(t *testing.T, tc *testCluster) {
				peer, drained := tc.Nodes[0], tc.Nodes[1]
				peer.Cluster.SetSpillBandwidth(0)
				drained.Cluster.SetSpillBandwidth(0)
				peer.fill(peerDead, 16)
				drained.fill(dead, 10)
				time.Sleep(5 * time.Second)
				peer.fill(peerLive, 8)
				drained.fill(live, 4)
				time.Sleep(10 * time.Second)
				id := paging.BlockID{Namespace: tc.NamespaceID, Hash: chain(live, 1)[0]}
				lastUsed, peerBefore := drained.Tiers.BlockState(id).LastUsed, peer.countFilled(peerLive, 8)

				p := peer.waitForPlanState(peer.startDrain(drained, nil), planDone)
				checkLeft(t, p, leftPeersFull, 10*32-peer.countFilled(dead, 10))
				if own, moved := peer.countFilled(
					peerLive,
					8,
				), peer.countFilled(
					live,
					4,
				); own != peerBefore ||
					moved != 4*32 {
					t.Errorf("the peer has %d of its %d live blocks, and %d of the other 128", own, peerBefore, moved)
				}
				for _, m := range tc.Nodes {
					if got := m.Tiers.BlockState(id).LastUsed; got < lastUsed-1 || got > lastUsed+1 {
						t.Errorf("node %d: the last use changed from %d to %d", m.Index, lastUsed, got)
					}
				}
			})
		})
	}
}

// Dead blocks that find free room are not taken for new ones: they go before the live blocks when the room runs out.
func TestDrainedBlocksKeepTheirAge(t *testing.T) {
	fullClusters["RAM"].run(t, 2, func(t *testing.T, tc *testCluster) {
		const dead, live, later = 100, 200, 300
		peer, drained := tc.Nodes[0], tc.Nodes[1]
		for range 3 {
			drained.fill(dead, 8)
		}
		for range 3 {
			peer.fill(live, 6)
		}

		peer.waitForPlanState(peer.startDrain(drained, nil), planDone)
		if n := peer.countFilled(dead, 8); n != 8*32 {
			t.Fatalf("%d of 256 dead blocks arrived", n)
		}
		peer.fill(later, 6)
		if n := peer.countFilled(live, 6); n != 6*32 {
			t.Errorf("%d of 192 live blocks are left, and %d dead ones", n, peer.countFilled(dead, 8))
		}
	})
}

// Rank goes before age, on both sides. A session's pages arrive with their priorities.
func TestDrainRespectsPriorities(t *testing.T) {
	fullClusters["RAM"].run(t, 2, func(t *testing.T, tc *testCluster) {
		peer, drained := tc.Nodes[0], tc.Nodes[1]
		peer.Cluster.SetSpillBandwidth(0)
		drained.createSession("a", 1, 100)
		drained.Tiers.Retain(tc.NamespaceID, chain(1, 100), paging.Retention{Priority: 20}, tier.RetainReplace)
		drained.Tiers.Retain(tc.NamespaceID, chain(1, 1), paging.Retention{Priority: 90}, tier.RetainReplace)
		peer.put(2, 256)
		peer.Tiers.Retain(tc.NamespaceID, chain(2, 256), paging.Retention{Priority: 10}, tier.RetainReplace)
		peer.fill(100, 10)
		drained.fill(200, 12)

		peer.waitForPlanState(peer.startDrain(drained, nil), planDone)
		got, _ := peer.Tiers.Settings(tc.NamespaceID, chain(1, 100))
		if len(got) != 100 || got[0].Retention.Priority != 90 || got[1].Retention != (paging.Retention{Priority: 20}) {
			t.Errorf("the session's blocks have the settings %v", got)
		}
		if n := peer.countHeld(2, 256); n != 256 {
			t.Errorf("the peer has %d of its 256 blocks with a priority", n)
		}
	})
}

// A plain prefix is offered along with its prioritized tail. Its refusal says nothing about other blocks of that priority.
func TestRefusedPrefixDoesNotStrandOtherPrompts(t *testing.T) {
	fullClusters["RAM"].run(t, 2, func(t *testing.T, tc *testCluster) {
		peer, drained := tc.Nodes[0], tc.Nodes[1]
		peer.Cluster.SetSpillBandwidth(0)
		peer.write(1, 0, lastTierBlocks)
		peer.Tiers.Retain(tc.NamespaceID, chain(1, lastTierBlocks), paging.Retention{Priority: 30}, tier.RetainReplace)
		drained.fill(100, 5)
		for _, hashes := range [][]paging.BlockHash{chain(100, 32), chain(101, 32), chain(104, 32)[16:]} {
			drained.Tiers.Retain(tc.NamespaceID, hashes, paging.Retention{Priority: 80}, tier.RetainReplace)
		}
		peer.waitForPlanState(peer.startDrain(drained, throttledOptions), planDone)
		if n := peer.countFilled(100, 2); n != 64 {
			t.Errorf("%d of 64 blocks with the higher priority moved", n)
		}
	})
}

// A peer evicts nothing for blocks that its settings bar it from getting.
func TestLaxPeerKeepsItsBlocks(t *testing.T) {
	fullClusters["RAM"].run(t, 2, func(t *testing.T, tc *testCluster) {
		peer, drained := tc.Nodes[0], tc.Nodes[1]
		peer.Cluster.SetSpillBandwidth(0)
		if err := drained.Tiers.SetQuotas(map[string]tier.Quota{"t": {MaxAge: time.Hour}}); err != nil {
			t.Fatal(err)
		}
		peer.fill(100, 16)
		drained.fill(200, 4)
		before := peer.countFilled(100, 16)
		checkLeft(t, peer.waitForPlanState(peer.startDrain(drained, nil), planDone), leftRefused, 4*32)
		if after := peer.countFilled(100, 16); after != before {
			t.Errorf("the peer has %d of its %d blocks", after, before)
		}
	})
}

// A peer with free room takes the blocks before a full one evicts many.
func TestDrainPrefersFreeRoom(t *testing.T) {
	fullClusters["RAM"].run(t, 3, func(t *testing.T, tc *testCluster) {
		full, empty, drained := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
		full.Cluster.SetSpillBandwidth(0)
		full.fill(100, 18)
		drained.fill(200, 12)
		full.waitForPlanState(full.startDrain(drained, throttledOptions), planDone)
		if n := empty.countFilled(200, 12); n < 11*32 {
			t.Errorf("the empty node has %d of 384 blocks", n)
		}
	})
}

// Unlike full peers, unreachable ones fail a drain.
func TestDrainFailsWithoutReachablePeers(t *testing.T) {
	fullClusters["RAM"].run(t, 2, func(t *testing.T, tc *testCluster) {
		drained, peer := tc.Leader(), tc.Follower()
		drained.put(1, 100)
		id := drained.startDrain(drained, nil)
		peer.Crash()
		checkLeft(t, drained.waitForPlanState(id, planFailed), leftUnreachable, 100)
	})
}
