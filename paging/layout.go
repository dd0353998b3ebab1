package paging

// Layout describes how to interpret page bytes. Every field is hashed into the namespace id, so
// layouts that differ in any field never share pages. The fields and their limits are documented in
// proto/kvtier/v1/types.proto.
type Layout struct {
	Model         string
	Revision      string
	DType         string
	KVDType       string
	Attention     string
	Layers        uint32
	KVHeads       uint32
	HeadDim       uint32
	EngineLayout  string
	EngineEpoch   uint32
	TP, PP, CP    uint32
	ISA           string
	HashAlgorithm string
	HashSeed      string
	BlockTokens   uint32
	Parts         []Part

	HashLookahead   uint32
	ReshardFormat   string
	ReshardObstacle string
}

// Part is a slice of a block that is stored as its own page, such as one tensor-parallel shard.
type Part struct {
	Name          string
	PageBytes     uint64
	BlocksPerPage uint32   // blocks covered by one page, which is stored with the last of them
	LastBlocks    uint32   // sliding window: only this many trailing blocks are needed; 0 means all
	Ranks         []uint32 // ranks that read the part, ascending; empty means all
}

// Namespace is a layout used by one tenant with one cache salt.
type Namespace struct {
	Layout Layout
	Tenant string
	Salt   []byte
}
