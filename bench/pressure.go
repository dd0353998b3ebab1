package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

// PressureConfig configures "bench pressure".
type PressureConfig struct {
	PromptBytes int64 // size of a long prompt; the tiers are sized in proportion
	Rounds      int
	Node        harness.NodeConfig
	TempDir     string
	Progress    func(done, total int64)
}

// Pressure measures how engines affect each other on a full node. Each scenario has its own daemon,
// and verifies every page that it reads.
func Pressure(ctx context.Context, cfg PressureConfig) (*PressureReport, error) {
	r := new(PressureReport)
	scenarios := []struct {
		diskPrompts int64 // size of the disk tier, in long prompts
		run         func(*pressureNode) error
	}{
		{0, func(n *pressureNode) error { return n.runMixedLoad(ctx, &r.RAMOnly) }},
		{3, func(n *pressureNode) error { return n.runMixedLoad(ctx, &r.WithDisk) }},
		{4, func(n *pressureNode) error { return n.runHitsDuringColdFetch(ctx, r) }},
		{4, func(n *pressureNode) error { return n.runDiskReads(ctx, r) }},
	}

	step := report.Stepper(cfg.Progress, int64(len(scenarios)))
	for _, s := range scenarios {
		if err := withPressureNode(ctx, cfg, s.diskPrompts*cfg.PromptBytes, s.run); err != nil {
			return nil, err
		}
		step()
	}
	return r, nil
}

// pressureNode is a daemon whose RAM tier, not counting staging, holds one and a half long prompts.
type pressureNode struct {
	cfg         PressureConfig
	daemon      *harness.Daemon
	lastBlockID atomic.Uint64
}

// withPressureNode starts a daemon with a disk tier of diskBytes, calls run and stops the daemon.
func withPressureNode(
	ctx context.Context,
	cfg PressureConfig,
	diskBytes int64,
	run func(*pressureNode) error,
) (err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, diskBytes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	cfg.Node.Dir, cfg.Node.RAM, cfg.Node.NVMe = work.Dir, 2*cfg.PromptBytes, diskBytes
	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)
	d, err := harness.StartDaemon(ctx, cfg.Node)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, harness.StopDaemon(ctx, d)) }()

	if err := harness.AwaitRAMAllocated(ctx, d.Socket()); err != nil {
		return err
	}
	return run(&pressureNode{cfg: cfg, daemon: d})
}

// pressureEngine is a client with one page size. After its first error, its methods do nothing.
type pressureEngine struct {
	node      *pressureNode
	client    *client.Client
	ns        paging.NamespaceID
	pageBytes int64
	err       error
}

func (n *pressureNode) newEngine(ctx context.Context, pageBytes int64) *pressureEngine {
	e := &pressureEngine{node: n, pageBytes: pageBytes}
	e.client, e.err = workload.OpenClient(ctx,
		client.Config{Socket: n.daemon.Socket(), Engine: "bench", StagingBytes: n.cfg.PromptBytes / 16})
	if e.err == nil {
		e.ns, e.err = e.client.RegisterNamespace(ctx, workload.NewNamespace("pressure", 16, pageBytes))
	}
	return e
}

// close closes the client, and also returns the engine's first error.
func (e *pressureEngine) close() error {
	if e.client == nil {
		return e.err
	}
	return errors.Join(e.err, e.client.Close())
}

// newPrompt returns new hashes for about the given number of bytes.
func (e *pressureEngine) newPrompt(bytes int64) []paging.BlockHash {
	hashes := make([]paging.BlockHash, max(1, bytes/e.pageBytes))
	for i := range hashes {
		hashes[i] = workload.TraceBlock(e.node.lastBlockID.Add(1))
	}
	return hashes
}

func (e *pressureEngine) pageID(hash paging.BlockHash) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: e.ns, Hash: hash}}
}

// save writes hashes[first:] in small batches. A write that is not durable waits only briefly for
// space, as a real engine's does.
func (e *pressureEngine) save(ctx context.Context, hashes []paging.BlockHash, first int, durable bool) {
	timeout, batchBytes := 5*time.Millisecond, e.node.cfg.PromptBytes/128
	if durable {
		timeout, batchBytes = workload.ReserveTimeout, e.node.cfg.PromptBytes/32
	}

	for batch := range slices.Chunk(hashes[first:], int(max(1, batchBytes/e.pageBytes))) {
		if e.err != nil {
			return
		}
		req := client.ReserveRequest{Namespace: e.ns, Hashes: batch, FirstBlock: first, Timeout: timeout}
		fill := func(block, _ int, page []byte) error {
			workload.Content{}.Fill(page, e.pageID(batch[block]))
			return nil
		}
		_, e.err = e.client.WriteBlocks(ctx, req, client.CommitOptions{Durable: durable}, fill)
		first += len(batch)
	}
}

// fetch returns the source tier of each block of the usable prefix, and the duration of the call. It
// verifies the pages and releases the lease.
func (e *pressureEngine) fetch(ctx context.Context, hashes []paging.BlockHash) ([]client.Tier, time.Duration) {
	if e.err != nil {
		return nil, 0
	}

	start := time.Now()
	lease, err := e.client.Fetch(ctx, client.FetchRequest{Namespace: e.ns, Hashes: hashes, Timeout: time.Minute})
	elapsed := time.Since(start)
	if err != nil {
		e.err = err
		return nil, 0
	}

	for row := range lease.UsableBlocks {
		page, ok := lease.Page(row, 0)
		// Check returns the offset of the first wrong chunk, or -1.
		if !ok || (workload.Content{}).Check(page.Bytes(), e.pageID(hashes[row])) >= 0 {
			e.err = fmt.Errorf("block %d has the wrong content: %w", row, paging.ErrCorrupt)
		}
		if ok {
			e.err = errors.Join(e.err, page.Close())
		}
	}

	// Copy the tiers, so that the result does not refer to the released lease.
	tiers := slices.Clone(lease.Tiers)
	e.err = errors.Join(e.err, lease.Release(ctx))
	return tiers, elapsed
}

// fetchAll times a fetch whose every block must come from the given tier.
func (e *pressureEngine) fetchAll(ctx context.Context, hashes []paging.BlockHash, from client.Tier) time.Duration {
	tiers, elapsed := e.fetch(ctx, hashes)
	if got := countTier(tiers, from); e.err == nil && got != len(hashes) {
		e.err = fmt.Errorf("%d of %d blocks came from %v: %w", got, len(hashes), from, paging.ErrNotFound)
	}
	return elapsed
}

// demote evicts the blocks from RAM, so that the next fetch reads them from disk.
func (e *pressureEngine) demote(ctx context.Context, hashes []paging.BlockHash) {
	if e.err == nil {
		_, e.err = e.client.Demote(ctx, e.ns, hashes, client.TierRAM)
	}
}

func countTier(tiers []client.Tier, want client.Tier) (n int) {
	for _, t := range tiers {
		if t == want {
			n++
		}
	}
	return n
}

// runMixedLoad runs four engines with different page sizes as fast as they can. Their hot prompts
// fill a third of RAM, and three requests in ten are for a prompt that is never used again.
func (n *pressureNode) runMixedLoad(ctx context.Context, result *MixedLoad) error {
	pageSizes := []int64{32 << 10, 40 << 10, 256 << 10, 320 << 10}
	const hotPrompts, warmupRequests = 4, 60
	requests := warmupRequests + 40*n.cfg.Rounds
	promptBytes := n.cfg.PromptBytes / 2 / hotPrompts / int64(len(pageSizes))

	var hotBytes, hitBytes atomic.Int64
	start := time.Now()
	err := harness.Parallel(len(pageSizes), len(pageSizes), func(_, i int) error {
		e := n.newEngine(ctx, pageSizes[i])
		rng := rand.New(rand.NewPCG(1, uint64(i)))
		var hot [hotPrompts][]paging.BlockHash
		for j := range hot {
			hot[j] = e.newPrompt(promptBytes)
		}

		for request := range requests {
			prompt, isHot := hot[rng.IntN(hotPrompts)], rng.IntN(10) >= 3
			if !isHot {
				prompt = e.newPrompt(promptBytes)
			}

			// Each request loads its cached prefix and stores the rest, as an engine does. Only hot
			// prompts after the warm-up count towards the hit rate.
			tiers, _ := e.fetch(ctx, prompt)
			e.save(ctx, prompt, len(tiers), false)
			if isHot && request >= warmupRequests {
				hotBytes.Add(int64(len(prompt)) * e.pageBytes)
				hitBytes.Add(int64(countTier(tiers, client.TierRAM)) * e.pageBytes)
			}
		}
		return e.close()
	})

	result.HotRAMHitRate = float64(hitBytes.Load()) / float64(hotBytes.Load())
	result.RequestsPerSecond = float64(requests*len(pageSizes)) / time.Since(start).Seconds()
	return err
}

// runHitsDuringColdFetch times small RAM hits while another engine loads long prompts of 4 KiB
// pages into a full RAM tier.
func (n *pressureNode) runHitsDuringColdFetch(ctx context.Context, r *PressureReport) error {
	large, small := n.newEngine(ctx, 4096), n.newEngine(ctx, 4096)
	var prompts [3][]paging.BlockHash
	for i := range prompts {
		prompts[i] = large.newPrompt(n.cfg.PromptBytes)
		large.save(ctx, prompts[i], 0, true)
	}
	hot := small.newPrompt(8 * 4096)
	small.save(ctx, hot, 0, true)

	// measureHits calls background in a goroutine, and times RAM hits until it returns.
	measureHits := func(latency *report.Latency, background func()) {
		var done atomic.Bool
		go func() {
			defer done.Store(true)
			background()
		}()
		for !done.Load() {
			latency.Add(small.fetchAll(ctx, hot, client.TierRAM))
			time.Sleep(time.Millisecond)
		}
	}

	// Each round evicts a long prompt from RAM, and measures the hits first on an idle node and
	// then while that prompt loads.
	var idle, busy report.Latency
	for round := range n.cfg.Rounds {
		prompt := prompts[round%len(prompts)]
		large.demote(ctx, prompt)
		measureHits(&idle, func() { time.Sleep(500 * time.Millisecond) })
		measureHits(&busy, func() { large.fetchAll(ctx, prompt, client.TierNVMe) })
	}

	r.ColdFetchPages = len(prompts[0])
	r.IdleHitUS, r.BusyHitUS = idle.Quantiles(), busy.Quantiles()
	return errors.Join(large.close(), small.close())
}

// runDiskReads compares two page sizes, and a short fetch with and without a long one ahead of it.
func (n *pressureNode) runDiskReads(ctx context.Context, r *PressureReport) error {
	// small and large read long prompts of small and of large pages. short reads only 8 large pages.
	small, large, short := n.newEngine(ctx, 32<<10), n.newEngine(ctx, 640<<10), n.newEngine(ctx, 640<<10)
	prompts := map[*pressureEngine][]paging.BlockHash{
		small: small.newPrompt(n.cfg.PromptBytes),
		large: large.newPrompt(n.cfg.PromptBytes),
		short: short.newPrompt(8 * short.pageBytes),
	}
	bytesOf := func(e *pressureEngine) float64 { return float64(len(prompts[e])) * float64(e.pageBytes) }

	// timeDiskRead times a fetch of an engine's prompt from disk, and then evicts it from RAM again.
	timeDiskRead := func(e *pressureEngine) float64 {
		defer e.demote(ctx, prompts[e])
		return e.fetchAll(ctx, prompts[e], client.TierNVMe).Seconds()
	}

	// Put every prompt on disk only. The bytes written so far give the write amplification.
	for e, prompt := range prompts {
		e.save(ctx, prompt, 0, true)
		e.demote(ctx, prompt)
	}
	written, err := n.daemon.WrittenBytes()
	r.WriteAmplification = float64(written) / (bytesOf(small) + bytesOf(large) + bytesOf(short))

	var smallTimes, largeTimes, shortAloneTimes, shortBehindTimes []float64
	for round := range n.cfg.Rounds {
		smallTimes = append(smallTimes, timeDiskRead(small))
		largeTimes = append(largeTimes, timeDiskRead(large))
		shortAloneTimes = append(shortAloneTimes, timeDiskRead(short))

		// Start the short fetch when the long one is a quarter done.
		done := make(chan float64)
		go func() { done <- timeDiskRead(large) }()
		time.Sleep(time.Duration(largeTimes[round] / 4 * float64(time.Second)))
		shortBehindTimes = append(shortBehindTimes, timeDiskRead(short))
		<-done
	}

	r.SmallPageBytesPerSecond = bytesOf(small) / report.Median(smallTimes)
	r.LargePageBytesPerSecond = bytesOf(large) / report.Median(largeTimes)
	r.ShortAloneUS, r.ShortBehindLongUS = 1e6*report.Median(shortAloneTimes), 1e6*report.Median(shortBehindTimes)
	return errors.Join(err, small.close(), large.close(), short.close())
}

// MixedLoad is the result of several engines reading and writing a full cache.
type MixedLoad struct {
	HotRAMHitRate     float64 `json:"hot_ram_hit_rate"`
	RequestsPerSecond float64 `json:"requests_per_s"`
}

// PressureReport is the result of "bench pressure".
type PressureReport struct {
	RAMOnly  MixedLoad `json:"ram_only"`
	WithDisk MixedLoad `json:"with_disk"`

	ColdFetchPages int              `json:"cold_fetch_pages"`
	IdleHitUS      report.Quantiles `json:"idle_hit_us"`
	BusyHitUS      report.Quantiles `json:"busy_hit_us"`

	ShortAloneUS            float64 `json:"short_disk_fetch_alone_us"`
	ShortBehindLongUS       float64 `json:"short_disk_fetch_behind_us"`
	SmallPageBytesPerSecond float64 `json:"read_32k_bytes_per_s"`
	LargePageBytesPerSecond float64 `json:"read_640k_bytes_per_s"`
	WriteAmplification      float64 `json:"write_amplification"`
}

// Rows implements Report.
func (r *PressureReport) Rows() []report.Row {
	mixedLoadRow := func(name string, m MixedLoad) report.Row {
		return report.NewRow(
			name,
			report.FormatFraction(m.HotRAMHitRate),
			fmt.Sprintf("%.0f requests/s", m.RequestsPerSecond),
		)
	}
	minRatioRow := func(ratio, target float64) report.Row {
		return report.NewRow(
			"  ratio",
			report.FormatRatio(ratio),
			report.FormatTarget(ratio >= target, fmt.Sprint("at least ", target)),
		)
	}
	maxRatioRow := func(name string, ratio, target float64) report.Row {
		return report.NewRow(
			name,
			report.FormatRatio(ratio),
			report.FormatTarget(ratio <= target, fmt.Sprint("at most ", target)),
		)
	}

	return []report.Row{
		mixedLoadRow("hot set from RAM, no disk", r.RAMOnly),
		mixedLoadRow("hot set from RAM, with a disk", r.WithDisk),
		minRatioRow(r.WithDisk.HotRAMHitRate/r.RAMOnly.HotRAMHitRate, 0.95),
		report.NewRow("RAM hit p99, idle", report.FormatMicros(r.IdleHitUS.P99), r.IdleHitUS.String()),
		report.NewRow(fmt.Sprintf("RAM hit p99, %d pages loading", r.ColdFetchPages),
			report.FormatMicros(r.BusyHitUS.P99), r.BusyHitUS.String()),
		maxRatioRow("  ratio", r.BusyHitUS.P99/r.IdleHitUS.P99, 5),
		report.NewRow("8 pages from disk, alone", report.FormatMicros(r.ShortAloneUS), "640 KiB each"),
		report.NewRow("8 pages behind a long fetch", report.FormatMicros(r.ShortBehindLongUS), ""),
		maxRatioRow("  ratio", r.ShortBehindLongUS/r.ShortAloneUS, 3),
		report.NewRow("disk read, 640 KiB pages", report.FormatRate(r.LargePageBytesPerSecond), ""),
		report.NewRow("disk read, 32 KiB pages", report.FormatRate(r.SmallPageBytesPerSecond), ""),
		minRatioRow(r.SmallPageBytesPerSecond/r.LargePageBytesPerSecond, 0.6),
		maxRatioRow("write amplification, new disk", r.WriteAmplification, 1.1),
	}
}

// Err implements Report. A wrong page makes Pressure itself fail.
func (r *PressureReport) Err() error { return nil }
