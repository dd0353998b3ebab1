package attach

import (
	"fmt"
	"io"
	"math/bits"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// region is an engine's memory file that holds pages of one namespace in a layout the engine chose.
// A part's page in block b starts at byte Offset + b*BlockStride. The node only reads it.
type region struct {
	file       *shm.File
	release    func() // returns its share of Manager.mapLimiter; nil unless the file is mapped
	namespace  paging.NamespaceID
	layout     *paging.Layout
	blocks     uint32
	parts      paging.PartSet
	placements [paging.MaxParts]*kvtierv1.RegionPart
}

// mapWithin maps the region if its file and the tenant's share of limiter allow it.
func (r *region) mapWithin(limiter *auth.FairLimiter, tenant string, bytes int64) {
	if limiter.TryAcquire(tenant, bytes) != nil {
		return
	}
	if !r.file.TryMap() {
		limiter.Release(tenant, bytes)
		return
	}
	r.release = func() { limiter.Release(tenant, bytes) }
}

// close unmaps and closes the region's file.
func (r *region) close() error {
	if r.release != nil {
		defer r.release()
	}
	return r.file.Close()
}

// locateRow returns the locations of a block's pages in the region. columns lists all parts of the
// write, and parts is the subset that this block still needs.
func (r *region) locateRow(block uint32, columns, parts paging.PartSet) stagedRow {
	row := stagedRow{locations: make([]paging.Location, columns.Len())}
	mapping := r.file.Mapping()
	if mapping != nil {
		row.src = make([][]byte, columns.Len())
	} else {
		row.readers = make([]io.ReaderAt, columns.Len())
	}

	for column, part := range columns.All() {
		if !parts.Has(part) {
			continue
		}
		p := r.placements[part]
		offset, bytes := p.Offset+uint64(block)*p.BlockStride, r.layout.Parts[part].PageBytes
		if mapping != nil {
			row.src[column] = mapping[offset : offset+bytes]
		} else {
			row.readers[column] = io.NewSectionReader(r.file, int64(offset), int64(bytes))
		}
	}
	return row
}

// setLayout stores the placement of each part, after checking that all pages are inside the region
// and do not overlap. The input is untrusted.
func (r *region) setLayout(parts []*kvtierv1.RegionPart, regionBytes uint64) error {
	for i, p := range parts {
		if int(p.Part) >= len(r.layout.Parts) || r.parts.Has(int(p.Part)) {
			return fmt.Errorf("parts[%d].part %d is a duplicate or exceeds the layout's %d parts: %w",
				i, p.Part, len(r.layout.Parts), paging.ErrInvalid)
		}

		// Bound the inputs so that only the block stride product can overflow.
		const limit = 1 << 46
		if p.Offset > limit || p.BlockStride > limit || r.blocks == 0 || r.blocks > 1<<31 {
			return fmt.Errorf("parts[%d]: offset or stride exceeds 2^46, or block count %d is out of range: %w",
				i, r.blocks, paging.ErrInvalid)
		}

		// The page of the last block must end inside the region.
		pageBytes := r.layout.Parts[p.Part].PageBytes
		hi, end := bits.Mul64(uint64(r.blocks-1), p.BlockStride)
		outside := hi != 0 || end > regionBytes // checked before the addition, which could wrap around
		end += p.Offset + pageBytes
		if outside || end > regionBytes {
			return fmt.Errorf("parts[%d]: %d blocks end at byte %d, beyond the region size %d: %w",
				i, r.blocks, end, regionBytes, paging.ErrInvalid)
		}

		if r.blocks > 1 && p.BlockStride < pageBytes {
			return fmt.Errorf("parts[%d]: pages overlap with block_stride %d: %w",
				i, p.BlockStride, paging.ErrInvalid)
		}
		r.placements[p.Part] = p
		r.parts = r.parts.With(int(p.Part))
	}

	if r.parts.IsEmpty() {
		return fmt.Errorf("region has no parts: %w", paging.ErrInvalid)
	}
	return r.checkPartsDisjoint()
}

// stridedRange is a part's page, repeated in every block.
type stridedRange struct {
	part                  int
	offset, bytes, stride int64 // each below 2^60
}

// checkPartsDisjoint rejects parts that share bytes, for example because an offset was omitted.
func (r *region) checkPartsDisjoint() error {
	var ranges []stridedRange
	for _, part := range r.parts.All() {
		p := r.placements[part]
		ranges = append(ranges, stridedRange{
			part:   part,
			offset: int64(p.Offset),
			bytes:  int64(r.layout.Parts[part].PageBytes),
			stride: int64(p.BlockStride),
		})
	}

	// Compare every pair. paging.MaxParts bounds this quadratic loop.
	for i := range ranges {
		for k := range ranges[i+1:] {
			if a, b := &ranges[i], &ranges[i+1+k]; a.overlaps(b, int64(r.blocks)) {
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
