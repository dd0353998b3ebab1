package pagestream

import (
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// pageCodec extends gRPC's protobuf codec to avoid copies of page data. A received chunk is copied
// once, straight into its page, and a sent chunk is not copied at all. The wire format is
// unchanged.
type pageCodec struct{ encoding.CodecV2 }

// CallOption selects the codec. Pass it to ReadPages and WritePages.
var CallOption = grpc.ForceCodecV2(pageCodec{encoding.GetCodecV2("proto")})

// Unmarshal decodes ReadPages messages directly into a Receiver.
func (c pageCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if in, ok := v.(*Receiver); ok {
		return in.decode(data)
	}
	return c.CodecV2.Unmarshal(data, v)
}

// Marshal encodes an outgoingChunk by reference. The page must not change until the call ends.
// After a failed call gRPC may still read it, but the node discards that data.
func (c pageCodec) Marshal(v any) (mem.BufferSlice, error) {
	if out, ok := v.(*outgoingChunk); ok {
		return mem.BufferSlice{mem.SliceBuffer(out.Head()), mem.SliceBuffer(out.data)}, nil
	}
	return c.CodecV2.Marshal(v)
}

// outgoingChunk is a WritePagesRequest that carries a chunk of a page.
type outgoingChunk struct {
	wire.Chunk
	data []byte
}

// decode handles one ReadPagesResponse. It also stores any error in decodeErr, because gRPC turns
// codec errors into an opaque status.
func (in *Receiver) decode(data mem.BufferSlice) error {
	r := data.Reader()
	defer func() { _ = r.Close() }() // only frees buffers

	for r.Remaining() > 0 && in.decodeErr == nil {
		number, kind, bytes, err := readField(r)
		if err != nil {
			in.decodeErr = err
			break
		}

		switch {
		case kind == protowire.BytesType && number == wire.FieldHeader:
			in.decodeErr = in.decodeHeader(r, bytes)
		case kind == protowire.BytesType && number == wire.FieldChunk:
			in.decodeErr = in.decodeChunk(data, r, bytes)
		default:
			in.decodeErr = skip(r, bytes)
		}
	}
	return in.decodeErr
}

// decodeHeader decodes the ReadPagesHeader in the next bytes of r.
func (in *Receiver) decodeHeader(r *mem.Reader, bytes uint64) error {
	b := make([]byte, bytes)
	if _, err := io.ReadFull(r, b); err != nil {
		return errMalformed
	}
	h := &kvtierv1.ReadPagesHeader{}
	if proto.Unmarshal(b, h) != nil {
		return errMalformed
	}
	return in.handleHeader(h)
}

// decodeChunk decodes a PageChunk. Fields can come in any order, so the data is skipped at first
// and copied through a second reader once its destination is known.
func (in *Receiver) decodeChunk(data mem.BufferSlice, r *mem.Reader, bytes uint64) error {
	var chunk wire.Chunk
	total, dataOffset := data.Len(), 0
	for end := r.Remaining() - int(bytes); r.Remaining() > end; {
		number, kind, value, err := readField(r)
		if err != nil {
			return err
		}

		switch {
		case kind == protowire.BytesType && number == wire.FieldData:
			dataOffset = total - r.Remaining()
			chunk.Bytes = value
			err = skip(r, value)
		case kind == protowire.BytesType:
			err = skip(r, value)
		default:
			err = setChunkField(&chunk, number, value)
		}
		if err != nil || r.Remaining() < end {
			return errMalformed
		}
	}

	// Position a second reader at the data, which handleChunk copies straight into the page.
	dataReader := data.Reader()
	defer func() { _ = dataReader.Close() }()

	if err := skip(dataReader, uint64(dataOffset)); err != nil {
		return err
	}
	return in.handleChunk(&chunk, dataReader)
}

// setChunkField stores a numeric field of a PageChunk in c. It ignores unknown fields.
func setChunkField(c *wire.Chunk, number protowire.Number, value uint64) error {
	switch number {
	case wire.FieldBlock, wire.FieldPart:
		if value > math.MaxInt32 {
			return errMalformed
		}
		if number == wire.FieldBlock {
			c.Block = int(value)
		} else {
			c.Part = int(value)
		}
	case wire.FieldOffset:
		c.Offset = value
	case wire.FieldPageBytes:
		c.PageBytes = value
	case wire.FieldChecksum:
		c.Checksum = value
	}
	return nil
}

var errMalformed = fmt.Errorf("malformed message from the node: %w", paging.ErrInvalid)

// readField reads a tag and its value. For a bytes field the value is the length, which is checked
// against the rest of the message.
func readField(r *mem.Reader) (protowire.Number, protowire.Type, uint64, error) {
	tag, err := binary.ReadUvarint(r)
	if err != nil {
		return 0, 0, 0, errMalformed
	}

	number, kind := protowire.DecodeTag(tag)
	if !number.IsValid() {
		return 0, 0, 0, errMalformed
	}

	var value uint64
	switch kind {
	case protowire.VarintType:
		value, err = binary.ReadUvarint(r)
	case protowire.Fixed64Type:
		var b [8]byte
		_, err = io.ReadFull(r, b[:])
		value = binary.LittleEndian.Uint64(b[:])
	case protowire.Fixed32Type:
		var b [4]byte
		_, err = io.ReadFull(r, b[:])
		value = uint64(binary.LittleEndian.Uint32(b[:]))
	case protowire.BytesType:
		if value, err = binary.ReadUvarint(r); err == nil && value > uint64(r.Remaining()) {
			err = errMalformed
		}
	default:
		err = errMalformed
	}
	if err != nil {
		return 0, 0, 0, errMalformed
	}
	return number, kind, value, nil
}

// skip discards the given number of bytes from r.
func skip(r *mem.Reader, bytes uint64) error {
	if bytes > uint64(r.Remaining()) {
		return errMalformed
	}
	if _, err := r.Discard(int(bytes)); err != nil {
		return errMalformed
	}
	return nil
}

// frameBytes is the largest HTTP/2 frame that gRPC receives.
const frameBytes = 16 << 10

// FramePool provides buffers for received HTTP/2 frames. Unlike gRPC's default pool it does not
// zero them, which would cost as much as receiving the data.
type FramePool struct{ frames sync.Pool }

// NewFramePool returns an empty pool.
func NewFramePool() *FramePool {
	return &FramePool{sync.Pool{New: func() any {
		b := make([]byte, frameBytes)
		return &b
	}}}
}

// Get returns a buffer with unspecified content.
func (p *FramePool) Get(length int) *[]byte {
	if length > frameBytes {
		b := make([]byte, length)
		return &b
	}
	b, _ := p.frames.Get().(*[]byte)
	*b = (*b)[:length]
	return b
}

// Put returns a buffer to the pool.
func (p *FramePool) Put(b *[]byte) {
	if cap(*b) == frameBytes {
		p.frames.Put(b)
	}
}

// SendPage sends a page in chunks on a WritePages stream opened with CallOption. The page must not
// change until the call ends.
func SendPage(transfer *conn.Transfer, stream grpc.ClientStream, block, part int, page []byte) error {
	sum := paging.Checksum(page)
	for offset := 0; offset < len(page); offset += wire.MaxChunkBytes {
		out := &outgoingChunk{
			Chunk: wire.Chunk{
				Block:     block,
				Part:      part,
				Offset:    uint64(offset),
				PageBytes: uint64(len(page)),
				Checksum:  sum,
			},
			data: page[offset:min(offset+wire.MaxChunkBytes, len(page))],
		}

		out.Bytes = uint64(len(out.data))
		if err := stream.SendMsg(out); err != nil {
			return err
		}
		transfer.Sent()
	}
	return nil
}
