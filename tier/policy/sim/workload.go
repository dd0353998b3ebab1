package sim

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
)

// Workload describes generated traffic: conversations that start with a shared prompt and send
// their growing history with every turn.
//
// The parameters of Chat and Agent are rounded from public traces, and then adjusted until LRU's
// hit rates match. Never adjust them in favour of a policy, because the workloads are used to
// judge policies.
type Workload struct {
	Conversations int
	ArrivalMS     int64 // mean time between the starts of conversations, at least 1

	SharedPrompts      int   // number of system prompts, at least 1
	SharedPromptTokens int64 // length of each

	Turns        LogNormal // requests in a conversation, including its branches
	FirstTokens  LogNormal // the first message, with its attachments
	TurnTokens   LogNormal // a later message or tool result
	OutputTokens LogNormal // a reply, which becomes part of the next prompt
	PauseMS      LogNormal // time between turns

	// BranchChance is the probability that a turn is followed by a branch from an earlier point of
	// the history, as after an edit or the start of a subagent.
	BranchChance float64

	// A history that exceeds ContextTokens is compacted to the shared prompt and a summary.
	ContextTokens int64
	SummaryTokens LogNormal
}

// Chat returns an hour of a chat service: many short conversations, most of which have one turn.
func Chat() Workload {
	return Workload{
		Conversations:      7400,
		ArrivalMS:          480,
		SharedPrompts:      1,
		SharedPromptTokens: 512,
		Turns:              LogNormal{Median: 1, P90: 2.9},
		FirstTokens:        LogNormal{Median: 5800, P90: 26_000},
		TurnTokens:         LogNormal{Median: 200, P90: 3000},
		OutputTokens:       LogNormal{Median: 300, P90: 600},
		PauseMS:            LogNormal{Median: 140_000, P90: 320_000},
		BranchChance:       0.15,
		ContextTokens:      128_000,
		SummaryTokens:      LogNormal{Median: 7000, P90: 14_000},
	}
}

// Agent returns a few hours of coding agents: long conversations with short pauses, whose prompts
// are almost entirely reusable.
func Agent() Workload {
	return Workload{
		Conversations:      240,
		ArrivalMS:          60_000,
		SharedPrompts:      4,
		SharedPromptTokens: 3000,
		Turns:              LogNormal{Median: 47, P90: 140},
		FirstTokens:        LogNormal{Median: 60_000, P90: 150_000},
		TurnTokens:         LogNormal{Median: 300, P90: 3000},
		OutputTokens:       LogNormal{Median: 250, P90: 870},
		PauseMS:            LogNormal{Median: 20_000, P90: 72_000},
		BranchChance:       0.02,
		ContextTokens:      200_000,
		SummaryTokens:      LogNormal{Median: 18_000, P90: 55_000},
	}
}

// LogNormal is a log-normal distribution of positive integers, given by its median and its 90th
// percentile.
type LogNormal struct{ Median, P90 float64 }

// at returns the value at the quantile u / 2^64.
//
// Rounding to an integer hides the last bits of the floating-point functions, which differ between
// architectures. Everything else in a workload is computed exactly.
func (d LogNormal) at(u uint64) int64 {
	// Leave out the outer 0.1% on each side, so that no single draw dominates a workload.
	centered := 0.998 * float64(int64(u-1<<63)) / (1 << 63)
	exponent := math.Erfinv(centered) / math.Erfinv(0.8)
	return max(1, int64(math.Round(d.Median*math.Pow(d.P90/d.Median, exponent))))
}

// Generate returns the workload's requests for a seed, in blocks of blockTokens (at least 1). The
// block size affects neither times nor token counts. As in an engine, a prompt's partial last block
// has no ID. Requests share the memory of their Blocks, which keeps small blocks affordable.
func (w Workload) Generate(seed uint64, blockTokens int64) Trace {
	g := generator{Workload: w, random: rand.New(rand.NewPCG(seed, 0)), blockTokens: blockTokens}
	prompts := make([]history, w.SharedPrompts)
	for i := range prompts {
		prompts[i] = g.extend(history{}, w.SharedPromptTokens)
	}

	// The load depends mostly on the sizes of a few large conversations. Stepping through the
	// quantiles by irrational fractions spreads those evenly, so that all seeds give similar hit rates.
	const goldenRatio, sqrt2 = 0x9e3779b97f4a7c15, 0x6a09e667f3bcc909 // fractional parts, times 2^64
	turns, firstTokens := g.random.Uint64(), g.random.Uint64()
	for i := range int64(w.Conversations) {
		turns += goldenRatio
		firstTokens += sqrt2
		prompt := prompts[g.random.IntN(len(prompts))]
		tokens := min(w.FirstTokens.at(firstTokens), w.ContextTokens-prompt.tokens)
		startMS := i*w.ArrivalMS + g.random.Int64N(w.ArrivalMS)
		g.converse(g.extend(prompt.prefix(prompt.tokens, blockTokens), tokens), startMS, w.Turns.at(turns))
	}

	slices.SortStableFunc(g.requests, func(a, b Request) int { return cmp.Compare(a.Timestamp, b.Timestamp) })
	return Trace{Requests: g.requests, BlockTokens: blockTokens}
}

// history is a sequence of tokens, with the IDs of its full blocks.
type history struct {
	tokens int64
	blocks []uint64
}

// prefix returns the first tokens of h. Extending the result does not affect h.
func (h history) prefix(tokens, blockTokens int64) history {
	return history{tokens: tokens, blocks: slices.Clip(h.blocks[:tokens/blockTokens])}
}

// generator holds the state of one call of Generate.
type generator struct {
	Workload
	random      *rand.Rand
	blockTokens int64
	nextBlock   uint64
	requests    []Request
}

func (g *generator) draw(d LogNormal) int64 { return d.at(g.random.Uint64()) }

// extend returns h followed by tokens that no other history has.
func (g *generator) extend(h history, tokens int64) history {
	h.tokens += tokens
	for int64(len(h.blocks)) < h.tokens/g.blockTokens {
		h.blocks = append(h.blocks, g.nextBlock)
		g.nextBlock++
	}
	return h
}

// converse adds the requests of a conversation whose first prompt is h, and those of its branches.
func (g *generator) converse(h history, nowMS, turns int64) {
	for turns > 0 {
		if h.tokens > g.ContextTokens {
			summary := min(g.draw(g.SummaryTokens), g.ContextTokens-g.SharedPromptTokens)
			h = g.extend(h.prefix(g.SharedPromptTokens, g.blockTokens), summary)
		}

		output := g.draw(g.OutputTokens)
		g.requests = append(g.requests, Request{
			Timestamp:    float64(nowMS),
			InputTokens:  h.tokens,
			OutputTokens: output,
			Blocks:       slices.Clip(h.blocks),
			BlockTokens:  g.blockTokens,
		})
		turns--

		// A branch rewrites the history from a random point on, and takes some of the remaining
		// turns. If it takes all, the original is abandoned.
		if turns > 0 && g.random.Float64() < g.BranchChance {
			kept := g.SharedPromptTokens + g.random.Int64N(h.tokens-g.SharedPromptTokens+1)
			branch := g.extend(h.prefix(kept, g.blockTokens), h.tokens-kept+g.draw(g.TurnTokens))
			branchTurns := 1 + g.random.Int64N(turns)
			g.converse(branch, nowMS+g.draw(g.PauseMS), branchTurns)
			turns -= branchTurns
		}

		h = g.extend(h, output+g.draw(g.TurnTokens))
		nowMS += g.draw(g.PauseMS)
	}
}
