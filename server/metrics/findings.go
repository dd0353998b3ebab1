package metrics

import (
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// Findings are based on the last one to two windows of traffic, so they clear soon after their cause
// is fixed.
const findingsWindow = 5 * time.Minute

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

// Findings returns the models whose engines appear to be misconfigured, in order of tenant and model.
func (m *Monitor) Findings() (findings []Finding) {
	m.history.mu.Lock()
	before := m.history.older
	m.history.mu.Unlock()

	// Listing the cluster's layouts is only worthwhile if some layout gets hardly any hits.
	now := m.sampleTraffic(time.Now())
	starved := starvedLayouts(before.namespaces, now.namespaces)
	layouts := map[modelKey][]*paging.Layout{}
	if len(starved) > 0 {
		for _, ns := range m.Namespaces() {
			key := modelKey{ns.Tenant, tier.ModelName(ns.Layout.Model)}
			layouts[key] = append(layouts[key], &ns.Layout)
		}
	}

	// Collect the tenants with long-attached engines. The next loop removes those that have traffic.
	idle := map[string]bool{}
	for _, a := range m.Attachments.List() {
		if a.GetOrphanedFor() == nil && a.GetAge().AsDuration() >= idleEngineDelay {
			idle[a.GetTenant()] = true
		}
	}

	for key, total := range now.models {
		delete(idle, key.tenant)
		e := evidence{Traffic: total.Since(new(before.models[key])), starved: starved[key], layouts: layouts[key]}
		if cause, advice := diagnose(&e); cause != "" {
			findings = append(findings, Finding{key.tenant, key.model, cause, advice})
		}
	}
	for tenant := range idle {
		findings = append(findings, Finding{Tenant: tenant, Cause: "unused", Advice: "its engines are attached but " +
			"have never read or written; unless they have had no requests, check their logs for connector errors"})
	}

	slices.SortFunc(findings, func(a, b Finding) int {
		return slices.Compare([]string{a.Tenant, a.Model}, []string{b.Tenant, b.Model})
	})
	return findings
}

// starvedLayouts returns, for each model that has any, the busiest layout among those with many
// requests and hardly any hits between two samples.
func starvedLayouts(before, now map[paging.NamespaceID]tier.NamespaceReads) map[modelKey]*paging.Layout {
	// Salts divide a layout into several namespaces.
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

	starved, missed := map[modelKey]*paging.Layout{}, map[modelKey]int64{}
	for key, t := range totals {
		poor := float64(t.HitBlocks) <= poorHitRate*float64(t.HitBlocks+t.MissedBlocks)
		if poor && t.Calls >= minCalls && t.MissedBlocks > missed[key.modelKey] {
			starved[key.modelKey], missed[key.modelKey] = &t.Namespace.Layout, t.MissedBlocks
		}
	}
	return starved
}
