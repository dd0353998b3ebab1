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
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// drainFaults lists the faults to inject during a drain.
func drainFaults() []migrationFault {
	return []migrationFault{
		{
			name: "SIGKILL of the leader", runsByDefault: true,
			inject: func(c *faultCluster, _, _ int) { c.killAndRestart(c.leader()) },
		},
		{
			name:   "SIGKILL of the drained node",
			inject: func(c *faultCluster, drained, _ int) { c.killAndRestart(drained) },
		},
		{
			name:   "SIGKILL of a target node",
			inject: func(c *faultCluster, _, target int) { c.killAndRestart(target) },
		},
		{
			name: "link of the drained node cut for 12 s", runsByDefault: true, needsNetns: true,
			inject: func(c *faultCluster, drained, _ int) { c.cutLink(drained, 4*faultDuration) },
		},
		{
			name:   "undrained, and drained again",
			inject: func(c *faultCluster, drained, via int) { c.undrain(via, drained) },
		},
	}
}

// undrain returns node to service through the admin API of node via, retrying until it succeeds.
func (c *faultCluster) undrain(via, node int) {
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[via].Daemon.Socket()})
	c.must(err)
	defer adminClient.Close()
	c.must(harness.Poll(c.t.Context(), func() (bool, error) {
		_, err := adminClient.Undrain(c.t.Context(), harness.NodeName(node))
		return err == nil, nil
	}))
}

// drainWithFault drains a node that holds a session and unique blocks, injects f during the copy,
// and retries until the drain completes. It returns the number of attempts and the time from the
// end of the fault to completion.
func (c *faultCluster) drainWithFault(
	sessionNumber, node int,
	f migrationFault,
) (attempts int, recovery time.Duration) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 3*replay.RecoveryTimeout)
	defer cancel()

	// Give the node a session and blocks that no other node holds.
	other := (node + 1) % faultClusterNodes
	hashes, err := c.StoreProbes(ctx, node, sessionBlocks, true)
	c.must(err)
	uniqueBlocks, err := c.StoreProbes(ctx, node, sessionBlocks, true)
	c.must(err)
	name := fmt.Sprint("drained-", sessionNumber)
	e := c.Engines[node]
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
	c.must(err)
	c.must(s.Append(0, hashes))
	c.must(s.Wait(ctx))
	s.Close()

	// Start the throttled drain, and wait until it is copying.
	copying := make(chan struct{})
	done := make(chan error, 1)
	go func() {
		started := false
		done <- c.drainVia(ctx, other, node, func(p *kvtierv1.PlanStatus) {
			if !started && admin.CopiedBytes(p) > 0 {
				started = true
				close(copying)
			}
		})
	}()

	select {
	case <-copying:
	case err := <-done:
		c.t.Fatalf("drain ended before copying: %v", err)
	}

	// If the fault ends the drain, retry through each of the other two nodes in turn.
	f.inject(c, node, other)
	start := time.Now()
	err = <-done
	for attempts = 1; err != nil; attempts++ {
		if ctx.Err() != nil {
			c.t.Fatalf("%s: drain did not complete: %v", f.name, err)
		}
		c.sleep(time.Second)
		err = c.drainVia(ctx, (node+1+attempts%2)%faultClusterNodes, node, func(*kvtierv1.PlanStatus) {})
	}

	// The session must have moved, and the unique blocks must be readable elsewhere.
	recovery = time.Since(start)
	if owner := c.awaitOwner(ctx, name); owner == node {
		c.t.Errorf("%s: the drained node still owns the session", f.name)
	} else {
		c.checkSessionUsable(ctx, owner, name, hashes)
	}

	c.must(c.AwaitFetch(ctx, other, uniqueBlocks))
	c.undrain(other, node)
	return attempts, recovery
}

// drainVia drains node through the admin API of node via.
func (c *faultCluster) drainVia(ctx context.Context, via, node int, onProgress func(*kvtierv1.PlanStatus)) error {
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[via].Daemon.Socket()})
	if err != nil {
		return err
	}
	defer adminClient.Close()

	nodes, err := adminClient.Nodes(ctx)
	if err != nil {
		return err
	}

	for _, n := range nodes {
		if n.Name == harness.NodeName(node) && n.State == "left" {
			return nil // an earlier attempt succeeded but its response was lost
		}
	}

	onUpdate := func(_ *kvtierv1.PlanProposal, p *kvtierv1.PlanStatus) {
		if p != nil {
			onProgress(p)
		}
	}
	options := admin.PlanOptions{NodeBytesPerSecond: copyBytesPerSecond}
	last, err := adminClient.Drain(ctx, harness.NodeName(node), options, false /* dryRun */, onUpdate)
	c.t.Logf("drain of node %d: %s %v", node, last.GetRecord().GetReason(), last.GetRecord().GetLeft())
	if err == nil && last.Record.State != kvtierv1.PlanState_PLAN_STATE_DONE {
		err = fmt.Errorf(
			"drain ended in state %s: %s: %w",
			last.Record.State,
			last.Record.Reason,
			paging.ErrUnavailable,
		)
	}
	return err
}

// Despite each fault, the drain must complete with its session and blocks intact and no failed
// requests.
func TestDrainSurvivesFaults(t *testing.T) {
	cluster := startFaultCluster(t, nil)
	var table strings.Builder
	report := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(report, "fault\tattempts\trecovery\tfailed requests\twrong pages")
	for i, fault := range drainFaults() {
		if cluster.shouldSkip(i, fault.runsByDefault, fault.needsNetns) {
			continue
		}

		failed := cluster.Stats.FailedRequests.Load()
		wrong := cluster.Stats.WrongPages.Load()
		attempts, recovery := cluster.drainWithFault(i, i%faultClusterNodes, fault)
		if err := cluster.Fleet.AwaitStable(t.Context()); err != nil {
			t.Fatalf("after %s: %v", fault.name, err)
		}

		failed = cluster.Stats.FailedRequests.Load() - failed
		wrong = cluster.Stats.WrongPages.Load() - wrong
		fmt.Fprintf(report, "%s\t%d\t%.2f s\t%d\t%d\n", fault.name, attempts, recovery.Seconds(), failed, wrong)
		if failed != 0 || wrong != 0 {
			t.Errorf("%s: %d requests failed, %d pages wrong: %v", fault.name, failed, wrong, cluster.Stats.Errors())
		}
	}
	report.Flush()
	t.Logf("\n%s", &table)
}
