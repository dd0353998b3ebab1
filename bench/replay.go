package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// ReplayConfig describes a replay of a trace through a daemon process.
type ReplayConfig struct {
	Trace *Trace
	// Requests is how many of the trace's requests are played. 0: all.
	Requests int
	// BlockBytes is the page of one block; BlockTokens its tokens.
	BlockBytes  int64
	BlockTokens int
	// Clients play requests at a time, in the order of the trace.
	Clients int
	// Stream makes the clients use TCP as if they were on another machine.
	Stream bool
	// KillAt are the positions in the run (0 to 1) at which the daemon is killed
	// in the middle of a request and started again.
	KillAt []float64
	// DamageFlips is how many bits are flipped in the segment files, at random
	// places, while the daemon is down.
	DamageFlips int
	// Decodes is about how many of the requests run attention over the pages that
	// they fetched, in place; their blocks must be pages of decodeLayout. 0: none.
	Decodes int
	// DurableEvery makes each n-th request commit as durable. 0: none.
	DurableEvery int
	// Seed of contents and damage.
	Seed uint64
	// Node starts the daemon; its Dir is set by the replay.
	Node harness.NodeConfig
	// TempDir is where the working directory is made. Empty: the system's.
	TempDir string
	// Progress, if not nil, is told how many of how many requests are done.
	Progress report.Progress
}

// Replay plays the trace and reports what the clients saw. The error is what
// kept the run from its end; what was found is in the report.
func Replay(ctx context.Context, cfg ReplayConfig) (_ *ReplayReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, cfg.Node.NVMe)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()
	cfg.Node.Dir = work.Dir
	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)
	if cfg.Stream {
		cfg.Node.Args = append(cfg.Node.Args, "--listen", "127.0.0.1:0")
	}
	start := time.Now()
	n, err := harness.StartNode(ctx, cfg.Node)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, n.Close(ctx)) }()
	if cfg.Stream { // the port stays over restarts
		n.Config.Args = append(n.Config.Args, "--listen", n.Daemon.Ready("listen"))
	}
	r := &replay{cfg: &cfg, node: n, ledger: workload.NewLedger()}
	if r.best, err = cfg.Trace.Best(r.requests(), cfg.BlockTokens); err != nil {
		return nil, err
	}
	if err := r.openEngines(ctx); err != nil {
		return nil, err
	}
	defer r.closeEngines()
	if err := r.play(ctx); err != nil {
		return nil, err
	}
	if err := r.countLoaded(ctx); err != nil {
		return nil, err
	}
	return r.report(time.Since(start)), nil
}

// replay is one run.
type replay struct {
	cfg     *ReplayConfig
	node    *harness.Node
	ledger  *workload.Ledger
	tally   workload.Tally
	engines []*workload.Engine
	best    sim.Result // of a cache without limit

	loaded     int64 // bytes that the node read from disk for requests, up to countLoaded
	loadedBase int64 // what this process of the node had read for something else

	kills, audited, recovered, lostDurable, flipped int64 // of the goroutine that crashes the node
}

func (r *replay) openEngines(ctx context.Context) error {
	for i := range r.cfg.Clients {
		c, err := workload.OpenClient(ctx, r.clientConfig(i))
		if err != nil {
			return fmt.Errorf("client %d: %w", i, err)
		}
		e := &workload.Engine{Client: c, Content: workload.Content{Seed: r.cfg.Seed, KV: r.cfg.Decodes > 0}, Ledger: r.ledger, Tally: &r.tally, Parts: 1, Private: r.cfg.Stream}
		r.engines = append(r.engines, e)
		if r.cfg.Node.HBM > 0 && !r.cfg.Stream {
			e.Wanted = client.TierHBM
		}
		if r.cfg.Decodes > 0 {
			if e.Decoder, err = workload.NewDecoder(r.cfg.Seed + uint64(i)); err != nil {
				return err
			}
		}
		e.Namespace, err = c.RegisterNamespace(ctx, r.namespace())
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *replay) namespace() paging.Namespace {
	return workload.NamespaceOf("replay", r.cfg.BlockTokens, r.cfg.BlockBytes)
}

func (r *replay) clientConfig(i int) client.Config {
	// Together the clients take an eighth of RAM to write into, as one may at most.
	staging := min(stagingMost, r.cfg.Node.RAM/8/int64(r.cfg.Clients))
	cfg := client.Config{Engine: fmt.Sprintf("bench-%d", i), StagingBytes: staging, DevicePool: r.cfg.Node.HBM > 0}
	if r.cfg.Stream {
		cfg.Address = r.node.Daemon.Ready("listen")
	} else {
		cfg.Socket = r.node.Daemon.Socket()
	}
	return cfg
}

func (r *replay) closeEngines() {
	for _, e := range r.engines {
		e.Client.Close() //nolint:errcheck // the workload is over
		if e.Decoder != nil {
			e.Decoder.Close() //nolint:errcheck // as above
		}
	}
}

// play hands the requests to the engines, in order, and waits for the last one.
// While the node is down none begins: what is measured is what the node keeps,
// not how fast a client can be refused.
func (r *replay) play(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	jobs := make(chan *workload.Chain)
	var workers, crashes sync.WaitGroup
	step := report.Stepper(r.cfg.Progress, int64(r.requests()))
	for _, e := range r.engines {
		workers.Go(func() { // owner: play; ends when jobs is closed; one per client
			for c := range jobs {
				e.Play(ctx, r.node, c)
				step()
			}
		})
	}
	r.dispatch(ctx, jobs, func() {
		crashes.Go(func() { // owner: play; ends with the outage; one at a time, the dispatcher waits for it
			if err := r.outage(ctx); err != nil {
				cancel(err)
			}
		})
	})
	close(jobs)
	workers.Wait()
	crashes.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return nil
}

func (r *replay) requests() int {
	n := len(r.cfg.Trace.Requests)
	if r.cfg.Requests > 0 {
		n = min(n, r.cfg.Requests)
	}
	return n
}

func (r *replay) dispatch(ctx context.Context, jobs chan<- *workload.Chain, crash func()) {
	kills := map[int]bool{}
	for _, at := range r.cfg.KillAt {
		kills[int(at*float64(r.requests()))] = true
	}
	for i := range r.requests() {
		if r.node.AwaitUp(ctx) != nil {
			return
		}
		select {
		case jobs <- r.chain(i):
		case <-ctx.Done():
			return
		}
		if kills[i] {
			if err := r.countLoaded(ctx); err != nil {
				r.tally.Note("counters of the node: %v", err)
			}
			r.node.Fall()
			crash()
		}
	}
}

// countLoaded adds what this process of the node has read from disk. A kill that
// follows takes with it what the request that is in flight reads until then.
func (r *replay) countLoaded(ctx context.Context) error {
	n, err := harness.SumOfCounters(ctx, r.node.Daemon.Socket(), harness.LoadedCounter)
	if err != nil {
		return err
	}
	r.loaded += n - r.loadedBase
	r.loadedBase = n
	return nil
}

func (r *replay) chain(i int) *workload.Chain {
	c := r.cfg.Trace.Chain(i, r.cfg.BlockTokens, r.cfg.DurableEvery)
	c.Decode = r.cfg.Decodes > 0 && i%max(1, r.requests()/r.cfg.Decodes) == 0
	return c
}

const stagingMost = 64 << 20

// auditBlocks is the most blocks of one call of the audit; their bytes stay
// under a quarter of the RAM budget.
const auditBlocks = 64

// outage kills the node, damages what it stored if that is asked for, starts it
// again and reads back everything that was committed.
func (r *replay) outage(ctx context.Context) error {
	r.kills++
	err := r.node.Crash(ctx, func() error {
		flipped, err := harness.FlipBits(filepath.Join(r.node.Config.Dir, "data"), r.cfg.DamageFlips, rand.New(rand.NewPCG(r.cfg.Seed, uint64(r.kills))))
		r.flipped += int64(flipped)
		return err
	})
	if err != nil {
		return err
	}
	for _, e := range r.engines {
		if err := workload.AwaitReattach(ctx, e, r.namespace()); err != nil {
			return err
		}
	}
	batch := int(max(1, min(auditBlocks, r.cfg.Node.RAM/4/r.cfg.BlockBytes)))
	names, _ := r.ledger.All()
	recovered, lost, err := r.engines[0].Audit(ctx, names, batch)
	if err != nil {
		return fmt.Errorf("reading back after the restart: %w", err)
	}
	r.audited, r.recovered, r.lostDurable = int64(len(names)), recovered, r.lostDurable+lost
	if r.loadedBase, err = harness.SumOfCounters(ctx, r.node.Daemon.Socket(), harness.LoadedCounter); err != nil {
		return err
	}
	r.node.Recovered()
	return nil
}

func (r *replay) report(took time.Duration) *ReplayReport {
	rep := newReplayReport(&r.tally, int64(r.requests()), r.best, r.loaded)
	rep.LostDurableBlocks, rep.RecoveredPages, rep.AuditedPages = r.lostDurable, r.recovered, r.audited
	rep.Kills, rep.FlippedBits = r.kills, r.flipped
	rep.Seconds, rep.RestartSeconds = took.Seconds(), r.node.Worst.Seconds()
	return rep
}
