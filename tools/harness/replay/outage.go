package replay

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// Outage records how the cluster recovered from the SIGKILL of one node.
type Outage struct {
	Node   string `json:"node"`
	Leader bool   `json:"leader"` // the node was the Raft leader
	// FailoverMS is the time from the kill until a newly stored block is visible on another node.
	// In a two-node cluster this includes the restart.
	FailoverMS float64 `json:"ownership_ms"`
	ReadyMS    float64 `json:"ready_ms"` // from restart to ready
	// RejoinMS is the time from the restart until a peer has fetched blocks that only this node
	// holds.
	RejoinMS float64 `json:"found_ms"`
}

// OutageTarget selects the node to kill.
type OutageTarget int

// Kill targets.
const (
	TargetLeader OutageTarget = iota + 1
	TargetFollower
)

// killPoints maps request indexes to the node to kill.
func (r *ClusterRun) killPoints() map[int]OutageTarget {
	if !r.Config.Kills {
		return nil
	}

	// In a trace of one request the two points coincide, and only the leader is killed.
	points := map[int]OutageTarget{r.Config.Requests * 2 / 3: TargetFollower}
	points[r.Config.Requests/3] = TargetLeader
	return points
}

// PlannedOutage is an outage that PrepareOutage has set up and RunOutage will carry out.
type PlannedOutage struct {
	Victim int // index of the node to kill
	leader bool
	Probes []paging.BlockHash // blocks that only the victim holds
}

// Outage parameters.
const (
	ProbeBlocks        = 8 // blocks stored on a victim before it is killed
	RecoveryTimeout    = 30 * time.Second
	remoteFetchTimeout = 10 * time.Second // twice the expected gossip and reconnect time
)

// PrepareOutage chooses a victim, stores unique durable blocks on it and waits until a peer can
// locate them.
func (r *ClusterRun) PrepareOutage(ctx context.Context, target OutageTarget) (*PlannedOutage, error) {
	ctx, cancel := context.WithTimeout(ctx, RecoveryTimeout)
	defer cancel()

	leader, err := r.Fleet.Leader(ctx)
	if err != nil {
		return nil, err
	}

	outage := &PlannedOutage{Victim: leader, leader: true}
	if target == TargetFollower {
		outage.Victim = r.pickFollower(leader)
		outage.leader = false
	}
	if outage.Probes, err = r.StoreProbes(ctx, outage.Victim, ProbeBlocks, true /* durable */); err != nil {
		return nil, err
	}

	// Read the victim's counters now, because the restart resets them.
	if err := r.countDiskReads(ctx, outage.Victim); err != nil {
		return nil, err
	}
	return outage, r.awaitVisible(ctx, (outage.Victim+1)%len(r.Engines), outage.Probes)
}

// pickFollower returns a follower, preferring one that has not been killed yet.
func (r *ClusterRun) pickFollower(leader int) int {
	for step := 1; step < len(r.Engines); step++ {
		i := (leader + step) % len(r.Engines)
		if !slices.ContainsFunc(r.Outages, func(o Outage) bool { return o.Node == harness.NodeName(i) }) {
			return i
		}
	}
	return (leader + 1) % len(r.Engines)
}

// RunOutage kills and restarts the victim and records the recovery times. The caller must have
// called BeginOutage on the victim.
func (r *ClusterRun) RunOutage(ctx context.Context, outage *PlannedOutage) error {
	ctx, cancel := context.WithTimeout(ctx, RecoveryTimeout)
	defer cancel()

	victim := r.Fleet.Nodes[outage.Victim]
	engine := r.Engines[outage.Victim]
	result := Outage{Node: harness.NodeName(outage.Victim), Leader: outage.leader}

	// While the victim is down, time how long a new block takes to become visible between two other
	// nodes. That requires a working directory.
	writer := (outage.Victim + 1) % len(r.Engines)
	reader := (outage.Victim + 2) % len(r.Engines)
	start := time.Now()
	var restartedAt time.Time
	err := victim.Crash(ctx, func() (err error) {
		if reader != outage.Victim {
			err = r.AwaitPropagation(ctx, writer, reader)
			result.FailoverMS = sinceMS(start)
		}
		restartedAt = time.Now()
		return err
	})
	if err != nil {
		return err
	}

	result.ReadyMS = sinceMS(restartedAt)

	// A peer must be able to fetch the durable blocks that only the victim holds.
	if err := workload.AwaitReattach(ctx, engine, r.Namespace()); err != nil {
		return err
	}
	if err := r.AwaitFetch(ctx, writer, outage.Probes); err != nil {
		r.LostDurableBlocks += int64(len(outage.Probes))
		r.Stats.RecordError("%v", err)
	}

	result.RejoinMS = sinceMS(restartedAt)

	// With two nodes, only the restarted victim can observe a new block.
	if reader == outage.Victim {
		if err := r.AwaitPropagation(ctx, writer, reader); err != nil {
			return err
		}
		result.FailoverMS = sinceMS(start)
	}

	r.Outages = append(r.Outages, result)
	victim.EndOutage()
	return nil
}

func sinceMS(since time.Time) float64 { return float64(time.Since(since).Microseconds()) / 1e3 }

// AwaitPropagation stores a block on writer and waits until reader can locate it.
func (r *ClusterRun) AwaitPropagation(ctx context.Context, writer, reader int) error {
	hashes, err := r.StoreProbes(ctx, writer, 1, false /* durable */)
	if err != nil {
		return err
	}
	return r.awaitVisible(ctx, reader, hashes)
}

// firstProbeID keeps probe block IDs clear of trace IDs.
const firstProbeID = 1 << 62

// StoreProbes stores a chain of count new blocks on a node and returns their hashes. These probe
// blocks are not part of the trace, so no other node holds them.
func (r *ClusterRun) StoreProbes(ctx context.Context, node, count int, durable bool) ([]paging.BlockHash, error) {
	e := r.Engines[node]
	hashes := make([]paging.BlockHash, count)
	for i := range hashes {
		r.probesStored++
		hashes[i] = workload.TraceBlock(firstProbeID + r.probesStored)
	}

	outcomes, err := e.Client.WriteBlocks(
		ctx,
		client.ReserveRequest{Namespace: e.Namespace, Hashes: hashes, Timeout: workload.ReserveTimeout},
		client.CommitOptions{Durable: durable},
		func(row, part int, dst []byte) error {
			// Record the attempt first, or a later hit on this block would count as a phantom:
			// a block that was served but never committed.
			e.Ledger.BeginCommit(hashes[row])
			e.Content.Fill(dst, e.PageID(hashes[row], part))
			return nil
		},
	)
	if err != nil {
		return nil, fmt.Errorf("store on node %d: %w", node+1, err)
	}

	// Any other outcome means that the node did not store a new block.
	for _, o := range outcomes {
		if o != client.OutcomeCommitted {
			return nil, fmt.Errorf("store on node %d: %v: %w", node+1, o, paging.ErrNoSpace)
		}
	}
	return hashes, nil
}

// awaitVisible waits until a node can locate the blocks.
func (r *ClusterRun) awaitVisible(ctx context.Context, node int, hashes []paging.BlockHash) error {
	e := r.Engines[node]
	err := harness.Poll(ctx, func() (bool, error) {
		p, err := e.Client.Lookup(ctx, e.Namespace, hashes, paging.PartSet{})
		return p.UsableBlocks == len(hashes), err
	})
	if err != nil {
		return fmt.Errorf("wait for node %d to locate remote blocks: %w", node+1, err)
	}
	return nil
}

// AwaitFetch retries until a node has fetched all the blocks, and verifies them.
func (r *ClusterRun) AwaitFetch(ctx context.Context, node int, hashes []paging.BlockHash) error {
	ctx, cancel := context.WithTimeout(ctx, remoteFetchTimeout)
	defer cancel()

	e := r.Engines[node]
	err := harness.Poll(ctx, func() (bool, error) {
		lease, err := e.Client.Fetch(ctx,
			client.FetchRequest{Namespace: e.Namespace, Hashes: hashes, Timeout: workload.FetchTimeout})
		if err != nil {
			return false, err
		}
		e.VerifyPrefix(lease, hashes) // records wrong pages in the statistics
		return lease.UsableBlocks == len(hashes), lease.Release(ctx)
	})
	if err != nil {
		return fmt.Errorf("wait for node %d to fetch remote blocks: %w", node+1, err)
	}
	return nil
}
