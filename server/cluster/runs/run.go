package runs

import (
	"encoding/binary"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// Run describes the blocks around an anchor with 16-bit fingerprints. The zero value lists only the anchor.
//
// A reader looks up every block that it wants as an anchor, and compares the fingerprints with the blocks
// that come next. A reader that starts inside a run has no anchor for it, so each run also names the anchor
// of the run before it.
type Run struct {
	Next     [paging.RunBlocks - 1]uint16 // fingerprints of the blocks after the anchor, then zeros
	Previous ids.BlockKey                 // anchor of the run that ends with the anchor's parent, or zero
}

// EncodedBytes is the size of an encoded Run.
const EncodedBytes = 2*(paging.RunBlocks-1) + len(ids.BlockKey{})

// Place is the position of a block in a run.
type Place struct {
	Anchor ids.BlockKey
	Offset uint8 // 0 for the anchor itself
}

// Reach bounds the blocks that Find can report through one anchor.
type Reach struct {
	Blocks   int  // length of the longest run; 0 if there is none
	Backward bool // one of the runs names a previous run
}

// With returns a reach that also includes run.
func (r Reach) With(run *Run) Reach {
	return Reach{max(r.Blocks, run.Len()), r.Backward || run.Previous != ids.BlockKey{}}
}

// fingerprint returns 16 bits of a key that clients cannot choose. It is never 0.
func fingerprint(k *ids.BlockKey) uint16 { return max(binary.LittleEndian.Uint16(k[:]), 1) }

// Of returns the run of at most paging.RunBlocks consecutive blocks.
func Of(keys []ids.BlockKey, previous ids.BlockKey) Run {
	r := Run{Previous: previous}
	for i := range keys[1:] {
		r.Next[i] = fingerprint(&keys[i+1])
	}
	return r
}

// Len returns the number of blocks.
func (r *Run) Len() int {
	if i := slices.Index(r.Next[:], 0); i >= 0 {
		return i + 1
	}
	return paging.RunBlocks
}

// Lists reports whether block k is at the given offset, which must be at least 1. It mistakes one in
// 65,536 other blocks for it.
func (r *Run) Lists(offset int, k *ids.BlockKey) bool {
	return offset < paging.RunBlocks && r.Next[offset-1] == fingerprint(k)
}

// Append appends the encoding of r to b.
func (r *Run) Append(b []byte) []byte {
	for _, next := range r.Next {
		b = binary.LittleEndian.AppendUint16(b, next)
	}
	return append(b, r.Previous[:]...)
}

// Decode is the inverse of Append. b must have at least EncodedBytes.
func Decode(b []byte) (r Run) {
	for i := range r.Next {
		r.Next[i] = binary.LittleEndian.Uint16(b[2*i:])
	}
	r.Previous = ids.BlockKey(b[2*len(r.Next):])
	return r
}

// Index appends the runs that are listed under an anchor to out. H identifies their holders.
type Index[H any] func(anchor *ids.BlockKey, out []Listing[H]) []Listing[H]

// Listing is a run in an Index.
type Listing[H any] struct {
	Holder H
	Run    *Run
}

// Find looks up keys[from:to] as anchors, and calls found for each of keys that their runs, or the
// runs before those, list. It may report a holder of a block more than once.
//
// keys may be in any order, but a block that is no anchor is found only if consecutive keys lead from
// it to the start of its run or to the block after its end.
func Find[H any](index Index[H], keys []ids.BlockKey, from, to int, found func(i int, at Place, holder H)) {
	var listings, earlier []Listing[H]
	var followed []ids.BlockKey
	for i := from; i < to; i++ {
		listings = index(&keys[i], listings[:0])
		followed = followed[:0]
		for _, l := range listings {
			found(i, Place{Anchor: keys[i]}, l.Holder)
			for offset := 1; i+offset < len(keys) && l.Run.Lists(offset, &keys[i+offset]); offset++ {
				found(i+offset, Place{keys[i], uint8(offset)}, l.Holder)
			}

			// The previous run needs a visit only if keys enter it after its anchor.
			previous := l.Run.Previous
			isKnown := slices.Contains(followed, previous) ||
				slices.Contains(keys[max(i-paging.RunBlocks, 0):i], previous)
			if previous == (ids.BlockKey{}) || isKnown {
				continue
			}

			followed = append(followed, previous)
			earlier = index(&previous, earlier[:0])
			for _, e := range earlier {
				for j, offset := i-1, e.Run.Len()-1; j >= 0 && offset > 0 && e.Run.Lists(offset, &keys[j]); j-- {
					found(j, Place{previous, uint8(offset)}, e.Holder)
					offset--
				}
			}
		}
	}
}
