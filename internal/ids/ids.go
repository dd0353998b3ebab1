// Package ids defines the identifiers of nodes, blocks and sessions in a cluster.
package ids

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// NodeID identifies a node. It is stored in the node's data directory.
type NodeID [16]byte

// String returns the ID in hex.
func (id NodeID) String() string { return hex.EncodeToString(id[:]) }

// Short returns the first 8 hex digits, for display.
func (id NodeID) Short() string { return hex.EncodeToString(id[:4]) }

// Incarnation counts a node's starts.
type Incarnation uint64

// BlockKey identifies a block in the directory. It is the first 16 bytes of the storage key of part
// 0, except that bytes 2 to 13 hold the block's digest and its tenant's tag. The directory places a
// claim by the remaining bytes, which clients cannot choose.
type BlockKey [16]byte

// Offsets in a BlockKey.
const (
	digestOffset = 2
	tenantOffset = 10
)

// KeyOfBlock returns a block's key.
func KeyOfBlock(id paging.BlockID) BlockKey {
	storageKey, tag := paging.StorageKey(id.Namespace, id.Hash, 0), id.Namespace.Tenant()
	k := BlockKey(storageKey[:])
	binary.LittleEndian.PutUint64(k[digestOffset:], id.Digest())
	copy(k[tenantOffset:], tag[:])
	return k
}

// Digest returns the block's paging.BlockID.Digest.
func (k BlockKey) Digest() uint64 { return binary.LittleEndian.Uint64(k[digestOffset:]) }

// Tenant returns the tag of the block's tenant.
func (k BlockKey) Tenant() paging.TenantTag { return paging.TenantTag(k[tenantOffset:]) }

// String returns the key in hex.
func (k BlockKey) String() string { return hex.EncodeToString(k[:]) }

// ParseNodeID is the inverse of NodeID.String.
func ParseNodeID(s string) (id NodeID, err error) {
	b, err := hex.DecodeString(s)
	if err != nil || len(b) != len(id) {
		return id, fmt.Errorf("node id %q is not 32 hex digits: %w", s, paging.ErrInvalid)
	}
	return NodeID(b), nil
}

// SessionID is the name of a session.
type SessionID string

// Epoch is a session's fencing token. It increases with every ownership change, and commands from
// an older epoch are rejected.
type Epoch uint64

// MigrationID identifies one migration of a session.
type MigrationID [16]byte

// String returns the ID in hex.
func (id MigrationID) String() string { return hex.EncodeToString(id[:]) }
