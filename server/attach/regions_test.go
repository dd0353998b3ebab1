package attach

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// A region is engine memory that the node reads pages from. Its offsets must not overflow 64
// bits, or they could reach memory outside the region.
func TestRegionRejectsOverflow(t *testing.T) {
	r := region{layout: &paging.Layout{Parts: []paging.Part{{PageBytes: 4096}}}, blocks: 1<<20 + 1}
	part := &kvtierv1.RegionPart{Offset: 1 << 40, BlockStride: 1<<44 - 1<<20} // the last block begins at 2^64
	if err := r.setLayout([]*kvtierv1.RegionPart{part}, 1<<30); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("blocks %d bytes apart in a region of 1 GiB: %v, want %v", part.BlockStride, err, paging.ErrInvalid)
	}
}

// Overlapping parts are rejected, even if they overlap only across different blocks.
func TestRegionRejectsOverlappingParts(t *testing.T) {
	// The first part has one page every two page sizes, starting at offset 0. Each case places the
	// second part.
	const page, blocks = 4096, 10
	for name, c := range map[string]struct {
		second *kvtierv1.RegionPart
		want   error
	}{
		"interleaved": {&kvtierv1.RegionPart{Part: 1, Offset: page, BlockStride: 2 * page}, nil},
		"consecutive": {&kvtierv1.RegionPart{Part: 1, Offset: 2 * blocks * page, BlockStride: page},
			nil},
		"same offset": {&kvtierv1.RegionPart{Part: 1, BlockStride: 2 * page}, paging.ErrInvalid},
		"overlaps the next block": {&kvtierv1.RegionPart{Part: 1, Offset: 2 * page, BlockStride: 2 * page},
			paging.ErrInvalid},
		"overlaps from the middle": {&kvtierv1.RegionPart{Part: 1, Offset: blocks * page, BlockStride: 2 * page},
			paging.ErrInvalid},
		"interleaved from the middle": {&kvtierv1.RegionPart{Part: 1, Offset: (blocks + 1) * page,
			BlockStride: 2 * page}, nil},
		"blocks overlap": {&kvtierv1.RegionPart{Part: 1, Offset: 2 * blocks * page, BlockStride: page / 2},
			paging.ErrInvalid},
	} {
		r := region{
			layout: &paging.Layout{Parts: []paging.Part{{PageBytes: page}, {PageBytes: page}}},
			blocks: blocks,
		}
		err := r.setLayout([]*kvtierv1.RegionPart{{BlockStride: 2 * page}, c.second}, 100*page)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: %v, want %v", name, err, c.want)
		}
	}
}
