package attn

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"testing"
	"unsafe"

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
	total := 0
	for _, n := range seqLens {
		longest = max(longest, n)
		total += (int(n) + layout.Tokens - 1) / layout.Tokens
	}

	p := &attentionCase{Attention: gpu.Attention{
		Layout:   layout,
		QHeads:   qHeads,
		QType:    gpu.FP32,
		Pages:    total + 2,
		SeqLens:  seqLens,
		MaxPages: (int(longest) + layout.Tokens - 1) / layout.Tokens,
	}}

	p.Table = make([]int32, len(seqLens)*p.MaxPages)
	perm := r.Perm(p.Pages)
	p.pool = make([]byte, layout.PoolBytes(p.Pages))
	for i := range p.pool {
		p.pool[i] = 0xff
	}

	for seq, n := range seqLens {
		for i := range p.MaxPages {
			p.Table[seq*p.MaxPages+i] = invalidPage
		}

		for i := range (int(n) + layout.Tokens - 1) / layout.Tokens {
			p.Table[seq*p.MaxPages+i] = int32(perm[0])
			perm = perm[1:]
		}

		for token := range int(n) {
			for head := range layout.KVHeads {
				p.fillRow(r, seq, token, head)
			}
		}
	}

	p.q = make([]byte, p.QBytes())
	for i := range len(p.q) / 4 {
		gpu.FP32.Store(p.q[4*i:], float32(r.NormFloat64()))
	}
	p.out = make([]byte, p.OutBytes())
	return p
}

// fillRow stores a random key and value for one token and KV head of a sequence.
func (p *attentionCase) fillRow(r *rand.Rand, seq, token, head int) {
	k, v := p.kvRow(seq, token, head)
	for d := range p.HeadDim {
		p.Type.Store(k[d*p.Type.Size():], float32(r.NormFloat64()))
	}
	if p.ValueDim == p.HeadDim {
		for d := range p.ValueDim {
			p.Type.Store(v[d*p.Type.Size():], float32(r.NormFloat64()))
		}
	}
}

// kvRow returns the pool from the start of the key, and of the value, of one token and KV head of a
// sequence.
func (p *attentionCase) kvRow(seq, token, head int) (k, v []byte) {
	ko, vo := p.Row(p.Table[seq*p.MaxPages+token/p.Tokens], token%p.Tokens, head)
	return p.pool[ko:], p.pool[vo:]
}

// decode decodes into a NaN-filled output, which exposes unwritten elements.
func (p *attentionCase) decode(isa ISA, workers int) {
	for i := range p.out {
		p.out[i] = 0xff
	}
	Decoder{ISA: isa, Workers: workers}.Decode(&p.Attention, p.q, p.pool, p.out)
}

// tolerance is the largest accepted relative error against the float64 reference.
const tolerance = 3e-6

// invalidPage fills the block table entries that the decoder must never read.
const invalidPage = -7

// checkAllISAs decodes with every supported instruction set and compares the output with want.
func (p *attentionCase) checkAllISAs(t *testing.T, name string, want []float64) {
	t.Helper()
	if err := p.Validate(); err != nil {
		t.Fatal(name, err)
	}
	for _, isa := range Supported() {
		p.decode(isa, 2)
		if got := gpu.RelativeError(p.out, want); !(got <= tolerance) {
			t.Errorf("%s %s: relative error %.2g, want <= %.2g", name, isa, got, tolerance)
		}
	}
}

// The assembly kernels read the fields of block at fixed offsets.
func TestBlockOffsetsAgreeWithAssembly(t *testing.T) {
	var b block
	for name, o := range map[string]struct{ got, want uintptr }{
		"q":           {unsafe.Offsetof(b.q), 0},
		"k":           {unsafe.Offsetof(b.k), 8},
		"v":           {unsafe.Offsetof(b.v), 16},
		"nextK":       {unsafe.Offsetof(b.nextK), 24},
		"nextV":       {unsafe.Offsetof(b.nextV), 32},
		"stride":      {unsafe.Offsetof(b.stride), 40},
		"kChunks":     {unsafe.Offsetof(b.kChunks), 48},
		"vChunks":     {unsafe.Offsetof(b.vChunks), 56},
		"second":      {unsafe.Offsetof(b.second), 88},
		"pace":        {unsafe.Offsetof(b.pace), 96},
		"state":       {unsafe.Offsetof(b.state), 64},
		"bias":        {unsafe.Offsetof(b.bias), 72},
		"capIn":       {unsafe.Offsetof(b.capIn), 80},
		"cap":         {unsafe.Offsetof(b.cap), 84},
		"struct size": {unsafe.Sizeof(b), 104},
	} {
		if o.got != o.want {
			t.Errorf("%s at %d, assembly reads %d", name, o.got, o.want)
		}
	}
}

func TestEveryTypeDimensionAndLayout(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for _, dim := range []int{64, 96, 128, 256} {
			for name, l := range map[string]gpu.Layout{
				"nhd": gpu.NHD(typ, 16, 2, dim), "hnd": gpu.HND(typ, 64, 2, dim), "packed": gpu.Packed(typ, 48, 2, dim),
			} {
				p := newAttentionCase(r, l, 8 /* query heads */, 0, 1, 15, 16, 17, 100)
				p.checkAllISAs(t, fmt.Sprint(typ, dim, name), p.Reference(p.q, p.pool))
			}
		}
		p := newAttentionCase(r, gpu.Latent(typ, 64, 512, 64), 16 /* query heads */, 130, 7)
		p.Scale = 1.0 / 13.9
		p.checkAllISAs(t, fmt.Sprint(typ, "latent"), p.Reference(p.q, p.pool))
	}
}

func TestEveryGroupSize(t *testing.T) {
	r := rand.New(rand.NewPCG(3, 4))
	for _, g := range []int{1, 2, 3, 4, 5, 7, 8, 16} {
		p := newAttentionCase(r, gpu.NHD(gpu.BF16, 32, 2, 64), 2*g /* query heads */, 77)
		p.checkAllISAs(t, fmt.Sprint("group ", g), p.Reference(p.q, p.pool))
	}
}

func TestWindowCapScaleAndQueryType(t *testing.T) {
	r := rand.New(rand.NewPCG(5, 6))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP32} {
		p := newAttentionCase(r, gpu.NHD(typ, 16, 2, 128), 8 /* query heads */, 200, 33, 1)
		for _, window := range []int{0, 1, 15, 16, 17, 100, 1000} {
			for _, soft := range []float32{0, 0.3, 5, 50} {
				p.Window = window
				p.SoftCap = soft
				p.Scale = 0.2
				p.checkAllISAs(t, fmt.Sprint(typ, " window ", window, " cap ", soft), p.Reference(p.q, p.pool))
			}
		}
	}

	p := newAttentionCase(r, gpu.NHD(gpu.BF16, 16, 2, 128), 8 /* query heads */, 50)
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16} {
		p.QType = typ
		p.q = make([]byte, p.QBytes())
		for i := range len(p.q) / 2 {
			typ.Store(p.q[2*i:], float32(r.NormFloat64()))
		}
		p.checkAllISAs(t, fmt.Sprint("query ", typ), p.Reference(p.q, p.pool))
	}
}

func TestSplitsAndLongSequences(t *testing.T) {
	r := rand.New(rand.NewPCG(7, 8))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		p := newAttentionCase(r, gpu.NHD(typ, 64, 1, 128), 4 /* query heads */, 4096, 1000, 3)
		want := p.Reference(p.q, p.pool)
		for _, splits := range []int{0, 1, 2, 7, 256} {
			p.Splits = splits
			p.checkAllISAs(t, fmt.Sprint(typ, " splits ", splits), want)
		}
	}
}

// Covers AVX2's lazy rescaling, where weights may exceed 1 until a score rises by 8. Each head gets
// a different score sequence. The fifth is alone in its group, so its weights stay equal and above
// 1.
func TestRisingScores(t *testing.T) {
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		p := newAttentionCase(rand.New(rand.NewPCG(14, 15)), gpu.NHD(typ, 16, 1, 64), 5 /* query heads */, 2048)
		p.Scale = math.Ln2
		clear(p.q)
		for h := range p.QHeads { // head h only sees element h of K
			gpu.FP32.Store(p.q[4*(h*p.HeadDim+h):], 1)
		}

		for token := range 2048 {
			k, _ := p.kvRow(0, token, 0)
			block := float32(token / blockTokens)
			for h, score := range []float32{block / 4, 7.5 * block, -block, 0, 7.75 * min(block, 1)} {
				typ.Store(k[h*typ.Size():], score)
			}
		}

		want := p.Reference(p.q, p.pool)
		for _, p.Splits = range []int{1, 7} {
			for _, isa := range Supported() {
				p.decode(isa, 1)
				for h := range p.QHeads {
					got := gpu.RelativeError(p.out[4*h*p.ValueDim:][:4*p.ValueDim], want[h*p.ValueDim:][:p.ValueDim])
					if !(got <= tolerance) {
						t.Errorf("%s %s, %d splits, head %d: relative error %.2g, want <= %.2g",
							typ, isa, p.Splits, h, got, tolerance)
					}
				}
			}
		}
	}
}

// Table entries before the window must not be read.
func TestPagesBeforeTheWindowAreNotRead(t *testing.T) {
	p := newAttentionCase(rand.New(rand.NewPCG(9, 9)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */, 100)
	p.Window = 20
	for i := range 5 {
		p.Table[i] = invalidPage
	}
	p.checkAllISAs(t, "window", p.Reference(p.q, p.pool))
}

func TestNonFiniteElementsDoNotSpread(t *testing.T) {
	nan := float32(math.NaN())
	inf := float32(math.Inf(1))
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for _, v := range []float32{nan, inf, -inf} {
			for _, inV := range []bool{false, true} {
				for _, token := range []int{0, 20, 36} {
					p := newAttentionCase(
						rand.New(rand.NewPCG(10, 11)),
						gpu.NHD(typ, 16, 2, 64),
						8, /* query heads */
						37,
						37,
					)
					k, val := p.kvRow(0, token, 1)
					row := k
					if inV {
						row = val
					}
					typ.Store(row[5*typ.Size():], v)
					p.checkNonFinite(t, fmt.Sprint(typ, " ", v, " in V ", inV, " token ", token))
				}
			}
		}
	}
}

// checkNonFinite requires non-finite output exactly where the reference has it.
func (p *attentionCase) checkNonFinite(t *testing.T, name string) {
	t.Helper()
	want := p.Reference(p.q, p.pool)
	nonFinite := 0
	for _, isa := range Supported() {
		p.decode(isa, 1)
		for i, w := range want {
			g := float64(gpu.FP32.Load(p.out[4*i:]))
			finite := !math.IsNaN(w) && !math.IsInf(w, 0)
			if finite != (!math.IsNaN(g) && !math.IsInf(g, 0)) || (finite && math.Abs(g-w) > 1e-5) {
				t.Fatalf("%s %s: element %d is %v, reference %v", name, isa, i, g, w)
			}
			if !finite {
				nonFinite++
			}
		}
	}

	if nonFinite == 0 && !containsInf(p) {
		t.Fatalf("%s: nothing was affected, so nothing was tested", name)
	}
}

// containsInf reports whether the pool holds an infinite value. Such a value need not affect the
// output: an infinite key may give a score of -Inf, which masks the token.
func containsInf(p *attentionCase) bool {
	for i := 0; i+p.Type.Size() <= len(p.pool); i += p.Type.Size() {
		if math.IsInf(float64(p.Type.Load(p.pool[i:])), 0) {
			return true
		}
	}
	return false
}

// A sequence whose scores so far were all -Inf must recover with the first finite one, and be NaN
// if there is none.
func TestScoresOfMinusInfinity(t *testing.T) {
	for _, n := range []int32{32, 40} {
		p := newAttentionCase(rand.New(rand.NewPCG(12, 13)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */, n)
		for i := range len(p.q) / 4 {
			gpu.FP32.Store(p.q[4*i:], 1)
		}
		for token := range 32 {
			k, _ := p.kvRow(0, token, 0)
			gpu.FP32.Store(k, float32(math.Inf(-1)))
		}
		p.checkNonFinite(t, fmt.Sprint("-Inf for 32 of ", n))
	}
}

func TestEmptyBatch(t *testing.T) {
	p := newAttentionCase(rand.New(rand.NewPCG(1, 1)), gpu.NHD(gpu.FP32, 16, 1, 64), 4 /* query heads */)
	for _, isa := range Supported() {
		p.decode(isa, 4)
	}
}

func TestReadsSeeEveryByte(t *testing.T) {
	b := make([]byte, 4096)
	for _, isa := range Supported() {
		for i := range b {
			b[i] = 0x80
			if got := readAll(isa, b); got != 0x80<<(8*(i%8)) {
				t.Fatalf("%s: with only byte %d set, the OR of all words is %#x", isa, i, got)
			}
			b[i] = 0
		}
	}
}

// Prefetches cover each line of the next rows exactly once, and no other pages.
func TestPrefetchCoversWhatComesNext(t *testing.T) {
	for name, l := range map[string]gpu.Layout{
		"nhd":    gpu.NHD(gpu.BF16, 32, 4, 64),
		"hnd":    gpu.HND(gpu.BF16, 32, 4, 64),
		"packed": gpu.Packed(gpu.BF16, 32, 4, 64),
		"latent": gpu.Latent(gpu.BF16, 32, 512, 64),
	} {
		for _, streams := range []int{1, 2} {
			checkPrefetch(t, fmt.Sprint(name, " in ", streams), &l, streams)
		}
	}
}

// checkPrefetch compares the cache lines that the prefetch plan touches during the first block with
// those that the decoder reads next.
func checkPrefetch(t *testing.T, name string, l *gpu.Layout, streams int) {
	plan := newPrefetchPlan(l, int64(streams))
	posOf := func(token int) blockPos {
		k, v := l.Row(0, token, 0)
		return blockPos{token: token, n: blockTokens, k: k, v: v}
	}

	want := map[int64]int{}
	got := map[int64]int{}
	countLines := func(m map[int64]int, from int64, bytes int) {
		for line := from / 64; line < (from+int64(bytes))/64; line++ {
			m[line]++
		}
	}

	row := l.HeadDim * l.Type.Size()
	for head := range l.KVHeads {
		for i := range blockTokens {
			k, v := l.Row(0, blockTokens+i, head)
			if plan.planar {
				_, v = l.Row(0, i, head)
			}
			countLines(want, k, row)
			if k != v {
				countLines(want, v, row)
			}
		}

		k, v := plan.targets(head, posOf(0), posOf(blockTokens))
		for i := range streams {
			countLines(got, k+int64(i)*plan.second, blockTokens*row/streams)
			if l.KOffset != l.VOffset {
				countLines(got, v+int64(i)*plan.second, blockTokens*row/streams)
			}
		}
	}

	if !maps.Equal(got, want) {
		t.Errorf("%s: %d lines, want %d", name, len(got), len(want))
	}
}
