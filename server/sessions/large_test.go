package sessions

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// If the target fills up halfway, the session stays usable on the source. A retry copies only the
// remainder.
func TestTargetBecomesFullHalfWay(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		const n = 400
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, n)
		if err := source.svc.StartMigration(t.Context(), "t/s", target.ID, 100*pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(10*time.Second, "half of the session to be copied", func() bool {
			p, err := source.svc.MigrationProgress(t.Context(), source.ID, "t/s")
			return err == nil && !p.GetEnded() && target.Tiers.Metrics().MigratedBlocks >= n/2
		})

		releases := []func(){target.pin(chain(chainA, 0, n/2))}
		for chainID, size := 2, 256; size > 0; chainID++ { // fill the remaining space
			before := target.Tiers.Metrics().LeasedBytes
			target.writePages(chain(chainID, 0, size), 0)
			releases = append(releases, target.pin(chain(chainID, 0, size)))
			if target.Tiers.Metrics().LeasedBytes < before+int64(size)*pageBytes {
				size /= 4
			}
		}

		p := source.waitForMigration("s")
		if p.GetState() != migrate.Aborted.String() || p.GetReason() != "the target has no room" {
			t.Errorf("got progress %v, want an abort because the target has no room", p)
		}

		tc.awaitOwner("s", source)
		source.writeAndAppend("s", chainA, n, 1)
		for _, release := range releases {
			release()
		}

		if p := source.mustMigrate("s", target); p.GetSentBytes() > (n/2+1)*pageBytes {
			t.Errorf("the retry copied blocks again: %v", p)
		}
		tc.checkConverged("s", target, chain(chainA, 0, n+1))
	})
}

// Of two concurrent migrations of one session, at least one succeeds, and each success raises the
// epoch by one.
func TestTwoMigrationsOfOneSession(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		for i, rate := range []uint64{0, 200 * pageBytes} {
			session := string(rune('p' + i))
			owner.mustOpen(session, nil)
			owner.writeAndAppend(session, 1+i, 0, 100)
			tc.Eventually(time.Second, "all replicas to reflect the session", func() bool {
				return tc.Nodes[2].svc.records.get("t/"+session) != nil &&
					tc.Nodes[3].svc.records.get("t/"+session) != nil
			})

			var calls sync.WaitGroup
			results := make([]*kvtierv1.MigrationProgress, 2)
			errs := make([]error, 2)
			for k := range results {
				calls.Go(func() {
					results[k], _, errs[k] = tc.Nodes[2+k].migrate(session, tc.Nodes[1+k],
						func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = rate })
				})
			}

			calls.Wait()
			moved := 0
			for k, err := range errs {
				switch {
				case err == nil && results[k].GetState() == migrate.Done.String():
					moved++
				case !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrMoved):
					t.Errorf("%s to node %d: %v, %v", session, 1+k, results[k], err)
				}
			}

			tc.checkConverged(session, tc.Nodes[3], chain(1+i, 0, 100))
			if epoch := tc.Nodes[3].svc.records.get("t/" + session).GetEpoch(); moved == 0 || epoch != uint64(1+moved) {
				t.Errorf("%d migrations of %s succeeded; epoch is %d", moved, session, epoch)
			}
		}
	})
}

// A million-token session survives a migration and a takeover without lost hashes or redundant
// copies.
func TestMillionTokensMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA := tc.Nodes[0]
		nodeB := tc.Nodes[1]
		nodeC := tc.Nodes[2]
		const blocks, stored = 62_500, 700
		hashes := chain(chainA, 0, blocks)
		nodeA.mustOpen("s", nil)
		nodeA.writePages(hashes[:stored], 0)
		appended, err := nodeA.append("s", 0, hashes)
		if err != nil || appended.GetTokens() != uint64(blocks*tc.Namespace.Layout.BlockTokens) {
			t.Fatalf("append = %v, %v; want a million tokens", appended, err)
		}

		// Only the first 700 blocks have pages, and the target already has 100 of those.
		nodeB.writePages(hashes[:100], 0)
		p := nodeA.mustMigrate("s", nodeB)
		if p.GetSentBytes() != (stored-100)*pageBytes || p.GetLostBlocks() != blocks-stored ||
			p.GetPause().AsDuration() > 50*time.Millisecond {
			t.Errorf("got progress %v, want only the missing stored blocks sent and a pause of at most 50 ms", p)
		}

		tc.awaitOwner("s", nodeB)
		if n := nodeB.ReadLocal(hashes[:stored]); n != stored {
			t.Errorf("%d of %d blocks are at the target", n, stored)
		}

		// The new owner appends and crashes. A third node takes over with every hash.
		nodeB.writeAndAppend("s", chainA, blocks, 1)
		nodeB.Crash()
		tc.Eventually(
			30*time.Second,
			"the owner to be marked down",
			func() bool { return !nodeC.svc.isServing(nodeB.ID) },
		)
		got := nodeC.mustOpen("s", nil)
		if got.GetLostBlocks() != 0 || got.GetSession().GetBlocks() != blocks+1 {
			t.Errorf("takeover: got %v, want every block and none lost", got)
		}
		nodeC.writeAndAppend("s", chainA, blocks+1, 1)
		tc.waitIdle()
	})
}
