package paging

import (
	"fmt"
	"testing"
	"time"

	"github.com/zeebo/xxh3"
)

var benchSizes = []int{4 << 10, 64 << 10, 256 << 10, 1 << 20, 2 << 20, 16 << 20}

// coldBuffer cycles through a buffer that is much larger than the CPU caches.
type coldBuffer struct {
	b   []byte
	off int
}

func newColdBuffer(n int) *coldBuffer { return &coldBuffer{b: patternBytes(n)} }

// next returns the next n bytes, starting over at the end of the buffer.
func (r *coldBuffer) next(n int) []byte {
	if r.off+n > len(r.b) {
		r.off = 0
	}
	p := r.b[r.off : r.off+n]
	r.off += n
	return p
}

func BenchmarkChecksum(b *testing.B) {
	memory := newColdBuffer(512 << 20)
	for _, size := range benchSizes {
		b.Run(fmt.Sprintf("%dKiB", size>>10), func(b *testing.B) {
			b.SetBytes(int64(size))
			b.ReportAllocs()
			for b.Loop() {
				Checksum(memory.next(size))
			}
		})
	}
}

// BenchmarkCopyChecksum reports the speedup over a plain copy followed by XXH3.
func BenchmarkCopyChecksum(b *testing.B) {
	memory := newColdBuffer(512 << 20)
	source := newColdBuffer(256 << 20)
	for _, size := range benchSizes {
		b.Run(fmt.Sprintf("%dKiB", size>>10), func(b *testing.B) {
			batch := max(1, (2<<20)/size)
			var fused, baseline time.Duration
			b.SetBytes(int64(size * batch))
			b.ReportAllocs()
			for b.Loop() {
				b.StopTimer()
				start := time.Now()
				for range batch {
					dst := memory.next(size)
					copy(dst, source.next(size))
					xxh3.Hash(dst)
				}

				baseline += time.Since(start)
				b.StartTimer()
				start = time.Now()
				for range batch {
					CopyChecksum(memory.next(size), source.next(size))
				}
				fused += time.Since(start)
			}
			b.ReportMetric(float64(baseline)/float64(fused), "×copy+xxh3")
		})
	}
}

func BenchmarkHasher(b *testing.B) {
	memory := newColdBuffer(512 << 20)
	for _, piece := range []int{ChunkBytes, 100_000} {
		b.Run(fmt.Sprintf("2MiB in pieces of %d", piece), func(b *testing.B) {
			const size = 2 << 20
			b.SetBytes(size)
			b.ReportAllocs()
			var h Hasher
			for b.Loop() {
				h.Reset()
				for rest := memory.next(size); len(rest) > 0; {
					n := min(piece, len(rest))
					_, _ = h.Write(rest[:n])
					rest = rest[n:]
				}
				h.Sum64()
			}
		})
	}
}

func BenchmarkStorageKey(b *testing.B) {
	ns := fullNamespace().ID()
	hash := BlockHash{1}
	b.ReportAllocs()
	for b.Loop() {
		StorageKey(ns, hash, 3)
	}
}

func BenchmarkNamespaceID(b *testing.B) {
	n := fullNamespace()
	b.ReportAllocs()
	for b.Loop() {
		n.ID()
	}
}

// BenchmarkChains hashes 512-token blocks, the block size of the public traces.
func BenchmarkChains(b *testing.B) {
	tokens := make([]uint32, 512)
	for i := range tokens {
		tokens[i] = uint32(i * 7919 % 152064)
	}

	sha, _ := NewVLLMChain(HashVLLMSHA256, VLLMDefaultSeed)
	xxh, _ := NewVLLMChain(HashVLLMXXHash, VLLMDefaultSeed)
	var sglang SGLangChain
	for name, next := range map[string]func(){
		"vllm sha256": func() { sha.Next(tokens) },
		"vllm xxhash": func() { xxh.Next(tokens) },
		"sglang":      func() { sglang.Next(tokens) },
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				next()
			}
		})
	}
}
