package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/report"
	"github.com/kvtier/kvtier/internal/harness/workload"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/node/config"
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

// Timing of the engine that appends during a migration.
const (
	appendInterval = 5 * time.Millisecond
	appendMargin   = 100 * time.Millisecond // time spent appending before and after the migration
	migrateTimeout = 2 * time.Minute
)

// migrationBench holds the state of one Migrate run. Sessions migrate between two nodes; a third only
// votes.
type migrationBench struct {
	transferBench // provides the daemons, baseline and page content
	nodes         [2]*client.Client
	nodeIDs       [2]string
	admin         *admin.Client
	cfg           *MigrateConfig
	tier          client.Tier // destination tier; TierNone means RAM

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

	copyCfg := &TransferConfig{PageBytes: cfg.PageBytes, Bytes: cfg.Bytes, Connections: config.DefaultPeerConnections()}
	b := &migrationBench{cfg: &cfg, transferBench: transferBench{cfg: copyCfg}}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()

	// RAM is large enough that storing the session does not start write-back.
	node := cfg.Node
	node.RAM = ramWithoutWriteBack(cfg.Bytes)
	node.NVMe = cfg.Bytes*5/4 + 64<<20
	node.HBM = 0
	if err := b.open(ctx, work.Dir, node, "migrate"); err != nil {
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

// open starts two nodes with the given configuration and a small third voter, and connects the
// clients. model names the namespace that they register.
func (b *migrationBench) open(ctx context.Context, dir string, node harness.NodeConfig, model string) error {
	hasHBM := node.HBM > 0
	seedAddr := ""
	for i := range 3 {
		// The third node only votes, so it gets small tiers.
		if i == 2 {
			node.RAM = localRAM / 4
			node.NVMe = 64 << 20
			node.HBM = 0
		}

		args := append([]string{"--http-listen", "off", "--flush-after", "24h"}, harness.MemberArgs(i, seedAddr)...)
		if err := b.startDaemon(ctx, node, filepath.Join(dir, harness.NodeName(i)), args); err != nil {
			return err
		}
		if i == 0 {
			seedAddr = b.daemons[0].ReadyField("peers")
		}
	}

	// Connect an engine to each of the two data nodes, and wait until their RAM is allocated so
	// that allocation is not part of a measurement.
	layout := workload.NewNamespace(model, 16, b.cfg.PageBytes)
	for i := range b.nodes {
		var err error
		cfg := client.Config{
			Socket:       b.daemons[i].Socket(),
			Engine:       "bench",
			StagingBytes: min(maxFetchBytes/2, node.RAM/8),
			DevicePool:   hasHBM,
		}
		if b.nodes[i], err = workload.OpenClient(ctx, cfg); err != nil {
			return err
		}

		if b.ns, err = b.nodes[i].RegisterNamespace(ctx, layout); err != nil {
			return err
		}
		if err := harness.AwaitRAMAllocated(ctx, b.daemons[i].Socket()); err != nil {
			return err
		}
	}

	b.writer = b.nodes[0]
	b.reader = b.nodes[1]
	var err error
	if b.admin, err = admin.Open(client.Config{Socket: b.daemons[2].Socket()}); err != nil {
		return err
	}
	return b.awaitNodes(ctx)
}

// awaitNodes waits until all three nodes are up and voting.
func (b *migrationBench) awaitNodes(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, convergeTimeout)
	defer cancel()

	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()

	for {
		// Errors are retried, because the cluster may still be forming. Record the node IDs on the
		// way, since a session names its owner by ID.
		nodes, err := b.admin.Nodes(ctx)
		nodesUp := 0
		for _, n := range nodes {
			if n.State == "up" {
				nodesUp++
			}
			for i := range b.nodeIDs {
				if n.Name == harness.NodeName(i) {
					b.nodeIDs[i] = string(n.Node)
				}
			}
		}

		status, statusErr := b.admin.Status(ctx)
		if err == nil && statusErr == nil && nodesUp == 3 && status.Cluster.Voters == 3 {
			return nil
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("%d of 3 nodes are in the directory: %w", nodesUp, errors.Join(err, statusErr, ctx.Err()))
		}
	}
}

func (b *migrationBench) close(ctx context.Context) error {
	var err error
	if b.admin != nil {
		err = b.admin.Close()
	}
	return errors.Join(err, b.transferBench.close(ctx))
}

// writeBlocks stores blocks on a node. first is the position of hashes[0] in its chain.
func (b *migrationBench) writeBlocks(ctx context.Context, node int, first int, hashes []paging.BlockHash) error {
	outcomes, err := b.nodes[node].WriteBlocks(
		ctx,
		client.ReserveRequest{Namespace: b.ns, Hashes: hashes, FirstBlock: first, Timeout: workload.ReserveTimeout},
		client.CommitOptions{},
		func(row, part int, dst []byte) error {
			b.content.Fill(dst, b.pageID(hashes[row], part))
			return nil
		},
	)
	if err != nil {
		return err
	}

	for i, o := range outcomes {
		if o != client.OutcomeCommitted && o != client.OutcomeExists {
			return fmt.Errorf("block %d: %v: %w", first+i, o, paging.ErrNoSpace)
		}
	}
	return nil
}

// dropBlocks removes blocks from a node so that the next migration must copy them again.
func (b *migrationBench) dropBlocks(ctx context.Context, node int, hashes []paging.BlockHash) error {
	for batch := range slices.Chunk(hashes, 4096) {
		if _, err := b.nodes[node].Drop(ctx, b.ns, batch); err != nil {
			return err
		}
	}
	return nil
}

// migrate migrates a session and waits for completion.
func (b *migrationBench) migrate(ctx context.Context, session string, to int) (*kvtierv1.MigrationProgress, error) {
	ctx, cancel := context.WithTimeout(ctx, migrateTimeout)
	defer cancel()

	progress, err := b.admin.MigrateSession(
		ctx,
		client.MigrateRequest{Session: session, To: harness.NodeName(to), Tier: b.tier},
		func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {},
	)
	if err != nil {
		return nil, err
	}

	if progress.GetState() != "done" {
		return nil, fmt.Errorf("session %s did not migrate: %+v: %w", session, progress, paging.ErrUnavailable)
	}
	return progress, nil
}

// measureThroughput migrates one large session back and forth, alternating with the baseline.
func (b *migrationBench) measureThroughput(ctx context.Context, step func()) error {
	// Store the blocks on node 0, and create a session that contains all of them.
	for i := range b.cfg.Bytes / b.cfg.PageBytes {
		b.hashes = append(b.hashes, workload.TraceBlock(uint64(i)))
	}

	if err := b.writeBlocks(ctx, 0, 0, b.hashes); err != nil {
		return err
	}

	s, err := b.nodes[0].OpenSession(ctx, client.SessionOptions{Name: "large", Namespace: b.ns})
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
	if err := b.openBaseline(ctx); err != nil {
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
		before, err := b.totalCPU()
		if err != nil {
			return err
		}

		start := time.Now()
		progress, err := b.migrate(ctx, "large", to)
		if err != nil {
			return err
		}

		b.migrateSeconds = append(b.migrateSeconds, time.Since(start).Seconds())
		after, err := b.totalCPU()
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
		if err := harness.AwaitOnDisk(ctx, b.daemons[to].Socket(), len(b.hashes)); err != nil {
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
	return errors.Join(b.admin.CloseSession(ctx, "", "large"), b.dropBlocks(ctx, 0, b.hashes),
		b.dropBlocks(ctx, 1, b.hashes))
}

// measureNewPages migrates a session that has just been written, as a drain does with an active one.
func (b *migrationBench) measureNewPages(ctx context.Context, round int) error {
	w := &sessionWriter{bench: b, name: fmt.Sprintf("new-%d", round), firstBlockID: uint64(round+1) << 48}
	defer w.close()
	if err := w.createSession(ctx, len(b.hashes)); err != nil {
		return err
	}

	start := time.Now()
	if _, err := b.migrate(ctx, w.name, 1); err != nil {
		return err
	}
	b.newSeconds = append(b.newSeconds, time.Since(start).Seconds())

	start = time.Now()
	if err := b.tcpCopy.Run(); err != nil {
		return err
	}
	b.newCopySeconds = append(b.newCopySeconds, time.Since(start).Seconds())

	// The source's disk was empty, and the copy has given any write-back time to show.
	written, err := harness.BytesOnDisk(ctx, b.daemons[0].Socket())
	if err != nil {
		return err
	}
	b.newBytesWritten += written

	return errors.Join(b.admin.CloseSession(ctx, "", w.name), b.dropBlocks(ctx, 0, w.hashes),
		b.dropBlocks(ctx, 1, w.hashes))
}

// measureFirstFetch times two consecutive fetches of the session from the target's RAM.
func (b *migrationBench) measureFirstFetch(ctx context.Context, node int) error {
	for _, elapsed := range []*[]float64{&b.firstFetchSeconds, &b.repeatFetchSeconds} {
		sum := time.Duration(0)
		for hashes := range slices.Chunk(b.hashes, int(max(1, maxFetchBytes/b.cfg.PageBytes))) {
			start := time.Now()
			lease, err := b.nodes[node].Fetch(ctx,
				client.FetchRequest{Namespace: b.ns, Hashes: hashes, Mode: client.ModeSet})
			if err != nil {
				return err
			}

			// Only the Fetch call is timed. The pages are verified once, in the first pass.
			sum += time.Since(start)
			if elapsed == &b.repeatFetchSeconds {
				err = lease.Release(ctx)
			} else {
				err = b.verifyAndRelease(ctx, lease, hashes)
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
	ctx, cancel := context.WithTimeout(ctx, migrateTimeout)
	defer cancel()

	w := &sessionWriter{
		bench: b, name: fmt.Sprintf("move-%d", number), node: number % 2, firstBlockID: uint64(number+1) << 32,
	}
	blocks := int(max(1, b.cfg.SmallSessionBytes/b.cfg.PageBytes))
	if err := w.createSession(ctx, blocks); err != nil {
		return err
	}
	defer w.close()

	// Measure the gap without a migration first, as the baseline.
	baselineGap, err := w.appendUntil(ctx, nil)
	if err != nil {
		return err
	}

	b.baselineGap.Add(baselineGap)

	// Then migrate the session in the background while the appends continue.
	var migrated atomic.Bool
	done := make(chan error, 1)
	go func() {
		_, err := b.migrate(ctx, w.name, 1-w.source)
		migrated.Store(true)
		done <- err
	}()

	longestGap, err := w.appendUntil(ctx, &migrated)
	b.pauses.Add(longestGap)
	if err = errors.Join(err, <-done); err != nil {
		return err
	}
	return w.verify(ctx)
}

// sessionWriter appends to a session and follows it across migrations.
type sessionWriter struct {
	bench        *migrationBench
	name         string
	firstBlockID uint64 // the session's blocks have consecutive trace IDs from here
	source, node int    // indexes of the original and current node
	session      *client.Session
	hashes       []paging.BlockHash
}

// createSession stores the given number of blocks on the current node and opens a session with
// them.
func (w *sessionWriter) createSession(ctx context.Context, blocks int) (err error) {
	w.source = w.node
	for i := range blocks {
		w.hashes = append(w.hashes, workload.TraceBlock(w.firstBlockID+uint64(i)))
	}

	if err := w.bench.writeBlocks(ctx, w.node, 0, w.hashes); err != nil {
		return err
	}
	if w.session, err = w.bench.nodes[w.node].OpenSession(ctx,
		client.SessionOptions{Name: w.name, Namespace: w.bench.ns}); err != nil {
		return err
	}

	if err := w.session.Append(0, w.hashes); err != nil {
		return err
	}
	return w.session.Wait(ctx)
}

func (w *sessionWriter) close() {
	if w.session != nil {
		w.session.Close()
	}
}

// appendUntil appends a block every appendInterval and returns the longest gap between appends. It
// stops appendMargin after migrated becomes true, or after appendMargin if migrated is nil.
func (w *sessionWriter) appendUntil(ctx context.Context, migrated *atomic.Bool) (longestGap time.Duration, err error) {
	tick := time.NewTicker(appendInterval)
	defer tick.Stop()

	lastAppend := time.Now()
	end := lastAppend.Add(appendMargin)
	for waiting := migrated != nil; waiting || time.Now().Before(end); {
		// Keep appending for a margin after the migration, so that the switch to the new owner is
		// included in the gaps.
		if waiting && migrated.Load() {
			waiting = false
			end = time.Now().Add(appendMargin)
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return longestGap, ctx.Err()
		}

		if err := w.appendBlock(ctx); err != nil {
			return longestGap, err
		}
		longestGap = max(longestGap, time.Since(lastAppend))
		lastAppend = time.Now()
	}
	return longestGap, nil
}

// appendBlock writes and appends one block, switching nodes if the session has migrated.
func (w *sessionWriter) appendBlock(ctx context.Context) error {
	position := len(w.hashes)
	hash := workload.TraceBlock(w.firstBlockID + uint64(position))
	w.hashes = append(w.hashes, hash)

	// Store the block before appending it, as an engine does.
	if err := w.bench.writeBlocks(ctx, w.node, position, w.hashes[position:]); err != nil {
		return err
	}

	err := w.session.Append(uint64(position), w.hashes[position:])
	if err == nil {
		err = w.session.Wait(ctx)
	}
	if !errors.Is(err, paging.ErrMoved) {
		return err
	}

	// Reopen the session on the new owner and resend the blocks that it lacks.
	if w.node, err = w.awaitNewOwner(ctx); err != nil {
		return err
	}

	w.session.Close()
	if w.session, err = w.bench.nodes[w.node].OpenSession(ctx,
		client.SessionOptions{Name: w.name, Namespace: w.bench.ns}); err != nil {
		return err
	}

	// The new owner may already have every block, including the one that was just appended.
	from := int(w.session.Info().Blocks)
	if from > position {
		return nil
	}
	if err := w.bench.writeBlocks(ctx, w.node, from, w.hashes[from:]); err != nil {
		return err
	}
	if err := w.session.Append(uint64(from), w.hashes[from:]); err != nil {
		return err
	}
	return w.session.Wait(ctx)
}

// awaitNewOwner polls the session until another node owns it, and returns that node.
func (w *sessionWriter) awaitNewOwner(ctx context.Context) (int, error) {
	for {
		sessions, _, err := w.bench.nodes[w.node].Sessions(ctx, client.SessionFilter{})
		if err != nil {
			return 0, fmt.Errorf("wait for the new owner of session %s: %w", w.name, err)
		}
		for _, s := range sessions {
			if owner := slices.Index(
				w.bench.nodeIDs[:],
				string(s.Owner),
			); s.Session == w.name && owner >= 0 &&
				owner != w.node {
				return owner, nil
			}
		}
		time.Sleep(time.Millisecond)
	}
}

// verify checks the session's pages on its new node. It then closes the session and drops its blocks
// from both nodes.
func (w *sessionWriter) verify(ctx context.Context) error {
	if w.node == w.source {
		return fmt.Errorf("the engine did not observe the migration of session %s: %w", w.name, paging.ErrUnavailable)
	}

	lease, err := w.bench.nodes[w.node].Fetch(ctx, client.FetchRequest{Namespace: w.bench.ns, Hashes: w.hashes})
	if err != nil {
		return err
	}
	if lease.Rows != len(w.hashes) {
		w.bench.absentBlocks += int64(len(w.hashes) - lease.Rows)
	}
	if err := w.bench.verifyAndRelease(ctx, lease, w.hashes[:lease.Rows]); err != nil {
		return err
	}

	if err := w.bench.admin.CloseSession(ctx, "", w.name); err != nil {
		return err
	}
	return errors.Join(w.bench.dropBlocks(ctx, 0, w.hashes), w.bench.dropBlocks(ctx, 1, w.hashes))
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
		WrongPages:      b.wrongPages,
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
				r.Rounds, r.SmallMigrations, appendInterval, units.FormatBytes(r.PageBytes)),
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
