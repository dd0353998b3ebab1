package paging

import (
	"encoding/binary"

	"github.com/zeebo/xxh3"
)

// ChunkBytes is the chunk size of the page checksum. Chunking lets a receiver hash a page as it
// arrives.
const ChunkBytes = 64 << 10

// smallChunks is the number of chunk hashes that fit in a small stack buffer.
const smallChunks = 64

// Checksum returns a page's checksum. Each chunk of ChunkBytes (the last may be shorter) is hashed
// with unseeded XXH3-64. The little-endian chunk hashes are then hashed again, seeded with the page
// length. The checksum detects accidental corruption; it is not cryptographic.
func Checksum(page []byte) uint64 {
	if len(page) <= smallChunks*ChunkBytes {
		var sums [8 * smallChunks]byte
		return checksumWithScratch(sums[:], page)
	}
	return checksumLarge(page)
}

// checksumLarge is Checksum for pages of more than smallChunks chunks.
func checksumLarge(page []byte) uint64 {
	if len(page) <= MaxPageBytes {
		var sums [8 * MaxPageBytes / ChunkBytes]byte
		return checksumWithScratch(sums[:], page)
	}
	return checksumWithScratch(make([]byte, 8*((len(page)+ChunkBytes-1)/ChunkBytes)), page)
}

// checksumWithScratch computes the checksum of page. sums is scratch space of at least 8 bytes per
// chunk.
func checksumWithScratch(sums, page []byte) uint64 {
	n := 0
	for rest := page; len(rest) > 0; n += 8 {
		chunk := rest[:min(ChunkBytes, len(rest))]
		binary.LittleEndian.PutUint64(sums[n:], xxh3.Hash(chunk))
		rest = rest[len(chunk):]
	}
	return xxh3.HashSeed(sums[:n], uint64(len(page)))
}

// CopyChecksum copies src into dst, which must be at least as long, and returns the checksum. It
// never hashes src itself, so the checksum matches the stored bytes even if another process
// modifies src during the copy.
func CopyChecksum(dst, src []byte) uint64 {
	dst = dst[:len(src)]
	if len(src) <= smallChunks*ChunkBytes {
		var sums [8 * smallChunks]byte
		return copyWithScratch(sums[:], dst, src)
	}
	return copyLarge(dst, src)
}

// copyLarge is CopyChecksum for pages of more than smallChunks chunks.
func copyLarge(dst, src []byte) uint64 {
	if len(src) <= MaxPageBytes {
		var sums [8 * MaxPageBytes / ChunkBytes]byte
		return copyWithScratch(sums[:], dst, src)
	}
	return copyWithScratch(make([]byte, 8*((len(src)+ChunkBytes-1)/ChunkBytes)), dst, src)
}

// CopyChecksum alternates between copying and hashing. A 256 KiB step is still in the CPU cache
// when it is hashed. For copies of 1 MiB or more, Go uses non-temporal stores. These nearly double
// copy throughput on AMD Zen 4, where small steps would be 25% slower, so large pages use 1 MiB
// steps. On Intel Sapphire Rapids that choice costs up to 17%.
const (
	copyStep      = 4 * ChunkBytes
	copyLargeStep = 16 * ChunkBytes
)

// copyWithScratch copies src to dst step by step and returns the checksum of dst.
func copyWithScratch(sums, dst, src []byte) uint64 {
	if sum, ok := tryStreamCopy(sums, dst, src); ok {
		return sum
	}

	step := copyStep
	if len(src) >= copyLargeStep {
		step = copyLargeStep
	}
	sum, _ := checksumPieces(sums, dst, step, func(piece []byte, offset int) error { // the callback cannot fail
		copy(piece, src[offset:])
		return nil
	})
	return sum
}

// ChecksumInSteps returns the Checksum of page while the caller fills or sends it. It calls visit
// with consecutive pieces and their offsets, and hashes every piece right afterwards, while the
// piece is still in the CPU cache. It stops at the first error.
func ChecksumInSteps(page []byte, visit func(piece []byte, offset int) error) (uint64, error) {
	return checksumPieces(make([]byte, 8*((len(page)+ChunkBytes-1)/ChunkBytes)), page, copyStep, visit)
}

// checksumPieces implements ChecksumInSteps with pieces of about step bytes. step must be a
// multiple of ChunkBytes, and sums is scratch space of at least 8 bytes per chunk.
func checksumPieces(sums, page []byte, step int, visit func(piece []byte, offset int) error) (uint64, error) {
	n := 0
	for off := 0; off < len(page); {
		end := off + step
		if end+step > len(page) { // merge a short tail into this step
			end = len(page)
		}
		if err := visit(page[off:end], off); err != nil {
			return 0, err
		}

		for ; off < end; n += 8 {
			chunk := page[off:min(off+ChunkBytes, end)]
			binary.LittleEndian.PutUint64(sums[n:], xxh3.Hash(chunk))
			off += len(chunk)
		}
	}
	return xxh3.HashSeed(sums[:n], uint64(len(page))), nil
}

// Hasher computes Checksum incrementally. The zero value is ready to use.
type Hasher struct {
	chunk     xxh3.Hasher // state of the current, partial chunk
	chunkFill int         // bytes in the current chunk
	sums      []byte      // hashes of the completed chunks
	bytes     uint64      // written so far
}

// Reset prepares h for another page, keeping its buffers.
func (h *Hasher) Reset() {
	h.chunk.Reset()
	h.chunkFill = 0
	h.bytes = 0
	h.sums = h.sums[:0]
}

// Write adds p to the page. It never fails. Pieces that begin and end at
// multiples of ChunkBytes are the fastest.
func (h *Hasher) Write(p []byte) (int, error) {
	n := len(p)
	h.bytes += uint64(n)
	for len(p) > 0 {
		piece := p[:min(ChunkBytes-h.chunkFill, len(p))]
		p = p[len(piece):]

		// Hash a whole chunk in one call. Only partial chunks go through the streaming hasher.
		if len(piece) == ChunkBytes {
			h.sums = binary.LittleEndian.AppendUint64(h.sums, xxh3.Hash(piece))
			continue
		}

		_, _ = h.chunk.Write(piece) // never fails
		h.chunkFill += len(piece)
		if h.chunkFill == ChunkBytes {
			h.sums = binary.LittleEndian.AppendUint64(h.sums, h.chunk.Sum64())
			h.chunk.Reset()
			h.chunkFill = 0
		}
	}
	return n, nil
}

// Sum64 returns the Checksum of the bytes written so far. It does not change the state.
func (h *Hasher) Sum64() uint64 {
	sums := h.sums
	if h.chunkFill > 0 {
		sums = binary.LittleEndian.AppendUint64(sums[:len(sums):len(sums)], h.chunk.Sum64())
	}
	return xxh3.HashSeed(sums, h.bytes)
}
