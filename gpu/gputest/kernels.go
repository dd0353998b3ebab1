package gputest

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"

	"github.com/kvtier/kvtier/gpu"
)

// attentionCase is an attention launch whose pool, query and output are in device memory.
type attentionCase struct {
	gpu.Attention
	q, pool []byte // copies of what is on the device
	mem     gpu.Mem
}

// newAttentionCase uploads random queries, keys and values for one sequence of each length in
// seqLens, in shuffled pages. All other bytes of the pool are NaN.
func (e *env) newAttentionCase(
	s gpu.Stream,
	r *rand.Rand,
	l gpu.Layout,
	qHeads int,
	qType gpu.DType,
	seqLens ...int32,
) *attentionCase {
	e.Helper()
	launch := &attentionCase{Attention: gpu.Attention{Layout: l, QHeads: qHeads, QType: qType, SeqLens: seqLens}}
	for _, n := range seqLens {
		launch.MaxPages = max(launch.MaxPages, (int(n)+l.Tokens-1)/l.Tokens)
		launch.Pages += (int(n) + l.Tokens - 1) / l.Tokens
	}

	// The spare pages stay NaN, so a kernel that reads the wrong page produces a wrong result.
	launch.Pages += 3
	perm := r.Perm(launch.Pages)
	launch.pool = bytes.Repeat([]byte{0xff}, int(l.PoolBytes(launch.Pages)))
	for b, n := range seqLens {
		row := make([]int32, launch.MaxPages)
		for i := range row {
			row[i] = -1 // must never be read
			if i < (int(n)+l.Tokens-1)/l.Tokens {
				row[i], perm = int32(perm[0]), perm[1:]
			}
		}

		launch.Table = append(launch.Table, row...)
		for t := range int(n) {
			for h := range l.KVHeads {
				k, v := l.Row(launch.Table[b*launch.MaxPages+t/l.Tokens], t%l.Tokens, h)
				fillRow(r, l.Type, launch.pool[v:], l.ValueDim)
				fillRow(r, l.Type, launch.pool[k:], l.HeadDim)
			}
		}
	}

	launch.q = make([]byte, launch.QBytes())
	fillRow(r, qType, launch.q, len(launch.q)/qType.Size())

	// The query, the output and the pool share one allocation. The output starts as NaN, so that an
	// element that the kernel skips is detected.
	qBytes := int64(len(launch.q)+255) &^ 255
	outBytes := (launch.OutBytes() + 255) &^ 255
	launch.mem = e.alloc(qBytes+outBytes+int64(len(launch.pool)), gpu.Pool)
	launch.Q = launch.mem.Addr()
	launch.Out = launch.Q + gpu.Addr(qBytes)
	launch.Pool = launch.Out + gpu.Addr(outBytes)
	e.upload(s, launch.Q, launch.q)
	e.upload(s, launch.Pool, launch.pool)
	e.must(s.Fill(launch.Out, outBytes, 0xff))
	return launch
}

// fillRow stores n normally distributed values of type t in b.
func fillRow(r *rand.Rand, t gpu.DType, b []byte, n int) {
	for i := range n {
		t.Store(b[i*t.Size():], float32(r.NormFloat64()))
	}
}

// checkAttention runs the launch and compares its output with a float64 reference.
func (e *env) checkAttention(s gpu.Stream, launch *attentionCase, name string) {
	e.Helper()
	if err := s.Launch(&launch.Attention); err != nil {
		e.Errorf("%s: %v", name, err)
		return
	}
	got := e.download(s, launch.Out, int(launch.OutBytes()))
	if rel := gpu.RelativeError(got, launch.Reference(launch.q, launch.pool)); !(rel <= e.Tolerance) {
		e.Errorf("%s: relative error %.2g, want <= %.2g", name, rel, e.Tolerance)
	}
}

// Attention matches the reference for every element type, head dimension, layout and option.
func testAttention(e *env) {
	defer e.closeDevice()

	stream, rng := e.newStream(), newRand(7, 8)
	seqLens := []int32{0, 1, 16, 17, 70}
	shortSeqLens := []int32{1, 18}
	latentSeqLens := []int32{33, 100}
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		// Pair each head dimension with one layout and group size, instead of testing every
		// combination. A group is the query heads that share one KV head.
		for _, tc := range []struct {
			newLayout                       func(typ gpu.DType, pageTokens, kvHeads, dim int) gpu.Layout
			pageTokens, kvHeads, dim, group int
			queryType                       gpu.DType
		}{
			{newLayout: gpu.NHD, pageTokens: 16, kvHeads: 2, dim: 64, group: 1, queryType: typ},
			{newLayout: gpu.HND, pageTokens: 64, kvHeads: 2, dim: 96, group: 4, queryType: gpu.FP32},
			{newLayout: gpu.Packed, pageTokens: 48, kvHeads: 2, dim: 128, group: 8, queryType: typ},
			{newLayout: gpu.NHD, pageTokens: 256, kvHeads: 1, dim: 256, group: 6, queryType: gpu.FP32},
		} {
			dim, group := tc.dim, tc.group
			layout := tc.newLayout(typ, tc.pageTokens, tc.kvHeads, dim)
			launch := e.newAttentionCase(stream, rng, layout, group*layout.KVHeads, tc.queryType, seqLens...)
			e.checkAttention(stream, launch, fmt.Sprint(typ, " d", dim, " group ", group))
			launch.Window = 20
			launch.SoftCap = 3
			launch.Scale = 0.11
			launch.Splits = 3
			e.checkAttention(stream, launch, fmt.Sprint(typ, " d", dim, " window, cap, scale and splits"))
			e.free(launch.mem)
			for _, group := range []int{1, 3, 8} { // a device may have one kernel per group size
				launch := e.newAttentionCase(stream, rng, layout, group*layout.KVHeads, typ, shortSeqLens...)
				e.checkAttention(stream, launch, fmt.Sprint(typ, " d", dim, " group ", group, ", short"))
				e.free(launch.mem)
			}
		}

		// In multi-head latent attention (MLA), all query heads share one row per token.
		latent := gpu.Latent(typ, 64 /* tokens per page */, gpu.LatentRank, gpu.LatentRope)
		launch := e.newAttentionCase(stream, rng, latent, 16 /* query heads */, typ, latentSeqLens...)
		launch.Scale = 0.07
		e.checkAttention(stream, launch, fmt.Sprint(typ, " latent"))
		launch.Splits = 2
		launch.Window = 50
		launch.SoftCap = 5
		e.checkAttention(stream, launch, fmt.Sprint(typ, " latent, window, cap and splits"))
		e.free(launch.mem)
	}

	e.checkTableInUnits(stream, rng)
	e.checkNonFinite(stream, rng)
	e.closeStreams(stream)
}

// checkTableInUnits tests a block table in 4 KiB units, as used for a shared pool.
func (e *env) checkTableInUnits(s gpu.Stream, r *rand.Rand) {
	e.Helper()
	const unit = 4096
	launch := e.newAttentionCase(s, r, gpu.NHD(gpu.BF16, 16, 2, 128), 8 /* query heads */, gpu.BF16, 37, 100)
	unitsPerPage := int32(launch.PageStride / unit)
	for i, p := range launch.Table {
		if p >= 0 {
			launch.Table[i] = p * unitsPerPage
		}
	}

	launch.PageBytes, launch.PageStride, launch.Pages = launch.PageStride, unit, launch.Pages*int(unitsPerPage)
	e.checkAttention(s, launch, "table in units")
	e.free(launch.mem)
}

// checkNonFinite checks that a NaN or infinity only affects the outputs that depend on it.
func (e *env) checkNonFinite(s gpu.Stream, r *rand.Rand) {
	e.Helper()
	for i, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for _, l := range []gpu.Layout{
			gpu.NHD(typ, 16, 2, 64), gpu.HND(typ, 64, 2, 128), gpu.Latent(typ, 64, gpu.LatentRank, gpu.LatentRope),
		} {
			for range 4 {
				e.injectNonFinite(s, r, e.newAttentionCase(s, r, l, 8 /* query heads */, gpu.FP32, 37, 1, 20+int32(i)))
			}
		}
	}
}

// injectNonFinite writes non-finite values into the first sequence and compares every output
// element.
func (e *env) injectNonFinite(s gpu.Stream, r *rand.Rand, launch *attentionCase) {
	e.Helper()
	what := fmt.Sprint(launch.Type, " d", launch.HeadDim, ":")

	// Corrupt one to three elements of K or V, and record each for the failure message.
	for range 1 + r.IntN(3) {
		v := []float64{math.NaN(), math.Inf(1), math.Inf(-1)}[r.IntN(3)]
		token := r.IntN(37)
		head := r.IntN(launch.KVHeads)
		offset, vOffset := launch.Row(launch.Table[token/launch.Tokens], token%launch.Tokens, head)
		if r.IntN(2) == 0 {
			offset = vOffset
		}
		element := r.IntN(launch.ValueDim)
		what += fmt.Sprintf(" %v in token %d, KV head %d, element %d, V %v;",
			v, token, head, element, offset == vOffset)
		launch.Type.Store(launch.pool[offset+int64(element*launch.Type.Size()):], float32(v))
	}

	e.upload(s, launch.Pool, launch.pool)

	// Each output must be non-finite exactly where the reference is, and accurate elsewhere.
	for _, splits := range []int{0, 3} {
		launch.Splits = splits
		launch.Window = r.IntN(2) * 18
		if launch.HeadDim == launch.ValueDim { // no model with latent rows has a cap
			launch.SoftCap = float32(r.IntN(2)) * 3
		}

		e.must(s.Fill(launch.Out, launch.OutBytes(), 0))
		e.must(s.Launch(&launch.Attention))
		got := e.download(s, launch.Out, int(launch.OutBytes()))
		want := launch.Reference(launch.q, launch.pool)
		for i, w := range want {
			g := float64(gpu.FP32.Load(got[4*i:]))
			if isFinite(g) != isFinite(w) || (isFinite(w) && math.Abs(g-w) > 1e-4) {
				e.Fatalf("%s window %d, cap %v, %d splits: element %d is %v, reference %v",
					what, launch.Window, launch.SoftCap, splits, i, g, w)
			}
		}
	}
	e.free(launch.mem)
}

func isFinite(x float64) bool { return !math.IsNaN(x) && !math.IsInf(x, 0) }

// Invalid launches are rejected with the right error, and leave the stream usable.
func testAttentionRejectsBadInput(e *env) {
	defer e.closeDevice()

	stream := e.newStream()
	launch := e.newAttentionCase(stream, newRand(9, 1), gpu.NHD(gpu.BF16, 16, 2, 64), 4 /* query heads */, gpu.FP32, 40)
	for name, tc := range map[string]struct {
		mutate func(a *gpu.Attention)
		want   error
	}{
		"bad table entry": {func(a *gpu.Attention) { a.Table = []int32{0, 1, int32(a.Pages)} }, gpu.ErrTable},
		"wrong stride":    {func(a *gpu.Attention) { a.TokenStride -= 16 }, gpu.ErrStride},
		"misaligned page": {func(a *gpu.Attention) { a.Pool += 8 }, gpu.ErrAlign},
		"long sequence":   {func(a *gpu.Attention) { a.SeqLens = []int32{1000} }, gpu.ErrSeqLen},
		"bad head dim":    {func(a *gpu.Attention) { a.HeadDim = 72 }, gpu.ErrShape},
		"unmapped pool":   {func(a *gpu.Attention) { a.Pool = 1 << 20 }, gpu.ErrFault},
		"pool too small":  {func(a *gpu.Attention) { a.Pages = 1 << 20; a.Table = []int32{0, 1, 1<<20 - 1} }, gpu.ErrFault},
		"output missing":  {func(a *gpu.Attention) { a.Out = 0 }, gpu.ErrFault},
	} {
		a := launch.Attention
		tc.mutate(&a)
		e.expectError(stream.Launch(&a), tc.want, name)
	}

	e.checkAttention(stream, launch, "valid launch after the rejected ones")

	// A launch without sequences succeeds.
	a := launch.Attention
	a.SeqLens = nil
	a.Table = nil
	e.must(stream.Launch(&a))
	e.sync(stream)
	e.closeStreams(stream)
	e.free(launch.mem)
}
