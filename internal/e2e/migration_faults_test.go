//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/replay"
	"github.com/kvtier/kvtier/internal/harness/workload"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// The copy is throttled so that the fault lands in the middle of it.
const (
	sessionBlocks      = 192
	copyBytesPerSecond = 2 << 20 // bytes per second
	faultDelay         = 300 * time.Millisecond
)

// migrationFault is a fault injected during a migration or drain.
type migrationFault struct {
	name          string
	runsByDefault bool // runs without KVTIER_TORTURE
	needsNetns    bool // needs network namespaces
	inject        func(c *faultCluster, source, target int)
}

// migrationFaults returns the faults that TestMigrationSurvivesFaults injects, in order.
func migrationFaults() []migrationFault {
	return []migrationFault{
		{
			name: "SIGKILL of the owner", runsByDefault: true,
			inject: func(c *faultCluster, source, _ int) { c.killAndRestart(source) },
		},
		{
			name:   "SIGKILL of the target",
			inject: func(c *faultCluster, _, target int) { c.killAndRestart(target) },
		},
		{
			name:   "SIGKILL of the leader",
			inject: func(c *faultCluster, _, _ int) { c.killAndRestart(c.leader()) },
		},
		{
			name: "link of the target cut for 3 s", runsByDefault: true, needsNetns: true,
			inject: func(c *faultCluster, _, target int) { c.cutLink(target, faultDuration) },
		},
		{
			name: "link of the owner cut for 12 s", needsNetns: true,
			inject: func(c *faultCluster, source, _ int) { c.cutLink(source, 4*faultDuration) },
		},
		{
			name: "link of the target at 5 Mbit/s for 3 s", needsNetns: true,
			inject: func(c *faultCluster, _, target int) {
				c.net.tc("qdisc add dev %s root tbf rate 5mbit burst 64kb latency 200ms", c.net.port(target))
				c.sleep(faultDuration)
				c.net.tc("qdisc del dev %s root", c.net.port(target))
			},
		},
	}
}

// cutLink disconnects a node from the network for the given duration.
func (c *faultCluster) cutLink(node int, duration time.Duration) {
	c.net.ip(c.net.hub(), "link set %s down", c.net.port(node))
	c.sleep(duration)
	c.net.ip(c.net.hub(), "link set %s up", c.net.port(node))
}

// killAndRestart kills a node and restarts it after its peers have had time to detect the failure.
func (c *faultCluster) killAndRestart(victim int) {
	n := c.Fleet.Nodes[victim]
	n.BeginOutage()
	c.must(n.Crash(c.t.Context(), func() error {
		c.sleep(2 * faultDuration)
		return nil
	}))
	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[victim], c.Namespace()))
	n.EndOutage()
}

// migrateWithFault migrates a new session, named after number, from the source node to the next one
// and injects f during the copy. It returns the migration's outcome and the time from the end of
// the fault until the session is usable.
func (c *faultCluster) migrateWithFault(number, source int, f migrationFault) (state string, recovery time.Duration) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*replay.RecoveryTimeout)
	defer cancel()

	// Create the session on the source. The migration is requested through the third node.
	target := (source + 1) % faultClusterNodes
	via := (source + 2) % faultClusterNodes
	hashes, err := c.StoreProbes(ctx, source, sessionBlocks, true)
	c.must(err)
	name := fmt.Sprint("moved-", number)
	e := c.Engines[source]
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
	c.must(err)
	c.must(s.Append(0, hashes))
	c.must(s.Wait(ctx))
	s.Close()
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[via].Daemon.Socket()})
	c.must(err)

	// Wait until the cluster has recovered from the previous fault.
	c.must(harness.Poll(ctx, func() (bool, error) {
		_, err := adminClient.MigrateSession(
			ctx,
			client.MigrateRequest{Session: name, To: harness.NodeName(target), DryRun: true},
			func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {},
		)
		return err == nil, nil
	}))

	// Start the throttled migration, and wait until it is copying.
	copying := make(chan struct{})
	done := make(chan string, 1)
	go func() {
		started := false
		last, err := adminClient.MigrateSession(
			ctx,
			client.MigrateRequest{Session: name, To: harness.NodeName(target), MaxBytesPerSecond: copyBytesPerSecond},
			func(_ *kvtierv1.MigrationPlan, p *kvtierv1.MigrationProgress) {
				if !started && p != nil && p.State == "copying" {
					started = true
					close(copying)
				}
			},
		)
		switch {
		case err != nil:
			done <- "unknown: " + err.Error()
		case last.GetState() == "done":
			done <- "moved"
		default:
			done <- last.State + ": " + last.Reason
		}
		_ = adminClient.Close()
	}()

	select {
	case <-copying:
	case outcome := <-done:
		c.t.Fatalf("migration ended before copying: %s", outcome)
	}

	// Whether or not the migration survives the fault, one of the two nodes must own the session.
	c.sleep(faultDelay)
	f.inject(c, source, target)
	start := time.Now()
	owner := c.awaitOwner(ctx, name)
	c.checkSessionUsable(ctx, owner, name, hashes)
	recovery = time.Since(start)
	if owner != source && owner != target {
		c.t.Errorf("node %d owns the session, want the source or the target", owner+1)
	}
	return <-done, recovery
}

// awaitOwner waits until all nodes agree on a live owner of the session.
func (c *faultCluster) awaitOwner(ctx context.Context, session string) (owner int) {
	c.t.Helper()
	var reported []string
	err := harness.Poll(ctx, func() (bool, error) {
		reported = reported[:0]
		for _, n := range c.Fleet.Nodes {
			adminClient, err := admin.Open(client.Config{Socket: n.Daemon.Socket()})
			if err != nil {
				return false, err
			}
			detail, err := adminClient.Session(ctx, "", session)
			_ = adminClient.Close()
			if err != nil || detail.Session.State != kvtierv1.SessionState_SESSION_STATE_ACTIVE ||
				!detail.Session.OwnerUp {
				return false, nil //nolint:nilerr // a restarted node may lag
			}
			reported = append(reported, fmt.Sprint(detail.Session.OwnerName, " ", detail.Session.Epoch))
		}

		for i := range c.Fleet.Nodes {
			if strings.HasPrefix(reported[0], harness.NodeName(i)+" ") {
				owner = i
			}
		}
		return reported[0] == reported[1] && reported[1] == reported[2], nil
	})
	if err != nil {
		c.t.Fatalf("the nodes do not agree on the owner of %s: %q: %v", session, reported, err)
	}
	return owner
}

// checkSessionUsable opens the session on a node, appends to it and verifies its blocks.
func (c *faultCluster) checkSessionUsable(ctx context.Context, node int, session string, hashes []paging.BlockHash) {
	c.t.Helper()
	e := c.Engines[node]
	extraBlock, err := c.StoreProbes(ctx, node, 1, false)
	c.must(err)
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: session, Namespace: e.Namespace})
	c.must(err)
	defer s.Close()

	if got := s.Info().Blocks; got != uint64(len(hashes)) {
		c.t.Errorf("%s has %d blocks, want %d", session, got, len(hashes))
	}

	c.must(s.Append(uint64(len(hashes)), extraBlock))
	c.must(s.Wait(ctx))

	// Blocks held by a peer may take a moment to reappear in the directory.
	c.must(harness.Poll(ctx, func() (bool, error) {
		lease, err := e.Client.Fetch(
			ctx,
			client.FetchRequest{
				Namespace: e.Namespace,
				Hashes:    hashes,
				Timeout:   workload.FetchTimeout,
			},
		)
		if err != nil {
			return false, err
		}
		e.VerifyPrefix(lease, hashes[:lease.UsableBlocks])
		return lease.UsableBlocks == len(hashes), lease.Release(ctx)
	}))
}

// After each fault the session must have one agreed owner and all of its blocks, with no failed
// requests.
func TestMigrationSurvivesFaults(t *testing.T) {
	cluster := startFaultCluster(t, nil)
	var table strings.Builder
	report := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(report, "fault\toutcome\trecovery\tfailed requests\twrong pages")
	for i, fault := range migrationFaults() {
		if cluster.shouldSkip(i, fault.runsByDefault, fault.needsNetns) {
			continue
		}

		failed := cluster.Stats.FailedRequests.Load()
		wrong := cluster.Stats.WrongPages.Load()
		state, recovery := cluster.migrateWithFault(i, i%faultClusterNodes, fault)
		if err := cluster.Fleet.AwaitStable(t.Context()); err != nil {
			t.Fatalf("after %s: %v", fault.name, err)
		}

		failed = cluster.Stats.FailedRequests.Load() - failed
		wrong = cluster.Stats.WrongPages.Load() - wrong
		fmt.Fprintf(report, "%s\t%s\t%.2f s\t%d\t%d\n", fault.name, state, recovery.Seconds(), failed, wrong)
		if failed != 0 || wrong != 0 {
			t.Errorf("%s: %d requests failed, %d pages wrong: %v", fault.name, failed, wrong, cluster.Stats.Errors())
		}
	}
	report.Flush()
	t.Logf("\n%s", &table)
}
