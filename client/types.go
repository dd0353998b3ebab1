package client

import (
	"fmt"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Types shared with the node. See package paging for their documentation.
type (
	// Tier is a storage tier.
	Tier = paging.Tier
	// Reason explains a cache miss.
	Reason = paging.Reason
	// MissRange is a run of blocks that missed for the same reason.
	MissRange = paging.MissRange
	// Outcome is the result of writing one block.
	Outcome = paging.Outcome
	// ItemOutcome is the result for one block of Drop, RetainRange or a similar call.
	ItemOutcome = paging.ItemOutcome
	// Retention is an eviction hint.
	Retention = paging.Retention
)

// Values of Tier.
const (
	TierNone   = paging.TierNone
	TierHBM    = paging.TierHBM
	TierRAM    = paging.TierRAM
	TierNVMe   = paging.TierNVMe
	TierRemote = paging.TierRemote
)

// Values of Reason. Package paging describes each.
const (
	ReasonNone            = paging.ReasonNone
	ReasonNotFound        = paging.ReasonNotFound
	ReasonPartMissing     = paging.ReasonPartMissing
	ReasonNoSpace         = paging.ReasonNoSpace
	ReasonOverQuota       = paging.ReasonOverQuota
	ReasonTimeout         = paging.ReasonTimeout
	ReasonCorrupt         = paging.ReasonCorrupt
	ReasonWrongPage       = paging.ReasonWrongPage
	ReasonIO              = paging.ReasonIO
	ReasonInFlight        = paging.ReasonInFlight
	ReasonStopping        = paging.ReasonStopping
	ReasonCancelled       = paging.ReasonCancelled
	ReasonAttachmentEnded = paging.ReasonAttachmentEnded
	ReasonUnreachable     = paging.ReasonUnreachable
	ReasonTooSlow         = paging.ReasonTooSlow
)

// Values of Outcome. Package paging describes each.
const (
	OutcomeNotReached         = paging.OutcomeNotReached
	OutcomeReserved           = paging.OutcomeReserved
	OutcomeExists             = paging.OutcomeExists
	OutcomeInFlight           = paging.OutcomeInFlight
	OutcomeStagingFull        = paging.OutcomeStagingFull
	OutcomeNoSpace            = paging.OutcomeNoSpace
	OutcomeOverQuota          = paging.OutcomeOverQuota
	OutcomeCommitted          = paging.OutcomeCommitted
	OutcomeDuplicate          = paging.OutcomeDuplicate
	OutcomeDuplicateDivergent = paging.OutcomeDuplicateDivergent
	OutcomeExpired            = paging.OutcomeExpired
	OutcomeNotDurable         = paging.OutcomeNotDurable
	OutcomeCorrupt            = paging.OutcomeCorrupt
	OutcomeRepeated           = paging.OutcomeRepeated
	OutcomePurged             = paging.OutcomePurged
)

// Values of ItemOutcome. Package paging describes each.
const (
	ItemAccepted = paging.ItemAccepted
	ItemClipped  = paging.ItemClipped
	ItemDeferred = paging.ItemDeferred
	ItemRejected = paging.ItemRejected
	ItemMissing  = paging.ItemMissing
)

func decodeMisses(in []*kvtierv1.MissRange) []MissRange {
	if len(in) == 0 {
		return nil
	}
	out := make([]MissRange, len(in))
	for i, s := range in {
		out[i] = MissRange{
			Block: int(s.GetBlock()), Count: int(s.GetCount()), Reason: Reason(s.GetReason()),
		}
	}
	return out
}

func encodeRetention(r *Retention) (*kvtierv1.Retention, error) {
	if r == nil {
		return nil, nil //nolint:nilnil // the field is optional
	}
	if r.Priority > 100 || r.TTL < 0 {
		return nil, fmt.Errorf(
			"retention priority %d, ttl %v: want a priority of 0 to 100 and a non-negative ttl: %w",
			r.Priority, r.TTL, paging.ErrInvalid)
	}

	return &kvtierv1.Retention{
		Priority:     uint32(r.Priority),
		Ttl:          conn.EncodeDuration(r.TTL),
		RefreshOnHit: r.RefreshOnHit,
		LowValue:     r.LowValue,
	}, nil
}

// decodeEnums converts one byte per item to an enum type.
func decodeEnums[T ~uint8](in []byte) []T {
	out := make([]T, len(in))
	for i, b := range in {
		out[i] = T(b)
	}
	return out
}

// packHashes encodes block hashes for a request. It returns ErrInvalid if there are none or too many.
func packHashes(hashes []paging.BlockHash) ([]byte, error) {
	if len(hashes) == 0 || len(hashes) > paging.MaxCallBlocks {
		return nil, fmt.Errorf("%d block hashes, want 1 to %d: %w",
			len(hashes), paging.MaxCallBlocks, paging.ErrInvalid)
	}
	return paging.PackHashes(hashes), nil
}
