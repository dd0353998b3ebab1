// Package placement plans drains and rebalances.
//
// Everything here is a pure function of its arguments, without goroutines, clocks or I/O, so any
// server package may import it. Plans are based on a snapshot; their executor must recheck each
// step.
package placement

import "errors"

// Planning errors.
var (
	// ErrNoTarget means that no node can receive data.
	ErrNoTarget = errors.New("no eligible target node")
	// ErrUnknownNode means that a node is not in the Usage.
	ErrUnknownNode = errors.New("unknown node")
)
