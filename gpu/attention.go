package gpu

import (
	"fmt"
	"math"
)

// Attention describes a paged decode attention launch. For each sequence, one query token attends
// in place to the keys and values in its block table. Query head h reads KV head h /
// (QHeads/KVHeads). Launch does not retain the struct or its slices.
//
// An empty sequence outputs zeros. NaN and infinities propagate normally: a NaN in a K row affects
// all outputs of its query heads, and one in a V row affects that column. An output is non-finite
// exactly where Reference's is, although it may be NaN instead of infinite. These guarantees hold
// for scores that are infinite or below 1e30 in magnitude.
type Attention struct {
	Layout

	QHeads  int     // a multiple of KVHeads
	Scale   float32 // score scale; 0 means 1/sqrt(HeadDim), which is wrong for latent attention (MLA)
	Window  int     // attend to the last Window tokens only; 0 means all
	SoftCap float32 // scores become SoftCap*tanh(score/SoftCap) after scaling; 0 means no cap
	// Splits is the number of token ranges per sequence that are computed in parallel (split-KV).
	// This helps with a few long sequences. 0 lets the driver choose.
	Splits int

	QType DType // element type of Q
	Q     Addr  // [batch][QHeads][HeadDim]
	Out   Addr  // [batch][QHeads][ValueDim], FP32; must not overlap anything that is read

	Pool  Addr // address of page 0
	Pages int  // pages in the pool; every table entry in use is below it

	MaxPages int     // columns of Table
	Table    []int32 // [batch][MaxPages] page numbers; unused entries are ignored
	SeqLens  []int32 // [batch] tokens, 0 to MaxPages*Tokens
}

// Limits of one launch.
const (
	MaxSequences = 65535   // the limit of a CUDA grid dimension
	MaxSplits    = 256     // parallel splits of one sequence
	MaxTableSize = 1 << 26 // entries of Table
)

// Batch returns the number of sequences.
func (a *Attention) Batch() int { return len(a.SeqLens) }

// Start returns the first token that sequence seq attends to.
func (a *Attention) Start(seq int) int {
	n := int(a.SeqLens[seq])
	if a.Window == 0 || a.Window >= n {
		return 0
	}
	return n - a.Window
}

// ScaleOrDefault returns Scale, or 1/sqrt(HeadDim) if that is 0.
func (a *Attention) ScaleOrDefault() float32 {
	if a.Scale != 0 {
		return a.Scale
	}
	return float32(1 / math.Sqrt(float64(a.HeadDim)))
}

// QBytes returns the size of Q.
func (a *Attention) QBytes() int64 {
	return int64(a.Batch()) * int64(a.QHeads) * int64(a.HeadDim) * int64(a.QType.Size())
}

// OutBytes returns the size of Out.
func (a *Attention) OutBytes() int64 {
	return int64(a.Batch()) * int64(a.QHeads) * int64(a.ValueDim) * 4
}

// KVBytes returns the K and V bytes that the launch reads, for bandwidth calculations. An MLA row
// counts once.
func (a *Attention) KVBytes() int64 {
	dims := a.HeadDim + a.ValueDim
	if a.isLatent() {
		dims = a.HeadDim
	}
	var tokens int64
	for seq := range a.SeqLens {
		tokens += int64(a.SeqLens[seq]) - int64(a.Start(seq))
	}
	return tokens * int64(a.KVHeads) * int64(dims*a.Type.Size())
}

// Validate returns an *ArgError for the first invalid argument. It checks every table entry in use.
func (a *Attention) Validate() error {
	if err := a.Layout.Validate(); err != nil {
		return err
	}
	if err := a.validateScalars(); err != nil {
		return err
	}
	return a.validateTable()
}

func (a *Attention) validateScalars() error {
	switch {
	case a.QHeads < a.KVHeads || a.QHeads > maxHeads || a.QHeads%a.KVHeads != 0:
		return attnErr("QHeads", int64(a.QHeads),
			fmt.Sprintf("a multiple of KVHeads = %d, up to %d", a.KVHeads, maxHeads), ErrShape)
	case a.QType.Size() == 0:
		return attnErr("QType", int64(a.QType), "bf16, fp16 or fp32", ErrShape)
	case a.Window < 0 || a.Window > math.MaxInt32:
		return attnErr("Window", int64(a.Window), "0 to 2^31-1", ErrShape)
	case !(a.SoftCap >= 0) || math.IsInf(float64(a.SoftCap), 0):
		return attnErr("SoftCap", int64(a.SoftCap), "finite and not negative", ErrShape)
	case math.IsNaN(float64(a.Scale)) || math.IsInf(float64(a.Scale), 0):
		return attnErr("Scale", int64(a.Scale), "finite", ErrShape)
	case a.Splits < 0 || a.Splits > MaxSplits:
		return attnErr("Splits", int64(a.Splits), "0 to 256", ErrShape)
	case a.Pages < 0 || a.Pages > math.MaxInt32 || int64(a.Pages) > maxPoolBytes/a.PageStride:
		return attnErr("Pages", int64(a.Pages), "0 to 2^31-1, and at most 2^48 bytes", ErrShape)
	case a.Pool%rowAlign != 0:
		return attnErr("Pool", int64(a.Pool), "a multiple of 16", ErrAlign)
	case a.Q%rowAlign != 0:
		return attnErr("Q", int64(a.Q), "a multiple of 16", ErrAlign)
	case a.Out%rowAlign != 0:
		return attnErr("Out", int64(a.Out), "a multiple of 16", ErrAlign)
	}
	return nil
}

func (a *Attention) validateTable() error {
	batch := a.Batch()
	if batch > MaxSequences {
		return attnErr("len(SeqLens)", int64(batch), "at most 65535", ErrShape)
	}
	sizeInRange := a.MaxPages >= 0 && a.MaxPages <= MaxTableSize && len(a.Table) <= MaxTableSize
	if !sizeInRange || int64(len(a.Table)) != int64(batch)*int64(a.MaxPages) {
		return attnErr("len(Table)", int64(len(a.Table)), "len(SeqLens) rows of MaxPages, at most 2^26 entries",
			ErrShape)
	}

	for seq, n := range a.SeqLens {
		if n < 0 || int64(n) > int64(a.MaxPages)*int64(a.Tokens) {
			return attnErr(fmt.Sprintf("SeqLens[%d]", seq), int64(n),
				fmt.Sprintf("0 to MaxPages*Tokens = %d", a.MaxPages*a.Tokens), ErrSeqLen)
		}

		// Only the entries inside the attention window are read, so the others may hold anything.
		first, last := a.pagesInUse(seq)
		for i := first; i < last; i++ {
			if p := a.Table[i]; p < 0 || int(p) >= a.Pages {
				return attnErr(fmt.Sprintf("Table[%d]", i), int64(p), fmt.Sprintf("0 to Pages-1 = %d", a.Pages-1),
					ErrTable)
			}
		}
	}
	return nil
}

// pagesInUse returns the range of Table that covers sequence seq's window.
func (a *Attention) pagesInUse(seq int) (first, last int) {
	row := seq * a.MaxPages
	n := int(a.SeqLens[seq])
	return row + a.Start(seq)/a.Tokens, row + (n+a.Tokens-1)/a.Tokens
}

// Spans lists Q, Out and, for each page in use, its K rows and its V rows.
func (a *Attention) Spans(yield func(Span) bool) {
	if a.Batch() == 0 {
		return
	}
	if !yield(Span{a.Q, a.QBytes(), false}) || !yield(Span{a.Out, a.OutBytes(), true}) {
		return
	}

	kBytes := a.rowsBytes(a.HeadDim)
	vBytes := a.rowsBytes(a.ValueDim)
	for seq := range a.SeqLens {
		first, last := a.pagesInUse(seq)
		for i := first; i < last; i++ {
			page := a.Pool + Addr(int64(a.Table[i])*a.PageStride)
			if !yield(Span{page + Addr(a.KOffset), kBytes, false}) {
				return
			}

			// In MLA, V is a prefix of the K row, so the K span already covers it.
			if !a.isLatent() && !yield(Span{page + Addr(a.VOffset), vBytes, false}) {
				return
			}
		}
	}
}

// attnErr returns an *ArgError for an argument of the attention kernel.
func attnErr(arg string, got int64, want string, class error) error {
	return &ArgError{Op: "attention", Arg: arg, Got: got, Want: want, Err: class}
}
