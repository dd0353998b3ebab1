package replay

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// Config configures "kvtier-bench replay".
type Config struct {
	Trace *Trace
	// Requests is the number of requests to replay. Zero means all.
	Requests int
	// BlockBytes and BlockTokens are the page size and token count of a block.
	BlockBytes  int64
	BlockTokens int
	// Clients is the number of concurrent requests.
	Clients int
	// Stream makes the clients use TCP instead of shared memory.
	Stream bool
	// KillAt lists the fractions of the run at which the daemon is killed mid-request and
	// restarted.
	KillAt []float64
	// DamageFlips is the number of random bits to flip in the segment files during each outage.
	DamageFlips int
	// Decodes is the approximate number of requests that also run attention. If it is nonzero,
	// BlockBytes must match workload.DecodeLayout.
	Decodes int
	// DurableEvery makes every nth request commit durably. Zero means none.
	DurableEvery int
	// Seed determines page contents and bit flips.
	Seed uint64
	// Node configures the daemon. Its Dir is overwritten.
	Node harness.NodeConfig
	// TempDir is the parent of the working directory. It defaults to os.TempDir.
	TempDir string
	// Progress, if set, is called after each request.
	Progress report.Progress
}

// Run replays the trace through a daemon. It returns an error only if the run could not finish;
// the report's Err method covers correctness failures.
func Run(ctx context.Context, cfg Config) (_ *Report, err error) {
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

	// An unlimited cache gives the highest hit rate that the trace allows, for comparison.
	r := &replay{cfg: &cfg, node: n, ledger: workload.NewLedger()}
	if r.best, err = cfg.Trace.ReplayUnlimited(r.requestCount(), cfg.BlockTokens); err != nil {
		return nil, err
	}
	defer r.closeEngines()
	if err := r.openEngines(ctx); err != nil {
		return nil, err
	}

	if err := r.runRequests(ctx); err != nil {
		return nil, err
	}

	// Add the disk reads since the last restart. Those before a kill were counted by dispatch.
	if err := r.countDiskReads(ctx); err != nil {
		return nil, err
	}
	return r.report(time.Since(start)), nil
}

// replay holds the state of one call of Run.
type replay struct {
	cfg     *Config
	node    *harness.Node
	ledger  *workload.Ledger
	stats   workload.Stats
	engines []*workload.Engine
	best    sim.Result // result with an unlimited cache

	diskReadBytes int64 // bytes read from disk to serve requests
	diskReadBase  int64 // value of the node's counter that is already accounted for

	// These are written only by runOutage.
	kills, flippedBits, lostDurableBlocks int64 // totals over all outages
	readBackBlocks, recoveredBlocks       int64 // results of the last read-back
}

// openEngines connects one engine per client.
func (r *replay) openEngines(ctx context.Context) error {
	for i := range r.cfg.Clients {
		c, err := workload.OpenClient(ctx, r.clientConfig(i))
		if err != nil {
			return fmt.Errorf("client %d: %w", i, err)
		}

		engine := &workload.Engine{
			Client:  c,
			Content: workload.Content{Seed: r.cfg.Seed, KV: r.cfg.Decodes > 0},
			Ledger:  r.ledger,
			Stats:   &r.stats,
			Parts:   1,
			Remote:  r.cfg.Stream,
		}

		r.engines = append(r.engines, engine)

		// Only a local client can map the device pool, so a remote one fetches to RAM.
		if r.cfg.Node.HBM > 0 && !r.cfg.Stream {
			engine.TargetTier = client.TierHBM
		}
		if r.cfg.Decodes > 0 {
			if engine.Decoder, err = workload.NewDecoder(r.cfg.Seed + uint64(i)); err != nil {
				return err
			}
		}

		engine.Namespace, err = c.RegisterNamespace(ctx, r.namespace())
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *replay) namespace() paging.Namespace {
	return workload.NewNamespace("replay", r.cfg.BlockTokens, r.cfg.BlockBytes)
}

func (r *replay) clientConfig(i int) client.Config {
	// Limit total staging to an eighth of RAM, the maximum for a single client.
	staging := min(maxStagingBytes, r.cfg.Node.RAM/8/int64(r.cfg.Clients))
	cfg := client.Config{Engine: fmt.Sprintf("bench-%d", i), StagingBytes: staging, DevicePool: r.cfg.Node.HBM > 0}
	if r.cfg.Stream {
		cfg.Address = r.node.Daemon.ReadyField("listen")
	} else {
		cfg.Socket = r.node.Daemon.Socket()
	}
	return cfg
}

func (r *replay) closeEngines() {
	for _, e := range r.engines {
		e.Client.Close() //nolint:errcheck // results are already recorded
		if e.Decoder != nil {
			e.Decoder.Close() //nolint:errcheck // as above
		}
	}
}

// runRequests dispatches the requests in order and waits for them to finish.
func (r *replay) runRequests(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	jobs := make(chan *workload.Chain)
	var workers, outages sync.WaitGroup
	step := report.Stepper(r.cfg.Progress, int64(r.requestCount()))
	for _, e := range r.engines {
		workers.Go(func() {
			for c := range jobs {
				e.RunRequest(ctx, r.node, c)
				step()
			}
		})
	}

	// An outage runs in the background while requests are still in flight. If it fails, it cancels
	// the run with its error.
	r.dispatch(ctx, jobs, func() {
		outages.Go(func() {
			if err := r.runOutage(ctx); err != nil {
				cancel(err)
			}
		})
	})

	close(jobs)
	workers.Wait()
	outages.Wait()
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return nil
}

// requestCount returns the number of requests to replay.
func (r *replay) requestCount() int {
	n := len(r.cfg.Trace.Requests)
	if r.cfg.Requests > 0 {
		n = min(n, r.cfg.Requests)
	}
	return n
}

// dispatch sends the requests to jobs in order. At each kill point it marks the node as down and
// calls startOutage.
func (r *replay) dispatch(ctx context.Context, jobs chan<- *workload.Chain, startOutage func()) {
	kills := map[int]bool{}
	for _, at := range r.cfg.KillAt {
		kills[int(at*float64(r.requestCount()))] = true
	}

	for i := range r.requestCount() {
		// Pause during outages. Otherwise the rest of the trace would fail fast before the node is
		// back.
		if r.node.AwaitUp(ctx) != nil {
			return
		}

		select {
		case jobs <- r.chain(i):
		case <-ctx.Done():
			return
		}

		// Save the disk counter before the kill, because a restart resets it.
		if kills[i] {
			if err := r.countDiskReads(ctx); err != nil {
				r.stats.RecordError("read node counters: %v", err)
			}
			r.node.BeginOutage()
			startOutage()
		}
	}
}

// countDiskReads adds the node's disk reads since the last call. Reads between this call and a kill
// are not counted.
func (r *replay) countDiskReads(ctx context.Context) error {
	n, err := harness.SumCounters(ctx, r.node.Daemon.Socket(), harness.LoadedCounter)
	if err != nil {
		return err
	}
	r.diskReadBytes += n - r.diskReadBase
	r.diskReadBase = n
	return nil
}

// chain returns request i, and marks evenly spaced requests for decoding.
func (r *replay) chain(i int) *workload.Chain {
	c := r.cfg.Trace.Chain(i, r.cfg.BlockTokens, r.cfg.DurableEvery)
	c.Decode = r.cfg.Decodes > 0 && i%max(1, r.requestCount()/r.cfg.Decodes) == 0
	return c
}

// maxStagingBytes limits the staging memory of one client.
const maxStagingBytes = 64 << 20

// readBackBatchBlocks is the maximum number of blocks per read-back fetch.
const readBackBatchBlocks = 64

// runOutage kills the node, optionally corrupts its files, restarts it and verifies all committed
// blocks.
func (r *replay) runOutage(ctx context.Context) error {
	r.kills++
	err := r.node.Crash(ctx, func() error {
		flippedBits, err := harness.FlipBits(filepath.Join(r.node.Config.Dir, "data"), r.cfg.DamageFlips,
			rand.New(rand.NewPCG(r.cfg.Seed, uint64(r.kills))))
		r.flippedBits += int64(flippedBits)
		return err
	})
	if err != nil {
		return err
	}

	// The node has restarted. Dispatch stays paused until EndOutage, after the read-back.
	for _, e := range r.engines {
		if err := workload.AwaitReattach(ctx, e, r.namespace()); err != nil {
			return err
		}
	}

	// Keep each batch within a quarter of RAM so that it can be leased at once.
	batch := int(max(1, min(readBackBatchBlocks, r.cfg.Node.RAM/4/r.cfg.BlockBytes)))
	hashes, _ := r.ledger.LiveBlocks()
	recoveredBlocks, lost, err := r.engines[0].ReadBack(ctx, hashes, batch)
	if err != nil {
		return fmt.Errorf("read-back after restart: %w", err)
	}

	r.readBackBlocks = int64(len(hashes))
	r.recoveredBlocks = recoveredBlocks
	r.lostDurableBlocks += lost

	// Exclude the read-back's disk reads from the results.
	if r.diskReadBase, err = harness.SumCounters(ctx, r.node.Daemon.Socket(), harness.LoadedCounter); err != nil {
		return err
	}
	r.node.EndOutage()
	return nil
}

func (r *replay) report(elapsed time.Duration) *Report {
	rep := newReport(r.cfg.Trace, &r.stats, int64(r.requestCount()), r.best, r.diskReadBytes)
	rep.LostDurableBlocks = r.lostDurableBlocks
	rep.RecoveredPages = r.recoveredBlocks
	rep.ReadBackPages = r.readBackBlocks
	rep.Kills = r.kills
	rep.FlippedBits = r.flippedBits
	rep.Seconds, rep.RestartSeconds = elapsed.Seconds(), r.node.LongestOutage.Seconds()
	return rep
}
