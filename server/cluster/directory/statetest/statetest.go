// Package statetest builds keys and commands for tests of the directory and its state machine.
package statetest

import (
	"encoding/binary"
	"math/rand/v2"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Join returns a JoinNode command.
func Join(id ids.NodeID, incarnation uint64, name string) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_JoinNode{JoinNode: &kvtierv1.JoinNode{
		Node: id[:], Incarnation: incarnation, Name: name, PeerAddress: "127.0.0.1:1", Release: uint32(release.Current),
	}}}
}

// FlipBit returns a copy of b with the lowest bit of byte at inverted.
func FlipBit(b []byte, at int) []byte {
	b = slices.Clone(b)
	b[at] ^= 1
	return b
}

// NodeID returns the ID of test node i.
func NodeID(i int) ids.NodeID { return ids.NodeID{0: byte(i), 15: 0xaa} }

// RandomKey returns a random block key from a fixed set of size space.
func RandomKey(r *rand.Rand, space int) (k ids.BlockKey) {
	// Multiply by large odd constants, so that the few keys are spread out like real hashes.
	x := uint64(r.IntN(space)+1) * 0x9e3779b97f4a7c15
	binary.LittleEndian.PutUint64(k[:], x)
	binary.LittleEndian.PutUint64(k[8:], x*0xbf58476d1ce4e5b9)
	return k
}

// ClaimBatch returns a ClaimBatch command.
func ClaimBatch(node ids.NodeID, incarnation, sequence uint64, changes []byte) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_ClaimBatch{ClaimBatch: &kvtierv1.ClaimBatch{
		Node: node[:], Incarnation: incarnation, Sequence: sequence, Changes: changes,
	}}}
}

// SpreadKey returns the i-th of a sequence of uniformly distributed block keys.
func SpreadKey(i int) (k ids.BlockKey) {
	x := (uint64(i) + 1) * 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	binary.LittleEndian.PutUint64(k[:], x^x>>27)
	binary.LittleEndian.PutUint64(k[8:], x*0x94d049bb133111eb^x>>31)
	return k
}

// RunKeys returns the keys of the i-th of a sequence of full runs, all of one tenant.
func RunKeys(i int) (keys [paging.RunBlocks]ids.BlockKey) {
	for j := range keys {
		keys[j] = SpreadKey(i*len(keys) + j)
		copy(keys[j][10:], "test") // the tenant's tag
	}
	return keys
}
