package metrics

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// Metrics of each tenant's grants.
var (
	grantTokens = newFamily("grant_held_tokens", "Tokens that have a granted lifetime now.", "tenant")
	grantBytes  = newFamily("grant_held_bytes", "Space of the last tier that grants hold.", "tenant")
	grantLimit  = newFamily("grant_limit_bytes", "Space of the last tier that grants may hold.", "tenant")

	storedTokens = newFamily("grant_stored_tokens",
		"Held tokens that the object store keeps too, and that would survive this node.", "tenant")
	grantRequests = newFamily("grant_requests_total",
		"Prompts that asked for a lifetime, by result: granted, or the reason of the refusal.", "tenant", "result")
	grantedTokens = newFamily("grant_granted_tokens_total",
		"Tokens that got a lifetime, or a longer one. Renewals do not count.", "tenant")
	refusedTokens = newFamily("grant_refused_tokens_total",
		"Tokens that were refused a lifetime, by reason: space, salt_share, write_budget, disks or draining.",
		"tenant", "reason")
	brokenTokens = newFamily("grant_broken_tokens_total",
		"Granted tokens that were lost before their time, or that their engine never stored.", "tenant")
	tokenSeconds = newFamily("grant_token_seconds_total",
		"Granted tokens times the time that they were held. Divide by 3,600 for token-hours.", "tenant")
)

func collectGrants(emit emitFunc, tenant string, u *tier.GrantUsage) {
	emit(grantTokens, float64(u.Tokens), tenant)
	emit(storedTokens, float64(u.TokensByStoreState[tier.StoreKept]), tenant)
	emit(grantBytes, float64(u.Bytes), tenant)
	emit(grantLimit, float64(u.LimitBytes), tenant)
	emit(grantedTokens, float64(u.GrantedTokens), tenant)
	emit(brokenTokens, float64(u.BrokenTokens), tenant)
	emit(tokenSeconds, float64(u.TokenSeconds), tenant)
	emit(grantRequests, float64(u.Requests[tier.NotRefused]), tenant, "granted")
	for reason := tier.NotRefused + 1; reason < tier.NumRefusals; reason++ {
		emit(grantRequests, float64(u.Requests[reason]), tenant, reason.String())
		emit(refusedTokens, float64(u.RefusedTokens[reason]), tenant, reason.String())
	}
}

// brokenGrants returns a warning for each tenant of which a grant has broken in the last hour.
func (m *Monitor) brokenGrants() (warnings []string) {
	for _, t := range m.Hierarchy.Tenants() {
		if ago := time.Since(t.Grants.LastBroken); ago < time.Hour {
			warnings = append(warnings, fmt.Sprintf("tenant %q has lost %d granted tokens, most recently %v ago; "+
				"check the nodes, disks and engines, and drain a node before a restart if its grants are in RAM",
				t.Tenant, t.Grants.BrokenTokens, ago.Round(time.Second)))
		}
	}
	return warnings
}

// A tenant's refusals are reported once they exceed a fifth of at least this many recent requests.
const (
	minGrantRequests = 10
	maxRefusedShare  = 0.2
)

// grantAnswers holds each tenant's tier.GrantUsage.Requests.
type grantAnswers map[string][tier.NumRefusals]int64

func (m *Monitor) sampleGrantAnswers() grantAnswers {
	answers := grantAnswers{}
	for _, t := range m.Hierarchy.Tenants() {
		answers[t.Tenant] = t.Grants.Requests
	}
	return answers
}

// refusedGrants returns a warning for each tenant that has had a high share of refusals between two samples.
func refusedGrants(before, now grantAnswers) (warnings []string) {
	for _, tenant := range slices.Sorted(maps.Keys(now)) {
		answers := now[tenant]
		answers[tier.RefusedDraining] = before[tenant][tier.RefusedDraining] // the operator has asked for those

		var total int64
		for answer := range answers {
			answers[answer] -= before[tenant][answer]
			total += answers[answer]
		}
		refused := total - answers[tier.NotRefused]
		if total < minGrantRequests || float64(refused) <= maxRefusedShare*float64(total) {
			continue
		}

		answers[tier.NotRefused] = 0
		commonest := tier.Refusal(slices.Index(answers[:], slices.Max(answers[:])))
		warnings = append(warnings, fmt.Sprintf("tenant %q was refused a lifetime for %d of %d recent prompts, mostly "+
			"for %s; see KvtierGrantsRefused in docs/runbooks/alerts.md", tenant, refused, total, commonest))
	}
	return warnings
}
