package harness

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// StopWithin bounds the graceful stop at the end of a workload.
const StopWithin = 40 * time.Second

// Node is the daemon under test together with what the clients of a workload
// must know to judge an error: whether it was down meanwhile. Safe for
// concurrent use.
type Node struct {
	Config NodeConfig

	mu     sync.Mutex
	Daemon *Daemon
	down   bool
	outage int           // number of outages so far
	up     chan struct{} // closed while the node is up
	Worst  time.Duration // longest outage, kill to ready
}

func StartNode(ctx context.Context, cfg NodeConfig) (*Node, error) {
	d, err := StartDaemon(ctx, cfg)
	if err != nil {
		return nil, err
	}
	n := &Node{Config: cfg, Daemon: d, up: make(chan struct{})}
	close(n.up)
	return n, nil
}

// State is a moment that wasDown compares with.
type State struct {
	outage int
	Down   bool
}

func (n *Node) State() State {
	n.mu.Lock()
	defer n.mu.Unlock()
	return State{n.outage, n.down}
}

// WasDown reports whether the node was down at any time since m.
func (n *Node) WasDown(m State) bool {
	now := n.State()
	return m.Down || now.Down || now.outage != m.outage
}

// AwaitUp waits until the node is up.
func (n *Node) AwaitUp(ctx context.Context) error {
	n.mu.Lock()
	up := n.up
	n.mu.Unlock()
	select {
	case <-up:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Fall begins an outage: from now on nobody is to ask the node. The caller goes
// on with crash and recovered.
func (n *Node) Fall() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down, n.outage, n.up = true, n.outage+1, make(chan struct{})
}

// Crash kills the process, calls between while it is down, and starts it again.
// When it returns without error the process is ready, but the node counts as
// down until recovered is called: clients have to find it again.
func (n *Node) Crash(ctx context.Context, between func() error) error {
	return n.Again(ctx, (*Daemon).Kill, between)
}

// Again is crash for a process that ends in another way.
func (n *Node) Again(ctx context.Context, end func(*Daemon) error, between func() error) error {
	n.mu.Lock()
	d := n.Daemon
	n.mu.Unlock()
	start := time.Now()
	if err := end(d); err != nil {
		return fmt.Errorf("end the node: %w", err)
	}
	if between != nil {
		if err := between(); err != nil {
			return err
		}
	}
	again, err := StartDaemon(ctx, n.Config)
	if err != nil {
		return fmt.Errorf("start the node again: %w", err)
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.Daemon, n.Worst = again, max(n.Worst, time.Since(start))
	return nil
}

// Recovered ends an outage.
func (n *Node) Recovered() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.down {
		n.down = false
		close(n.up)
	}
}

// Close stops the process, by force if ctx has ended.
func (n *Node) Close(ctx context.Context) error {
	n.mu.Lock()
	d := n.Daemon
	n.mu.Unlock()
	return StopDaemon(ctx, d)
}

// LoadedCounter counts the bytes of pages that a node read from its disk.
const LoadedCounter = `kvtier_tier_transfer_bytes_total{dst="ram",src="nvme"}`

// SumOfCounters asks the node on socket for its counters and adds up those named.
func SumOfCounters(ctx context.Context, socket string, names ...string) (int64, error) {
	adminClient, err := admin.Open(client.Config{Socket: socket})
	if err != nil {
		return 0, err
	}
	defer adminClient.Close() //nolint:errcheck // only asked
	status, err := adminClient.Status(ctx)
	if err != nil {
		return 0, err
	}
	var sum int64
	for _, name := range names {
		n, ok := status.Counters[name]
		if !ok {
			return 0, fmt.Errorf("the node has no counter %s: %w", name, paging.ErrNotFound)
		}
		sum += int64(n)
	}
	return sum, nil
}
