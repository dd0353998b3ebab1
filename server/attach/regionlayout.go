package attach

import (
	"fmt"
	"io"
	"math/bits"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// region is engine-owned memory, on the device or in a memory file, that holds pages of one
// namespace in a layout the engine chose.
//
// A page may be split into equally sized pieces, such as one per layer. Piece k of a part's page in
// block b starts at byte Offset + b*BlockStride + k*PieceStride of the region.
type region struct {
	mem        tier.SharedMemory
	file       *shm.File // same as mem for a memory file; nil for device memory
	namespace  paging.NamespaceID
	layout     *paging.Layout
	blocks     uint32
	parts      paging.PartSet
	placements [paging.MaxParts]*kvtierv1.RegionPart
	users      int  // calls and reservations using the region
	dropped    bool // free the region when its last user finishes
}

// spans returns the address ranges of one page.
func (r *region) spans(block uint32, part int) []tier.Span {
	p := r.placements[part]
	pieceBytes := int64(r.layout.Parts[part].PageBytes) / int64(p.Pieces)
	spans := make([]tier.Span, p.Pieces)
	pageAddr := r.mem.Addr() + p.Offset + uint64(block)*p.BlockStride
	for i := range spans {
		spans[i] = tier.Span{Addr: pageAddr + uint64(i)*p.PieceStride, Bytes: pieceBytes}
	}
	return spans
}

// locateRow returns the locations of a block's pages in the region. columns lists all parts of the
// write, and parts is the subset that this block still needs.
func (r *region) locateRow(block uint32, columns, parts paging.PartSet) stagedRow {
	row := stagedRow{locations: make([]paging.Location, columns.Len())}
	if r.file != nil {
		row.readers = make([]io.ReaderAt, columns.Len())
	} else {
		row.spans = make([][]tier.Span, columns.Len())
	}

	for column, part := range columns.All() {
		switch {
		case !parts.Has(part):
		case r.file != nil:
			row.readers[column] = hostPage{r.file, r.spans(block, part)}
		default:
			row.spans[column] = r.spans(block, part)
		}
	}
	return row
}

// setLayout stores the placement of each part, after checking that all pages are inside the region
// and do not overlap. The input is untrusted: an unchecked offset could reach another tenant's
// memory.
func (r *region) setLayout(parts []*kvtierv1.RegionPart, regionBytes uint64) error {
	for i, p := range parts {
		if int(p.Part) >= len(r.layout.Parts) || r.parts.Has(int(p.Part)) {
			return fmt.Errorf("parts[%d].part %d is a duplicate or exceeds the layout's %d parts: %w",
				i, p.Part, len(r.layout.Parts), paging.ErrInvalid)
		}

		if p.Pieces == 0 {
			p.Pieces = 1
		}

		pageBytes := r.layout.Parts[p.Part].PageBytes
		if p.Pieces > maxPieces || pageBytes%uint64(p.Pieces) != 0 {
			return fmt.Errorf("parts[%d].pieces is %d: must be 1 to %d and divide the page size %d: %w",
				i, p.Pieces, maxPieces, pageBytes, paging.ErrInvalid)
		}

		if p.Pieces == 1 {
			p.PieceStride = 0
		}

		// Bound the inputs so that only the block stride product can overflow.
		const limit = 1 << 46
		if p.Offset > limit || p.BlockStride > limit || p.PieceStride > limit || r.blocks == 0 || r.blocks > 1<<31 {
			return fmt.Errorf("parts[%d]: offset or stride exceeds 2^46, or block count %d is out of range: %w",
				i, r.blocks, paging.ErrInvalid)
		}

		// The last piece of the last block must end inside the region.
		hi, end := bits.Mul64(uint64(r.blocks-1), p.BlockStride)
		outside := hi != 0 || end > regionBytes // checked before the addition, which could wrap around
		end += p.Offset + uint64(p.Pieces-1)*p.PieceStride + pageBytes/uint64(p.Pieces)
		if outside || end > regionBytes {
			return fmt.Errorf("parts[%d]: %d blocks end at byte %d, beyond the region size %d: %w",
				i, r.blocks, end, regionBytes, paging.ErrInvalid)
		}

		if !piecesDisjoint(p, pageBytes/uint64(p.Pieces), uint64(r.blocks)) {
			return fmt.Errorf("parts[%d]: pages overlap with block_stride %d and piece_stride %d: %w",
				i, p.BlockStride, p.PieceStride, paging.ErrInvalid)
		}
		r.placements[p.Part] = p
		r.parts = r.parts.With(int(p.Part))
	}

	if r.parts.IsEmpty() {
		return fmt.Errorf("region has no parts: %w", paging.ErrInvalid)
	}
	return r.checkPartsDisjoint()
}

// stridedRange is one piece of a part's page, repeated in every block.
type stridedRange struct {
	part                  int
	offset, bytes, stride int64 // each below 2^60
}

// checkPartsDisjoint rejects parts that share bytes, for example because an offset was omitted.
func (r *region) checkPartsDisjoint() error {
	var ranges []stridedRange
	for _, part := range r.parts.All() {
		p := r.placements[part]
		for k := range uint64(p.Pieces) {
			ranges = append(ranges, stridedRange{
				part:   part,
				offset: int64(p.Offset + k*p.PieceStride),
				bytes:  int64(r.layout.Parts[part].PageBytes / uint64(p.Pieces)),
				stride: int64(p.BlockStride),
			})
		}
	}

	if len(ranges) > maxTotalPieces {
		return fmt.Errorf("region has %d pieces in total, the limit is %d: %w",
			len(ranges), maxTotalPieces, paging.ErrInvalid)
	}

	// Compare every pair from different parts. The limit above bounds this quadratic loop.
	for i := range ranges {
		for k := range ranges[i+1:] {
			if a, b := &ranges[i], &ranges[i+1+k]; a.part != b.part && a.overlaps(b, int64(r.blocks)) {
				return fmt.Errorf("parts %d and %d overlap: %w", a.part, b.part, paging.ErrInvalid)
			}
		}
	}
	return nil
}

// overlaps reports whether a and b share a byte in any pair of blocks. It is conservative for
// different strides, where it compares only the overall bounds.
func (a *stridedRange) overlaps(b *stridedRange, blocks int64) bool {
	if a.stride != b.stride || blocks == 1 {
		return a.offset < b.offset+(blocks-1)*b.stride+b.bytes && b.offset < a.offset+(blocks-1)*a.stride+a.bytes
	}

	// Let d be the distance in blocks. Block x+d of a overlaps block x of b if from < d*stride <
	// to. Find the smallest d that is above the lower bound and within the region, and test it
	// against the upper bound.
	from := b.offset - a.offset - a.bytes
	to := b.offset - a.offset + b.bytes
	d := from / a.stride
	if from >= 0 || d*a.stride == from {
		d++
	}
	d = max(d, 1-blocks)
	return d < blocks && d*a.stride < to
}

// piecesDisjoint reports whether a part's pieces do not overlap. The layout must be either
// piece-major (piece 0 of every block, then piece 1) or block-major (all pieces of block 0, then
// block 1).
func piecesDisjoint(p *kvtierv1.RegionPart, pieceBytes, blocks uint64) bool {
	pieceMajor := p.Pieces == 1 || p.PieceStride >= (blocks-1)*p.BlockStride+pieceBytes
	blockMajor := blocks == 1 || p.BlockStride >= uint64(p.Pieces-1)*p.PieceStride+pieceBytes
	blockStrideFits := blocks == 1 || p.BlockStride >= pieceBytes
	pieceStrideFits := p.Pieces == 1 || p.PieceStride >= pieceBytes
	return blockStrideFits && pieceStrideFits && (pieceMajor || blockMajor)
}
