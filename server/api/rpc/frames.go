package rpc

import (
	"encoding/binary"

	"golang.org/x/net/http2"
)

// frameHeaderBytes is the size of an HTTP/2 frame header: length (3 bytes), type, flags and stream
// ID (4 bytes). See RFC 9113, section 4.1.
const frameHeaderBytes = 9

// frameScanner finds the frame headers in one direction of an HTTP/2 connection. It is given the
// bytes in arbitrary pieces, so a header may span several calls of scan.
type frameScanner struct {
	skip   int // bytes before the next header
	header [frameHeaderBytes]byte
	filled int // bytes of header seen so far
}

// scan consumes the next bytes of the connection. It calls found for each header that is completed
// in b, and stops at the first error that found returns.
func (s *frameScanner) scan(b []byte, found func(http2.FrameHeader) error) error {
	for len(b) > s.skip {
		// Skip the previous frame's payload, and collect the next header.
		b = b[s.skip:]
		s.skip = 0
		n := copy(s.header[s.filled:], b)
		b = b[n:]
		if s.filled += n; s.filled < frameHeaderBytes {
			return nil
		}

		h := http2.FrameHeader{
			Length:   binary.BigEndian.Uint32(s.header[:]) >> 8,
			Type:     http2.FrameType(s.header[3]),
			Flags:    http2.Flags(s.header[4]),
			StreamID: binary.BigEndian.Uint32(s.header[5:]) &^ (1 << 31),
		}

		// The next header follows this frame's payload, which may extend into later calls.
		s.filled, s.skip = 0, int(h.Length)
		if err := found(h); err != nil {
			return err
		}
	}
	s.skip -= len(b)
	return nil
}
