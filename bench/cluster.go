package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// ClusterConfig describes a replay whose requests are spread over several nodes.
type ClusterConfig struct {
	Trace        *Trace
	Requests     int
	BlockBytes   int64
	BlockTokens  int
	DurableEvery int
	Nodes        int
	Alone        bool   // no cluster: each node finds only what it has itself
	Kills        bool   // the leader at a third of the run, another node at two thirds
	Seed         uint64 // of contents and routes
	Node         harness.NodeConfig
	TempDir      string
	Step         func() // after each request
}

// ClusterRun is one run.
type ClusterRun struct {
	Config  *ClusterConfig
	Fleet   *harness.Fleet
	Engines []*workload.Engine // one for each node
	Ledger  *workload.Ledger
	Tally   workload.Tally
	best    sim.Result // of a cache without limit

	probes    uint64 // number of the last block outside of the trace
	Outages   []Outage
	Meanwhile atomic.Int64 // requests served while a node was down
	loaded    int64        // bytes that the nodes read from disk

	audited, recovered, LostDurable int64
}

// PlayCluster plays the trace, each request on a node that is chosen at random, or
// on the next one if that is down.
func PlayCluster(ctx context.Context, cfg *ClusterConfig) (_ *ClusterRun, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, int64(cfg.Nodes)*cfg.Node.NVMe)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()
	r := &ClusterRun{Config: cfg, Ledger: workload.NewLedger()}
	if r.best, err = cfg.Trace.Best(cfg.Requests, cfg.BlockTokens); err != nil {
		return nil, err
	}
	if r.Fleet, err = harness.StartFleet(ctx, cfg.Node, work.Dir, cfg.Nodes, cfg.Alone); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.Fleet.Close(ctx)) }()
	defer r.CloseEngines()
	if err := r.OpenEngines(ctx); err != nil {
		return nil, err
	}
	if !cfg.Alone {
		if err := r.Fleet.Settle(ctx); err != nil {
			return nil, err
		}
	}
	if err := r.play(ctx); err != nil {
		return nil, err
	}
	for i := range r.Fleet.Nodes {
		if err := r.countLoaded(ctx, i); err != nil {
			return nil, err
		}
	}
	if cfg.Kills {
		return r, r.audit(ctx)
	}
	return r, nil
}

func (r *ClusterRun) Namespace() paging.Namespace {
	return workload.NamespaceOf("replay", r.Config.BlockTokens, r.Config.BlockBytes)
}

func (r *ClusterRun) OpenEngines(ctx context.Context) error {
	for i, n := range r.Fleet.Nodes {
		c, err := workload.OpenClient(ctx, client.Config{Socket: n.Daemon.Socket(), Engine: fmt.Sprintf("bench-%d", i+1), StagingBytes: min(stagingMost, r.Config.Node.RAM/8)})
		if err != nil {
			return fmt.Errorf("client of node %d: %w", i+1, err)
		}
		e := &workload.Engine{Client: c, Content: workload.Content{Seed: r.Config.Seed}, Ledger: r.Ledger, Tally: &r.Tally, Parts: 1}
		r.Engines = append(r.Engines, e)
		if e.Namespace, err = c.RegisterNamespace(ctx, r.Namespace()); err != nil {
			return fmt.Errorf("client of node %d: %w", i+1, err)
		}
	}
	return nil
}

func (r *ClusterRun) CloseEngines() {
	for _, e := range r.Engines {
		e.Client.Close() //nolint:errcheck // the workload is over
	}
}

// job is a request, handed to the engine of one node.
type job struct {
	chain *workload.Chain
	down  bool // a node is down when it begins
}

// play hands the requests to the engines, in order; each engine does one at a time.
func (r *ClusterRun) play(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var workers, outages sync.WaitGroup
	jobs := make([]chan job, len(r.Engines))
	for i, e := range r.Engines {
		jobs[i] = make(chan job)
		workers.Go(func() { // owner: play; ends when its jobs are closed; one for each node
			for j := range jobs[i] {
				if e.Play(ctx, r.Fleet.Nodes[i], j.chain) && j.down {
					r.Meanwhile.Add(1)
				}
				r.Config.Step()
			}
		})
	}
	err := r.dispatch(ctx, jobs, &outages, cancel)
	for i := range jobs {
		close(jobs[i])
	}
	workers.Wait()
	outages.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// holdAt is the part of the run that waits for all nodes to be back, so that they
// are used again before it ends.
const holdAt = 0.9

// dispatch chooses the node of each request. At its turn to be killed a node gets
// the next request, so that it dies in the middle of one.
func (r *ClusterRun) dispatch(ctx context.Context, jobs []chan job, outages *sync.WaitGroup, cancel context.CancelCauseFunc) error {
	random := rand.New(rand.NewPCG(r.Config.Seed, 0))
	kills := r.killPoints()
	hold := int(holdAt * float64(r.Config.Requests))
	for i := range r.Config.Requests {
		chosen := random.IntN(len(jobs))
		kill, killing := kills[i]
		if killing || i == hold {
			outages.Wait()
		}
		var o *PlannedOutage
		if killing && ctx.Err() == nil {
			var err error
			if o, err = r.Prepare(ctx, kill); err != nil {
				return err
			}
			chosen = o.Victim
		}
		at, down := r.upFrom(chosen)
		select {
		case jobs[at] <- job{r.Config.Trace.Chain(i, r.Config.BlockTokens, r.Config.DurableEvery), down}:
		case <-ctx.Done():
			return ctx.Err()
		}
		if o != nil {
			r.Fleet.Nodes[o.Victim].Fall()
			outages.Go(func() { // owner: play, which waits for it; one at a time; ends with the outage
				if err := r.Endure(ctx, o); err != nil {
					cancel(err)
				}
			})
		}
	}
	return nil
}

// upFrom is the first node from i on that is up, and whether any is down.
func (r *ClusterRun) upFrom(i int) (at int, down bool) {
	at = -1
	for j := range r.Fleet.Nodes {
		if k := (i + j) % len(r.Fleet.Nodes); r.Fleet.Nodes[k].State().Down {
			down = true
		} else if at < 0 {
			at = k
		}
	}
	return max(at, 0), down
}

// countLoaded adds what the process of a node has read from disk so far.
func (r *ClusterRun) countLoaded(ctx context.Context, node int) error {
	n, err := harness.SumOfCounters(ctx, harness.SocketIn(r.Fleet.Nodes[node].Config.Dir), harness.LoadedCounter)
	r.loaded += n
	return err
}

// audit reads back, in the end, what was committed, each block from the node that it
// was committed to: elsewhere a copy of it would take room.
func (r *ClusterRun) audit(ctx context.Context) error {
	batch := int(max(1, min(auditBlocks, r.Config.Node.RAM/4/r.Config.BlockBytes)))
	for i, e := range r.Engines {
		recovered, lost, err := e.Audit(ctx, e.Stored, batch)
		if err != nil {
			return fmt.Errorf("reading back from node %d in the end: %w", i+1, err)
		}
		r.audited += int64(len(e.Stored))
		r.recovered, r.LostDurable = r.recovered+recovered, r.LostDurable+lost
	}
	return nil
}

func (r *ClusterRun) Report(took time.Duration) *ReplayReport {
	rep := newReplayReport(&r.Tally, int64(r.Config.Requests), r.best, r.loaded)
	rep.LostDurableBlocks, rep.RecoveredPages, rep.AuditedPages = r.LostDurable, r.recovered, r.audited
	rep.Kills, rep.Seconds = int64(len(r.Outages)), took.Seconds()
	for _, o := range r.Outages {
		rep.RestartSeconds = max(rep.RestartSeconds, o.ReadyMS/1e3)
	}
	return rep
}
