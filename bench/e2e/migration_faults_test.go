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
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// A session of so many blocks is copied at such a rate that a fault falls into the copy.
const (
	movedBlocks  = 192
	movedRate    = 2 << 20 // bytes a second
	copiedBefore = 300 * time.Millisecond
)

// moveFault is what goes wrong while a session moves from one node to another.
type moveFault struct {
	name    string
	short   bool
	network bool
	do      func(c *faultCluster, source, target int)
}

func moveFaults() []moveFault {
	return []moveFault{
		{"SIGKILL of the owner", true, false, func(c *faultCluster, source, _ int) { c.killFor(source) }},
		{"SIGKILL of the target", false, false, func(c *faultCluster, _, target int) { c.killFor(target) }},
		{"SIGKILL of the leader", false, false, func(c *faultCluster, _, _ int) { c.killFor(c.leader()) }},
		{"link of the target cut for 3 s", true, true, func(c *faultCluster, _, target int) {
			c.net.ip(c.net.hub(), "link set %s down", c.net.port(target))
			c.pause(apartFor)
			c.net.ip(c.net.hub(), "link set %s up", c.net.port(target))
		}},
		{"link of the owner cut for 12 s", false, true, func(c *faultCluster, source, _ int) {
			c.net.ip(c.net.hub(), "link set %s down", c.net.port(source))
			c.pause(4 * apartFor)
			c.net.ip(c.net.hub(), "link set %s up", c.net.port(source))
		}},
		{"link of the target at 5 Mbit/s for 3 s", false, true, func(c *faultCluster, _, target int) {
			c.net.tc("qdisc add dev %s root tbf rate 5mbit burst 64kb latency 200ms", c.net.port(target))
			c.pause(apartFor)
			c.net.tc("qdisc del dev %s root", c.net.port(target))
		}},
	}
}

// killFor kills a node and starts it again when the others have it as down.
func (c *faultCluster) killFor(victim int) {
	n := c.Fleet.Nodes[victim]
	n.Fall()
	c.check(n.Crash(c.t.Context(), func() error {
		c.pause(2 * apartFor)
		return nil
	}))
	c.check(workload.AwaitReattach(c.t.Context(), c.Engines[victim], c.Namespace()))
	n.Recovered()
}

// moveUnder opens a session at a node, has it moved to another, and makes a fault in the
// middle. It returns what became of the move, and the time from the mending on until the
// session goes on.
func (c *faultCluster) moveUnder(number, source int, f moveFault) (state string, mended time.Duration) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 2*bench.RecoverWithin)
	defer cancel()
	target, asked := (source+1)%faultNodes, (source+2)%faultNodes
	names, err := c.Plant(ctx, source, movedBlocks, true)
	c.check(err)
	name := fmt.Sprint("moved-", number)
	e := c.Engines[source]
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
	c.check(err)
	c.check(s.Append(0, names))
	c.check(s.Wait(ctx))
	s.Close()
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[asked].Daemon.Socket()})
	c.check(err)
	c.check(harness.Poll(ctx, func() (bool, error) { // the fault before is forgotten by all
		_, err := adminClient.MigrateSession(ctx, client.MigrateRequest{Session: name, To: harness.NodeName(target), DryRun: true}, func(*client.MigrationPlan, *client.MigrationProgress) {})
		return err == nil, nil
	}))
	copying, over := make(chan struct{}), make(chan string, 1)
	go func() { // owner: this call, which waits for it; ends with the move, its node, or ctx
		begun := false
		last, err := adminClient.MigrateSession(ctx, client.MigrateRequest{Session: name, To: harness.NodeName(target), MaxBytesPerSecond: movedRate}, func(_ *client.MigrationPlan, p *client.MigrationProgress) {
			if !begun && p != nil && p.State == "copying" {
				begun = true
				close(copying)
			}
		})
		switch {
		case err != nil:
			over <- "not told: " + err.Error()
		case last.Moved():
			over <- "moved"
		default:
			over <- last.State + ": " + last.Reason
		}
		_ = adminClient.Close() // of a client that is not needed any more
	}()
	select {
	case <-copying:
	case why := <-over:
		c.t.Fatalf("the move ended before it was copying: %s", why)
	}
	c.pause(copiedBefore)
	f.do(c, source, target)
	start := time.Now()
	owner := c.owner(ctx, name)
	c.goesOn(ctx, owner, name, names)
	mended = time.Since(start)
	if owner != source && owner != target {
		c.t.Errorf("node %d owns the session", owner+1)
	}
	return <-over, mended
}

// owner waits until all nodes name the same owner of a session, which serves.
func (c *faultCluster) owner(ctx context.Context, session string) (owner int) {
	c.t.Helper()
	var last []string
	err := harness.Poll(ctx, func() (bool, error) {
		last = last[:0]
		for _, n := range c.Fleet.Nodes {
			adminClient, err := admin.Open(client.Config{Socket: n.Daemon.Socket()})
			if err != nil {
				return false, err
			}
			d, err := adminClient.Session(ctx, "", session)
			_ = adminClient.Close() // of a client that is not needed any more
			if err != nil || d.State != "active" || !d.OwnerUp {
				return false, nil //nolint:nilerr // a node that has just started is behind
			}
			last = append(last, fmt.Sprint(d.OwnerName, " ", d.Epoch))
		}
		for i := range c.Fleet.Nodes {
			if strings.HasPrefix(last[0], harness.NodeName(i)+" ") {
				owner = i
			}
		}
		return last[0] == last[1] && last[1] == last[2], nil
	})
	if err != nil {
		c.t.Fatalf("the nodes do not agree on the owner of %s: %q: %v", session, last, err)
	}
	return owner
}

// goesOn opens a session where it is, appends to it and reads all of it.
func (c *faultCluster) goesOn(ctx context.Context, at int, session string, names []paging.BlockHash) {
	c.t.Helper()
	e := c.Engines[at]
	more, err := c.Plant(ctx, at, 1, false)
	c.check(err)
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: session, Namespace: e.Namespace})
	c.check(err)
	defer s.Close()
	if got := s.Info().Blocks; got != uint64(len(names)) {
		c.t.Errorf("%s has %d blocks, not %d", session, got, len(names))
	}
	c.check(s.Append(uint64(len(names)), more))
	c.check(s.Wait(ctx))
	c.check(harness.Poll(ctx, func() (bool, error) { // what the other node alone has is known again soon
		lease, err := e.Client.Fetch(ctx, client.FetchRequest{Namespace: e.Namespace, Session: session, To: uint64(len(names)), Timeout: workload.FetchTime})
		if err != nil {
			return false, err
		}
		e.Check(lease, names[:lease.Usable])
		return lease.Usable == len(names), lease.Release(ctx)
	}))
}

// TestMovesOfRealNodes moves sessions between daemons in network namespaces, under load,
// and makes a fault in the middle of each copy: one owner, on which all agree, nothing of
// the chain lost, no page wrong, no request failed.
func TestMovesOfRealNodes(t *testing.T) {
	c := startFaultCluster(t, nil)
	var table strings.Builder
	w := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(w, "fault while a session moves\tthe move\tgoes on after\tfailed requests\twrong pages")
	for i, f := range moveFaults() {
		if c.shouldSkip(i, f.short, f.network) {
			continue
		}
		failed, wrong := c.Tally.Failed.Load(), c.Tally.Wrong.Load()
		state, mended := c.moveUnder(i, i%faultNodes, f)
		if err := c.Fleet.Settle(t.Context()); err != nil {
			t.Fatalf("after %s: %v", f.name, err)
		}
		failed, wrong = c.Tally.Failed.Load()-failed, c.Tally.Wrong.Load()-wrong
		fmt.Fprintf(w, "%s\t%s\t%.2f s\t%d\t%d\n", f.name, state, mended.Seconds(), failed, wrong)
		if failed != 0 || wrong != 0 {
			t.Errorf("%s: %d requests failed, %d pages wrong: %v", f.name, failed, wrong, c.Tally.Errors())
		}
	}
	w.Flush()
	t.Logf("\n%s", &table)
}
