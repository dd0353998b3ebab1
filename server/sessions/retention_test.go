package sessions

import (
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// Blocks keep their session's priority while it is on their node. After a migration or a close from
// any node, the priority gets a TTL.
func TestPrioritiesEndWithTheirSession(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]

		const withTTL, withoutTTL = true, false

		// hasPriority returns a condition: all 10 blocks on m have the priority, with or without a
		// TTL.
		hasPriority := func(m *testNode, priority int, hasTTL bool) func() bool {
			return func() bool {
				all, err := m.Tiers.Blocks(tier.BlockQuery{Limit: 100})
				if err != nil || len(all) != 10 {
					t.Fatalf("Blocks returned %d blocks, %v; want 10", len(all), err)
				}
				for _, block := range all {
					if block.Priority != priority || (block.Retained > 0) != hasTTL ||
						block.Retained > residualRetentionTTL {
						return false
					}
				}
				return true
			}
		}

		source.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) { r.Retention = &kvtierv1.Retention{Priority: 70} })
		source.writeAndAppend("s", chainA, 0, 10)
		tc.Eventually(time.Second, "blocks with the priority of their session", hasPriority(source, 70, withoutTTL))
		source.mustMigrate("s", target)
		tc.Eventually(5*time.Second, "the priority on the new owner", hasPriority(target, 70, withoutTTL))
		tc.Eventually(5*time.Second, "a TTL on the old owner", hasPriority(source, 70, withTTL))
		tc.Nodes[2].closeSession("s")
		tc.Eventually(time.Second, "a TTL after the close", hasPriority(target, 70, withTTL))

		// A new session on the same blocks sets a permanent priority again, and Retain clears it.
		target.mustOpen("other",
			func(r *kvtierv1.OpenSessionRequest) { r.Retention = &kvtierv1.Retention{Priority: 80} })
		target.writeAndAppend("other", chainA, 0, 10)
		tc.Eventually(time.Second, "the new session's priority", hasPriority(target, 80, withoutTTL))
		_, err := target.svc.Retain(t.Context(),
			&kvtierv1.RetainSessionRequest{Session: "other", Tenant: "t", Retention: &kvtierv1.Retention{}})
		if err != nil {
			t.Fatal(err)
		}
		tc.Eventually(time.Second, "the priority to be reset", hasPriority(target, 0, withoutTTL))
	})
}
