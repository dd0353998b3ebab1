package sessions

import (
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// migrateOnOpen makes an open migrate the session to the node if another node owns it.
func migrateOnOpen(r *kvtierv1.OpenSessionRequest) {
	r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
}

// markAsEngineRequest marks a migration as caused by an engine's request instead of an operator.
// Such a migration must respect a pin.
func markAsEngineRequest(r *kvtierv1.MigrateSessionRequest) { r.FollowsRequest = true }

// A session that an operator migrated is pinned to its new owner: engine requests cannot move it
// until that node fails or is drained.
func TestPinHoldsWhileOwnerIsHealthy(t *testing.T) {
	t.Parallel()
	for name, disable := range map[string]func(*testNode){
		"down":     func(m *testNode) { m.Crash() },
		"draining": (*testNode).cordon,
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
				nodeA, nodeB, nodeC := tc.Nodes[0], tc.Nodes[3], tc.Nodes[2]
				nodeA.mustOpen("s", nil)
				nodeA.writeAndAppend("s", chainA, 0, 10)
				nodeA.mustMigrate("s", nodeB)
				tc.awaitOwner("s", nodeB)
				nodeB.writeAndAppend("s", chainA, 10, 1)

				if _, err := nodeA.open("s", migrateOnOpen); !errors.Is(err, paging.ErrMoved) {
					t.Fatalf("open at the former owner: got %v, want ErrMoved", err)
				}
				if _, _, err := nodeA.migrate("s", nodeA, markAsEngineRequest); !errors.Is(err, paging.ErrMoved) {
					t.Fatalf("engine request to migrate the pinned session: got %v, want ErrMoved", err)
				}

				disable(nodeB)
				tc.Eventually(time.Minute, "the session to become movable", func() bool {
					_, err := nodeA.open("s", migrateOnOpen)
					return err == nil
				})
				tc.awaitOwner("s", nodeA)

				// The pin is gone, so an open can move the session again.
				if info := nodeC.mustOpen("s", migrateOnOpen).GetSession(); info.GetPinned() {
					t.Errorf("got session %v, want it unpinned", info)
				}
			})
		})
	}
}

// The owner copies blocks that an engine saved elsewhere, without waiting for a fetch.
func TestOwnerPullsBlocksAppendedFromAnotherNode(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, source := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 10)
		source.writePages(chain(chainA, 10, 5), 10)

		// The append lists six blocks, but the engine stored only five. The first attempt has a
		// truncated source ID.
		req := &kvtierv1.AppendSessionRequest{
			Session:     "s",
			Tenant:      "t",
			FirstBlock:  10,
			BlockHashes: paging.PackHashes(chain(chainA, 10, 6)),
			Source:      source.ID[:3],
		}
		if _, err := owner.svc.Append(t.Context(), req); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("malformed source: got %v, want ErrInvalid", err)
		}
		req.Source = source.ID[:]
		if _, err := owner.svc.Append(t.Context(), req); err != nil {
			t.Fatal(err)
		}

		time.Sleep(5 * time.Second) // let the background copy finish
		source.Crash()
		if got := owner.ReadLocal(chain(chainA, 0, 15)); got != 15 {
			t.Errorf("%d of 15 blocks are at the owner", got)
		}
	})
}
