package sessions

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// migrationStateHook is a log handler that calls a hook whenever a migration enters a state, before
// that state's actions run.
type migrationStateHook struct {
	slog.Handler
	hook func(session, state string)
}

func (s *migrationStateHook) Enabled(context.Context, slog.Level) bool { return true }
func (s *migrationStateHook) WithAttrs([]slog.Attr) slog.Handler       { return s }
func (s *migrationStateHook) WithGroup(string) slog.Handler            { return s }

func (s *migrationStateHook) Handle(_ context.Context, r slog.Record) error {
	if r.Message != "session migration" {
		return nil
	}

	var session, state string
	r.Attrs(func(a slog.Attr) bool {
		switch a.Key {
		case "session":
			_, session = splitName(a.Value.String())
		case "state":
			state = a.Value.String()
		}
		return true
	})
	s.hook(session, state)
	return nil
}

// checkConverged checks that all nodes agree on one owner, that the chain and its pages are
// correct, and that no migration resources leaked. If the owner is down, the node successor takes
// the session over. It returns the final owner.
func (tc *testCluster) checkConverged(session string, successor *testNode, want []paging.BlockHash) *testNode {
	tc.T.Helper()
	var owner *testNode

	// nodesAgree reports whether all nodes name the same owner, which is either up or known to be
	// down.
	nodesAgree := func() bool {
		var candidate *testNode
		epoch := uint64(0)
		for _, m := range tc.Nodes {
			if !m.IsUp() {
				continue
			}

			record := m.svc.records.get("t/" + session)
			if record.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE ||
				(epoch != 0 && (epoch != record.GetEpoch() || ownerOf(record) != candidate.ID)) {
				return false
			}

			epoch = record.GetEpoch()
			for _, o := range tc.Nodes {
				if o.ID == ownerOf(record) {
					candidate = o
				}
			}
		}
		owner = candidate
		return candidate.IsUp() || !successor.svc.isServing(candidate.ID)
	}

	tc.Eventually(40*time.Second, "the nodes to agree on the owner of "+session, nodesAgree)
	if !owner.IsUp() {
		tc.Eventually(40*time.Second, session+" to be taken over", func() bool {
			opened, err := successor.open(session, nil)
			if err == nil && opened.GetLostBlocks() != 0 {
				tc.T.Errorf("%s: %d blocks are lost", session, opened.GetLostBlocks())
			}
			return err == nil
		})
		tc.Eventually(40*time.Second, "the nodes to agree on the owner of "+session, nodesAgree)
	}

	// The owner has the expected chain and accepts another append.
	tc.Eventually(40*time.Second, "the owner to return the chain of "+session,
		func() bool { hashes, err := owner.readHashes(session); return err == nil && slices.Equal(hashes, want) })
	owner.ReadLocal(want) // checks the contents of the pages that it has
	const unusedSeed = 77
	var err error
	for range 20 {
		if _, err = owner.append(session, len(want), chain(unusedSeed, len(want), 1)); err == nil {
			break
		}
		time.Sleep(time.Second)
	}
	if err != nil {
		tc.T.Errorf("%s cannot be appended to at node %d: %v", session, owner.Index, err)
		for _, m := range tc.Nodes {
			if m.IsUp() {
				tc.T.Logf("node %d: %v; %+v", m.Index, m.svc.records.get("t/"+session), m.Cluster.Directory().Status())
			}
		}
	}
	tc.waitIdle()
	return owner
}

// waitIdle waits until no migration is running or holds pinned or reserved pages.
func (tc *testCluster) waitIdle() {
	tc.T.Helper()
	tc.waitIdleWithin(40 * time.Second)
}

// waitIdleWithin is waitIdle with a timeout.
func (tc *testCluster) waitIdleWithin(d time.Duration) {
	tc.T.Helper()
	tc.Eventually(d, "migration resources to be released", func() bool {
		for _, m := range tc.Nodes {
			if !m.IsUp() {
				continue
			}

			m.svc.migrator.mu.Lock()
			running := len(m.svc.migrator.running)
			m.svc.migrator.mu.Unlock()

			held := m.Tiers.Metrics()
			migrating := running != 0 || m.svc.migrator.slots.Held() != 0
			holdsMemory := held.PinnedSets != 0 || held.LeasedBytes != 0 || held.Reservations != 0 ||
				held.InFlightBytes != 0
			if migrating || holdsMemory {
				return false
			}
		}
		return true
	})
}

// allStates lists the migration states in which a node can be crashed.
var allStates = []string{
	"preparing",
	"checking", // asking the target which blocks it already has
	"copying",
	"freezing",
	"final", // checking the target again, now that appends are frozen
	"final copy",
	"committing",
	"aborting",
}

// Whichever node crashes in whichever migration state, the session ends up with one owner and its
// acknowledged chain.
func TestKilledAtEachState(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		victim     string
		restarts   bool
		states     []string // the states to crash in; KVTIER_TORTURE selects all, which is slow
		shortState string   // the only state to crash in with -short
	}{
		{"source", false, allStates, "checking"},
		{"source", true, []string{"copying", "final copy", "committing"}, "final copy"},
		{"target", false, []string{"checking", "freezing", "final"}, "checking"},
		{"target", true, allStates, "freezing"},
		{"leader", false, allStates, "final copy"},
		{"requester", true, allStates, "aborting"},

		// These run only with KVTIER_TORTURE.
		{victim: "leader", restarts: true},
		{victim: "requester", restarts: false},
	} {
		states := c.states
		switch {
		case os.Getenv("KVTIER_TORTURE") != "":
			states = allStates
		case len(states) == 0:
			continue
		case testutil.Short():
			states = []string{c.shortState}
		}
		t.Run(fmt.Sprintf("%s, restarts: %v", c.victim, c.restarts),
			func(t *testing.T) { crashInEachState(t, c.victim, c.restarts, states) })
	}
}

// crashInEachState runs one migration per state and crashes the victim (a role, such as "source")
// when the migration enters that state. If restarts is set, the victim restarts before the cluster
// converges.
func crashInEachState(t *testing.T, victim string, restarts bool, states []string) {
	type transition struct{ session, state string }
	var transitions chan transition // must be created inside the synctest bubble
	appended := make(map[string]int)
	var tc *testCluster

	// chain generates block hashes from a seed. Each state's session has its own.
	seedFor := func(state string) int { return 1 + slices.Index(allStates, state) }

	// Each session is named after the state to crash in. The hook steers the migration into the two
	// states that it would otherwise skip, and reports every transition.
	setup := func(starting *testCluster) {
		tc = starting
		transitions = make(chan transition, 256)
		starting.configure = func(c *Config) {
			c.Logger = slog.New(&migrationStateHook{hook: func(session, state string) {
				source := tc.Nodes[slices.IndexFunc(tc.Nodes, func(m *testNode) bool { return m.ID == c.Self })]
				crashState := strings.ReplaceAll(strings.TrimPrefix(session, "at-"), "-", " ")
				switch {
				case crashState == "final copy" && state == "freezing" && appended[session] == 0:
					appended[session] = 1 // late enough to need a final copy
					source.writePages(chain(seedFor("final copy"), 80, 1), 80)
					if _, err := source.append(session, 80, chain(seedFor("final copy"), 80, 1)); err != nil {
						t.Error(err)
					}
				case crashState == "aborting" && state == "copying":
					source.svc.migrator.abortLocal("t/" + session)
				}

				select {
				case transitions <- transition{session, state}:
				default:
				}
			}})
		}
	}

	withCluster(t, 5, setup, func(t *testing.T, tc *testCluster) {
		for i, state := range allStates {
			if !slices.Contains(states, state) {
				continue
			}

			leader := tc.Leader()
			var followers []*testNode
			for _, m := range tc.Nodes {
				if m != leader {
					followers = append(followers, m)
				}
			}

			source := followers[i%4]
			target := followers[(i+1)%4]
			requester := followers[(i+2)%4]
			successor := followers[(i+3)%4]
			session := "at-" + strings.ReplaceAll(state, " ", "-") // a name cannot contain spaces
			source.mustOpen(session, nil)
			source.writeAndAppend(session, seedFor(state), 0, 80)
			tc.Eventually(10*time.Second, "all replicas to reflect the session", func() bool {
				return !slices.ContainsFunc(tc.Nodes,
					func(m *testNode) bool { return m.svc.records.get("t/"+session).GetChain().GetBlocks() != 80 })
			})

			migrateErr := make(chan error, 1)
			go func() {
				_, _, err := requester.migrate(session, target,
					func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 400 * pageBytes })
				migrateErr <- err
			}()

			// Wait for the state, then crash the victim.
			deadline := time.After(20 * time.Second)
			for reached := false; !reached; {
				select {
				case got := <-transitions:
					reached = got.session == session && got.state == state
				case <-deadline:
					p, err := source.svc.MigrationProgress(t.Context(), source.ID, "t/"+session)
					t.Fatalf("the migration never reached state %s: %v, %v", state, p, err)
				}
			}

			crashed := map[string]*testNode{
				"source": source, "target": target, "leader": leader, "requester": requester,
			}[victim]
			crashed.Crash()
			if restarts {
				time.Sleep(300 * time.Millisecond)
				crashed.Start()
				crashed.waitCaughtUp(session)
			}

			tc.checkConverged(session, successor, chain(seedFor(state), 0, 80+appended[session]))
			<-migrateErr
			if !restarts {
				crashed.Start()
				crashed.waitCaughtUp(session)
			}
		}
	})
}

// countMissingAfterLateAppends appends in every migration state and counts the blocks that the new
// owner is missing.
func countMissingAfterLateAppends(t *testing.T) (absent int) {
	var tc *testCluster
	var rejections []error
	seen := map[string]bool{}
	n := 100
	withCluster(t, 3, func(starting *testCluster) {
		tc = starting
		starting.configure = func(c *Config) {
			c.Logger = slog.New(&migrationStateHook{hook: func(session, state string) {
				if seen[state] || state == "done" {
					return
				}
				seen[state] = true
				source := tc.Nodes[0]
				source.writePages(chain(chainA, n, 1), n)
				if _, err := source.append(session, n, chain(chainA, n, 1)); err == nil {
					n++
				} else {
					rejections = append(rejections, err)
				}
			}})
		}
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, n)
		source.mustMigrate("s", target)
		tc.awaitOwner("s", target)
		absent = n - target.ReadLocal(chain(chainA, 0, n))
	})

	for _, err := range rejections {
		if !errors.Is(err, paging.ErrFrozen) {
			t.Error(err)
		}
	}
	return absent
}

// An append during a migration either reaches the target or is rejected.
func TestAppendInEachState(t *testing.T) {
	if n := countMissingAfterLateAppends(t); n != 0 {
		t.Errorf("the new owner is missing %d acknowledged blocks, want 0", n)
	}
}

// countAcceptedStaleAppends makes former owners propose appends and counts how many are accepted.
func countAcceptedStaleAppends(t *testing.T) (accepted int) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		nodeA := tc.Nodes[0]
		nodeB := tc.Nodes[1]
		nodeC := tc.Nodes[2]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 20)
		nodeA.mustMigrate("s", nodeB)
		tc.awaitOwner("s", nodeB)
		nodeB.writeAndAppend("s", chainA, 20, 1)
		nodeB.mustMigrate("s", nodeC)
		tc.awaitOwner("s", nodeC)
		for _, formerOwner := range []*testNode{nodeA, nodeB} {
			rec := formerOwner.svc.records.get("t/s")
			extended := paging.NewSessionChain()
			extended.Append(chain(chainA, 0, 21), rec.GetChain().GetTokens())
			const divergentSeed = 9
			end := extended.Append(chain(divergentSeed, 21, 1), uint64(tc.Namespace.Layout.BlockTokens))
			_, err := formerOwner.svc.records.propose(
				t.Context(),
				"t/s",
				formerOwner.ID,
				uint64(1+formerOwner.Index), // the epoch in which it owned the session
				&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Append{
					Append: &kvtierv1.AppendSession{Sequence: rec.GetSequence() + 1, Chain: encodeChainEnd(end)}}},
			)
			if err == nil {
				accepted++
			} else if !errors.Is(err, paging.ErrMoved) {
				t.Error(err)
			}
		}
	})
	return accepted
}

// The directory fences appends from an older epoch.
func TestStaleAppends(t *testing.T) {
	if n := countAcceptedStaleAppends(t); n != 0 {
		t.Errorf("%d stale appends were accepted", n)
	}
}

// useShortTimeouts makes migrations time out quickly.
func useShortTimeouts(tc *testCluster) {
	tc.configure = func(c *Config) {
		c.Limits = migrate.Limits{
			QueryTimeout:     time.Second,
			CopyStallTimeout: 5 * time.Second,
			Timeout:          20 * time.Second,
		}
	}
}

// waitForMigration returns a migration's final progress.
func (m *testNode) waitForMigration(session string) (p *kvtierv1.MigrationProgress) {
	m.tc.T.Helper()
	m.tc.Eventually(2*time.Minute, "the migration of "+session+" to end", func() bool {
		var err error
		p, err = m.svc.MigrationProgress(context.Background(), m.ID, "t/"+session)
		return err == nil && p.GetEnded()
	})
	return p
}

// A cut or slow link only delays or aborts a migration.
func TestLinkDuringCopy(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, useShortTimeouts, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[1], tc.Nodes[2]
		n := 200
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, n)
		startSlowMigration := func(from, to *testNode) {
			t.Helper()
			if err := from.svc.StartMigration(t.Context(), "t/s", to.ID, 100*pageBytes, 20*time.Second); err != nil {
				t.Fatal(err)
			}
			time.Sleep(300 * time.Millisecond)
		}

		// A link that stays cut aborts the migration.
		startSlowMigration(nodeA, nodeB)
		tc.Net.SetCut(1, 2, true)
		tc.Net.SetCut(2, 1, true)
		p := nodeA.waitForMigration("s")
		if p.GetState() != migrate.Aborted.String() || p.GetReason() == "" {
			t.Errorf("got progress %v, want an abort with a reason", p)
		}

		tc.Net.Heal()
		tc.Eventually(30*time.Second, "the nodes to reconnect", func() bool {
			return nodeA.Cluster.Reachable(nodeB.ID) && nodeB.Cluster.Reachable(nodeA.ID) &&
				nodeA.svc.isServing(nodeB.ID) &&
				nodeB.svc.isServing(nodeA.ID)
		})

		tc.awaitOwner("s", nodeA)

		// With a slow link and a connection reset, either outcome must leave one owner.
		startSlowMigration(nodeA, nodeB)
		tc.Net.SetDelay(1, 2, 30*time.Millisecond)
		tc.Net.SetDelay(2, 1, 30*time.Millisecond)
		tc.Net.Reset(1, 2)
		nodeA.waitForMigration("s")
		tc.Net.Heal()
		tc.checkConverged("s", nodeA, chain(chainA, 0, n))
	})
}

// Invalid migration requests are rejected without side effects.
func TestInvalidMigrationsAreRejected(t *testing.T) {
	t.Parallel()
	withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
		nodeA := tc.Nodes[0]
		nodeB := tc.Nodes[1]
		down := tc.Nodes[3]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 20)
		down.mustOpen("lost", nil)
		down.Crash()
		tc.Eventually(30*time.Second, "the node to be marked down",
			func() bool { return !nodeA.svc.isServing(down.ID) && !nodeB.svc.isServing(down.ID) })
		err := nodeA.svc.StartMigration(t.Context(), "t/lost", nodeB.ID, noRateLimit, time.Minute)
		if !errors.Is(err, paging.ErrUnavailable) ||
			!strings.Contains(err.Error(), "is down; open the session on another node") {
			t.Errorf("migrating a session whose owner is down: got %v, want ErrUnavailable with advice", err)
		}

		for _, c := range []struct {
			to   ids.NodeID
			want error
		}{{nodeA.ID, paging.ErrInvalid}, {down.ID, paging.ErrUnavailable}, {ids.NodeID{9}, paging.ErrNotFound}} {
			for _, via := range []*testNode{nodeA, nodeB} {
				err := via.svc.StartMigration(t.Context(), "t/s", c.to, noRateLimit, time.Minute)
				if !errors.Is(err, c.want) {
					t.Errorf("to %s, requested via node %d: %v, want %v", c.to.Short(), via.Index, err, c.want)
				}
			}
		}
		tc.checkConverged("s", nodeB, chain(chainA, 0, 20))
	})
}

// If the target's RAM is fully pinned, the migration aborts and releases its resources.
func TestTargetIsFull(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 400)
		var releases []func()
		for i, blocks := range []int{1022, 2} { // together they fill the target's RAM
			const firstUnusedSeed = 2
			other := chain(firstUnusedSeed+i, 0, blocks)
			target.writePages(other, 0)
			releases = append(releases, target.pin(other))
		}

		p, _, err := source.migrate("s", target, nil)
		if err != nil || p.GetState() != migrate.Aborted.String() || p.GetReason() != "the target has no room" {
			t.Errorf("migrate = %v, %v; want an abort because the target has no room", p, err)
		}

		tc.awaitOwner("s", source)
		for _, release := range releases {
			release()
		}
		tc.checkConverged("s", target, chain(chainA, 0, 400))
	})
}

// Closing a session ends its migration.
func TestCloseDuringMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		pauses := []time.Duration{
			0, 500 * time.Microsecond, time.Millisecond, 2 * time.Millisecond, 300 * time.Millisecond,
		}
		for i, pause := range pauses {
			session := fmt.Sprint("s", i)
			source.mustOpen(session, nil)
			source.writeAndAppend(session, 1+i, 0, 100)
			rate := int64(0)
			if pause > 100*time.Millisecond {
				rate = 100 * pageBytes
			}
			if err := source.svc.StartMigration(t.Context(), "t/"+session, target.ID, rate, time.Minute); err != nil {
				t.Fatal(err)
			}

			time.Sleep(pause)
			tc.Nodes[2].closeSession(session)
			tc.waitIdle()
			tc.Eventually(5*time.Second, "all replicas to reflect the close", func() bool {
				return !slices.ContainsFunc(tc.Nodes,
					func(m *testNode) bool { return m.svc.records.get("t/"+session) != nil })
			})

			if _, err := source.append(session, 100, chain(1+i, 100, 1)); !errors.Is(err, paging.ErrNotFound) {
				t.Errorf("append to a session closed after %v: got %v, want ErrNotFound", pause, err)
			}
		}
	})
}

// Without a quorum, appends wait or fail. Interrupted operations finish once it is back.
func TestQuorumIsLost(t *testing.T) {
	t.Parallel()
	for _, state := range []string{"append", "freezing", "committing"} {
		t.Run(state, func(t *testing.T) {
			var reached chan struct{} // must be created inside the synctest bubble
			withCluster(t, 3, func(tc *testCluster) {
				reached = make(chan struct{}, 1)
				tc.configure = func(c *Config) {
					c.Logger = slog.New(&migrationStateHook{hook: func(_, s string) {
						if s == state {
							tc.Net.Isolate(1, len(tc.Nodes), true)
							select {
							case reached <- struct{}{}:
							default:
							}
						}
					}})
				}
			}, func(t *testing.T, tc *testCluster) {
				source, target := tc.Nodes[1], tc.Nodes[2]
				source.mustOpen("s", nil)
				source.writeAndAppend("s", chainA, 0, 50)
				n := 50

				// Isolate the owner before an append, or let the hook do so during the migration.
				if state == "append" {
					tc.Net.Isolate(1, len(tc.Nodes), true)
					if _, err := source.append("s", 50, chain(chainA, 50, 2)); !errors.Is(err, paging.ErrUnavailable) {
						t.Errorf("append without a quorum: got %v, want ErrUnavailable", err)
					}
					n = 52 // the append is still pending and will be applied first
				} else {
					err := source.svc.StartMigration(t.Context(), "t/s", target.ID, noRateLimit, time.Minute)
					if err != nil {
						t.Fatal(err)
					}
					<-reached
					time.Sleep(2 * time.Second)
				}

				tc.Net.Heal()
				tc.Eventually(30*time.Second, "the nodes to reconnect", func() bool {
					for _, m := range tc.Nodes {
						for _, o := range tc.Nodes {
							if !m.svc.isServing(o.ID) || (m != o && !m.Cluster.Reachable(o.ID)) {
								return false
							}
						}
					}
					return true
				})

				if state == "append" {
					tc.Eventually(10*time.Second, "the repeated append to succeed", func() bool {
						r, err := source.append("s", 50, chain(chainA, 50, 2))
						return err == nil && r.GetBlocks() == 52
					})
				}
				tc.checkConverged("s", target, chain(chainA, 0, n))
			})
		})
	}
}

// An abort that lacks a quorum completes when the quorum returns, with or without the target.
func TestAbortWithoutAQuorum(t *testing.T) {
	t.Parallel()
	var isolated atomic.Bool
	withCluster(t, 3, func(tc *testCluster) {
		tc.configure = func(c *Config) {
			c.Logger = slog.New(&migrationStateHook{hook: func(_, s string) {
				if s == "aborting" && !isolated.Swap(true) {
					tc.Net.Isolate(1, len(tc.Nodes), true)
				}
			}})
		}
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[1], tc.Nodes[2]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 50)
		if err := source.svc.StartMigration(t.Context(), "t/s", target.ID, pageBytes, time.Minute); err != nil {
			t.Fatal(err)
		}

		tc.Eventually(5*time.Second, "the migration to start", func() bool {
			return source.svc.records.get("t/s").GetState() == kvtierv1.SessionState_SESSION_STATE_MIGRATING
		})

		// Draining the target triggers the abort, at which point the hook isolates the owner.
		_, err := source.Cluster.Directory().Propose(
			t.Context(),
			&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{
				SetNodeState: &kvtierv1.SetNodeState{
					Node:        target.ID[:],
					Incarnation: uint64(target.Incarnation),
					State:       kvtierv1.NodeState_NODE_STATE_DRAINING,
				},
			}},
		)
		if err != nil {
			t.Fatal(err)
		}

		tc.Eventually(5*time.Second, "the abort to start", isolated.Load)
		target.Crash() // otherwise it would take the session over from the isolated owner
		time.Sleep(2 * callTimeout)
		if source.svc.records.get("t/s").GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE {
			t.Fatal("test setup: the abort committed although there was no quorum")
		}

		tc.Net.Reset(source.Index, 0) // drop in-flight data
		tc.Net.Heal()
		tc.awaitOwner("s", source)
	})
}

// An open that migrates the session does not hang if the owner restarts and forgets the request.
func TestMigrateOnOpenSurvivesOwnerRestart(t *testing.T) {
	t.Parallel()
	var reached chan struct{} // must be created inside the synctest bubble
	withCluster(t, 3, func(tc *testCluster) {
		reached = make(chan struct{}, 1)
		tc.configure = func(c *Config) {
			c.Logger = slog.New(&migrationStateHook{hook: func(_, s string) {
				if s == "preparing" && len(reached) == 0 {
					tc.Net.SetCut(1, 0, true) // the link to the leader
					reached <- struct{}{}
				}
			}})
		}
	}, func(t *testing.T, tc *testCluster) {
		nodeA, nodeB := tc.Nodes[1], tc.Nodes[2]
		nodeA.mustOpen("s", nil)
		nodeA.writeAndAppend("s", chainA, 0, 50)
		ended := make(chan error, 1)
		go func() {
			_, err := nodeB.svc.Open(context.Background(), &kvtierv1.OpenSessionRequest{
				Session:     "s",
				Tenant:      "t",
				NamespaceId: tc.NamespaceID[:],
				Elsewhere:   kvtierv1.Elsewhere_ELSEWHERE_MIGRATE,
			})
			ended <- err
		}()

		tc.Eventually(5*time.Second, "the migration to begin", func() bool { return len(reached) > 0 })
		time.Sleep(300 * time.Millisecond) // let the response arrive
		nodeA.Crash()
		tc.Net.Reset(nodeA.Index, 0) // drop in-flight data
		tc.Net.Heal()
		nodeA.Start()
		select {
		case err := <-ended:
			if err != nil && !errors.Is(err, paging.ErrUnavailable) {
				t.Error(err)
			}
		case <-time.After(time.Minute):
			t.Error("Open hangs")
			nodeA.Crash()
			<-ended
		}
		tc.checkConverged("s", nodeB, chain(chainA, 0, 50))
	})
}
