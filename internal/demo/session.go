package demo

import (
	"context"
	"errors"
	"fmt"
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
)

// Parameters of the session scenario.
const (
	ScenarioBytes = 256 << 20 // initial session size
	scenarioRAM   = 448 << 20
	scenarioHBM   = 320 << 20
	scenarioNVMe  = 512 << 20
	ScenarioSteps = 5 // number of progress steps

	scenarioUniqueBytes  = 96 << 20 // non-session blocks held only by the first node
	scenarioFetchBlocks  = 64       // blocks per background fetch
	scenarioDrainTimeout = time.Minute
)

// SessionReport is the result of runSessionScenario.
type SessionReport struct {
	Bytes            uint64  `json:"bytes"`        // session size after migration
	BytesCopied      uint64  `json:"bytes_copied"` // sent to the target
	Seconds          float64 `json:"seconds"`      // migration time
	PauseMS          float64 `json:"pause_ms"`     // longest gap between appends
	Decodes          int64   `json:"decodes"`      // in-place attention runs on both nodes
	RelErr           float64 `json:"relerr"`       // maximum error against float64
	RecomputedBlocks int64   `json:"recomputed"`   // session blocks missing on the target
	WrongPages       int64   `json:"wrong_pages"`  // includes wrong decodes

	DrainSeconds  float64 `json:"drain_seconds"`
	DrainedBytes  uint64  `json:"drained_bytes"` // uniqueBlocks data copied to other nodes
	Fetches       int64   `json:"fetches"`       // fetches during the drain
	FailedFetches int64   `json:"failed_fetches"`
	AbsentBlocks  int64   `json:"absent_blocks"` // missing after the drained node stopped
}

// sessionScenario holds the state of one runSessionScenario call.
type sessionScenario struct {
	workload.SessionCluster
	result   SessionReport
	decoders [2]*workload.Decoder
}

// runSessionScenario starts a cluster, decodes a session on one node, migrates it during appends
// and resumes it on the target. It then drains the source under load. It calls step ScenarioSteps
// times.
func runSessionScenario(
	ctx context.Context,
	node harness.NodeConfig,
	tempDir string,
	step func(),
) (_ *SessionReport, err error) {
	work, err := harness.NewWorkspace(tempDir, 3*scenarioNVMe)
	if err != nil {
		return nil, err
	}

	s := new(sessionScenario)
	s.Tier, s.Content = client.TierHBM, workload.Content{Seed: 1, KV: true}
	defer func() { err = errors.Join(err, s.close(ctx), work.Close()) }()

	node.RAM = scenarioRAM
	node.HBM = scenarioHBM
	node.NVMe = scenarioNVMe
	if err := s.Open(ctx, work.Dir, node, "agent", workload.DecodeLayout().PageStride); err != nil {
		return nil, err
	}

	for i := range s.decoders {
		if s.decoders[i], err = workload.NewDecoder(uint64(i)); err != nil {
			return nil, err
		}
	}

	step()

	// Create the session on the first node, and decode it there before it migrates.
	writer := &workload.SessionWriter{Cluster: &s.SessionCluster, Name: "agent", FirstBlockID: 1 << 40}
	defer writer.Close()

	if err := writer.CreateSession(ctx, int(ScenarioBytes/s.PageBytes)); err != nil {
		return nil, err
	}
	if err := s.decode(ctx, writer); err != nil {
		return nil, err
	}

	step()
	if err := s.migrateDuringAppends(ctx, writer); err != nil {
		return nil, err
	}

	step()
	if err := s.resumeOnTarget(ctx, writer); err != nil {
		return nil, err
	}

	step()

	// The session has left the first node, which can now be drained.
	if err := s.drain(ctx); err != nil {
		return nil, fmt.Errorf("drain: %w", err)
	}

	step()
	s.result.WrongPages += s.WrongPages
	return &s.result, nil
}

func (s *sessionScenario) close(ctx context.Context) error {
	var errs []error
	for _, d := range s.decoders {
		if d != nil {
			errs = append(errs, d.Close())
		}
	}
	return errors.Join(errors.Join(errs...), s.Close(ctx))
}

// decode runs attention in place over the session's first and last blocks on its current node.
func (s *sessionScenario) decode(ctx context.Context, writer *workload.SessionWriter) error {
	c := s.Nodes[writer.Node]
	firstBlocks := writer.Hashes[:workload.MaxDecodeBlocks]
	lastBlocks := writer.Hashes[len(writer.Hashes)-workload.MaxDecodeBlocks:]
	for _, hashes := range [][]paging.BlockHash{firstBlocks, lastBlocks} {
		lease, err := c.Fetch(
			ctx,
			client.FetchRequest{
				Namespace:  s.Namespace,
				Hashes:     hashes,
				Mode:       client.ModeSet,
				TargetTier: client.TierHBM,
				Timeout:    workload.FetchTimeout,
			},
		)
		if err != nil {
			return err
		}

		if lease.UsableBlocks != len(hashes) {
			return errors.Join(
				fmt.Errorf("fetched %d of %d blocks for decoding: %+v: %w",
					lease.UsableBlocks, len(hashes), lease.Misses, paging.ErrUnavailable),
				lease.Release(ctx),
			)
		}

		pool, err := c.Pool()
		if err != nil {
			return errors.Join(err, lease.Release(ctx))
		}

		// The decoder regenerates each page's expected contents to compute its reference result.
		relErr, err := s.decoders[writer.Node].Decode(ctx, pool, lease, len(hashes),
			func(row int, page []byte) { s.Content.Fill(page, s.PageID(hashes[row], 0)) })
		if err = errors.Join(err, lease.Release(ctx)); err != nil {
			return err
		}

		s.result.Decodes++
		s.result.RelErr = max(s.result.RelErr, relErr)

		// The condition is negated so that a NaN error also counts as wrong.
		if !(relErr <= workload.DecodeTolerance) {
			s.result.WrongPages++
		}
	}
	return nil
}

// migrateDuringAppends migrates the session to the second node while the writer keeps appending,
// and records the longest gap between appends.
func (s *sessionScenario) migrateDuringAppends(ctx context.Context, writer *workload.SessionWriter) error {
	ctx, cancel := context.WithTimeout(ctx, workload.MigrateTimeout)
	defer cancel()

	// Migrate in the background. The writer follows the session to its new owner.
	var migrated atomic.Bool
	done := make(chan error, 1)
	var progress *kvtierv1.MigrationProgress
	start := time.Now()
	go func() {
		var err error
		progress, err = s.Migrate(ctx, writer.Name, 1)
		s.result.Seconds = time.Since(start).Seconds()
		migrated.Store(true)
		done <- err
	}()

	// Receiving from done also makes the goroutine's writes to progress and s.result visible.
	longest, err := writer.AppendUntil(ctx, &migrated)
	if err = errors.Join(err, <-done); err != nil {
		return err
	}
	if writer.Node != 1 {
		return fmt.Errorf("the engine did not observe the migration: %w", paging.ErrUnavailable)
	}

	s.result.PauseMS = float64(longest) / float64(time.Millisecond)
	s.result.BytesCopied = progress.SentBytes
	return nil
}

// resumeOnTarget verifies that the whole session is local to the target, then appends and decodes
// there.
func (s *sessionScenario) resumeOnTarget(ctx context.Context, writer *workload.SessionWriter) error {
	s.result.Bytes = uint64(len(writer.Hashes)) * uint64(s.PageBytes)
	if err := s.checkOnDevice(ctx, writer.Hashes[:len(writer.Hashes)/2]); err != nil {
		return err
	}

	// Fetch the whole session on the target. An engine would have to recompute any block that
	// misses.
	const batchBlocks = 1024
	for first := 0; first < len(writer.Hashes); first += batchBlocks {
		hashes := writer.Hashes[first:min(first+batchBlocks, len(writer.Hashes))]
		lease, err := s.Nodes[1].Fetch(
			ctx,
			client.FetchRequest{
				Namespace:  s.Namespace,
				Hashes:     hashes,
				FirstBlock: first,
				Mode:       client.ModeSet,
				Timeout:    workload.FetchTimeout,
			},
		)
		if err != nil {
			return err
		}

		s.result.RecomputedBlocks += int64(len(hashes) - lease.UsableBlocks)

		// A remote hit means that the migration left the block behind.
		for _, t := range lease.Tiers {
			if t == client.TierRemote {
				s.result.RecomputedBlocks++
			}
		}

		if lease.UsableBlocks < len(hashes) {
			if err := lease.Release(ctx); err != nil {
				return err
			}
			continue
		}
		if err := s.VerifyAndRelease(ctx, lease, hashes); err != nil {
			return err
		}
	}

	// The session must also be usable on the target: append to it and decode from it.
	if _, err := writer.AppendUntil(ctx, nil); err != nil {
		return err
	}
	return s.decode(ctx, writer)
}

// checkOnDevice verifies that the migration placed the blocks in the target's HBM. Blocks that
// never arrived are counted by the caller.
func (s *sessionScenario) checkOnDevice(ctx context.Context, hashes []paging.BlockHash) error {
	// Without a timeout, the fetch cannot promote blocks itself.
	lease, err := s.Nodes[1].Fetch(ctx,
		client.FetchRequest{Namespace: s.Namespace, Hashes: hashes, Mode: client.ModeSet, TargetTier: client.TierHBM})
	if err != nil {
		return err
	}

	located, err := s.Nodes[1].Lookup(ctx, s.Namespace, hashes, paging.PartSet{})
	allArrived := err == nil &&
		!slices.Contains(located.Tiers, client.TierNone) && !slices.Contains(located.Tiers, client.TierRemote)
	if allArrived && lease.UsableBlocks < len(hashes) {
		err = fmt.Errorf("only %d of the first %d migrated blocks are in the target's HBM: %w",
			lease.UsableBlocks, len(hashes), paging.ErrNotFound)
	}
	return errors.Join(err, lease.Release(ctx))
}

// drain drains the first node while the second fetches some of its blocks. It then stops the node
// and verifies that all of its blocks survive.
func (s *sessionScenario) drain(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, scenarioDrainTimeout)
	defer cancel()

	// Store blocks that only the first node holds. The load fetches a quarter of them, so the drain
	// must copy the rest.
	var uniqueBlocks []paging.BlockHash
	for i := range scenarioUniqueBytes / s.PageBytes {
		uniqueBlocks = append(uniqueBlocks, workload.TraceBlock(2<<40+uint64(i)))
	}

	if err := s.WriteBlocks(ctx, 0, 0, uniqueBlocks); err != nil {
		return err
	}
	if err := s.awaitVisible(ctx, uniqueBlocks[:len(uniqueBlocks)/4]); err != nil {
		return err
	}

	// Fetch from the second node for as long as the drain runs.
	loadCtx, stop := context.WithCancel(ctx)
	defer stop()

	loadDone := make(chan error, 1)
	go func() { loadDone <- s.fetchUntilCanceled(ctx, loadCtx, uniqueBlocks[:len(uniqueBlocks)/4]) }()
	start := time.Now()
	finalStatus, err := s.Admin.Drain(
		ctx,
		harness.NodeName(0),
		admin.PlanOptions{Timeout: scenarioDrainTimeout},
		false, // dryRun
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {},
	)
	s.result.DrainSeconds = time.Since(start).Seconds()
	stop()
	if err = errors.Join(err, <-loadDone); err != nil {
		return err
	}

	if finalStatus.GetRecord().GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		return fmt.Errorf("drain of node %s did not complete: %+v: %w",
			harness.NodeName(0), finalStatus, paging.ErrUnavailable)
	}

	s.result.DrainedBytes = admin.CopiedBytes(finalStatus)
	if err := errors.Join(s.Nodes[0].Close(), s.Daemons[0].Stop(ctx)); err != nil {
		return err
	}

	// With the first node stopped, every block must come from a copy.
	s.Nodes[0] = nil
	for hashes := range slices.Chunk(uniqueBlocks, scenarioFetchBlocks) {
		lease, err := s.Nodes[1].Fetch(ctx, client.FetchRequest{
			Namespace: s.Namespace, Hashes: hashes, Mode: client.ModeSet, Timeout: workload.FetchTimeout,
		})
		if err != nil {
			return err
		}
		s.result.AbsentBlocks += int64(len(hashes) - lease.UsableBlocks)
		if err := s.verifyGranted(ctx, lease, hashes); err != nil {
			return err
		}
	}
	return nil
}

// awaitVisible waits until the second node can locate the blocks. Before that, fetches would miss
// regardless of the drain.
func (s *sessionScenario) awaitVisible(ctx context.Context, hashes []paging.BlockHash) error {
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()

	for {
		located, err := s.Nodes[1].Lookup(ctx, s.Namespace, hashes, paging.PartSet{})
		if err != nil || located.UsableBlocks == len(hashes) {
			return err
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("wait for %d blocks of node %s to reach the directory: %w",
				len(hashes), harness.NodeName(0), ctx.Err())
		}
	}
}

// fetchUntilCanceled fetches blocks on the second node until loadCtx ends. Any miss counts as a
// failure.
func (s *sessionScenario) fetchUntilCanceled(ctx, loadCtx context.Context, hashes []paging.BlockHash) error {
	for first := 0; loadCtx.Err() == nil; first = (first + scenarioFetchBlocks) % len(hashes) {
		batch := hashes[first:min(first+scenarioFetchBlocks, len(hashes))]
		lease, err := s.Nodes[1].Fetch(ctx, client.FetchRequest{
			Namespace: s.Namespace, Hashes: batch, Mode: client.ModeSet, Timeout: workload.FetchTimeout,
		})
		if err != nil {
			return err
		}

		s.result.Fetches++
		if lease.UsableBlocks < len(batch) {
			s.result.FailedFetches++
		}
		if err := s.verifyGranted(ctx, lease, batch); err != nil {
			return err
		}
	}
	return nil
}

// verifyGranted verifies the pages that the lease granted and releases it.
func (s *sessionScenario) verifyGranted(ctx context.Context, lease *client.Lease, hashes []paging.BlockHash) error {
	for row := range lease.Rows {
		v, ok := lease.Page(row, 0)
		if !ok {
			continue
		}
		if s.Content.Check(v.Bytes(), s.PageID(hashes[row], 0)) >= 0 {
			s.result.WrongPages++
		}
		if err := v.Close(); err != nil {
			s.result.WrongPages++
		}
	}
	return lease.Release(ctx)
}

// Rows returns the table rows, or nil if s is nil.
func (s *SessionReport) Rows() []report.Row {
	if s == nil {
		return nil
	}

	return []report.Row{
		report.NewRow(
			"session migrated",
			units.FormatBytes(int64(s.BytesCopied)),
			fmt.Sprintf("of %s copied to the target's HBM in %.2f s, during appends",
				units.FormatBytes(int64(s.Bytes)), s.Seconds),
		),
		report.NewRow("  pause", fmt.Sprintf("%.1f ms", s.PauseMS), "longest gap between appends"),
		report.NewRow("  decoded in place", fmt.Sprint(s.Decodes),
			fmt.Sprintf("before and after migration; max relative error %.1g", s.RelErr)),
		report.NewRow("  recomputed blocks", fmt.Sprint(s.RecomputedBlocks), "missing on the target; must be 0"),
		report.NewRow("node drained", units.FormatBytes(int64(s.DrainedBytes)),
			fmt.Sprintf("of unique data copied in %.2f s", s.DrainSeconds)),
		report.NewRow("  failed fetches", fmt.Sprint(s.FailedFetches),
			fmt.Sprintf("of %d during the drain; must be 0", s.Fetches)),
		report.NewRow("  missing blocks", fmt.Sprint(s.AbsentBlocks), "after the node stopped; must be 0"),
		report.NewRow("  wrong pages", fmt.Sprint(s.WrongPages), "must be 0"),
	}
}

// Err returns an error if data was wrong, lost or unavailable.
func (s *SessionReport) Err() error {
	switch {
	case s == nil:
		return nil
	case s.WrongPages != 0:
		return fmt.Errorf("the migrated session has %d wrong pages", s.WrongPages)
	case s.FailedFetches != 0 || s.AbsentBlocks != 0:
		return fmt.Errorf("the drain caused %d failed fetches and lost %d blocks", s.FailedFetches, s.AbsentBlocks)
	case s.RecomputedBlocks != 0:
		return fmt.Errorf("%d session blocks were missing on the target", s.RecomputedBlocks)
	}
	return nil
}
