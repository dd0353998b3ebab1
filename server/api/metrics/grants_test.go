package metrics

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/tier"
)

func TestOnlyAHighShareOfRecentRefusalsIsReported(t *testing.T) {
	before := grantAnswers{"recovered": {tier.RefusedSpace: 1000}}
	got := refusedGrants(before, grantAnswers{
		"recovered": {tier.NotRefused: 50, tier.RefusedSpace: 1000},
		"few":       {tier.RefusedSpace: 9},
		"low":       {tier.NotRefused: 80, tier.RefusedSpace: 20},
		"draining":  {tier.NotRefused: 10, tier.RefusedDraining: 90},
		"high":      {tier.NotRefused: 70, tier.RefusedSpace: 10, tier.RefusedSaltShare: 20},
	})
	want := `tenant "high" was refused a lifetime for 30 of 100 recent prompts, mostly for salt_share`
	if len(got) != 1 || !strings.HasPrefix(got[0], want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
