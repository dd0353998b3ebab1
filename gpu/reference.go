package gpu

import "math"

// Reference computes the attention in float64, as the ground truth for all kernels. q holds Q, and
// pool starts at page 0. a must be valid. The result has shape [batch][QHeads][ValueDim].
func (a *Attention) Reference(q, pool []byte) []float64 {
	out := make([]float64, a.Batch()*a.QHeads*a.ValueDim)
	group := a.QHeads / a.KVHeads
	query := make([]float64, a.HeadDim)
	for seq := range a.SeqLens {
		for h := range a.QHeads {
			row := seq*a.QHeads + h
			for d := range query {
				query[d] = float64(a.QType.Load(q[(row*a.HeadDim+d)*a.QType.Size():]))
			}
			a.referenceHead(out[row*a.ValueDim:][:a.ValueDim], query, pool, seq, h/group)
		}
	}
	return out
}

// referenceHead computes the output of one query head of sequence seq, which reads KV head head.
func (a *Attention) referenceHead(out, query []float64, pool []byte, seq, head int) {
	start := a.Start(seq)
	n := int(a.SeqLens[seq])
	size := int64(a.Type.Size())
	if n == 0 {
		return
	}

	// Scaled and capped dot products of the query with each K row.
	scores := make([]float64, n-start)
	maxScore := math.Inf(-1)
	for i := range scores {
		k, _ := a.Row(a.Table[seq*a.MaxPages+(start+i)/a.Tokens], (start+i)%a.Tokens, head)
		var score float64
		for d, x := range query {
			score += x * float64(a.Type.Load(pool[k+int64(d)*size:]))
		}
		score *= float64(a.ScaleOrDefault())
		if c := float64(a.SoftCap); c != 0 {
			score = c * math.Tanh(score/c)
		}
		scores[i] = score
		maxScore = math.Max(maxScore, score)
	}

	// Softmax-weighted sum of the V rows.
	var sum float64
	for i := range scores {
		// Subtracting the maximum score keeps the exponential from overflowing.
		weight := math.Exp(scores[i] - maxScore)
		sum += weight
		_, v := a.Row(a.Table[seq*a.MaxPages+(start+i)/a.Tokens], (start+i)%a.Tokens, head)
		for d := range out {
			out[d] += weight * float64(a.Type.Load(pool[v+int64(d)*size:]))
		}
	}

	for d := range out {
		out[d] /= sum
	}
}

// RelativeError returns ‖got − want‖₂ / ‖want‖₂, where got holds FP32 elements. Positions where
// both are non-finite are ignored. An unexpected NaN in got makes the result NaN.
func RelativeError(got []byte, want []float64) float64 {
	var diff, norm float64
	for i, w := range want {
		g := float64(FP32.Load(got[4*i:]))
		if (math.IsNaN(w) || math.IsInf(w, 0)) && (math.IsNaN(g) || math.IsInf(g, 0)) {
			continue
		}
		diff += (g - w) * (g - w)
		norm += w * w
	}

	if norm == 0 {
		return math.Sqrt(diff)
	}
	return math.Sqrt(diff / norm)
}
