//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// drainFaults go wrong while a node is emptied: to the node, to another one that takes its
// sessions and blocks, to the leader.
func drainFaults() []moveFault {
	all := moveFaults()
	return []moveFault{
		{"SIGKILL of the leader", true, false, func(c *faultCluster, _, _ int) { c.killFor(c.leader()) }},
		{"SIGKILL of the drained node", false, false, all[0].do},
		{"SIGKILL of a node that takes blocks", false, false, all[1].do},
		{"link of the drained node cut for 12 s", true, true, all[4].do},
		{"undrained, and drained again", false, false, func(c *faultCluster, node, asked int) { c.undrain(asked, node) }},
	}
}

func (c *faultCluster) undrain(asked, node int) {
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[asked].Daemon.Socket()})
	c.check(err)
	defer adminClient.Close()
	c.check(harness.Poll(c.t.Context(), func() (bool, error) {
		_, err := adminClient.Undrain(c.t.Context(), harness.NodeName(node))
		return err == nil, nil
	}))
}

// drainUnder empties a node that has a session and blocks of its own, under the load of all
// nodes, and makes a fault in the middle. It asks again, at any node, until the node is
// empty, and tells how often, and how long that took from the mending on.
func (c *faultCluster) drainUnder(number, node int, f moveFault) (asked int, mended time.Duration) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 3*bench.RecoverWithin)
	defer cancel()
	other := (node + 1) % faultNodes
	names, err := c.Plant(ctx, node, movedBlocks, true)
	c.check(err)
	own, err := c.Plant(ctx, node, movedBlocks, true)
	c.check(err)
	name := fmt.Sprint("drained-", number)
	e := c.Engines[node]
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
	c.check(err)
	c.check(s.Append(0, names))
	c.check(s.Wait(ctx))
	s.Close()
	copying, over := make(chan struct{}), make(chan error, 1)
	go func() { // owner: this call, which waits for it; ends with the drain, its node, or ctx
		begun := false
		over <- c.drainAt(ctx, other, node, func(p *admin.PlanStatus) {
			if !begun && p.CopiedBytes > 0 {
				begun = true
				close(copying)
			}
		})
	}()
	select {
	case <-copying:
	case err := <-over:
		c.t.Fatalf("the drain ended before it copied: %v", err)
	}
	f.do(c, node, other)
	start := time.Now()
	err = <-over
	for asked = 1; err != nil; asked++ {
		if ctx.Err() != nil {
			c.t.Fatalf("%s: the node is not empty: %v", f.name, err)
		}
		c.pause(time.Second)
		err = c.drainAt(ctx, (node+1+asked%2)%faultNodes, node, func(*admin.PlanStatus) {})
	}
	mended = time.Since(start)
	if at := c.owner(ctx, name); at == node {
		c.t.Errorf("%s: the session is at the node that left", f.name)
	} else {
		c.goesOn(ctx, at, name, names)
	}
	c.check(c.Find(ctx, other, own))
	c.undrain(other, node)
	return asked, mended
}

// drainAt has a node empty another one, and returns why it is not empty.
func (c *faultCluster) drainAt(ctx context.Context, asked, node int, tell func(*admin.PlanStatus)) error {
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[asked].Daemon.Socket()})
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
			return nil // it was done, and nobody could tell
		}
	}
	last, err := adminClient.Drain(ctx, harness.NodeName(node), admin.PlanOptions{NodeBytesPerSecond: movedRate}, false, func(_ *admin.Proposal, p *admin.PlanStatus) {
		if p != nil {
			tell(p)
		}
	})
	if err == nil && last.State != "done" {
		err = fmt.Errorf("it ended %s: %s: %w", last.State, last.Reason, paging.ErrUnavailable)
	}
	return err
}

// TestDrainsOfRealNodes empties daemons in network namespaces under load, and makes a fault
// in the middle of each drain: the node is empty in the end, its session goes on
// elsewhere, what it alone had is there, no page is wrong, no request failed.
func TestDrainsOfRealNodes(t *testing.T) {
	c := startFaultCluster(t, nil)
	var table strings.Builder
	w := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(w, "fault while a node is drained\tasked\tempty after\tfailed requests\twrong pages")
	for i, f := range drainFaults() {
		if c.shouldSkip(i, f.short, f.network) {
			continue
		}
		failed, wrong := c.Tally.Failed.Load(), c.Tally.Wrong.Load()
		asked, mended := c.drainUnder(i, i%faultNodes, f)
		if err := c.Fleet.Settle(t.Context()); err != nil {
			t.Fatalf("after %s: %v", f.name, err)
		}
		failed, wrong = c.Tally.Failed.Load()-failed, c.Tally.Wrong.Load()-wrong
		fmt.Fprintf(w, "%s\t%d\t%.2f s\t%d\t%d\n", f.name, asked, mended.Seconds(), failed, wrong)
		if failed != 0 || wrong != 0 {
			t.Errorf("%s: %d requests failed, %d pages wrong: %v", f.name, failed, wrong, c.Tally.Errors())
		}
	}
	w.Flush()
	t.Logf("\n%s", &table)
}
