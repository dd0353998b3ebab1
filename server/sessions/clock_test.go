package sessions

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A node whose clock is a day ahead, and which has come to lead, ends no session that was used
// a moment ago.
func TestLeaderWithAWrongClock(t *testing.T) {
	inWorld(t, 3, func(w *world) { w.ClockSkew = map[int]time.Duration{1: 24 * time.Hour} }, func(t *testing.T, w *world) {
		a, wrong := w.Nodes[2], w.Nodes[1]
		a.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Retention = &kvtierv1.Retention{Ttl: durationpb.New(time.Hour)}
		})
		a.grow("s", 1, 0, 10)
		w.Eventually(time.Minute, "the node with the wrong clock leads", func() bool {
			leader := w.Leader()
			if leader != wrong {
				leader.Cluster.Directory().Relieve(leader.ID)
			}
			return leader == wrong
		})
		time.Sleep(20 * time.Second)
		if names, err := a.names("s"); err != nil || len(names) != 10 {
			t.Errorf("%d names, %v", len(names), err)
		}
		if idle := a.get("s").GetIdle().AsDuration(); idle > time.Minute+time.Minute/4 {
			t.Errorf("it was not used for %v", idle)
		}
	})
}
