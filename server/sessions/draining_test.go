package sessions

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A draining node rejects new and incoming sessions but keeps serving its own.
func TestDrainingNodeTakesNoSession(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		a.mustOpen("s", nil)
		a.grow("s", 1, 0, 10)
		b.mustOpen("own", nil)
		draining := &kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
				Node: b.ID[:], Incarnation: uint64(b.Incarnation), State: kvtierv1.NodeState_NODE_STATE_DRAINING}},
		}

		if r, err := a.Cluster.Directory().Propose(t.Context(),
			draining); err != nil ||
			r != kvtierv1.DirectoryResult_DIRECTORY_RESULT_OK {
			t.Fatalf("%v, %v", r, err)
		}

		tc.Eventually(time.Second, "both replicas to show the drain", func() bool {
			for _, m := range tc.Nodes {
				if node, _ := m.svc.nodeRecord(b.ID); !node.Cordoned() {
					return false
				}
			}
			return true
		})

		if _, err := b.open("new",
			nil); !errors.Is(err, paging.ErrUnavailable) ||
			!strings.Contains(err.Error(), "drained") {
			t.Errorf("open on a draining node: %v", err)
		}
		if _, _, err := a.migrate("s", b,
			nil); !errors.Is(err, paging.ErrUnavailable) ||
			!strings.Contains(err.Error(), "(draining) accepts no sessions; choose another or") {
			t.Errorf("migrate to a draining node: %v", err)
		}

		if _, err := b.append("own", 0, chain(2, 0, 1)); err != nil {
			t.Errorf("append to an existing session: %v", err)
		}
		tc.owner("s", a)
	})
}
