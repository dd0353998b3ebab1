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

// CrashConfig describes "bench crash": rounds of a write load that is ended by
// SIGKILL of the daemon.
type CrashConfig struct {
	Rounds   int
	Seed     uint64
	Node     harness.NodeConfig // its Dir is set; RAM and NVMe that are 0 get sizes that make demotion and churn happen
	TempDir  string
	Progress report.Progress
}

// Shape of the load. The blocks that are alive when a round begins take at most a
// quarter of the NVMe budget and those that a round writes at most half of it, so
// that nothing but a fault can take a durable one away, however fast the disk is.
const (
	crashRAM       = 32 << 20
	crashNVMe      = 256 << 20
	crashWriters   = 2
	crashChain     = 12 // blocks of a chain
	crashMinLoad   = 5 * time.Millisecond
	crashMaxLoad   = 300 * time.Millisecond
	crashAlive     = 4               // the NVMe budget over this is the most that is alive when a round begins
	crashWritten   = 2               // the NVMe budget over this is the most that a round writes
	crashProbes    = 64              // names that were never committed, asked for in every round
	crashBlockSize = 64<<10 + 16<<10 // room of a block's two pages
)

// crashPages are the lengths of the two pages of a block: two slab classes, one
// of them with a length that is no multiple of the slot unit.
var crashPages = []int64{64 << 10, 13_000}

// Crash kills the daemon at random points of a write load, starts it again and
// checks: every durable block is back, every page right, no block is served
// that was never committed, and in the end all space can be used.
func Crash(ctx context.Context, cfg CrashConfig) (_ *CrashReport, err error) {
	if cfg.Node.RAM == 0 {
		cfg.Node.RAM, cfg.Node.NVMe = crashRAM, crashNVMe
	}
	work, err := harness.NewWorkspace(cfg.TempDir, cfg.Node.NVMe)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()
	cfg.Node.Dir = work.Dir
	cfg.Node.Args = append([]string{"--http-listen", "off", "--flush-after", "200ms", "--staging", "4MiB"}, cfg.Node.Args...)
	start := time.Now()
	n, err := harness.StartNode(ctx, cfg.Node)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, n.Close(ctx)) }()
	c := &crashes{cfg: &cfg, node: n, ledger: workload.NewLedger(), rng: rand.New(rand.NewPCG(cfg.Seed, 1))}
	defer c.close()
	if err := c.open(ctx); err != nil {
		return nil, err
	}
	step := report.Stepper(cfg.Progress, int64(cfg.Rounds))
	for round := range cfg.Rounds {
		if err := c.round(ctx, round); err != nil {
			return nil, fmt.Errorf("round %d of seed %d: %w", round, cfg.Seed, err)
		}
		step()
	}
	if err := c.refill(ctx); err != nil {
		return nil, fmt.Errorf("filling the tier after %d crashes of seed %d: %w", cfg.Rounds, cfg.Seed, err)
	}
	return c.report(time.Since(start)), nil
}

// crashes is one run.
type crashes struct {
	cfg     *CrashConfig
	node    *harness.Node
	ledger  *workload.Ledger
	tally   workload.Tally
	rng     *rand.Rand
	engines []*workload.Engine
	next    uint64 // number of the next block that is named

	checked, recovered, lostDurable, leaked int64
}

func (c *crashes) open(ctx context.Context) error {
	for i := range crashWriters {
		cl, err := workload.OpenClient(ctx, client.Config{Socket: c.node.Daemon.Socket(), Engine: fmt.Sprintf("bench-%d", i), StagingBytes: 4 << 20})
		if err != nil {
			return err
		}
		e := &workload.Engine{Client: cl, Content: workload.Content{Seed: c.cfg.Seed}, Ledger: c.ledger, Tally: &c.tally, Parts: len(crashPages)}
		c.engines = append(c.engines, e)
		if e.Namespace, err = cl.RegisterNamespace(ctx, workload.NamespaceOf("crash", 16, crashPages...)); err != nil {
			return err
		}
	}
	return nil
}

func (c *crashes) close() {
	for _, e := range c.engines {
		e.Client.Close() //nolint:errcheck // the workload is over
	}
}

// round loads the node for a random time, kills it, starts it again and audits.
func (c *crashes) round(ctx context.Context, round int) error {
	if err := c.dropOldest(ctx); err != nil {
		return err
	}
	load := crashMinLoad + time.Duration(c.rng.Int64N(int64(crashMaxLoad-crashMinLoad)))
	loadCtx, stop := context.WithCancel(ctx)
	defer stop()
	var writers sync.WaitGroup
	for i, e := range c.engines {
		rng := rand.New(rand.NewPCG(c.cfg.Seed, uint64(2+round*crashWriters+i)))
		first := c.next + uint64(i)<<40                        // writers name blocks of their own
		writers.Go(func() { c.write(loadCtx, e, rng, first) }) // owner: round; ends with loadCtx or the node
	}
	select {
	case <-time.After(load):
	case <-ctx.Done():
	}
	c.node.Fall()
	err := c.node.Crash(ctx, nil)
	stop()
	writers.Wait()
	c.next += 1 << 20
	if err != nil {
		return err
	}
	for _, e := range c.engines {
		if err := workload.AwaitReattach(ctx, e, workload.NamespaceOf("crash", 16, crashPages...)); err != nil {
			return err
		}
	}
	c.node.Recovered()
	return c.audit(ctx)
}

// write stores chains until the node dies: some as durable, some filled and left
// open for a while before they are aborted.
func (c *crashes) write(ctx context.Context, e *workload.Engine, rng *rand.Rand, first uint64) {
	var left *client.Reservation
	most := uint64(c.cfg.Node.NVMe / crashWritten / crashBlockSize / crashWriters)
	for end := first + most; first+crashChain <= end; first += crashChain {
		ch := &workload.Chain{Names: make([]paging.BlockHash, crashChain), BlockTokens: 16, Tokens: 16 * crashChain}
		for i := range ch.Names {
			ch.Names[i] = workload.TraceBlock(first + uint64(i))
		}
		var err error
		m := c.node.State()
		switch rng.IntN(8) {
		case 0, 1:
			if left != nil { // staging comes back when a reservation ends, not before
				err = left.Abort(ctx)
			}
			if err == nil {
				left, err = e.Abandon(ctx, ch.Names)
			}
		case 2, 3, 4:
			ch.Durable = true
			fallthrough
		default:
			err = e.Store(ctx, ch, 0)
		}
		if err == nil {
			continue
		}
		if ctx.Err() == nil && !c.node.WasDown(m) {
			c.tally.Failed.Add(1)
			c.tally.Note("write: %v", err)
		}
		return
	}
}

// dropOldest keeps what is alive under its share of the budget.
func (c *crashes) dropOldest(ctx context.Context) error {
	most := int(c.cfg.Node.NVMe / crashAlive / crashBlockSize)
	names := c.ledger.ForgetAbove(most)
	return c.drop(ctx, names)
}

func (c *crashes) drop(ctx context.Context, names []paging.BlockHash) error {
	for some := range slices.Chunk(names, 4096) {
		if _, err := c.engines[0].Client.Drop(ctx, c.engines[0].Namespace, some); err != nil {
			return err
		}
	}
	return nil
}

// audit reads back everything that was committed, and asks for what never was.
func (c *crashes) audit(ctx context.Context) error {
	e := c.engines[0]
	names, _ := c.ledger.All()
	recovered, lost, err := e.Audit(ctx, names, auditBlocks)
	if err != nil {
		return fmt.Errorf("reading back: %w", err)
	}
	c.checked += int64(len(names))
	c.recovered += recovered
	c.lostDurable += lost
	never := c.ledger.NeverCommitted(crashProbes)
	for range crashProbes {
		never = append(never, workload.TraceBlock(1<<63+c.rng.Uint64N(1<<40)))
	}
	lease, err := e.Client.Fetch(ctx, client.FetchRequest{Namespace: e.Namespace, Hashes: never, Mode: client.ModeSet, Timeout: workload.FetchTime})
	if err != nil {
		return fmt.Errorf("asking for blocks that were never committed: %w", err)
	}
	for row := range lease.Rows {
		if lease.Tiers[row] != client.TierNone {
			c.tally.Phantom.Add(1)
			c.tally.Note("block %s was never committed and is served from %v", never[row].Short(), lease.Tiers[row])
		}
	}
	return lease.Release(ctx)
}

// refillShare of the NVMe budget must be writable once everything was dropped:
// the rest is slack of slots and of segments that are not full.
const refillShare = 0.8

// refill drops everything and fills the tier with durable blocks again: space
// that a crash leaked is missing then.
func (c *crashes) refill(ctx context.Context) error {
	if err := c.drop(ctx, c.ledger.ForgetAll()); err != nil {
		return err
	}
	e := c.engines[0]
	want := int(refillShare * float64(c.cfg.Node.NVMe) / crashBlockSize)
	for n := 0; n < want; n += crashChain {
		ch := &workload.Chain{Durable: true}
		for i := range crashChain {
			ch.Names = append(ch.Names, workload.TraceBlock(c.next+uint64(n+i)))
		}
		if err := e.Store(ctx, ch, 0); err != nil {
			return err
		}
	}
	names, durable := c.ledger.All()
	recovered, _, err := e.Audit(ctx, names, auditBlocks)
	missing := int64(len(names)) - min(recovered, int64(durable))
	c.leaked = missing * crashBlockSize
	return err
}

func (c *crashes) report(took time.Duration) *CrashReport {
	t := &c.tally
	return &CrashReport{
		Seed: c.cfg.Seed, Rounds: c.cfg.Rounds,
		CommittedBlocks: t.Committed.Load(), DurableBlocks: t.Durable.Load(), LostDurableBlocks: c.lostDurable,
		CheckedBlocks: c.checked, RecoveredBlocks: c.recovered,
		WrongPages: t.Wrong.Load(), LostPages: t.Lost.Load(), CorruptPages: t.Corrupt.Load(), PhantomBlocks: t.Phantom.Load(),
		LeakedBytes: c.leaked, FailedRequests: t.Failed.Load(),
		RecoveryMS: float64(c.node.Worst.Microseconds()) / 1e3, Seconds: took.Seconds(), FirstErrors: t.Errors(),
	}
}

// CrashReport is the answer of "bench crash".
type CrashReport struct {
	Seed              uint64   `json:"seed"`
	Rounds            int      `json:"rounds"`
	CommittedBlocks   int64    `json:"committed_blocks"`
	DurableBlocks     int64    `json:"durable_blocks"`
	LostDurableBlocks int64    `json:"lost_durable_blocks"`
	CheckedBlocks     int64    `json:"checked_blocks"`
	RecoveredBlocks   int64    `json:"recovered_blocks"`
	WrongPages        int64    `json:"wrong_pages"`
	PhantomBlocks     int64    `json:"phantom_blocks"`
	LostPages         int64    `json:"lost_pages"`    // reused under a lease
	CorruptPages      int64    `json:"corrupt_pages"` // nothing was damaged: a page is right or absent
	LeakedBytes       int64    `json:"leaked_bytes"`  // of the NVMe budget, in no page and not free
	FailedRequests    int64    `json:"failed_requests"`
	RecoveryMS        float64  `json:"recovery_ms"` // the worst, kill to ready
	Seconds           float64  `json:"seconds"`
	FirstErrors       []string `json:"first_errors,omitempty"`
}

// Rows implements Report.
func (r *CrashReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("rounds", fmt.Sprint(r.Rounds), fmt.Sprintf("seed %d", r.Seed)),
		report.NewRow("blocks committed", fmt.Sprint(r.CommittedBlocks), fmt.Sprintf("%d as durable", r.DurableBlocks)),
		report.NewRow("blocks recovered", fmt.Sprint(r.RecoveredBlocks), fmt.Sprintf("of %d checked", r.CheckedBlocks)),
		report.NewRow("lost durable blocks", fmt.Sprint(r.LostDurableBlocks), "must be 0"),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
		report.NewRow("phantom blocks", fmt.Sprint(r.PhantomBlocks), "must be 0"),
		report.NewRow("leaked bytes", fmt.Sprint(r.LeakedBytes), "must be 0"),
		report.NewRow("failed requests", fmt.Sprint(r.FailedRequests), "must be 0"),
		report.NewRow("corrupt pages", fmt.Sprint(r.CorruptPages), "must be 0: nothing was damaged"),
		report.NewRow("lost pages", fmt.Sprint(r.LostPages), "must be 0: a leased page stays"),
		report.NewRow("recovery", fmt.Sprintf("%.0f ms", r.RecoveryMS), "the worst; "+report.FormatTarget(r.RecoveryMS <= 5000, "at most 5000 ms")),
		report.NewRow("time", fmt.Sprintf("%.1f s", r.Seconds), ""),
	}
	for _, e := range r.FirstErrors {
		rows = append(rows, report.NewRow("error", e, ""))
	}
	return rows
}

// Err implements Report.
func (r *CrashReport) Err() error {
	if r.LostDurableBlocks|r.WrongPages|r.LostPages|r.PhantomBlocks|r.CorruptPages|r.LeakedBytes|r.FailedRequests == 0 {
		return nil
	}
	return fmt.Errorf("%d lost durable blocks, %d wrong, %d lost and %d corrupt pages, %d phantom blocks, %d leaked bytes, %d failed requests: all must be 0",
		r.LostDurableBlocks, r.WrongPages, r.LostPages, r.CorruptPages, r.PhantomBlocks, r.LeakedBytes, r.FailedRequests)
}
