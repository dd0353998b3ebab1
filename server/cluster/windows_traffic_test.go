package cluster_test

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// This file has the requests that windows_workload_test.go replays.

// traffic is a sequence of requests. Each prompt's hashes cover its whole blocks, and those of its reply if that is
// known.
type traffic struct {
	prompts     []prompt
	warmUp      int // that many prompts fill the caches, and are not counted
	blockTokens int
}

const maxSamples = 3

// trafficSource returns a sample of some traffic. sample, below maxSamples, is a seed or selects a part of a trace.
type trafficSource func(t *testing.T, sample int) traffic

func chatTrace(t *testing.T, sample int) traffic {
	t.Helper()
	return trafficOf(publicTrace(t, "conversation_trace.jsonl")[3000*sample:][:6000], 1500, 512)
}

// syntheticTrace is too short for several samples.
func syntheticTrace(t *testing.T, _ int) traffic {
	t.Helper()
	return trafficOf(publicTrace(t, "synthetic_500.jsonl"), 125, 512)
}

// agentTrace counts from the same requests as the windowed cases of "make bench-cluster".
func agentTrace(t *testing.T, sample int) traffic {
	t.Helper()
	const warmUp, counted, maxTokens = 600, 900, 256 << 10
	requests := slices.DeleteFunc(publicTrace(t, "agent_trace.jsonl.gz"), func(r sim.Request) bool {
		return r.InputTokens == 0 || r.InputTokens > maxTokens
	})
	start := [maxSamples]int{3000, 1500, 4500}[sample] // the first has the median load
	return trafficOf(requests[start-warmUp:start+counted], warmUp, 1024)
}

// trafficOf regroups the requests of a public trace into blocks of blockTokens.
func trafficOf(requests []sim.Request, warmUp, blockTokens int) traffic {
	const systemPromptBlocks = 4 // of the trace; the next block names the conversation
	group := blockTokens / sim.PublicBlockTokens

	result := traffic{warmUp: warmUp, blockTokens: blockTokens}
	for _, r := range requests {
		p := prompt{tokens: int(r.InputTokens)}
		if len(r.Blocks) > systemPromptBlocks {
			p.conversation = rand.NewPCG(r.Blocks[systemPromptBlocks], 0).Uint64()
		}

		// A hash covers its prefix, so the last one of a group identifies the group.
		hashes := hashesOf(r)
		for block := range p.tokens / blockTokens {
			p.hashes = append(p.hashes, hashes[(block+1)*group-1])
		}
		result.prompts = append(result.prompts, p)
	}
	return result
}

// documentQuestions asks four short questions about each long document, so requests fork just before their ends.
func documentQuestions(_ *testing.T, seed int) traffic {
	g := newChatGenerator(seed)
	return g.interleave(100, 2, func() (turns []prompt) {
		document := g.extend(text{}, 8000, 40_000)
		for range 4 {
			turn, _ := g.answer(g.ask(document))
			turns = append(turns, turn)
		}
		return turns
	})
}

// chatStyle says how generated conversations deviate from a history that only grows.
type chatStyle struct {
	systemPrompts  int     // if not 0, each conversation begins with one of so many long prompts
	retryChance    float64 // that a reply is discarded, to regenerate it or to edit the question
	dropsReasoning bool    // the history has a shorter text in place of each reply
	templateTokens int     // the tokens at a prompt's end that the history lacks; needs dropsReasoning
}

// generate is a trafficSource of conversations with eight turns.
func (style chatStyle) generate(_ *testing.T, seed int) traffic {
	g := newChatGenerator(seed)
	systemPrompts := make([]text, style.systemPrompts)
	for i := range systemPrompts {
		systemPrompts[i] = g.extend(text{}, 4000, 14_000)
	}

	return g.interleave(160, 4, func() (turns []prompt) {
		history := g.extend(text{}, 2000, 14_000)
		if len(systemPrompts) > 0 {
			history = systemPrompts[g.dice.IntN(len(systemPrompts))]
		}

		for range 8 {
			question := g.ask(history)
			if g.dice.Float64() < style.retryChance {
				discarded, _ := g.answer(question)
				turns = append(turns, discarded)
				if isEdited := g.dice.IntN(2) == 0; isEdited {
					question = g.ask(history)
				}
			}

			turn, answered := g.answer(g.extend(question, style.templateTokens, style.templateTokens))
			turns = append(turns, turn)
			history = answered
			if style.dropsReasoning {
				history = g.extend(question, 100, 500)
			}
		}
		return turns
	})
}

const generatedBlockTokens = 64

// text is a sequence of tokens, with the hashes of its whole blocks.
type text struct {
	tokens int
	hashes []paging.BlockHash
}

// chatGenerator composes conversations. Unlike sim.Workload, it gives the blocks of the replies too.
type chatGenerator struct {
	dice   *rand.Rand
	chains int // used so far; each extension of a text takes its hashes from a new one
}

func newChatGenerator(seed int) *chatGenerator {
	return &chatGenerator{dice: rand.New(rand.NewPCG(uint64(seed), 0))}
}

// extend returns prefix followed by minTokens to maxTokens tokens that no other text has.
func (g *chatGenerator) extend(prefix text, minTokens, maxTokens int) text {
	g.chains++
	tokens := prefix.tokens + minTokens + g.dice.IntN(maxTokens-minTokens+1)
	added := chain(g.chains, 0, tokens/generatedBlockTokens-len(prefix.hashes))
	return text{tokens: tokens, hashes: slices.Concat(prefix.hashes, added)}
}

func (g *chatGenerator) ask(history text) text { return g.extend(history, 20, 300) }

// answer returns the request for a question, and the question followed by its reply.
func (g *chatGenerator) answer(question text) (prompt, text) {
	answered := g.extend(question, 200, 1200)
	return prompt{tokens: question.tokens, hashes: answered.hashes}, answered
}

// interleave starts one conversation per unit of time, with random pauses of meanPause units between its turns.
func (g *chatGenerator) interleave(conversations int, meanPause float64, converse func() []prompt) traffic {
	type arrival struct {
		at     float64
		prompt prompt
	}
	var arrivals []arrival
	for conversation := range conversations {
		now := float64(conversation)
		for _, turn := range converse() {
			turn.conversation = uint64(conversation)
			arrivals = append(arrivals, arrival{at: now, prompt: turn})
			now += meanPause * g.dice.ExpFloat64()
		}
	}
	slices.SortStableFunc(arrivals, func(a, b arrival) int { return cmp.Compare(a.at, b.at) })

	// In the last tenth, ever fewer conversations compete for the space.
	result := traffic{warmUp: len(arrivals) / 4, blockTokens: generatedBlockTokens}
	for _, a := range arrivals[:len(arrivals)*9/10] {
		result.prompts = append(result.prompts, a.prompt)
	}
	return result
}
