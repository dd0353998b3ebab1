package paging

import (
	"fmt"
	"time"
)

// The enums in this file use the numbers of their protobuf counterparts, so converting to and from
// the wire is a cast. A test in proto/kvstatus keeps the two in step.

// Tier identifies a storage medium. Lower numbers are closer to the engine.
type Tier uint8

// The tiers. TierNone means "not stored" in a result and "use the default" in a request.
const (
	TierNone Tier = iota
	TierHBM
	TierRAM
	TierNVMe
	TierRemote
)

var tierNames = []string{"none", "hbm", "ram", "nvme", "remote"}

// String returns the lower-case name used in metrics and CLI output.
func (t Tier) String() string { return enumName(tierNames, t) }

// MarshalText encodes the tier by name, for JSON output.
func (t Tier) MarshalText() ([]byte, error) { return []byte(t.String()), nil }

// Reason explains a cache miss.
type Reason uint8

// Miss reasons.
const (
	ReasonNone            Reason = iota
	ReasonNotFound               // the block is not stored
	ReasonPartMissing            // a part of this block, or of an earlier one, is missing
	ReasonNoSpace                // the target tier is full of pages that cannot be evicted
	ReasonOverQuota              // the tenant's quota is full of pages that cannot be evicted
	ReasonTimeout                // the block was not loaded before the deadline
	ReasonCorrupt                // the stored copy failed its checksum and was dropped
	ReasonWrongPage              // the stored copy belonged to another page and was dropped
	ReasonIO                     // the disk or device failed
	ReasonInFlight               // the block is still being written
	ReasonStopping               // the node is shutting down
	ReasonCancelled              // the caller cancelled the request
	ReasonAttachmentEnded        // the caller's attachment ended
	ReasonUnreachable            // only unreachable peers have the block
	ReasonTooSlow                // its disk or device hangs, or is excluded for being slow

	// NumReasons is the length of an array indexed by Reason.
	NumReasons = iota
)

var reasonNames = []string{
	"none", "not_found", "part_missing", "no_space", "over_quota", "timeout", "corrupt", "identity_mismatch",
	"io_error", "in_flight", "stopping", "cancelled", "attachment_ended", "unreachable", "too_slow",
}

// String returns the lower-case name used in metrics and CLI output.
func (r Reason) String() string { return enumName(reasonNames, r) }

// MissRange is a run of consecutive blocks that missed for the same reason.
type MissRange struct {
	Block  int // index of the first block in the request
	Count  int
	Reason Reason
}

// Outcome is the result of reserving or committing one block.
type Outcome uint8

// Write outcomes.
const (
	OutcomeNotReached         Outcome = iota // Reserve stopped at an earlier block; Commit: the block was not reserved
	OutcomeReserved                          // Reserve: space is reserved
	OutcomeExists                            // Reserve: already stored, here or on a peer
	OutcomeInFlight                          // Reserve: another reservation is writing the block
	OutcomeStagingFull                       // Reserve: no staging memory is left
	OutcomeNoSpace                           // Reserve: nothing could be evicted from RAM in time
	OutcomeOverQuota                         // Reserve: nothing could be evicted from the tenant's quota in time
	OutcomeCommitted                         // Commit: stored
	OutcomeDuplicate                         // Commit: already stored with the same bytes
	OutcomeDuplicateDivergent                // Commit: already stored with different bytes; those are kept
	OutcomeExpired                           // Commit: the reservation expired
	OutcomeNotDurable                        // durable Commit: stored in RAM, but the disk write failed
	OutcomeCorrupt                           // remote write: the bytes failed their checksum
	OutcomeRepeated                          // Reserve: the same hash appears earlier in the request
	OutcomePurged                            // not stored: the namespace was purged after the write began
)

var outcomeNames = []string{
	"not_reached", "reserved", "exists", "in_flight", "staging_full", "no_space", "over_quota", "committed",
	"duplicate", "duplicate_divergent", "expired", "not_durable", "corrupt", "repeated", "purged",
}

// String returns the lower-case name used in metrics and CLI output.
func (o Outcome) String() string { return enumName(outcomeNames, o) }

// Stored reports whether the block is now in the cache, from this write or an earlier one.
func (o Outcome) Stored() bool {
	switch o {
	case OutcomeExists, OutcomeCommitted, OutcomeDuplicate, OutcomeDuplicateDivergent, OutcomeNotDurable:
		return true
	default:
		return false
	}
}

// ItemOutcome is the result of Retain, Demote or Drop for one block.
type ItemOutcome uint8

// Per-block results of retention calls.
const (
	ItemAccepted ItemOutcome = iota + 1 // applied as requested
	ItemClipped                         // applied, but reduced to a limit
	ItemDeferred                        // takes effect once the block is no longer in use
	ItemRejected                        // not applied
	ItemMissing                         // the block is not stored
)

var itemOutcomeNames = []string{"unspecified", "accepted", "clipped", "deferred", "rejected", "missing"}

// String returns the lower-case name used in CLI output.
func (o ItemOutcome) String() string { return enumName(itemOutcomeNames, o) }

func enumName[E ~uint8](names []string, value E) string {
	if int(value) < len(names) {
		return names[value]
	}
	return fmt.Sprintf("unknown(%d)", uint8(value))
}

// Retention is an eviction priority with an optional expiry.
type Retention struct {
	Priority     uint8         // 0 (the default, evicted first) to 100
	TTL          time.Duration // time until the priority reverts to 0; 0 means never
	RefreshOnHit bool          // restart the TTL on every cache hit
	LowValue     bool          // instead of the above: evict it before all others, unless it was or is reused
}

// BlockParts selects some parts of one block.
type BlockParts struct {
	Hash  BlockHash
	Parts PartSet
}

// ParentOf returns the hash of the block before hashes[i], in a chain that continues parent.
func ParentOf(parent BlockHash, hashes []BlockHash, i int) BlockHash {
	if i == 0 {
		return parent
	}
	return hashes[i-1]
}
