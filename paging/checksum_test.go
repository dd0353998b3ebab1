package paging

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/zeebo/xxh3"
)

var update = flag.Bool("update", false, "regenerate the golden files in testdata")

// patternBytes returns the input of the golden checksums: byte i is the low byte of
// i × 2654435761 shifted right by 13.
func patternBytes(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(uint64(i) * 2654435761 >> 13)
	}
	return b
}

// checksumVectors is the contents of testdata/checksum_vectors.json.
type checksumVectors struct {
	About   string           `json:"about"`
	Vectors []checksumVector `json:"vectors"`
}

type checksumVector struct {
	Bytes    int    `json:"bytes"`
	Checksum string `json:"sum"`
}

func TestChecksumGolden(t *testing.T) {
	const path = "testdata/checksum_vectors.json"
	got := checksumVectors{
		About: "Page checksums: XXH3-64 over the little-endian XXH3-64 values of the 65,536-byte chunks, the outer sum seeded with the length. Byte i of a page is the low byte of (i * 2654435761) >> 13. Sums are 64-bit numbers in hex.",
	}

	for _, n := range []int{0, 1, 4095, 4096, 4097, 65535, 65536, 65537, 131072, 262144, 1<<20 + 3, 2 << 20, 4<<20 + 1, 16 << 20} {
		got.Vectors = append(got.Vectors, checksumVector{n, fmt.Sprintf("%016x", Checksum(patternBytes(n)))})
	}

	if *update {
		writeGolden(t, path, got)
	}

	var want checksumVectors
	readGolden(t, path, &want)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("checksums changed (-want +got):\n%s", diff)
	}
}

// naiveChecksum is the reference implementation.
func naiveChecksum(page []byte) uint64 {
	var sums []byte
	for i := 0; i < len(page); i += 65536 {
		sums = binary.LittleEndian.AppendUint64(sums, xxh3.Hash(page[i:min(i+65536, len(page))]))
	}
	return xxh3.HashSeed(sums, uint64(len(page)))
}

// Checksum, CopyChecksum and Hasher all agree with the reference implementation.
func TestChecksumImplementationsAgree(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 1))

	// Test the sizes around each boundary in the implementation, and some random ones.
	sizes := []int{
		0, 1, 4096, 65535, 65536, 65537, 65536 + 64,
		smallChunks*ChunkBytes - 1, smallChunks * ChunkBytes, smallChunks*ChunkBytes + 1,
		MaxPageBytes + 1,
	}

	for range 40 {
		sizes = append(sizes, rng.IntN(300_000))
	}

	var hasher Hasher
	for _, size := range sizes {
		page := patternBytes(size)
		want := naiveChecksum(page)
		if got := Checksum(page); got != want {
			t.Fatalf("Checksum of %d bytes is %016x, want %016x", size, got, want)
		}

		dst := make([]byte, size+8)
		if got := CopyChecksum(dst, page); got != want || !bytes.Equal(dst[:size], page) {
			t.Fatalf("CopyChecksum of %d bytes is %016x, want %016x and the bytes copied", size, got, want)
		}

		hasher.Reset()
		for rest := page; len(rest) > 0; {
			pieceBytes := min(len(rest), 1+rng.IntN(200_000))
			if written, err := hasher.Write(rest[:pieceBytes]); written != pieceBytes || err != nil {
				t.Fatalf("Write of %d bytes: %d, %v", pieceBytes, written, err)
			}
			hasher.Sum64() // must not change the hasher's state
			rest = rest[pieceBytes:]
		}

		if got := hasher.Sum64(); got != want {
			t.Fatalf("Hasher over %d bytes is %016x, want %016x", size, got, want)
		}
	}
}

// The checksum must match dst even if src changes during the copy, here because the two overlap.
func TestCopyChecksumSumsWhatIsStored(t *testing.T) {
	const n = 2 * ChunkBytes
	b := patternBytes(n + ChunkBytes)
	dst := b[ChunkBytes:]
	if got, want := CopyChecksum(dst, b[:n]), naiveChecksum(dst); got != want {
		t.Errorf("CopyChecksum = %016x, but the bytes in dst have %016x", got, want)
	}
}

// Another process may change a slot while it is being filled. The checksum must not vouch for that.
func TestFillChecksumIgnoresChangesToItsTarget(t *testing.T) {
	page := patternBytes(9*ChunkBytes + 5)
	dst := make([]byte, len(page))
	got, err := FillChecksum(dst, func(piece []byte, offset int) error {
		copy(piece, page[offset:])
		clear(dst)
		return nil
	})
	if want := Checksum(page); got != want || err != nil {
		t.Errorf("FillChecksum = %016x, %v; want %016x", got, err, want)
	}
}

func TestChecksumSeesEveryChange(t *testing.T) {
	page := patternBytes(3*ChunkBytes + 5)
	want := Checksum(page)
	for _, i := range []int{0, ChunkBytes - 1, ChunkBytes, 2*ChunkBytes + 7, len(page) - 1} {
		page[i] ^= 0x10
		if Checksum(page) == want {
			t.Errorf("bit flip at %d was not detected", i)
		}
		page[i] ^= 0x10
	}

	if Checksum(page[:len(page)-1]) == want || Checksum(append(page, 0)) == want {
		t.Error("length change was not detected")
	}
	if Checksum(make([]byte, ChunkBytes)) == Checksum(make([]byte, 2*ChunkBytes)) {
		t.Error("zero pages of different lengths have the same checksum")
	}
}

func TestChecksumAllocatesNothing(t *testing.T) {
	page := patternBytes(5 << 20)
	dst := make([]byte, len(page))
	for _, n := range []int{4096, 64 << 10, 5 << 20} {
		if got := testing.AllocsPerRun(10, func() { Checksum(page[:n]); CopyChecksum(dst, page[:n]) }); got != 0 {
			t.Errorf("%d bytes: %v allocations, want 0", n, got)
		}
	}
}

// writeGolden writes v as JSON to a golden file.
func writeGolden(t *testing.T, path string, v any) {
	t.Helper()
	b, err := json.MarshalIndent(v, "", " ")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, append(b, '\n'), 0o644); err != nil {
		t.Fatal(err)
	}
}

// readGolden decodes a JSON golden file into v.
func readGolden(t *testing.T, path string, v any) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := json.Unmarshal(b, v); err != nil {
		t.Fatal(err)
	}
}
