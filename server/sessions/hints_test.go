package sessions

import (
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// hint sends a hint about a session to this node, and returns the blocks that it has affected.
func (m *testNode) hint(tenant, session string, ended bool) (uint64, error) {
	resp, err := m.svc.Hint(m.tc.T.Context(), &kvtierv1.HintSessionRequest{
		Tenant: tenant, Session: session, Ended: ended, Ttl: durationpb.New(time.Minute),
	})
	return resp.GetAffectedBlocks(), err
}

// Any node can have the owner prefetch a session, but only within the tenant's budget.
func TestSessionThatReturnsSoonIsPrefetched(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(tc *testCluster) { tc.RAMMiB = 1 }, func(t *testing.T, tc *testCluster) {
		owner, other := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 200)
		inRAM := func() int {
			blocks, err := owner.Tiers.Blocks(tier.BlockQuery{Tier: paging.TierRAM, Limit: 1000})
			if err != nil {
				t.Fatal(err)
			}
			return len(blocks)
		}
		if _, err := owner.Tiers.Demote(tc.NamespaceID, chain(chainA, 0, 200), paging.TierRAM); err != nil {
			t.Fatal(err)
		}
		tc.Eventually(time.Minute, "the blocks to leave RAM", func() bool { return inRAM() == 0 })

		if _, err := other.hint("another-tenant", "s", false /* ended */); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("another tenant's hint returned %v, want not found", err)
		}
		affected, err := other.hint("t", "s", false /* ended */)
		if want := uint64(owner.Tiers.RAMBytes() / 4 / pageBytes); err != nil || affected != want {
			t.Fatalf("the hint affected %d blocks, %v; want a quarter of RAM: %d", affected, err, want)
		}
		tc.Eventually(time.Minute, "the blocks to reach RAM", func() bool { return inRAM() == int(affected) })
	})
}

// An ended session is closed, and loses the value of the blocks that only it has used.
func TestEndedSessionIsLowered(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, other := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 5)
		owner.pin(chain(chainA, 0, 5))() // its own next turn

		// Another prompt shares its first two blocks.
		owner.writePages(slices.Concat(chain(chainA, 0, 2), chain(chainA+1, 2, 1)), 0)

		if affected, err := other.hint("t", "s", true /* ended */); err != nil || affected != 3 {
			t.Errorf("the hint affected %d blocks, %v; want 3", affected, err)
		}
		blocks, err := owner.Tiers.Blocks(tier.BlockQuery{Limit: 100})
		priorities := make([]int, 5)
		for _, b := range blocks {
			if i := slices.Index(chain(chainA, 0, 5), b.ID.Hash); i >= 0 {
				priorities[i] = b.Priority
			}
		}
		if want := []int{0, 0, -1, -1, -1}; err != nil || !slices.Equal(priorities, want) {
			t.Errorf("priorities %v, %v; want %v", priorities, err, want)
		}
		if _, err := owner.hint("t", "s", true /* ended */); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("a second hint returned %v, want not found", err)
		}
	})
}

func TestEndedSessionSparesPriorities(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 5)
		owner.mustRetain(chain(chainA, 0, 3), 1)

		affected, err := owner.hint("t", "s", true /* ended */)
		if spared := owner.countWithPriority(1); err != nil || affected != 2 || spared != 3 {
			t.Errorf("the hint affected %d blocks and spared %d, %v; want 2 and 3", affected, spared, err)
		}
	})
}
