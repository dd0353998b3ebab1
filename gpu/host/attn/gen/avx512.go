//go:build ignore

package main

import (
	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

// This file emits the AVX-512 kernels; the suffix 512 is the vector width in bits. See gen.go for the
// phases of a kernel, and ../block.go for the argument and the softmax state.

// block512 emits the AVX-512 block function for one element type.
func block512(t string) {
	TEXT("blocks"+t+"AVX512", NOSPLIT, "func(a *byte, n int)")
	Doc("blocks" + t + "AVX512 adds 16 tokens to n states, each of 4 query heads.")
	Pragma("noescape")
	forEachBlock("scores", func(arg, state reg.GPVirtual) { scores512(t, arg, state) })
	forEachBlock("softmax", softmax512)
	forEachBlock("values", func(arg, state reg.GPVirtual) { values512(t, arg, state) })
	VZEROUPPER()
	RET()
}

// loadHalves512 loads 32 elements as two vectors: even and odd elements for bf16, and otherwise the
// first and the second 16.
func loadHalves512(t string, m Mem, mask reg.VecVirtual) (lo, hi reg.VecVirtual) {
	lo, hi = ZMM(), ZMM()
	switch t {
	case "BF16":
		VMOVDQU32(m, hi)
		VPSLLD(Imm(16), hi, lo)
		VPANDD(mask, hi, hi)
	case "FP16":
		VCVTPH2PS(m, lo)
		VCVTPH2PS(m.Offset(32), hi)
	default:
		VMOVUPS(m, lo)
		VMOVUPS(m.Offset(64), hi)
	}
	return lo, hi
}

// oddMask512 returns the mask that selects the odd bf16 elements, or nil for other types.
func oddMask512(t string) reg.VecVirtual {
	if t != "BF16" {
		return nil
	}
	mask, x := ZMM(), GP32()
	MOVL(U32(0xffff0000), x)
	VPBROADCASTD(x, mask)
	return mask
}

// scores512 stores q.k of 4 heads and 16 tokens as 4 vectors: lane 4h+i of vector r is head h, token 4r+i.
func scores512(t string, arg, state reg.GPVirtual) {
	r := loadRows(arg, offK, offNextK)
	mask := oddMask512(t)
	p := GP64()
	LEAQ(Mem{Base: state, Disp: stP}, p)
	bytes := chunk * elemBytes(t)
	loop("tokens", U32(4), func() {
		acc := [heads][4]reg.VecVirtual{}
		for h := range acc {
			for i := range acc[h] {
				acc[h][i] = ZMM()
				VPXORD(acc[h][i], acc[h][i], acc[h][i])
			}
		}

		q, cur := GP64(), GP64()
		MOVQ(Mem{Base: arg, Disp: offQ}, q)
		MOVQ(r.cur, cur)
		loop("dims", Mem{Base: arg, Disp: offKChunks}, func() {
			var w [2][heads]reg.VecVirtual
			for s := range w {
				for h := range w[s] {
					w[s][h] = ZMM()
					VMOVUPS(Mem{Base: q, Disp: h*chunk*4 + s*64}, w[s][h])
				}
			}

			for i := range 4 {
				var half [2]reg.VecVirtual
				half[0], half[1] = loadHalves512(t, r.at(cur, i, 0), mask)
				for s := range half {
					for h := range heads {
						VFMADD231PS(w[s][h], half[s], acc[h][i])
					}
					r.prefetch(i*bytes+s*bytes/2, bytes/2)
				}
			}

			r.advancePrefetch(4 * bytes)
			ADDQ(Imm(uint64(bytes)), cur)
			ADDQ(U32(heads*chunk*4), q)
		})

		VMOVUPS(reduce512(acc), Mem{Base: p})
		ADDQ(Imm(64), p)
		r.advanceRows(r.cur)
	})
}

// reduce512 sums each of 16 vectors; the sum of acc[h][i] lands in lane 4h+i.
func reduce512(acc [heads][4]reg.VecVirtual) reg.VecVirtual {
	var s [heads]reg.VecVirtual
	for h, a := range acc {
		x, y := addPairs512(a[0], a[1]), addPairs512(a[2], a[3])
		lo, hi := ZMM(), ZMM()
		VUNPCKLPD(y, x, lo)
		VUNPCKHPD(y, x, hi)
		VADDPS(hi, lo, lo)
		s[h] = lo
	}
	return addLanes512(addLanes512(s[0], s[1], 0x44, 0xee), addLanes512(s[2], s[3], 0x44, 0xee), 0x88, 0xdd)
}

// addPairs512 interleaves a and b and adds the two halves, as the first step of reduce512.
func addPairs512(a, b reg.VecVirtual) reg.VecVirtual {
	lo, hi := ZMM(), ZMM()
	VUNPCKLPS(b, a, lo)
	VUNPCKHPS(b, a, hi)
	VADDPS(hi, lo, lo)
	return lo
}

// addLanes512 shuffles the 128-bit lanes of a and b with each of two selectors, and adds the results.
func addLanes512(a, b reg.VecVirtual, first, second uint8) reg.VecVirtual {
	x, y := ZMM(), ZMM()
	VSHUFF32X4(Imm(uint64(first)), b, a, x)
	VSHUFF32X4(Imm(uint64(second)), b, a, y)
	VADDPS(y, x, x)
	return x
}

// softmax512 turns scores into weights and updates the running maximum, the sum of weights and
// the correction factor. All four lanes of a head hold its maximum, and each keeps a partial sum.
func softmax512(arg, state reg.GPVirtual) {
	bias := GP64()
	MOVQ(Mem{Base: arg, Disp: offBias}, bias)
	var s [4]reg.VecVirtual
	for r := range s {
		s[r] = ZMM()
		VMOVUPS(Mem{Base: state, Disp: stP + 64*r}, s[r])
	}

	softCap512(arg, s)
	for r := range s {
		VADDPS(Mem{Base: bias, Disp: 64 * r}, s[r], s[r])
	}

	// Find each head's new maximum, first across the rounds and then across its four lanes.
	old, m := ZMM(), ZMM()
	VMOVUPS(Mem{Base: state, Disp: stM}, old)
	VMOVAPS(old, m)
	for r := range s {
		VMAXPS(m, s[r], m)
	}

	for _, swap := range []uint64{0xb1, 0x4e} { // neighbours, then pairs
		x := ZMM()
		VPERMILPS(Imm(swap), m, x)
		VMAXPS(x, m, m)
	}

	// Rescale the sum of weights to the new maximum, and add this block's weights.
	VMOVUPS(m, Mem{Base: state, Disp: stM})
	VSUBPS(m, old, old)
	corr := exp512(old)
	VMOVUPS(corr, Mem{Base: state, Disp: stCorr})
	l := ZMM()
	VMULPS(Mem{Base: state, Disp: stL}, corr, l)
	for r := range s {
		VSUBPS(m, s[r], s[r])
		p := exp512(s[r])
		VMOVUPS(p, Mem{Base: state, Disp: stP + 64*r})
		VADDPS(p, l, l)
	}
	VMOVUPS(l, Mem{Base: state, Disp: stL})
}

// exp512 computes 2^x for x <= 0. The operand order of the maximum preserves NaN.
func exp512(x reg.VecVirtual) reg.VecVirtual {
	n, f, p := ZMM(), ZMM(), ZMM()
	VBROADCASTSS(constant(floor512), n)
	VMAXPS(x, n, x)
	VRNDSCALEPS(Imm(8), x, n)
	VSUBPS(n, x, f)
	VBROADCASTSS(constant(exp2Poly[len(exp2Poly)-1]), p)
	for i := len(exp2Poly) - 2; i >= 0; i-- {
		c := ZMM()
		VBROADCASTSS(constant(exp2Poly[i]), c)
		VFMADD213PS(c, f, p)
	}
	VSCALEFPS(n, p, p)
	return p
}

// softCap512 applies the soft cap where there is one: cap * tanh(s / cap), both in units of log2.
func softCap512(arg reg.GPVirtual, s [4]reg.VecVirtual) {
	c := GP32()
	MOVL(Mem{Base: arg, Disp: offCap}, c)
	TESTL(c, c)
	JZ(LabelRef("nocap"))
	for _, x := range s {
		VMULPS_BCST(Mem{Base: arg, Disp: offCapIn}, x, x)
		tanh512(x)
		VMULPS_BCST(Mem{Base: arg, Disp: offCap}, x, x)
	}
	Label("nocap")
}

// tanh512 replaces x with tanh(x).
func tanh512(x reg.VecVirtual) {
	sign, ax, g := ZMM(), ZMM(), GP32()
	MOVL(U32(0x80000000), g)
	VPBROADCASTD(g, sign)
	VPANDND(x, sign, ax)

	// Away from zero: (1-e)/(1+e) with e = 2^(-2 log2e |x|).
	e, one, num := ZMM(), ZMM(), ZMM()
	VBROADCASTSS(constant(-2*log2e), e)
	VMULPS(e, ax, e)
	e = exp512(e)
	VBROADCASTSS(constant(1), one)
	VSUBPS(e, one, num)
	VADDPS(e, one, e)
	VDIVPS(e, num, num)
	VPANDD(sign, x, sign)
	VPORD(sign, num, num)

	// Near zero that formula suffers cancellation.
	z, p := ZMM(), ZMM()
	VMULPS(x, x, z)
	VBROADCASTSS(constant(tanhPoly[len(tanhPoly)-1]), p)
	for i := len(tanhPoly) - 2; i >= 0; i-- {
		c := ZMM()
		VBROADCASTSS(constant(tanhPoly[i]), c)
		VFMADD213PS(c, z, p)
	}

	VMULPS(z, p, p)
	VFMADD213PS(x, x, p)
	small, limit := K(), ZMM()
	VBROADCASTSS(constant(tanhSmall), limit)
	VCMPPS(Imm(1), limit, ax, small)
	VMOVAPS(num, x)
	VMOVAPS(p, small, x)
}

// values512 adds the weighted V rows to acc, 64 columns at a time and the last 32 alone.
func values512(t string, arg, state reg.GPVirtual) {
	r := loadRows(arg, offV, offNextV)
	mask := oddMask512(t)
	acc, chunks := GP64(), GP64()
	LEAQ(Mem{Base: state, Disp: stAcc}, acc)
	MOVQ(Mem{Base: arg, Disp: offVChunks}, chunks)
	Label("columns")
	CMPQ(chunks, Imm(1))
	JL(LabelRef("done"))
	JE(LabelRef("last"))
	accumulate512(t, "wide", 2, r, acc, state, mask)
	SUBQ(Imm(2), chunks)
	JMP(LabelRef("columns"))
	Label("last")
	accumulate512(t, "narrow", 1, r, acc, state, mask)
	Label("done")
}

// accumulate512 emits the weighted sum of 16 V rows for width chunks of 32 columns, and advances
// acc and r.cur past them.
func accumulate512(t, label string, width int, r rows, acc, state reg.GPVirtual, mask reg.VecVirtual) {
	bytes := chunk * elemBytes(t)
	sum := make([][2][heads]reg.VecVirtual, width)
	forEachSum := func(f func(sum *reg.VecVirtual, h int, m Mem)) {
		for c := range sum {
			for s := range sum[c] {
				for h := range sum[c][s] {
					f(&sum[c][s][h], h, Mem{Base: acc, Disp: (c*heads+h)*chunk*4 + s*64})
				}
			}
		}
	}

	// Load the accumulator, rescaled by the correction factor from softmax512.
	var corr [heads]reg.VecVirtual
	for h := range corr {
		corr[h] = ZMM()
		VBROADCASTSS(Mem{Base: state, Disp: stCorr + 16*h}, corr[h])
	}

	forEachSum(func(sum *reg.VecVirtual, h int, m Mem) {
		*sum = ZMM()
		VMULPS(m, corr[h], *sum)
	})

	// Add the weighted rows, four tokens per iteration.
	cur, p := GP64(), GP64()
	MOVQ(r.cur, cur)
	LEAQ(Mem{Base: state, Disp: stP}, p)
	loop(label, U32(4), func() {
		for i := range 4 {
			var w [heads]reg.VecVirtual
			for h := range w {
				w[h] = ZMM()
				VBROADCASTSS(Mem{Base: p, Disp: 16*h + 4*i}, w[h])
			}

			for c := range width {
				lo, hi := loadHalves512(t, r.at(cur, i, c*bytes), mask)
				for h := range w {
					VFMADD231PS(w[h], lo, sum[c][0][h])
				}
				r.prefetch((i*width+c)*bytes, bytes/2)
				for h := range w {
					VFMADD231PS(w[h], hi, sum[c][1][h])
				}
				r.prefetch((i*width+c)*bytes+bytes/2, bytes/2)
			}
		}

		r.advancePrefetch(4 * width * bytes)
		r.advanceRows(cur)
		ADDQ(Imm(64), p)
	})

	forEachSum(func(sum *reg.VecVirtual, _ int, m Mem) { VMOVUPS(*sum, m) })
	ADDQ(U32(uint64(width*heads*chunk*4)), acc)
	ADDQ(U32(uint64(width*bytes)), r.cur)
}

// read512 emits the sequential read that bandwidth is measured with.
func read512() {
	TEXT("readAVX512", NOSPLIT, "func(p *byte, n int) uint64")
	Doc("readAVX512 reads n bytes, a multiple of 512, and returns the or of all of them.")
	Pragma("noescape")
	p, n := GP64(), GP64()
	Load(Param("p"), p)
	Load(Param("n"), n)
	acc := make([]reg.VecVirtual, 8)
	for i := range acc {
		acc[i] = ZMM()
		VPXORD(acc[i], acc[i], acc[i])
	}

	Label("next")
	CMPQ(n, U32(512))
	JL(LabelRef("done"))
	for i := range acc {
		VPORD(Mem{Base: p, Disp: 64 * i}, acc[i], acc[i])
	}

	ADDQ(U32(512), p)
	SUBQ(U32(512), n)
	JMP(LabelRef("next"))
	Label("done")
	for i := 1; i < len(acc); i++ {
		VPORD(acc[i], acc[0], acc[0])
	}

	y, z := YMM(), YMM()
	VEXTRACTI64X4(Imm(0), acc[0], y) // VPOR and VEXTRACTI128 reach registers 0 to 15 only
	VEXTRACTI64X4(Imm(1), acc[0], z)
	VPOR(z, y, y)
	foldOr(y)
}
