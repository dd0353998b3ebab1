package bench

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// CommitConfig configures "kvtier-bench commit".
type CommitConfig struct {
	PageBytes  int64
	BatchBytes int64 // bytes per commit
	Bytes      int64 // total bytes to commit
	Node       harness.NodeConfig
	TempDir    string
	Progress   func(done, total int64)
}

// Commit compares a write with an in-process memcpy followed by a checksum. It times the commit alone
// and the whole put, which also reserves the pages and copies them from the caller's buffer. Both
// sides use every CPU, and copy freshly written pages into cache-cold memory.
func Commit(ctx context.Context, cfg CommitConfig) (_ *CommitReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 0)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	// The node has no disk tier, so write-back cannot compete with the commits.
	cfg.Node.Dir = work.Dir
	cfg.Node.NVMe = 0
	cfg.Node.RAM = max(localRAM, 12*cfg.BatchBytes)
	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)
	d, err := harness.StartDaemon(ctx, cfg.Node)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, harness.StopDaemon(ctx, d)) }()

	c, err := workload.OpenClient(ctx, client.Config{Socket: d.Socket(), Engine: "bench", StagingBytes: cfg.BatchBytes})
	if err != nil {
		return nil, err
	}
	defer c.Close() //nolint:errcheck // results are already recorded

	ns, err := c.RegisterNamespace(ctx, workload.NewNamespace("commit", 16, cfg.PageBytes))
	if err != nil {
		return nil, err
	}

	b := &commitBench{cfg: &cfg, client: c, ns: ns, pages: int(cfg.BatchBytes / cfg.PageBytes)}
	b.threads = min(runtime.GOMAXPROCS(0), runtime.NumCPU()) // as the node does for a large commit

	// The baseline rotates through several batches of destination memory, so that it also writes to
	// memory that is not in the CPU caches.
	b.src = make([]byte, cfg.BatchBytes)
	b.dst = make([]byte, baselineBatches*cfg.BatchBytes)
	return b.run(ctx)
}

// commitBench holds the state of one Commit run.
type commitBench struct {
	cfg         *CommitConfig
	client      *client.Client
	ns          paging.NamespaceID
	content     workload.Content
	pages       int // pages per batch
	threads     int
	src         []byte // the caller's pages
	dst         []byte // the baseline's arena
	nextBlockID uint64 // nextBlockID block ID

	// Totals over the measured rounds.
	commitTime     time.Duration // in Commit alone
	putTime        time.Duration // from Reserve to the end of Commit
	baselineTime   time.Duration
	committedBytes int64
	baselineBytes  int64
	commitLatency  report.Latency // of each Commit call
	sum            atomic.Uint64  // keeps the compiler from eliminating the baseline
}

// baselineBatches is the size of the baseline's destination memory, in batches.
const baselineBatches = 8

// warmupBatches is the number of unmeasured batches that fault in the memory of both sides.
const warmupBatches = 8

// run alternates between kvtier and the baseline, one batch per round.
func (b *commitBench) run(ctx context.Context) (*CommitReport, error) {
	rounds := int(max(1, b.cfg.Bytes/b.cfg.BatchBytes))
	step := report.Stepper(b.cfg.Progress, int64(warmupBatches+rounds))
	for i := range warmupBatches + rounds {
		// Discard the measurements of the warm-up batches.
		if i == warmupBatches {
			b.commitTime = 0
			b.putTime = 0
			b.baselineTime = 0
			b.committedBytes = 0
			b.baselineBytes = 0
			b.commitLatency.Reset()
		}

		// Alternate the order so that neither side always runs with warm CPU caches.
		if i%2 == 0 {
			b.runBaseline(i)
		}
		if err := b.commit(ctx); err != nil {
			return nil, err
		}
		if i%2 == 1 {
			b.runBaseline(i)
		}
		step()
	}

	r := &CommitReport{
		PageBytes: b.cfg.PageBytes, BatchPages: b.pages, Bytes: b.committedBytes, CommitUS: b.commitLatency.Quantiles(),
		Threads:                      b.threads,
		PutBytesPerSecond:            float64(b.committedBytes) / b.putTime.Seconds(),
		CommitBytesPerSecond:         float64(b.committedBytes) / b.commitTime.Seconds(),
		MemcpyChecksumBytesPerSecond: float64(b.baselineBytes) / b.baselineTime.Seconds(),
	}
	r.Ratio = r.CommitBytesPerSecond / r.MemcpyChecksumBytesPerSecond
	r.PutRatio = r.PutBytesPerSecond / r.MemcpyChecksumBytesPerSecond
	return r, nil
}

// commit stores one batch of new pages and records how long it took.
func (b *commitBench) commit(ctx context.Context) error {
	hashes := make([]paging.BlockHash, b.pages)
	for i := range hashes {
		hashes[i] = workload.TraceBlock(b.nextBlockID)
		b.nextBlockID++
	}

	// Generating the source pages is not timed. The put is timed from Reserve, and the commit also
	// separately.
	b.fillSource()
	putStart := time.Now()
	reservation, err := b.client.Reserve(ctx,
		client.ReserveRequest{Namespace: b.ns, Hashes: hashes, Timeout: workload.ReserveTimeout})
	if err != nil {
		return err
	}
	defer reservation.Abort(context.WithoutCancel(ctx)) //nolint:errcheck // the reservation expires if Abort fails

	if reservation.Rows() == 0 {
		return fmt.Errorf("no block reserved (%v): %w", reservation.Outcomes[0], paging.ErrNoSpace)
	}

	staged := make([][]byte, reservation.Rows())
	for row := range staged {
		staged[row] = reservation.Page(row, 0)
	}
	b.forEachPage(len(staged), func(row int) { copy(staged[row], b.page(b.src, row)) })

	start := time.Now()
	outcomes, err := reservation.Commit(ctx, client.CommitOptions{})
	elapsed := time.Since(start)
	if err != nil {
		return err
	}

	// Any other outcome means that the node did not store a new page, which would distort the rate.
	for i, o := range outcomes {
		if o != client.OutcomeCommitted {
			return fmt.Errorf("commit of row %d: %v: %w", i, o, paging.ErrInvalid)
		}
	}

	b.commitLatency.Add(elapsed)
	b.commitTime += elapsed
	b.putTime += start.Sub(putStart) + elapsed
	b.committedBytes += int64(reservation.Rows()) * b.cfg.PageBytes
	return nil
}

// page returns the ith page of a buffer.
func (b *commitBench) page(buffer []byte, i int) []byte {
	return buffer[int64(i)*b.cfg.PageBytes:][:b.cfg.PageBytes]
}

// fillSource rewrites the source pages, so that both sides copy freshly written memory.
func (b *commitBench) fillSource() {
	for i := range b.pages {
		b.content.Fill(b.page(b.src, i), paging.PageID{Part: i})
	}
}

// forEachPage divides the calls of do among all threads.
func (b *commitBench) forEachPage(pages int, do func(i int)) {
	_ = harness.Parallel(b.threads, pages, func(_, i int) error {
		do(i)
		return nil
	})
}

// runBaseline copies and checksums one batch of pages.
func (b *commitBench) runBaseline(round int) {
	b.fillSource()
	dst := b.dst[int64(round%baselineBatches)*b.cfg.BatchBytes:]

	start := time.Now()
	b.forEachPage(b.pages, func(i int) {
		copy(b.page(dst, i), b.page(b.src, i))
		b.sum.Add(paging.Checksum(b.page(dst, i)))
	})
	b.baselineTime += time.Since(start)
	b.baselineBytes += int64(b.pages) * b.cfg.PageBytes
}

// CommitReport is the result of "kvtier-bench commit".
type CommitReport struct {
	PageBytes                    int64            `json:"page_bytes"`
	BatchPages                   int              `json:"batch_pages"`
	Bytes                        int64            `json:"bytes"`
	CommitBytesPerSecond         float64          `json:"commit_bytes_per_s"`
	MemcpyChecksumBytesPerSecond float64          `json:"memcpy_checksum_bytes_per_s"`
	Ratio                        float64          `json:"ratio"`
	CommitUS                     report.Quantiles `json:"commit_us"`
	Threads                      int              `json:"threads"`         // of kvtier and of the baseline
	PutBytesPerSecond            float64          `json:"put_bytes_per_s"` // reserve, copy and commit
	PutRatio                     float64          `json:"put_ratio"`
}

// Rows implements Report.
func (r *CommitReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow(
			"workload",
			units.FormatBytes(r.Bytes),
			fmt.Sprintf(
				"%d pages of %s per commit, Go client, shared memory; means",
				r.BatchPages,
				units.FormatBytes(r.PageBytes),
			),
		),
		report.NewRow("commit alone", report.FormatRate(r.CommitBytesPerSecond), r.CommitUS.String()),
		report.NewRow("memcpy, then XXH3", report.FormatRate(r.MemcpyChecksumBytesPerSecond),
			"baseline; "+units.Count(r.Threads, "thread")+" for both"),
		report.NewRow("ratio", report.FormatRatio(r.Ratio), report.FormatTarget(r.Ratio >= .9, "at least 0.90")),
		report.NewRow("whole put", report.FormatRate(r.PutBytesPerSecond),
			report.FormatRatio(r.PutRatio)+"x baseline; reserve, copy into staging and commit"),
	}
}

// Err implements Report.
func (r *CommitReport) Err() error { return nil }
