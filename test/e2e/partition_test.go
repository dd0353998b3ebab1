//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// partialFault is a network fault of one node that leaves gossip working.
type partialFault struct {
	name   string
	inject func(n *testNet, victim int)
}

// nextNode returns the node that comes k places after node i.
func nextNode(i, k int) int { return (i + k) % faultClusterNodes }

var partialFaults = []partialFault{
	{"one-way link", func(n *testNet, victim int) { n.drop(nextNode(victim, 1), victim, "") }},
	{"single link", func(n *testNet, victim int) {
		n.drop(nextNode(victim, 1), victim, "")
		n.drop(victim, nextNode(victim, 1), "")
	}},
	{"peer port", func(n *testNet, victim int) {
		for k := 1; k < faultClusterNodes; k++ {
			n.drop(nextNode(victim, k), victim, fmt.Sprint("tcp dport ", peerPort))
		}
	}},
	{"MTU", func(n *testNet, victim int) {
		for k := 1; k < faultClusterNodes; k++ {
			n.drop(nextNode(victim, k), victim, "meta length gt 1400")
			n.drop(victim, nextNode(victim, k), "meta length gt 1400")
		}
	}},
}

// healPartialFaults repairs all partialFaults.
func (c *faultCluster) healPartialFaults() {
	for node := range faultClusterNodes {
		c.net.heal(node)
	}
}

// command runs a kvtier command against a node, and returns its output and whether it succeeded.
func (c *faultCluster) command(node int, line string) (output string, ok bool) {
	args := append(strings.Fields(line), "--socket", c.Fleet.Nodes[node].Daemon.Socket())
	text, err := exec.CommandContext(c.t.Context(), c.Config.Node.Program, args...).CombinedOutput()
	return string(text), err == nil
}

// awaitOutput repeats a command until accept returns true for its result.
func (c *faultCluster) awaitOutput(ctx context.Context, node int, line string, accept func(string, bool) bool) {
	c.t.Helper()
	for {
		output, ok := c.command(node, line)
		if accept(output, ok) {
			return
		}
		if ctx.Err() != nil {
			c.t.Fatalf("kvtier %s on %s, succeeded: %v\n%s", line, harness.NodeName(node), ok, output)
		}
		c.sleep(10 * requestInterval)
	}
}

// awaitHealthy waits until "kvtier health" succeeds on every node.
func (c *faultCluster) awaitHealthy(ctx context.Context) {
	c.t.Helper()
	for node := range faultClusterNodes {
		c.awaitOutput(ctx, node, "health", func(_ string, ok bool) bool { return ok })
	}
}

// startDroppingCluster is startFaultCluster for tests that need testNet.drop.
func startDroppingCluster(t *testing.T) *faultCluster {
	testutil.SkipIfShort(t)
	c := startFaultCluster(t, nil)
	if !c.net.canDrop() {
		t.Skip("needs network namespaces and nftables")
	}
	return c
}

// While a partial fault of the leader lasts, health must name a broken link on every node, the
// leader's session must become usable, and the other two nodes must share new blocks.
func TestPartialPartitionOfTheLeader(t *testing.T) {
	c := startDroppingCluster(t)
	for i, f := range partialFaults[1:] { // to TCP, a one-way link is the same as a cut one
		ctx, cancel := context.WithTimeout(t.Context(), 3*replay.RecoveryTimeout)
		defer cancel()
		c.awaitHealthy(ctx)

		victim, name := c.leader(), fmt.Sprint("partial-", i)
		e := c.Engines[victim]
		s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
		c.must(err)
		s.Close()

		t.Log(f.name)
		f.inject(c.net, victim)
		link := fmt.Sprintf("%s cannot reach %s", harness.NodeName(nextNode(victim, 1)), harness.NodeName(victim))
		reverse := fmt.Sprintf("%s cannot reach %s", harness.NodeName(victim), harness.NodeName(nextNode(victim, 1)))
		for node := range faultClusterNodes {
			c.awaitOutput(ctx, node, "health", func(output string, ok bool) bool {
				return !ok && (strings.Contains(output, link) || strings.Contains(output, reverse))
			})
		}
		c.must(c.AwaitPropagation(ctx, nextNode(victim, 1), nextNode(victim, 2)))

		// Either the owner can record an append, or another node takes the session over.
		user := nextNode(victim, 2)
		if f.name == "single link" {
			user = victim
		}
		c.must(harness.Poll(ctx, func() (bool, error) {
			e := c.Engines[user]
			s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
			if err == nil {
				s.Close()
			}
			return err == nil, nil
		}))
		c.checkSessionUsable(ctx, user, name, nil)
		c.healPartialFaults()
	}

	if failed, wrong := c.Stats.FailedRequests.Load(), c.Stats.WrongPages.Load(); failed != 0 || wrong != 0 {
		t.Errorf("%d requests failed, %d pages wrong: %v", failed, wrong, c.Stats.Errors())
	}
}

// Gossip routes around a link on which only its own port is blocked, but health must still name it.
func TestBlockedGossipPort(t *testing.T) {
	c := startDroppingCluster(t)
	link := fmt.Sprintf("%s cannot reach %s at %s:%d", harness.NodeName(0), harness.NodeName(1),
		c.net.address(1), gossipPort)
	for _, protocol := range []string{"UDP", "TCP"} {
		ctx, cancel := context.WithTimeout(t.Context(), 3*replay.RecoveryTimeout)
		defer cancel()
		c.awaitHealthy(ctx)

		c.net.drop(0, 1, fmt.Sprint(strings.ToLower(protocol), " dport ", gossipPort))
		for node := range faultClusterNodes {
			c.awaitOutput(ctx, node, "health", func(output string, ok bool) bool {
				return !ok && strings.Contains(output, link) && strings.Contains(output, protocol)
			})
		}
		c.must(c.AwaitPropagation(ctx, 0, 1))
		c.healPartialFaults()
	}
}

// Every command that reports cluster state must say that its node is cut off, and fail if its exit
// code is a verdict.
func TestCommandsOnACutOffNode(t *testing.T) {
	c := startDroppingCluster(t)
	ctx, cancel := context.WithTimeout(t.Context(), 3*replay.RecoveryTimeout)
	defer cancel()

	// The victim's replica will say that one node is drained.
	victim := nextNode(c.leader(), 1)
	drained := harness.NodeName(nextNode(victim, 1))
	c.stop.Store(true)
	if output, ok := c.command(victim, "drain "+drained); !ok {
		t.Fatalf("the drain has failed:\n%s", output)
	}
	if output, _ := c.command(victim, "nodes"); strings.Contains(output, "cut off or behind") {
		t.Errorf("a warning without a fault:\n%s", output)
	}

	e := c.Engines[victim]
	session, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: "owned", Namespace: e.Namespace})
	c.must(err)
	session.Close()

	// With an MTU fault, heartbeats still arrive, so the victim keeps its leader.
	partialFaults[3].inject(c.net, victim)
	c.awaitOutput(ctx, victim, "status", func(_ string, ok bool) bool { return !ok })

	const mustFail, mustSucceed = false, true
	for line, want := range map[string]bool{
		"status": mustFail, "health": mustFail, "verify": mustFail, "purge --status": mustFail,
		"drain " + drained: mustFail, "sessions show absent": mustFail, "rebalance status": mustFail,
		"nodes": mustSucceed, "nodes -o json": mustSucceed, "sessions list": mustSucceed, "audit": mustSucceed,
		"namespaces": mustSucceed, "tenants": mustSucceed, "drain --status " + drained: mustSucceed,
		"migrate owned --cancel": mustSucceed,
		"purge --all --dry-run":  mustSucceed,
	} {
		if output, ok := c.command(victim, line); ok != want || !strings.Contains(output, "cut off or behind") {
			t.Errorf("kvtier %s: succeeded: %v, want %v and a warning\n%s", line, ok, want, output)
		}
	}

	// The leader marks the victim as down after a while. That entry is small, so it may or may not have arrived.
	output, ok := c.command(victim, "drain --dry-run "+harness.NodeName(victim))
	hasAnswered := ok || strings.Contains(output, "the node is down")
	if !hasAnswered || !strings.Contains(output, "cut off or behind") {
		t.Errorf("a dry run must answer from the local replica, with a warning:\n%s", output)
	}
	c.healPartialFaults()
}
