package runcmd

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func TestSummary(t *testing.T) {
	type (
		status  = kvtierv1.GetStatusResponse
		traffic = kvtierv1.CacheUsage
	)
	hits := func(started int64, tokens uint64) sample {
		return sample{status: &status{
			Started: &timestamppb.Timestamp{Seconds: started},
			Usage:   &traffic{RequestedTokens: 2 * tokens, RamHitTokens: tokens},
		}}
	}
	misses := func(usage *traffic, stored ...string) sample {
		usage.RequestedTokens = 1
		return sample{&status{Usage: usage}, stored}
	}
	warned := sample{status: &status{Diagnoses: []*kvtierv1.Diagnosis{
		{Cause: kvtierv1.Cause_CAUSE_LAYOUT_MISMATCH, Text: "other"},
		{Cause: kvtierv1.Cause_CAUSE_UNSTABLE_HASHES, Text: "set the seed"},
	}}}
	for want, c := range map[string]struct{ before, after sample }{
		"30 tokens were served from the cache, of 60 looked up":        {hits(1, 10), hits(1, 40)},
		"2 tokens were served from the cache since the node restarted": {hits(1, 10), hits(2, 2)},

		"7 tokens were transferred": {after: sample{status: &status{Usage: &traffic{TransferredTokens: 7}}}},

		"did not connect":     {hits(1, 10), hits(1, 10)},
		"stored nothing":      {after: misses(&traffic{NewTokens: 1})},
		"raise --ram":         {after: misses(&traffic{EvictedTokens: 1})},
		"could not be loaded": {after: misses(&traffic{})},
		"cache: set the seed": {after: warned},
		"--block-size":        {sample{stored: []string{"a"}}, misses(&traffic{NewTokens: 1}, "a", "b")},
		"prompts were new":    {sample{stored: []string{"a"}}, misses(&traffic{NewTokens: 1, WrittenBytes: 1}, "a")},
	} {
		if got := summary(c.before, c.after, false); !strings.Contains(got, want) {
			t.Errorf("summary is %q, want %q", got, want)
		}
	}
}
