package pagestream

import (
	"bytes"
	"errors"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// splitFrames splits a message into buffers of n bytes, as HTTP/2 framing does.
func splitFrames(b []byte, n int) mem.BufferSlice {
	var s mem.BufferSlice
	for len(b) > 0 {
		end := min(n, len(b))
		s = append(s, mem.SliceBuffer(b[:end]))
		b = b[end:]
	}
	return s
}

// The standard protobuf codec decodes what pageCodec encodes.
func TestMarshalMatchesProtobuf(t *testing.T) {
	page := bytes.Repeat([]byte{1, 2, 3}, 5000)
	for _, want := range []wire.Chunk{
		{Bytes: uint64(len(page))},
		{Block: 3, Part: 63, Offset: 1 << 20, PageBytes: 128 << 20, Bytes: uint64(len(page)), Checksum: ^uint64(0)},
	} {
		b, err := pageCodec{}.Marshal(&outgoingChunk{Chunk: want, data: page})
		if err != nil {
			t.Fatal(err)
		}

		var m kvtierv1.WritePagesRequest
		if err := proto.Unmarshal(b.Materialize(), &m); err != nil {
			t.Fatal(err)
		}

		c := m.GetChunk()
		got := wire.Chunk{
			Block:     int(c.GetBlock()),
			Part:      int(c.GetPart()),
			Offset:    c.GetOffset(),
			PageBytes: c.GetPageBytes(),
			Bytes:     uint64(len(c.GetData())),
			Checksum:  c.GetChecksum(),
		}

		if got != want || !bytes.Equal(c.GetData(), page) {
			t.Errorf("encoded %+v, but decoded %+v with %d bytes", want, got, len(c.GetData()))
		}
	}
}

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

// The receiver reassembles a page from standard protobuf messages, however they are split into
// frames.
func TestReceiverDecodesProtobuf(t *testing.T) {
	page := bytes.Repeat([]byte{7, 8, 9, 10}, 2048)
	sum := paging.Checksum(page)
	encodeChunk := func(from, to int) []byte {
		return mustMarshal(t, chunkMessage(&kvtierv1.PageChunk{
			Block: 1, Part: 1, PageBytes: 8192, Checksum: sum, Data: page[from:to], Offset: uint64(from),
		}))
	}

	for _, frame := range []int{1, 7, 4096, 1 << 20} {
		in := newTestReceiver()
		for _, m := range [][]byte{
			mustMarshal(t, headerMessage(2)),
			encodeChunk(0, 5000),
			encodeChunk(5000, len(page)),
		} {
			if err := in.decode(splitFrames(m, frame)); err != nil {
				t.Fatalf("frames of %d: %v", frame, err)
			}
		}

		if got := in.Pages[3]; !bytes.Equal(got.Data, page) || got.Checksum != sum {
			t.Errorf("frames of %d bytes: got a wrong page of %d bytes", frame, len(got.Data))
		}
	}
}

// FuzzReceiver checks that arbitrary messages and framing yield either ErrInvalid or verified
// pages.
func FuzzReceiver(f *testing.F) {
	page := make([]byte, 4096)
	good := mustMarshal(
		f,
		chunkMessage(&kvtierv1.PageChunk{PageBytes: 4096, Checksum: paging.Checksum(page), Data: page}),
	)
	f.Add(mustMarshal(f, headerMessage(2)), good, uint16(100))
	f.Add(mustMarshal(f, headerMessage(1)), mustMarshal(f, headerMessage(1)), uint16(1))
	f.Add(
		mustMarshal(f, headerMessage(2)),
		mustMarshal(f, chunkMessage(&kvtierv1.PageChunk{Offset: 1 << 40, Data: page})),
		uint16(9),
	)
	f.Add(
		mustMarshal(f, headerMessage(2)),
		mustMarshal(f, chunkMessage(&kvtierv1.PageChunk{Block: 1 << 31, Part: 64})),
		uint16(9),
	)
	f.Add([]byte{0x12, 0xff, 0xff, 0xff, 0xff, 0x0f}, []byte{0x12, 3, 0x22, 9, 0}, uint16(2))
	f.Add([]byte{0x0b, 0x0c, 0x00}, []byte{0x0a, 0x80}, uint16(2))
	f.Fuzz(func(t *testing.T, first, second []byte, frame uint16) {
		in := newTestReceiver()
		for _, m := range [][]byte{first, second} {
			if err := in.decode(splitFrames(m, int(frame)+1)); err != nil {
				if !errors.Is(err, paging.ErrInvalid) {
					t.Fatalf("decode = %v, want ErrInvalid", err)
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
