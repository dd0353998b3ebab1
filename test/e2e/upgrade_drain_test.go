//go:build e2e && upgrade

package e2e

import (
	"os/exec"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// Under a leader of each release, a full, busy node of each release is drained. Each drain succeeds, and the
// cluster keeps its sessions and its blocks of a high priority.
func TestUpgradeWithDrainsInAMixedCluster(t *testing.T) {
	olderBuild, newerBuild := upgradeBuilds(t)
	b := startBusyCluster(t, 15, olderBuild.program)
	leader := b.awaitHealthy()
	older, newer := nextNode(leader, 1), nextNode(leader, 2)

	b.restartWith(newer, newerBuild)
	b.drainUnder(olderBuild, older)
	b.drainUnder(olderBuild, newer)

	// Only nodes of the newer release can succeed the leader.
	b.restartWith(older, newerBuild)
	b.restartWith(leader, olderBuild)
	b.drainUnder(newerBuild, leader)
	b.drainUnder(newerBuild, 3-leader-b.awaitHealthy()) // the third node
	b.finish()
}

// restartWith restarts a node, without a drain.
func (b *busyCluster) restartWith(node int, with build) {
	b.must(harness.StopDaemon(b.t.Context(), b.Nodes[node].Daemon))
	b.Nodes[node].Config.Program = with.program
	b.must(b.start(node))
	b.awaitReady(node)
	b.expectCLIOn(node, cliSucceeds, "3 of 3 healthy", "health", "--wait")

	// A peer's spills would not fill the node, because they stop at its reserve.
	filler := make([]paging.BlockHash, 2*maxConversationBlocks)
	for range 6 {
		for i := range filler {
			filler[i] = workload.TraceBlock(b.oneOffBlocks.Add(1))
		}
		testutil.EventuallyWithin(b.t, repairTimeout, "filling the node",
			func() bool { return b.write(b.t.Context(), node, filler, 0 /* cached */) == nil })
	}
}

// drainUnder retains a prompt on a node, drains the node under a leader of the given build, and returns it to service.
func (b *busyCluster) drainUnder(leaderBuild build, node int) {
	name, socket := harness.NodeName(node), b.Nodes[node].Daemon.Socket()
	if leader := b.awaitHealthy(); b.Nodes[leader].Config.Program != leaderBuild.program {
		b.t.Fatalf("the leader, %s, does not run %v", harness.NodeName(leader), leaderBuild.version)
	}

	prompt := make([]paging.BlockHash, 10)
	for i := range prompt {
		prompt[i] = workload.TraceBlock(b.oneOffBlocks.Add(1))
	}
	b.must(b.write(b.t.Context(), node, prompt, 0 /* cached */))
	_, err := b.engines[node].Retain(b.t.Context(), b.ns, prompt, client.Retention{Priority: 100})
	b.must(err)

	output, err := exec.CommandContext(b.t.Context(), currentBuild.program,
		"drain", name, "--deadline", "20s", "--socket", socket).CombinedOutput()
	b.t.Logf("the drain of %s under %v: %v\n%s", name, leaderBuild.version, err, output[max(0, len(output)-600):])
	if err != nil {
		b.t.Fatalf("the drain of %s failed: %v", name, err)
	}

	testutil.EventuallyWithin(b.t, repairTimeout, "a hit on the retained prompt", func() bool {
		hits, _ := b.readPrefix(b.t.Context(), nextNode(node, 1), prompt)
		return hits == len(prompt)
	})

	b.expectCLIOn(node, cliSucceeds, "", "undrain", name)
	b.awaitTurns()
}
