package transport

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// PageRequest lists pages of one namespace with their expected lengths. Pages are numbered by
// block, then by part. It is immutable once sent.
type PageRequest struct {
	Namespace  paging.NamespaceID
	Generation uint64 // of the namespace, as the requester knows it
	Blocks     []paging.BlockParts
	Terms      Terms   // sent in the frame's header
	Urgency    Urgency // likewise; only set at the source

	lengths      [paging.MaxParts]uint32 // by part; 0 if not requested
	blockIndexes []uint16                // for each page, the index of its block in Blocks
	parts        []uint8                 // part of each page
	bytes        int64                   // sum of the lengths
	timeout      time.Duration           // the requester's remaining time
}

// Len returns the number of pages.
func (r *PageRequest) Len() int { return len(r.blockIndexes) }

// Bytes returns the total length of all pages.
func (r *PageRequest) Bytes() int64 { return r.bytes }

// At returns the block index, part and expected length of page i.
func (r *PageRequest) At(i int) (block, part int, length uint32) {
	part = int(r.parts[i])
	return int(r.blockIndexes[i]), part, r.lengths[part]
}

// fits reports whether a page can be appended. A block's parts must be in ascending order, all
// pages of a part must have the same length, and only a single page may exceed maxBytes.
func (r *PageRequest) fits(hash paging.BlockHash, part int, length uint32, maxBytes int64) bool {
	if len(r.blockIndexes) == 0 {
		return true
	}

	n := len(r.Blocks)
	sameBlock := n > 0 && r.Blocks[n-1].Hash == hash
	full := len(r.blockIndexes) == maxRequestPages || r.bytes+int64(length) > maxBytes ||
		(!sameBlock && n == maxRequestBlocks)
	lengthDiffers := r.lengths[part] != 0 && r.lengths[part] != length
	outOfOrder := sameBlock && part <= int(r.parts[len(r.parts)-1])
	return !full && !lengthDiffers && !outOfOrder
}

// add appends a page, which must fit.
func (r *PageRequest) add(hash paging.BlockHash, part int, length uint32) {
	if n := len(r.Blocks); n == 0 || r.Blocks[n-1].Hash != hash {
		r.Blocks = append(r.Blocks, paging.BlockParts{Hash: hash})
	}
	b := &r.Blocks[len(r.Blocks)-1]
	b.Parts = b.Parts.With(part)
	r.lengths[part] = length
	r.blockIndexes = append(r.blockIndexes, uint16(len(r.Blocks)-1))
	r.parts = append(r.parts, uint8(part))
	r.bytes += int64(length)
}

// Fixed lengths in the encoding of a request.
const (
	requestFixedBytes = 32 + 4 + 2 + 2 + 8
	requestPartBytes  = 8
)

// requestBlockBytes returns the encoded length of a block whose part set has the given number of
// 64-bit words.
func requestBlockBytes(words int) int { return paging.HashBytes + 8*words }

// declaredParts returns the parts that the request gives a page length for.
func (r *PageRequest) declaredParts() (declared paging.PartSet) {
	for part, length := range &r.lengths {
		if length != 0 {
			declared = declared.With(part)
		}
	}
	return declared
}

// encode serializes the request, little-endian, in three sections:
//
//   - Fixed fields: namespace (32 bytes), timeout in milliseconds (4), part count (2), block count (2)
//     and generation (8).
//   - For each part: its number (1), zeros (3) and its page length (4).
//   - For each block: its hash (32) and a bit set of its requested parts. Every set has as many
//     64-bit words as the highest part needs.
func (r *PageRequest) encode(timeout time.Duration) []byte {
	declared := r.declaredParts()
	words := declared.NumWords()

	b := make([]byte, 0, requestFixedBytes+requestPartBytes*declared.Len()+requestBlockBytes(words)*len(r.Blocks))
	b = append(b, r.Namespace[:]...)
	b = binary.LittleEndian.AppendUint32(b, uint32(min(max(timeout.Milliseconds(), 1), 1<<31)))
	b = binary.LittleEndian.AppendUint16(b, uint16(declared.Len()))
	b = binary.LittleEndian.AppendUint16(b, uint16(len(r.Blocks)))
	b = binary.LittleEndian.AppendUint64(b, r.Generation)
	for _, part := range declared.All() {
		b = append(b, byte(part), 0, 0, 0)
		b = binary.LittleEndian.AppendUint32(b, r.lengths[part])
	}

	for i := range r.Blocks {
		b = append(b, r.Blocks[i].Hash[:]...)
		for word := range words {
			b = binary.LittleEndian.AppendUint64(b, r.Blocks[i].Parts.Word(word))
		}
	}
	return b
}

// decodeRequest is the inverse of encode. It returns paging.ErrInvalid for malformed input.
func decodeRequest(b []byte) (*PageRequest, error) {
	if len(b) < requestFixedBytes {
		return nil, fmt.Errorf("page request of %d bytes: %w", len(b), paging.ErrInvalid)
	}

	r := &PageRequest{timeout: time.Duration(binary.LittleEndian.Uint32(b[32:])) * time.Millisecond}
	copy(r.Namespace[:], b)
	parts := int(binary.LittleEndian.Uint16(b[36:]))
	blocks := int(binary.LittleEndian.Uint16(b[38:]))
	r.Generation = binary.LittleEndian.Uint64(b[40:])
	b = b[requestFixedBytes:]

	// The input comes from the network, so check the counts before indexing by them.
	validCounts := parts > 0 && parts <= paging.MaxParts && blocks > 0 && blocks <= maxRequestBlocks
	if !validCounts || len(b) < parts*requestPartBytes {
		return nil, fmt.Errorf("page request of %d parts and %d blocks with %d bytes: %w",
			parts, blocks, len(b), paging.ErrInvalid)
	}

	// Decode the part section, which must be in ascending order.
	last := -1
	for ; parts > 0; parts-- {
		part := int(b[0])
		length := binary.LittleEndian.Uint32(b[4:])
		zeroPadding := b[1]|b[2]|b[3] == 0
		validLength := length >= paging.MinPageBytes && length <= paging.MaxPageBytes
		if part <= last || !zeroPadding || !validLength {
			return nil, fmt.Errorf("page request with part %d of %d bytes: %w", part, length, paging.ErrInvalid)
		}
		r.lengths[part] = length
		last = part
		b = b[requestPartBytes:]
	}
	return r, r.decodeBlocks(b, blocks)
}

// decodeBlocks decodes the block section of a request whose part lengths are already set.
func (r *PageRequest) decodeBlocks(b []byte, blocks int) error {
	declared := r.declaredParts()
	words := declared.NumWords()
	if len(b) != blocks*requestBlockBytes(words) {
		return fmt.Errorf("page request of %d blocks in %d bytes: %w", blocks, len(b), paging.ErrInvalid)
	}

	var requested paging.PartSet
	r.Blocks = make([]paging.BlockParts, 0, blocks)
	for ; len(b) > 0; b = b[requestBlockBytes(words):] {
		block := paging.BlockParts{Hash: paging.BlockHash(b)}
		for word := range words {
			block.Parts = block.Parts.WithWord(word, binary.LittleEndian.Uint64(b[paging.HashBytes+8*word:]))
		}

		// Each block must request only declared parts, whose lengths are known.
		if block.Parts.IsEmpty() || !declared.Contains(block.Parts) ||
			len(r.blockIndexes)+block.Parts.Len() > maxRequestPages {
			return fmt.Errorf("page request with parts %v of %v, %d pages: %w",
				block.Parts, declared, len(r.blockIndexes)+block.Parts.Len(), paging.ErrInvalid)
		}

		requested = requested.Union(block.Parts)
		for _, part := range block.Parts.All() {
			r.blockIndexes = append(r.blockIndexes, uint16(len(r.Blocks)))
			r.parts = append(r.parts, uint8(part))
			r.bytes += int64(r.lengths[part])
		}
		r.Blocks = append(r.Blocks, block)
	}

	// Every declared part must be used, and only a single page may exceed the size limit.
	if requested != declared || (len(r.blockIndexes) > 1 && r.bytes > maxBatchBytes) {
		return fmt.Errorf("page request for %d pages of %d bytes: %w", len(r.blockIndexes), r.bytes, paging.ErrInvalid)
	}
	return nil
}

// missingPage is a page that the source cannot send.
type missingPage struct {
	index  uint32
	reason paging.Reason
}

// appendMissing appends one 8-byte entry of a frameMissing payload: the page index, the reason and
// three zero bytes.
func appendMissing(b []byte, m missingPage) []byte {
	b = binary.LittleEndian.AppendUint32(b, m.index)
	return append(b, byte(m.reason), 0, 0, 0)
}

// forEachMissing calls visit for every entry of an encoded list. It returns paging.ErrInvalid for
// malformed input.
func forEachMissing(b []byte, visit func(missingPage) error) error {
	if len(b) == 0 || len(b)%8 != 0 {
		return fmt.Errorf("list of missing pages of %d bytes: %w", len(b), paging.ErrInvalid)
	}

	for ; len(b) > 0; b = b[8:] {
		m := missingPage{binary.LittleEndian.Uint32(b), paging.Reason(b[4])}
		if m.reason == paging.ReasonNone {
			return fmt.Errorf("missing page without a reason: %w", paging.ErrInvalid)
		}
		if err := visit(m); err != nil {
			return err
		}
	}
	return nil
}

// encodeCorruptionReport serializes a page's namespace, block hash and part.
func encodeCorruptionReport(p *paging.PageID) []byte {
	b := make([]byte, 0, corruptionReportBytes)
	b = append(append(b, p.Namespace[:]...), p.Hash[:]...)
	return binary.LittleEndian.AppendUint64(b, uint64(p.Part))
}

// decodeCorruptionReport is the inverse of encodeCorruptionReport.
func decodeCorruptionReport(b []byte) (p paging.PageID, err error) {
	if len(b) != corruptionReportBytes || binary.LittleEndian.Uint64(b[64:]) >= paging.MaxParts {
		return p, fmt.Errorf("malformed corruption report of %d bytes: %w", len(b), paging.ErrInvalid)
	}
	p.Namespace = paging.NamespaceID(b[:32])
	p.Hash = paging.BlockHash(b[32:64])
	p.Part = int(b[64])
	return p, nil
}

// encodePong serializes a node's backlog, followed by its addresses for pages, separated by spaces.
func encodePong(backlog int64, addresses []string) []byte {
	return append(binary.LittleEndian.AppendUint64(nil, uint64(backlog)), strings.Join(addresses, " ")...)
}

// decodePong is the inverse of encodePong.
func decodePong(b []byte) (backlog int64, addresses []string, err error) {
	if len(b) < 8 {
		return 0, nil, fmt.Errorf("pong of %d bytes: %w", len(b), paging.ErrInvalid)
	}

	addresses = strings.Fields(string(b[8:]))
	isMalformed := func(address string) bool {
		_, err := netip.ParseAddrPort(address)
		return err != nil
	}
	if len(addresses) > config.MaxPeerLinks || slices.ContainsFunc(addresses, isMalformed) {
		return 0, nil, fmt.Errorf("pong with the addresses %q: %w", addresses, paging.ErrInvalid)
	}
	return int64(binary.LittleEndian.Uint64(b)), addresses, nil
}
