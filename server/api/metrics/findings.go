package metrics

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/release"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// This file samples the traffic counters and passes each model's recent traffic to diagnose. The
// results are findings: warnings that a model's engines get little benefit from the cache.

// findingsWindow is the interval at which the traffic counters are sampled. Findings are based on
// the last one to two windows of traffic, so they clear soon after their cause is fixed.
const findingsWindow = 5 * time.Minute

// modelKey identifies one model of one tenant.
type modelKey struct{ tenant, model string }

// trafficSample is a copy of the traffic counters. It is immutable.
type trafficSample struct {
	at     time.Time
	models map[modelKey]tier.Traffic
}

// trafficHistory holds the samples from the starts of the last two windows.
type trafficHistory struct {
	mu           sync.Mutex
	older, newer trafficSample
}

// windowStart returns the sample that recent traffic is measured from.
func (h *trafficHistory) windowStart() trafficSample {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.older
}

// sampleTraffic copies the hierarchy's traffic counters.
func (m *Monitor) sampleTraffic(now time.Time) trafficSample {
	s := trafficSample{at: now, models: map[modelKey]tier.Traffic{}}
	for _, t := range m.Hierarchy.Traffic() {
		s.models[modelKey{t.Tenant, t.Model}] = t.Traffic
	}
	return s
}

// Tick advances the window of traffic that Findings examines. Call it at least once a minute.
func (m *Monitor) Tick(now time.Time) {
	h := &m.history
	h.mu.Lock()
	defer h.mu.Unlock()
	if now.Sub(h.newer.at) >= findingsWindow {
		h.older, h.newer = h.newer, m.sampleTraffic(now)
	}
}

// Warnings returns the engines' reports and the findings as text, and a warning for each tenant that
// has too many models.
func (m *Monitor) Warnings(findings []Finding) (warnings []string) {
	if v := m.ClusterVersion.Saved(); v != 0 && v < release.Current {
		warnings = append(warnings, fmt.Sprintf("the upgrade from %v to %v is not finalized; once all nodes run it "+
			"and you will not roll back, run kvtier cluster finalize", v, release.Current))
	}
	if node := m.Cluster.Node(); node != nil {
		// A wrong clock is a health problem only on its own node.
		if report, isOutlier := node.ClockReport(); report != "" && !isOutlier {
			warnings = append(warnings, report)
		}
	}
	if stats := m.Hierarchy.Metrics(); stats.WriteBudgetPacing && !stats.WriteBudgetExhausted {
		warnings = append(warnings, "the write budget has paced writes in the last hour, so some blocks may "+
			"not reach a disk; raise nvme-write-budget to store more")
	}
	warnings = append(warnings, m.Attachments.RefusedLayouts()...)
	warnings = append(warnings, m.Attachments.PrivateCaches()...)
	for _, failed := range m.Attachments.FailedSpotChecks() {
		warnings = append(warnings, failed.String())
	}
	if _, warning := m.ObjectStore.ErasureLag(); warning != "" {
		warnings = append(warnings, "expired packs may survive their deletion: "+warning)
	}
	for _, copies := range m.Attachments.CPUCopies() {
		warnings = append(warnings, copies.String())
	}
	for _, finding := range findings {
		warnings = append(warnings, finding.String())
	}
	for _, t := range m.Hierarchy.Traffic() {
		if t.Model == tier.OtherModels {
			warnings = append(warnings, fmt.Sprintf("tenant %q has used more than %d models since the node started; "+
				"the rest are counted together as %s, which can hide a misconfigured one, until the node restarts",
				t.Tenant, tier.MaxModelsPerTenant, tier.OtherModels))
		}
	}
	return warnings
}

// Findings returns the models whose engines appear to be misconfigured, in order of tenant and
// model. remote holds the engines of other nodes, which are compared with the local ones.
func (m *Monitor) Findings(remote ...*kvtierv1.EngineNamespaces) []Finding {
	before, now := m.history.windowStart(), m.sampleTraffic(time.Now())
	findings := unusedFindings(m.Attachments.List(), now)
	for key, total := range now.models {
		cause, advice := diagnose(new(total.Since(new(before.models[key]))))

		// During long replies, engines that do look prompts up may only write for a whole window.
		isRefuted := cause == kvtierv1.Cause_CAUSE_NEVER_READS && total.Reads > 0
		if advice != "" && !isRefuted {
			findings = append(findings, Finding{key.tenant, key.model, cause, advice})
		}
	}

	// The model becomes a metric label, so only those that have traffic counters keep their names.
	for _, f := range splitFindings(m.namespacesInUse(append(m.Attachments.EngineNamespaces(), remote...))) {
		if _, isCounted := now.models[modelKey{f.Tenant, f.Model}]; !isCounted {
			f.Model = tier.OtherModels
		}
		findings = append(findings, f)
	}

	slices.SortStableFunc(findings, func(a, b Finding) int {
		return cmp.Or(cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.Model, b.Model), cmp.Compare(a.Cause, b.Cause))
	})
	return findings
}

// unusedFindings reports the tenants that have long-attached engines but no traffic.
func unusedFindings(attachments []*kvtierv1.AttachmentInfo, now trafficSample) (findings []Finding) {
	idle := map[string]bool{}
	for _, a := range attachments {
		if a.GetOrphanedFor() == nil && a.GetAge().AsDuration() >= idleEngineDelay {
			idle[a.GetTenant()] = true
		}
	}
	for key := range now.models {
		delete(idle, key.tenant)
	}

	const advice = "its engines are attached but have never read or written; " +
		"unless they have had no requests, check their logs for connector errors"
	for tenant := range idle {
		findings = append(findings, Finding{Tenant: tenant, Cause: kvtierv1.Cause_CAUSE_UNUSED, Advice: advice})
	}
	return findings
}
