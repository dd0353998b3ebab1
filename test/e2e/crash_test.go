//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// Load parameters. Live blocks use at most a quarter of the NVMe budget when a round starts, and a
// round writes at most half of it. Durable blocks are therefore never evicted, and a missing one
// indicates a bug.
const (
	crashRAM            = 32 << 20
	crashNVMe           = 256 << 20
	crashWriters        = 2
	crashChainBlocks    = 12 // blocks per chain
	crashMinWriteTime   = 5 * time.Millisecond
	crashMaxWriteTime   = 300 * time.Millisecond
	crashLiveDivisor    = 4               // live data is limited to 1/4 of the NVMe budget
	crashWriteDivisor   = 2               // a round writes at most 1/2 of the NVMe budget
	crashProbes         = 64              // uncommitted hashes fetched per round
	crashReadBackBlocks = 64              // blocks per fetch of a read-back
	crashBlockBytes     = 64<<10 + 16<<10 // slot bytes of a block's two pages
)

// crashPageSizes holds a block's page sizes. They fall in different slab classes, and one is unaligned.
var crashPageSizes = []int64{64 << 10, 13_000}

// Durable blocks survive kills under write load, pages are intact, uncommitted blocks are never served and
// no space leaks.
func TestCrashRounds(t *testing.T) {
	t.Parallel()
	rounds := testutil.Rounds(5, 1)
	if !testutil.Short() {
		rounds = max(rounds, 20)
	}

	c := runCrashRounds(t, testutil.Seed(t), rounds)
	for name, count := range map[string]int64{
		"lost durable blocks":       c.lostDurableBlocks,
		"wrong pages":               c.stats.WrongPages.Load(),
		"corrupt pages":             c.stats.CorruptPages.Load(),
		"pages reused while leased": c.stats.LeaseViolations.Load(),
		"uncommitted blocks served": c.stats.PhantomBlocks.Load(),
		"leaked bytes":              c.leakedBytes,
		"failed requests":           c.stats.FailedRequests.Load(),
	} {
		if count != 0 {
			t.Errorf("%d %s: %v", count, name, c.stats.Errors())
		}
	}
	if c.stats.DurableBlocks.Load() == 0 || c.recoveredBlocks == 0 {
		t.Error("no durable or recovered blocks")
	}
}

// runCrashRounds repeatedly kills a daemon under write load, restarts it and reads its blocks back. The seed determines
// the load but not the exact timing of the kills.
func runCrashRounds(t *testing.T, seed uint64, rounds int) *crashRun {
	t.Helper()
	ctx := t.Context()

	// A short flush delay starts write-back within a round, so that kills can also interrupt it.
	n, err := harness.StartNode(ctx, harness.NodeConfig{
		Program: daemonBinary(t),
		Dir:     clusterTempDir(t),
		RAM:     crashRAM,
		NVMe:    crashNVMe,
		Args:    []string{"--http-listen", "off", "--flush-after", "200ms", "--staging", "4MiB"},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := n.Close(ctx); err != nil {
			t.Error(err)
		}
	}()

	c := &crashRun{seed: seed, node: n, ledger: workload.NewLedger(), rng: rand.New(rand.NewPCG(seed, 1))}
	defer c.closeEngines()
	if err := c.openEngines(ctx); err != nil {
		t.Fatal(err)
	}

	for round := range rounds {
		if err := c.runRound(ctx, round); err != nil {
			t.Fatalf("round %d: %v", round, err)
		}
	}

	// After the last crash, check that the crashes have not leaked any disk space.
	if err := c.refill(ctx); err != nil {
		t.Fatalf("refill the tier: %v", err)
	}
	return c
}

// crashRun holds the state of runCrashRounds.
type crashRun struct {
	seed        uint64
	node        *harness.Node
	ledger      *workload.Ledger
	stats       workload.Stats
	rng         *rand.Rand
	engines     []*workload.Engine
	nextBlockID uint64

	// Totals over all read-backs.
	recoveredBlocks, lostDurableBlocks int64

	leakedBytes int64 // set by refill
}

// openEngines connects one engine per writer.
func (c *crashRun) openEngines(ctx context.Context) error {
	for i := range crashWriters {
		conn, err := workload.OpenClient(ctx,
			client.Config{Socket: c.node.Daemon.Socket(), Engine: fmt.Sprintf("bench-%d", i), StagingBytes: 4 << 20})
		if err != nil {
			return err
		}

		e := &workload.Engine{
			Client:  conn,
			Content: workload.Content{Seed: c.seed},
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

func (c *crashRun) closeEngines() {
	for _, e := range c.engines {
		e.Client.Close()
	}
}

// runRound writes for a random duration, then kills and restarts the node and reads its blocks back.
func (c *crashRun) runRound(ctx context.Context, round int) error {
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
		rng := rand.New(rand.NewPCG(c.seed, uint64(2+round*crashWriters+i)))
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

	// The node has restarted. The read-back needs the engines to be connected again.
	for _, e := range c.engines {
		if err := workload.AwaitReattach(ctx, e, workload.NewNamespace("crash", 16, crashPageSizes...)); err != nil {
			return err
		}
	}
	c.node.EndOutage()
	return c.readBack(ctx)
}

// writeChains stores chains of new blocks, with IDs from first on, until the node dies or the
// writer has used up its quota for the round. Of every eight chains, on average two are filled but
// never committed, three are committed durably and three are committed without durability.
func (c *crashRun) writeChains(ctx context.Context, e *workload.Engine, rng *rand.Rand, first uint64) {
	var pending *client.Reservation

	// The quota keeps a round from filling the disk, which could evict durable blocks.
	maxBlocks := uint64(crashNVMe / crashWriteDivisor / crashBlockBytes / crashWriters)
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
func (c *crashRun) dropOldest(ctx context.Context) error {
	maxBlocks := crashNVMe / crashLiveDivisor / crashBlockBytes
	hashes := c.ledger.TrimTo(maxBlocks)
	return c.drop(ctx, hashes)
}

func (c *crashRun) drop(ctx context.Context, hashes []paging.BlockHash) error {
	for batch := range slices.Chunk(hashes, 4096) {
		if _, err := c.engines[0].Client.Drop(ctx, c.engines[0].Namespace, batch); err != nil {
			return err
		}
	}
	return nil
}

// readBack verifies all committed blocks and checks that uncommitted blocks miss.
func (c *crashRun) readBack(ctx context.Context) error {
	e := c.engines[0]
	hashes, _ := c.ledger.LiveBlocks()
	recovered, lost, err := e.ReadBack(ctx, hashes, crashReadBackBlocks)
	if err != nil {
		return fmt.Errorf("read back committed blocks: %w", err)
	}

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

// refillPercent is the share of the NVMe budget that must be writable once the tier is empty. The
// rest allows for slot padding and partial segments.
const refillPercent = 80

// refill drops all blocks and fills the tier again. Blocks that no longer fit indicate leaked
// space.
func (c *crashRun) refill(ctx context.Context) error {
	if err := c.drop(ctx, c.ledger.ClearLive()); err != nil {
		return err
	}

	e := c.engines[0]
	want := crashNVMe * refillPercent / 100 / crashBlockBytes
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
	recovered, _, err := e.ReadBack(ctx, hashes, crashReadBackBlocks)
	missing := int64(len(hashes)) - min(recovered, int64(durable))
	c.leakedBytes = missing * crashBlockBytes
	return err
}
