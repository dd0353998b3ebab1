package bench

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

// Outage is what a node that was killed with SIGKILL cost the cluster.
type Outage struct {
	Node   string `json:"node"`
	Leader bool   `json:"leader"` // of the directory
	// OwnershipMS is the time from the kill until a block that was stored on one node
	// afterwards was seen on another: ownership is written again. Of two nodes none
	// is left to see it before the killed one is back.
	OwnershipMS float64 `json:"ownership_ms"`
	ReadyMS     float64 `json:"ready_ms"` // from its start to ready
	// FoundMS is the time from its start until blocks that it alone has were fetched
	// from another node.
	FoundMS float64 `json:"found_ms"`
}

// Killed says which node is to be killed.
type Killed int

const (
	KillLeader Killed = iota + 1
	KillOther
)

// killPoints are the requests at which a node is killed.
func (r *ClusterRun) killPoints() map[int]Killed {
	if !r.Config.Kills {
		return nil
	}
	return map[int]Killed{r.Config.Requests / 3: KillLeader, r.Config.Requests * 2 / 3: KillOther}
}

// PlannedOutage is one that is prepared.
type PlannedOutage struct {
	Victim int
	leader bool
	Own    []paging.BlockHash // that the victim alone has
}

// Bounds of an outage.
const (
	OwnBlocks     = 8
	RecoverWithin = 30 * time.Second
	findWithin    = 10 * time.Second // twice what gossip and a client may take; later is never
)

// Prepare chooses the victim and stores blocks on it that it alone has, which the
// others know of.
func (r *ClusterRun) Prepare(ctx context.Context, k Killed) (*PlannedOutage, error) {
	ctx, cancel := context.WithTimeout(ctx, RecoverWithin)
	defer cancel()
	leader, err := r.Fleet.Leader(ctx)
	if err != nil {
		return nil, err
	}
	o := &PlannedOutage{Victim: leader, leader: true}
	if k == KillOther {
		o.Victim, o.leader = r.other(leader), false
	}
	if o.Own, err = r.Plant(ctx, o.Victim, OwnBlocks, true); err != nil {
		return nil, err
	}
	if err := r.countLoaded(ctx, o.Victim); err != nil {
		return nil, err
	}
	return o, r.see(ctx, (o.Victim+1)%len(r.Engines), o.Own)
}

// other is a node beside the leader, one that was not killed yet if there is one.
func (r *ClusterRun) other(leader int) int {
	for step := 1; step < len(r.Engines); step++ {
		i := (leader + step) % len(r.Engines)
		if !slices.ContainsFunc(r.Outages, func(o Outage) bool { return o.Node == harness.NodeName(i) }) {
			return i
		}
	}
	return (leader + 1) % len(r.Engines)
}

// Endure kills the victim, which has fallen, and brings it back.
func (r *ClusterRun) Endure(ctx context.Context, o *PlannedOutage) error {
	ctx, cancel := context.WithTimeout(ctx, RecoverWithin)
	defer cancel()
	n, e := r.Fleet.Nodes[o.Victim], r.Engines[o.Victim]
	result := Outage{Node: harness.NodeName(o.Victim), Leader: o.leader}
	writer, reader := (o.Victim+1)%len(r.Engines), (o.Victim+2)%len(r.Engines)
	start := time.Now()
	var again time.Time
	err := n.Crash(ctx, func() (err error) {
		if reader != o.Victim {
			err = r.Ownership(ctx, writer, reader)
			result.OwnershipMS = sinceMS(start)
		}
		again = time.Now()
		return err
	})
	if err != nil {
		return err
	}
	result.ReadyMS = sinceMS(again)
	if err := workload.AwaitReattach(ctx, e, r.Namespace()); err != nil {
		return err
	}
	if err := r.Find(ctx, writer, o.Own); err != nil {
		r.LostDurable += int64(len(o.Own))
		r.Tally.Note("%v", err)
	}
	result.FoundMS = sinceMS(again)
	if reader == o.Victim {
		if err := r.Ownership(ctx, writer, reader); err != nil {
			return err
		}
		result.OwnershipMS = sinceMS(start)
	}
	r.Outages = append(r.Outages, result)
	n.Recovered()
	return nil
}

func sinceMS(since time.Time) float64 { return float64(time.Since(since).Microseconds()) / 1e3 }

// Ownership waits until what one node stores now is seen on another.
func (r *ClusterRun) Ownership(ctx context.Context, writer, reader int) error {
	names, err := r.Plant(ctx, writer, 1, false)
	if err != nil {
		return err
	}
	return r.see(ctx, reader, names)
}

// firstProbe numbers the blocks outside of the trace.
const firstProbe = 1 << 62

// Plant stores a chain of new blocks on a node.
func (r *ClusterRun) Plant(ctx context.Context, node, count int, durable bool) ([]paging.BlockHash, error) {
	e := r.Engines[node]
	names := make([]paging.BlockHash, count)
	for i := range names {
		r.probes++
		names[i] = workload.TraceBlock(firstProbe + r.probes)
	}
	outcomes, err := e.Client.WriteBlocks(ctx, client.ReserveRequest{Namespace: e.Namespace, Hashes: names, Timeout: workload.ReserveTime}, client.CommitOptions{Durable: durable},
		func(row, part int, dst []byte) error {
			e.Ledger.WillCommit(names[row])
			e.Content.Fill(dst, e.Page(names[row], part))
			return nil
		})
	if err != nil {
		return nil, fmt.Errorf("store on node %d: %w", node+1, err)
	}
	for _, o := range outcomes {
		if o != client.OutcomeCommitted {
			return nil, fmt.Errorf("store on node %d: %v: %w", node+1, o, paging.ErrNoSpace)
		}
	}
	return names, nil
}

// see waits until a node knows where the blocks are.
func (r *ClusterRun) see(ctx context.Context, node int, names []paging.BlockHash) error {
	e := r.Engines[node]
	err := harness.Poll(ctx, func() (bool, error) {
		p, err := e.Client.Lookup(ctx, e.Namespace, names, 0)
		return p.Usable == len(names), err
	})
	if err != nil {
		return fmt.Errorf("node %d does not learn of a block of another: %w", node+1, err)
	}
	return nil
}

// Find waits until a node has fetched the blocks, whose bytes are checked.
func (r *ClusterRun) Find(ctx context.Context, node int, names []paging.BlockHash) error {
	ctx, cancel := context.WithTimeout(ctx, findWithin)
	defer cancel()
	e := r.Engines[node]
	err := harness.Poll(ctx, func() (bool, error) {
		lease, err := e.Client.Fetch(ctx, client.FetchRequest{Namespace: e.Namespace, Hashes: names, Timeout: workload.FetchTime})
		if err != nil {
			return false, err
		}
		e.Check(lease, names) // a wrong page is counted
		return lease.Usable == len(names), lease.Release(ctx)
	})
	if err != nil {
		return fmt.Errorf("node %d does not find the blocks of another: %w", node+1, err)
	}
	return nil
}
