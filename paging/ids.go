package paging

import (
	"encoding/hex"
	"fmt"
	"iter"
	"math/bits"
	"slices"
)

// NamespaceID identifies a combination of layout, tenant and salt. It is the BLAKE3-256 of the
// Namespace's canonical encoding. Namespaces never share pages.
type NamespaceID [32]byte

// BlockHash identifies a block within a namespace. It is the engine's prefix-chain hash; see
// FromEngineHash.
type BlockHash [32]byte

// Key is the storage key of one page, see StorageKey.
type Key [32]byte

// String returns the id in lower-case hex.
func (id NamespaceID) String() string { return hex.EncodeToString(id[:]) }

// String returns the hash in lower-case hex.
func (n BlockHash) String() string { return hex.EncodeToString(n[:]) }

// String returns the key in lower-case hex.
func (k Key) String() string { return hex.EncodeToString(k[:]) }

// Short returns the first 12 hex digits, for display.
func (n BlockHash) Short() string { return hex.EncodeToString(n[:6]) }

// Short returns the first 12 hex digits, for display.
func (id NamespaceID) Short() string { return hex.EncodeToString(id[:6]) }

// BlockID identifies a block across namespaces.
type BlockID struct {
	Namespace NamespaceID
	Hash      BlockHash
}

// PageID identifies one page of a block.
type PageID struct {
	BlockID
	Part int // index into Layout.Parts
}

// PartSet is a set of part numbers of one layout: bit i stands for part i.
type PartSet uint64

// MaxParts is the maximum number of parts in a layout.
const MaxParts = 64

// AllParts returns the set of parts 0 to n-1.
func AllParts(n int) PartSet {
	if n >= MaxParts {
		return ^PartSet(0)
	}
	return PartSet(1)<<n - 1
}

// Has reports whether part i is in the set.
func (s PartSet) Has(i int) bool { return s>>uint(i)&1 == 1 }

// With returns the set with part i.
func (s PartSet) With(i int) PartSet { return s | 1<<uint(i) }

// Without returns the set without part i.
func (s PartSet) Without(i int) PartSet { return s &^ (1 << uint(i)) }

// Len returns the number of parts in the set.
func (s PartSet) Len() int { return bits.OnesCount64(uint64(s)) }

// Contains reports whether every part of t is in s.
func (s PartSet) Contains(t PartSet) bool { return t&^s == 0 }

// All iterates over the set in ascending order. It yields each part's column (its index within the
// set) and its part number.
func (s PartSet) All() iter.Seq2[int, int] {
	return func(yield func(column, part int) bool) {
		for column, rest := 0, s; rest != 0; column, rest = column+1, rest&(rest-1) {
			if !yield(column, bits.TrailingZeros64(uint64(rest))) {
				return
			}
		}
	}
}

// HashBytes is the length of a BlockHash.
const HashBytes = len(BlockHash{})

// PackHashes concatenates block hashes into their wire format.
func PackHashes(hashes []BlockHash) []byte {
	packed := make([]byte, 0, len(hashes)*HashBytes)
	for i := range hashes {
		packed = append(packed, hashes[i][:]...)
	}
	return packed
}

// UnpackHashes is the inverse of PackHashes. It returns ErrInvalid if the length of packed is not a
// multiple of HashBytes. Limiting the number of hashes is up to the caller.
func UnpackHashes(packed []byte) ([]BlockHash, error) {
	return AppendUnpackedHashes(nil, packed)
}

// AppendUnpackedHashes is like UnpackHashes, but appends to dst so that hot paths can reuse it.
func AppendUnpackedHashes(dst []BlockHash, packed []byte) ([]BlockHash, error) {
	if len(packed)%HashBytes != 0 {
		return nil, fmt.Errorf("block_hashes has %d bytes, want a multiple of %d: %w",
			len(packed), HashBytes, ErrInvalid)
	}

	dst = slices.Grow(dst, len(packed)/HashBytes)
	for ; len(packed) > 0; packed = packed[HashBytes:] {
		dst = append(dst, BlockHash(packed))
	}
	return dst, nil
}
