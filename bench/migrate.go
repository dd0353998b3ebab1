package bench

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// MigrateConfig configures "kvtier-bench migrate".
type MigrateConfig struct {
	PageBytes         int64
	Bytes             int64 // size of the session used to measure throughput
	Rounds            int   // migrations of that session, excluding one warm-up
	SmallSessions     int   // number of small sessions used to measure pauses
	SmallSessionBytes int64 // size of each small session
	Node              harness.NodeConfig
	TempDir           string
	Progress          report.Progress
}

// migrationBench holds the state of one Migrate run.
type migrationBench struct {
	workload.SessionCluster
	cfg     *MigrateConfig
	hashes  []paging.BlockHash // of the large session
	tcpCopy *baseline.TCPCopy

	// Durations of each round in seconds. Medians are reported to suppress noise.
	migrateSeconds, copySeconds           []float64
	newSeconds, newCopySeconds            []float64 // the same for pages that are on no disk
	newBytesWritten                       int64     // what the sources of those migrations wrote to their disks
	firstFetchSeconds, repeatFetchSeconds []float64 // first and repeated fetch after a migration
	migrateCPU, copyCPU                   time.Duration
	sentBytes, missingBytes               uint64         // bytes sent, and bytes that the targets lacked
	pauses, baselineGap                   report.Latency // longestGap gap between appends, with and without a migration
	absentBlocks                          int64          // session blocks missing on the target
}

// Migrate compares migrating a large session with a plain TCP copy. It also measures the pause that
// an appending engine sees while small sessions migrate.
func Migrate(ctx context.Context, cfg MigrateConfig) (_ *MigrateReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 2*cfg.Bytes)
	if err != nil {
		return nil, err
	}

	b := &migrationBench{cfg: &cfg}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()

	// RAM is large enough that storing the session does not start write-back.
	node := cfg.Node
	node.RAM = ramWithoutWriteBack(cfg.Bytes)
	node.NVMe = cfg.Bytes*5/4 + 64<<20
	node.HBM = 0
	if err := b.Open(ctx, work.Dir, node, "migrate", cfg.PageBytes); err != nil {
		return nil, err
	}

	step := report.Stepper(cfg.Progress, int64(2*cfg.Rounds+1+cfg.SmallSessions))
	if err := b.measureThroughput(ctx, step); err != nil {
		return nil, err
	}
	for round := range cfg.Rounds {
		if err := b.measureNewPages(ctx, round); err != nil {
			return nil, fmt.Errorf("migration of new pages: %w", err)
		}
		step()
	}

	for i := range cfg.SmallSessions {
		if err := b.measurePause(ctx, i); err != nil {
			return nil, fmt.Errorf("migration %d: %w", i, err)
		}
		step()
	}
	return b.report(), nil
}

func (b *migrationBench) close(ctx context.Context) error {
	err := b.Close(ctx)
	if b.tcpCopy != nil {
		err = errors.Join(err, b.tcpCopy.Close())
	}
	return err
}

// dropBlocks removes blocks from a node so that the next migration must copy them again.
func (b *migrationBench) dropBlocks(ctx context.Context, node int, hashes []paging.BlockHash) error {
	for batch := range slices.Chunk(hashes, 4096) {
		if _, err := b.Nodes[node].Drop(ctx, b.Namespace, batch); err != nil {
			return err
		}
	}
	return nil
}

// measureThroughput migrates one large session back and forth, alternating with the baseline.
func (b *migrationBench) measureThroughput(ctx context.Context, step func()) error {
	// Store the blocks on node 0, and create a session that contains all of them.
	for i := range b.cfg.Bytes / b.cfg.PageBytes {
		b.hashes = append(b.hashes, workload.TraceBlock(uint64(i)))
	}

	if err := b.WriteBlocks(ctx, 0, 0, b.hashes); err != nil {
		return err
	}

	s, err := b.Nodes[0].OpenSession(ctx, client.SessionOptions{Name: "large", Namespace: b.Namespace})
	if err != nil {
		return err
	}
	defer s.Close()

	if err := s.Append(0, b.hashes); err != nil {
		return err
	}
	if err := s.Wait(ctx); err != nil {
		return err
	}

	b.tcpCopy, err = baseline.NewTCPCopy(ctx, baseline.TCPCopyConfig{
		Content:     b.Content,
		PageBytes:   b.PageBytes,
		Bytes:       int64(len(b.hashes)) * b.PageBytes,
		Connections: config.DefaultPeerConnections(),
	})
	if err != nil {
		return err
	}

	for round := range b.cfg.Rounds + 1 {
		if round == 1 { // discard the warm-up round
			b.migrateSeconds = nil
			b.copySeconds = nil
			b.firstFetchSeconds = nil
			b.repeatFetchSeconds = nil
			b.sentBytes = 0
			b.missingBytes = 0
			b.migrateCPU = 0
			b.copyCPU = 0
		}

		// Migrate the session to the other node, and measure the time and CPU that it takes.
		to := 1 - round%2
		before, err := b.TotalCPU()
		if err != nil {
			return err
		}

		start := time.Now()
		progress, err := b.Migrate(ctx, "large", to)
		if err != nil {
			return err
		}

		b.migrateSeconds = append(b.migrateSeconds, time.Since(start).Seconds())
		after, err := b.TotalCPU()
		if err != nil {
			return err
		}

		b.migrateCPU += after - before
		b.sentBytes += progress.SentBytes
		b.missingBytes += progress.MissingBytes
		if err := b.measureFirstFetch(ctx, to); err != nil {
			return err
		}

		// A page's second hit triggers its write-back, and measureFirstFetch has fetched every page
		// twice. Let write-back finish so that it does not disturb the next measurements.
		if err := harness.AwaitOnDisk(ctx, b.Daemons[to].Socket(), len(b.hashes)); err != nil {
			return err
		}

		// Copy as many bytes over plain TCP. Then empty the source, which is the next target.
		before = harness.SelfCPU()
		start = time.Now()
		if err := b.tcpCopy.Run(); err != nil {
			return err
		}

		b.copyCPU += harness.SelfCPU() - before
		b.copySeconds = append(b.copySeconds, time.Since(start).Seconds())
		if err := b.dropBlocks(ctx, 1-to, b.hashes); err != nil {
			return err
		}
		step()
	}
	return errors.Join(b.Admin.CloseSession(ctx, "", "large"), b.dropBlocks(ctx, 0, b.hashes),
		b.dropBlocks(ctx, 1, b.hashes))
}

// measureNewPages migrates a session that has just been written, as a drain does with an active one.
func (b *migrationBench) measureNewPages(ctx context.Context, round int) error {
	w := &workload.SessionWriter{
		Cluster: &b.SessionCluster, Name: fmt.Sprintf("new-%d", round), FirstBlockID: uint64(round+1) << 48,
	}
	defer w.Close()
	if err := w.CreateSession(ctx, len(b.hashes)); err != nil {
		return err
	}

	start := time.Now()
	if _, err := b.Migrate(ctx, w.Name, 1); err != nil {
		return err
	}
	b.newSeconds = append(b.newSeconds, time.Since(start).Seconds())

	start = time.Now()
	if err := b.tcpCopy.Run(); err != nil {
		return err
	}
	b.newCopySeconds = append(b.newCopySeconds, time.Since(start).Seconds())

	// The source's disk was empty, and the copy has given any write-back time to show.
	written, err := harness.BytesOnDisk(ctx, b.Daemons[0].Socket())
	if err != nil {
		return err
	}
	b.newBytesWritten += written

	return errors.Join(b.Admin.CloseSession(ctx, "", w.Name), b.dropBlocks(ctx, 0, w.Hashes),
		b.dropBlocks(ctx, 1, w.Hashes))
}

// measureFirstFetch times two consecutive fetches of the session from the target's RAM.
func (b *migrationBench) measureFirstFetch(ctx context.Context, node int) error {
	for _, elapsed := range []*[]float64{&b.firstFetchSeconds, &b.repeatFetchSeconds} {
		sum := time.Duration(0)
		for hashes := range slices.Chunk(b.hashes, int(max(1, maxFetchBytes/b.cfg.PageBytes))) {
			start := time.Now()
			lease, err := b.Nodes[node].Fetch(ctx,
				client.FetchRequest{Namespace: b.Namespace, Hashes: hashes, Mode: client.ModeSet})
			if err != nil {
				return err
			}

			// Only the Fetch call is timed. The pages are verified once, in the first pass.
			sum += time.Since(start)
			if elapsed == &b.repeatFetchSeconds {
				err = lease.Release(ctx)
			} else {
				err = b.VerifyAndRelease(ctx, lease, hashes)
			}
			if err != nil {
				return err
			}
		}
		*elapsed = append(*elapsed, sum.Seconds())
	}
	return nil
}

// measurePause migrates a small session during appends and records the longest gap between them.
func (b *migrationBench) measurePause(ctx context.Context, number int) error {
	ctx, cancel := context.WithTimeout(ctx, workload.MigrateTimeout)
	defer cancel()

	w := &workload.SessionWriter{
		Cluster:      &b.SessionCluster,
		Name:         fmt.Sprintf("move-%d", number),
		Node:         number % 2,
		FirstBlockID: uint64(number+1) << 32,
	}
	blocks := int(max(1, b.cfg.SmallSessionBytes/b.cfg.PageBytes))
	if err := w.CreateSession(ctx, blocks); err != nil {
		return err
	}
	defer w.Close()

	// Measure the gap without a migration first, as the baseline.
	baselineGap, err := w.AppendUntil(ctx, nil)
	if err != nil {
		return err
	}

	b.baselineGap.Add(baselineGap)

	// Then migrate the session in the background while the appends continue.
	var migrated atomic.Bool
	done := make(chan error, 1)
	go func() {
		_, err := b.Migrate(ctx, w.Name, 1-w.Source)
		migrated.Store(true)
		done <- err
	}()

	longestGap, err := w.AppendUntil(ctx, &migrated)
	b.pauses.Add(longestGap)
	if err = errors.Join(err, <-done); err != nil {
		return err
	}
	return b.verify(ctx, w)
}

// verify checks the session's pages on its new node. It then closes the session and drops its blocks
// from both nodes.
func (b *migrationBench) verify(ctx context.Context, w *workload.SessionWriter) error {
	if w.Node == w.Source {
		return fmt.Errorf("the engine did not observe the migration of session %s: %w", w.Name, paging.ErrUnavailable)
	}

	lease, err := b.Nodes[w.Node].Fetch(ctx, client.FetchRequest{Namespace: b.Namespace, Hashes: w.Hashes})
	if err != nil {
		return err
	}
	if lease.Rows != len(w.Hashes) {
		b.absentBlocks += int64(len(w.Hashes) - lease.Rows)
	}
	if err := b.VerifyAndRelease(ctx, lease, w.Hashes[:lease.Rows]); err != nil {
		return err
	}

	if err := b.Admin.CloseSession(ctx, "", w.Name); err != nil {
		return err
	}
	return errors.Join(b.dropBlocks(ctx, 0, w.Hashes), b.dropBlocks(ctx, 1, w.Hashes))
}

// MigrateReport is the result of "kvtier-bench migrate".
type MigrateReport struct {
	PageBytes       int64   `json:"page_bytes"`
	Bytes           int64   `json:"bytes"` // size of the large session
	Rounds          int     `json:"rounds"`
	Seconds         float64 `json:"seconds"`      // median migration time
	CopySeconds     float64 `json:"copy_seconds"` // baseline: TCP copy with XXH3
	RatioToCopy     float64 `json:"ratio_to_copy"`
	NewRatioToCopy  float64 `json:"new_ratio_to_copy"` // for pages that are on no disk
	NewBytesWritten int64   `json:"new_bytes_written"` // of those, to the source's disk
	CPURatio        float64 `json:"cpu_ratio"`         // total CPU time relative to the baseline
	FirstFetchRatio float64 `json:"first_fetch_ratio"` // first fetch on the target relative to a repeat
	SmallMigrations int     `json:"moves"`
	PauseMS         float64 `json:"pause_ms"` // p99 of the longest append gap per migration
	PauseP50MS      float64 `json:"pause_p50_ms"`
	BaselinePauseMS float64 `json:"calm_ms"` // the same without a migration
	BytesSent       uint64  `json:"bytes_sent"`
	BytesMissing    uint64  `json:"bytes_lacking"`
	AbsentBlocks    int64   `json:"absent_blocks"` // missing on the target
	WrongPages      int64   `json:"wrong_pages"`
}

func (b *migrationBench) report() *MigrateReport {
	pauses := b.pauses.Quantiles()
	baselineGap := b.baselineGap.Quantiles()
	r := &MigrateReport{
		PageBytes:       b.cfg.PageBytes,
		Bytes:           int64(len(b.hashes)) * b.cfg.PageBytes,
		Rounds:          b.cfg.Rounds,
		Seconds:         report.Median(b.migrateSeconds),
		CopySeconds:     report.Median(b.copySeconds),
		SmallMigrations: b.cfg.SmallSessions,
		PauseMS:         pauses.P99 / 1e3,
		PauseP50MS:      pauses.P50 / 1e3,
		BaselinePauseMS: baselineGap.P99 / 1e3,
		BytesSent:       b.sentBytes,
		BytesMissing:    b.missingBytes,
		AbsentBlocks:    b.absentBlocks,
		WrongPages:      b.WrongPages,
	}

	r.RatioToCopy = r.Seconds / r.CopySeconds
	r.NewRatioToCopy = report.Median(b.newSeconds) / report.Median(b.newCopySeconds)
	r.NewBytesWritten = b.newBytesWritten
	r.CPURatio = b.migrateCPU.Seconds() / b.copyCPU.Seconds()
	r.FirstFetchRatio = report.Median(b.firstFetchSeconds) / report.Median(b.repeatFetchSeconds)
	return r
}

// Rows implements Report.
func (r *MigrateReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow(
			"workload",
			units.FormatBytes(r.Bytes),
			fmt.Sprintf("%d large migrations, %d small ones with appends every %v; %s pages, three nodes",
				r.Rounds, r.SmallMigrations, workload.AppendInterval, units.FormatBytes(r.PageBytes)),
		),
		report.NewRow(
			"network",
			"loopback, plaintext",
			units.Count(config.DefaultPeerConnections(), "connection")+" for both",
		),
		report.NewRow("migration time", fmt.Sprintf("%.2f s", r.Seconds),
			"median; includes verification and ownership transfer"),
		report.NewRow(
			"plain TCP and XXH3",
			fmt.Sprintf("%.2f s", r.CopySeconds),
			"baseline, in one process, without splicing",
		),
		report.NewRow(
			"ratio to baseline",
			report.FormatRatio(r.RatioToCopy),
			fmt.Sprintf("%s; CPU time %sx baseline",
				report.FormatTarget(r.RatioToCopy <= 1.15, "at most 1.15"), report.FormatRatio(r.CPURatio)),
		),
		report.NewRow("new pages", report.FormatRatio(r.NewRatioToCopy),
			"ratio for pages that are on no disk; "+report.FormatTarget(r.NewRatioToCopy <= 1.15, "at most 1.15")),
		report.NewRow("written by the source", units.FormatBytes(r.NewBytesWritten), "of those pages; must be 0"),
		report.NewRow(
			"sent",
			units.FormatBytes(int64(r.BytesSent)),
			fmt.Sprintf("targets were missing %s; must be at most 1.05x that",
				units.FormatBytes(int64(r.BytesMissing))),
		),
		report.NewRow("first fetch on target", report.FormatRatio(r.FirstFetchRatio),
			"relative to a repeated fetch; "+report.FormatTarget(r.FirstFetchRatio <= 1.2, "at most 1.2")),
		report.NewRow(
			"pause p99",
			fmt.Sprintf("%.1f ms", r.PauseMS),
			fmt.Sprintf("gap between appends; p50 %.1f ms; %.1f ms without migration; %s",
				r.PauseP50MS, r.BaselinePauseMS, report.FormatTarget(r.PauseMS <= 50, "at most 50 ms")),
		),
		report.NewRow("missing blocks", fmt.Sprint(r.AbsentBlocks), "on the target; must be 0"),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
	}
}

// Err implements Report.
func (r *MigrateReport) Err() error {
	switch {
	case r.WrongPages != 0:
		return fmt.Errorf("%d wrong pages", r.WrongPages)
	case r.AbsentBlocks != 0:
		return fmt.Errorf("%d blocks were missing on the migration target", r.AbsentBlocks)
	case r.NewBytesWritten != 0:
		return fmt.Errorf("migrations wrote %d bytes to the source's disk", r.NewBytesWritten)
	case r.BytesSent > r.BytesMissing+r.BytesMissing/20:
		return fmt.Errorf("%d bytes sent for %d missing bytes", r.BytesSent, r.BytesMissing)
	}
	return nil
}
