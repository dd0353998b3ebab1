package attn

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/gpu"
)

// attentionCase is an attention launch with its inputs and output in Go memory. Bytes of the pool
// that no sequence uses are NaN, so that reading them spoils the output.
type attentionCase struct {
	gpu.Attention
	q, pool, out []byte
}

// newAttentionCase returns a case with random queries, keys and values, qHeads query heads, and one
// sequence of each of the given lengths in tokens. Its pages are shuffled in the pool.
func newAttentionCase(r *rand.Rand, layout gpu.Layout, qHeads int, seqLens ...int32) *attentionCase {
	longest := int32(0)
	totalPages := 0
	for _, n := range seqLens {
		longest = max(longest, n)
		totalPages += (int(n) + layout.Tokens - 1) / layout.Tokens
	}

	c := &attentionCase{Attention: gpu.Attention{
		Layout:   layout,
		QHeads:   qHeads,
		QType:    gpu.FP32,
		Pages:    totalPages + 2,
		SeqLens:  seqLens,
		MaxPages: (int(longest) + layout.Tokens - 1) / layout.Tokens,
	}}

	c.Table = make([]int32, len(seqLens)*c.MaxPages)
	perm := r.Perm(c.Pages)
	c.pool = make([]byte, layout.PoolBytes(c.Pages))
	for i := range c.pool {
		c.pool[i] = 0xff
	}

	for seq, n := range seqLens {
		for i := range c.MaxPages {
			c.Table[seq*c.MaxPages+i] = invalidPage
		}

		for i := range (int(n) + layout.Tokens - 1) / layout.Tokens {
			c.Table[seq*c.MaxPages+i] = int32(perm[0])
			perm = perm[1:]
		}

		for token := range int(n) {
			for head := range layout.KVHeads {
				c.fillRow(r, seq, token, head)
			}
		}
	}

	c.q = make([]byte, c.QBytes())
	for i := range len(c.q) / 4 {
		gpu.FP32.Store(c.q[4*i:], float32(r.NormFloat64()))
	}
	c.out = make([]byte, c.OutBytes())
	return c
}

// fillRow stores a random key and value for one token and KV head of a sequence.
func (c *attentionCase) fillRow(r *rand.Rand, seq, token, head int) {
	k, v := c.kvRow(seq, token, head)
	for d := range c.HeadDim {
		c.Type.Store(k[d*c.Type.Size():], float32(r.NormFloat64()))
	}
	if c.ValueDim == c.HeadDim {
		for d := range c.ValueDim {
			c.Type.Store(v[d*c.Type.Size():], float32(r.NormFloat64()))
		}
	}
}

// kvRow returns the pool from the start of the key, and of the value, of one token and KV head of a
// sequence.
func (c *attentionCase) kvRow(seq, token, head int) (k, v []byte) {
	ko, vo := c.Row(c.Table[seq*c.MaxPages+token/c.Tokens], token%c.Tokens, head)
	return c.pool[ko:], c.pool[vo:]
}

// decode decodes into a NaN-filled output, which exposes unwritten elements.
func (c *attentionCase) decode(workers int) {
	for i := range c.out {
		c.out[i] = 0xff
	}
	Decode(&c.Attention, workers, c.q, c.pool, c.out)
}

// tolerance is the largest accepted relative error against the float64 reference.
const tolerance = 3e-6

// invalidPage fills the block table entries that the decoder must never read.
const invalidPage = -7

// check decodes and compares the output with want.
func (c *attentionCase) check(t *testing.T, name string, want []float64) {
	t.Helper()
	if err := c.Validate(); err != nil {
		t.Fatal(name, err)
	}
	c.decode(2)
	if got := gpu.RelativeError(c.out, want); !(got <= tolerance) {
		t.Errorf("%s: relative error %.2g, want <= %.2g", name, got, tolerance)
	}
}

func TestEveryTypeDimensionAndLayout(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for _, dim := range []int{64, 96, 128, 256} {
			for name, l := range map[string]gpu.Layout{
				"nhd": gpu.NHD(typ, 16, 2, dim), "hnd": gpu.HND(typ, 64, 2, dim), "packed": gpu.Packed(typ, 48, 2, dim),
			} {
				c := newAttentionCase(r, l, 8 /* query heads */, 0, 1, 15, 16, 17, 100)
				c.check(t, fmt.Sprint(typ, dim, name), c.Reference(c.q, c.pool))
			}
		}
		c := newAttentionCase(r, gpu.Latent(typ, 64, 512, 64), 16 /* query heads */, 130, 7)
		c.Scale = 1.0 / 13.9
		c.check(t, fmt.Sprint(typ, "latent"), c.Reference(c.q, c.pool))
	}
}

func TestEveryGroupSize(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	for _, g := range []int{1, 2, 3, 4, 5, 7, 8, 16} {
		c := newAttentionCase(r, gpu.NHD(gpu.BF16, 32, 2, 64), 2*g /* query heads */, 77)
		c.check(t, fmt.Sprint("group ", g), c.Reference(c.q, c.pool))
	}
}

func TestWindowCapScaleAndQueryType(t *testing.T) {
	r := rand.New(rand.NewPCG(5, 6))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP32} {
		c := newAttentionCase(r, gpu.NHD(typ, 16, 2, 128), 8 /* query heads */, 200, 33, 1)
		for _, window := range []int{0, 1, 15, 16, 17, 100, 1000} {
			for _, softCap := range []float32{0, 0.3, 5, 50} {
				c.Window = window
				c.SoftCap = softCap
				c.Scale = 0.2
				c.check(t, fmt.Sprint(typ, " window ", window, " cap ", softCap), c.Reference(c.q, c.pool))
			}
		}
	}

	c := newAttentionCase(r, gpu.NHD(gpu.BF16, 16, 2, 128), 8 /* query heads */, 50)
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16} {
		c.QType = typ
		c.q = make([]byte, c.QBytes())
		for i := range len(c.q) / 2 {
			typ.Store(c.q[2*i:], float32(r.NormFloat64()))
		}
		c.check(t, fmt.Sprint("query ", typ), c.Reference(c.q, c.pool))
	}
}

func TestLongSequences(t *testing.T) {
	r := rand.New(rand.NewPCG(7, 8))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		c := newAttentionCase(r, gpu.NHD(typ, 64, 1, 128), 4 /* query heads */, 4096, 1000, 3)
		c.check(t, typ.String(), c.Reference(c.q, c.pool))
	}
}

// Each head gets a different sequence of scores. Those of the second would overflow without rescaling.
func TestRisingScores(t *testing.T) {
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		c := newAttentionCase(rand.New(rand.NewPCG(14, 15)), gpu.NHD(typ, 16, 1, 64), 5 /* query heads */, 2048)
		c.Scale = math.Ln2
		clear(c.q)
		for h := range c.QHeads { // head h only sees element h of K
			gpu.FP32.Store(c.q[4*(h*c.HeadDim+h):], 1)
		}

		for token := range 2048 {
			k, _ := c.kvRow(0, token, 0)
			block := float32(token / 16)
			for h, score := range []float32{block / 4, 7.5 * block, -block, 0, 7.75 * min(block, 1)} {
				typ.Store(k[h*typ.Size():], score)
			}
		}

		want := c.Reference(c.q, c.pool)
		c.decode(1)
		for h := range c.QHeads {
			got := gpu.RelativeError(c.out[4*h*c.ValueDim:][:4*c.ValueDim], want[h*c.ValueDim:][:c.ValueDim])
			if !(got <= tolerance) {
				t.Errorf("%s, head %d: relative error %.2g, want <= %.2g", typ, h, got, tolerance)
			}
		}
	}
}

// Table entries before the window must not be read.
func TestPagesBeforeTheWindowAreNotRead(t *testing.T) {
	c := newAttentionCase(rand.New(rand.NewPCG(9, 9)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */, 100)
	c.Window = 20
	for i := range 5 {
		c.Table[i] = invalidPage
	}
	c.check(t, "window", c.Reference(c.q, c.pool))
}

func TestNonFiniteElementsDoNotSpread(t *testing.T) {
	nan := float32(math.NaN())
	inf := float32(math.Inf(1))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for _, v := range []float32{nan, inf, -inf} {
			for _, inV := range []bool{false, true} {
				for _, token := range []int{0, 20, 36} {
					r := rand.New(rand.NewPCG(10, 11))
					c := newAttentionCase(r, gpu.NHD(typ, 16, 2, 64), 8 /* query heads */, 37, 37)
					k, val := c.kvRow(0, token, 1)
					row := k
					if inV {
						row = val
					}
					typ.Store(row[5*typ.Size():], v)
					c.checkNonFinite(t, fmt.Sprint(typ, " ", v, " in V ", inV, " token ", token))
				}
			}
		}
	}
}

// checkNonFinite requires non-finite output exactly where the reference has it.
func (c *attentionCase) checkNonFinite(t *testing.T, name string) {
	t.Helper()
	want := c.Reference(c.q, c.pool)
	nonFinite := 0
	c.decode(1)
	for i, w := range want {
		g := float64(gpu.FP32.Load(c.out[4*i:]))
		finite := !math.IsNaN(w) && !math.IsInf(w, 0)
		if finite != (!math.IsNaN(g) && !math.IsInf(g, 0)) || (finite && math.Abs(g-w) > 1e-5) {
			t.Fatalf("%s: element %d is %v, reference %v", name, i, g, w)
		}
		if !finite {
			nonFinite++
		}
	}

	if nonFinite == 0 && !containsInf(c) {
		t.Fatalf("%s: every output is finite, so the case tests nothing", name)
	}
}

// containsInf reports whether the pool holds an infinite value. Such a value need not affect the
// output: an infinite key may give a score of -Inf, which masks the token.
func containsInf(c *attentionCase) bool {
	for i := 0; i+c.Type.Size() <= len(c.pool); i += c.Type.Size() {
		if math.IsInf(float64(c.Type.Load(c.pool[i:])), 0) {
			return true
		}
	}
	return false
}

// A sequence whose scores so far were all -Inf must recover with the first finite one, and be NaN
// if there is none.
func TestScoresOfMinusInfinity(t *testing.T) {
	for _, n := range []int32{32, 40} {
		c := newAttentionCase(rand.New(rand.NewPCG(12, 13)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */, n)
		for i := range len(c.q) / 4 {
			gpu.FP32.Store(c.q[4*i:], 1)
		}
		for token := range 32 {
			k, _ := c.kvRow(0, token, 0)
			gpu.FP32.Store(k, float32(math.Inf(-1)))
		}
		c.checkNonFinite(t, fmt.Sprint("-Inf for 32 of ", n))
	}
}

func TestEmptyBatch(t *testing.T) {
	c := newAttentionCase(rand.New(rand.NewPCG(1, 1)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */)
	c.decode(4)
}
