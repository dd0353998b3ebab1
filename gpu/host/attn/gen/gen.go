//go:build ignore

// Command gen generates the assembly in gpu/host/attn. It is a separate module, to keep avo out of
// kvtier's dependencies. Run it with "make attn".
//
// There is one kernel per instruction set and element type. For each of n states (4 query heads of
// one KV head), it processes 16 tokens: scores, online softmax and weighted values. ../block.go
// defines the argument and state layouts, and a test checks that the offsets agree.
//
// The kernels are memory-bound, so they prefetch the next block into L2 while they compute. bf16
// rows are split into even and odd elements with a shift and a mask, which avoids shuffles. The
// caller arranges the query and the result in that order.
package main

import (
	"fmt"
	"math"

	. "github.com/mmcloughlin/avo/build"
	. "github.com/mmcloughlin/avo/operand"
	"github.com/mmcloughlin/avo/reg"
)

// Offsets in the block argument.
const (
	offQ, offK, offV, offNextK, offNextV = 0, 8, 16, 24, 32
	offStride, offKChunks, offVChunks    = 40, 48, 56
	offState, offBias, offCapIn, offCap  = 64, 72, 80, 84
	offSecondStream, offPrefetchStep     = 88, 96
	blockBytes                           = 104
)

// Byte offsets in the softmax state: the running maximum, the sum of weights, the correction factor,
// the scores or weights, and the output accumulator.
const (
	stM, stL, stCorr, stP, stAcc = 0, 64, 128, 192, 448
)

const (
	chunk = 32 // elements of a row taken per step
	heads = 4  // query heads per softmax state

	blockTokens = 16
)

var types = []string{"BF16", "FP16", "FP32"}

func main() {
	ConstraintExpr("amd64")
	for _, t := range types {
		block512(t)
		block256(t)
	}
	read512()
	read256()
	Generate()
}

func elemBytes(t string) int {
	if t == "FP32" {
		return 4
	}
	return 2
}

var consts = map[uint32]Mem{}

// constant returns a float32 in memory, for broadcasting. It is defined by its bits because avo
// prints F32(1) as an integer.
func constant(v float64) Mem { return constantBits(math.Float32bits(float32(v))) }

// constantBits returns a read-only global with the given bits, defining it on first use.
func constantBits(bits uint32) Mem {
	m, ok := consts[bits]
	if !ok {
		m = GLOBL(fmt.Sprintf("c%08x", bits), RODATA|NOPTR)
		DATA(0, U32(bits))
		consts[bits] = m
	}
	return m
}

// exp2Poly approximates 2^x on [-1/2, 1/2]: interpolation at the seven Chebyshev nodes, relative error 2e-9.
var exp2Poly = chebyshev(6)

// chebyshev returns the coefficients of the polynomial of degree deg that interpolates 2^x at the
// Chebyshev nodes of [-1/2, 1/2].
func chebyshev(deg int) []float64 {
	n := deg + 1
	x, dd := make([]float64, n), make([]float64, n)
	for i := range x {
		x[i] = 0.5 * math.Cos(math.Pi*(float64(i)+0.5)/float64(n))
		dd[i] = math.Exp2(x[i])
	}

	for k := 1; k < n; k++ {
		for i := n - 1; i >= k; i-- {
			dd[i] = (dd[i] - dd[i-1]) / (x[i] - x[i-k])
		}
	}

	c := make([]float64, n) // Newton form to powers
	for i := n - 1; i >= 0; i-- {
		for j := n - 1; j > 0; j-- {
			c[j] = c[j-1] - x[i]*c[j]
		}
		c[0] = dd[i] - x[i]*c[0]
	}
	return c
}

// tanhPoly is Cephes' tanhf for |x| < 0.625: x + x^3 P(x^2).
var tanhPoly = []float64{-3.33332819422e-1, 1.33314422036e-1, -5.37397155531e-2, 2.06390887954e-2, -5.70498872745e-3}

const (
	tanhSmall = 0.625
	log2e     = 1.4426950408889634
	floor512  = -200 // 2^-200 is 0 in float32, and clamping to it avoids -Inf - -Inf
)

// rows iterates over 4 rows at a time. cur is the first of them, and next is the prefetch cursor.
type rows struct {
	cur, next, stride, stride3 reg.GPVirtual
}

// loadRows loads the pointers at off and offNext and the stride of the argument at arg.
func loadRows(arg reg.Register, off, offNext int) rows {
	r := rows{GP64(), GP64(), GP64(), GP64()}
	MOVQ(Mem{Base: arg, Disp: off}, r.cur)
	MOVQ(Mem{Base: arg, Disp: offNext}, r.next)
	MOVQ(Mem{Base: arg, Disp: offStride}, r.stride)
	LEAQ(Mem{Base: r.stride, Index: r.stride, Scale: 2}, r.stride3)
	return r
}

// at returns the address of byte off in row t, from 0 to 3, counted from base.
func (r rows) at(base reg.Register, t, off int) Mem {
	m := Mem{Base: base, Disp: off}
	switch t {
	case 1:
		m.Index, m.Scale = r.stride, 1
	case 2:
		m.Index, m.Scale = r.stride, 2
	case 3:
		m.Index, m.Scale = r.stride3, 1
	}
	return m
}

// advanceRows moves a pointer on by 4 rows.
func (r rows) advanceRows(cur reg.GPVirtual) {
	LEAQ(Mem{Base: cur, Index: r.stride, Scale: 4}, cur)
}

// prefetch requests the cache lines in n bytes at off, in address order, which gives the best
// bandwidth. Callers spread these between multiplications, because a burst stalls later loads.
func (r rows) prefetch(off, n int) {
	for b := (off + 63) &^ 63; b < off+n; b += 64 {
		PREFETCHT1(Mem{Base: r.next, Disp: b})
	}
}

// advancePrefetch advances the prefetch cursor by n bytes.
func (r rows) advancePrefetch(n int) { ADDQ(U32(uint64(n)), r.next) }

// forEachBlock runs body for each of the n arguments. Running each phase over all of them lets their
// dependency chains overlap.
func forEachBlock(step string, body func(arg, state reg.GPVirtual)) {
	arg, state, n := GP64(), GP64(), GP64()
	Load(Param("a"), arg)
	Load(Param("n"), n)
	Label(step)
	MOVQ(Mem{Base: arg, Disp: offState}, state)
	body(arg, state)
	ADDQ(Imm(blockBytes), arg)
	DECQ(n)
	JNZ(LabelRef(step))
}

// loop emits a loop that runs body count times. count is a constant or a memory operand.
func loop(label string, count Op, body func()) {
	n := GP64()
	MOVQ(count, n)
	Label(label)
	body()
	DECQ(n)
	JNZ(LabelRef(label))
}
