package cluster_test

import (
	"container/list"
	"flag"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

var windowSamples = flag.Int("window-samples", 1,
	"judge TestWindowedPrefill by the median of 1 or 3 samples; with all cases, each takes about five minutes")

// windowedStudy is a replay of a windowed model's traffic on nodes without disks.
type windowedStudy struct {
	name    string
	traffic trafficSource
	nodes   int
	ramMiB  int64 // of all nodes together

	isSticky         bool // a conversation stays on its node; otherwise the nodes take turns
	savesEveryWindow bool

	// Bounds, of which those that are 0 do not apply.
	overMinimum  float64 // prefill, over that with an unlimited cache of every window
	overMooncake float64 // prefill, over that of a mooncakeModel with the same space
	savedShare   float64 // saved pages, over all pages of the computed blocks
}

func TestWindowedPrefill(t *testing.T) {
	testutil.SkipIfShort(t)

	const ample = 1024 // MiB; nothing is evicted
	var (
		system    = chatStyle{systemPrompts: 12}.generate
		edits     = chatStyle{retryChance: 0.25}.generate
		reasoning = chatStyle{dropsReasoning: true}.generate
		template  = chatStyle{dropsReasoning: true, templateTokens: 4}.generate
	)
	for _, study := range testutil.StudyCases([]windowedStudy{
		{name: "three/agents", traffic: agentTrace, nodes: 3, ramMiB: 15, overMooncake: 0.90},
		{name: "ample/chat", traffic: chatTrace, nodes: 1, ramMiB: ample, overMinimum: 1.05},
		{name: "ample/synthetic", traffic: syntheticTrace, nodes: 1, ramMiB: ample, overMinimum: 1.05},
		{name: "ample/documents", traffic: documentQuestions, nodes: 1, ramMiB: ample, overMinimum: 1.05},

		{name: "one/chat", traffic: chatTrace, nodes: 1, ramMiB: 30, overMooncake: 1.05, savedShare: 1.0 / 3},
		{name: "one/chat_roomy", traffic: chatTrace, nodes: 1, ramMiB: 150, overMooncake: 1.05},
		{name: "one/agents", traffic: agentTrace, nodes: 1, ramMiB: 15, overMooncake: 0.90, savedShare: 1.0 / 3},
		{name: "one/documents", traffic: documentQuestions, nodes: 1, ramMiB: 48, overMinimum: 1.10},

		{name: "three/agents_sticky", traffic: agentTrace, nodes: 3, ramMiB: 15, isSticky: true, overMooncake: 0.90},

		// The bounds above are requirements. Those below are 5 to 10% above measured results, some
		// of which are losses, and only detect regressions.
		{name: "one/system_prompts", traffic: system, nodes: 1, ramMiB: 30, overMooncake: 0.80},
		{name: "one/edits", traffic: edits, nodes: 1, ramMiB: 48, overMooncake: 1.05},
		{name: "one/reasoning", traffic: reasoning, nodes: 1, ramMiB: 48, overMooncake: 1.20},
		{name: "one/template", traffic: template, nodes: 1, ramMiB: 48, overMooncake: 1.15},
		{name: "one/all_windows", traffic: reasoning, nodes: 1, ramMiB: 48, savesEveryWindow: true, overMooncake: 1.20},

		{name: "three/chat", traffic: chatTrace, nodes: 3, ramMiB: 30, overMooncake: 1.10},
		{name: "three/documents", traffic: documentQuestions, nodes: 3, ramMiB: 48, overMinimum: 1.20},
		{name: "three/system_prompts", traffic: system, nodes: 3, ramMiB: 30, overMooncake: 1.20},
		{name: "three/edits", traffic: edits, nodes: 3, ramMiB: 48, overMooncake: 1.10},
		{name: "three/reasoning", traffic: reasoning, nodes: 3, ramMiB: 48, overMooncake: 1.25},
		{name: "three/template", traffic: template, nodes: 3, ramMiB: 48, overMooncake: 1.20},
	}) {
		t.Run(study.name, study.run)
	}
}

func (s windowedStudy) run(t *testing.T) {
	samples := min(max(*windowSamples, 1), maxSamples)

	var overMinimum, overMooncake, savedShares []float64
	for sample := range samples {
		requests := s.traffic(t, sample)
		mooncake := &mooncakeModel{
			blockTokens: requests.blockTokens,
			freePages:   int(s.ramMiB << 20 / pageBytes),
			stored:      map[mooncakeKey]*list.Element{},
		}
		prefill, savedShare := s.replay(t, requests)
		overMinimum = append(overMinimum, prefill/requests.minimumPrefill())
		overMooncake = append(overMooncake, prefill/requests.prefill(mooncake.serve))
		savedShares = append(savedShares, savedShare)
	}

	check := func(what string, values []float64, bound float64) {
		median := slices.Sorted(slices.Values(values))[samples/2]
		t.Logf("%s: %.3f, the median of %.3f", what, median, values)
		if bound > 0 && median > bound {
			t.Errorf("%s is %.3f, want at most %.2f", what, median, bound)
		}
	}
	check("prefill over the minimum", overMinimum, s.overMinimum)
	check("prefill over Mooncake's", overMooncake, s.overMooncake)
	check("the share of saved pages", savedShares, s.savedShare)
}

// replay serves the requests on real nodes. It returns the prefill, and the share of computed pages that were saved.
func (s windowedStudy) replay(t *testing.T, requests traffic) (prefill, savedShare float64) {
	t.Helper()
	configure := func(tc *testCluster) {
		tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = s.ramMiB/int64(s.nodes), 0, 1<<30
		tc.useGemmaLayout(requests.blockTokens)
	}
	withCluster(t, s.nodes, configure, func(_ *testing.T, tc *testCluster) {
		connector := connectorModel{blockTokens: requests.blockTokens, savesEveryWindow: s.savesEveryWindow}
		turn, computedPages := 0, 0
		prefill = requests.prefill(func(p prompt) int {
			connector.node = tc.Nodes[turn%s.nodes]
			if s.isSticky {
				connector.node = tc.Nodes[p.conversation%uint64(s.nodes)]
			}
			turn++

			hit := connector.serve(p)
			computedPages += (len(p.hashes) - hit) * hybridParts.Len()
			time.Sleep(100 * time.Millisecond)
			return hit
		})
		savedShare = float64(connector.savedPages) / float64(computedPages)
	})
	return prefill, savedShare
}

// prefill returns the prompt tokens that are computed after the warm-up. serve returns the blocks that hit.
func (tr traffic) prefill(serve func(prompt) int) (tokens float64) {
	for i, p := range tr.prompts {
		hit := serve(p)
		if i >= tr.warmUp {
			tokens += float64(p.tokens - hit*tr.blockTokens)
		}
	}
	return tokens
}

// minimumPrefill returns the prefill with an unlimited cache that has every window.
func (tr traffic) minimumPrefill() float64 {
	seen := map[paging.BlockHash]bool{}
	return tr.prefill(func(p prompt) (hit int) {
		for hit < p.loadableBlocks(tr.blockTokens) && seen[p.hashes[hit]] {
			hit++
		}
		for _, hash := range p.hashes[hit:] {
			seen[hash] = true
		}
		return hit
	})
}
