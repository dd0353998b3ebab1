package demo

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// Parameters of the scenario. The tiers have room for all of its blocks, so no miss is an eviction.
const (
	scenarioNodes = 3
	scenarioRAM   = 320 << 20
	scenarioHBM   = 128 << 20
	scenarioNVMe  = 512 << 20

	sessionName  = "chat-1" // the session that migrates
	sessionBytes = 64 << 20 // its initial size

	// stepTimeout bounds every wait of a step, which takes seconds on an idle machine.
	stepTimeout = 2 * time.Minute
)

// SessionReport is the result of runSessionScenario.
type SessionReport struct {
	PromptHits      replay.TierHits `json:"prompt_hits"`      // of one fetch from each tier
	PrefetchedPages int64           `json:"prefetched_pages"` // found in RAM after the prefetch

	Bytes            uint64  `json:"bytes"`        // session size after migration
	BytesCopied      uint64  `json:"bytes_copied"` // sent to the target
	Seconds          float64 `json:"seconds"`      // migration time
	PauseMS          float64 `json:"pause_ms"`     // longest gap between appends
	Decodes          int64   `json:"decodes"`      // in-place attention runs on both nodes
	RelErr           float64 `json:"relerr"`       // maximum error against float64
	RecomputedBlocks int64   `json:"recomputed"`   // session blocks missing on the target
	WrongPages       int64   `json:"wrong_pages"`  // includes wrong decodes

	SessionsBeforeRebalance SessionCounts `json:"sessions_before_rebalance"`
	SessionsAfterRebalance  SessionCounts `json:"sessions_after_rebalance"`
	SessionsAfterDrain      SessionCounts `json:"sessions_after_drain"`

	DrainSeconds  float64 `json:"drain_seconds"`
	DrainedBytes  uint64  `json:"drained_bytes"` // copied to other nodes
	Fetches       int64   `json:"fetches"`       // fetches during the drain
	FailedFetches int64   `json:"failed_fetches"`
	AbsentBlocks  int64   `json:"absent_blocks"` // missing after the drained node stopped
}

// sessionScenario holds the state of one runSessionScenario call.
type sessionScenario struct {
	workload.SessionCluster
	result   SessionReport
	decoders [2]*workload.Decoder

	chains   uint64                    // number of chains so far; see newChainID
	prompt   []paging.BlockHash        // set by visitTiers
	sessions []*workload.SessionWriter // the first is the one that migrates
	moves    int                       // migrations that the commands have reported
}

// runSessionScenario starts three nodes, runs the scripted steps on them, and passes each to onStep.
// A step with a wrong result is marked as failed, and the scenario goes on. An error ends it.
func runSessionScenario(
	ctx context.Context,
	node harness.NodeConfig,
	tempDir string,
	onStep func(Step) error,
) (_ *SessionReport, err error) {
	work, err := harness.NewWorkspace(tempDir, scenarioNodes*scenarioNVMe)
	if err != nil {
		return nil, err
	}

	s := new(sessionScenario)
	s.EqualNodes = true
	s.Content = workload.Content{Seed: 1, KV: true}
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

	for _, step := range []struct {
		run      func(context.Context) error
		describe func() Step
	}{
		{s.visitTiers, s.result.tiersStep},
		{s.prefetch, s.result.prefetchStep},
		{s.fetchFromPeer, s.result.peerStep},
		{s.attend, s.result.attentionStep},
		{s.migrate, s.result.migrationStep},
		{s.rebalance, s.result.rebalanceStep},
		{s.drain, s.result.drainStep},
	} {
		stepCtx, cancel := context.WithTimeout(ctx, stepTimeout)
		err := step.run(stepCtx)
		cancel()

		result := step.describe()
		if err != nil {
			return nil, fmt.Errorf("step %s failed: %w", result.Name, err)
		}
		if err := onStep(result); err != nil {
			return nil, err
		}
	}

	s.result.WrongPages += s.WrongPages
	return &s.result, nil
}

// newChainID returns the trace ID of a new chain's first block. The IDs of two chains are so far
// apart that they share no block.
func (s *sessionScenario) newChainID() uint64 {
	s.chains++
	return s.chains << 40
}

// newBlocks returns the hashes of a new chain of n blocks.
func (s *sessionScenario) newBlocks(n int) []paging.BlockHash {
	first := s.newChainID()
	hashes := make([]paging.BlockHash, n)
	for i := range hashes {
		hashes[i] = workload.TraceBlock(first + uint64(i))
	}
	return hashes
}

// createSession stores a session on the first node, and adds it to s.sessions.
func (s *sessionScenario) createSession(ctx context.Context, name string, bytes int64) error {
	writer := &workload.SessionWriter{Cluster: &s.SessionCluster, Name: name, FirstBlockID: s.newChainID()}
	s.sessions = append(s.sessions, writer)
	return writer.CreateSession(ctx, int(bytes/s.PageBytes))
}

// attend creates the session that will migrate, and runs attention over it on the first node.
func (s *sessionScenario) attend(ctx context.Context) error {
	if err := s.createSession(ctx, sessionName, sessionBytes); err != nil {
		return err
	}
	return s.decode(ctx, s.sessions[0])
}

// migrate moves that session to the second node while it grows, and continues it there.
func (s *sessionScenario) migrate(ctx context.Context) error {
	if err := s.migrateDuringAppends(ctx, s.sessions[0]); err != nil {
		return err
	}
	return s.resumeOnTarget(ctx, s.sessions[0])
}

func (s *sessionScenario) close(ctx context.Context) error {
	for _, writer := range s.sessions {
		writer.Close()
	}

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
	// Migrate in the background. The writer follows the session to its new owner.
	var migrated atomic.Bool
	done := make(chan error, 1)
	var output struct {
		Migration struct {
			SentBytes uint64 `json:"sentBytes,string"`
		} `json:"migration"`
	}
	start := time.Now()
	go func() {
		err := s.runCommand(ctx, migrateCommand, &output)
		s.result.Seconds = time.Since(start).Seconds()
		migrated.Store(true)
		done <- err
	}()

	// Receiving from done also makes the goroutine's writes to output and s.result visible.
	longest, err := writer.AppendUntil(ctx, &migrated)
	if err = errors.Join(err, <-done); err != nil {
		return err
	}
	if writer.Node != 1 {
		return fmt.Errorf("the engine did not observe the migration: %w", paging.ErrUnavailable)
	}

	s.moves++
	s.result.PauseMS = float64(longest) / float64(time.Millisecond)
	s.result.BytesCopied = output.Migration.SentBytes
	return nil
}

// resumeOnTarget verifies that the whole session is local to the target, then appends and decodes
// there.
func (s *sessionScenario) resumeOnTarget(ctx context.Context, writer *workload.SessionWriter) error {
	s.result.Bytes = uint64(len(writer.Hashes)) * uint64(s.PageBytes)

	// What the engine appended during a slow migration may not fit in HBM.
	if err := s.checkOnDevice(ctx, writer.Hashes[:sessionBytes/s.PageBytes]); err != nil {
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
