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

// Only an operator's migration pins a session for good. The pin of a drain or a rebalance ends by itself, even if
// an operator had pinned the session before, and even if the session is recreated with another history.
func TestPinOfAPlanEnds(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		first, second := tc.Nodes[0], tc.Nodes[1]
		byOperator := func(r *kvtierv1.MigrateSessionRequest) { r.Requester = "maria" }
		migrateByOperator := func(session string, from, to *testNode) {
			from.mustOpen(session, nil)
			if _, _, err := from.migrate(session, to, byOperator); err != nil {
				t.Fatal(err)
			}
			tc.awaitOwner(session, to)
		}
		migrateByOperator("migrated", first, second)
		migrateByOperator("migrated-then-planned", second, first)

		planned := []string{"planned", "migrated-then-planned", "edited"}
		for _, session := range planned {
			first.mustOpen(session, nil)
			if err := first.svc.StartMigration(t.Context(), "t/"+session, second.ID, 0, time.Minute); err != nil {
				t.Fatal(err)
			}
			tc.awaitOwner(session, second)
		}

		// Recreate one session as an engine does after an edit.
		old := second.mustOpen("edited", nil).GetSession()
		_, err := second.svc.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Session: "edited", Tenant: "t"})
		if err != nil {
			t.Fatal(err)
		}
		second.mustOpen("edited", func(r *kvtierv1.OpenSessionRequest) {
			r.Pin, r.PinnedUntil = old.GetPinned(), old.GetPinnedUntil()
		})

		time.Sleep(4 * time.Minute)
		for _, session := range planned {
			if _, err := first.open(session, migrateOnOpen); !errors.Is(err, paging.ErrMoved) {
				t.Errorf("a late request for %s: got %v, want ErrMoved", session, err)
			}
		}

		time.Sleep(2 * time.Minute)
		for _, session := range planned {
			if info := second.mustOpen(session, nil).GetSession(); info.GetPinned() || info.GetPinnedUntil() != nil {
				t.Errorf("got session %v, want it unpinned", info)
			}
			if _, err := first.open(session, migrateOnOpen); err != nil {
				t.Errorf("%s does not follow a request after six minutes: %v", session, err)
			}
		}
		if _, err := first.open("migrated", migrateOnOpen); !errors.Is(err, paging.ErrMoved) {
			t.Errorf("a request for the session that an operator migrated: got %v, want ErrMoved", err)
		}
	})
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
