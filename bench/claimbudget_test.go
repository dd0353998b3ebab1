package bench

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/claimset"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

const (
	simulatedNodes      = 64
	llamaBlockBytes     = 8 * 640 << 10           // Llama-70B: 8 ranks with pages of 640 KiB
	blocksPerNode       = 30e12 / llamaBlockBytes // 30 TB
	blocksPerTraceBlock = 512 / 16                // a block of the trace has 512 tokens, and a real one 16
)

// BenchmarkClaimBudget simulates the hit rate of a large cluster under several claim budgets. A
// claim is a directory record that a node holds a block; peers cannot find unclaimed blocks.
//
// The trace is too small to load 64 nodes. The cluster's traffic is modeled as independent copies
// of it, so one copy is replayed against its fraction of the storage and of the budget.
func BenchmarkClaimBudget(b *testing.B) {
	trace, err := OpenTrace(testutil.PublicTrace(b, "conversation_trace.jsonl"), 0, 0)
	if err != nil {
		b.Fatal(err)
	}

	requests := trace.Requests
	var tokens int64
	for _, r := range requests {
		tokens += r.InputTokens
	}
	traceRate := float64(tokens) * 1000 / (requests[len(requests)-1].Timestamp - requests[0].Timestamp)

	for _, routing := range []string{"random", "sticky"} {
		for _, nodeRate := range []float64{2500, 10_000, 40_000} {
			b.Run(fmt.Sprintf("routing=%s/tokens_per_second=%.0f", routing, nodeRate), func(b *testing.B) {
				// nodeRate is in tokens per second. scale is the number of real blocks that one block
				// of the replayed copy stands for.
				scale := nodeRate * simulatedNodes / traceRate * blocksPerTraceBlock
				for b.Loop() {
					for name, budget := range map[string]float64{
						"none":      0,
						"default":   config.DefaultMaxClaims,
						"4x":        4 * config.DefaultMaxClaims,
						"unlimited": math.MaxInt32,
					} {
						claimsPerNode := budget * 31 / 32 / simulatedNodes // nodes leave some slack
						capacity, maxClaims := int64(blocksPerNode/scale), int64(claimsPerNode/scale)
						rate := simulateClaims(requests, routing == "sticky", capacity, maxClaims)
						b.ReportMetric(rate, "hit-rate-"+name)
					}
				}
			})
		}
	}
}

// simulateClaims returns the prefix hit rate. A block is available if the serving node stores it or
// any node claims it. Each node stores up to capacity blocks and claims up to maxClaims of them,
// keeping the most recently used. If sticky is set, all requests of a conversation go to one node.
func simulateClaims(requests []sim.Request, sticky bool, capacity, maxClaims int64) float64 {
	claimants := map[ids.BlockKey]int{}
	var stored, claimed [simulatedNodes]*claimset.Set
	for node := range simulatedNodes {
		claimed[node] = claimset.New(maxClaims, func(k ids.BlockKey) { claimants[k]-- })
		stored[node] = claimset.New(capacity, claimed[node].Remove)
	}

	random := rand.New(rand.NewPCG(1, 2))
	var hits, blocks int
	for now, r := range requests {
		// The first block is a common system prompt, so the second identifies the conversation.
		node := random.IntN(simulatedNodes)
		if sticky && len(r.Blocks) > 1 {
			node = int(r.Blocks[1] % simulatedNodes)
		}

		// A block hits only if all earlier blocks of the request hit. Hit or not, the serving
		// node then stores it.
		inPrefix := true
		for position, id := range r.Blocks {
			var key ids.BlockKey
			binary.LittleEndian.PutUint64(key[:], id)
			inPrefix = inPrefix && (stored[node].Has(key) || claimants[key] > 0)
			if inPrefix {
				hits++
			}
			blocks++

			rank := claimset.Rank{LastUsed: uint32(now), Position: uint32(position)}
			wasClaimed := claimed[node].Has(key)
			if stored[node].Offer(key, rank, 1) && claimed[node].Offer(key, rank, 1) && !wasClaimed {
				claimants[key]++
			}
		}
	}
	return float64(hits) / float64(blocks)
}
