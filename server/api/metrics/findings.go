package metrics

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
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
	at         time.Time
	models     map[modelKey]tier.Traffic
	namespaces map[paging.NamespaceID]tier.NamespaceReads
}

// trafficHistory holds the samples from the starts of the last two windows.
type trafficHistory struct {
	mu           sync.Mutex
	older, newer trafficSample
}

// sampleTraffic copies the hierarchy's traffic counters.
func (m *Monitor) sampleTraffic(now time.Time) trafficSample {
	s := trafficSample{at: now, models: map[modelKey]tier.Traffic{}, namespaces: m.Hierarchy.NamespaceReads()}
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
func (m *Monitor) Warnings() (warnings []string) {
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
	warnings = append(warnings, m.brokenGrants()...)
	for _, failed := range m.Attachments.FailedAudits() {
		warnings = append(warnings, failed.String())
	}
	if _, warning := m.ObjectStore.ErasureLag(); warning != "" {
		warnings = append(warnings, "expired packs may survive their deletion: "+warning)
	}
	for _, copies := range m.Attachments.CPUCopies() {
		warnings = append(warnings, copies.String())
	}
	for _, finding := range m.Findings() {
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
// model.
func (m *Monitor) Findings() []Finding {
	m.history.mu.Lock()
	before := m.history.older
	m.history.mu.Unlock()

	now := m.sampleTraffic(time.Now())
	findings := append(modelFindings(before, now, m.Namespaces), unusedFindings(m.Attachments.List(), now)...)
	slices.SortFunc(findings, func(a, b Finding) int {
		return slices.Compare([]string{a.Tenant, a.Model}, []string{b.Tenant, b.Model})
	})
	return findings
}

// modelFindings diagnoses the traffic between two samples. It returns at most one finding for each
// entry of now.models. namespaces lists the namespaces of all nodes.
func modelFindings(
	before, now trafficSample,
	namespaces func() map[paging.NamespaceID]*paging.Namespace,
) []Finding {
	// Listing the cluster's layouts is only worthwhile if some layout gets hardly any hits.
	lowHit := lowHitLayouts(before.namespaces, now.namespaces)
	layouts := map[modelKey][]*paging.Layout{}
	if len(lowHit) > 0 {
		for _, ns := range namespaces() {
			key := modelKey{ns.Tenant, tier.ModelName(ns.Layout.Model)}
			layouts[key] = append(layouts[key], &ns.Layout)
		}
	}

	findings := map[modelKey]Finding{}
	for key, total := range now.models {
		e := evidence{Traffic: total.Since(new(before.models[key])), lowHitLayout: lowHit[key], layouts: layouts[key]}
		if cause, advice := diagnose(&e); cause != "" {
			findings[key] = Finding{key.tenant, key.model, cause, advice}
		}
	}

	// The hierarchy counts traffic for a limited number of models per tenant, and merges the rest
	// into OtherModels. Those models still have read counts by namespace, which can reveal a layout
	// mismatch. To limit the number of metric labels, only the first one by name is reported, as
	// OtherModels. The loop runs backward so that the first name is written last.
	byModel := func(a, b modelKey) int { return cmp.Compare(a.model, b.model) }
	for _, key := range slices.Backward(slices.SortedFunc(maps.Keys(lowHit), byModel)) {
		if _, counted := now.models[key]; counted {
			continue
		}
		if cause, advice := diagnose(&evidence{lowHitLayout: lowHit[key], layouts: layouts[key]}); cause != "" {
			advice = fmt.Sprintf("for model %q, %s", key.model, advice)
			findings[modelKey{key.tenant, tier.OtherModels}] = Finding{key.tenant, tier.OtherModels, cause, advice}
		}
	}
	return slices.Collect(maps.Values(findings))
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

	for tenant := range idle {
		findings = append(findings, Finding{Tenant: tenant, Cause: "unused", Advice: "its engines are attached but " +
			"have never read or written; unless they have had no requests, check their logs for connector errors"})
	}
	return findings
}

// lowHitLayouts returns, for each model that has any, the busiest layout among those with many
// requests and hardly any hits between two samples.
func lowHitLayouts(before, now map[paging.NamespaceID]tier.NamespaceReads) map[modelKey]*paging.Layout {
	// Each cache salt has its own namespace, so sum the namespaces that share a layout.
	type layoutKey struct {
		modelKey
		layout paging.NamespaceID
	}
	totals := map[layoutKey]tier.NamespaceReads{}
	for id, reads := range now {
		earlier := before[id]
		if earlier.Calls > reads.Calls {
			earlier = tier.NamespaceReads{} // a purge has reset the counters
		}
		if earlier.Calls == reads.Calls {
			continue
		}

		ns := reads.Namespace
		unsalted := paging.Namespace{Tenant: ns.Tenant, Layout: ns.Layout}
		key := layoutKey{modelKey{ns.Tenant, tier.ModelName(ns.Layout.Model)}, unsalted.ID()}
		total := totals[key]
		total.Namespace = ns
		total.Calls += reads.Calls - earlier.Calls
		total.HitBlocks += reads.HitBlocks - earlier.HitBlocks
		total.MissedBlocks += reads.MissedBlocks - earlier.MissedBlocks
		totals[key] = total
	}

	// For each model, keep the qualifying layout with the most misses.
	lowHit, mostMissed := map[modelKey]*paging.Layout{}, map[modelKey]int64{}
	for key, t := range totals {
		lowHitRate := float64(t.HitBlocks) <= poorHitRate*float64(t.HitBlocks+t.MissedBlocks)
		if lowHitRate && t.Calls >= minCalls && t.MissedBlocks > mostMissed[key.modelKey] {
			lowHit[key.modelKey], mostMissed[key.modelKey] = &t.Namespace.Layout, t.MissedBlocks
		}
	}
	return lowHit
}
