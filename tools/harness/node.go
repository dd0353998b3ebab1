package harness

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/loopback"
	"github.com/kvtier/kvtier/paging"
)

// StopTimeout limits a daemon's graceful shutdown.
const StopTimeout = 40 * time.Second

// Node is a restartable daemon. It tracks planned outages so that clients can tell expected errors
// from failures. Its methods are safe for concurrent use, but its fields must not be read during a
// restart.
type Node struct {
	Config NodeConfig
	ports  []*loopback.Port

	mu            sync.Mutex
	Daemon        *Daemon
	down          bool
	outages       int           // number of outages so far
	up            chan struct{} // closed while the node is up
	LongestOutage time.Duration // longest outage, kill to ready
}

// StartNode starts a daemon and waits until it is ready. Each loopback.AnyPort in cfg.Args is replaced
// with a reserved port, so that the node keeps its addresses across restarts.
func StartNode(ctx context.Context, cfg NodeConfig) (_ *Node, err error) {
	n := &Node{Config: cfg, up: make(chan struct{})}
	close(n.up)
	defer func() {
		if err != nil {
			n.releasePorts()
		}
	}()

	// Clone the arguments before replacing the ports, because the caller may share them between
	// nodes.
	n.Config.Args = slices.Clone(cfg.Args)
	for i, arg := range cfg.Args {
		if arg != loopback.AnyPort {
			continue
		}
		port, err := loopback.Reserve()
		if err != nil {
			return nil, err
		}
		n.ports = append(n.ports, port)
		n.Config.Args[i] = port.Address.String()
	}

	if n.Daemon, err = StartDaemon(ctx, n.Config); err != nil {
		return nil, err
	}
	return n, nil
}

func (n *Node) releasePorts() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, port := range n.ports {
		port.Close()
	}
}

// State is a snapshot of a node's availability.
type State struct {
	outages int
	Down    bool
}

// State returns the node's current availability, for use with WasDown.
func (n *Node) State() State {
	n.mu.Lock()
	defer n.mu.Unlock()
	return State{n.outages, n.down}
}

// WasDown reports whether the node has been down at any time since the snapshot was taken.
func (n *Node) WasDown(before State) bool {
	now := n.State()
	return before.Down || now.Down || now.outages != before.outages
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

// BeginOutage marks the node as down. Follow it with Crash or Restart, and then EndOutage.
func (n *Node) BeginOutage() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = true
	n.outages++
	n.up = make(chan struct{})
}

// Crash kills the daemon, calls whileDown if it is set, and restarts the daemon. The node counts as
// down until EndOutage, which gives clients time to reconnect.
func (n *Node) Crash(ctx context.Context, whileDown func() error) error {
	return n.Restart(ctx, (*Daemon).Kill, whileDown)
}

// Restart is like Crash but terminates the daemon with stop.
func (n *Node) Restart(ctx context.Context, stop func(*Daemon) error, whileDown func() error) error {
	n.mu.Lock()
	d := n.Daemon
	n.mu.Unlock()

	// The lock is not held during the restart, so that clients can still query the node's state.
	start := time.Now()
	if err := stop(d); err != nil {
		return fmt.Errorf("stop node: %w", err)
	}
	if whileDown != nil {
		if err := whileDown(); err != nil {
			return err
		}
	}

	restarted, err := StartDaemon(ctx, n.Config)
	if err != nil {
		return fmt.Errorf("restart node: %w", err)
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.Daemon, n.LongestOutage = restarted, max(n.LongestOutage, time.Since(start))
	return nil
}

// EndOutage marks the node as up.
func (n *Node) EndOutage() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.down {
		n.down = false
		close(n.up)
	}
}

// Close stops the daemon, or kills it if ctx has ended.
func (n *Node) Close(ctx context.Context) error {
	defer n.releasePorts()

	n.mu.Lock()
	d := n.Daemon
	n.mu.Unlock()
	return StopDaemon(ctx, d)
}

// LoadedCounter is the metric for page bytes read from disk.
const LoadedCounter = `kvtier_tier_transfer_bytes_total{dst="ram",src="nvme"}`

// SumCounters returns the sum of the named counters of the node at socket.
func SumCounters(ctx context.Context, socket string, names ...string) (int64, error) {
	adminClient, err := admin.Open(client.Config{Socket: socket})
	if err != nil {
		return 0, err
	}
	defer adminClient.Close() //nolint:errcheck // read-only use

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
