package placement

import (
	"encoding/hex"
	"errors"
)

// SessionID is the name of a session.
type SessionID string

// Epoch is a session's fencing token. It increases with every ownership change, and commands from
// an older epoch are rejected.
type Epoch uint64

// MigrationID identifies one migration of a session.
type MigrationID [16]byte

// String returns the ID in hex.
func (id MigrationID) String() string { return hex.EncodeToString(id[:]) }

// Planning errors.
var (
	// ErrNoTarget means that no node can receive data.
	ErrNoTarget = errors.New("no eligible target node")
	// ErrUnknownNode means that a node is not in the Usage.
	ErrUnknownNode = errors.New("unknown node")
)
