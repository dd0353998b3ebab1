package paging

import (
	"encoding/binary"
	"fmt"
)

// UnitBytes is the slot alignment. It satisfies O_DIRECT and matches the OS page size.
const UnitBytes = 4096

// Page size limits.
const (
	MinPageBytes = 1
	MaxPageBytes = 128 << 20
)

// Per-request limits. They cover a million tokens with one token per block and 16 parts, or with 16
// tokens per block and MaxParts parts.
const (
	MaxCallBlocks = 1 << 20
	MaxCallPages  = 1 << 24 // blocks times parts
)

// ExtentID identifies an extent for the lifetime of the daemon process. 0 is invalid.
type ExtentID uint32

// Generation is a slot's reuse counter. It is incremented before each reuse.
type Generation uint64

// Slot describes to an engine where a page is in shared memory.
type Slot struct {
	Extent     ExtentID
	Bytes      uint32 // page length; 0 means no page
	Offset     uint64 // byte offset in the extent's file, a multiple of UnitBytes
	Generation Generation
	Checksum   uint64 // checksum of the page, 0 for staging
}

// SlotBytes is the length of an encoded Slot.
const SlotBytes = 32

// AppendSlot appends the 32-byte little-endian encoding of s (docs/reference/formats.md).
func AppendSlot(b []byte, s Slot) []byte {
	b = binary.LittleEndian.AppendUint32(b, uint32(s.Extent))
	b = binary.LittleEndian.AppendUint32(b, s.Bytes)
	b = binary.LittleEndian.AppendUint64(b, s.Offset)
	b = binary.LittleEndian.AppendUint64(b, uint64(s.Generation))
	return binary.LittleEndian.AppendUint64(b, s.Checksum)
}

// DecodeSlot decodes the first SlotBytes of b. It returns ErrInvalid if b is too short.
func DecodeSlot(b []byte) (Slot, error) {
	if len(b) < SlotBytes {
		return Slot{}, fmt.Errorf("slot reference of %d bytes, want %d: %w", len(b), SlotBytes, ErrInvalid)
	}
	return Slot{
		Extent:     ExtentID(binary.LittleEndian.Uint32(b)),
		Bytes:      binary.LittleEndian.Uint32(b[4:]),
		Offset:     binary.LittleEndian.Uint64(b[8:]),
		Generation: Generation(binary.LittleEndian.Uint64(b[16:])),
		Checksum:   binary.LittleEndian.Uint64(b[24:]),
	}, nil
}
