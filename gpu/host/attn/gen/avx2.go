//go:build ignore

package main

import (
	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

// This file emits the AVX2 kernels; the suffix 256 is the vector width in bits. See gen.go for the
// phases of a kernel, and ../block.go for the argument and the softmax state.

const (
	scratch256  = 512                     // stack bytes, and their alignment
	scoreBytes  = blockTokens * heads * 4 // of one state
	round256    = 3<<22 + 127             // adding it rounds to an integer and leaves a biased exponent
	maxSlack256 = 8                       // weights may reach 2^8 before rescaling; see subtractMax256
)

var exp256Poly = chebyshev(5) // relative error 8e-8

// block256 emits the AVX2 kernel for one element type. Unlike AVX-512, it has 2 lanes per head and
// splits bf16 elements within groups of 16.
func block256(t string) {
	TEXT("blocks"+t+"AVX2", 0, "func(a *byte, n int)")
	Doc("blocks" + t + "AVX2 adds 16 tokens to n states, each of 4 query heads.")
	Pragma("noescape")
	local, scratch := AllocLocal(2*scratch256), GP64()
	LEAQ(local.Offset(scratch256-1), scratch)
	ANDQ(I32(-scratch256), scratch)
	scores256(t, scratch)
	forEachBlock("values", func(arg, state reg.GPVirtual) { values256(t, arg, state, scratch) })
	VZEROUPPER()
	RET()
}

// loadHalves256 loads 16 elements as two vectors of 8.
func loadHalves256(t string, m Mem, mask reg.VecVirtual) (lo, hi reg.VecVirtual) {
	lo, hi = YMM(), YMM()
	switch t {
	case "BF16":
		VMOVDQU(m, hi)
		VPSLLD(Imm(16), hi, lo)
		VPAND(mask, hi, hi)
	case "FP16":
		VCVTPH2PS(m, lo)
		VCVTPH2PS(m.Offset(16), hi)
	default:
		VMOVUPS(m, lo)
		VMOVUPS(m.Offset(32), hi)
	}
	return lo, hi
}

// oddMask256 returns the mask that selects the odd bf16 elements, or nil for other types.
func oddMask256(t string) reg.VecVirtual {
	if t != "BF16" {
		return nil
	}
	mask := YMM()
	VPBROADCASTD(constantBits(0xffff0000), mask)
	return mask
}

// scores256 emits the scores and the softmax of every state, two tokens at a time. It is
// software-pipelined to hide dependency chains: each pair is reduced after the next pair's
// multiplications, and one state's softmax overlaps the next state's scores.
func scores256(t string, scratch reg.GPVirtual) {
	arg, n, state, prevState := GP64(), GP64(), GP64(), GP64()
	Load(Param("a"), arg)
	Load(Param("n"), n)
	XORQ(prevState, prevState)

	// state is the current softmax state, and prevState is the previous one, or 0 at first.
	sums, to := GP64(), GP64() // the previous pair's sums and their destination; dummies at first
	MOVQ(scratch, sums)
	MOVQ(Mem{Base: arg, Disp: offState}, to)
	ADDQ(U32(stP), to)
	Label("scores")
	MOVQ(Mem{Base: arg, Disp: offState}, state)
	r, secondStream := loadRows(arg, offK, offNextK), GP64()
	MOVQ(Mem{Base: arg, Disp: offSecondStream}, secondStream)
	mask := oddMask256(t)
	at := GP64()
	XORQ(at, at)
	Label("tokens")
	acc := dots256(t, arg, r, secondStream, mask)
	for h := range acc {
		for i := range acc[h] {
			VMOVUPS(acc[h][i], Mem{Base: sums, Disp: 128*(h%2) + 64*i + 32*(h/2)})
		}
	}

	// Switch to the other half of the scratch space, and reduce the previous pair's sums.
	XORQ(U32(scratch256/2), sums)
	r.prefetch256(secondStream, 0, nil)
	reduce256(sums, to)
	r.prefetch256(secondStream, 1, Imm(64))
	LEAQ(Mem{Base: state, Index: at, Scale: 1, Disp: stP}, to)

	// Run one step of the previous state's softmax.
	TESTQ(prevState, prevState)
	JZ(LabelRef("first"))
	TESTQ(at, at)
	JNZ(LabelRef("weights"))
	subtractMax256("", arg, prevState)
	JMP(LabelRef("first"))
	Label("weights")
	weights256(Mem{Base: prevState, Index: at, Scale: 1, Disp: stP - 32})
	Label("first")
	LEAQ(Mem{Base: r.cur, Index: r.stride, Scale: 2}, r.cur)
	ADDQ(Imm(32), at)
	CMPQ(at, U32(scoreBytes))
	JNE(LabelRef("tokens"))
	TESTQ(prevState, prevState)
	JZ(LabelRef("next"))
	weights256(Mem{Base: prevState, Disp: stP + scoreBytes - 32})
	sum256(prevState)
	Label("next")
	MOVQ(state, prevState)
	ADDQ(Imm(blockBytes), arg)
	DECQ(n)
	JNZ(LabelRef("scores"))

	// Drain the pipeline: reduce the last pair and run the last state's softmax.
	XORQ(U32(scratch256/2), sums)
	reduce256(sums, to)
	subtractMax256("2", arg, prevState)
	MOVQ(I32(-scoreBytes), at)
	Label("last")
	weights256(Mem{Base: prevState, Index: at, Scale: 1, Disp: stP + scoreBytes})
	ADDQ(Imm(32), at)
	JNZ(LabelRef("last"))
	sum256(prevState)
}

// prefetch256 prefetches one line, alternating between two streams, and advances both by step. An
// even pace and two streams each measured faster. Bursts probably stall on full fill buffers, and
// the hardware prefetcher probably keeps ahead of two slow streams more easily.
func (r rows) prefetch256(secondStream reg.GPVirtual, line int, step Op) {
	if line%2 == 0 {
		PREFETCHT1(Mem{Base: r.next})
		return
	}
	PREFETCHT1(Mem{Base: r.next, Index: secondStream, Scale: 1})
	ADDQ(step, r.next)
}

// dots256 multiplies the next two K rows with the query heads.
func dots256(
	t string,
	arg reg.GPVirtual,
	r rows,
	secondStream reg.GPVirtual,
	mask reg.VecVirtual,
) (acc [heads][2]reg.VecVirtual) {
	for h := range acc {
		for i := range acc[h] {
			acc[h][i] = YMM()
			VXORPS(acc[h][i], acc[h][i], acc[h][i])
		}
	}

	q, cur, bytes := GP64(), GP64(), chunk*elemBytes(t)
	MOVQ(Mem{Base: arg, Disp: offQ}, q)
	MOVQ(r.cur, cur)
	loop("dims", Mem{Base: arg, Disp: offKChunks}, func() {
		for part := range 2 {
			var half [2][2]reg.VecVirtual
			for i := range 2 {
				half[0][i], half[1][i] = loadHalves256(t, r.at(cur, i, part*bytes/2), mask)
			}

			for s := range half {
				for h := range heads {
					w := YMM()
					VMOVUPS(Mem{Base: q, Disp: h*chunk*4 + part*64 + s*32}, w)
					for i := range 2 {
						VFMADD231PS(w, half[s][i], acc[h][i])
					}
				}
				if at := 2*part + s; (at+1)%(128/bytes) == 0 {
					r.prefetch256(secondStream, at*bytes/128, Mem{Base: arg, Disp: offPrefetchStep})
				}
			}
		}

		if bytes == 64 { // see values256
			PREFETCHT0(r.at(cur, 2, 0)) // prefetching both of the next rows measured slower
		}
		ADDQ(Imm(uint64(bytes)), cur)
		ADDQ(U32(heads*chunk*4), q)
	})
	return acc
}

// reduce256 sums each of the 8 vectors at from, putting head h and token i in lane 2h+i. It uses
// loads where it can, because shuffles compete with multiplications for ports.
func reduce256(from, to reg.GPVirtual) {
	var fourSums [4]reg.VecVirtual
	for i := range fourSums {
		fourSums[i] = YMM()
		VMOVUPS(Mem{Base: from, Disp: 64 * i}, fourSums[i])
		VBLENDPS(Imm(0xf0), Mem{Base: from, Disp: 64*i + 32}, fourSums[i], fourSums[i])
		VADDPS(Mem{Base: from, Disp: 64*i + 16}, fourSums[i], fourSums[i])
	}

	var twoSums [2]reg.VecVirtual
	for i := range twoSums {
		a, b, x := fourSums[2*i], fourSums[2*i+1], YMM()
		twoSums[i] = YMM()
		VBLENDPS(Imm(0xcc), b, a, twoSums[i])
		VSHUFPD(Imm(5), b, a, x)
		VADDPS(x, twoSums[i], twoSums[i])
	}

	x, y := YMM(), YMM()
	VSHUFPS(Imm(0x88), twoSums[1], twoSums[0], x)
	VSHUFPS(Imm(0xdd), twoSums[1], twoSums[0], y)
	VADDPS(y, x, x)
	VMOVUPS(x, Mem{Base: to})
}

// subtractMax256 subtracts each head's running maximum from its scores. The maximum is only updated
// when exceeded by maxSlack256, which is rare after the first block and saves rescaling the sums. n
// is a suffix that makes the labels unique, and next is the block argument after the one that state
// belongs to.
func subtractMax256(n string, next, state reg.GPVirtual) {
	bias, capped := GP64(), GP32()
	MOVQ(Mem{Base: next, Disp: offBias - blockBytes}, bias)
	MOVL(Mem{Base: next, Disp: offCap - blockBytes}, capped)
	TESTL(capped, capped)
	JZ(LabelRef("nocap" + n))
	at := GP64()
	MOVQ(I32(-scoreBytes), at)
	Label("cap" + n)
	softCap256(next, Mem{Base: state, Index: at, Scale: 1, Disp: stP + scoreBytes})
	ADDQ(Imm(32), at)
	JNZ(LabelRef("cap" + n))
	Label("nocap" + n)
	var s, maxima [scoreBytes / 32]reg.VecVirtual
	for r := range s {
		s[r] = YMM()
		VMOVUPS(Mem{Base: state, Disp: stP + 32*r}, s[r])
		VADDPS(Mem{Base: bias, Disp: 32 * r}, s[r], s[r])
	}

	maxima = s
	for w := len(maxima) / 2; w > 0; w /= 2 {
		for i := range w {
			x := YMM()
			VMAXPS(maxima[i], maxima[i+w], x)
			maxima[i] = x
		}
	}

	// m is the block's maximum for each head. If it exceeds the running maximum by more than the
	// slack, store it, rescale the sums and start again.
	m, x, old := maxima[0], YMM(), YMM()
	VPERMILPS(Imm(0xb1), m, x)
	VMAXPS(x, m, m)
	VMOVUPS(Mem{Base: state, Disp: stM}, old)
	VBROADCASTSS(constant(maxSlack256), x)
	VADDPS(x, old, x)
	VCMPPS(Imm(0x1e), x, m, x) // ordered greater-than
	exceeded := GP32()
	VMOVMSKPS(x, exceeded)
	TESTL(exceeded, exceeded)
	JZ(LabelRef("same" + n))
	VMAXPS(old, m, m) // keeps old if m is NaN
	VMOVUPS(m, Mem{Base: state, Disp: stM})
	VSUBPS(m, old, old)
	rescale256("correct"+n, next, state, exp256(old))
	JMP(LabelRef("nocap" + n))
	Label("same" + n)
	for r := range s {
		VSUBPS(old, s[r], s[r])
		VMOVUPS(s[r], Mem{Base: state, Disp: stP + 32*r})
	}
}

// rescale256 multiplies the sums of weights and of values by corr.
func rescale256(label string, next, state reg.GPVirtual, corr reg.VecVirtual) {
	VMOVUPS(corr, Mem{Base: state, Disp: stCorr})
	VMULPS(Mem{Base: state, Disp: stL}, corr, corr)
	VMOVUPS(corr, Mem{Base: state, Disp: stL})
	acc := GP64()
	LEAQ(Mem{Base: state, Disp: stAcc}, acc)
	loop(label, Mem{Base: next, Disp: offVChunks - blockBytes}, func() {
		for h := range heads {
			c := YMM()
			VBROADCASTSS(Mem{Base: state, Disp: stCorr + 8*h}, c)
			for i := range chunk / 8 {
				x, at := YMM(), Mem{Base: acc, Disp: h*chunk*4 + 32*i}
				VMULPS(at, c, x)
				VMOVUPS(x, at)
			}
		}
		ADDQ(U32(heads*chunk*4), acc)
	})
}

// weights256 replaces the 8 scores at p, from which the maximum has been subtracted, with their
// softmax weights.
func weights256(p Mem) {
	x := YMM()
	VMOVUPS(p, x)
	VMOVUPS(exp256(x), p)
}

// sum256 sums a block's weights before adding them to the total. Adding them one by one accumulates
// rounding bias: 1.3e-5 for 2,048 equal weights.
func sum256(state reg.GPVirtual) {
	var w [scoreBytes / 64]reg.VecVirtual
	for i := range w {
		w[i] = YMM()
		VMOVUPS(Mem{Base: state, Disp: stP + 64*i}, w[i])
		VADDPS(Mem{Base: state, Disp: stP + 64*i + 32}, w[i], w[i])
	}
	VADDPS(w[1], w[0], w[0])
	VADDPS(w[3], w[2], w[2])
	VADDPS(w[2], w[0], w[0])
	VADDPS(Mem{Base: state, Disp: stL}, w[0], w[0])
	VMOVUPS(w[0], Mem{Base: state, Disp: stL})
}

// exp256 is 2^x for x up to 127, and 0 below -126.5.
func exp256(x reg.VecVirtual) reg.VecVirtual {
	low, c, n, scale := YMM(), YMM(), YMM(), YMM()
	VBROADCASTSS(constant(-127), low)
	VMAXPS(x, low, x) // keeps x if it is NaN
	VBROADCASTSS(constant(round256), c)
	VADDPS(c, x, scale)
	VSUBPS(c, scale, n)
	VSUBPS(n, x, x)
	VPSLLD(Imm(23), scale, scale)

	// scale is 2^n for the nearest integer n, and a polynomial gives 2^x for the remainder.
	square, p := YMM(), reg.VecVirtual(nil)
	VMULPS(x, x, square)
	for k := len(exp256Poly) - 2; k >= 0; k -= 2 { // evaluating terms in pairs halves the dependency chain
		odd, pair := YMM(), YMM()
		VBROADCASTSS(constant(exp256Poly[k+1]), odd)
		VBROADCASTSS(constant(exp256Poly[k]), pair)
		VFMADD231PS(odd, x, pair)
		if k < len(exp256Poly)-2 {
			VFMADD231PS(p, square, pair)
		}
		p = pair
	}
	VMULPS(scale, p, p)
	return p
}

// softCap256 applies the soft cap, cap * tanh(score / cap), to the 8 scores at the given address. It
// computes tanh as tanh512 does. next is the block argument after the one being processed.
func softCap256(next reg.GPVirtual, at Mem) {
	x, f := YMM(), YMM()
	VBROADCASTSS(Mem{Base: next, Disp: offCapIn - blockBytes}, f)
	VMULPS(at, f, x)

	// Away from zero: (1-e)/(1+e) with e = 2^(-2 log2e |x|).
	sign, ax := YMM(), YMM()
	VBROADCASTSS(constantBits(0x80000000), sign)
	VANDNPS(x, sign, ax)
	e, one, num := YMM(), YMM(), YMM()
	VBROADCASTSS(constant(-2*log2e), e)
	VMULPS(e, ax, e)
	e = exp256(e)
	VBROADCASTSS(constant(1), one)
	VSUBPS(e, one, num)
	VADDPS(e, one, e)
	VDIVPS(e, num, num)
	VANDPS(sign, x, sign)
	VORPS(sign, num, num)

	// Near zero that formula suffers cancellation, so a polynomial is used there.
	z, p := YMM(), YMM()
	VMULPS(x, x, z)
	VBROADCASTSS(constant(tanhPoly[len(tanhPoly)-1]), p)
	for i := len(tanhPoly) - 2; i >= 0; i-- {
		c := YMM()
		VBROADCASTSS(constant(tanhPoly[i]), c)
		VFMADD213PS(c, z, p)
	}

	VMULPS(z, p, p)
	VFMADD213PS(x, x, p)
	limit := YMM()
	VBROADCASTSS(constant(tanhSmall), limit)
	VCMPPS(Imm(1), limit, ax, limit)
	VBLENDVPS(limit, p, num, num)
	VBROADCASTSS(Mem{Base: next, Disp: offCap - blockBytes}, f)
	VMULPS(f, num, num)
	VMOVUPS(num, at)
}

// values256 adds the weighted V rows to acc, 16 columns at a time.
//
// For 2-byte elements that is half a cache line. Rows are often 4 KiB apart, so only 8 of the 16
// lines fit in their L1 set, and the first pass copies the second halves to scratch space. V and
// acc are also prefetched from L2 into L1, because L1 misses compete with memory requests for fill
// buffers.
func values256(t string, arg, state reg.GPVirtual, scratch reg.GPVirtual) {
	r, secondStream := loadRows(arg, offV, offNextV), GP64()
	MOVQ(Mem{Base: arg, Disp: offSecondStream}, secondStream)
	mask := oddMask256(t)
	acc := GP64()
	LEAQ(Mem{Base: state, Disp: stAcc}, acc)
	bytes := chunk * elemBytes(t)
	loop("columns", Mem{Base: arg, Disp: offVChunks}, func() {
		for part := range 2 {
			accumulate256(t, part, r, secondStream, acc, state, mask, scratch)
		}
		ADDQ(U32(heads*chunk*4), acc)
		ADDQ(U32(uint64(bytes)), r.cur)
	})
}

// accumulate256 emits the weighted sum of 16 V rows for one half (part 0 or 1) of a 32-column chunk.
// scratch points to the scratch space that values256 describes.
func accumulate256(
	t string,
	part int,
	r rows,
	secondStream, acc, state reg.GPVirtual,
	mask reg.VecVirtual,
	scratch reg.GPVirtual,
) {
	bytes := chunk * elemBytes(t)
	var sum [2][heads]reg.VecVirtual
	at := func(s, h int) Mem { return Mem{Base: acc, Disp: h*chunk*4 + part*64 + s*32} }
	for h := range heads {
		for s := range sum {
			sum[s][h] = YMM()
			VMOVUPS(at(s, h), sum[s][h])
		}
	}

	cur, p, saved := GP64(), GP64(), GP64()
	MOVQ(r.cur, cur)
	LEAQ(Mem{Base: state, Disp: stP}, p)
	savesHalves := elemBytes(t) == 2
	if savesHalves {
		MOVQ(scratch, saved)
	}

	loop([]string{"low", "high"}[part], U32(4), func() {
		for i := range 4 {
			from := r.at(cur, i, part*bytes/2)
			switch {
			case savesHalves && part == 0:
				other := YMM()
				VMOVDQU(r.at(cur, i, bytes/2), other)
				VMOVDQU(other, Mem{Base: saved, Disp: i * bytes / 2})
			case savesHalves:
				from = Mem{Base: saved, Disp: i * bytes / 2}
			}

			lo, hi := loadHalves256(t, from, mask)
			for h := range heads {
				w := YMM()
				VBROADCASTSS(Mem{Base: p, Disp: i/2*32 + 8*h + i%2*4}, w)
				VFMADD231PS(w, lo, sum[0][h])
				VFMADD231PS(w, hi, sum[1][h])
			}

			if i%(128/bytes) == 0 { // the other pass prefetches the rest
				r.prefetch256(secondStream, i*bytes/128, Imm(64))
			}
			if savesHalves && part == 0 {
				PREFETCHT0(r.at(cur, i, bytes))
			}
		}

		r.advanceRows(cur)
		if savesHalves {
			ADDQ(U32(uint64(2*bytes)), saved)
		}
		ADDQ(Imm(64), p)
	})

	if savesHalves {
		for i := range 4 {
			PREFETCHT0(Mem{Base: acc, Disp: 2*heads*chunk*4 + 256*part + 64*i})
		}
	}

	for s := range sum {
		for h := range heads {
			VMOVUPS(sum[s][h], at(s, h))
		}
	}
}

// read256 emits the sequential read for processors without AVX-512.
func read256() {
	TEXT("readAVX2", NOSPLIT, "func(p *byte, n int) uint64")
	Doc("readAVX2 reads n bytes, a multiple of 512, and returns the or of all of them.")
	Pragma("noescape")
	p, n := GP64(), GP64()
	Load(Param("p"), p)
	Load(Param("n"), n)
	acc := make([]reg.VecVirtual, 8)
	for i := range acc {
		acc[i] = YMM()
		VPXOR(acc[i], acc[i], acc[i])
	}

	Label("next")
	CMPQ(n, U32(512))
	JL(LabelRef("done"))
	for half := range 2 {
		for i := range acc {
			VPOR(Mem{Base: p, Disp: 256*half + 32*i}, acc[i], acc[i])
		}
	}

	ADDQ(U32(512), p)
	SUBQ(U32(512), n)
	JMP(LabelRef("next"))
	Label("done")
	for i := 1; i < len(acc); i++ {
		VPOR(acc[i], acc[0], acc[0])
	}
	foldOr(acc[0])
}

// foldOr emits the end of a function that returns the bitwise OR of y's four words.
func foldOr(y reg.VecVirtual) {
	x, lo, hi := XMM(), GP64(), GP64()
	VEXTRACTI128(Imm(1), y, x)
	VPOR(y.AsX(), x, x)
	VMOVQ(x, lo)
	VPEXTRQ(Imm(1), x, hi)
	ORQ(hi, lo)
	VZEROUPPER()
	Store(lo, ReturnIndex(0))
	RET()
}
