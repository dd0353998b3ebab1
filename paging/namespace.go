package paging

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"unicode/utf8"

	"github.com/zeebo/blake3"
)

// Limits on layouts and namespaces.
const (
	MaxNameBytes     = 1024  // each string of a layout
	MaxTenantBytes   = 256   // tenant name
	MaxSaltBytes     = 1024  // cache salt
	MaxRanks         = 65536 // tensor × pipeline × context parallel
	MaxBlockTokens   = 65536 // tokens per block
	MaxBlocksPerPage = 65536 // least common multiple over the parts of a layout

	// MaxNamespaceBytes limits a namespace's encoding, which every node of a cluster stores.
	MaxNamespaceBytes = 64 << 10
)

// namespaceVersion is the version of the canonical encoding. Changing it changes every namespace
// id.
const namespaceVersion = 1

// Sixteen-byte prefixes for hash domain separation.
const (
	namespaceDomain = "kvtier namespace"
	keyDomain       = "kvtier page key."
	tenantDomain    = "kvtier tenant id"
)

// attentions lists the valid values of Layout.Attention.
var attentions = [...]string{"mha", "gqa", "mqa", "mla", "window", "ssm", "hybrid"}

// Validate checks the limits documented in proto/kvtier/v1/types.proto. It returns an ErrBadLayout
// that names the offending field.
func (l *Layout) Validate() error {
	if err := l.validateStrings(); err != nil {
		return err
	}

	for _, f := range []struct {
		name  string
		value uint32
	}{
		{"layers", l.Layers}, {"tensor_parallel", l.TP}, {"pipeline_parallel", l.PP},
		{"context_parallel", l.CP}, {"block_tokens", l.BlockTokens},
	} {
		if f.value == 0 {
			return badLayout("%s is 0, want at least 1", f.name)
		}
	}

	if l.BlockTokens > MaxBlockTokens {
		return badLayout("block_tokens is %d, want at most %d", l.BlockTokens, MaxBlockTokens)
	}
	if l.HashLookahead > MaxBlockTokens {
		return badLayout("hash_lookahead is %d, want at most %d", l.HashLookahead, MaxBlockTokens)
	}
	if ranks := l.ranks(); ranks > MaxRanks {
		return badLayout("tensor_parallel × pipeline_parallel × context_parallel is more than %d", MaxRanks)
	}
	if len(l.Parts) == 0 || len(l.Parts) > MaxParts {
		return badLayout("%d parts, want 1 to %d", len(l.Parts), MaxParts)
	}

	// Each part must be valid on its own and have a unique name.
	names := make(map[string]int, len(l.Parts))
	for i := range l.Parts {
		if err := l.validatePart(i); err != nil {
			return err
		}
		if j, dup := names[l.Parts[i].Name]; dup {
			return badLayout("parts[%d].name %q is also the name of parts[%d]", i, l.Parts[i].Name, j)
		}
		names[l.Parts[i].Name] = i
	}

	if step := l.prefixGranularity(l.AllParts()); step > MaxBlocksPerPage {
		return badLayout("blocks_per_page: least common multiple over all parts is at least %d, want at most %d",
			step, MaxBlocksPerPage)
	}
	return nil
}

func badLayout(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrBadLayout, fmt.Sprintf(format, args...))
}

// ranks returns the number of ranks, saturating at MaxRanks+1.
func (l *Layout) ranks() uint64 {
	n := uint64(1)
	for _, f := range [...]uint32{l.TP, l.PP, l.CP} {
		n *= uint64(f)
		if n > MaxRanks {
			return MaxRanks + 1
		}
	}
	return n
}

// validateStrings checks the layout's string fields, including the attention kind.
func (l *Layout) validateStrings() error {
	for _, f := range []struct {
		name, value string
		optional    bool
	}{
		{name: "model", value: l.Model},
		{name: "revision", value: l.Revision, optional: true},
		{name: "dtype", value: l.DType, optional: true},
		{name: "kv_dtype", value: l.KVDType},
		{name: "attention", value: l.Attention},
		{name: "engine_layout", value: l.EngineLayout},
		{name: "isa", value: l.ISA, optional: true},
		{name: "hash_algorithm", value: l.HashAlgorithm},
		{name: "hash_seed", value: l.HashSeed, optional: true},
		{name: "reshard_format", value: l.ReshardFormat, optional: true},
		{name: "reshard_obstacle", value: l.ReshardObstacle, optional: true},
	} {
		if err := validateString(f.name, f.value, f.optional); err != nil {
			return err
		}
	}

	for _, a := range attentions {
		if l.Attention == a {
			return nil
		}
	}
	return badLayout("attention is %q, want one of %q", l.Attention, attentions)
}

// validateString checks one string field of a layout. name is used in the error.
func validateString(name, value string, optional bool) error {
	switch {
	case value == "" && !optional:
		return badLayout("%s is empty", name)
	case len(value) > MaxNameBytes:
		return badLayout("%s has %d bytes, want at most %d", name, len(value), MaxNameBytes)
	case !utf8.ValidString(value):
		return badLayout("%s is not UTF-8", name)
	}
	return nil
}

// validatePart checks the part with index i.
func (l *Layout) validatePart(i int) error {
	p := &l.Parts[i]
	if err := validateString(fmt.Sprintf("parts[%d].name", i), p.Name, false /* optional */); err != nil {
		return err
	}
	if p.PageBytes > MaxPageBytes {
		return badLayout("parts[%d].page_bytes is %d, but no node takes more than %d; "+
			"use more tensor-parallel ranks, a smaller block size or a smaller data type", i, p.PageBytes, MaxPageBytes)
	}
	if p.PageBytes < MinPageBytes {
		return badLayout("parts[%d].page_bytes is %d, want %d to %d", i, p.PageBytes, MinPageBytes, MaxPageBytes)
	}
	if p.BlocksPerPage == 0 {
		return badLayout("parts[%d].blocks_per_page is 0, want at least 1", i)
	}

	for j, r := range p.Ranks {
		if uint64(r) >= l.ranks() {
			return badLayout("parts[%d].ranks contains rank %d, but there are only %d ranks", i, r, l.ranks())
		}
		if j > 0 && r <= p.Ranks[j-1] {
			return badLayout("parts[%d].ranks is not ascending at %d", i, r)
		}
	}
	return nil
}

// Validate returns ErrBadLayout for an invalid layout and ErrInvalid for an invalid tenant or salt.
func (n *Namespace) Validate() error {
	if err := n.Layout.Validate(); err != nil {
		return err
	}

	switch {
	case n.Tenant == "":
		return fmt.Errorf("%w: tenant is empty", ErrInvalid)
	case len(n.Tenant) > MaxTenantBytes:
		return fmt.Errorf("%w: tenant has %d bytes, want at most %d", ErrInvalid, len(n.Tenant), MaxTenantBytes)
	case !utf8.ValidString(n.Tenant):
		return fmt.Errorf("%w: tenant is not UTF-8", ErrInvalid)
	case len(n.Salt) > MaxSaltBytes:
		return fmt.Errorf("%w: salt has %d bytes, want at most %d", ErrInvalid, len(n.Salt), MaxSaltBytes)
	}

	if size := len(EncodeNamespace(n)); size > MaxNamespaceBytes {
		return badLayout("its encoding has %d bytes, want at most %d; shorten the part names, "+
			"or omit the ranks of parts that every rank reads", size, MaxNamespaceBytes)
	}
	return nil
}

// EncodeNamespace returns the canonical encoding of n: the version, then every field in order.
// Numbers are little-endian; strings and lists have a 32-bit length prefix
// (docs/reference/formats.md). Two namespaces have the same encoding if and only if they are equal.
// Nil and empty lists are equal.
func EncodeNamespace(n *Namespace) []byte {
	e := encoder{b: make([]byte, 0, 512)}
	version := uint32(namespaceVersion)
	e.u32("version", &version)
	n.walk(&e)
	return e.b
}

// DecodeNamespace is the inverse of EncodeNamespace. It returns ErrIncompatible for an unknown
// version and ErrCorrupt for malformed input. It does not check limits; see Validate.
func DecodeNamespace(b []byte) (*Namespace, error) {
	d := decoder{b: b}
	var version uint32
	d.u32("version", &version)
	if d.err == nil && version != namespaceVersion {
		return nil, fmt.Errorf("%w: encoded namespace has version %d, want %d",
			ErrIncompatible, version, namespaceVersion)
	}

	n := new(Namespace)
	n.walk(&d)
	if d.err == nil && len(d.b) > 0 {
		d.err = fmt.Errorf("%w: %d bytes after an encoded namespace", ErrCorrupt, len(d.b))
	}
	if d.err != nil {
		return nil, d.err
	}
	return n, nil
}

// ID returns the domain-separated BLAKE3-256 of the canonical encoding, with the tenant's tag in
// place of the last bytes.
func (n *Namespace) ID() NamespaceID {
	id := NamespaceID(blake3.Sum256(append([]byte(namespaceDomain), EncodeNamespace(n)...)))
	tag := TagOfTenant(n.Tenant)
	copy(id[len(id)-len(tag):], tag[:])
	return id
}

// TenantTag stands for a tenant where its name does not fit. It is the same on every node.
type TenantTag [4]byte

// TagOfTenant returns the first bytes of the domain-separated BLAKE3-256 of a tenant's name.
func TagOfTenant(name string) TenantTag {
	sum := blake3.Sum256([]byte(tenantDomain + name))
	return TenantTag(sum[:])
}

// Tenant returns the tag of the namespace's tenant.
func (id NamespaceID) Tenant() TenantTag { return TenantTag(id[len(id)-len(TenantTag{}):]) }

// Digest condenses a block's ID with arithmetic that numpy can vectorize. It is not cryptographic,
// so a collision must cost no more than a wrong hint within one tenant.
func (id BlockID) Digest() uint64 {
	const base = 0xbf58476d1ce4e5b9
	digest, multiplier := binary.LittleEndian.Uint64(id.Namespace[:]), uint64(1)
	for i := 0; i < HashBytes; i += 4 {
		multiplier *= base
		digest += uint64(binary.LittleEndian.Uint32(id.Hash[i:])) * multiplier
	}
	return digest
}

// DiffLayouts describes the first field in which a and b differ, or returns "" if they are equal.
func DiffLayouts(a, b *Layout) string { return cmp.Or(LayoutDifferences(a, b)...) }

// LayoutDifferences describes the fields in which a and b differ. It omits what follows a list of unequal lengths.
func LayoutDifferences(a, b *Layout) (differences []string) {
	var la, lb fieldLister
	a.walk(&la)
	b.walk(&lb)
	for i := 0; i < len(la.names) && la.names[i] == lb.names[i]; i++ {
		if la.values[i] != lb.values[i] {
			differences = append(differences, fmt.Sprintf("%s: %s and %s", la.names[i], la.values[i], lb.values[i]))
		}
	}
	return differences
}

// StorageKey returns the domain-separated BLAKE3-256 of the namespace id, the block hash and the
// part number (32 bits, little-endian).
func StorageKey(ns NamespaceID, hash BlockHash, part int) Key {
	var b [len(keyDomain) + 32 + 32 + 4]byte
	n := copy(b[:], keyDomain)
	n += copy(b[n:], ns[:])
	n += copy(b[n:], hash[:])
	binary.LittleEndian.PutUint32(b[n:], uint32(part))
	return blake3.Sum256(b[:])
}

// FromEngineHash converts an engine's chain hash to a BlockHash. A 32-byte hash is used unchanged.
// Other lengths from 16 to 64 become BLAKE3(little-endian 32-bit length ‖ hash). Any other length
// returns ErrInvalid.
func FromEngineHash(h []byte) (BlockHash, error) {
	switch n := len(h); {
	case n == 32:
		return BlockHash(h), nil
	case n < 16 || n > 64:
		return BlockHash{}, fmt.Errorf("%w: engine hash of %d bytes, want 16 to 64", ErrInvalid, n)
	}
	var b [4 + 64]byte
	binary.LittleEndian.PutUint32(b[:], uint32(len(h)))
	n := 4 + copy(b[4:], h)
	return blake3.Sum256(b[:n]), nil
}
