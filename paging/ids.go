package paging

import (
	"encoding/hex"
	"fmt"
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
