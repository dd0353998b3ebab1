package attn

import (
	"math"
	"unsafe"

	"github.com/kvtier/kvtier/gpu"
)

const (
	blockTokens = 16 // tokens that one kernel call processes
	groupHeads  = 4  // query heads that one kernel call processes
	chunkElems  = 32 // elements of a row that are processed per step
)

// block is the argument of a kernel call, which adds 16 tokens to the softmax state of 4 query
// heads. The assembly reads its fields at fixed offsets.
type block struct {
	q            unsafe.Pointer // [HeadDim/32][4 heads][32] float32, scaled, in lane order
	k, v         unsafe.Pointer // row of the first of 16 tokens
	nextK, nextV uintptr        // prefetch addresses; need not be valid
	stride       int64          // bytes from token to token
	kChunks      int64          // HeadDim / 32
	vChunks      int64          // ValueDim / 32
	state        *float32       // see the offsets below
	bias         *[64]float32   // added to the scores: 0, or -Inf for padding tokens
	capIn, cap   float32        // 1 / cap, and the soft cap in base 2; cap 0 means none
	secondStream int64          // AVX2: offset of the second prefetch stream
	prefetchStep int64          // AVX2: prefetch step in bytes during the K pass
}

// Layout of the online softmax state of 4 query heads, as float32 offsets. As in FlashAttention, m
// is the running maximum, l the sum of weights and acc the weighted sum of V. m, l and the correction
// have 4 lanes per head, and lane i covers tokens i, i+4, i+8 and i+12. A head's m lanes are equal,
// and its l lanes are summed at the end. AVX2 uses 2 lanes and 8 rounds.
const (
	stateM    = 0   // largest score so far; with AVX2 it may be up to 8 less
	stateL    = 16  // sum of weights
	stateCorr = 32  // what l and acc were last multiplied by
	stateP    = 48  // scores, then weights: [4 rounds][4 heads][4 tokens]
	stateAcc  = 112 // weighted sum of V: [ValueDim/32][4 heads][32]
)

// noScoreYet is the initial running maximum. It is finite, because subtracting -Inf from a score of
// -Inf would give NaN.
const noScoreYet = -1e30

// stateFloats returns the length of one softmax state.
func stateFloats(valueDim int) int { return stateAcc + groupHeads*valueDim }

// Masks for 4 and 2 lanes, indexed by the number of valid tokens.
var bias4, bias2 = newBias(4), newBias(2)

// newBias returns, for each number of valid tokens, the bias that masks the remaining tokens.
func newBias(lanes int) (b [blockTokens + 1][64]float32) {
	for n := range b {
		for i := range b[n] {
			if token := i/(groupHeads*lanes)*lanes + i%lanes; token >= n {
				b[n][i] = float32(math.Inf(-1))
			}
		}
	}
	return b
}

// ISA selects the instruction set of the kernels.
type ISA uint8

// Instruction sets.
const (
	Portable ISA = iota // Go
	AVX2                // with FMA and F16C
	AVX512              // F, BW, DQ and VL
)

func (i ISA) String() string { return [...]string{"portable", "avx2", "avx512"}[i] }

// laneOrder is the element order of a 32-element chunk in q and acc. The bf16 kernels separate even and
// odd elements within groups of 32 (AVX-512) or 16 (AVX2). The value is half the group size, or 0
// for natural order.
type laneOrder uint8

func laneOrderOf(isa ISA, t gpu.DType) laneOrder {
	if t == gpu.BF16 {
		return [...]laneOrder{0, 8, 16}[isa]
	}
	return 0
}

// toLanes stores f*src in dst, converting to lane order.
func (o laneOrder) toLanes(dst, src *[chunkElems]float32, f float32) {
	if o == 0 {
		for i := range dst {
			dst[i] = f * src[i]
		}
		return
	}

	for pos := laneOrder(0); pos < chunkElems; pos += 2 * o {
		for i := range o {
			dst[(pos+i)%chunkElems] = f * src[(pos+2*i)%chunkElems]
			dst[(pos+i+o)%chunkElems] = f * src[(pos+2*i+1)%chunkElems]
		}
	}
}

// addFromLanes adds f*src to dst, converting from lane order.
func (o laneOrder) addFromLanes(dst, src *[chunkElems]float32, f float32) {
	if o == 0 {
		for i := range dst {
			dst[i] += f * src[i]
		}
		return
	}

	for pos := laneOrder(0); pos < chunkElems; pos += 2 * o {
		for i := range o {
			dst[(pos+2*i)%chunkElems] += f * src[(pos+i)%chunkElems]
			dst[(pos+2*i+1)%chunkElems] += f * src[(pos+i+o)%chunkElems]
		}
	}
}

// blockPortable is the block function in Go.
func blockPortable[T element](b *block) {
	state := unsafe.Slice(b.state, stateFloats(int(b.vChunks)*chunkElems))
	q := unsafe.Slice((*float32)(b.q), int(b.kChunks)*chunkElems*groupHeads)

	// Scores: q · k for each token and head.
	for token := range blockTokens {
		row := unsafe.Slice((*T)(unsafe.Add(b.k, int64(token)*b.stride)), b.kChunks*chunkElems)
		for h := range groupHeads {
			var sum [4]float32
			for d := 0; d < len(row); d += 4 {
				w := q[d/chunkElems*chunkElems*groupHeads+h*chunkElems+d%chunkElems:]
				for i := range sum {
					sum[i] += w[i] * row[d+i].float()
				}
			}
			state[stateP+token/4*16+h*4+token%4] = sum[0] + sum[1] + (sum[2] + sum[3])
		}
	}

	softmaxPortable(b, state)

	// Rescale the accumulator to the new maximum, then add the weighted V rows.
	acc := state[stateAcc:]
	for i := range acc {
		acc[i] *= state[stateCorr+i/chunkElems%groupHeads*4]
	}

	for token := range blockTokens {
		row := unsafe.Slice((*T)(unsafe.Add(b.v, int64(token)*b.stride)), b.vChunks*chunkElems)
		for h := range groupHeads {
			p := state[stateP+token/4*16+h*4+token%4]
			for d := range row {
				acc[d/chunkElems*chunkElems*groupHeads+h*chunkElems+d%chunkElems] += p * row[d].float()
			}
		}
	}
}

// softmaxPortable turns a block's scores into weights, and updates m, l and the correction.
func softmaxPortable(b *block, state []float32) {
	// Apply the soft cap before the bias, so that padding tokens keep a score of -Inf.
	scores := state[stateP : stateP+64]
	for i := range scores {
		if b.cap != 0 {
			scores[i] = b.cap * float32(math.Tanh(float64(scores[i]*b.capIn)))
		}
		scores[i] += b.bias[i]
	}

	for h := range groupHeads {
		m := state[stateM+4*h]
		for i := range blockTokens {
			if s := scores[i/4*16+h*4+i%4]; s > m {
				m = s
			}
		}

		// The maximum may have grown, so scale down the running sum before adding the new weights.
		// The correction is saved for the caller, which applies it to the accumulator.
		for lane := range 4 {
			pos := 4*h + lane
			corr := exp2(state[stateM+pos] - m)
			state[stateM+pos], state[stateCorr+pos] = m, corr
			l := state[stateL+pos] * corr
			for r := range 4 {
				p := exp2(scores[r*16+pos] - m)
				scores[r*16+pos] = p
				l += p
			}
			state[stateL+pos] = l
		}
	}
}

func exp2(x float32) float32 { return float32(math.Exp2(float64(x))) }

// element is a K or V element in memory.
type element interface {
	bf16 | fp16 | fp32
	float() float32
}

type (
	bf16 uint16
	fp16 uint16
	fp32 float32
)

func (x bf16) float() float32 { return math.Float32frombits(uint32(x) << 16) }
func (x fp32) float() float32 { return float32(x) }
func (x fp16) float() float32 {
	return gpu.FP16.Load([]byte{byte(x), byte(x >> 8)})
}
