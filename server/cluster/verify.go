package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/tier"
)

// This file checks this node's claims, the directory's records that it stores a run of blocks,
// against its tiers.

const (
	// maxDiscrepancies limits the memory of a comparison. Further discrepancies are not reported,
	// but a repair covers them too.
	maxDiscrepancies = 1 << 18

	// A discrepancy must survive this many rechecks, each after the change feed has had time to
	// deliver and the claimer has been flushed.
	confirmations     = 2
	changeFeedDelay   = 100 * time.Millisecond
	claimFlushTimeout = 20 * time.Second
)

// Discrepancy is a run whose claim in the directory differs from what the node stores.
type Discrepancy struct {
	Key     ids.BlockKey // the run's anchor
	Stored  runs.Claim
	Claimed runs.Claim
}

// Stale reports whether the claim names a page that is not stored. Otherwise a claim is missing.
func (d *Discrepancy) Stale() bool {
	listed := d.Claimed.Run.Len() - 1
	listsOthers := !slices.Equal(d.Claimed.Run[:listed], d.Stored.Run[:listed])
	return listsOthers || !d.Stored.Parts.Contains(d.Claimed.Parts)
}

// ClaimReport is the result of VerifyClaims.
type ClaimReport struct {
	Blocks        int // stored blocks
	Discrepancies []Discrepancy
	Repaired      int
}

// VerifyClaims compares this node's claims in the directory with the blocks that it stores. It
// reports no false discrepancies under load: it ignores changes that are still being published and
// blocks beyond the claim budget. It corrects the directory only if repair is set.
//
// It returns paging.ErrUnavailable without a quorum, or while another call is running.
func (n *Node) VerifyClaims(ctx context.Context, repair bool) (ClaimReport, error) {
	p := n.claims
	if _, ok := n.Directory().Leader(); !ok {
		return ClaimReport{}, fmt.Errorf("verify claims: the directory has no leader: %w", paging.ErrUnavailable)
	}
	if p.hier.Recovering() {
		return ClaimReport{}, fmt.Errorf("verify claims: the disks are still loading: %w", paging.ErrUnavailable)
	}
	if p.verifying.Swap(true) {
		return ClaimReport{}, fmt.Errorf("verify claims: another verification is running: %w", paging.ErrUnavailable)
	}
	defer p.verifying.Store(false)

	// A suspect is a discrepancy that has not been confirmed yet. Publish the pending claims first,
	// so that there are few suspects.
	if err := p.flush(ctx); err != nil {
		return ClaimReport{}, err
	}
	blocks, suspects := p.findSuspects()
	if err := p.confirmSuspects(ctx, suspects); err != nil {
		return ClaimReport{}, err
	}

	report := ClaimReport{Blocks: blocks, Discrepancies: slices.Collect(maps.Values(suspects))}
	if !repair || len(suspects) == 0 {
		return report, nil
	}

	// Reconcile and check the suspects again. Those that disappear count as repaired.
	p.log.Warn("repairing claims that differ from the stored blocks", "runs", len(suspects))
	p.claimer.RequestReconcile()
	err := p.confirmSuspects(ctx, suspects)
	report.Repaired = len(report.Discrepancies) - len(suspects)
	return report, err
}

// flush waits until the local replica reflects the changes that the tiers have made so far.
func (p *claimPublisher) flush(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(changeFeedDelay):
	}

	ctx, cancel := context.WithTimeout(ctx, claimFlushTimeout)
	defer cancel()
	if err := p.claimer.Flush(ctx); err != nil {
		return err
	}

	// With nothing to send, Flush succeeds even on a replica that is cut off.
	return p.directory.Barrier(ctx)
}

// findSuspects compares the stored runs with the directory. Both change meanwhile, so the
// discrepancies that it returns must be confirmed.
func (p *claimPublisher) findSuspects() (blocks int, suspects map[ids.BlockKey]Discrepancy) {
	p.rescan()
	p.hier.ScanBlocks(func(tier.BlockState) { blocks++ })

	var anchors []ids.BlockKey
	p.eachKey(p.stored.Anchors(), func(k ids.BlockKey) { anchors = append(anchors, k) })
	for shard := range dirstate.Shards {
		p.directory.Read(func(s *dirstate.State) {
			s.ClaimsOf(p.self, shard, func(k ids.BlockKey) { anchors = append(anchors, k) })
		})
	}

	suspects = map[ids.BlockKey]Discrepancy{}
	for _, k := range anchors {
		if d, isWrong := p.compareClaim(k); isWrong && len(suspects) < maxDiscrepancies {
			suspects[k] = d
		}
	}
	return blocks, suspects
}

// confirmSuspects removes the suspects that change or disappear once pending claims are published.
func (p *claimPublisher) confirmSuspects(ctx context.Context, suspects map[ids.BlockKey]Discrepancy) error {
	for round := 0; round < confirmations && len(suspects) > 0; round++ {
		if err := p.flush(ctx); err != nil {
			return err
		}
		maps.DeleteFunc(suspects, func(k ids.BlockKey, before Discrepancy) bool {
			d, isWrong := p.compareClaim(k)
			return !isWrong || d != before
		})
	}
	return nil
}

// compareClaim compares the local replica's claim under an anchor with the stored run. A run that was
// deliberately left unclaimed is not wrong.
func (p *claimPublisher) compareClaim(k ids.BlockKey) (d Discrepancy, isWrong bool) {
	d.Key = k
	p.directory.Read(func(s *dirstate.State) { d.Claimed = s.ClaimOf(p.self, k) })

	var isClaimed bool
	d.Stored, isClaimed = p.claimUnder(k)
	return d, d.Claimed != d.Stored && (isClaimed || d.Stale())
}
