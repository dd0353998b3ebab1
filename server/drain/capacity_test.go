package drain

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// restartWithDisk restarts a node with an empty disk of the given size.
func (m *testNode) restartWithDisk(bytes int64) {
	m.tc.T.Helper()
	m.Crash()
	m.Disk = tiertest.NewMap(bytes)
	m.Start()
	m.tc.Eventually(time.Minute, "the node to rejoin", func() bool {
		for _, other := range m.tc.Running(m) {
			if other.StateOf(m.ID) != nodeUp || !other.Cluster.Reachable(m.ID) || !m.Cluster.Reachable(other.ID) {
				return false
			}
		}
		return true
	})
}

// countHeld counts how many of a chain's first n blocks the node holds.
func (m *testNode) countHeld(chainID, n int) (held int) {
	m.tc.T.Helper()
	parts, _, err := m.Tiers.StoredParts(m.tc.NamespaceID, chain(chainID, n), paging.PartSet{})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	for _, p := range parts {
		if !p.IsEmpty() {
			held++
		}
	}
	return held
}

// checkLeft checks that a drain has left only the given number of blocks, for one cause, and returns their entry.
func checkLeft(t *testing.T, p *dirstate.Plan, cause kvtierv1.LeftCause, blocks int) *kvtierv1.LeftBlocks {
	t.Helper()
	left := p.GetLeft()
	if len(left) != 1 || left[0].Cause != cause || left[0].Tenant != "t" || left[0].Blocks != uint64(blocks) ||
		p.GetRemainingBytes() != uint64(blocks*pageBytes) {
		t.Fatalf("got plan %v, want %d blocks left with %v", p, blocks, cause)
	}
	return left[0]
}

// If the other nodes lack space, the drain moves the start of the chain, and reports exactly the rest.
func TestDrainWithoutRoom(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		target := tc.Running(drained)[0]
		drained.restartWithDisk(tc.DiskMiB << 20)
		target.restartWithDisk(4 << 20)
		drained.put(3, 3000)
		time.Sleep(20 * time.Second) // wait for write-back
		proposal, err := target.runner.ProposeDrain(t.Context(), drained.ID, nil)
		if err != nil || proposal.GetBytes() != 0 || proposal.GetUnplaced()[0].GetBytes() != 3000*pageBytes {
			t.Errorf("got proposal %v and error %v, want all blocks offered and none promised", proposal, err)
		}

		p := target.waitForPlanState(target.startDrain(drained, nil), planDone)
		drained.Crash()
		kept := target.fetch(3, 3000)
		if left := checkLeft(t, p, leftPeersFull, 3000-kept); kept < 950 || left.GetMinIdleMs() < 20_000 {
			t.Errorf("the target has %d blocks, and the drain reports %v", kept, left)
		}
	})
}

// Blocks on the drained node's disk are on another disk when the drain ends.
func TestDrainWaitsForDisks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		target := tc.Running(drained)[0]
		drained.createSession("a", 1, 40)
		drained.put(3, 300)
		time.Sleep(20 * time.Second) // wait for write-back
		drained.put(4, 100)
		target.fetch(4, 100) // these are only in RAM on both nodes
		time.Sleep(9 * time.Second)
		target.waitForPlanState(target.startDrain(drained, nil), planDone)
		drained.Crash()
		target.Crash()
		target.Start()
		for c, n := range map[int]int{1: 40, 3: 300} {
			if got := target.countHeld(c, n); got != n {
				t.Errorf("%d of %d blocks of chain %d survived the crash of both nodes", got, n, c)
			}
		}
	})
}

// A drain moves the backups of session hashes off the node.
func TestDrainOfTheBackup(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader := tc.Leader()
		for _, name := range []string{"s0", "s1", "s2", "s3", "s4", "s5"} {
			leader.createSession(name, 10+int(name[1]), 20)
		}

		backupOf := func(name string) (id [16]byte) {
			leader.Cluster.Directory().Read(func(s *dirstate.State) {
				rec, _ := s.Session("t/" + name)
				id = toNodeID(rec.GetBackup())
			})
			return id
		}

		// Let every session get a backup, then drain the node that backs up s0. The first byte of a
		// test node's ID is its index plus 1.
		time.Sleep(40 * time.Second)
		drained := tc.Nodes[backupOf("s0")[0]-1]
		leader.waitForPlanState(leader.startDrain(drained, &kvtierv1.PlanOptions{}), planDone)
		for _, name := range []string{"s0", "s1", "s2", "s3", "s4", "s5"} {
			if id := backupOf(name); id == drained.ID || id == ([16]byte{}) {
				t.Errorf("the backup of session %s is on node %x, want a node other than the drained one", name, id[:1])
			}
		}
	})
}

// A full target evicts its own cold blocks to accept the drained ones.
func TestDrainToAFullNode(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		target := tc.Running(drained)[0]
		for c := range 10 { // fill the target with blocks that, unlike the incoming ones, have had hits
			target.put(10+c, 400)
			for range 3 {
				time.Sleep(20 * time.Second)
				target.fetch(10+c, 400)
			}
		}

		time.Sleep(time.Second)
		drained.put(3, 2500)
		time.Sleep(5 * time.Minute)
		p := target.waitForPlan(target.startDrain(drained, nil), 10*time.Minute)
		t.Logf("%v: %s; the target has %d blocks", p.GetState(), p.GetReason(), target.countHeld(3, 2500))
		if p.GetState() != planDone || target.countHeld(3, 2500) != 2500 {
			t.Errorf("the drain is %v (%s), want done with all 2500 blocks copied", p.GetState(), p.GetReason())
		}
	})
}

// A peer that falls silent during a flush is unreachable. Taking it for a failing disk would give the blocks up.
func TestDrainSurvivesAPartitionDuringAFlush(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		leader, drained := tc.Leader(), tc.Follower()
		drained.put(3, 100)
		time.Sleep(20 * time.Second) // wait for write-back
		for _, m := range tc.Running(drained) {
			m.FaultyDisk.SetStore(
				func(context.Context, []storage.Page) error { time.Sleep(2 * time.Second); return nil },
			)
		}

		id := leader.startDrain(drained, nil)
		time.Sleep(1500 * time.Millisecond)
		tc.Net.Isolate(drained.Index, len(tc.Nodes), true)
		time.Sleep(flushTimeout + callTimeout)
		tc.Net.Heal()
		if p := leader.waitForPlanState(id, planDone); p.GetRemainingBytes() != 0 {
			t.Errorf("the drain ended with %q", p.GetReason())
		}
	})
}

// A node that has just restarted does not know all of its blocks yet, so its drain waits for the disks.
func TestDrainWaitsForALoadingDisk(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		target, drained := tc.Leader(), tc.Follower()
		drained.AbsentDisk = true
		drained.restartWithDisk(tc.DiskMiB << 20)
		p := target.waitForPlanState(target.startDrain(drained, &kvtierv1.PlanOptions{DeadlineMs: 10_000}), planFailed)
		if !strings.Contains(p.GetReason(), "a disk is still loading") {
			t.Errorf("the drain ended with %q", p.GetReason())
		}
	})
}

// Unreadable blocks are reported as lost.
func TestDrainOfABrokenDisk(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.createSession("a", 1, 40)
		drained.put(3, 300)
		time.Sleep(20 * time.Second) // wait for write-back
		drained.Crash()              // so that the blocks are only on its disk
		unreadableHashes := slices.Concat(chain(3, 300)[100:110], chain(1, 40)[20:23])
		drained.LoadFault = func(_ context.Context, p storage.Page) error {
			if slices.Contains(unreadableHashes, p.ID.Hash) {
				return paging.ErrIO
			}
			return nil
		}

		drained.Start()
		tc.Eventually(time.Minute, "the node to rejoin", func() bool {
			return otherNodes[0].StateOf(drained.ID) == nodeUp && otherNodes[0].Cluster.Reachable(drained.ID) &&
				drained.Cluster.Reachable(otherNodes[0].ID)
		})

		time.Sleep(5 * time.Second)
		p := otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone)
		checkLeft(t, p, leftUnreadable, len(unreadableHashes))

		if n := otherNodes[0].fetch(3, 300); n != 100 {
			t.Errorf("fetched a prefix of %d blocks, want 100", n)
		}
	})
}

// Sessions leave a node whose disk fails all reads. The drain reports the blocks as left.
func TestDrainWithUnreadableDisk(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		drained.createSession("a", 1, 40)
		time.Sleep(20 * time.Second) // wait for write-back
		drained.Crash()              // so that the blocks are only on its disk
		drained.LoadFault = func(context.Context, storage.Page) error { return paging.ErrUnavailable }
		drained.Start()
		tc.Eventually(time.Minute, "the node to rejoin", func() bool {
			return otherNodes[0].StateOf(drained.ID) == nodeUp && otherNodes[0].Cluster.Reachable(drained.ID) &&
				drained.Cluster.Reachable(otherNodes[0].ID)
		})

		time.Sleep(5 * time.Second)
		checkLeft(
			t,
			otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, nil), planDone),
			leftUnreadable,
			40,
		)
		if otherNodes[0].owner("a") == drained {
			t.Error("the session has not moved")
		}
	})
}

// Beside a node without disks, a drain puts what it can on the other disk, and the rest in that node's RAM.
func TestDrainPrefersTargetsWithDisks(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	const sessionChain, plainChain, blocks = 1, 2, 200
	for name, test := range map[string]struct {
		prepare       func(withDisk, diskless *testNode)
		fitsOnTheDisk bool
	}{
		"room on the disk": {func(_, _ *testNode) {}, true},
		"copies in RAM": {func(_, diskless *testNode) {
			diskless.put(plainChain, blocks)
		}, true},
		"small disk": {func(withDisk, _ *testNode) { withDisk.restartWithDisk(1 << 20) }, false},
		"failing disk": {func(withDisk, _ *testNode) {
			withDisk.FaultyDisk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrIO })
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 3, func(t *testing.T, tc *testCluster) {
				drained, diskless, withDisk := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
				diskless.restartWithDisk(0)
				test.prepare(withDisk, diskless)
				drained.createSession("a", sessionChain, blocks)
				drained.put(plainChain, blocks)
				time.Sleep(20 * time.Second) // wait for write-back

				diskless.waitForPlanState(diskless.startDrain(drained, nil), planDone)
				drained.Crash()
				reader := diskless
				if test.fitsOnTheDisk {
					if owner := diskless.owner("a"); owner != withDisk {
						t.Errorf("the session is on node %d", owner.Index)
					}
					time.Sleep(time.Second) // for the flush of blocks that the other node has confirmed
					diskless.Crash()
					withDisk.Crash()
					withDisk.Start()
					reader = withDisk
				}
				for _, c := range []int{sessionChain, plainChain} {
					if got := reader.fetch(c, blocks); got != blocks {
						t.Errorf("%d of %d blocks of chain %d hit", got, blocks, c)
					}
				}
			})
		})
	}
}
