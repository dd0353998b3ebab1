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
	hits := func(started int64, tokens uint64) *status {
		return &status{
			Started: &timestamppb.Timestamp{Seconds: started},
			Usage:   &traffic{RequestedTokens: 2 * tokens, RamHitTokens: tokens},
		}
	}
	for want, samples := range map[string][]*status{
		"cannot count": nil,
		"42 tokens were served from the cache, of 84 looked up; the node restarted": {
			hits(1, 10), hits(1, 40), hits(2, 2),
		},
		"no engine used the node": {{}},
		"the engine connected":    {{Attachments: 1}, {}},
		"stored nothing":          {{Usage: &traffic{RequestedTokens: 1}}},
		"raise --ram":             {{Usage: &traffic{RequestedTokens: 1, EvictedTokens: 1}}},
		"could not be loaded":     {{Usage: &traffic{RequestedTokens: 1, MissedTokens: map[string]uint64{"timeout": 1}}}},
		"cache: set the seed":     {{Warnings: []string{"other", "m gets no benefit from the cache: set the seed"}}},
	} {
		var u usage
		for _, sample := range samples {
			u.add(sample)
		}
		if got := u.summary(); !strings.Contains(got, want) {
			t.Errorf("summary is %q, want %q", got, want)
		}
	}
}
