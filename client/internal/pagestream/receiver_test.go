package pagestream

import (
	"bytes"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newTestReceiver expects two blocks, with parts of 4096 and 8192 bytes.
func newTestReceiver() *Receiver {
	layout := &paging.Layout{
		Parts: []paging.Part{{PageBytes: 4096, BlocksPerPage: 1}, {PageBytes: 8192, BlocksPerPage: 1}},
	}
	return &Receiver{
		Layout: layout,
		Parts:  paging.PartsOf(0, 1),
		Blocks: 2,
		Alloc:  func(size uint64) []byte { return make([]byte, size) },
	}
}

// mustMarshal encodes m with the standard protobuf codec.
func mustMarshal(t testing.TB, m *kvtierv1.ReadPagesResponse) []byte {
	t.Helper()
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// headerMessage returns a header that announces both parts of the given number of blocks.
func headerMessage(usable uint32) *kvtierv1.ReadPagesResponse {
	return &kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Header{
		Header: &kvtierv1.ReadPagesHeader{UsableBlocks: usable, Tiers: make([]byte, usable), Parts: []uint64{3}},
	}}
}

func chunkMessage(c *kvtierv1.PageChunk) *kvtierv1.ReadPagesResponse {
	return &kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Chunk{Chunk: c}}
}

func TestReceiverReassemblesChunks(t *testing.T) {
	page := bytes.Repeat([]byte{7, 8, 9, 10}, 2048)
	sum := paging.Checksum(page)
	chunk := func(from, to int) *kvtierv1.ReadPagesResponse {
		return chunkMessage(&kvtierv1.PageChunk{
			Block: 1, Part: 1, PageBytes: 8192, Checksum: sum, Data: page[from:to], Offset: uint64(from),
		})
	}

	in := newTestReceiver()
	for _, m := range []*kvtierv1.ReadPagesResponse{headerMessage(2), chunk(0, 5000), chunk(5000, len(page))} {
		if err := in.handle(m); err != nil {
			t.Fatal(err)
		}
	}
	if got := in.Pages[3]; !bytes.Equal(got.Data, page) || got.Checksum != sum {
		t.Errorf("got a wrong page of %d bytes", len(got.Data))
	}
}

// FuzzReceiver checks that arbitrary messages yield either ErrInvalid or verified pages.
func FuzzReceiver(f *testing.F) {
	page := make([]byte, 4096)
	good := mustMarshal(
		f,
		chunkMessage(&kvtierv1.PageChunk{PageBytes: 4096, Checksum: paging.Checksum(page), Data: page}),
	)
	f.Add(mustMarshal(f, headerMessage(2)), good)
	f.Add(mustMarshal(f, headerMessage(1)), mustMarshal(f, headerMessage(1)))
	f.Add(
		mustMarshal(f, headerMessage(2)),
		mustMarshal(f, chunkMessage(&kvtierv1.PageChunk{Offset: 1 << 40, Data: page})),
	)
	f.Add(
		mustMarshal(f, headerMessage(2)),
		mustMarshal(f, chunkMessage(&kvtierv1.PageChunk{Block: 1 << 31, Part: 64})),
	)
	f.Fuzz(func(t *testing.T, first, second []byte) {
		in := newTestReceiver()
		for _, encoded := range [][]byte{first, second} {
			var m kvtierv1.ReadPagesResponse
			if proto.Unmarshal(encoded, &m) != nil {
				return
			}
			if err := in.handle(&m); err != nil {
				if !errors.Is(err, paging.ErrInvalid) {
					t.Fatalf("handle = %v, want ErrInvalid", err)
				}
				return
			}
		}

		for _, p := range in.Pages {
			if p.Data != nil && paging.Checksum(p.Data) != p.Checksum {
				t.Fatal("accepted a page with a wrong checksum")
			}
		}
	})
}
