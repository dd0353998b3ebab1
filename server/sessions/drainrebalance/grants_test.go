package drainrebalance

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// A node of withGrants has room for 1024 blocks, and may grant half of them. Chain 1 is the granted prompt.
const grantedBlocks = 400

const grantsGracePeriod = 30 * time.Second

func withGrants(t *testing.T, nodes int, diskMiB int64, test func(*testing.T, *testNode, []*testNode)) {
	synctest.Test(t, func(t *testing.T) {
		tc := &testCluster{clustertest.New[*testNode](t)}
		tc.DiskMiB, tc.TickTiers, tc.MaxClaims = diskMiB, true, 96
		tc.GracePeriod = grantsGracePeriod
		if diskMiB > 0 {
			tc.RAMMiB = 2
		}
		tc.Start(nodes, func(base *clustertest.Node) *testNode {
			m := &testNode{Node: base, tc: tc, fs: vfs.NewMem()}
			base.NewServices = m.newServices
			return m
		})
		tc.WaitReady()

		drained := tc.Follower()
		drained.putGranted(1, grantedBlocks)
		time.Sleep(10 * time.Second)
		test(t, drained, tc.Running(drained))
	})
}

func (m *testNode) grant(chainID, n int) tier.Refusal {
	result, err := m.Tiers.Grant(m.tc.NamespaceID, chain(chainID, n), time.Hour, 0)
	if err != nil {
		m.tc.T.Fatal(err)
	}
	return result.Refusal
}

func (m *testNode) putGranted(chainID, n int) {
	if refusal := m.grant(chainID, n); refusal != tier.NotRefused {
		m.tc.T.Fatalf("the grant was refused: %v", refusal)
	}
	m.put(chainID, n)
}

func (m *testNode) grants() []tier.BlockSettings {
	return m.Tiers.Grants(m.tc.NamespaceID, chain(1, grantedBlocks))
}

// flood writes twice a node's space, in more runs than the directory can list, and with the highest priority.
func (m *testNode) flood(firstChain int) {
	for c := firstChain; c < firstChain+128; c++ {
		m.write(c, 0, 16)
		m.Tiers.Retain(m.tc.NamespaceID, chain(c, 16), paging.Retention{Priority: 100}, tier.RetainReplace)
		time.Sleep(20 * time.Millisecond)
	}
}

func (m *testNode) delayDisk(d time.Duration) {
	until := time.Now().Add(d)
	m.FaultyDisk.SetStore(func(ctx context.Context, _ []storage.Page) error {
		sleep(ctx, time.Until(until))
		return ctx.Err()
	})
}

func TestDrainHandsGrantsOver(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, test := range map[string]struct {
		diskMiB int64
		prepare func(peer *testNode)
	}{
		"full peers":          {4, func(m *testNode) { m.flood(1000) }},
		"full peers, no disk": {0, func(m *testNode) { m.flood(1000) }},
		"existing copies":     {4, func(m *testNode) { m.put(1, grantedBlocks) }},
		"half a share each":   {4, func(m *testNode) { m.putGranted(2+m.Index, 300) }},
		"lagging disks":       {4, func(m *testNode) { m.delayDisk(12 * time.Second) }},
	} {
		t.Run(name, func(t *testing.T) {
			withGrants(t, 3, test.diskMiB, func(t *testing.T, drained *testNode, peers []*testNode) {
				test.prepare(peers[0])
				test.prepare(peers[1])
				plan := peers[0].startDrain(drained, nil)
				peers[0].flood(2000)
				peers[0].waitForPlanState(plan, planDone)

				if u := drained.Tiers.Tenants()[0].Grants; u.Tokens != 0 || u.BrokenTokens != 0 {
					t.Errorf("the drained node's grants are %+v, want none held or broken", u)
				}
				if got := drained.grant(9, 1); got != tier.RefusedDraining {
					t.Errorf("the drained node answers a grant with %q", got)
				}
				drained.Crash()

				peers[0].flood(3000)
				peers[1].flood(4000)
				got := len(peers[0].grants()) + len(peers[1].grants())
				if got < grantedBlocks || (got > grantedBlocks && name != "lagging disks") {
					t.Errorf("the peers have %d grants, want %d", got, grantedBlocks)
				}
				for _, m := range []*testNode{peers[1], peers[0]} {
					if got := m.fetch(1, grantedBlocks); got != grantedBlocks {
						t.Errorf("%d of %d blocks hit on node %d", got, grantedBlocks, m.Index)
					}
				}
			})
		})
	}
}

func TestDrainFailsWithUnplacedGrants(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, prepare := range map[string]func(drained, peer *testNode){
		"no share":        func(_, peer *testNode) { peer.putGranted(2, 500) },
		"never delivered": func(drained, _ *testNode) { drained.grant(2, 1) },
		"only a copy": func(_, peer *testNode) {
			peer.putGranted(2, 500)
			peer.put(1, grantedBlocks)
		},
		"refused namespace": func(drained, peer *testNode) {
			ns, tc := *peer.tc.Namespace, peer.tc
			for i, err := 0, error(nil); err == nil; i++ {
				ns.Salt = fmt.Append(nil, i)
				_, err = peer.Tiers.RegisterNamespace(new(ns))
			}
			tc.NamespaceID, _ = drained.Tiers.RegisterNamespace(&ns)
			drained.putGranted(2, 4)
			tc.NamespaceID = tc.Namespace.ID()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGrants(t, 2, 4, func(t *testing.T, drained *testNode, peers []*testNode) {
				prepare(drained, peers[0])
				plan := peers[0].startDrain(drained, nil)
				reason := peers[0].waitForPlanState(plan, planFailed).GetReason()
				if got := len(drained.grants()); got != grantedBlocks || !strings.Contains(reason, "grant") {
					t.Errorf("the node has %d grants after %q, want all, and as the reason", got, reason)
				}
			})
		})
	}
}

// A power loss can destroy both a granted block and a mirrored one. The grant then fails several attempts, and the
// drain must not wait for the mirror in each: it would outlast waitForPlanState.
func TestDrainWaitsForALostMirrorOnce(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	withGrants(t, 3, 4, func(t *testing.T, drained *testNode, peers []*testNode) {
		drained.grant(2, 1)
		drained.createEvicted("a", 3, 4)
		open := &kvtierv1.OpenSessionRequest{
			Session: "a", Tenant: "t", NamespaceId: drained.tc.NamespaceID[:], Mirror: true,
		}
		if _, err := drained.sessionService.Open(t.Context(), open); err != nil {
			t.Fatal(err)
		}

		reason := peers[0].waitForPlanState(peers[0].startDrain(drained, nil), planFailed).GetReason()
		if !strings.Contains(reason, "1 granted block") || !strings.Contains(reason, "1 mirrored session") {
			t.Errorf("the drain reports %q, want both the grant and the mirror", reason)
		}
	})
}

// A busy node confirms its grants for the last time at the deadline. If it is the leader, its successor ends the drain
// well after that.
func TestBriefRefusalOfGrantsDoesNotFailADrain(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for _, isLeader := range []bool{false, true} {
		withGrants(t, 4, 0, func(t *testing.T, drained *testNode, peers []*testNode) {
			const deadlineMs = 14_000
			options := &kvtierv1.PlanOptions{NodeBytesPerSecond: 50 * pageBytes, DeadlineMs: deadlineMs}
			if isLeader {
				drained = drained.tc.Leader()
				peers = drained.tc.Running(drained)
				drained.putGranted(1, grantedBlocks)
				options.NodeBytesPerSecond /= 2 // a peer has the granted blocks already
			}
			drained.put(2, 500)
			plan := peers[0].startDrain(drained, options)

			time.Sleep(deadlineMs*time.Millisecond - time.Second)
			for _, m := range peers {
				for _, b := range m.Tiers.GrantedBlocks() {
					m.Tiers.EndGrants([]paging.BlockID{b.ID})
				}
			}
			for range 9000 {
				for _, m := range peers {
					m.Tiers.SetDraining(true) // the node resets this once a second
				}
				time.Sleep(time.Millisecond)
			}

			peers[0].waitForPlanState(plan, planDone)
			if got := len(peers[0].grants()) + len(peers[1].grants()) + len(peers[2].grants()); got < grantedBlocks {
				t.Errorf("the peers have %d grants, want %d", got, grantedBlocks)
			}
		})
	}
}

func TestOnlyHitsRenewAMovedGrant(t *testing.T) {
	t.Parallel()
	withGrants(t, 3, 4, func(t *testing.T, drained *testNode, peers []*testNode) {
		// The drain also waits for a prompt that is still being computed.
		drained.grant(2, 4)
		plan := peers[0].startDrain(drained, nil)
		time.Sleep(5 * time.Second)
		drained.write(2, 0, 4)
		peers[0].waitForPlanState(plan, planDone)
		drained.Crash()
		if got := len(peers[0].Tiers.GrantedBlocks()) + len(peers[1].Tiers.GrantedBlocks()); got != grantedBlocks+4 {
			t.Errorf("the peers have %d grants", got)
		}

		if got := time.Hour - peers[0].grants()[0].GrantRemaining; got < 14*time.Second || got > 30*time.Second {
			t.Errorf("%v of the grant have passed after the drain, want about 15 s", got)
		}
		peers[1].fetch(1, grantedBlocks)
		if got := peers[0].grants()[0].GrantRemaining; got < time.Hour-time.Second {
			t.Errorf("%v remain after a peer's hit", got)
		}
	})
}

func TestGrantsOfALostNodeAreCountedOnce(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, test := range map[string]struct {
		event        func(holder, peer *testNode)
		brokenBlocks int64
	}{
		"follower lost": {func(holder, _ *testNode) { holder.Crash() }, grantedBlocks},
		"leader lost": {func(holder, _ *testNode) {
			holder.tc.Leader().putGranted(2, 7)
			time.Sleep(5 * time.Second)
			holder.tc.Leader().Crash()
		}, 7},
		"restarted": {func(holder, _ *testNode) {
			holder.Shutdown()
			time.Sleep(grantsGracePeriod * 2 / 3)
			holder.Start()
		}, 0},
		"drained": {func(holder, peer *testNode) {
			peer.waitForPlanState(peer.startDrain(holder, nil), planDone)
			holder.Crash()
		}, 0},
	} {
		t.Run(name, func(t *testing.T) {
			withGrants(t, 3, 4, func(t *testing.T, holder *testNode, peers []*testNode) {
				test.event(holder, peers[0])
				time.Sleep(2 * grantsGracePeriod)

				var got int64
				for _, m := range holder.tc.Running() {
					got += m.Tiers.Tenants()[0].Grants.BrokenTokens
				}
				if want := test.brokenBlocks * int64(holder.tc.Namespace.Layout.BlockTokens); got != want {
					t.Errorf("%d tokens count as broken, want %d", got, want)
				}
			})
		})
	}
}
