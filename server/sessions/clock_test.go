package sessions

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A new leader whose clock is a day ahead does not expire recently used sessions.
func TestLeaderWithAWrongClock(t *testing.T) {
	t.Parallel()
	skewClock := func(tc *testCluster) { tc.ClockSkew = map[int]time.Duration{1: 24 * time.Hour} }
	withCluster(t, 3, skewClock, func(t *testing.T, tc *testCluster) {
		owner, skewed := tc.Nodes[2], tc.Nodes[1]
		owner.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Ttl = durationpb.New(time.Hour)
		})

		owner.writeAndAppend("s", chainA, 0, 10)
		tc.Eventually(time.Minute, "the node with the wrong clock to become leader", func() bool {
			leader := tc.Leader()
			if leader != skewed {
				leader.Cluster.Directory().RetireVoter(leader.ID)
			}
			return leader == skewed
		})

		time.Sleep(20 * time.Second)
		if hashes, err := owner.readHashes("s"); err != nil || len(hashes) != 10 {
			t.Errorf("got %d hashes, %v; want 10", len(hashes), err)
		}
		if idle := owner.getSession("s").GetIdle().AsDuration(); idle > time.Minute+time.Minute/4 {
			t.Errorf("idle time is %v, want at most 75 s despite the leader's clock", idle)
		}
	})
}
