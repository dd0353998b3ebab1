package workload

import (
	"encoding/binary"

	"github.com/kvtier/kvtier/paging"
)

// Content generates page data from a seed and the page's identity (namespace, block hash and part).
// It does not use the storage key, so it also detects bugs in key derivation.
//
// The zero value is ready to use. Content is safe for concurrent use.
type Content struct {
	Seed uint64
	// KV restricts the data to bf16 values with magnitude in [0.5, 1), which are valid attention
	// input.
	KV bool
}

// Masks for four packed bf16 values: the random sign and mantissa, and the fixed exponent.
const (
	kvRandomBits   = 0x807f807f807f807f
	kvExponentBits = 0x3f003f003f003f00
)

// splitmix64 constants.
const (
	mixStep = 0x9e3779b97f4a7c15
	mixA    = 0xbf58476d1ce4e5b9
	mixB    = 0x94d049bb133111eb

	mixStep2 = 2 * mixStep & (1<<64 - 1)
	mixStep3 = 3 * mixStep & (1<<64 - 1)
	mixStep4 = 4 * mixStep & (1<<64 - 1)
)

// mix is the splitmix64 finalizer.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * mixA
	x = (x ^ x>>27) * mixB
	return x ^ x>>31
}

// pageWord returns word i of a page, given state = initial state + i*mixStep. A single multiply keeps
// Fill and Check at memory speed. The per-page mask prevents one page from being a shifted copy of
// another.
func pageWord(state, mask uint64) uint64 {
	state = (state ^ state>>32) * mixB
	return state ^ state>>29 ^ mask
}

// initialState derives the generator's initial state and mask from the page ID.
func (c Content) initialState(id paging.PageID) (state, mask uint64) {
	h := mix(c.Seed + mixStep)
	for i := 0; i < 32; i += 8 {
		h = mix(h ^ binary.LittleEndian.Uint64(id.Namespace[i:]))
	}
	for i := 0; i < 32; i += 8 {
		h = mix(h ^ binary.LittleEndian.Uint64(id.Hash[i:]))
	}
	h = mix(h ^ uint64(id.Part)*mixStep)
	return h, mix(h + mixA)
}

// Fill writes the page's content to dst. The content depends on len(dst), so truncation is
// detected.
func (c Content) Fill(dst []byte, id paging.PageID) {
	state, mask := c.initialState(id)
	mask ^= uint64(len(dst))
	if c.KV {
		fillKV(dst, state, mask)
		return
	}

	// Four independent words per iteration let the CPU overlap the multiplications.
	for len(dst) >= 32 {
		b := dst[:32:32]
		binary.LittleEndian.PutUint64(b[0:8], pageWord(state, mask))
		binary.LittleEndian.PutUint64(b[8:16], pageWord(state+mixStep, mask))
		binary.LittleEndian.PutUint64(b[16:24], pageWord(state+mixStep2, mask))
		binary.LittleEndian.PutUint64(b[24:32], pageWord(state+mixStep3, mask))
		dst = dst[32:]
		state += mixStep4
	}

	// Write the tail one word at a time, truncating the last.
	for ; len(dst) > 0; state += mixStep {
		var last [8]byte
		binary.LittleEndian.PutUint64(last[:], pageWord(state, mask))
		dst = dst[copy(dst, last[:]):]
	}
}

// Check returns -1 if src is the page's content, or else the offset of the first chunk that
// differs. Chunks are at most 32 bytes.
func (c Content) Check(src []byte, id paging.PageID) int {
	state, mask := c.initialState(id)
	mask ^= uint64(len(src))
	if c.KV {
		return checkKV(src, state, mask)
	}

	// This mirrors Fill. The differences of four words are combined, so that each chunk needs one
	// branch.
	rest := src
	for len(rest) >= 32 {
		b := rest[:32:32]
		diff := binary.LittleEndian.Uint64(b[0:8]) ^ pageWord(state, mask)
		diff |= binary.LittleEndian.Uint64(b[8:16]) ^ pageWord(state+mixStep, mask)
		diff |= binary.LittleEndian.Uint64(b[16:24]) ^ pageWord(state+mixStep2, mask)
		diff |= binary.LittleEndian.Uint64(b[24:32]) ^ pageWord(state+mixStep3, mask)
		if diff != 0 {
			return len(src) - len(rest)
		}
		rest = rest[32:]
		state += mixStep4
	}

	// The tail counts as one chunk, so a mismatch anywhere in it reports its start.
	for offset := len(src) - len(rest); len(rest) > 0; state += mixStep {
		var want [8]byte
		binary.LittleEndian.PutUint64(want[:], pageWord(state, mask))
		n := min(len(rest), len(want))
		if string(rest[:n]) != string(want[:n]) {
			return offset
		}
		rest = rest[n:]
	}
	return -1
}

// kvWord is like pageWord, but returns four valid bf16 values.
func kvWord(state, mask uint64) uint64 { return pageWord(state, mask)&kvRandomBits | kvExponentBits }

// fillKV implements Fill for Content.KV.
func fillKV(dst []byte, state, mask uint64) {
	for ; len(dst) >= 8; state += mixStep {
		binary.LittleEndian.PutUint64(dst, kvWord(state, mask))
		dst = dst[8:]
	}
	clear(dst)
}

// checkKV implements Check for Content.KV.
func checkKV(src []byte, state, mask uint64) int {
	for offset := 0; offset+8 <= len(src); offset += 8 {
		if binary.LittleEndian.Uint64(src[offset:]) != kvWord(state, mask) {
			return offset
		}
		state += mixStep
	}
	return -1
}
