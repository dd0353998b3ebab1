package shm

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	// On arm64, atomic operations need aligned memory, which a byte slice on the stack may not be.
	extent := newExtent(t, 4*paging.UnitBytes).Bytes()
	GenerationsOf(extent).Increment(2 * paging.UnitBytes)
	frozen.Bytes(t, "generation table", extent[:32])
	fences := newExtent(t, FenceBytes).Bytes()
	FencesOf(fences).Advance(1, 2)
	frozen.Bytes(t, "fence slots", fences[:32])

	var extents []Extent
	for i, kind := range []Kind{
		KindRAM, KindStaging, KindPool, KindPoolTable, KindFences, KindFile, KindPresence, KindWritable,
	} {
		extents = append(extents, Extent{ID: paging.ExtentID(20 + i), Kind: kind, Bytes: 1 << 33, FD: -1})
	}
	for name, f := range map[string]*frame{
		"hello":         {kind: frameHello, attachment: AttachmentID{1, 15: 2}},
		"extents":       {kind: frameExtents, seq: 3, extents: extents},
		"ack":           {kind: frameAck, seq: 3, count: 8},
		"done":          {kind: frameDone},
		"unmap":         {kind: frameUnmap, extent: 9},
		"unmapped":      {kind: frameUnmapped, extent: 9},
		"want writable": {kind: frameWantWritable, extent: 9},
	} {
		frozen.Codec(t, name, f, appendFrame(nil, f), decodeFrame)
	}
}
