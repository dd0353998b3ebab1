package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

// CrashConfig configures "bench crash".
type CrashConfig struct {
	Rounds   int
	Seed     uint64
	Node     harness.NodeConfig // Dir is overwritten; zero RAM selects small tiers that force eviction
	TempDir  string
	Progress report.Progress
}

// Load parameters. Live blocks use at most a quarter of the NVMe budget when a round starts, and a
// round writes at most half of it. Durable blocks are therefore never evicted, and a missing one
// indicates a bug.
const (
	crashRAM          = 32 << 20
	crashNVMe         = 256 << 20
	crashWriters      = 2
	crashChainBlocks  = 12 // blocks per chain
	crashMinWriteTime = 5 * time.Millisecond
	crashMaxWriteTime = 300 * time.Millisecond
	crashLiveDivisor  = 4               // live data is limited to 1/4 of the NVMe budget
	crashWriteDivisor = 2               // a round writes at most 1/2 of the NVMe budget
	crashProbes       = 64              // uncommitted hashes fetched per round
	crashBlockBytes   = 64<<10 + 16<<10 // slot bytes of a block's two pages
)

// crashPageSizes holds a block's page sizes. They fall in different slab classes, and one is unaligned.
var crashPageSizes = []int64{64 << 10, 13_000}

// Crash repeatedly kills the daemon under write load and restarts it. It verifies that durable
// blocks survive, pages are intact, uncommitted blocks are never served and no space leaks.
func Crash(ctx context.Context, cfg CrashConfig) (_ *CrashReport, err error) {
	if cfg.Node.RAM == 0 {
		cfg.Node.RAM = crashRAM
		cfg.Node.NVMe = crashNVMe
	}

	work, err := harness.NewWorkspace(cfg.TempDir, cfg.Node.NVMe)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	cfg.Node.Dir = work.Dir

	// A short flush delay starts write-back within a round, so that kills can also interrupt it.
	cfg.Node.Args = append(
		[]string{"--http-listen", "off", "--flush-after", "200ms", "--staging", "4MiB"},
		cfg.Node.Args...)
	start := time.Now()
	n, err := harness.StartNode(ctx, cfg.Node)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, n.Close(ctx)) }()

	c := &crashBench{cfg: &cfg, node: n, ledger: workload.NewLedger(), rng: rand.New(rand.NewPCG(cfg.Seed, 1))}
	defer c.closeEngines()

	if err := c.openEngines(ctx); err != nil {
		return nil, err
	}

	step := report.Stepper(cfg.Progress, int64(cfg.Rounds))
	for round := range cfg.Rounds {
		if err := c.runRound(ctx, round); err != nil {
			return nil, fmt.Errorf("round %d (seed %d): %w", round, cfg.Seed, err)
		}
		step()
	}

	// After the last crash, check that the crashes have not leaked any disk space.
	if err := c.refill(ctx); err != nil {
		return nil, fmt.Errorf("refill the tier after %d crashes (seed %d): %w", cfg.Rounds, cfg.Seed, err)
	}
	return c.report(time.Since(start)), nil
}

// crashBench holds the state of one Crash run.
type crashBench struct {
	cfg         *CrashConfig
	node        *harness.Node
	ledger      *workload.Ledger
	stats       workload.Stats
	rng         *rand.Rand
	engines     []*workload.Engine
	nextBlockID uint64 // nextBlockID block ID

	// Totals over all audits.
	checkedBlocks, recoveredBlocks, lostDurableBlocks int64

	leakedBytes int64 // set by refill
}

// openEngines connects one engine per writer.
func (c *crashBench) openEngines(ctx context.Context) error {
	for i := range crashWriters {
		conn, err := workload.OpenClient(ctx,
			client.Config{Socket: c.node.Daemon.Socket(), Engine: fmt.Sprintf("bench-%d", i), StagingBytes: 4 << 20})
		if err != nil {
			return err
		}

		e := &workload.Engine{
			Client:  conn,
			Content: workload.Content{Seed: c.cfg.Seed},
			Ledger:  c.ledger,
			Stats:   &c.stats,
			Parts:   len(crashPageSizes),
		}

		c.engines = append(c.engines, e)
		ns := workload.NewNamespace("crash", 16, crashPageSizes...)
		if e.Namespace, err = conn.RegisterNamespace(ctx, ns); err != nil {
			return err
		}
	}
	return nil
}

func (c *crashBench) closeEngines() {
	for _, e := range c.engines {
		e.Client.Close() //nolint:errcheck // results are already recorded
	}
}

// runRound writes for a random duration, then kills, restarts and audits the node.
func (c *crashBench) runRound(ctx context.Context, round int) error {
	if err := c.dropOldest(ctx); err != nil {
		return err
	}

	// The kill comes after a random delay, so that it interrupts a different stage of a write in
	// each round.
	writeDuration := crashMinWriteTime + time.Duration(c.rng.Int64N(int64(crashMaxWriteTime-crashMinWriteTime)))
	loadCtx, stop := context.WithCancel(ctx)
	defer stop()

	var writers sync.WaitGroup
	for i, e := range c.engines {
		rng := rand.New(rand.NewPCG(c.cfg.Seed, uint64(2+round*crashWriters+i)))
		first := c.nextBlockID + uint64(i)<<40 // disjoint ID range per writer
		writers.Go(func() { c.writeChains(loadCtx, e, rng, first) })
	}

	select {
	case <-time.After(writeDuration):
	case <-ctx.Done():
	}

	// Mark the outage first so that writers do not count the resulting errors as failures.
	c.node.BeginOutage()
	err := c.node.Crash(ctx, nil)
	stop()
	writers.Wait()
	c.nextBlockID += 1 << 20 // skip past the IDs that this round used
	if err != nil {
		return err
	}

	// The node has restarted. The audit needs the engines to be connected again.
	for _, e := range c.engines {
		if err := workload.AwaitReattach(ctx, e, workload.NewNamespace("crash", 16, crashPageSizes...)); err != nil {
			return err
		}
	}
	c.node.EndOutage()
	return c.audit(ctx)
}

// writeChains stores chains of new blocks, with IDs from first on, until the node dies or the
// writer has used up its quota for the round. Of every eight chains, on average two are filled but
// never committed, three are committed durably and three are committed without durability.
func (c *crashBench) writeChains(ctx context.Context, e *workload.Engine, rng *rand.Rand, first uint64) {
	var pending *client.Reservation

	// The quota keeps a round from filling the disk, which could evict durable blocks.
	maxBlocks := uint64(c.cfg.Node.NVMe / crashWriteDivisor / crashBlockBytes / crashWriters)
	for end := first + maxBlocks; first+crashChainBlocks <= end; first += crashChainBlocks {
		chain := &workload.Chain{
			Hashes:      make([]paging.BlockHash, crashChainBlocks),
			BlockTokens: 16,
			Tokens:      16 * crashChainBlocks,
		}
		for i := range chain.Hashes {
			chain.Hashes[i] = workload.TraceBlock(first + uint64(i))
		}

		var err error
		stateBefore := c.node.State()
		switch rng.IntN(8) {
		case 0, 1:
			// The newest reservation stays open, so that the kill can find filled but uncommitted
			// pages.
			if pending != nil { // abort it to free its staging memory
				err = pending.Abort(ctx)
			}
			if err == nil {
				pending, err = e.FillWithoutCommit(ctx, chain.Hashes)
			}
		case 2, 3, 4:
			chain.Durable = true
			fallthrough
		default:
			err = e.Store(ctx, chain, 0)
		}

		// The first error ends this writer's round. It only counts as a failure if the node was up.
		if err == nil {
			continue
		}
		if ctx.Err() == nil && !c.node.WasDown(stateBefore) {
			c.stats.FailedRequests.Add(1)
			c.stats.RecordError("write: %v", err)
		}
		return
	}
}

// dropOldest drops the oldest blocks, to keep live data within its share of the NVMe budget.
func (c *crashBench) dropOldest(ctx context.Context) error {
	maxBlocks := int(c.cfg.Node.NVMe / crashLiveDivisor / crashBlockBytes)
	hashes := c.ledger.TrimTo(maxBlocks)
	return c.drop(ctx, hashes)
}

func (c *crashBench) drop(ctx context.Context, hashes []paging.BlockHash) error {
	for batch := range slices.Chunk(hashes, 4096) {
		if _, err := c.engines[0].Client.Drop(ctx, c.engines[0].Namespace, batch); err != nil {
			return err
		}
	}
	return nil
}

// audit verifies all committed blocks and checks that uncommitted blocks miss.
func (c *crashBench) audit(ctx context.Context) error {
	e := c.engines[0]
	hashes, _ := c.ledger.LiveBlocks()
	recovered, lost, err := e.Audit(ctx, hashes, auditBlocks)
	if err != nil {
		return fmt.Errorf("read back committed blocks: %w", err)
	}

	c.checkedBlocks += int64(len(hashes))
	c.recoveredBlocks += recovered
	c.lostDurableBlocks += lost

	// Neither blocks that were filled but not committed nor blocks that were never written may hit.
	uncommitted := c.ledger.NeverCommitted(crashProbes)
	for range crashProbes {
		uncommitted = append(uncommitted, workload.TraceBlock(1<<63+c.rng.Uint64N(1<<40)))
	}

	// Set mode looks up each block independently, so one miss does not hide a later hit.
	lease, err := e.Client.Fetch(
		ctx,
		client.FetchRequest{
			Namespace: e.Namespace,
			Hashes:    uncommitted,
			Mode:      client.ModeSet,
			Timeout:   workload.FetchTimeout,
		},
	)
	if err != nil {
		return fmt.Errorf("fetch uncommitted blocks: %w", err)
	}

	for row := range lease.Rows {
		if lease.Tiers[row] != client.TierNone {
			c.stats.PhantomBlocks.Add(1)
			c.stats.RecordError("uncommitted block %s was served from %v", uncommitted[row].Short(), lease.Tiers[row])
		}
	}
	return lease.Release(ctx)
}

// refillShare is the fraction of the NVMe budget that must be writable once the tier is empty. The
// rest allows for slot padding and partial segments.
const refillShare = 0.8

// refill drops all blocks and fills the tier again. Blocks that no longer fit indicate leaked
// space.
func (c *crashBench) refill(ctx context.Context) error {
	if err := c.drop(ctx, c.ledger.ClearLive()); err != nil {
		return err
	}

	e := c.engines[0]
	want := int(refillShare * float64(c.cfg.Node.NVMe) / crashBlockBytes)
	for n := 0; n < want; n += crashChainBlocks {
		chain := &workload.Chain{Durable: true}
		for i := range crashChainBlocks {
			chain.Hashes = append(chain.Hashes, workload.TraceBlock(c.nextBlockID+uint64(n+i)))
		}
		if err := e.Store(ctx, chain, 0); err != nil {
			return err
		}
	}

	// A block that could not be committed durably, or was evicted since, did not fit.
	hashes, durable := c.ledger.LiveBlocks()
	recovered, _, err := e.Audit(ctx, hashes, auditBlocks)
	missing := int64(len(hashes)) - min(recovered, int64(durable))
	c.leakedBytes = missing * crashBlockBytes
	return err
}

func (c *crashBench) report(elapsed time.Duration) *CrashReport {
	stats := &c.stats
	return &CrashReport{
		Seed:              c.cfg.Seed,
		Rounds:            c.cfg.Rounds,
		CommittedBlocks:   stats.CommittedBlocks.Load(),
		DurableBlocks:     stats.DurableBlocks.Load(),
		LostDurableBlocks: c.lostDurableBlocks,
		CheckedBlocks:     c.checkedBlocks,
		RecoveredBlocks:   c.recoveredBlocks,
		WrongPages:        stats.WrongPages.Load(),
		LeaseViolations:   stats.LeaseViolations.Load(),
		CorruptPages:      stats.CorruptPages.Load(),
		PhantomBlocks:     stats.PhantomBlocks.Load(),
		LeakedBytes:       c.leakedBytes,
		FailedRequests:    stats.FailedRequests.Load(),
		RecoveryMS:        float64(c.node.LongestOutage.Microseconds()) / 1e3,
		Seconds:           elapsed.Seconds(),
		FirstErrors:       stats.Errors(),
	}
}

// CrashReport is the result of "bench crash".
type CrashReport struct {
	Seed              uint64   `json:"seed"`
	Rounds            int      `json:"rounds"`
	CommittedBlocks   int64    `json:"committed_blocks"`
	DurableBlocks     int64    `json:"durable_blocks"`
	LostDurableBlocks int64    `json:"lost_durable_blocks"`
	CheckedBlocks     int64    `json:"checked_blocks"`
	RecoveredBlocks   int64    `json:"recovered_blocks"`
	WrongPages        int64    `json:"wrong_pages"`
	PhantomBlocks     int64    `json:"phantom_blocks"` // served though never committed
	LeaseViolations   int64    `json:"lost_pages"`     // reused while leased
	CorruptPages      int64    `json:"corrupt_pages"`  // a kill must not corrupt pages
	LeakedBytes       int64    `json:"leaked_bytes"`   // NVMe space neither used nor free
	FailedRequests    int64    `json:"failed_requests"`
	RecoveryMS        float64  `json:"recovery_ms"` // maximum, from kill to ready
	Seconds           float64  `json:"seconds"`
	FirstErrors       []string `json:"first_errors,omitempty"`
}

// Rows implements Report.
func (r *CrashReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("rounds", fmt.Sprint(r.Rounds), fmt.Sprintf("seed %d", r.Seed)),
		report.NewRow("blocks committed", fmt.Sprint(r.CommittedBlocks), fmt.Sprintf("%d durable", r.DurableBlocks)),
		report.NewRow("blocks recovered", fmt.Sprint(r.RecoveredBlocks), fmt.Sprintf("of %d checked", r.CheckedBlocks)),
		report.NewRow("lost durable blocks", fmt.Sprint(r.LostDurableBlocks), "must be 0"),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
		report.NewRow("phantom blocks", fmt.Sprint(r.PhantomBlocks), "must be 0"),
		report.NewRow("leaked bytes", fmt.Sprint(r.LeakedBytes), "must be 0"),
		report.NewRow("failed requests", fmt.Sprint(r.FailedRequests), "must be 0"),
		report.NewRow("corrupt pages", fmt.Sprint(r.CorruptPages), "must be 0"),
		report.NewRow("lost pages", fmt.Sprint(r.LeaseViolations), "reused while leased; must be 0"),
		report.NewRow("recovery", fmt.Sprintf("%.0f ms", r.RecoveryMS),
			"slowest restart; "+report.FormatTarget(r.RecoveryMS <= 5000, "at most 5000 ms")),
		report.NewRow("time", fmt.Sprintf("%.1f s", r.Seconds), ""),
	}

	for _, e := range r.FirstErrors {
		rows = append(rows, report.NewRow("error", e, ""))
	}
	return rows
}

// Err implements Report.
func (r *CrashReport) Err() error {
	hasBadData := r.LostDurableBlocks|r.WrongPages|r.LeaseViolations|r.PhantomBlocks|r.CorruptPages != 0
	if !hasBadData && r.LeakedBytes == 0 && r.FailedRequests == 0 {
		return nil
	}

	return fmt.Errorf(
		"%d lost durable blocks, %d wrong, %d lost and %d corrupt pages, %d phantom blocks, "+
			"%d leaked bytes, %d failed requests: all must be 0",
		r.LostDurableBlocks,
		r.WrongPages,
		r.LeaseViolations,
		r.CorruptPages,
		r.PhantomBlocks,
		r.LeakedBytes,
		r.FailedRequests,
	)
}
