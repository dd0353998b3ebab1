package tier

import (
	"cmp"
	"slices"
)

// This file finds a position at which the prompts that cause most of a model's missed tokens stop matching the cache.
// A client that changes a token there in each request loses every later hit, although no counter shows an eviction or
// an error.

const (
	// stopLogSize is the number of prompts that are remembered for each model.
	stopLogSize = 256
	// minPromptsForCommonStop is the fewest of them from which a conclusion is drawn.
	minPromptsForCommonStop = 16
	// minStoppedPrompts is the fewest that must stop at the position. A few long, new documents can cause most of the
	// missed tokens too, but are no pattern.
	minStoppedPrompts = 8

	// Two positions are about the same if they differ by a tenth, or by minStopTolerance tokens. Clients put text
	// of varying length, such as a directory's name, before the part that changes.
	stopToleranceDivisor = 10
	minStopTolerance     = 128
)

// promptStop says where a prompt stopped matching the cache. All fields are in tokens.
type promptStop struct {
	missed int64 // for any cause

	// The position, and how much of the prompt came after it. Both are 0 for a prompt that hit in full, or whose miss
	// has a known cause, such as an eviction.
	position, unmatched int64
}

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

// CommonStop reports that most of a model's latest missed tokens follow about the same position of their prompts.
type CommonStop struct {
	Tenant string
	Model  string // as in ModelTraffic

	// The median of the positions, weighted by their cost. A position is the start of a prompt's first absent block.
	Token int64
	// The prompts that stop there, and all that were examined.
	Stopped, Prompts int
	// The tokens that the former have missed, and all that the latter have missed.
	StoppedTokens, MissedTokens int64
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

// findCommonStop returns the position near which the prompts with more than half of the missed tokens stop. It
// overwrites prompts.
func findCommonStop(prompts []promptStop) (common CommonStop, exists bool) {
	common.Prompts = len(prompts)
	if common.Prompts < minPromptsForCommonStop {
		return common, false
	}

	for _, prompt := range prompts {
		common.MissedTokens += prompt.missed
	}

	// A prompt that stops at position 0 shares nothing with any other. Prompts that never repeat look like that, and
	// nothing is wrong with their client.
	stops := slices.DeleteFunc(prompts, func(stop promptStop) bool { return stop.unmatched == 0 || stop.position == 0 })

	// If the prompts with a majority of the tokens stop close together, the median is one of them.
	common.Token = weightedMedianPosition(stops)
	tolerance := max(common.Token/stopToleranceDivisor, minStopTolerance)

	for _, stop := range stops {
		// The turns of a healthy conversation also stop close together once it is long. But each stops where the
		// previous one ended, so they are as far apart as they are long.
		distance := max(stop.position-common.Token, common.Token-stop.position)
		if distance <= min(tolerance, stop.unmatched/2) {
			common.Stopped++
			common.StoppedTokens += stop.missed
		}
	}
	return common, common.Stopped >= minStoppedPrompts && 2*common.StoppedTokens > common.MissedTokens
}

// weightedMedianPosition returns the median of the positions, in which each counts once for every missed token.
// It sorts prompts.
func weightedMedianPosition(prompts []promptStop) int64 {
	var total, passed int64
	for _, stop := range prompts {
		total += stop.missed
	}

	slices.SortFunc(prompts, func(a, b promptStop) int { return cmp.Compare(a.position, b.position) })
	for _, stop := range prompts {
		passed += stop.missed
		if 2*passed > total {
			return stop.position
		}
	}
	return 0
}
