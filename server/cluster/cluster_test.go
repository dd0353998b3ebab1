package cluster_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

var (
	// Part sets of the two test namespaces: the default one has a single part, and twoRankNamespace
	// has one part per tensor-parallel rank.
	onePart   = paging.PartsOf(0)
	rank0     = paging.PartsOf(0)
	rank1     = paging.PartsOf(1)
	bothRanks = rank0.Union(rank1)
)

// Every node can fetch a chain whose blocks, or whose parts, are spread over the cluster.
func TestNodesAreOneCache(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		hashes := chain(1, 0, 20)
		for i := range hashes {
			tc.Nodes[i%3].put(tc.NamespaceID, hashes[i:i+1], i, onePart)
			tc.Nodes[i%2].put(tc.twoRankNamespaceID, hashes[i:i+1], i, rank0)
			tc.Nodes[2].put(tc.twoRankNamespaceID, hashes[i:i+1], i, rank1)
		}

		tc.waitForClaims()
		for _, node := range tc.Nodes {
			if got := node.fetchablePrefix(tc.NamespaceID, hashes); got != 20 {
				t.Errorf("node %d: got %d blocks of a chain spread over three nodes, want 20", node.Index, got)
			}
			if got := node.fetchablePrefix(tc.twoRankNamespaceID, hashes); got != 20 {
				t.Errorf("node %d: got %d blocks of a chain whose parts are on different nodes, want 20",
					node.Index, got)
			}
		}
		tc.waitForClaims()
	})
}

// An isolated leader closes promptly and fails its pending proposals, which Raft itself would never
// answer.
func TestCloseIsolatedLeader(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		leader := tc.WaitForLeader(5 * time.Second)
		tc.Net.Isolate(leader.Index, len(tc.Nodes), true)
		var proposals sync.WaitGroup
		for range 20 {
			proposals.Go(func() {
				ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
				defer cancel()
				_, err := leader.Cluster.Directory().Propose(ctx, joinCommand(9))
				if !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, paging.ErrClosed) {
					t.Errorf("proposal to a closed leader: got %v, want ErrUnavailable or ErrClosed", err)
				}
			})
		}

		time.Sleep(20 * time.Millisecond)
		start := time.Now()
		if err := leader.Cluster.Close(); err != nil {
			t.Error(err)
		}
		if took := time.Since(start); took > 2*time.Second {
			t.Errorf("Close took %v, want at most 2s", took)
		}
		proposals.Wait()
	})
}

// joinCommand returns the join of a made-up node, as an arbitrary directory write.
func joinCommand(id byte) *kvtierv1.DirectoryCommand {
	node := ids.NodeID{id}
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_JoinNode{JoinNode: &kvtierv1.JoinNode{
		Node: node[:], Incarnation: 1, Name: "n", PeerAddress: "10.0.0.9:1", Release: uint32(release.Current),
	}}}
}

// A node whose peer port breaks while gossip still works is skipped within two seconds, even if
// every fetch times out sooner than that.
func TestBrokenDataPort(t *testing.T) {
	t.Parallel()
	for _, direction := range []struct {
		name                       string
		cutToBroken, cutFromBroken bool
	}{{"both ways", true, true}, {"outbound", false, true}, {"inbound", true, false}} {
		t.Run(direction.name, func(t *testing.T) {
			withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
				local := tc.Nodes[0]
				broken := tc.Nodes[1]
				other := tc.Nodes[2]
				unreplicated := chain(1, 0, 60)
				replicated := chain(2, 0, 60)
				broken.put(tc.NamespaceID, unreplicated, 0, onePart)
				broken.put(tc.NamespaceID, replicated, 0, onePart)
				other.put(tc.NamespaceID, replicated, 0, onePart)
				tc.waitForClaims()

				// Locate the blocks, open a connection, break the link, and keep fetching with short deadlines.
				local.Cluster.Locate(tc.NamespaceID, unreplicated, make([]paging.PartSet, len(unreplicated)))
				local.fetchablePrefix(tc.NamespaceID, unreplicated[:1])
				tc.Gossip.Freeze(true)
				tc.Net.SetCut(local.Index, broken.Index, direction.cutToBroken)
				tc.Net.SetCut(broken.Index, local.Index, direction.cutFromBroken)
				start := time.Now()
				for i := 1; local.Cluster.Reachable(broken.ID); i++ {
					if time.Since(start) > 2*time.Second {
						t.Fatal("the node is still used after 2 s")
					}
					local.fetch(
						tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: unreplicated[i : i+1], FirstBlock: i},
						200*time.Millisecond,
					)
				}

				// From now on, fetches miss or use the other copy without waiting for the broken
				// node.
				got, _ := local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: unreplicated}, time.Second)
				if got.took > 50*time.Millisecond {
					t.Errorf("an unhealthy node delayed a fetch by %v", got.took)
				}
				got, _ = local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: replicated}, time.Second)
				if got.usable != len(replicated) || got.took > 50*time.Millisecond {
					t.Errorf("got %d of %d replicated blocks in %v, want all within 50ms; misses: %v",
						got.usable, len(replicated), got.took, got.misses)
				}

				tc.Net.Heal()
				tc.Eventually(10*time.Second, "the repaired node to be used again",
					func() bool { return local.fetchablePrefix(tc.NamespaceID, unreplicated) == len(unreplicated) })
			})
		})
	}
}

// Two nodes hold different, equally valid bytes for the same blocks. Interrupted transfers must
// never mix them.
func TestDivergentCopies(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		for c := range 30 {
			hashes := chain(c, 0, 20)
			tc.Nodes[1].put(tc.NamespaceID, hashes, 0, onePart)
			tc.Nodes[2].put(tc.NamespaceID, hashes, 0, onePart)
			tc.waitForClaims()

			// Reset a source's connection at a different moment in each round. fetch verifies the
			// pages.
			tc.Net.SetDelay(1, 0, time.Duration(c)*time.Millisecond)
			time.AfterFunc(time.Duration(c)*time.Millisecond+100*time.Microsecond, func() { tc.Net.Reset(0, 1+c%2) })
			got, _ := tc.Nodes[0].fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, 5*time.Second)
			if got.usable != 20 {
				t.Errorf("chain %d: got %d blocks, want 20; misses: %v", c, got.usable, got.misses)
			}
			time.Sleep(500 * time.Millisecond) // let the prober reconnect
		}
	})
}

// The minority side of a partition keeps serving reachable blocks but cannot update the directory.
func TestMinority(t *testing.T) {
	t.Parallel()
	withCluster(t, 5, nil, func(t *testing.T, tc *testCluster) {
		var minority, majority []*testNode // minority has one voter and one non-voter
		for _, node := range tc.Nodes {
			voter := node.Cluster.Directory().Status().Voter
			needsVoter, needsNonVoter := len(minority) == 0, len(minority) == 1
			if (needsVoter && voter) || (needsNonVoter && !voter) {
				minority = append(minority, node)
			} else {
				majority = append(majority, node)
			}
		}

		// Store a chain on each minority node and one in the majority, then partition the cluster.
		localChain := chain(1, 0, 8)
		reachable := chain(2, 0, 8)
		unreachable := chain(3, 0, 8)
		storedDuringPartition := chain(4, 0, 8)
		minority[0].put(tc.NamespaceID, localChain, 0, onePart)
		minority[1].put(tc.NamespaceID, reachable, 0, onePart)
		majority[2].put(tc.NamespaceID, unreachable, 0, onePart)
		tc.waitForClaims()
		for _, a := range minority {
			for _, b := range majority {
				tc.Net.SetCut(a.Index, b.Index, true)
				tc.Net.SetCut(b.Index, a.Index, true)
			}
		}

		// Once gossip has noticed the partition, fetches do not wait for the other side.
		time.Sleep(2 * clustertest.MaxFailureDelay)
		node := minority[0]
		for _, x := range []struct {
			what   string
			hashes []paging.BlockHash
			want   int
		}{
			{"on the local node", localChain, 8},
			{"on a reachable node", reachable, 8},
			{"on an unreachable node", unreachable, 0},
		} {
			got, _ := node.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: x.hashes}, time.Second)
			if got.usable != x.want || got.took > 100*time.Millisecond {
				t.Errorf("blocks %s: %d in %v, want %d", x.what, got.usable, got.took, x.want)
			}
		}

		// The minority can neither write nor read the directory linearizably.
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()

		if _, err := node.Cluster.Directory().Propose(ctx, joinCommand(9)); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("proposal in the minority: got %v, want ErrUnavailable", err)
		}
		err := node.Cluster.Directory().ReadLatest(ctx, func(*dirstate.State) {})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("linearizable read in the minority: got %v, want ErrUnavailable", err)
		}

		// Both sides keep caching. The minority's new claims (directory records of the blocks that
		// it stores) are published after the partition heals.
		node.put(tc.NamespaceID, storedDuringPartition, 0, onePart)
		if got := node.fetchablePrefix(tc.NamespaceID, storedDuringPartition); got != 8 {
			t.Errorf("minority: got %d of 8 blocks that were stored without a quorum", got)
		}
		if got := majority[0].fetchablePrefix(tc.NamespaceID, unreachable); got != 8 {
			t.Errorf("majority: got %d of 8 blocks", got)
		}

		tc.Net.Heal()
		tc.waitForClaims()
		tc.Eventually(10*time.Second, "the minority's new blocks to become visible",
			func() bool { return majority[2].fetchablePrefix(tc.NamespaceID, storedDuringPartition) == 8 })
	})
}

// A rolling restart under load loses no claim of a page that is on disk or replicated.
func TestRollingRestart(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		stop := make(chan struct{})
		var load sync.WaitGroup
		defer load.Wait()
		defer close(stop)

		// Each node keeps a third of one chain on its disk, with a priority that the load cannot evict.
		retained := chain(500, 0, 60)
		highest := paging.Retention{Priority: tier.MaxPriority}
		for i, node := range tc.Nodes {
			node.put(tc.NamespaceID, retained[20*i:20*i+20], 20*i, onePart)
			node.withTiers(func(h *tier.Hierarchy) error {
				_, err := h.Demote(tc.NamespaceID, retained[20*i:20*i+20], paging.TierRAM)
				return err
			})
			node.withTiers(func(h *tier.Hierarchy) error {
				_, err := h.Retain(tc.NamespaceID, retained[20*i:20*i+20], highest, tier.RetainReplace)
				return err
			})
		}

		tc.waitForClaims()
		for _, node := range tc.Nodes {
			rng := rand.New(rand.NewPCG(7, uint64(node.Index)))
			load.Go(func() { node.runLoad(rng, stop) })
		}

		// Restart the nodes one at a time. After each restart, the whole chain must be available.
		for _, node := range tc.Nodes {
			node.Shutdown()
			time.Sleep(time.Second)
			node.Start()
			tc.Leader()
			tc.Eventually(repairPeriod, "every node to fetch all blocks", func() bool {
				for _, x := range tc.Nodes {
					got, ok := x.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: retained}, time.Second)
					if !ok || got.usable != len(retained) {
						return false
					}
				}
				return true
			})
		}
	})
}

// A failed node is skipped as soon as gossip notices, but its claims (the directory's records of the
// blocks that it stores) stay for the grace period. A restart within that period keeps them.
func TestGracePeriod(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.GracePeriod = time.Minute }, func(t *testing.T, tc *testCluster) {
		local, victim := tc.Nodes[0], tc.Nodes[2]
		hashes := chain(1, 0, 50)
		victim.put(tc.NamespaceID, hashes, 0, onePart)
		tc.waitForClaims()

		// victimClaims returns the victim's claim count and state in the local node's replica.
		victimClaims := func() (n int64, state kvtierv1.NodeState) {
			local.Cluster.Directory().Read(func(s *dirstate.State) {
				for _, x := range s.Nodes() {
					if x.ID == victim.ID {
						n = x.Claims
						state = x.State
					}
				}
			})
			return n, state
		}

		// checkNever fails with the message what if bad becomes true within d.
		checkNever := func(what string, d time.Duration, bad func() bool) {
			t.Helper()
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
				if bad() {
					t.Fatal(what)
				}
			}
		}

		// A restart within the grace period keeps the claims and needs no repair.
		victim.Shutdown()
		time.Sleep(10 * time.Second)
		victim.Start()
		checkNever("claims were dropped despite a timely restart", 20*time.Second,
			func() bool { n, _ := victimClaims(); return n != 2 })
		if metrics := victim.Cluster.Claimer().Metrics(); metrics.DigestComparisons == 0 ||
			metrics.RepairedBuckets > 0 {
			t.Errorf("after a restart: got claimer metrics %+v, want a comparison and no repairs", metrics)
		}

		// After a crash, fetches skip the node at once, but its claims stay for the grace period.
		victim.Crash()
		time.Sleep(clustertest.MaxFailureDelay + clustertest.GossipInterval)
		got, _ := local.fetch(tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes}, time.Second)
		if got.usable != 0 || got.took > time.Millisecond {
			t.Errorf("got %d blocks from a crashed node in %v", got.usable, got.took)
		}

		tc.Eventually(10*time.Second, "the node to be marked down", func() bool {
			_, state := victimClaims()
			return state == kvtierv1.NodeState_NODE_STATE_DOWN
		})

		checkNever("claims were dropped before the grace period ended", 55*time.Second,
			func() bool { n, _ := victimClaims(); return n != 2 })
		tc.Eventually(
			15*time.Second,
			"the node's claims to be dropped",
			func() bool { n, _ := victimClaims(); return n == 0 },
		)
		victim.Start()
		tc.waitForClaims()
	})
}

// A node is marked down only if both gossip and Raft lose it. A firewall that blocks only gossip
// must not trigger takeovers.
func TestGossipFailureAloneDoesNotMarkDown(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		follower := tc.Nodes[2]
		if follower.ID == leader.ID {
			follower = tc.Nodes[1]
		}

		state := func() kvtierv1.NodeState {
			n, _ := leader.Cluster.NodeRecord(follower.ID)
			return n.State
		}

		tc.Gossip.Mute(follower.Index, true)
		time.Sleep(time.Minute)
		info, _ := leader.Cluster.Members().View().Find(follower.ID)
		if info.Seen || state() != kvtierv1.NodeState_NODE_STATE_UP {
			t.Errorf("muted node: seen by gossip: %v, recorded as %v; want false and UP", info.Seen, state())
		}

		follower.Crash()
		tc.Eventually(8*time.Second, "the crashed node to be marked down",
			func() bool { return state() == kvtierv1.NodeState_NODE_STATE_DOWN })
	})
}

// An idle node rejoins by itself after a partition so long that its claims or its record were
// removed.
func TestRemovedNodeRejoins(t *testing.T) {
	t.Parallel()
	for _, scenario := range []struct {
		name      string
		clockJump time.Duration // how far the clocks advance, twice
		isRemoved bool
	}{
		{"claims dropped", 2 * time.Minute, false},
		{"absent for days", 25 * time.Hour, false},
		{"record removed", 25 * time.Hour, true},
	} {
		t.Run(scenario.name, func(t *testing.T) {
			configure := func(tc *testCluster) { tc.GracePeriod = time.Minute }
			withCluster(t, 3, configure, func(t *testing.T, tc *testCluster) {
				// Isolate a node, and advance the clocks until the leader gives up on it.
				lost := tc.Nodes[2]
				lost.put(tc.NamespaceID, chain(1, 0, 50), 0, onePart)
				tc.waitForClaims()
				tc.Net.Isolate(lost.Index, 3, true)
				time.Sleep(15 * time.Second)
				if scenario.isRemoved {
					if err := tc.Nodes[0].Cluster.RemoveNode(t.Context(), lost.ID, "test"); err != nil {
						t.Fatal(err)
					}
				}
				for range 2 { // the first jump drops the claims; the second may remove the record
					for _, node := range tc.Nodes {
						node.SetSkew(time.Until(node.Now()) + scenario.clockJump)
					}
					time.Sleep(15 * time.Second)
				}

				if scenario.isRemoved {
					tc.Nodes[0].Cluster.Directory().Read(func(s *dirstate.State) {
						if n := len(s.AllNodes()); n != 2 {
							t.Errorf("got %d nodes in the directory, want 2", n)
						}
					})
				}

				// After the partition heals, the node publishes its blocks again.
				tc.Net.Heal()
				tc.Leader()
				tc.waitForClaims()
				tc.Eventually(10*time.Second, "the rejoined node's blocks to be found",
					func() bool { return tc.Nodes[0].fetchablePrefix(tc.NamespaceID, chain(1, 0, 50)) == 50 })
			})
		})
	}
}

// Raft stops replicating to a node that has been down for a day. Its record stays, so that purges name it.
func TestLostNodeKeepsItsRecord(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, func(tc *testCluster) { tc.GracePeriod = time.Minute }, func(t *testing.T, tc *testCluster) {
		tc.waitForClaims()
		i := slices.IndexFunc(tc.Nodes, func(node *testNode) bool { return !node.Cluster.Directory().Status().Voter })
		tc.Nodes[i].Crash()
		time.Sleep(15 * time.Second)
		for range 2 { // the first jump drops the node's claims, and the second must not remove its record
			for _, node := range tc.Running() {
				node.SetSkew(time.Until(node.Now()) + 25*time.Hour)
			}
			time.Sleep(15 * time.Second)
		}

		nodeCount := 0
		leader := tc.Leader()
		leader.Cluster.Directory().Read(func(s *dirstate.State) { nodeCount = len(s.Nodes()) })
		if st := leader.Cluster.Directory().Status(); nodeCount != 4 || st.Replicas != 3 || st.Voters != 3 {
			t.Errorf("%d nodes are known, %d replicas, %d voters, want 4, 3 and 3", nodeCount, st.Replicas, st.Voters)
		}
	})
}

// The leader's refusal of a forwarded command is final.
func TestRefusedCommandIsNotRetried(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		oversizedNamespace := tiertest.Namespace(8)
		oversizedNamespace.Salt = make([]byte, 1<<20)
		for _, node := range tc.Nodes {
			for _, c := range []*kvtierv1.DirectoryCommand{dirstate.PutNamespaceCommand(oversizedNamespace), {}} {
				_, err := node.Cluster.Directory().Propose(t.Context(), c)
				if !errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrUnavailable) {
					t.Errorf("got %v, want only ErrInvalid", err)
				}
			}
		}

		// A refused namespace does not block the next announcement.
		next := tiertest.Namespace(9)
		tc.Nodes[1].Cluster.Announce(oversizedNamespace)
		tc.Nodes[1].Cluster.Announce(next)
		tc.Eventually(time.Second, "the next namespace to be announced", func() (isKnown bool) {
			tc.Nodes[1].Cluster.Directory().Read(func(s *dirstate.State) { _, isKnown = s.Namespace(next.ID()) })
			return isKnown
		})
	})
}

// A namespace expires a day after its last announcement. An announcement that fails without a
// quorum is retried.
func TestNamespaceExpiry(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		isKnown := func(ns *paging.Namespace) (ok bool) {
			tc.Nodes[0].Cluster.Directory().Read(func(s *dirstate.State) { _, ok = s.Namespace(ns.ID()) })
			return ok
		}

		tc.Eventually(5*time.Second, "both namespaces to be announced",
			func() bool { return isKnown(tc.Namespace) && isKnown(tc.twoRankNamespace) })
		unused := tiertest.Namespace(8)
		late := tiertest.Namespace(9)
		tc.Nodes[0].Cluster.Announce(unused)
		tc.Eventually(5*time.Second, "the unused namespace to be announced", func() bool { return isKnown(unused) })

		// Announce a namespace while the node has no quorum.
		tc.Net.Isolate(0, 3, true)
		time.Sleep(5 * time.Second)
		if _, err := tc.Nodes[0].Tiers.RegisterNamespace(late); err != nil {
			t.Fatal(err)
		}

		tc.Nodes[0].Cluster.Announce(late)
		time.Sleep(10 * time.Second)
		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the announcement to be retried", func() bool { return isKnown(late) })

		// Advance the clocks by 26 hours in two-hour steps, announcing only one namespace.
		for range 13 {
			for _, node := range tc.Nodes {
				node.SetSkew(time.Until(node.Now()) + 2*time.Hour)
			}
			for _, node := range tc.Nodes {
				node.Cluster.Announce(tc.Namespace)
			}
			time.Sleep(2 * time.Second)
		}

		tc.Eventually(2*cluster.NamespaceScanInterval, "the unused namespace to expire",
			func() bool { return !isKnown(unused) })
		if !isKnown(tc.Namespace) {
			t.Error("a namespace in use was removed")
		}

		tc.Eventually(2*cluster.NamespaceScanInterval, "a namespace in use to be announced again",
			func() bool { return isKnown(tc.twoRankNamespace) })
	})
}

// A leader that discovers a duplicate of itself leaves the directory with an error but keeps
// serving local blocks. Reports of its own address or of a dead one are ignored.
func TestDuplicateIDAfterStartup(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		leader := tc.WaitForLeader(5 * time.Second)
		hashes := chain(1, 0, 8)
		leader.put(tc.NamespaceID, hashes, 0, onePart)
		tc.waitForClaims()
		const duplicateAddr = "10.0.0.9:7441"
		reportDuplicate := leader.Cluster.Members().(*clustertest.Member).ReportDuplicate
		for _, harmless := range []string{leader.Cluster.PeerAddress(), duplicateAddr} {
			reportDuplicate(harmless)
			time.Sleep(10 * time.Second)
			if err := leader.Cluster.Directory().Err(); err != nil {
				t.Fatalf("duplicate reported at %s: %v", harmless, err)
			}
		}

		// Start a real second process with the leader's ID.
		duplicate, err := peer.OpenMux(peer.MuxConfig{
			ID:      leader.ID,
			Cluster: "test",
			Listen:  duplicateAddr,
			Network: tc.Net.Port(8),
			Resolve: func(ids.NodeID) (string, bool) { return "", false },
			Gossip:  func() string { return "gossip" },
		})
		if err != nil {
			t.Fatal(err)
		}
		defer duplicate.Close()

		reportDuplicate(duplicateAddr)
		tc.Eventually(5*time.Second, "the replica to stop",
			func() bool { return leader.Cluster.Directory().Err() != nil })
		var reason *cluster.DuplicateNodeIDError
		if err := leader.Cluster.Directory().Err(); !errors.As(err, &reason) || reason.Address != duplicateAddr {
			t.Errorf("got replica error %v, want a DuplicateNodeIDError with the duplicate's address", err)
		}

		if n := duplicate.Metrics().Refused["same_node"]; n != 1 {
			t.Errorf("the duplicate refused %d connections from its own ID, want 1", n)
		}

		// The other nodes elect a new leader. The old one refuses proposals but serves its own
		// blocks.
		otherNodes := slices.DeleteFunc(tc.Running(), func(node *testNode) bool { return node == leader })
		tc.Eventually(10*time.Second, "a new leader", func() bool {
			next, ok := otherNodes[0].Cluster.Directory().Leader()
			return ok && next != leader.ID
		})

		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()

		if _, err := otherNodes[0].Cluster.Directory().Propose(ctx, joinCommand(9)); err != nil {
			t.Errorf("proposal on another node: %v", err)
		}
		_, err = leader.Cluster.Directory().Propose(ctx, joinCommand(10))
		if !errors.Is(err, paging.ErrUnavailable) || !errors.As(err, &reason) {
			t.Errorf("proposal on the old leader: got %v, want ErrUnavailable and a DuplicateNodeIDError", err)
		}

		if got := leader.fetchablePrefix(tc.NamespaceID, hashes); got != len(hashes) {
			t.Errorf("the old leader served %d of its own blocks, want %d", got, len(hashes))
		}
	})
}
