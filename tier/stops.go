package tier

import (
	"cmp"
	"slices"
)

// This file finds a position at which most of a model's prompts stop matching the cache. A client that changes a
// token there in each request loses every later hit, although no counter shows an eviction or an error.

const (
	// stopLogSize is the number of prompts that are remembered for each model.
	stopLogSize = 256
	// minPromptsForCommonStop is the fewest of them from which a conclusion is drawn.
	minPromptsForCommonStop = 16

	// Two positions are about the same if they differ by a tenth, or by minStopTolerance tokens. Clients put text
	// of varying length, such as a directory's name, before the part that changes.
	stopToleranceDivisor = 10
	minStopTolerance     = 128
)

// promptStop says where a prompt stopped matching the cache, and how much of it came after that. Both are in tokens.
// It is the zero value for a prompt that hit in full, or whose miss has a known cause, such as an eviction.
type promptStop struct{ position, missed int64 }

// stopLog is a ring buffer of a model's latest prompts. Guarded by the indexLock.
type stopLog struct {
	entries []promptStop
	oldest  int
}

func (l *stopLog) add(stop promptStop) {
	if len(l.entries) < stopLogSize {
		l.entries = append(l.entries, stop)
		return
	}
	l.entries[l.oldest] = stop
	l.oldest = (l.oldest + 1) % stopLogSize
}

// CommonStop reports that most of a model's latest prompts stop matching the cache at about the same position.
type CommonStop struct {
	Tenant string
	Model  string // as in ModelTraffic

	// The median of the positions, in tokens. A position is the start of a prompt's first absent block.
	Token int64
	// The prompts that stop there, and all that were examined.
	Stopped, Prompts int
}

// CommonStops returns the CommonStop of each model that has one, in order of tenant and model.
func (h *Hierarchy) CommonStops() (all []CommonStop) {
	logs := map[[2]string][]promptStop{}
	h.mu.Lock()
	for _, t := range h.namespaces.tenants {
		for name, model := range t.models {
			logs[[2]string{t.name, name}] = slices.Clone(model.stops.entries)
		}
	}
	h.mu.Unlock()

	for key, prompts := range logs {
		if common, exists := findCommonStop(prompts); exists {
			common.Tenant, common.Model = key[0], key[1]
			all = append(all, common)
		}
	}
	slices.SortFunc(all, func(a, b CommonStop) int {
		return cmp.Or(cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.Model, b.Model))
	})
	return all
}

// findCommonStop returns the position near which more than half of the prompts stop. It overwrites prompts.
func findCommonStop(prompts []promptStop) (common CommonStop, exists bool) {
	common.Prompts = len(prompts)
	stops := slices.DeleteFunc(prompts, func(stop promptStop) bool { return stop.missed == 0 })
	if common.Prompts < minPromptsForCommonStop || len(stops) == 0 {
		return common, false
	}

	// If a majority stops close together, the median is one of them.
	slices.SortFunc(stops, func(a, b promptStop) int { return cmp.Compare(a.position, b.position) })
	common.Token = stops[len(stops)/2].position
	tolerance := max(common.Token/stopToleranceDivisor, minStopTolerance)

	for _, stop := range stops {
		// The turns of a healthy conversation also stop close together once it is long. But each stops where the
		// previous one ended, so they are as far apart as they are long.
		distance := max(stop.position-common.Token, common.Token-stop.position)
		if distance <= min(tolerance, stop.missed/2) {
			common.Stopped++
		}
	}
	return common, 2*common.Stopped > common.Prompts
}
