package shm

import (
	"encoding/binary"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// MaxExtents is the maximum number of extents per frame, well below the kernel's limit of 253
// descriptors per message.
const MaxExtents = 64

// AttachmentID identifies an attachment on the fd socket.
type AttachmentID [16]byte

// Kind determines how the receiver maps an extent.
type Kind uint32

// Kinds of memory.
const (
	KindRAM       Kind = 1 // an extent with a generation table; read-only
	KindStaging   Kind = 2 // staging; written by the receiver
	KindPool      Kind = 3 // a device pool extent, without a table; read-only
	KindPoolTable Kind = 4 // generation table for the pool extent with the same id; read-only
	KindFences    Kind = 5 // a page of fence slots; written by the receiver
	KindFile      Kind = 6 // an engine's memory file (see File); the engine picks the id
	KindPresence  Kind = 7 // the tenant's presence table, which replaces any earlier one; read-only
	KindWritable  Kind = 8 // a writable descriptor of the RAM extent with the same id; sent on request
)

// Extent describes shared memory that is passed over the fd socket.
type Extent struct {
	ID    paging.ExtentID
	Kind  Kind
	Bytes int64 // total size
	FD    int   // borrowed when sending; owned by the receiver
}

const (
	frameVersion   = 1
	headerBytes    = 12
	entryBytes     = 16
	maxFrameBytes  = headerBytes + 8 + MaxExtents*entryBytes
	maxExtentBytes = 1 << 46
)

var frameMagic = [4]byte{'K', 'V', 'T', 'H'}

type frameKind uint16

const (
	frameHello        frameKind = 1
	frameExtents      frameKind = 2
	frameAck          frameKind = 3
	frameDone         frameKind = 4
	frameUnmap        frameKind = 5
	frameUnmapped     frameKind = 6
	frameWantWritable frameKind = 7
)

// frame is one message on the fd socket. The kind determines which fields are set.
type frame struct {
	kind       frameKind
	attachment AttachmentID    // hello
	seq        uint32          // extents, ack
	extents    []Extent        // extents, without descriptors
	count      uint32          // ack
	extent     paging.ExtentID // unmap, unmapped, want-writable
}

// namesExtent reports whether the payload of such a frame is an extent's id.
func (k frameKind) namesExtent() bool {
	return k == frameUnmap || k == frameUnmapped || k == frameWantWritable
}

// appendFrame appends the encoding of f to b. The package comment describes the format.
func appendFrame(b []byte, f *frame) []byte {
	le := binary.LittleEndian
	b = append(b, frameMagic[:]...)
	b = le.AppendUint16(b, frameVersion)
	b = le.AppendUint16(b, uint16(f.kind))
	b = le.AppendUint32(b, 0) // payload length, filled in below
	start := len(b)
	switch f.kind {
	case frameHello:
		b = append(b, f.attachment[:]...)
	case frameExtents:
		b = le.AppendUint32(b, f.seq)
		b = le.AppendUint32(b, uint32(len(f.extents)))
		for _, e := range f.extents {
			b = le.AppendUint32(b, uint32(e.ID))
			b = le.AppendUint32(b, uint32(e.Kind))
			b = le.AppendUint64(b, uint64(e.Bytes))
		}
	case frameAck:
		b = le.AppendUint32(b, f.seq)
		b = le.AppendUint32(b, f.count)
	case frameUnmap, frameUnmapped, frameWantWritable:
		b = le.AppendUint32(b, uint32(f.extent))
	}
	le.PutUint32(b[start-4:], uint32(len(b)-start))
	return b
}

// decodeFrame decodes one packet. It returns ErrIncompatible for an unknown version and ErrInvalid
// for a malformed frame.
func decodeFrame(packet []byte) (*frame, error) {
	le := binary.LittleEndian
	if len(packet) < headerBytes || [4]byte(packet) != frameMagic {
		return nil, fmt.Errorf("%w: fd socket packet of %d bytes has no frame header", paging.ErrInvalid, len(packet))
	}
	if version := le.Uint16(packet[4:]); version != frameVersion {
		return nil, fmt.Errorf("%w: fd socket frame has version %d, want %d",
			paging.ErrIncompatible, version, frameVersion)
	}

	// The socket preserves packet boundaries, so the payload must fill the rest of the packet
	// exactly.
	decoded := &frame{kind: frameKind(le.Uint16(packet[6:]))}
	length := le.Uint32(packet[8:])
	payload := packet[headerBytes:]
	if uint64(length) != uint64(len(payload)) {
		return nil, fmt.Errorf("%w: fd socket frame declares %d bytes but has %d",
			paging.ErrInvalid, length, len(payload))
	}

	// Each kind has an exact payload length, except for extents, whose count decodeExtents checks.
	switch {
	case decoded.kind == frameHello && len(payload) == len(decoded.attachment):
		decoded.attachment = AttachmentID(payload)
	case decoded.kind == frameAck && len(payload) == 8:
		decoded.seq = le.Uint32(payload)
		decoded.count = le.Uint32(payload[4:])
	case decoded.kind.namesExtent() && len(payload) == 4:
		decoded.extent = paging.ExtentID(le.Uint32(payload))
	case decoded.kind == frameDone && len(payload) == 0:
	case decoded.kind == frameExtents && len(payload) >= 8:
		return decoded, decoded.decodeExtents(payload)
	default:
		return nil, fmt.Errorf("%w: malformed fd socket frame of kind %d with %d bytes",
			paging.ErrInvalid, decoded.kind, len(payload))
	}
	return decoded, nil
}

// decodeExtents decodes the payload of an extents frame.
func (f *frame) decodeExtents(payload []byte) error {
	le := binary.LittleEndian

	// The count comes from the peer, so check it against the payload before allocating.
	f.seq = le.Uint32(payload)
	n := uint64(le.Uint32(payload[4:]))
	payload = payload[8:]
	if n == 0 || n > MaxExtents || n*entryBytes != uint64(len(payload)) {
		return fmt.Errorf("%w: fd socket frame declares %d extents in %d bytes", paging.ErrInvalid, n, len(payload))
	}

	// The descriptors travel in the control message, so FD stays -1 until the receiver sets it.
	f.extents = make([]Extent, n)
	for i := range f.extents {
		e := Extent{ID: paging.ExtentID(le.Uint32(payload)), Kind: Kind(le.Uint32(payload[4:])), FD: -1}
		bytes := le.Uint64(payload[8:])
		if e.Kind < KindRAM || e.Kind > KindWritable {
			return fmt.Errorf("%w: extent %d has kind %d", paging.ErrIncompatible, e.ID, e.Kind)
		}
		if e.ID == 0 || bytes == 0 || bytes > maxExtentBytes || bytes%paging.UnitBytes != 0 {
			return fmt.Errorf("%w: extent %d of %d bytes", paging.ErrInvalid, e.ID, bytes)
		}
		e.Bytes = int64(bytes)
		f.extents[i] = e
		payload = payload[entryBytes:]
	}
	return nil
}
