package cluster

import (
	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// claimLedger summarizes by digest bucket the claims that this node has published, so that a reconciliation
// visits only the buckets that differ. It is not safe for concurrent use.
type claimLedger struct {
	buckets [dirstate.BucketCount]map[ids.BlockKey]ledgerEntry
	digests [dirstate.BucketCount]uint64
	blocks  int // in all claims
}

type ledgerEntry struct {
	digest uint64
	blocks int
}

// set records the claim under an anchor, which may be empty, and reports whether it has changed.
func (l *claimLedger) set(k ids.BlockKey, claim runs.Claim) bool {
	bucket, digest := dirstate.ClaimDigest(k, claim)
	if l.buckets[bucket] == nil {
		l.buckets[bucket] = map[ids.BlockKey]ledgerEntry{}
	}

	before, after := l.buckets[bucket][k], ledgerEntry{}
	if claim.Parts.IsEmpty() {
		delete(l.buckets[bucket], k)
	} else {
		after = ledgerEntry{digest: digest, blocks: claim.Run.Len()}
		l.buckets[bucket][k] = after
	}
	l.digests[bucket] ^= before.digest ^ after.digest
	l.blocks += after.blocks - before.blocks
	return before != after
}
