// Package runs lists blocks by run. A run is listed under the key of its first block, its anchor, with a
// fingerprint of each further block.
//
// A Table cuts a node's blocks into runs, each of which is a Claim in the directory. The name of a pack in the
// object store lists its run in the same way.
//
// The package has no clock and does no I/O, so simulations run the same code as the daemon.
package runs

import (
	"encoding/binary"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// Claim states that a holder has the same parts of every block of a run. It is empty without parts.
type Claim struct {
	Parts paging.PartSet
	Run   Members
}

// Fingerprint identifies a block among those of its tenant. Among 365 million, it mistakes another for
// one absent block in 770,000. It is never zero.
type Fingerprint [6]byte

// FingerprintOf returns a block's fingerprint.
func FingerprintOf(k *ids.BlockKey) Fingerprint {
	f := Fingerprint(k[:])
	f[0] = max(f[0], 1)
	return f
}

// Digest returns the low half of the block's paging.BlockID.Digest.
func (f Fingerprint) Digest() uint32 { return binary.LittleEndian.Uint32(f[2:]) }

// Members holds the fingerprints of the blocks after an anchor, then zeros. The zero value lists only
// the anchor.
type Members [paging.RunBlocks - 1]Fingerprint

// MembersBytes is the size of encoded Members.
const MembersBytes = len(Members{}) * len(Fingerprint{})

// MembersOf returns the members of a run of at most paging.RunBlocks blocks, whose first is the anchor.
func MembersOf(keys []ids.BlockKey) (m Members) {
	for i := range keys[1:] {
		m[i] = FingerprintOf(&keys[i+1])
	}
	return m
}

// Len returns the number of blocks, including the anchor.
func (m *Members) Len() int {
	if i := slices.Index(m[:], Fingerprint{}); i >= 0 {
		return i + 1
	}
	return paging.RunBlocks
}

// Append appends the encoding of m to b.
func (m *Members) Append(b []byte) []byte {
	for i := range m {
		b = append(b, m[i][:]...)
	}
	return b
}

// DecodeMembers is the inverse of Append. b must have at least MembersBytes.
func DecodeMembers(b []byte) (m Members) {
	for i := range m {
		m[i] = Fingerprint(b[i*len(m[i]):])
	}
	return m
}
