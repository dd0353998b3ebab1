package cluster_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// heldPrompt is a prompt that one node holds, and another is about to save.
type heldPrompt struct {
	*testCluster
	holder, saver *testNode
	req           tier.ReserveRequest
}

func withHeldPrompt(t *testing.T, configure func(*testCluster), test func(p *heldPrompt)) {
	t.Helper()
	withCluster(t, 3, configure, func(_ *testing.T, tc *testCluster) {
		p := &heldPrompt{testCluster: tc, saver: tc.Leader(), holder: tc.Follower()}
		p.req.Hashes = chain(0, 0, promptBlocks)
		writePrompts(0, 1, p.holder)
		time.Sleep(5 * time.Second)
		tc.waitForClaims()
		test(p)
	})
}

// save returns the blocks of the prompt that the saver has after saving it.
func (p *heldPrompt) save() int {
	p.saver.Save(p.req, clustertest.Page)
	return p.stored()
}

func (p *heldPrompt) stored() (count int) {
	held, _, err := p.saver.Tiers.StoredParts(p.NamespaceID, p.req.Hashes, paging.PartSet{})
	p.check(err)
	for _, parts := range held {
		count += parts.Len()
	}
	return count
}

func (p *heldPrompt) check(err error) {
	if p.T.Helper(); err != nil {
		p.T.Fatal(err)
	}
}

func TestSaveSkipsWhatAPeerKeeps(t *testing.T) {
	t.Parallel()
	withHeldPrompt(t, withDisks, func(p *heldPrompt) {
		const saves = 20
		for range saves {
			p.save()
			time.Sleep(time.Second)
		}
		stored, skipped := p.stored(), p.saver.Tiers.Metrics().SkippedBlocks
		if stored != 0 || skipped != saves*promptBlocks {
			p.T.Errorf("%d saves stored %d blocks and skipped %d", saves, stored, skipped)
		}
	})
}

// The holder has disks, but RAM is this tenant's last tier.
func TestSaveSkipsForARAMOnlyTenant(t *testing.T) {
	t.Parallel()
	withHeldPrompt(t, withDisks, func(p *heldPrompt) {
		for _, node := range p.Nodes {
			p.check(node.Tiers.SetQuotas(map[string]tier.Quota{"t": {RAMOnly: true}}))
		}
		p.req.Hashes = chain(1, 0, promptBlocks)
		writePrompts(1, 2, p.holder)
		time.Sleep(5 * time.Second)
		if stored := p.save(); stored != 0 {
			p.T.Errorf("stored %d of %d blocks", stored, promptBlocks)
		}
	})
}

// Otherwise the holder would evict a prefix that is in use, and that no other node has.
func TestHolderLearnsOfUses(t *testing.T) {
	t.Parallel()
	withHeldPrompt(t, withDisks, func(p *heldPrompt) {
		hit := tier.FetchRequest{Namespace: p.NamespaceID, Hashes: p.req.Hashes}
		touch := func() { p.check(p.saver.Tiers.Touch(hit)) }
		for i, use := range []func(){func() { p.save() }, touch} {
			time.Sleep(time.Minute)
			usedAt := time.Now().Unix()
			use()
			time.Sleep(time.Second)
			state := p.holder.Tiers.BlockState(paging.BlockID{Namespace: p.NamespaceID, Hash: p.req.Hashes[0]})
			if int64(state.LastUsed) != usedAt || p.stored() != 0 {
				p.T.Errorf("use %d was at %d, but the holder's last is at %d", i, usedAt, state.LastUsed)
			}
		}
	})
}

// retain gives the prompt a priority on the saver.
func (p *heldPrompt) retain() {
	_, err := p.saver.Tiers.Retain(p.NamespaceID, p.req.Hashes, paging.Retention{Priority: 50}, tier.RetainRaise)
	p.check(err)
}

// Some adapters name only a batch's parent, and not its position.
func TestSkippedBatchesFormOneChain(t *testing.T) {
	t.Parallel()
	withHeldPrompt(t, withDisks, func(p *heldPrompt) {
		head, tail := p.req.Hashes[:8], p.req.Hashes[8:]
		p.saver.Save(tier.ReserveRequest{Hashes: head}, clustertest.Page)
		p.saver.Save(tier.ReserveRequest{Hashes: tail, Parent: head[7]}, clustertest.Page)
		p.retain()
		p.Eventually(time.Second, "a local copy", func() bool { return p.stored() == promptBlocks })
	})
}

func TestSaveStoresDespiteAClaim(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(p *heldPrompt){
		"local":       func(p *heldPrompt) { p.req.Local = true },
		"durable":     func(p *heldPrompt) { p.req.Durable = true },
		"handover":    func(p *heldPrompt) { p.req.Handover = true },
		"dead holder": func(p *heldPrompt) { p.holder.Crash() },
		"slow holder": func(p *heldPrompt) { p.Net.SetDelay(p.holder.Index, p.saver.Index, 3*time.Second) },
		"stale claim": func(p *heldPrompt) {
			_, err := p.holder.Tiers.Drop(p.NamespaceID, p.req.Hashes)
			p.check(err)
		},
		"fenced holder":   func(p *heldPrompt) { p.holder.Fence() },
		"draining holder": func(p *heldPrompt) { p.markDraining(p.holder) },
		"failed load": func(p *heldPrompt) {
			p.Net.SetDelay(p.holder.Index, p.saver.Index, 50*time.Millisecond)
			p.saver.fetch(tier.FetchRequest{Namespace: p.NamespaceID, Hashes: p.req.Hashes}, 10*time.Millisecond)
			time.Sleep(time.Second)

			// The pages may have arrived after the deadline, and a full node would have evicted them again.
			_, err := p.saver.Tiers.Drop(p.NamespaceID, p.req.Hashes)
			p.check(err)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withHeldPrompt(t, withDisks, func(p *heldPrompt) {
				prepare(p)
				if stored := p.save(); stored != promptBlocks {
					p.T.Errorf("stored %d of %d blocks", stored, promptBlocks)
				}
			})
		})
	}
}

func TestPromiseAfterASkippedSave(t *testing.T) {
	t.Parallel()
	t.Run("priority fetches", func(t *testing.T) {
		withHeldPrompt(t, withDisks, func(p *heldPrompt) {
			p.save()
			p.retain()
			p.Eventually(time.Second, "a local copy", func() bool { return p.stored() == promptBlocks })
		})
	})
	t.Run("priority reports a dead holder", func(t *testing.T) {
		withHeldPrompt(t, withDisks, func(p *heldPrompt) {
			p.save()
			p.holder.Crash()
			p.retain()
			p.Eventually(3*time.Minute, "the loss to be counted", func() bool {
				return p.saver.Tiers.Metrics().AbandonedRefetches == 1
			})
		})
	})
}

// Two full nodes hold pieces of conversations, and one gets twice the other's writes. That is within the usual margin
// for spills, yet without disks they should evict at about the same age.
func TestScatteredNodesSpillEarly(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for name, test := range map[string]struct {
		diskMiB                int64
		isScattered, wantSpill bool
	}{
		"scattered": {0, true, true},
		"whole":     {0, false, false},
		"disks":     {2, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			sized := func(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = 2, test.diskMiB, 1<<30 }
			withCluster(t, 2, sized, func(t *testing.T, tc *testCluster) {
				const conversations, shortTurn = 480, 2
				var spilledBefore int64
				for id := range conversations {
					if id == conversations/2 {
						spilledBefore = tc.Nodes[0].spilledBytes()
					}
					length := 0
					for turn := range 2 {
						node := (id + turn) % 2
						blocks := (2 - node) * shortTurn
						if length += blocks; test.isScattered {
							tc.serveInChunks(node, chain(id, 0, length))
						} else {
							tc.serveInChunks(node, chain(2*id+turn, 0, blocks))
						}
						time.Sleep(100 * time.Millisecond)
					}
				}

				spilled, written := (tc.Nodes[0].spilledBytes()-spilledBefore)/pageBytes, int64(conversations*shortTurn)
				if (10*spilled > written) != test.wantSpill {
					t.Errorf("the busier node spilled %d of its last %d blocks", spilled, written)
				}
			})
		})
	}
}

// markDraining cordons a node, without moving anything.
func (tc *testCluster) markDraining(node *testNode) {
	tc.T.Helper()
	_, err := tc.Leader().Cluster.Directory().Propose(tc.T.Context(), &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
			Node:        node.ID[:],
			Incarnation: uint64(node.Incarnation),
			State:       kvtierv1.NodeState_NODE_STATE_DRAINING,
		}},
	})
	if err != nil {
		tc.T.Fatal(err)
	}
}
