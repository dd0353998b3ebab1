package sessions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/sessions/migrate"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// A session does not expire while it is migrating.
func TestExpiryWaitsForMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Ttl = durationpb.New(10 * time.Second)
		})

		source.writeAndAppend("s", chainA, 0, 200)
		if err := source.svc.StartMigration(t.Context(), "t/s", target.ID, 4*pageBytes, 2*time.Minute); err != nil {
			t.Fatal(err)
		}

		time.Sleep(30 * time.Second)
		if rec := target.svc.records.get("t/s"); rec.GetState() != kvtierv1.SessionState_SESSION_STATE_MIGRATING {
			t.Fatalf("after three TTLs: got record %v, want the session still migrating", rec)
		}
		if p := source.waitForMigration("s"); p.GetState() != migrate.Done.String() {
			t.Errorf("got progress %v, want state done", p)
		}

		tc.Eventually(30*time.Second, "the session to expire", func() bool {
			return !slices.ContainsFunc(tc.Nodes, func(m *testNode) bool { return m.svc.records.get("t/s") != nil })
		})

		if _, err := target.append("s", 200, chain(chainA, 200, 1)); !errors.Is(err, paging.ErrNotFound) {
			t.Errorf("append after expiry: got %v, want ErrNotFound", err)
		}
		tc.waitIdle()
	})
}

// A session still expires if both ends of its migration fail permanently.
func TestExpiryAfterSourceAndTargetFail(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		var voters, others []*testNode
		for _, m := range tc.Nodes {
			if s := m.Cluster.Directory().Status(); s.Voter && s.Role != "leader" {
				voters = append(voters, m)
			} else if !s.Voter {
				others = append(others, m)
			}
		}

		source, target := voters[0], others[0] // the other two nodes still form a quorum
		source.mustOpen("s", func(r *kvtierv1.OpenSessionRequest) {
			r.Ttl = durationpb.New(30 * time.Second)
		})

		source.writeAndAppend("s", chainA, 0, 200)
		source.startMigration("s", target, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes})
		observer := voters[1]
		tc.Eventually(10*time.Second, "the migration to start",
			func() bool { return targetOf(observer.svc.records.get("t/s")) == target.ID })
		source.Crash()
		target.Crash()
		time.Sleep(20 * time.Second)
		if observer.svc.records.get("t/s") == nil {
			t.Error("the session expired early")
		}
		tc.Eventually(30*time.Second, "the session to expire",
			func() bool { return observer.svc.records.get("t/s") == nil })
	})
}

// Any number of sessions can expire at once.
func TestMassExpiry(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		const n = 3*maxExpiriesPerCommand + 1
		owner.mustOpen("stays", nil) // registers the namespace
		for i := range n {
			_, err := owner.svc.records.propose(
				t.Context(),
				fmt.Sprint("t/s", i),
				owner.ID,
				0,
				&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
					NamespaceId: tc.NamespaceID[:], Retention: &kvtierv1.RetainSession{TtlMs: 5000}}}},
			)
			if err != nil {
				t.Fatal(err)
			}
		}

		sessionCount := func() (n int) {
			owner.Cluster.Directory().Read(func(s *dirstate.State) { n = s.Sessions() })
			return n
		}
		tc.Eventually(20*time.Second, "the first session to expire", func() bool { return sessionCount() < 1+n })
		tc.Eventually(time.Second, "all sessions with a TTL to expire", func() bool { return sessionCount() == 1 })
	})
}

// divergentPage returns different but equally valid contents, as another GPU would compute.
func divergentPage(ns paging.NamespaceID, hash paging.BlockHash) []byte {
	b := clustertest.Page(ns, hash)
	for i := range b {
		b[i] ^= 0x40
	}
	return b
}

// If source and target hold different valid copies of a block, the target keeps its own and pages
// are never mixed.
func TestDivergentCopiesAreNotMixed(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		target := tc.Nodes[1]
		reader := tc.Nodes[2]
		hashes := chain(chainA, 0, 100)
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 100)
		target.Write(hashes[:60], 0, divergentPage)
		if p := source.mustMigrate("s", target); p.GetSentBytes() != 40*pageBytes {
			t.Errorf("got progress %v, want 40 pages sent", p)
		}

		for _, m := range []*testNode{target, reader, source} { // reader fetches everything remotely
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			pinned, err := m.Tiers.Fetch(ctx, tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes})
			cancel()
			if err != nil || pinned.UsableBlocks != 100 {
				t.Fatalf("fetch on node %d: %v; want all 100 blocks", m.Index, err)
			}

			for row := range hashes {
				page := pinned.Page(row, 0)
				want := clustertest.Page(tc.NamespaceID, hashes[row])
				other := divergentPage(tc.NamespaceID, hashes[row])
				isOriginal, isDivergent := bytes.Equal(page, want), bytes.Equal(page, other)
				var correct bool
				switch {
				case m == source || row >= 60: // only the source's copy is possible
					correct = isOriginal
				case m == target: // the target keeps its own copy
					correct = isDivergent
				default: // reader may get either copy, but not a mixture
					correct = isOriginal || isDivergent
				}
				if !correct {
					t.Errorf("node %d: wrong bytes of block %d", m.Index, row)
				}
			}
			pinned.Release()
		}
	})
}

// countHeld counts the blocks that a node holds, ignoring gaps.
func (m *testNode) countHeld(hashes []paging.BlockHash) (n int) {
	m.tc.T.Helper()
	parts, _, err := m.Tiers.StoredParts(m.tc.NamespaceID, hashes, paging.PartSet{})
	if err != nil {
		m.tc.T.Fatal(err)
	}
	for _, x := range parts {
		if !x.IsEmpty() {
			n++
		}
	}
	return n
}

// If the source's disk fails partly or entirely, the migration skips unreadable blocks and copies
// the rest correctly.
func TestDiskFailsAtTheSource(t *testing.T) {
	t.Parallel()
	for what, load := range map[string]func(context.Context, storage.Page) error{
		"some reads fail": func(_ context.Context, p storage.Page) error {
			if p.ID.Hash[0]%10 == 3 {
				return paging.ErrIO
			}
			return nil
		},
		"all reads fail": func(context.Context, storage.Page) error { return paging.ErrUnavailable },
	} {
		t.Run(what, func(t *testing.T) {
			withCluster(t, 3, func(tc *testCluster) { tc.RAMMiB = 1 }, func(t *testing.T, tc *testCluster) {
				source, target := tc.Nodes[0], tc.Nodes[1]

				// Restart the target with more RAM. The source has so little that most blocks are
				// on its disk.
				target.Crash()
				tc.RAMMiB = 8
				target.Start()
				target.waitCaughtUp("s")
				hashes := chain(chainA, 0, 600)
				source.mustOpen("s", nil)
				source.writeAndAppend("s", chainA, 0, 600)
				source.FaultyDisk.SetLoad(load)
				p := source.mustMigrate("s", target)
				heldBlocks := target.countHeld(hashes)
				partlyCopied := heldBlocks > 0 && p.GetLostBlocks() > 0
				accountedFor := heldBlocks+int(p.GetLostBlocks()) == len(hashes) &&
					p.GetSentBytes() == uint64(heldBlocks)*pageBytes
				if !partlyCopied || !accountedFor {
					t.Errorf(
						"%d of %d blocks are at the target, progress %v; want some copied and the rest reported as lost",
						heldBlocks,
						len(hashes),
						p,
					)
				}
				source.FaultyDisk.SetLoad(nil)
				tc.checkConverged("s", target, hashes)
			})
		})
	}
}

// A source that restarts mid-copy resumes its migration and completes it.
func TestMigrationResumesAfterRestart(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		for i, source := range tc.Nodes { // the leader too
			target := tc.Nodes[(i+1)%3]
			session := string(rune('p' + i))
			source.mustOpen(session, nil)
			source.writeAndAppend(session, 1+i, 0, 300)
			err := source.svc.StartMigration(t.Context(), "t/"+session, target.ID, 100*pageBytes, time.Minute)
			if err != nil {
				t.Fatal(err)
			}

			time.Sleep(time.Second)
			source.Crash()
			source.Start()
			tc.awaitOwner(session, target)
			if target.svc.records.get("t/"+session).GetEpoch() != 2 {
				t.Errorf("source node %d: got record %v, want epoch 2", i, target.svc.records.get("t/"+session))
			}
			tc.checkConverged(session, target, chain(1+i, 0, 300))
		}
	})
}

// Hashes stored before a crash may have been proposed, so they are committed after the restart.
func TestStopBeforeProposal(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		for i, continuesChain := range []bool{true, false} {
			owner := tc.Nodes[0]
			session := string(rune('p' + i))
			owner.mustOpen(session, nil)
			owner.writeAndAppend(session, 1+i, 0, 50)

			// Store five more hashes, as an append does, but crash before proposing them.
			_, state, release, err := owner.svc.hashes.lockOwned(t.Context(), "t/"+session)
			if err != nil {
				t.Fatal(err)
			}

			state.chain.Append(chain(1+i, 50, 5), 80)
			if err := owner.svc.hashes.persistAndReplicateLocked(t.Context(), state, "t/"+session, 50); err != nil {
				t.Fatal(err)
			}

			release()
			owner.Crash()
			owner.Start()
			owner.waitCaughtUp(session)

			// The engine can continue that chain, but not replace the five hashes.
			if continuesChain {
				owner.writeAndAppend(session, 1+i, 50, 7)
			} else if _, err := owner.append(session, 50, chain(9, 50, 2)); !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("divergent append: got %v, want ErrInvalid", err)
			}

			want := chain(1+i, 0, 55)
			if continuesChain {
				want = chain(1+i, 0, 57)
			}
			tc.checkConverged(session, tc.Nodes[1], want)
		}
	})
}

// If the source crashes mid-copy, the requester learns that the new owner is missing blocks.
func TestSourceDiesWhileAnotherNodeWaits(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		target := tc.Nodes[1]
		requester := tc.Nodes[2]
		if tc.Leader() == source {
			source, target = target, source
		}

		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 200)
		go func() {
			for {
				p, err := source.svc.MigrationProgress(context.Background(), source.ID, "t/s")
				if err == nil && p.GetSentBytes() > 10*pageBytes {
					source.Crash()
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
		}()

		p, _, err := requester.migrate("s", target,
			func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 20 * pageBytes })
		heldBlocks := target.ReadLocal(chain(chainA, 0, 200))
		if err != nil || p.GetState() != migrate.Done.String() || heldBlocks == 200 ||
			int(p.GetLostBlocks()) != 200-heldBlocks {
			t.Errorf("the new owner has %d of 200 blocks; reported: %v, %v", heldBlocks, p, err)
		}
	})
}
