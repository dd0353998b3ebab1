// Package attn is the host device's kernel for paged decode attention. It reads K and V in place
// through a block table, as a GPU kernel would. It exists to check that path without a GPU, and is
// not tuned for speed.
package attn

import (
	"math"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/gpu"
)

// Decode computes a on up to workers goroutines, and returns when out is complete. q, pool and out
// are the memory at a.Q, a.Pool and a.Out. a must be valid, and pool must cover a.Spans.
//
// Work is divided by sequence and KV head, so a.Splits has no effect.
func Decode(a *gpu.Attention, workers int, q, pool, out []byte) {
	var group errgroup.Group
	group.SetLimit(workers)
	for seq := range a.Batch() {
		for kvHead := range a.KVHeads {
			group.Go(func() error {
				attend(a, seq, kvHead, q, pool, out)
				return nil
			})
		}
	}
	_ = group.Wait() // attend cannot fail
}

// attend writes the output of the query heads that share one KV head of a sequence. It reads each
// K and V row once.
func attend(a *gpu.Attention, seq, kvHead int, q, pool, out []byte) {
	heads := make([]queryHead, a.QHeads/a.KVHeads)
	firstRow := seq*a.QHeads + kvHead*len(heads)
	rowBytes := a.ValueDim * gpu.FP32.Size()
	out = out[firstRow*rowBytes:][:len(heads)*rowBytes]
	if a.SeqLens[seq] == 0 {
		clear(out)
		return
	}

	for i := range heads {
		heads[i] = queryHead{query: make([]float32, a.HeadDim), maxScore: noScoreYet, sum: make([]float64, a.ValueDim)}
		a.QType.LoadAll(heads[i].query, q[(firstRow+i)*a.HeadDim*a.QType.Size():])
	}

	key, value := make([]float32, a.HeadDim), make([]float32, a.ValueDim)
	for token := a.Start(seq); token < int(a.SeqLens[seq]); token++ {
		k, v := a.Row(a.Table[seq*a.MaxPages+token/a.Tokens], token%a.Tokens, kvHead)
		a.Type.LoadAll(key, pool[k:])
		a.Type.LoadAll(value, pool[v:])
		for i := range heads {
			heads[i].add(heads[i].score(a, key), value)
		}
	}

	for i, h := range heads {
		for d, x := range h.sum {
			gpu.FP32.Store(out[i*rowBytes+d*gpu.FP32.Size():], float32(x/h.totalWeight))
		}
	}
}

// noScoreYet is the initial running maximum. It is finite, because subtracting -Inf from a score of
// -Inf would give NaN.
const noScoreYet = -1e30

// queryHead holds the online softmax of one query head. As in FlashAttention, weights are relative
// to the largest score so far, so that they cannot overflow.
type queryHead struct {
	query       []float32
	maxScore    float64
	totalWeight float64
	sum         []float64 // weighted sum of the V rows
}

// score returns the scaled and capped dot product of the query with a K row.
func (h *queryHead) score(a *gpu.Attention, key []float32) float64 {
	var score float64
	for d, x := range h.query {
		score += float64(x) * float64(key[d])
	}
	score *= float64(a.ScaleOrDefault())
	if limit := float64(a.SoftCap); limit != 0 {
		score = limit * math.Tanh(score/limit)
	}
	return score
}

// add accumulates one token's V row.
func (h *queryHead) add(score float64, value []float32) {
	// A new maximum scales down everything that was added before it.
	if score > h.maxScore {
		correction := math.Exp(h.maxScore - score)
		h.maxScore = score
		h.totalWeight *= correction
		for d := range h.sum {
			h.sum[d] *= correction
		}
	}

	weight := math.Exp(score - h.maxScore)
	h.totalWeight += weight
	for d, x := range value {
		h.sum[d] += weight * float64(x)
	}
}
