package tiertest

import (
	"encoding/binary"
	"math/rand/v2"
	"strconv"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// Namespace returns a distinct, valid test namespace for each number.
func Namespace(number int) *paging.Namespace {
	return &paging.Namespace{
		Layout: paging.Layout{
			Model:         "tiertest",
			Revision:      strconv.Itoa(number),
			DType:         "bfloat16",
			KVDType:       "bfloat16",
			Attention:     "gqa",
			Layers:        2,
			KVHeads:       2,
			HeadDim:       64,
			EngineLayout:  "tiertest",
			EngineEpoch:   1,
			TP:            1,
			PP:            1,
			CP:            1,
			ISA:           "",
			HashAlgorithm: "sha256_cbor",
			HashSeed:      "0",
			BlockTokens:   16,
			Parts:         []paging.Part{{Name: "kv", PageBytes: 4096, BlocksPerPage: 1}},
		},
		Tenant: "tiertest",
	}
}

// Page returns the descriptor and deterministic contents of test page n.
func Page(ns paging.NamespaceID, n uint64, bytes uint32) (storage.Page, []byte) {
	b := make([]byte, bytes)
	FillPage(b, ns, n)
	return PageDescriptor(ns, n, b), b
}

// PageDescriptor returns the descriptor of test page n of a namespace, with contents b.
func PageDescriptor(ns paging.NamespaceID, n uint64, b []byte) storage.Page {
	var hash paging.BlockHash
	binary.LittleEndian.PutUint64(hash[:], n)
	return storage.Page{
		ID:       paging.PageID{BlockID: paging.BlockID{Namespace: ns, Hash: hash}},
		Key:      paging.StorageKey(ns, hash, 0),
		Bytes:    uint32(len(b)),
		Checksum: paging.Checksum(b),
		Meta:     n * 3,
	}
}

// FillPage writes the contents of test page n: a pseudo-random 4 KiB block, repeated with a
// distinct prefix each time.
func FillPage(b []byte, ns paging.NamespaceID, n uint64) {
	rng := rand.NewPCG(n, binary.LittleEndian.Uint64(ns[:]))
	var block [4096]byte
	for i := 0; i < min(len(b), len(block)); i += 8 {
		binary.LittleEndian.PutUint64(block[i:], rng.Uint64())
	}
	for i := uint64(0); len(b) > 0; i++ {
		binary.LittleEndian.PutUint64(block[:], n^i<<32)
		b = b[copy(b, block[:]):]
	}
}
