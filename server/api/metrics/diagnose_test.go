package metrics

import (
	"cmp"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// evidenceOfPrompts returns the evidence of n prompts of 100 tokens, each read and written once. The tokens
// that do not hit miss for the given reason.
func evidenceOfPrompts(n, hitPercent int64, reason paging.Reason, changes ...func(*tier.Traffic)) tier.Traffic {
	e := tier.Traffic{Reads: n, Writes: n, WrittenBytes: n << 20, MissedPrompts: n}
	e.MissedBlocks = n * (100 - hitPercent) / 10
	e.HitTokens[paging.TierRAM] = n * hitPercent
	e.MissedTokens[reason] = n * (100 - hitPercent)
	for _, change := range changes {
		change(&e)
	}
	return e
}

// TestDiagnose checks the cause, and a phrase of the advice, for each pattern of traffic. An empty
// cause means no finding.
func TestDiagnose(t *testing.T) {
	const absent = paging.ReasonNotFound
	storesNothing := func(e *tier.Traffic) { e.Writes, e.WrittenBytes = 0, 0 }
	repeats := func(e *tier.Traffic) { e.RepeatedMisses = e.MissedPrompts / 2 }
	decodes := func(e *tier.Traffic) { e.TransferredTokens = 100 * e.Requested() }
	lacksRank := func(e *tier.Traffic) { e.IncompleteTokens = e.Requested() }
	rehashes := func(e *tier.Traffic) { e.RehashedPrompts = 10 }

	for _, test := range []struct {
		name          string
		evidence      tier.Traffic
		cause, advice string
	}{
		{"no traffic", tier.Traffic{}, "", ""},
		{"healthy", evidenceOfPrompts(1000, 40, absent), "", ""},
		{"cold start", evidenceOfPrompts(100, 0, absent), "", ""},
		{"before the first store", evidenceOfPrompts(10, 0, absent, storesNothing, repeats), "", ""},
		{"unique prompts", evidenceOfPrompts(1000, 0, absent), "no_reuse", "normal for a cold cache or unique prompts"},
		{"evicted before the reuse",
			evidenceOfPrompts(1000, 0, absent, func(e *tier.Traffic) { e.EvictedTokens = 7777 }),
			"no_reuse", "7777 missed because this node had evicted them"},
		{"little reuse", evidenceOfPrompts(1000, 3, absent), "", ""},
		{"random hash seed", evidenceOfPrompts(20, 0, absent, rehashes), "unstable_hashes", "PYTHONHASHSEED"},
		{"rehashed prompts but many hits", evidenceOfPrompts(1000, 50, absent, rehashes), "", ""},
		{"never stores", evidenceOfPrompts(50, 0, absent, storesNothing, repeats), "never_stores", "kv_role"},
		{"decode instance that only reads", evidenceOfPrompts(1000, 95, absent, storesNothing, repeats), "", ""},
		{"never reads", tier.Traffic{Writes: 50}, "never_reads", "prefix caching"},
		{"calls from ranks that do not count tokens", tier.Traffic{Reads: 999, Writes: 999}, "", ""},
		{"short timeout", evidenceOfPrompts(20, 10, paging.ReasonTimeout), "fetch_timeout", "fetch_timeout"},
		{"some timeouts", evidenceOfPrompts(1000, 70, paging.ReasonTimeout), "", ""},
		{"slow disks", evidenceOfPrompts(20, 0, paging.ReasonTooSlow), "too_slow", "replace it"},
		{"no room to load", evidenceOfPrompts(20, 0, paging.ReasonOverQuota), "no_space", "quota"},
		{"a rank does not store", evidenceOfPrompts(20, 0, paging.ReasonPartMissing, lacksRank),
			"missing_parts", "every rank"},
		{"incomplete blocks", evidenceOfPrompts(20, 0, absent, func(e *tier.Traffic) { e.IncompleteBlocks = 99 }),
			"missing_parts", "99"},
		{"writes over quota", evidenceOfPrompts(50, 0, absent, func(e *tier.Traffic) { e.OverQuotaWrites = 50 }),
			"over_quota", "50 of 50"},
		{"full tier", evidenceOfPrompts(50, 0, absent, func(e *tier.Traffic) { e.NoSpaceWrites = 40 }),
			"no_space", "40 of 50"},
		{"rare refusals", evidenceOfPrompts(100, 0, absent, func(e *tier.Traffic) { e.OverQuotaWrites = 20 }), "", ""},

		// Healthy but unusual traffic.
		{"aborted requests", evidenceOfPrompts(50, 0, paging.ReasonCancelled), "", ""},
		{"forks without a window", evidenceOfPrompts(50, 0, paging.ReasonPartMissing), "", ""},
		{"one-time prompts", evidenceOfPrompts(50, 0, absent, storesNothing), "", ""},
		{"the tails of handovers", evidenceOfPrompts(1000, 0, absent, storesNothing, repeats, decodes), "", ""},
		{"a few late handovers", evidenceOfPrompts(20, 0, paging.ReasonTimeout, decodes), "", ""},
		{"a few salted prompts", evidenceOfPrompts(100, 0, absent, rehashes), "", ""},
		{"an aborted save", evidenceOfPrompts(100, 0, absent, func(e *tier.Traffic) { e.IncompleteBlocks = 20 }),
			"", ""},
		{"one late repetition", evidenceOfPrompts(1000, 0, absent, func(e *tier.Traffic) { e.EvictedTokens = 100 }),
			"no_reuse", "unique prompts"},
	} {
		cause, advice := diagnose(&test.evidence)
		if causeLabel(cause) != cmp.Or(test.cause, "unspecified") || !strings.Contains(advice, test.advice) {
			t.Errorf("%s: got %q (%s), want %q with %q", test.name, cause, advice, test.cause, test.advice)
		}
	}
}
