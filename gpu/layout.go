package gpu

import "fmt"

// Layout describes where a page's K and V rows are. The row for (token, head) is at KOffset or
// VOffset + token*TokenStride + head*HeadStride, and pages are PageStride apart. VOffset may exceed
// PageStride if all K pages precede all V pages. Offsets and strides are in bytes and must be
// multiples of 16.
//
// NHD, HND, Packed and Latent construct the common layouts.
type Layout struct {
	Type    DType
	Tokens  int // per page: 16 to 256, a multiple of 16
	KVHeads int
	HeadDim int // elements of a K row and of a query row
	// ValueDim is the length of a V or output row. It equals HeadDim, except in multi-head latent
	// attention (MLA), where V is a prefix of the K row.
	ValueDim int

	PageStride, KOffset, VOffset, TokenStride, HeadStride int64

	// PageBytes is the page size when it exceeds PageStride, as in a shared pool whose table
	// entries count 4 KiB units. 0 means PageStride.
	PageBytes int64
}

// NHD is [page][K|V][token][head][dim], as FlashInfer and FlashAttention read it. The name
// gives the order of the dimensions: N tokens, H heads and D elements.
func NHD(t DType, tokens, kvHeads, dim int) Layout {
	row := int64(dim * t.Size())
	plane := row * int64(tokens) * int64(kvHeads)
	return Layout{Type: t, Tokens: tokens, KVHeads: kvHeads, HeadDim: dim, ValueDim: dim,
		PageStride: 2 * plane, VOffset: plane, TokenStride: row * int64(kvHeads), HeadStride: row}
}

// HND is [page][K|V][head][token][dim].
func HND(t DType, tokens, kvHeads, dim int) Layout {
	l := NHD(t, tokens, kvHeads, dim)
	row := int64(dim * t.Size())
	l.TokenStride = row
	l.HeadStride = row * int64(tokens)
	return l
}

// Packed is vLLM's [page][head][token][K row | V row].
func Packed(t DType, tokens, kvHeads, dim int) Layout {
	row := int64(dim * t.Size())
	return Layout{Type: t, Tokens: tokens, KVHeads: kvHeads, HeadDim: dim, ValueDim: dim,
		PageStride: 2 * row * int64(tokens) * int64(kvHeads), VOffset: row,
		TokenStride: 2 * row, HeadStride: 2 * row * int64(tokens)}
}

// Latent is the layout of multi-head latent attention (MLA), [page][token][latent | rope]. All
// query heads share one row per token, whose first rank elements also serve as the value.
func Latent(t DType, tokens, rank, rope int) Layout {
	row := int64((rank + rope) * t.Size())
	return Layout{Type: t, Tokens: tokens, KVHeads: 1, HeadDim: rank + rope, ValueDim: rank,
		PageStride: row * int64(tokens), TokenStride: row, HeadStride: row}
}

// isLatent reports whether V is the leading part of the K row.
func (l *Layout) isLatent() bool { return l.ValueDim != l.HeadDim }

// The supported MLA shape, used by DeepSeek V2, V3 and Kimi K2.
const (
	LatentRank = 512
	LatentRope = 64
)

// Validate returns an *ArgError for the first field that the kernels do not support.
func (l *Layout) Validate() error {
	if err := l.validateShape(); err != nil {
		return err
	}

	for _, field := range []struct {
		name  string
		bytes int64
	}{
		{"PageStride", l.PageStride}, {"KOffset", l.KOffset}, {"VOffset", l.VOffset},
		{"TokenStride", l.TokenStride}, {"HeadStride", l.HeadStride},
	} {
		if field.bytes < 0 || field.bytes > maxStride {
			return layoutErr(field.name, field.bytes, "0 to 2^40", ErrStride)
		}
		if field.bytes%rowAlign != 0 {
			return layoutErr(field.name, field.bytes, "a multiple of 16", ErrAlign)
		}
	}
	return l.validateStrides()
}

const (
	rowAlign     = 16      // kernels load 16 bytes at a time
	maxStride    = 1 << 40 // keeps every sum of products below 2^63
	maxPoolBytes = 1 << 48
	maxHeads     = 1024
)

func (l *Layout) validateShape() error {
	if l.Type.Size() == 0 {
		return layoutErr("Type", int64(l.Type), "bf16, fp16 or fp32", ErrShape)
	}
	if l.Tokens < 16 || l.Tokens > 256 || l.Tokens%16 != 0 {
		return layoutErr("Tokens", int64(l.Tokens), "16 to 256, a multiple of 16", ErrShape)
	}
	if l.KVHeads < 1 || l.KVHeads > maxHeads {
		return layoutErr("KVHeads", int64(l.KVHeads), "1 to 1024", ErrShape)
	}

	if l.isLatent() {
		hasLatentDims := l.HeadDim == LatentRank+LatentRope && l.ValueDim == LatentRank
		if !hasLatentDims || l.KVHeads != 1 || l.VOffset != l.KOffset {
			return layoutErr("ValueDim", int64(l.ValueDim),
				"HeadDim, or 512 with HeadDim 576, one head and VOffset = KOffset (MLA)", ErrShape)
		}
		return nil
	}

	switch l.HeadDim {
	case 64, 96, 128, 256:
		return nil
	}
	return layoutErr("HeadDim", int64(l.HeadDim), "64, 96, 128 or 256", ErrShape)
}

// validateStrides makes sure that no two rows of K share a byte, within a page or across pages.
func (l *Layout) validateStrides() error {
	row := int64(l.HeadDim * l.Type.Size())

	// The dimension with the smaller stride is the inner one.
	inner := l.HeadStride
	outer := l.TokenStride
	innerName := "HeadStride"
	outerName := "TokenStride"
	innerCount := int64(l.KVHeads)
	outerCount := int64(l.Tokens)
	if inner > outer || innerCount == 1 {
		inner, outer = outer, inner
		innerName, outerName, innerCount, outerCount = outerName, innerName, outerCount, innerCount
	}

	// Rows must not overlap along the inner dimension, and each step of the outer dimension must
	// clear all of them.
	if innerCount > 1 && inner < row {
		return layoutErr(innerName, inner, fmt.Sprintf("at least a row of %d bytes", row), ErrStride)
	}
	if minBytes := inner*(innerCount-1) + row; outerCount > 1 && outer < minBytes {
		return layoutErr(outerName, outer, fmt.Sprintf("at least %d bytes", minBytes), ErrStride)
	}
	if err := l.validatePage(); err != nil {
		return err
	}

	// K and V must be distinct rows, except in MLA.
	if d := l.VOffset - l.KOffset; !l.isLatent() && d > -row && d < row {
		return layoutErr("VOffset", l.VOffset,
			fmt.Sprintf("at least a row of %d bytes away from KOffset %d", row, l.KOffset), ErrStride)
	}
	return nil
}

// validatePage checks that a page is large enough for its rows.
func (l *Layout) validatePage() error {
	name := "PageStride"
	bytes := l.PageStride
	if l.PageBytes != 0 {
		if l.PageBytes < 0 || l.PageBytes > maxStride {
			return layoutErr("PageBytes", l.PageBytes, "0 to 2^40", ErrStride)
		}
		if l.PageStride < rowAlign {
			return layoutErr(name, l.PageStride, "at least 16 bytes", ErrStride)
		}
		name = "PageBytes"
		bytes = l.PageBytes
	}

	if minBytes := l.rowsBytes(l.HeadDim); bytes < minBytes {
		return layoutErr(name, bytes, fmt.Sprintf("at least %d bytes", minBytes), ErrStride)
	}
	return nil
}

// rowsBytes returns the number of bytes that a page's K or V rows span, given the row length dim.
func (l *Layout) rowsBytes(dim int) int64 {
	return int64(l.Tokens-1)*l.TokenStride + int64(l.KVHeads-1)*l.HeadStride + int64(dim*l.Type.Size())
}

// Row returns the pool offsets of a token's K and V rows.
func (l *Layout) Row(page int32, token, head int) (k, v int64) {
	offset := int64(page)*l.PageStride + int64(token)*l.TokenStride + int64(head)*l.HeadStride
	return offset + l.KOffset, offset + l.VOffset
}

// PoolBytes returns the size of a pool with the given number of pages.
func (l *Layout) PoolBytes(pages int) int64 {
	return int64(pages-1)*l.PageStride + max(l.KOffset+l.rowsBytes(l.HeadDim), l.VOffset+l.rowsBytes(l.ValueDim))
}

func layoutErr(arg string, got int64, want string, class error) error {
	return &ArgError{Op: "layout", Arg: arg, Got: got, Want: want, Err: class}
}
