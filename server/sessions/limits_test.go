package sessions

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// Block quotas apply per session and per tenant. A session over quota keeps its
// blocks and can grow once there is room.
func TestBlockQuotas(t *testing.T) {
	t.Parallel()
	limitSessions := func(tc *testCluster) { tc.configure = func(c *Config) { c.MaxPerTenant = 3 } }
	withCluster(t, 1, limitSessions, func(t *testing.T, tc *testCluster) {
		owner := tc.Nodes[0]
		owner.mustOpen("long", nil)
		owner.mustOpen("short", nil)
		hashes := chain(chainA, 0, maxBlocks)
		for first := 0; first < maxBlocks; first += maxCallHashes {
			if _, err := owner.append("long", first, hashes[first:first+maxCallHashes]); err != nil {
				t.Fatal(err)
			}
		}

		checkOverQuota := func(session string, first int, reason string) {
			t.Helper()
			_, err := owner.append(session, first, chain(chainA, first, 1))
			if !errors.Is(err, paging.ErrOverQuota) || !strings.Contains(err.Error(), reason) {
				t.Errorf("append to %s over the quota: got %v, want ErrOverQuota", session, err)
			}
		}

		checkOverQuota("long", maxBlocks, `session "long" has 1048576 blocks and the limit is 1048576`)
		checkOverQuota("short", 0, "the tenant's sessions have 1048576 blocks and the limit is 1048576")

		// Repeating an append needs no quota, and closing a session frees its quota.
		got, err := owner.append("long", maxBlocks-1, hashes[maxBlocks-1:])
		if err != nil || got.GetBlocks() != maxBlocks {
			t.Errorf("repeated append = %v, %v; want success", got, err)
		}

		_, err = owner.svc.CloseSession(t.Context(), &kvtierv1.CloseSessionRequest{Tenant: "t", Session: "long"})
		if err != nil {
			t.Fatal(err)
		}
		owner.writeAndAppend("short", chainA, 0, 1)
	})
}

// The copy timeout applies to stalls, not to total time, so a large throttled migration succeeds
// without blocking the engine.
func TestLongCopy(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(tc *testCluster) {
		tc.configure = func(c *Config) { c.Limits.CopyStallTimeout = time.Second }
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 900)
		start := time.Now()
		p, _, err := source.migrate("s", target,
			func(r *kvtierv1.MigrateSessionRequest) { r.MaxBytesPerSecond = 45 * pageBytes })
		if err != nil || p.GetState() != migrate.Done.String() || p.GetRound() != 1 ||
			p.GetSentBytes() != 900*pageBytes ||
			p.GetPause().AsDuration() > 100*time.Millisecond {
			t.Errorf("migrate = %v, %v; want 900 pages in one round and a pause of at most 100 ms", p, err)
		}

		if took := time.Since(start); took < 15*time.Second {
			t.Errorf("test setup: the migration took only %v", took)
		}
		tc.awaitOwner("s", target)
	})
}

// startMigration starts a migration at the owner.
func (m *testNode) startMigration(session string, to *testNode, req *kvtierv1.MigrateSessionRequest) {
	m.tc.T.Helper()
	req.To = to.ID.String()
	if _, err := m.svc.migrator.startLocal(m.tc.T.Context(), "t/"+session, req); err != nil {
		m.tc.T.Fatal(err)
	}
}

// An operator's migration replaces the tenant's, but not the other way round.
func TestOperatorPreemptsTenantMigration(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 300)
		byTenant := &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: 1, Requester: dirstate.EnginePrefix + "t"}
		source.startMigration("s", tc.Nodes[1], byTenant)
		time.Sleep(time.Second)

		source.startMigration("s", tc.Nodes[2],
			&kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: 30 * pageBytes, Requester: "maria"})
		if _, err := source.svc.migrator.startLocal(t.Context(), "t/s", byTenant); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("the tenant's next migration returned %v, want a refusal", err)
		}
		tc.Eventually(time.Minute, "the migration to end", func() bool { return !source.svc.migrator.isRunning("t/s") })
		tc.awaitOwner("s", tc.Nodes[2])
	})
}

// A resumed migration keeps its rate, tier, deadline and requester.
func TestMigrationKeepsItsLimits(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(tc *testCluster) { tc.RAMMiB = 1 }, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[1], tc.Nodes[2]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 600) // most of it is on disk
		start := time.Now()

		// The rate is so low that no page reaches the target, which has no HBM.
		source.startMigration("s", target, &kvtierv1.MigrateSessionRequest{
			MaxBytesPerSecond: 1,
			Tier:              kvtierv1.Tier_TIER_HBM,
			Deadline:          durationpb.New(40 * time.Second),
			Requester:         "maria",
		})
		time.Sleep(2 * time.Second)
		source.Crash()
		source.Start()
		var opts migrationOptions
		tc.Eventually(10*time.Second, "the migration to resume", func() bool {
			source.svc.migrator.mu.Lock()
			defer source.svc.migrator.mu.Unlock()
			migration := source.svc.migrator.running["t/s"]
			if migration != nil {
				opts = migration.opts
			}
			return migration != nil
		})

		drift := opts.deadline.Sub(start.Add(40 * time.Second)).Abs()
		if opts.rate != 1 || opts.tier != paging.TierHBM || opts.requester != "maria" || drift > 2*time.Second {
			t.Errorf("resumed with options %+v and a deadline that is %v off, want the original options", opts, drift)
		}

		tc.Eventually(time.Minute, "the migration to end", func() bool { return !source.svc.migrator.isRunning("t/s") })
		if took := time.Since(start); took < 38*time.Second || took > 43*time.Second {
			t.Errorf("the migration was aborted after %v, not 40 s", took)
		}
		tc.awaitOwner("s", source)
	})
}

// A migration to a tier that the target lacks is aborted.
func TestMigrationToMissingTier(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 10)
		p, _, err := source.migrate("s", target,
			func(r *kvtierv1.MigrateSessionRequest) { r.Tier = kvtierv1.Tier_TIER_HBM })
		if err != nil || p.GetState() != migrate.Aborted.String() ||
			p.GetReason() != "the target does not have the requested tier" {
			t.Errorf("migrate = %v, %v; want an abort because the tier is missing", p, err)
		}
		tc.awaitOwner("s", source)
	})
}

// Time in the queue counts towards the deadline.
func TestDeadlineIncludesQueueTime(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(tc *testCluster) {
		tc.configure = func(c *Config) { c.MaxMigrations = 1 }
	}, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		for i, s := range []string{"first", "second"} {
			source.mustOpen(s, nil)
			source.writeAndAppend(s, 1+i, 0, 300)
		}

		start := time.Now()
		source.startMigration("first", target, &kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: 15 * pageBytes})
		source.startMigration("second", target,
			&kvtierv1.MigrateSessionRequest{MaxBytesPerSecond: pageBytes, Deadline: durationpb.New(30 * time.Second)})
		tc.Eventually(2*time.Minute, "both migrations to end",
			func() bool {
				return !source.svc.migrator.isRunning("t/first") && !source.svc.migrator.isRunning("t/second")
			})
		if took := time.Since(start); took < 29*time.Second || took > 32*time.Second {
			t.Errorf("the second migration was aborted after %v, not 30 s", took)
		}
		tc.awaitOwner("first", target)
		tc.awaitOwner("second", source)
	})
}

// Failed migrations are audited with requester and reason, up to a limit. Dry runs are not.
func TestFailedMigrationsAreAudited(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		target := tc.Nodes[0]
		owner := tc.Nodes[1]
		via := tc.Nodes[2]
		auditTrail := func() (lines []string) {
			target.Cluster.Directory().Read(func(s *dirstate.State) {
				s.Audit(func(r *dirstate.AuditRecord) {
					if strings.HasPrefix(r.GetAction(), "session") {
						line := fmt.Sprintf("%s: %s %s %s",
							r.GetRequester(), r.GetAction(), r.GetSubject(), r.GetOutcome())
						lines = append(lines, line)
					}
				})
			})
			return lines
		}

		// checkAudit checks that there are n session records and that the last one starts with line.
		checkAudit := func(n int, line string) {
			t.Helper()
			tc.Eventually(time.Second, line, func() bool { return len(auditTrail()) >= n })
			if got := auditTrail(); len(got) != n || !strings.HasPrefix(got[n-1], line) {
				t.Errorf("got audit records %q, want %d of which the last starts with %q", got, n, line)
			}
		}

		// mustFailToMigrate requests a migration as maria through the node via.
		mustFailToMigrate := func(session string, to *testNode, configure func(*kvtierv1.MigrateSessionRequest)) {
			t.Helper()
			p, _, err := via.migrate(session, to, func(r *kvtierv1.MigrateSessionRequest) {
				r.Requester = "maria"
				configure(r)
			})
			if err == nil && p.GetState() == migrate.Done.String() {
				t.Fatal("the migration succeeded, want a failure")
			}
		}

		unchanged := func(*kvtierv1.MigrateSessionRequest) {}
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 300)
		mustFailToMigrate("s", owner, func(r *kvtierv1.MigrateSessionRequest) { r.DryRun = true })
		mustFailToMigrate("s", owner, unchanged)
		checkAudit(1, `maria: session migration refused t/s to node1: session "s" is already on node node1`)
		mustFailToMigrate("s", target, func(r *kvtierv1.MigrateSessionRequest) { r.To = "node9" })
		checkAudit(2, "maria: session migration refused t/s to node9: ")
		mustFailToMigrate("missing", target, unchanged)
		checkAudit(3, "maria: session migration refused t/missing to node0: ")
		mustFailToMigrate("s", target, func(r *kvtierv1.MigrateSessionRequest) {
			r.MaxBytesPerSecond = pageBytes
			r.Deadline = durationpb.New(3 * time.Second)
		})

		checkAudit(4, "maria: session migration aborted t/s to node0: the migration timed out")

		// Further failures stop being audited at the limit.
		for range maxAuditedFailures {
			mustFailToMigrate("s", owner, unchanged)
		}
		checkAudit(maxAuditedFailures+1, "maria: ") // the limit on node via, plus the owner's abort
	})
}

// The limit on audited failures applies to each requester separately, and resets after an hour.
func TestAuditLimiter(t *testing.T) {
	var limiter auditLimiter
	start := time.Now()
	for i := 1; i <= maxAuditedFailures+2; i++ {
		ok, last := limiter.allow("maria", start.Add(time.Duration(i)*time.Second))
		if ok != (i <= maxAuditedFailures) || last != (i == maxAuditedFailures) {
			t.Errorf("failure %d: allowed %v, last %v", i, ok, last)
		}
	}

	if ok, _ := limiter.allow("joe", start.Add(time.Minute)); !ok {
		t.Error("requesters share a limit")
	}

	for after, want := range map[time.Duration]bool{time.Hour: false, time.Hour + time.Second: true} {
		exhausted := auditLimiter{since: limiter.since, counts: map[string]int{"maria": maxAuditedFailures}}
		if ok, _ := exhausted.allow("maria", start.Add(after)); ok != want {
			t.Errorf("after %v: allowed %v, want %v", after, ok, want)
		}
	}
}
