package paging

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/zeebo/xxh3"
)

// Engines identify a block by a chain hash, which covers the block's tokens and the hash of the
// preceding block. This file reproduces those hashes for vLLM and SGLang, so that
// kvtier can find a prompt's blocks given only its tokens.

// Names of the hash algorithms whose chains this package can reproduce, as used
// in Layout.HashAlgorithm.
const (
	HashVLLMSHA256 = "vllm/sha256_cbor"
	HashVLLMXXHash = "vllm/xxhash_cbor"
	HashSGLang     = "sglang/sha256"
)

// LookupsHavePositions reports whether the engine of this layout says where in a prompt its lookups begin. SGLang
// gives a storage backend only the keys that its own cache lacks, so that adapter begins every lookup at 0.
func (l *Layout) LookupsHavePositions() bool {
	isSGLang := strings.HasPrefix(l.EngineLayout, "sglang-")
	return !isSGLang || strings.Contains(l.EngineLayout, "/linker/")
}

// SplitHashAlgorithm returns the name of the layout's hash algorithm, and the comma-separated tokens
// that stand for images, video or audio, which may follow it.
func (l *Layout) SplitHashAlgorithm() (name, mediaTokens string) {
	name, mediaTokens, _ = strings.Cut(l.HashAlgorithm, "/media=")
	return name, mediaTokens
}

// VLLMDefaultSeed is the seed that vLLM uses when PYTHONHASHSEED is not set.
const VLLMDefaultSeed = "vllm-none-hash"

// VLLMChain reproduces vLLM's chain of block hashes: the hash of the canonical
// CBOR of [parent, tokens, extra keys].
type VLLMChain struct {
	useXXH3 bool     // use XXH3-128 instead of SHA-256
	parent  [32]byte // digest of the last block
	cbor    []byte   // scratch
}

// NewVLLMChain returns an empty chain. It returns ErrInvalid unless algorithm is HashVLLMSHA256 or
// HashVLLMXXHash.
func NewVLLMChain(algorithm, seed string) (*VLLMChain, error) {
	if algorithm != HashVLLMSHA256 && algorithm != HashVLLMXXHash {
		return nil, fmt.Errorf("%w: hash algorithm %q, want %s or %s",
			ErrInvalid, algorithm, HashVLLMSHA256, HashVLLMXXHash)
	}

	c := &VLLMChain{useXXH3: algorithm == HashVLLMXXHash}
	c.cbor = appendCBORText(c.cbor, seed)
	c.hash()
	return c, nil
}

// Digest returns the hash of the last block, or vLLM's NONE_HASH for an empty chain. It has 32
// bytes (16 for HashVLLMXXHash) and is valid until the next call to Next.
func (c *VLLMChain) Digest() []byte {
	if c.useXXH3 {
		return c.parent[:16]
	}
	return c.parent[:]
}

// Next adds a block of tokens and returns its digest, as Digest does. vLLM hashes
// full blocks only. extra is in vLLM's order: LoRA name, multimodal items, cache
// salt (first block only), digest of prompt embeddings.
func (c *VLLMChain) Next(tokens []uint32, extra ...ExtraKey) []byte {
	return c.nextWithLookahead(tokens, nil, extra)
}

// nextWithLookahead is Next for an engine whose hashes also cover the tokens that follow a block.
// vLLM then replaces the extra keys with the list [extra keys, following tokens...].
func (c *VLLMChain) nextWithLookahead(tokens, following []uint32, extra []ExtraKey) []byte {
	const null = 0xf6
	b := appendCBORHead(c.cbor[:0], cborArray, 3)
	b = appendCBORBytes(b, c.Digest())
	b = appendCBORHead(b, cborArray, uint64(len(tokens)))
	for _, t := range tokens {
		b = appendCBORHead(b, cborUint, uint64(t))
	}

	if len(following) > 0 {
		b = appendCBORHead(b, cborArray, uint64(1+len(following)))
	}
	if len(extra) == 0 {
		b = append(b, null)
	} else {
		b = appendCBORHead(b, cborArray, uint64(len(extra)))
		for _, x := range extra {
			b = append(b, x.cbor...)
		}
	}
	for _, t := range following {
		b = appendCBORHead(b, cborUint, uint64(t))
	}

	c.cbor = b
	c.hash()
	return c.Digest()
}

// hash sets parent to the digest of the encoded block in cbor.
func (c *VLLMChain) hash() {
	if c.useXXH3 {
		sum := xxh3.Hash128(c.cbor).Bytes()
		copy(c.parent[:], sum[:])
		return
	}
	c.parent = sha256.Sum256(c.cbor)
}

// ExtraKey is one of the extra keys of a vLLM block.
type ExtraKey struct{ cbor []byte }

// ExtraText returns the key for a LoRA name or a cache salt.
func ExtraText(s string) ExtraKey { return ExtraKey{appendCBORText(nil, s)} }

// ExtraTagged returns a (kind, text) key. Since 0.31, vLLM encodes a cache salt this way, with kind
// "cache_salt".
func ExtraTagged(kind, s string) ExtraKey {
	return ExtraKey{appendCBORText(appendCBORText([]byte{cborArray<<5 | 2}, kind), s)}
}

// ExtraItem returns the key for a multimodal item that starts offset tokens into the block.
func ExtraItem(identifier string, offset int64) ExtraKey {
	return ExtraKey{appendCBORInt(appendCBORText([]byte{cborArray<<5 | 2}, identifier), offset)}
}

// ExtraDigest returns the key for a digest of prompt embeddings.
func ExtraDigest(digest []byte) ExtraKey { return ExtraKey{appendCBORBytes(nil, digest)} }

// VLLMEventHash returns the block hash used in vLLM's KV events: the last eight bytes of digest.
func VLLMEventHash(digest []byte) uint64 {
	return binary.BigEndian.Uint64(digest[len(digest)-8:])
}

// SGLangChain reproduces SGLang's page hashes: SHA-256 of the parent hash (omitted for the first
// page) followed by the tokens. The zero value is an empty chain.
type SGLangChain struct {
	parent  [sha256.Size]byte
	started bool
	scratch []byte
}

// sglangMediaSalt starts the salts that SGLang derives from images. It rewrites a user's salt that
// looks like one.
const sglangMediaSalt = "sglang-mm-"

// newSGLangChain returns the empty chain of a request with the given extra key and cache salt, which
// may be empty.
func newSGLangChain(extraKey, salt string) *SGLangChain {
	if extraKey == "" && salt == "" {
		return &SGLangChain{}
	}

	// The seed marks each of the two as absent (0) or present (1).
	seed := []byte("sglang-cache-namespace-v1")
	for _, part := range []string{extraKey, salt} {
		if part == "" {
			seed = append(seed, 0)
			continue
		}
		seed = binary.LittleEndian.AppendUint64(append(seed, 1), uint64(len(part)))
		seed = append(seed, part...)
	}
	return &SGLangChain{parent: sha256.Sum256(seed), started: true}
}

// sglangPage returns the values that SGLang hashes for a block. With EAGLE, which looks one token
// ahead, each token is paired with the next.
func sglangPage(block, following []uint32) []uint32 {
	if len(following) == 0 {
		return block
	}

	pairs := make([]uint32, 0, 2*len(block))
	for i, token := range block[:len(block)-1] {
		pairs = append(pairs, token, block[i+1])
	}
	return append(pairs, block[len(block)-1], following[0])
}

// Next adds a page of tokens and returns its hash.
func (c *SGLangChain) Next(tokens []uint32) [sha256.Size]byte {
	b := c.scratch[:0]
	if c.started {
		b = append(b, c.parent[:]...)
	}
	for _, t := range tokens {
		b = binary.LittleEndian.AppendUint32(b, t)
	}
	c.scratch = b
	c.started = true
	c.parent = sha256.Sum256(b)
	return c.parent
}

// SGLangEventHash returns the page hash used in SGLang's KV events: the first eight bytes of hash.
func SGLangEventHash(hash [sha256.Size]byte) int64 {
	return int64(binary.BigEndian.Uint64(hash[:]))
}

// Major types of CBOR (RFC 8949).
const (
	cborUint     = 0
	cborNegative = 1
	cborBytes    = 2
	cborText     = 3
	cborArray    = 4
)

// appendCBORHead appends a major type and its argument in canonical (shortest) form.
func appendCBORHead(b []byte, major byte, n uint64) []byte {
	major <<= 5
	switch {
	case n < 24:
		return append(b, major|byte(n))
	case n < 1<<8:
		return append(b, major|24, byte(n))
	case n < 1<<16:
		return binary.BigEndian.AppendUint16(append(b, major|25), uint16(n))
	case n < 1<<32:
		return binary.BigEndian.AppendUint32(append(b, major|26), uint32(n))
	}
	return binary.BigEndian.AppendUint64(append(b, major|27), n)
}

func appendCBORInt(b []byte, n int64) []byte {
	if n < 0 {
		return appendCBORHead(b, cborNegative, uint64(-1-n))
	}
	return appendCBORHead(b, cborUint, uint64(n))
}

func appendCBORText(b []byte, s string) []byte {
	return append(appendCBORHead(b, cborText, uint64(len(s))), s...)
}

func appendCBORBytes(b, s []byte) []byte {
	return append(appendCBORHead(b, cborBytes, uint64(len(s))), s...)
}

// HashTokens returns the hashes of the full blocks in tokens, as an engine with layout l computes
// them for a request with the given cache salt, which may be empty. It returns ErrInvalid if it
// cannot reproduce them.
func HashTokens(l *Layout, tokens []uint32, salt string) ([]BlockHash, error) {
	return HashTokensWithExtraKey(l, tokens, salt, "")
}

// HashTokensWithExtraKey is HashTokens for a request that may have SGLang's extra_key field, which
// other engines ignore.
func HashTokensWithExtraKey(l *Layout, tokens []uint32, salt, extraKey string) (hashes []BlockHash, err error) {
	algorithm, placeholders := l.SplitHashAlgorithm()
	for text := range strings.SplitSeq(placeholders, ",") {
		if token, err := strconv.ParseUint(text, 10, 32); err == nil && slices.Contains(tokens, uint32(token)) {
			return nil, fmt.Errorf("cannot hash a prompt with media (token %d), because the hashes depend on the "+
				"processed media; pass block hashes instead: %w", token, ErrInvalid)
		}
	}

	// Select the engine's chain. next hashes one block and advances the chain.
	var next func(block, following []uint32) []byte
	switch algorithm {
	case HashVLLMSHA256, HashVLLMXXHash:
		c, err := NewVLLMChain(algorithm, cmp.Or(l.HashSeed, VLLMDefaultSeed))
		if err != nil {
			return nil, err
		}

		// The salt applies only to the first block. Later blocks depend on it through the chain.
		var extra []ExtraKey
		if salt != "" {
			extra = append(extra, ExtraTagged("cache_salt", salt))
		}
		next = func(block, following []uint32) []byte {
			digest := c.nextWithLookahead(block, following, extra)
			extra = nil
			return digest
		}
	case HashSGLang:
		if l.HashLookahead > 1 || strings.HasPrefix(salt, sglangMediaSalt) {
			return nil, fmt.Errorf("cannot hash tokens as SGLang does with a lookahead above 1 or a salt that "+
				"starts with %q; pass block hashes instead: %w", sglangMediaSalt, ErrInvalid)
		}
		c := newSGLangChain(extraKey, salt)
		next = func(block, following []uint32) []byte { h := c.Next(sglangPage(block, following)); return h[:] }
	default:
		return nil, fmt.Errorf("cannot hash tokens with algorithm %q (supported: %s, %s, %s); "+
			"pass block hashes instead: %w", l.HashAlgorithm, HashVLLMSHA256, HashVLLMXXHash, HashSGLang, ErrInvalid)
	}

	// A block has a hash once it is full and its lookahead is known.
	blockTokens, hashedTokens := int(l.BlockTokens), int(l.BlockTokens+l.HashLookahead)
	for ; blockTokens > 0 && len(tokens) >= hashedTokens; tokens = tokens[blockTokens:] {
		hash, err := FromEngineHash(next(tokens[:blockTokens], tokens[blockTokens:hashedTokens]))
		if err != nil {
			return nil, err
		}
		hashes = append(hashes, hash)
	}
	return hashes, nil
}
