package paging

import (
	"encoding/binary"
	"unsafe"

	"github.com/zeebo/xxh3"
	"golang.org/x/sys/cpu"
)

const cacheLineBytes = 64

// streamCopy reads n bytes of src once, and writes them to both private and dst. The stores to dst
// bypass the CPU cache. n and the address of dst must be multiples of cacheLineBytes.
//
//go:noescape
func streamCopy(dst, private, src *byte, n int)

func canStream(dst []byte, n int) bool {
	address := uintptr(unsafe.Pointer(unsafe.SliceData(dst)))
	return cpu.X86.HasAVX && address%cacheLineBytes == 0 && n%cacheLineBytes == 0
}

// copyOut copies a private buffer, which must not be empty, to dst. It bypasses the CPU cache if it can.
func copyOut(dst, private []byte) {
	if canStream(dst, len(private)) {
		streamCopy(&dst[0], &private[0], &private[0], len(private))
	} else {
		copy(dst, private)
	}
}

// tryStreamCopy is copyWithScratch for aligned pages. It is faster, because it copies once and never
// reads dst into the cache.
func tryStreamCopy(sums, dst, src []byte) (sum uint64, ok bool) {
	if !canStream(dst, len(src)) {
		return 0, false
	}

	private := privateBuffers.Get().(*[privateBytes]byte)
	defer privateBuffers.Put(private)

	n := 0
	for off := 0; off < len(src); off, n = off+ChunkBytes, n+8 {
		size := min(ChunkBytes, len(src)-off)
		streamCopy(&dst[off], &private[0], &src[off], size)
		binary.LittleEndian.PutUint64(sums[n:], xxh3.Hash(private[:size]))
	}
	return xxh3.HashSeed(sums[:n], uint64(len(src))), true
}
