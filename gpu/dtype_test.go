package gpu

import (
	"math"
	"testing"
)

// Every 16-bit pattern round-trips, and ties round to even.
func TestSixteenBitTypesRoundTrip(t *testing.T) {
	for _, typ := range []DType{BF16, FP16} {
		var encoded, stored [2]byte
		for bits := range 1 << 16 {
			encoded[0], encoded[1] = byte(bits), byte(bits>>8)
			v := typ.Load(encoded[:])
			typ.Store(stored[:], v)
			if v != v { // NaN
				if got := typ.Load(stored[:]); got == got {
					t.Fatalf("%s %#04x: NaN became %v", typ, bits, got)
				}
				continue
			}

			if encoded != stored {
				t.Fatalf("%s %#04x: %v stored as %#x", typ, bits, v, stored)
			}
			if bits&0x7fff < maxFiniteBits(typ) {
				checkRoundingAtMidpoint(t, typ, uint16(bits), v)
			}
		}
	}
}

// maxFiniteBits returns the bit pattern of the largest finite value of a 16-bit type.
func maxFiniteBits(typ DType) int {
	if typ == BF16 {
		return 0x7f7f
	}
	return 0x7bff
}

// checkRoundingAtMidpoint checks the rounding of values between v, whose bit pattern is bits, and
// the next value: the midpoint rounds to even, and its neighbours round to the nearer value.
func checkRoundingAtMidpoint(t *testing.T, typ DType, bits uint16, v float32) {
	t.Helper()
	var encoded, stored [2]byte
	encoded[0], encoded[1] = byte(bits+1), byte((bits+1)>>8)
	next := typ.Load(encoded[:])
	mid := float32((float64(v) + float64(next)) / 2)
	for _, x := range []struct {
		v    float32
		want uint16
	}{{mid, bits + bits&1}, {math.Nextafter32(mid, v), bits}, {math.Nextafter32(mid, next), bits + 1}} {
		typ.Store(stored[:], x.v)
		if got := uint16(stored[0]) | uint16(stored[1])<<8; got != x.want {
			t.Fatalf("%s: %v stored as %#04x, want %#04x", typ, x.v, got, x.want)
		}
	}
}

func TestHalfOverflows(t *testing.T) {
	var b [2]byte
	for _, x := range []struct{ v, want float32 }{
		{65519, 65504}, {65520, float32(math.Inf(1))}, {-1e9, float32(math.Inf(-1))}, {1e-9, 0}, {1 << 15, 1 << 15},
	} {
		FP16.Store(b[:], x.v)
		if got := FP16.Load(b[:]); got != x.want {
			t.Errorf("fp16 of %v = %v, want %v", x.v, got, x.want)
		}
	}

	FP16.Store(b[:], float32(math.Copysign(0, -1)))
	if got := FP16.Load(b[:]); !math.Signbit(float64(got)) {
		t.Error("fp16 lost the sign of zero")
	}
}
