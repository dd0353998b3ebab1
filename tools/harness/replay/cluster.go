package replay

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// ClusterConfig configures a replay across several nodes.
type ClusterConfig struct {
	Trace        *Trace
	Requests     int
	BlockBytes   int64
	BlockTokens  int
	DurableEvery int // every nth request commits durably; 0 means none
	Nodes        int
	Standalone   bool   // run independent nodes instead of a cluster
	Kills        bool   // kill the leader at 1/3 of the run and a follower at 2/3
	Seed         uint64 // seeds page contents and routing
	Node         harness.NodeConfig
	TempDir      string
	Step         func() // called after each request
}

// ClusterRun holds the state of a multi-node replay. The demo and the fault tests both use it.
type ClusterRun struct {
	Config  *ClusterConfig
	Fleet   *harness.Fleet
	Engines []*workload.Engine // one per node
	Ledger  *workload.Ledger
	Stats   workload.Stats
	best    sim.Result // result with an unlimited cache

	probesStored       uint64 // blocks written by StoreProbes so far
	Outages            []Outage
	ServedDuringOutage atomic.Int64 // requests served while a node was down
	diskReadBytes      int64        // bytes that the nodes read from disk

	readBackBlocks    int64 // blocks read back by the final read-back
	recovered         int64 // read-back blocks that were intact
	LostDurableBlocks int64 // durable blocks that were missing after a restart
}

// RunCluster replays the trace, sending each request to a random node that is up.
func RunCluster(ctx context.Context, cfg *ClusterConfig) (_ *ClusterRun, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, int64(cfg.Nodes)*cfg.Node.NVMe)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	// An unlimited cache gives the highest hit rate that the trace allows, for comparison.
	r := &ClusterRun{Config: cfg, Ledger: workload.NewLedger()}
	if r.best, err = cfg.Trace.ReplayUnlimited(cfg.Requests, cfg.BlockTokens); err != nil {
		return nil, err
	}
	if r.Fleet, err = harness.StartFleet(ctx, cfg.Node, work.Dir, cfg.Nodes, cfg.Standalone); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.Fleet.Close(ctx)) }()
	defer r.CloseEngines()

	if err := r.OpenEngines(ctx); err != nil {
		return nil, err
	}

	// Wait for the voters, because the cluster survives a kill only once it has three.
	if !cfg.Standalone {
		if err := r.Fleet.AwaitStable(ctx); err != nil {
			return nil, err
		}
	}

	if err := r.runRequests(ctx); err != nil {
		return nil, err
	}

	// Read the disk counters before the read-back, whose reads would inflate them.
	for i := range r.Fleet.Nodes {
		if err := r.countDiskReads(ctx, i); err != nil {
			return nil, err
		}
	}

	if cfg.Kills {
		return r, r.readBack(ctx)
	}
	return r, nil
}

// Namespace returns the namespace that the replay uses.
func (r *ClusterRun) Namespace() paging.Namespace {
	return workload.NewNamespace("replay", r.Config.BlockTokens, r.Config.BlockBytes)
}

// OpenEngines connects one engine to each node. Call CloseEngines even if it fails.
func (r *ClusterRun) OpenEngines(ctx context.Context) error {
	for i, n := range r.Fleet.Nodes {
		c, err := workload.OpenClient(
			ctx,
			client.Config{
				Socket:       n.Daemon.Socket(),
				Engine:       fmt.Sprintf("bench-%d", i+1),
				StagingBytes: min(maxStagingBytes, r.Config.Node.RAM/8),
				DevicePool:   r.Config.Node.HBM > 0,
			},
		)
		if err != nil {
			return fmt.Errorf("connect to node %d: %w", i+1, err)
		}

		// All engines share one seed and one ledger, so each can verify blocks that another one
		// wrote.
		e := &workload.Engine{
			Client:  c,
			Content: workload.Content{Seed: r.Config.Seed},
			Ledger:  r.Ledger,
			Stats:   &r.Stats,
			Parts:   1,
		}
		if r.Config.Node.HBM > 0 {
			e.TargetTier = client.TierHBM
		}

		r.Engines = append(r.Engines, e)
		if e.Namespace, err = c.RegisterNamespace(ctx, r.Namespace()); err != nil {
			return fmt.Errorf("register namespace on node %d: %w", i+1, err)
		}
	}
	return nil
}

// CloseEngines closes the engines' clients.
func (r *ClusterRun) CloseEngines() {
	for _, e := range r.Engines {
		e.Client.Close() //nolint:errcheck // results are already recorded
	}
}

// job is a request assigned to one node's engine.
type job struct {
	chain        *workload.Chain
	duringOutage bool // some node was down at dispatch
}

// runRequests dispatches the requests in order and waits for them to finish. Each engine serves one
// request at a time.
func (r *ClusterRun) runRequests(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	// The channels are unbuffered, so a busy engine delays dispatch and requests start in trace
	// order.
	var workers, outages sync.WaitGroup
	jobs := make([]chan job, len(r.Engines))
	for i, e := range r.Engines {
		jobs[i] = make(chan job)
		workers.Go(func() {
			for j := range jobs[i] {
				if e.RunRequest(ctx, r.Fleet.Nodes[i], j.chain) && j.duringOutage {
					r.ServedDuringOutage.Add(1)
				}
				r.Config.Step()
			}
		})
	}

	err := r.dispatch(ctx, jobs, &outages, cancel)
	for i := range jobs {
		close(jobs[i])
	}

	// A failed outage cancels ctx, and its error takes precedence over that of dispatch.
	workers.Wait()
	outages.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// recoveryBarrier is the fraction of the run at which dispatch waits for all nodes to recover, so
// that restarted nodes serve requests before the run ends.
const recoveryBarrier = 0.9

// dispatch routes each request and triggers the planned outages.
func (r *ClusterRun) dispatch(
	ctx context.Context,
	jobs []chan job,
	outages *sync.WaitGroup,
	cancel context.CancelCauseFunc,
) error {
	random := rand.New(rand.NewPCG(r.Config.Seed, 0))
	kills := r.killPoints()
	barrierIndex := int(recoveryBarrier * float64(r.Config.Requests))
	for i := range r.Config.Requests {
		chosen := random.IntN(len(jobs))
		kill, killing := kills[i]
		if killing || i == barrierIndex {
			// Outages must not overlap, or the cluster would lose quorum.
			outages.Wait()
		}

		var outage *PlannedOutage
		if killing && ctx.Err() == nil {
			var err error
			if outage, err = r.PrepareOutage(ctx, kill); err != nil {
				return err
			}

			// Route this request to the victim so that it dies mid-request.
			chosen = outage.Victim
		}

		node, down := r.nextLiveNode(chosen)
		select {
		case jobs[node] <- job{r.Config.Trace.Chain(i, r.Config.BlockTokens, r.Config.DurableEvery), down}:
		case <-ctx.Done():
			return ctx.Err()
		}

		// Run the outage in the background, so that the other nodes keep receiving requests.
		if outage != nil {
			r.Fleet.Nodes[outage.Victim].BeginOutage()
			outages.Go(func() {
				if err := r.RunOutage(ctx, outage); err != nil {
					cancel(err)
				}
			})
		}
	}
	return nil
}

// nextLiveNode returns the first live node at or after i, and whether any node is down.
func (r *ClusterRun) nextLiveNode(i int) (live int, down bool) {
	live = -1
	for j := range r.Fleet.Nodes {
		if k := (i + j) % len(r.Fleet.Nodes); r.Fleet.Nodes[k].State().Down {
			down = true
		} else if live < 0 {
			live = k
		}
	}
	return max(live, 0), down
}

// countDiskReads adds the bytes that the node's current process has read from disk.
func (r *ClusterRun) countDiskReads(ctx context.Context, node int) error {
	n, err := harness.SumCounters(ctx, harness.SocketIn(r.Fleet.Nodes[node].Config.Dir), harness.LoadedCounter)
	r.diskReadBytes += n
	return err
}

// readBack reads every committed block back from the node that stored it. Reading it elsewhere would
// create a copy and could evict other blocks.
func (r *ClusterRun) readBack(ctx context.Context) error {
	batch := int(max(1, min(readBackBatchBlocks, r.Config.Node.RAM/4/r.Config.BlockBytes)))
	for i, e := range r.Engines {
		// A block that missed was committed again, and a fetch may not name it twice.
		seen := map[paging.BlockHash]bool{}
		e.Stored = slices.DeleteFunc(e.Stored, func(hash paging.BlockHash) bool {
			repeated := seen[hash]
			seen[hash] = true
			return repeated
		})

		recovered, lost, err := e.ReadBack(ctx, e.Stored, batch)
		if err != nil {
			return fmt.Errorf("final read-back of node %d: %w", i+1, err)
		}
		r.readBackBlocks += int64(len(e.Stored))
		r.recovered += recovered
		r.LostDurableBlocks += lost
	}
	return nil
}

// Report returns the results of the run.
func (r *ClusterRun) Report(elapsed time.Duration) *Report {
	rep := newReport(r.Config.Trace, &r.Stats, int64(r.Config.Requests), r.best, r.diskReadBytes)
	rep.LostDurableBlocks = r.LostDurableBlocks
	rep.RecoveredPages = r.recovered
	rep.ReadBackPages = r.readBackBlocks
	rep.Kills = int64(len(r.Outages))
	rep.Seconds = elapsed.Seconds()
	for _, o := range r.Outages {
		rep.RestartSeconds = max(rep.RestartSeconds, o.ReadyMS/1e3)
	}
	return rep
}
