package metrics

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/aliases"
	"github.com/kvtier/kvtier/tier"
)

// This file finds splits: attached engines that know their model by the same name, but whose layouts keep them
// from sharing pages.

const (
	// Tenants choose their layouts and names, so these limit the work and the output that one can cause.
	maxLayoutsPerName  = 256
	maxSplitsPerTenant = 8
	maxDifferences     = 4
	maxNamedSettings   = 16
)

// rankPattern matches the words of an engine layout that name a rank. SGLang's storage backend and LMCache have
// separate namespaces for each rank, which separate processes register.
var rankPattern = regexp.MustCompile(`\b(rank|group)\w+|\b(tp|pp|cp|dcp)\d+of`)

// usedLayout stands for the namespaces in use that differ only in salt, or that share pages by resharding.
type usedLayout struct {
	*paging.Layout
	rank    string
	engines map[int]bool

	// settings has the digests that one of the engines has reported. In vLLM, only the scheduler reports them.
	settings map[string]uint32
}

// namespacesInUse returns the layouts of the engines by each name of their model.
func (m *Monitor) namespacesInUse(engines []*kvtierv1.EngineNamespaces) map[modelKey][]*usedLayout {
	users := map[paging.NamespaceID][]int{}
	for i, engine := range engines {
		for _, id := range engine.GetNamespaceIds() {
			if len(id) == len(paging.NamespaceID{}) {
				users[paging.NamespaceID(id)] = append(users[paging.NamespaceID(id)], i)
			}
		}
	}

	byFamily, byName := map[paging.NamespaceID]*usedLayout{}, map[modelKey][]*usedLayout{}
	byID := func(a, b paging.NamespaceID) int { return slices.Compare(a[:], b[:]) }
	for _, id := range slices.SortedFunc(maps.Keys(users), byID) {
		ns, err := m.Locator.Namespace(id)
		if err != nil {
			continue // a peer has yet to announce it
		}

		family := (&paging.Namespace{Tenant: ns.Tenant, Layout: ns.Layout}).Family()
		if byFamily[family] == nil {
			rank := strings.Join(rankPattern.FindAllString(ns.Layout.EngineLayout, -1), "/")
			byFamily[family] = &usedLayout{Layout: &ns.Layout, rank: rank, engines: map[int]bool{}}
		}
		used := byFamily[family]
		for _, engine := range users[id] {
			used.engines[engine] = true
			if len(used.settings) == 0 {
				used.settings = engines[engine].GetSettingDigests()
			}
		}
		for _, name := range append(m.Locator.AliasesOf(id, ns), ns.Layout.Model) {
			if name == aliases.SharedPath && aliases.IsAtSharedPath(ns.Layout.Model) {
				continue // unrelated models have this name
			}
			key := modelKey{ns.Tenant, name}
			if len(byName[key]) < maxLayoutsPerName && !slices.Contains(byName[key], used) {
				byName[key] = append(byName[key], used)
			}
		}
	}
	return byName
}

// splitFindings reports a split for each name that has one. Two layouts with several names in common
// are reported once.
func splitFindings(byName map[modelKey][]*usedLayout) (findings []Finding) {
	reported, perTenant := map[[2]*usedLayout]bool{}, map[string]int{}
	keyOrder := func(a, b modelKey) int {
		return cmp.Or(cmp.Compare(a.tenant, b.tenant), cmp.Compare(a.model, b.model))
	}
	for _, key := range slices.SortedFunc(maps.Keys(byName), keyOrder) {
		pair := findSplit(byName[key])
		if pair[0] == nil || reported[pair] || perTenant[key.tenant] == maxSplitsPerTenant {
			continue
		}
		reported[pair] = true
		perTenant[key.tenant]++

		differences := paging.LayoutDifferences(pair[0].Layout, pair[1].Layout)
		advice := fmt.Sprintf(
			"serve %q with different layouts, which share no pages (%s); configure them alike, unless this is "+
				"intended or an upgrade is in progress",
			key.model, strings.Join(differences[:min(len(differences), maxDifferences)], "; "))
		if names := differentSettings(pair[0], pair[1]); names != "" {
			advice += fmt.Sprintf("; they differ in the settings %s; if one cannot change a page, list it in the "+
				"engines' KVTIER_HARMLESS_SETTINGS", names)
		}
		findings = append(findings,
			Finding{key.tenant, tier.ModelName(pair[0].Model), kvtierv1.Cause_CAUSE_LAYOUT_MISMATCH, advice})
	}
	return findings
}

// differentSettings names the settings that separate two layouts, or returns "".
func differentSettings(a, b *usedLayout) string {
	if a.Revision == b.Revision {
		return "" // settings are part of the revision
	}

	var names []string
	for name, digest := range a.settings {
		if other, ok := b.settings[name]; !ok || other != digest {
			names = append(names, name)
		}
	}
	for name := range b.settings {
		if _, ok := a.settings[name]; !ok {
			names = append(names, name)
		}
	}

	slices.Sort(names)
	if omitted := len(names) - maxNamedSettings; omitted > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNamedSettings], ", "), omitted)
	}
	return strings.Join(names, ", ")
}

// findSplit returns two layouts of different engines, or nils. It prefers two of the same rank and pool, all of
// whose differences matter.
func findSplit(layouts []*usedLayout) (pair [2]*usedLayout) {
	for i, a := range layouts {
		for _, b := range layouts[i+1:] {
			isAlike := a.EngineLayout == b.EngineLayout
			if (isAlike || pair[0] == nil) && !mayBeOfOneEngine(a, b) {
				if pair = [2]*usedLayout{a, b}; isAlike {
					return pair
				}
			}
		}
	}
	return pair
}

// mayBeOfOneEngine reports whether one process uses both layouts, or they are of different ranks with equal settings.
func mayBeOfOneEngine(a, b *usedLayout) bool {
	haveSameSettings := a.Model == b.Model && a.Revision == b.Revision && a.EngineEpoch == b.EngineEpoch &&
		a.TP == b.TP && a.PP == b.PP && a.CP == b.CP && a.HashAlgorithm == b.HashAlgorithm && a.HashSeed == b.HashSeed
	if haveSameSettings && a.rank != b.rank && a.rank != "" && b.rank != "" {
		return true
	}
	for engine := range a.engines {
		if b.engines[engine] {
			return true
		}
	}
	return false
}
