package sessions

import (
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// The audit log names the requester of a forwarded migration, a migration on open, a takeover and a
// forced close.
func TestRequesterIsAudited(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA := tc.Nodes[0]
		nodeB := tc.Nodes[1]
		nodeC := tc.Nodes[2]

		// requesterOf returns the requester in the latest audit record of an action.
		requesterOf := func(action string) string {
			t.Helper()
			var requester string
			tc.Eventually(10*time.Second, action, func() bool {
				nodeA.Cluster.Directory().Read(func(s *dirstate.State) {
					s.Audit(func(r *dirstate.AuditRecord) {
						if r.GetAction() == action {
							requester = r.GetRequester()
						}
					})
				})
				return requester != ""
			})
			return requester
		}

		awaitAudited := func(action, requester string) {
			t.Helper()
			tc.Eventually(10*time.Second, action+" by "+requester,
				func() bool { return requesterOf(action) == requester })
		}

		nodeB.mustOpen("s", nil)
		nodeB.writeAndAppend("s", chainA, 0, 20)
		p, _, err := nodeA.migrate("s", nodeC,
			func(r *kvtierv1.MigrateSessionRequest) { r.Requester, r.FollowsRequest = "maria", true })
		if err != nil || p.GetOwner() == nil {
			t.Fatalf("migrate = %v, %v; want a new owner", p, err)
		}

		awaitAudited("session moved", "maria")
		nodeB.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
			r.Requester = "engine of t"
		})

		awaitAudited("session moved", "engine of t")
		tc.awaitOwner("s", nodeB)
		nodeB.Crash()
		tc.Eventually(30*time.Second, "the takeover to succeed", func() bool {
			_, err := nodeC.open("s", func(r *kvtierv1.OpenSessionRequest) { r.Requester = "another engine of t" })
			return err == nil
		})

		awaitAudited("session taken over", "another engine of t")
		_, err = nodeA.svc.CloseSession(t.Context(),
			&kvtierv1.CloseSessionRequest{Session: "s", Tenant: "t", Requester: "paul"})
		if err != nil {
			t.Fatal(err)
		}
		awaitAudited("session closed by force", "paul")
	})
}
