package cluster_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/tier"
)

func setLimits(q tier.Quota, nodes ...*testNode) {
	for _, node := range nodes {
		if err := node.Tiers.SetQuotas(map[string]tier.Quota{node.tc.Namespace.Tenant: q}); err != nil {
			node.tc.T.Fatal(err)
		}
	}
}

// copyPrompt sends a prompt of writePrompts to another node's disk.
func (node *testNode) copyPrompt(id int, to *testNode) error {
	blocks := make([]cluster.Block, promptBlocks)
	for i, hash := range chain(id, 0, promptBlocks) {
		blocks[i] = cluster.Block{
			Namespace: node.tc.Namespace, Hash: hash, Parts: paging.PartsOf(0), Position: uint32(i),
		}
	}
	return node.Cluster.Copy(node.tc.T.Context(), blocks, cluster.CopyOptions{
		To: to.ID, Tier: paging.TierNVMe,
		OnBatch: func(int, int64, []paging.Reason) error { return nil },
	})
}

func (tc *testCluster) expectPromptsOnEach(prompts int64) {
	tc.T.Helper()
	for _, node := range tc.Nodes {
		if got := node.Tiers.Metrics().Blocks; got != prompts*promptBlocks {
			tc.T.Errorf("node %d has %d blocks, want %d", node.Index, got, prompts*promptBlocks)
		}
	}
}

func TestCopiesKeepTheirAge(t *testing.T) {
	withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
		from, to := tc.Nodes[0], tc.Nodes[1]
		setLimits(tier.Quota{MaxAge: 20 * time.Second}, from, to)
		writePrompts(0, 5, from)
		time.Sleep(10 * time.Second)

		_, err := to.Tiers.Prefetch(tier.PrefetchRequest{
			Namespace: tc.NamespaceID, Hashes: chain(0, 0, promptBlocks), Deadline: time.Now().Add(time.Hour),
		})
		if err := errors.Join(err,
			from.copyPrompt(1, to),
			from.copyPrompt(2, to),
			from.copyPrompt(3, to),
		); err != nil {
			t.Fatal(err)
		}
		to.Read(chain(4, 0, promptBlocks)) // only this is a use, on both nodes

		time.Sleep(5 * time.Second)
		tc.expectPromptsOnEach(5)
		time.Sleep(6 * time.Second)
		tc.expectPromptsOnEach(1)
		time.Sleep(10 * time.Second)
		tc.expectPromptsOnEach(0)
	})
}

func TestSpillsKeepTheirAge(t *testing.T) {
	withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
		setLimits(tier.Quota{MaxAge: 30 * time.Second}, tc.Nodes...)
		writePrompts(0, 24, tc.Nodes[0])
		time.Sleep(15 * time.Second)
		writePrompts(24, 48, tc.Nodes[0])
		if got := tc.storedPrompts(0, 48); got != 48 {
			t.Errorf("%d prompts are stored, want all", got)
		}

		time.Sleep(11 * time.Second)
		if old, young := tc.storedPrompts(0, 24), tc.storedPrompts(24, 48); old != 0 || young != 24 {
			t.Errorf("%d old and %d young prompts are stored", old, young)
		}
	})
}

func TestLessStrictPeersGetNoPages(t *testing.T) {
	withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
		from, to, strict := tc.Nodes[0], tc.Nodes[1], tier.Quota{MaxAge: time.Hour, RAMOnly: true}
		setLimits(strict, from)
		for id, q := range []tier.Quota{
			{}, {MaxAge: time.Hour}, {RAMOnly: true}, {MaxAge: 2 * time.Hour, RAMOnly: true}, strict,
		} {
			setLimits(q, to)
			writePrompts(2*id, 2*id+2, from)
			tc.waitForClaims()

			err := from.copyPrompt(2*id, to)
			hits, problems := to.Read(chain(2*id+1, 0, promptBlocks)), from.Cluster.LaxPeers()
			if isLax := q != strict; isLax != (err != nil) || isLax != (hits == 0) || isLax != (len(problems) > 0) {
				t.Errorf("with %+v: copy: %v, %d hits, problems %q", q, err, hits, problems)
			}
		}

		time.Sleep(15 * time.Second)
		if pages := to.Disk.Usage().Pages; pages != 0 {
			t.Errorf("%d pages are on the peer's disk", pages)
		}
	})
}
