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
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 10)
		target.mustOpen("own", nil)
		target.cordon()

		if _, err := target.open("s", migrateOnOpen); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("migrating open on a draining node: got %v, want ErrMoved", err)
		}
		_, err := target.open("new", nil)
		if !errors.Is(err, paging.ErrUnavailable) || !strings.Contains(err.Error(), "drained") {
			t.Errorf("open on a draining node: got %v, want ErrUnavailable that mentions the drain", err)
		}
		_, _, err = source.migrate("s", target, nil)
		if !errors.Is(err, paging.ErrUnavailable) ||
			!strings.Contains(err.Error(), "(draining) accepts no sessions; choose another or") {
			t.Errorf("migrate to a draining node: got %v, want ErrUnavailable that mentions the drain", err)
		}

		if _, err := target.append("own", 0, chain(chainB, 0, 1)); err != nil {
			t.Errorf("append to an existing session: %v", err)
		}
		tc.awaitOwner("s", source)
	})
}

// cordon marks the node as draining, without moving anything.
func (m *testNode) cordon() {
	tc := m.tc
	tc.T.Helper()
	draining := &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
			Node: m.ID[:], Incarnation: uint64(m.Incarnation), State: kvtierv1.NodeState_NODE_STATE_DRAINING}},
	}

	r, err := m.Cluster.Directory().Propose(tc.T.Context(), draining)
	if err != nil || r != kvtierv1.DirectoryResult_DIRECTORY_RESULT_OK {
		tc.T.Fatalf("mark the node as draining: got %v, %v; want OK", r, err)
	}

	tc.Eventually(time.Second, "all replicas to reflect the drain", func() bool {
		for _, other := range tc.Nodes {
			if node, _ := other.svc.nodeRecord(m.ID); !node.Cordoned() {
				return false
			}
		}
		return true
	})
}
