package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// This file checks this node's claims, the directory's records that it stores a block, against its
// tiers.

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

// Discrepancy is a block whose claim in the directory differs from what the node stores.
type Discrepancy struct {
	Key     ids.BlockKey
	ID      paging.BlockID // zero if nothing is stored, because a Key cannot be reversed
	Stored  paging.PartSet
	Claimed paging.PartSet
}

// Stale reports whether the claim names a page that is not stored. Otherwise a claim is missing.
func (d *Discrepancy) Stale() bool { return !d.Claimed.Minus(d.Stored).IsEmpty() }

// ClaimReport is the result of VerifyClaims.
type ClaimReport struct {
	Blocks        int // stored blocks
	Discrepancies []Discrepancy
	Repaired      int
}

// VerifyClaims compares this node's claims in the directory with the blocks that it stores. It
// reports no false discrepancies under load: it ignores changes that are still being published and
// blocks beyond the claim budget. It changes the directory only if repair is set.
//
// It returns paging.ErrUnavailable without a quorum, or while another call is running.
func (n *Node) VerifyClaims(ctx context.Context, repair bool) (ClaimReport, error) {
	p := n.claims
	if _, ok := n.Directory().Leader(); !ok {
		return ClaimReport{}, fmt.Errorf("verify claims: the directory has no leader: %w", paging.ErrUnavailable)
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
	p.log.Warn("repairing claims that differ from the stored blocks", "blocks", len(suspects))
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

// findSuspects scans the tiers and then the directory. Both change meanwhile, so the discrepancies
// that it returns must be confirmed.
func (p *claimPublisher) findSuspects() (blocks int, suspects map[ids.BlockKey]Discrepancy) {
	suspects = map[ids.BlockKey]Discrepancy{}
	addSuspect := func(d Discrepancy) {
		if len(suspects) < maxDiscrepancies {
			suspects[d.Key] = d
		}
	}

	// Find the stored blocks whose claim is wrong. Keys are uniform hashes, so 8 bytes are enough
	// to remember a block for the second pass.
	var stored []uint64
	p.hier.ScanBlocks(func(b tier.BlockState) {
		key := ClaimKey(b.ID.Namespace, b.ID.Hash)
		stored = append(stored, binary.LittleEndian.Uint64(key[:]))

		d := Discrepancy{Key: key, ID: b.ID, Stored: b.Parts, Claimed: p.claimedParts(key)}
		if p.isWrongClaim(&d) {
			addSuspect(d)
		}
	})
	slices.Sort(stored)

	// Find the claims of blocks that are not stored.
	var keys []ids.BlockKey
	for shard := range dirstate.Shards {
		keys = keys[:0]
		p.directory.Read(func(s *dirstate.State) {
			s.ClaimsOf(p.self, shard, func(key ids.BlockKey) { keys = append(keys, key) })
		})

		for _, key := range keys {
			if _, found := slices.BinarySearch(stored, binary.LittleEndian.Uint64(key[:])); !found {
				addSuspect(Discrepancy{Key: key, Claimed: p.claimedParts(key)})
			}
		}
	}
	return len(stored), suspects
}

// confirmSuspects removes the suspects that change or disappear once pending claims are published.
func (p *claimPublisher) confirmSuspects(ctx context.Context, suspects map[ids.BlockKey]Discrepancy) error {
	for round := 0; round < confirmations && len(suspects) > 0; round++ {
		if err := p.flush(ctx); err != nil {
			return err
		}

		// Check the claims before and after the scan, so that a block added and removed during the
		// scan is not mistaken for one that never changed.
		claimChanged := func(key ids.BlockKey, d Discrepancy) bool { return p.claimedParts(key) != d.Claimed }
		maps.DeleteFunc(suspects, claimChanged)
		if len(suspects) == 0 {
			break
		}

		stored := map[ids.BlockKey]paging.PartSet{}
		p.hier.ScanBlocks(func(b tier.BlockState) {
			key := ClaimKey(b.ID.Namespace, b.ID.Hash)
			if _, suspect := suspects[key]; suspect {
				stored[key] = b.Parts
			}
		})

		maps.DeleteFunc(suspects, func(key ids.BlockKey, d Discrepancy) bool {
			return stored[key] != d.Stored || claimChanged(key, d) || !p.isWrongClaim(&d)
		})
	}
	return nil
}

// claimedParts returns the parts of a block that this node claims in the local replica.
func (p *claimPublisher) claimedParts(key ids.BlockKey) (parts paging.PartSet) {
	p.directory.Read(func(s *dirstate.State) { parts = s.ClaimedParts(p.self, key) })
	return parts
}

// isWrongClaim reports whether a claim differs from the stored parts, unless the block was
// deliberately left unclaimed.
func (p *claimPublisher) isWrongClaim(d *Discrepancy) bool {
	if d.Claimed == d.Stored {
		return false
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	claimsEverything := !p.overflowed && !p.drained && p.unclaimed.Load() == 0
	return d.Stale() || claimsEverything || p.claimed.Has(d.Key)
}
