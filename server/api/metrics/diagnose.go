package metrics

import (
	"fmt"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// This file holds the heuristics that explain why a model gets few cache hits. findings.go collects
// the evidence for them.

// Finding explains why a model's engines get little or nothing from the cache.
type Finding struct {
	Tenant string
	Model  string // empty if the engine has not used one
	Cause  kvtierv1.Cause
	Advice string // the evidence and the remedy
}

// causeLabel returns a cause as a metric label, such as "no_reuse".
func causeLabel(cause kvtierv1.Cause) string {
	return strings.ToLower(strings.TrimPrefix(cause.String(), "CAUSE_"))
}

// String returns the warning shown by "kvtier status". Tenants choose names, so they are quoted.
func (f Finding) String() string {
	if f.Cause == kvtierv1.Cause_CAUSE_LAYOUT_MISMATCH {
		return fmt.Sprintf("engines of tenant %q %s", f.Tenant, f.Advice)
	}
	if f.Model == "" {
		return fmt.Sprintf("tenant %q gets no benefit from the cache: %s", f.Tenant, f.Advice)
	}
	if f.Model == tier.OtherModels {
		return fmt.Sprintf("a model that tenant %q has in %s gets little or no benefit from the cache: %s",
			f.Tenant, tier.OtherModels, f.Advice)
	}
	return fmt.Sprintf("model %q of tenant %q gets little or no benefit from the cache: %s",
		f.Model, f.Tenant, f.Advice)
}

const (
	// poorHitRate is the hit rate at or below which the cache is not worth its memory.
	poorHitRate = 0.05

	// Minimum sample sizes for a finding. A lack of reuse is the weakest evidence, so it needs the
	// most calls.
	minCalls           = 16
	minCallsNoReuse    = 200
	minRehashedPrompts = 4

	// idleEngineDelay is how long an engine may be attached without using the cache.
	idleEngineDelay = 10 * time.Minute
)

// storedMissAdvice gives the cause and the advice for each group of reasons for which a stored
// block can still miss. ReasonCancelled is no fault, because clients abort requests. ReasonPartMissing is no evidence,
// because it also covers the blocks behind an eviction, and forks that have no window or state.
var storedMissAdvice = []struct {
	cause   kvtierv1.Cause
	reasons []paging.Reason
	advice  string
}{
	{kvtierv1.Cause_CAUSE_FETCH_TIMEOUT, []paging.Reason{paging.ReasonTimeout},
		"were not loaded in time; raise the engine's fetch_timeout, or check the disks and the network"},
	{kvtierv1.Cause_CAUSE_TOO_SLOW, []paging.Reason{paging.ReasonTooSlow},
		"are on a disk or device that hangs or is far slower than the others; check or replace it"},
	{kvtierv1.Cause_CAUSE_NO_SPACE, []paging.Reason{paging.ReasonNoSpace, paging.ReasonOverQuota},
		"found no room in memory; raise the tenant's quota or the tier's size, or release leases and pins"},
}

// isSignificant reports whether part would be more than a poor hit rate.
func isSignificant(part, whole int64) bool { return float64(part) > poorHitRate*float64(whole) }

// diagnose returns the most likely cause of a model's lack of hits, or zero values if there is none
// or it is too early to tell. It checks direct evidence, such as refused writes, before indirect
// evidence, such as a lack of reads.
func diagnose(e *tier.Traffic) (cause kvtierv1.Cause, advice string) {
	// A handover saves no prefill, but a node that delivers handovers does what its engines need.
	delivered, requested := e.Hits()+e.TransferredTokens, e.Requested()+e.TransferredTokens
	lowHitRate := !isSignificant(delivered, requested)
	isMainLoss := func(missed int64) bool {
		return e.Reads >= minCalls && missed > 4*delivered && isSignificant(missed, requested)
	}

	// Check whether most writes are refused.
	switch {
	case lowHitRate && e.OverQuotaWrites >= minCalls && 2*e.OverQuotaWrites > e.Writes:
		return kvtierv1.Cause_CAUSE_OVER_QUOTA, fmt.Sprintf(
			"the tenant's quota refused %d of %d writes; "+
				"raise the quota, or release leases and pins", e.OverQuotaWrites, e.Writes)
	case lowHitRate && e.NoSpaceWrites >= minCalls && 2*e.NoSpaceWrites > e.Writes:
		return kvtierv1.Cause_CAUSE_NO_SPACE, fmt.Sprintf(
			"%d of %d writes found no space; "+
				"enlarge the tier, or release leases and pins", e.NoSpaceWrites, e.Writes)
	}

	// Blocks that are stored but not delivered indicate a fault, even if few prompts repeat.
	for _, group := range storedMissAdvice {
		var missed int64
		for _, reason := range group.reasons {
			missed += e.MissedTokens[reason]
		}
		if isMainLoss(missed) {
			return group.cause, fmt.Sprintf("%d of %d requested tokens were stored but %s",
				missed, requested, group.advice)
		}
	}

	// Unique prompts have a low hit rate too. An aborted save or a few salted prompts among them are not its cause,
	// and neither is an engine that does not store them.
	dropsManyBlocks := e.IncompleteBlocks >= minCalls && 4*e.IncompleteBlocks > e.MissedBlocks
	rehashesManyPrompts := e.RehashedPrompts >= minRehashedPrompts && 4*e.RehashedPrompts > e.MissedPrompts
	storingWouldHelp := e.Reads >= 2*minCalls && isSignificant(e.RepeatedMisses, e.MissedPrompts)

	// The remaining causes are errors in the configuration of the engines, or a lack of reuse.
	switch {
	case isMainLoss(e.IncompleteTokens):
		return kvtierv1.Cause_CAUSE_MISSING_PARTS, fmt.Sprintf(
			"%d of %d requested tokens were stored but lack some parts; "+
				"check that every rank stores its pages", e.IncompleteTokens, requested)

	case lowHitRate && dropsManyBlocks:
		return kvtierv1.Cause_CAUSE_MISSING_PARTS, fmt.Sprintf(
			"%d blocks were dropped because some parts never arrived; "+
				"check that every rank stores its pages", e.IncompleteBlocks)

	case lowHitRate && rehashesManyPrompts:
		return kvtierv1.Cause_CAUSE_UNSTABLE_HASHES, fmt.Sprintf(
			"%s were stored again with the same KV data but other block hashes. "+
				"That is normal if callers with different salts begin their prompts alike; otherwise, "+
				"give all engines the same PYTHONHASHSEED and hash algorithm, and do not vary cache_salt per request",
			units.Count(int(e.RehashedPrompts), "prompt"))

	case lowHitRate && storingWouldHelp && e.WrittenBytes == 0:
		return kvtierv1.Cause_CAUSE_NEVER_STORES, fmt.Sprintf(
			"its engines asked for %d tokens but stored nothing, although %d prompts missed a block again; "+
				"unless requests forbid storing, check their logs, "+
				"and that kv_role is not kv_consumer unless other engines store these prompts",
			requested, e.RepeatedMisses)

	case e.Reads == 0 && e.Writes >= 2*minCalls:
		return kvtierv1.Cause_CAUSE_NEVER_READS, fmt.Sprintf(
			"its engines stored %v but looked nothing up. That is normal if they only decode or fill the cache, "+
				"or if prompts are shorter than a block; otherwise, check that prefix caching is on",
			units.Size(e.WrittenBytes))

	case e.Reads >= minCallsNoReuse && requested > 0 && 100*delivered <= requested: // at most 1% hit
		if isSignificant(e.EvictedTokens, requested) {
			return kvtierv1.Cause_CAUSE_NO_REUSE, fmt.Sprintf(
				"%d of %d tokens hit, and %d missed because this node had evicted them; see kvtier capacity",
				e.Hits(), e.Requested(), e.EvictedTokens)
		}
		return kvtierv1.Cause_CAUSE_NO_REUSE, fmt.Sprintf(
			"%d of %d tokens hit, and the node has seen no cause. That is normal for a cold cache or unique prompts; "+
				"otherwise, see kvtier explain", e.Hits(), e.Requested())
	}
	return kvtierv1.Cause_CAUSE_UNSPECIFIED, ""
}
