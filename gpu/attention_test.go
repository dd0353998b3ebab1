package gpu

import (
	"errors"
	"math"
	"testing"
)

// smallAttention returns a valid launch with two sequences of 20 and 16 tokens.
func smallAttention() *Attention {
	return &Attention{
		Layout:   NHD(FP32, 16, 2, 64),
		QHeads:   6,
		QType:    FP32,
		Q:        1 << 20,
		Out:      2 << 20,
		Pool:     4 << 20,
		Pages:    3,
		MaxPages: 2,
		Table:    []int32{2, 0, 1, 99},
		SeqLens:  []int32{20, 16},
	}
}

func TestAttentionRejectsInvalidFields(t *testing.T) {
	if err := smallAttention().Validate(); err != nil { // entry 99 is past the end of its sequence
		t.Fatal(err)
	}

	nan := float32(math.NaN())
	for name, c := range map[string]struct {
		mutate func(a *Attention)
		want   error
	}{
		"7 query heads over 2 KV heads": {func(a *Attention) { a.QHeads = 7 }, ErrShape},
		"no query heads":                {func(a *Attention) { a.QHeads = 0 }, ErrShape},
		"no query type":                 {func(a *Attention) { a.QType = 0 }, ErrShape},
		"negative window":               {func(a *Attention) { a.Window = -1 }, ErrShape},
		"negative cap":                  {func(a *Attention) { a.SoftCap = -1 }, ErrShape},
		"NaN cap":                       {func(a *Attention) { a.SoftCap = nan }, ErrShape},
		"NaN scale":                     {func(a *Attention) { a.Scale = nan }, ErrShape},
		"too many splits":               {func(a *Attention) { a.Splits = 257 }, ErrShape},
		"misaligned pool":               {func(a *Attention) { a.Pool += 8 }, ErrAlign},
		"misaligned query":              {func(a *Attention) { a.Q += 4 }, ErrAlign},
		"misaligned output":             {func(a *Attention) { a.Out += 4 }, ErrAlign},
		"truncated table":               {func(a *Attention) { a.Table = a.Table[:3] }, ErrShape},
		"negative MaxPages":             {func(a *Attention) { a.MaxPages = -1 }, ErrShape},
		"page out of range":             {func(a *Attention) { a.Table[1] = 3 }, ErrTable},
		"negative page":                 {func(a *Attention) { a.Table[0] = -1 }, ErrTable},
		"sequence reaches a bad entry":  {func(a *Attention) { a.SeqLens[1] = 17 }, ErrTable},
		"negative length":               {func(a *Attention) { a.SeqLens[0] = -1 }, ErrSeqLen},
		"length beyond the table":       {func(a *Attention) { a.SeqLens[0] = 33 }, ErrSeqLen},
		"invalid layout":                {func(a *Attention) { a.HeadStride = 16 }, ErrStride},
	} {
		a := smallAttention()
		c.mutate(a)
		err := a.Validate()
		if !errors.Is(err, c.want) || !errors.Is(err, ErrArgument) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
		var arg *ArgError
		if !errors.As(err, &arg) || arg.Arg == "" {
			t.Errorf("%s: %v names no argument", name, err)
		}
	}

	a := smallAttention()
	a.Table[0], a.Window = 99, 4 // entries before the window are not validated
	if err := a.Validate(); err != nil {
		t.Errorf("invalid table entry before the window: got %v, want no error", err)
	}
}

// Two tokens with scores 0 and ln 3 get weights 1/4 and 3/4.
func TestReferenceByHand(t *testing.T) {
	const pageTokens, kvHeads, headDim = 16, 1, 64
	layout := NHD(FP32, pageTokens, kvHeads, headDim)
	launch := &Attention{
		Layout:   layout,
		QHeads:   1,
		Scale:    1,
		QType:    FP32,
		Pages:    1,
		MaxPages: 1,
		Table:    []int32{0},
		SeqLens:  []int32{2},
	}

	q := make([]byte, launch.QBytes())
	pool := make([]byte, layout.PoolBytes(1))
	FP32.Store(q, 1)
	for i := range pool[:layout.VOffset] {
		pool[i] = 0
	}

	// Only the first element of each vector is set. The query is 1, so a token's score is its key.
	// Token 0 has key 0 and value 8, and token 1 has key ln 3 and value 16.
	const page, head = 0, 0
	k1, v1 := layout.Row(page, 1, head)
	_, v0 := layout.Row(page, 0, head)
	FP32.Store(pool[k1:], float32(math.Log(3)))
	FP32.Store(pool[v0:], 8)
	FP32.Store(pool[v1:], 16)
	expectOutput := func(name string, want float64) {
		t.Helper()
		if got := launch.Reference(q, pool)[0]; math.Abs(got-want) > 1e-6 {
			t.Errorf("%s: %v, want %v", name, got, want)
		}
	}

	expectOutput("two tokens", 0.25*8+0.75*16)
	launch.Window = 1
	expectOutput("window of one", 16)
	launch.Window = 0
	launch.SoftCap = 1
	cappedWeight := math.Exp(math.Tanh(math.Log(3)))
	expectOutput("soft cap", (8+16*cappedWeight)/(1+cappedWeight))
	launch.SeqLens[0] = 0
	expectOutput("empty", 0)
	if got := launch.KVBytes(); got != 0 {
		t.Errorf("KVBytes of an empty sequence = %d, want 0", got)
	}
}

func TestSpansCoverEveryRow(t *testing.T) {
	a := smallAttention()
	var spans []Span
	for s := range a.Spans {
		spans = append(spans, s)
	}

	isCovered := func(addr Addr, n int64) bool {
		for _, s := range spans {
			if addr >= s.Addr && addr+Addr(n) <= s.Addr+Addr(s.Bytes) {
				return true
			}
		}
		return false
	}

	for b, n := range a.SeqLens {
		for i := range int(n) {
			for h := range a.KVHeads {
				k, v := a.Row(a.Table[b*a.MaxPages+i/a.Tokens], i%a.Tokens, h)
				if !isCovered(a.Pool+Addr(k), 256) || !isCovered(a.Pool+Addr(v), 256) {
					t.Fatalf("row of sequence %d token %d head %d not in a span", b, i, h)
				}
			}
		}
	}

	if !isCovered(a.Q, a.QBytes()) || !isCovered(a.Out, a.OutBytes()) {
		t.Error("Q or Out not in a span")
	}
}
