package nvme

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// Index keys and values (docs/reference/formats.md). A page record is keyed by its location. Two
// records therefore cannot occupy one slot, a record can be deleted given only its ref, and records
// sort in disk order. Keys are big-endian so that they sort; values are little-endian.
const (
	pagePrefix      = 'p'  // + ref uint64 -> page record
	namespacePrefix = 'n'  // + number uint32 + generation uint64 -> paging.EncodeNamespace
	counterKey      = "cn" // the next namespace number, uint32

	pageKeyBytes = 1 + 4 + 4
	recordBytes  = 112
	recordV1     = 1
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// record is the decoded index record of one page.
type record struct {
	ref       storage.Ref
	namespace uint32 // namespace number
	hash      paging.BlockHash
	part      uint16
	bytes     uint32     // page size
	sum       uint64     // checksum of the page's bytes
	key       paging.Key // derived from the namespace, hash and part; verified by Recover
	meta      uint64     // storage.Page.Meta: the block's retention, position and last use
	parent    uint64     // storage.Page.Parent
}

func newRecord(p *storage.Page, namespace uint32, ref storage.Ref) record {
	return record{
		ref: ref, namespace: namespace, hash: p.ID.Hash, part: uint16(p.ID.Part),
		bytes: p.Bytes, sum: p.Checksum, key: p.Key, meta: p.Meta, parent: p.Parent,
	}
}

// refUnitBits is the width of the offset in a ref, which limits the size of a segment.
const (
	refUnitBits     = storage.DurableOffsetBits
	maxSegmentBytes = (1<<refUnitBits - 1) * paging.UnitBytes // leaves a gap between the refs of two segments
)

// refOf packs the segment number (32 bits) and the offset in units (low 24 bits). Segments are
// numbered from 1, so a ref is never 0.
func refOf(p paging.Location) storage.Ref {
	return storage.Ref(uint64(p.Extent)<<refUnitBits | p.Offset/paging.UnitBytes)
}

// locationOf is the inverse of refOf.
func locationOf(r storage.Ref) paging.Location {
	unit := uint64(r) & (1<<refUnitBits - 1)
	return paging.Location{Extent: paging.ExtentID(r >> refUnitBits), Offset: unit * paging.UnitBytes}
}

func appendPageKey(b []byte, r storage.Ref) []byte {
	b = append(b, pagePrefix)
	return binary.BigEndian.AppendUint64(b, uint64(r))
}

// refOfKey decodes a page key.
func refOfKey(key []byte) (storage.Ref, bool) {
	if len(key) != pageKeyBytes || key[0] != pagePrefix {
		return 0, false
	}
	return storage.Ref(binary.BigEndian.Uint64(key[1:])), true
}

const namespaceKeyBytes = 1 + 4 + 8

func appendNamespaceKey(b []byte, number uint32, generation uint64) []byte {
	b = append(b, namespacePrefix)
	b = binary.BigEndian.AppendUint32(b, number)
	return binary.BigEndian.AppendUint64(b, generation)
}

// appendRecord appends the encoding of r.
func appendRecord(b []byte, r *record) []byte {
	start := len(b)
	b = append(b, recordV1, 0) // version, flags
	b = binary.LittleEndian.AppendUint16(b, r.part)
	b = binary.LittleEndian.AppendUint32(b, r.bytes)
	b = binary.LittleEndian.AppendUint64(b, r.sum)
	b = binary.LittleEndian.AppendUint64(b, uint64(r.ref))
	b = binary.LittleEndian.AppendUint64(b, r.meta)
	b = binary.LittleEndian.AppendUint32(b, r.namespace)
	b = append(b, r.hash[:]...)
	b = append(b, r.key[:]...)
	b = binary.LittleEndian.AppendUint64(b, r.parent)
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b[start:], castagnoli))
}

// decodeRecord decodes a page record and checks it against its key. It returns paging.ErrCorrupt,
// or paging.ErrIncompatible for an unknown version.
func decodeRecord(key, value []byte) (record, error) {
	var r record
	keyRef, ok := refOfKey(key)
	if !ok {
		return r, fmt.Errorf("invalid record key of %d bytes: %w", len(key), paging.ErrCorrupt)
	}
	if len(value) != recordBytes {
		return r, fmt.Errorf("record of %d bytes, want %d: %w", len(value), recordBytes, paging.ErrCorrupt)
	}

	body := value[:recordBytes-4]
	sum := binary.LittleEndian.Uint32(value[recordBytes-4:])
	if crc32.Checksum(body, castagnoli) != sum {
		return r, fmt.Errorf("record fails its checksum: %w", paging.ErrCorrupt)
	}
	if value[0] != recordV1 || value[1] != 0 {
		return r, fmt.Errorf("record version %d flags %#x: %w", value[0], value[1], paging.ErrIncompatible)
	}

	// The offsets follow the field order of appendRecord.
	le := binary.LittleEndian
	r.part = le.Uint16(value[2:])
	r.bytes = le.Uint32(value[4:])
	r.sum = le.Uint64(value[8:])
	r.ref = storage.Ref(le.Uint64(value[16:]))
	r.meta = le.Uint64(value[24:])
	r.namespace = le.Uint32(value[32:])
	copy(r.hash[:], value[36:])
	copy(r.key[:], value[68:])
	r.parent = le.Uint64(value[100:])
	if r.ref != keyRef {
		return r, fmt.Errorf("record belongs to another slot: %w", paging.ErrCorrupt)
	}

	validSize := r.bytes >= paging.MinPageBytes && r.bytes <= paging.MaxPageBytes
	if !validSize || r.part >= paging.MaxParts {
		return r, fmt.Errorf("invalid record: size %d, part %d: %w", r.bytes, r.part, paging.ErrCorrupt)
	}
	return r, nil
}
