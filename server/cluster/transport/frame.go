package transport

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/server/config"
)

// This file defines the frames of bulk and control connections. A frame is a 40-byte header
// followed by an optional payload. The header has its own checksum, so a corrupt length is detected
// before it is used.
//
// Several frames report the source's backlog: the page bytes of all its open requests.

// frameKind is a frame's type.
type frameKind uint8

// Bulk frames. The fetching node sends requests, cancellations, releases, offers and receipts; the source
// sends the rest.
const (
	frameRequest frameKind = 1 // payload: PageRequest; flags: requestAllowsRDMA or 0; see also Terms, Urgency
	frameCancel  frameKind = 2 // cancels a request
	framePage    frameKind = 3 // payload: a page fragment; value: the whole page's checksum
	frameMissing frameKind = 4 // payload: unavailable pages with reasons
	// frameEnd ends a request. flags is the reason for unanswered pages, index is 1 if the source
	// wants a frameRelease, offset is endWasContended or 0, and value is the source's backlog in bytes.
	frameEnd       frameKind = 5
	frameHeartbeat frameKind = 6 // the source is still working
	frameRelease   frameKind = 7 // answers frameEnd: the request's pages are no longer being read
	frameOffer     frameKind = 8 // payload: the endpoint of a queue pair; at most once per connection
	// frameAnswer answers frameOffer. The payload is the source's endpoint, nothing if it has no RDMA, or
	// an error message if flags is answerFailed.
	frameAnswer frameKind = 9
	// frameDescriptor lists pages to read by RDMA. If index is not 0, the source wants a frameReceipt with the same
	// index, which counts the loaded pages that it has exposed or sent for the request.
	frameDescriptor frameKind = 10
	frameReceipt    frameKind = 11 // answers frameDescriptor: the pages exposed so far are no longer being read
	// frameLastUses precedes the pages if the request has a maximum age. Its payload has each block's last use.
	frameLastUses frameKind = 12
)

// Flags.
const (
	requestAllowsRDMA = 1
	answerFailed      = 1
	endWasContended   = 1 // see Pages.WasContended
)

// Control frames.
const (
	framePing             frameKind = 20
	framePong             frameKind = 21 // payload: the source's backlog and its addresses
	frameCorruptionReport frameKind = 22 // payload: a page that failed its checksum; no reply
)

// Protocol limits.
const (
	headerBytes           = 40
	framePageBytes        = 1 << 20 // page data per frame; a multiple of paging.ChunkBytes
	maxBatchBytes         = 8 << 20 // page data per request, except for a single larger page
	maxRequestBlocks      = 1024
	maxRequestPages       = 4096
	maxRequestBytes       = 68 << 10 // encoded size; fits maxRequestBlocks of the widest layout
	maxMissingBytes       = 8 * maxRequestPages
	maxAnswerBytes        = 512
	descriptorBytes       = 24
	maxPongBytes          = 8 + 64*config.MaxPeerLinks
	corruptionReportBytes = 32 + 32 + 8 // namespace, block hash and part
)

// header is the fixed part of every frame.
type header struct {
	kind    frameKind
	flags   uint8  // in frameEnd, a paging.Reason
	length  uint32 // payload length
	request uint64 // request ID, chosen by the fetching node
	index   uint32 // page index within the request
	offset  uint32 // byte offset within the page
	value   uint64 // page checksum in page frames; payload checksum in other frames with a payload
}

// put encodes h into the first headerBytes of b. The fields are little-endian, at these offsets:
//
//	0   kind
//	1   flags
//	2   zeros
//	4   length
//	8   request
//	16  index
//	20  offset
//	24  value
//	32  checksum of bytes 0-31
func (h *header) put(b []byte) {
	_ = b[headerBytes-1]
	b[0], b[1], b[2], b[3] = byte(h.kind), h.flags, 0, 0
	binary.LittleEndian.PutUint32(b[4:], h.length)
	binary.LittleEndian.PutUint64(b[8:], h.request)
	binary.LittleEndian.PutUint32(b[16:], h.index)
	binary.LittleEndian.PutUint32(b[20:], h.offset)
	binary.LittleEndian.PutUint64(b[24:], h.value)
	binary.LittleEndian.PutUint64(b[32:], paging.Checksum(b[:32]))
}

// parseHeader decodes the first headerBytes of b. It returns paging.ErrCorrupt on a checksum
// mismatch.
func parseHeader(b []byte) (header, error) {
	h := header{
		kind:    frameKind(b[0]),
		flags:   b[1],
		length:  binary.LittleEndian.Uint32(b[4:]),
		request: binary.LittleEndian.Uint64(b[8:]),
		index:   binary.LittleEndian.Uint32(b[16:]),
		offset:  binary.LittleEndian.Uint32(b[20:]),
		value:   binary.LittleEndian.Uint64(b[24:]),
	}

	if binary.LittleEndian.Uint64(b[32:]) != paging.Checksum(b[:32]) || b[2]|b[3] != 0 {
		return h, fmt.Errorf("frame header: %w", paging.ErrCorrupt)
	}
	return h, nil
}

// role identifies one end of a connection and determines which frames it accepts.
type role uint8

const (
	bulkSource    role = iota // reads requests
	bulkFetcher               // reads pages
	controlServer             // reads pings and corruption reports
	controlDialer             // reads pongs
)

// maxPayload returns the payload limit for a frame kind, or false if the role does not accept the
// kind.
func (r role) maxPayload(k frameKind) (bytes uint32, ok bool) {
	switch r {
	case bulkSource:
		switch k {
		case frameRequest:
			return maxRequestBytes, true
		case frameOffer:
			return rdma.EndpointBytes, true
		case frameCancel, frameRelease, frameReceipt:
			return 0, true
		}
	case bulkFetcher:
		switch k {
		case framePage:
			return framePageBytes, true
		case frameMissing:
			return maxMissingBytes, true
		case frameLastUses:
			return lastUseBytes * maxRequestBlocks, true
		case frameAnswer:
			return maxAnswerBytes, true
		case frameDescriptor:
			return descriptorBytes * maxRequestPages, true
		case frameEnd, frameHeartbeat:
			return 0, true
		}
	case controlServer:
		switch k {
		case frameCorruptionReport:
			return corruptionReportBytes, true
		case framePing:
			return 0, true
		}
	case controlDialer:
		return maxPongBytes, k == framePong
	}
	return 0, false
}

// readHeader reads a header and checks that the given role accepts it. scratch must hold
// headerBytes. prefilled is the number of header bytes that are already in scratch.
func readHeader(r io.Reader, reader role, scratch []byte, prefilled int) (header, error) {
	if _, err := io.ReadFull(r, scratch[prefilled:headerBytes]); err != nil {
		if prefilled > 0 && errors.Is(err, io.EOF) {
			err = io.ErrUnexpectedEOF
		}
		return header{}, err
	}

	h, err := parseHeader(scratch)
	if err != nil {
		return h, err
	}

	// Check the declared length before any payload is read, so that a peer cannot cause a large
	// allocation.
	limit, ok := reader.maxPayload(h.kind)
	switch {
	case !ok:
		return h, fmt.Errorf("unexpected frame of kind %d: %w", h.kind, paging.ErrInvalid)
	case h.length > limit:
		return h, fmt.Errorf("frame of kind %d with %d bytes, more than %d: %w",
			h.kind, h.length, limit, paging.ErrInvalid)
	}
	return h, nil
}

// readPayload reads and verifies the payload of a non-page frame, reusing buf if possible.
func readPayload(r io.Reader, h *header, buf []byte) ([]byte, error) {
	if uint32(cap(buf)) < h.length {
		buf = make([]byte, h.length)
	}
	buf = buf[:h.length]
	if _, err := io.ReadFull(r, buf); err != nil {
		return buf, err
	}
	if h.length > 0 && paging.Checksum(buf) != h.value {
		return buf, fmt.Errorf("payload of a frame of kind %d: %w", h.kind, paging.ErrCorrupt)
	}
	return buf, nil
}

// appendFrame appends a non-page frame. If there is a payload, h.value is set to its checksum.
func appendFrame(b []byte, h header, payload []byte) []byte {
	h.length = uint32(len(payload))
	if len(payload) > 0 {
		h.value = paging.Checksum(payload)
	}
	at := len(b)
	b = append(b, make([]byte, headerBytes)...)
	h.put(b[at:])
	return append(b, payload...)
}
