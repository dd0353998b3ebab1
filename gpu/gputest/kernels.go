package gputest

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/kvtier/kvtier/gpu"
)

// attentionCase is an attention launch whose pool, query and output are in device memory.
type attentionCase struct {
	gpu.Attention
	q, pool []byte // copies of what is on the device
	mem     gpu.Mem
}

// newAttentionCase uploads random queries, keys and values for one sequence of each of the lengths
// lens, in shuffled pages. All other bytes of the pool are NaN.
func (e *env) newAttentionCase(
	s gpu.Stream,
	r *rand.Rand,
	l gpu.Layout,
	qHeads int,
	qType gpu.DType,
	lens ...int32,
) *attentionCase {
	e.Helper()
	d := &attentionCase{Attention: gpu.Attention{Layout: l, QHeads: qHeads, QType: qType, SeqLens: lens}}
	for _, n := range lens {
		d.MaxPages = max(d.MaxPages, (int(n)+l.Tokens-1)/l.Tokens)
		d.Pages += (int(n) + l.Tokens - 1) / l.Tokens
	}

	d.Pages += 3
	perm := r.Perm(d.Pages)
	d.pool = bytes.Repeat([]byte{0xff}, int(l.PoolBytes(d.Pages)))
	for b, n := range lens {
		row := make([]int32, d.MaxPages)
		for i := range row {
			row[i] = -1 // never to be read
			if i < (int(n)+l.Tokens-1)/l.Tokens {
				row[i], perm = int32(perm[0]), perm[1:]
			}
		}

		d.Table = append(d.Table, row...)
		for t := range int(n) {
			for h := range l.KVHeads {
				k, v := l.Row(d.Table[b*d.MaxPages+t/l.Tokens], t%l.Tokens, h)
				fillRow(r, l.Type, d.pool[v:], l.ValueDim)
				fillRow(r, l.Type, d.pool[k:], l.HeadDim)
			}
		}
	}

	d.q = make([]byte, d.QBytes())
	fillRow(r, qType, d.q, len(d.q)/qType.Size())
	qBytes := int64(len(d.q)+255) &^ 255
	out := (d.OutBytes() + 255) &^ 255
	d.mem = e.alloc(qBytes+out+int64(len(d.pool)), gpu.Pool)
	d.Q = d.mem.Addr()
	d.Out = d.Q + gpu.Addr(qBytes)
	d.Pool = d.Out + gpu.Addr(out)
	e.upload(s, d.Q, d.q)
	e.upload(s, d.Pool, d.pool)
	e.must(s.Fill(d.Out, out, 0xff))
	return d
}

// fillRow stores n normally distributed values of type t in b.
func fillRow(r *rand.Rand, t gpu.DType, b []byte, n int) {
	for i := range n {
		t.Store(b[i*t.Size():], float32(r.NormFloat64()))
	}
}

// checkAttention launches d and compares its output with a float64 reference.
func (e *env) checkAttention(s gpu.Stream, d *attentionCase, name string) {
	e.Helper()
	if err := s.Launch(&d.Attention); err != nil {
		e.Errorf("%s: %v", name, err)
		return
	}
	got := e.download(s, d.Out, int(d.OutBytes()))
	if rel := gpu.RelativeError(got, d.Reference(d.q, d.pool)); !(rel <= e.Tolerance) {
		e.Errorf("%s: relative error %.2g, want <= %.2g", name, rel, e.Tolerance)
	}
}

func testAttention(e *env) {
	defer e.closeDevice()

	if !slices.Contains(e.dev.Info().Kernels, gpu.AttentionKernel) {
		e.Fatal("no attention kernel")
	}

	s, r := e.newStream(), newRand(7, 8)
	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		for i, dim := range []int{64, 96, 128, 256} {
			l := []gpu.Layout{
				gpu.NHD(typ, 16, 2, dim), gpu.HND(typ, 64, 2, dim),
				gpu.Packed(typ, 48, 2, dim), gpu.NHD(typ, 256, 1, dim),
			}[i]
			group := []int{1, 4, 8, 6}[i]
			d := e.newAttentionCase(s, r, l, group*l.KVHeads, []gpu.DType{typ, gpu.FP32}[i%2], 0, 1, 16, 17, 70)
			e.checkAttention(s, d, fmt.Sprint(typ, " d", dim, " group ", group))
			d.Window = 20
			d.SoftCap = 3
			d.Scale = 0.11
			d.Splits = 3
			e.checkAttention(s, d, fmt.Sprint(typ, " d", dim, " window, cap, scale and splits"))
			e.free(d.mem)
			for _, group := range []int{1, 3, 8} { // a device may have a kernel for each
				d := e.newAttentionCase(s, r, l, group*l.KVHeads, typ, 1, 18)
				e.checkAttention(s, d, fmt.Sprint(typ, " d", dim, " group ", group, ", short"))
				e.free(d.mem)
			}
		}

		d := e.newAttentionCase(
			s,
			r,
			gpu.Latent(typ, 64, gpu.LatentRank, gpu.LatentRope),
			16, /* query heads */
			typ,
			33,
			100,
		)
		d.Scale = 0.07
		e.checkAttention(s, d, fmt.Sprint(typ, " latent"))
		d.Splits = 2
		d.Window = 50
		d.SoftCap = 5
		e.checkAttention(s, d, fmt.Sprint(typ, " latent, window, cap and splits"))
		e.free(d.mem)
	}

	e.checkTableInUnits(s, r)
	e.checkNonFinite(s, r)
	e.closeAll(s)
}

// checkTableInUnits tests a block table in 4 KiB units, as used for a shared pool.
func (e *env) checkTableInUnits(s gpu.Stream, r *rand.Rand) {
	e.Helper()
	const unit = 4096
	d := e.newAttentionCase(s, r, gpu.NHD(gpu.BF16, 16, 2, 128), 8 /* query heads */, gpu.BF16, 37, 100)
	perPage := int32(d.PageStride / unit)
	for i, p := range d.Table {
		if p >= 0 {
			d.Table[i] = p * perPage
		}
	}

	d.PageBytes, d.PageStride, d.Pages = d.PageStride, unit, d.Pages*int(perPage)
	e.checkAttention(s, d, "table in units")
	e.free(d.mem)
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
func (e *env) injectNonFinite(s gpu.Stream, r *rand.Rand, d *attentionCase) {
	e.Helper()
	what := fmt.Sprint(d.Type, " d", d.HeadDim, ":")
	for range 1 + r.IntN(3) {
		v := []float64{math.NaN(), math.Inf(1), math.Inf(-1)}[r.IntN(3)]
		token := r.IntN(37)
		head := r.IntN(d.KVHeads)
		at, val := d.Row(d.Table[token/d.Tokens], token%d.Tokens, head)
		if r.IntN(2) == 0 {
			at = val
		}
		element := r.IntN(d.ValueDim)
		what += fmt.Sprintf(" %v in token %d, KV head %d, element %d, V %v;", v, token, head, element, at == val)
		d.Type.Store(d.pool[at+int64(element*d.Type.Size()):], float32(v))
	}

	e.upload(s, d.Pool, d.pool)
	for _, splits := range []int{0, 3} {
		d.Splits = splits
		d.Window = r.IntN(2) * 18
		if d.HeadDim == d.ValueDim { // no model with latent rows has a cap
			d.SoftCap = float32(r.IntN(2)) * 3
		}

		e.must(s.Fill(d.Out, d.OutBytes(), 0))
		e.must(s.Launch(&d.Attention))
		got := e.download(s, d.Out, int(d.OutBytes()))
		want := d.Reference(d.q, d.pool)
		for i, w := range want {
			g := float64(gpu.FP32.Load(got[4*i:]))
			if isFinite(g) != isFinite(w) || (isFinite(w) && math.Abs(g-w) > 1e-4) {
				e.Fatalf("%s window %d, cap %v, %d splits: element %d is %v, reference %v",
					what, d.Window, d.SoftCap, splits, i, g, w)
			}
		}
	}
	e.free(d.mem)
}

func isFinite(x float64) bool { return !math.IsNaN(x) && !math.IsInf(x, 0) }

func testAttentionRejectsBadInput(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	d := e.newAttentionCase(s, newRand(9, 1), gpu.NHD(gpu.BF16, 16, 2, 64), 4 /* query heads */, gpu.FP32, 40)
	for name, c := range map[string]struct {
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
		a := d.Attention
		c.mutate(&a)
		e.wantError(s.Launch(&a), c.want, name)
	}

	e.checkAttention(s, d, "valid launch after the rejected ones")
	a := d.Attention
	a.SeqLens = nil
	a.Table = nil
	e.must(s.Launch(&a))
	e.sync(s)
	e.closeAll(s)
	e.free(d.mem)
}

func testPageSum(e *env) {
	defer e.closeDevice()

	if !slices.Contains(e.dev.Info().Kernels, gpu.PageSumKernel) {
		e.Fatal("no page_sum kernel")
	}

	s, r := e.newStream(), newRand(11, 12)
	for _, n := range []int64{
		16, 32, 64, 128, 144, 240, 256, 1024, 1040, 4096,
		65520, 65536, 65552, 65536 + 240, 1 << 20, 31 << 16, 2<<20 + 16,
	} {
		const count = 3
		m := e.alloc(count*n+64, gpu.Pool)
		want := randomBytes(r, int(count*n))
		e.upload(s, m.Addr(), want)
		k := &gpu.PageSum{Bytes: n, Out: m.Addr() + gpu.Addr(count*n)}
		for i := range count {
			k.Pages = append(k.Pages, m.Addr()+gpu.Addr(int64(count-1-i)*n))
		}

		e.must(s.Launch(k))
		got := e.download(s, k.Out, 8*count)
		for i := range count {
			page := want[int64(count-1-i)*n:][:n]
			if sum := binary.LittleEndian.Uint64(got[8*i:]); sum != e.Sum(page) {
				e.Errorf("page of %d bytes: %#x, want %#x", n, sum, e.Sum(page))
			}
		}
		e.free(m)
	}

	e.wantError(s.Launch(&gpu.PageSum{Pages: []gpu.Addr{64}, Bytes: 4096, Out: 64}), gpu.ErrFault, "unmapped page")
	e.wantError(s.Launch(&gpu.PageSum{Pages: []gpu.Addr{8}, Bytes: 4096}), gpu.ErrAlign, "misaligned page")
	e.must(s.Launch(&gpu.PageSum{Bytes: 16}))
	e.closeAll(s)
}
