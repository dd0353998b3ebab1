package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// DrainConfig configures "bench drain".
type DrainConfig struct {
	PageBytes      int64
	Bytes          int64 // data held only by the drained node, mostly on disk
	BandwidthLimit int64 // bytes per second
	Node           harness.NodeConfig
	TempDir        string
	Progress       report.Progress
}

// The background load is kept light, because each fetch also copies a block off the drained node.
const (
	drainFetchInterval    = 10 * time.Millisecond
	drainBaselineDuration = 2 * time.Second // load before the drain, for the baseline hit rate
	drainRAM              = 256 << 20       // per node; the remaining pages are on disk
	drainTimeout          = 10 * time.Minute
	minDrainRatio         = 0.5 // a lower fraction of the limit indicates a stall, not noise
)

// Drain drains one of three nodes while a client of another node fetches its blocks. It then stops
// the drained node and verifies all of its data on the remaining nodes.
func Drain(ctx context.Context, cfg DrainConfig) (_ *DrainReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 3*cfg.Bytes)
	if err != nil {
		return nil, err
	}

	// Progress has three phases of equal length.
	const writePhase, drainPhase, verifyPhase = 0, 1, 2
	onProgress := func(phase, done int64) {
		if cfg.Progress != nil {
			cfg.Progress(phase*cfg.Bytes+min(done, cfg.Bytes), 3*cfg.Bytes)
		}
	}

	b := &transferBench{
		cfg:    &TransferConfig{PageBytes: cfg.PageBytes, Bytes: cfg.Bytes},
		onFill: func(bytes int64) { onProgress(writePhase, bytes) },
	}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()

	// Start three nodes. Each has enough disk space for the whole data set, and the first is the
	// seed that the others join.
	node := cfg.Node
	node.RAM = drainRAM
	node.NVMe = cfg.Bytes*5/4 + 64<<20
	node.HBM = 0
	seedAddr := ""
	for i := range 3 {
		if err := b.startDaemon(ctx, node, filepath.Join(work.Dir, harness.NodeName(i)),
			append([]string{"--http-listen", "off"}, harness.MemberArgs(i, seedAddr)...)); err != nil {
			return nil, err
		}
		seedAddr = b.daemons[0].ReadyField("peers")
	}

	// Write the data set to the node that will be drained. The reader uses another node.
	source := b.daemons[1]
	if b.writer, err = workload.OpenClient(ctx,
		client.Config{Socket: source.Socket(), Engine: "bench", StagingBytes: 16 << 20}); err != nil {
		return nil, err
	}
	if b.reader, err = workload.OpenClient(ctx,
		client.Config{Socket: b.daemons[0].Socket(), Engine: "bench"}); err != nil {
		return nil, err
	}

	for _, d := range b.daemons {
		if err := harness.AwaitRAMAllocated(ctx, d.Socket()); err != nil {
			return nil, err
		}
	}

	if err := b.fill(ctx); err != nil {
		return nil, err
	}

	// Run the load alone for a while, to measure the hit rate before the drain.
	load := startDrainLoad(ctx, b)
	defer load.stop()

	timer := time.NewTimer(drainBaselineDuration)
	defer timer.Stop()

	select {
	case <-timer.C:
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	rep := &DrainReport{Bytes: cfg.Bytes, BandwidthLimit: cfg.BandwidthLimit}
	before := load.snapshot()
	if err := rep.drain(ctx, b, cfg.BandwidthLimit, func(copied int64) { onProgress(drainPhase, copied) }); err != nil {
		return nil, err
	}

	// Subtract the baseline period to get the hit rate during the drain alone.
	total := load.stop()
	during := fetchCounts{fetches: total.fetches - before.fetches, failed: total.failed - before.failed}
	rep.FailedFetches = total.failed
	rep.Fetches = total.fetches
	rep.HitRateDrop = before.hitRate() - during.hitRate()

	if err := b.writer.Close(); err != nil {
		return nil, err
	}

	b.writer = nil

	// Stop the source so that the audit can only read the copies.
	if err := harness.StopDaemon(ctx, source); err != nil {
		return nil, err
	}
	b.daemons = slices.Delete(b.daemons, 1, 2)
	return rep, rep.audit(ctx, b, func(read int64) { onProgress(verifyPhase, read) })
}

// drain runs the drain and measures its bandwidth.
func (r *DrainReport) drain(ctx context.Context, b *transferBench, limit int64, onProgress func(copied int64)) error {
	adminClient, err := admin.Open(client.Config{Socket: b.daemons[0].Socket()})
	if err != nil {
		return err
	}
	defer adminClient.Close() //nolint:errcheck // read-only use

	type sample struct {
		at    time.Time
		bytes uint64
	}

	// Sample the copied bytes whenever they change. The bandwidth is computed from these samples,
	// which excludes the time spent before and after copying.
	var samples []sample
	options := admin.PlanOptions{NodeBytesPerSecond: limit, Timeout: drainTimeout}
	start := time.Now()
	recordSample := func(_ *kvtierv1.PlanProposal, p *kvtierv1.PlanStatus) {
		copied := admin.CopiedBytes(p)
		if copied == 0 || (len(samples) > 0 && samples[len(samples)-1].bytes == copied) {
			return
		}
		samples = append(samples, sample{time.Now(), copied})
		onProgress(int64(copied))
	}
	finalStatus, err := adminClient.Drain(ctx, harness.NodeName(1), options, false /* dryRun */, recordSample)
	if err != nil {
		return err
	}

	if finalStatus.GetRecord().GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		return fmt.Errorf("drain did not complete: %+v: %w", finalStatus, paging.ErrUnavailable)
	}

	r.Seconds = time.Since(start).Seconds()
	r.CopiedBytes = int64(admin.CopiedBytes(finalStatus))

	// Ignore the final sample, which arrives some time after the last byte was copied.
	if n := len(samples) - 1; n > 1 {
		if elapsed := samples[n-1].at.Sub(samples[0].at).Seconds(); elapsed > 0 {
			r.Bandwidth = float64(samples[n-1].bytes-samples[0].bytes) / elapsed
		}
	}
	return nil
}

// audit fetches every block from the remaining nodes and counts the misses.
func (r *DrainReport) audit(ctx context.Context, b *transferBench, onProgress func(read int64)) error {
	read := int64(0)
	for hashes := range slices.Chunk(b.hashes, int(max(1, maxFetchBytes/b.cfg.PageBytes/2))) {
		lease, err := b.reader.Fetch(
			ctx,
			client.FetchRequest{Namespace: b.ns, Hashes: hashes, Mode: client.ModeSet, Timeout: workload.FetchTimeout},
		)
		if err != nil {
			return err
		}

		// For a batch with misses, only count the lost blocks. Complete batches are verified byte
		// by byte.
		if lease.Rows < len(hashes) || len(lease.Misses) > 0 {
			for _, s := range lease.Misses {
				r.LostBlocks += int64(s.Count)
			}
			if err := lease.Release(ctx); err != nil {
				return err
			}
			continue
		}

		if err := b.verifyAndRelease(ctx, lease, hashes); err != nil {
			return err
		}
		read += int64(len(hashes)) * b.cfg.PageBytes
		onProgress(read)
	}
	r.WrongPages = b.wrongPages
	return nil
}

// fetchCounts counts the background fetches.
type fetchCounts struct{ fetches, failed int64 }

func (t fetchCounts) hitRate() float64 {
	if t.fetches == 0 {
		return 1
	}
	return 1 - float64(t.failed)/float64(t.fetches)
}

// drainLoad fetches one block at a time through the reader's node.
type drainLoad struct {
	cancel context.CancelFunc
	loop   sync.WaitGroup
	mu     sync.Mutex
	counts fetchCounts
}

// startDrainLoad starts fetching a block every drainFetchInterval, until stop is called.
func startDrainLoad(ctx context.Context, b *transferBench) *drainLoad {
	l := &drainLoad{}
	ctx, l.cancel = context.WithCancel(ctx)
	l.loop.Go(func() {
		tick := time.NewTicker(drainFetchInterval)
		defer tick.Stop()

		for i := 0; ; i++ {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}

			hash := b.hashes[i*7919%len(b.hashes)] // a prime stride spreads fetches over all blocks
			lease, err := b.reader.Fetch(
				ctx,
				client.FetchRequest{
					Namespace: b.ns,
					Hashes:    []paging.BlockHash{hash},
					Mode:      client.ModeSet,
					Timeout:   workload.FetchTimeout,
				},
			)

			// A fetch that overlaps the end of the run is not counted, since cancellation may have
			// failed it.
			if ctx.Err() != nil {
				if err == nil {
					_ = lease.Release(context.WithoutCancel(ctx)) // the run has ended
				}
				return
			}

			// An error, a miss and a failed release all count as a failed fetch.
			failed := err != nil || len(lease.Misses) > 0
			if err == nil {
				failed = lease.Release(ctx) != nil || failed
			}

			l.mu.Lock()
			l.counts.fetches++
			if failed {
				l.counts.failed++
			}
			l.mu.Unlock()
		}
	})
	return l
}

func (l *drainLoad) snapshot() fetchCounts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.counts
}

// stop ends the load and returns its final counts. It is idempotent.
func (l *drainLoad) stop() fetchCounts {
	l.cancel()
	l.loop.Wait()
	return l.snapshot()
}

// DrainReport is the result of "bench drain".
type DrainReport struct {
	Bytes          int64   `json:"bytes"`  // held only by the drained node
	CopiedBytes    int64   `json:"copied"` // excludes blocks already copied by fetches
	Seconds        float64 `json:"seconds"`
	Fetches        int64   `json:"fetches"` // background fetches
	FailedFetches  int64   `json:"failed_fetches"`
	HitRateDrop    float64 `json:"hit_rate_drop"` // relative to before the drain
	Bandwidth      float64 `json:"bandwidth"`     // bytes per second while copying
	BandwidthLimit int64   `json:"bandwidth_limit"`
	LostBlocks     int64   `json:"lost_blocks"` // missing after the node stopped
	WrongPages     int64   `json:"wrong_pages"`
}

// Rows implements Report.
func (r *DrainReport) Rows() []report.Row {
	ratio := r.Bandwidth / float64(r.BandwidthLimit)
	return []report.Row{
		report.NewRow("drained", units.FormatBytes(r.Bytes),
			fmt.Sprintf("%s copied in %.1f s", units.FormatBytes(r.CopiedBytes), r.Seconds)),
		report.NewRow(
			"bandwidth",
			report.FormatRate(r.Bandwidth),
			fmt.Sprintf(
				"%sx the limit (%s); %s",
				report.FormatRatio(ratio),
				report.FormatRate(float64(r.BandwidthLimit)),
				report.FormatTarget(ratio >= .95 && ratio <= 1.05, ".95 to 1.05"),
			),
		),
		report.NewRow(
			"failed fetches",
			fmt.Sprint(r.FailedFetches),
			fmt.Sprintf("of %d, must be 0; hit rate drop %s, %s", r.Fetches, report.FormatFraction(r.HitRateDrop),
				report.FormatTarget(r.HitRateDrop <= .01, "at most .01")),
		),
		report.NewRow("lost blocks", fmt.Sprint(r.LostBlocks),
			fmt.Sprintf("%d wrong pages after the node stopped", r.WrongPages)),
	}
}

// Err reports failed fetches, lost or wrong data, and bandwidth outside 0.5 to 1.05 times the
// limit.
func (r *DrainReport) Err() error {
	var errs []error
	if r.FailedFetches > 0 {
		errs = append(errs, fmt.Errorf("%d of %d fetches failed during the drain", r.FailedFetches, r.Fetches))
	}
	if r.LostBlocks > 0 || r.WrongPages > 0 {
		errs = append(errs,
			fmt.Errorf("%d lost blocks and %d wrong pages after the node stopped", r.LostBlocks, r.WrongPages))
	}

	if r.BandwidthLimit > 0 && r.Bandwidth > 1.05*float64(r.BandwidthLimit) {
		errs = append(
			errs,
			fmt.Errorf("drain bandwidth %s is more than 1.05 times the limit of %s",
				report.FormatRate(r.Bandwidth), report.FormatRate(float64(r.BandwidthLimit))),
		)
	}

	// A bandwidth of 0 means that there were too few samples to measure it.
	if r.Bandwidth > 0 && r.Bandwidth < minDrainRatio*float64(r.BandwidthLimit) {
		errs = append(
			errs,
			fmt.Errorf("drain bandwidth %s is less than half of the limit of %s",
				report.FormatRate(r.Bandwidth), report.FormatRate(float64(r.BandwidthLimit))),
		)
	}
	return errors.Join(errs...)
}
