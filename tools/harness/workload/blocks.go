package workload

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// TraceBlock returns the block hash for a trace block ID. Trace IDs are prefix-chained, so the ID
// alone identifies the block.
func TraceBlock(id uint64) paging.BlockHash {
	var b [16]byte
	copy(b[:], "trace id")
	binary.LittleEndian.PutUint64(b[8:], id)
	return paging.BlockHash(sha256.Sum256(b[:]))
}

// NewNamespace returns a namespace with the given tokens per block and one part per page size.
func NewNamespace(workload string, tokens int, pageBytes ...int64) paging.Namespace {
	ns := paging.Namespace{Layout: paging.Layout{
		Model: "kvtier/" + workload, DType: "bfloat16", KVDType: "bfloat16", Attention: "gqa",
		Layers: 32, KVHeads: 8, HeadDim: 128, EngineLayout: "kvtier/bench", TP: 1, PP: 1, CP: 1,
		HashAlgorithm: "kvtier/trace", BlockTokens: uint32(tokens),
	}}
	for i, n := range pageBytes {
		ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{
			Name: fmt.Sprintf("kv%d", i), PageBytes: uint64(n), BlocksPerPage: 1,
		})
	}
	return ns
}
