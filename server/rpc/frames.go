package rpc

import (
	"encoding/binary"

	"golang.org/x/net/http2"
)

const frameHeaderBytes = 9

// frameScanner finds the frame headers in one direction of an HTTP/2 connection.
type frameScanner struct {
	skip   int // bytes before the next header
	header [frameHeaderBytes]byte
	have   int // bytes of header seen so far
}

// scan calls found for each header that ends in b, and stops at its first error.
func (s *frameScanner) scan(b []byte, found func(http2.FrameHeader) error) error {
	for len(b) > s.skip {
		b = b[s.skip:]
		s.skip = 0
		n := copy(s.header[s.have:], b)
		b = b[n:]
		if s.have += n; s.have < frameHeaderBytes {
			return nil
		}

		h := http2.FrameHeader{
			Length:   binary.BigEndian.Uint32(s.header[:]) >> 8,
			Type:     http2.FrameType(s.header[3]),
			Flags:    http2.Flags(s.header[4]),
			StreamID: binary.BigEndian.Uint32(s.header[5:]) &^ (1 << 31),
		}
		s.have, s.skip = 0, int(h.Length)
		if err := found(h); err != nil {
			return err
		}
	}
	s.skip -= len(b)
	return nil
}
