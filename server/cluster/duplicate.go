package cluster

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
)

const (
	// duplicateCheckTimeout is how long startup waits for the first gossip exchange. It exceeds the
	// timeout for one unresponsive seed.
	duplicateCheckTimeout  = 4 * time.Second
	duplicateCheckInterval = time.Second
)

// DuplicateNodeIDError reports that another process has this node's ID, usually because a data
// directory was copied. Two such voters could elect two leaders, and would overwrite each other's
// claims (directory records of the blocks that a node stores).
type DuplicateNodeIDError struct {
	Address string // the other process's peer address
}

// Error implements error.
func (e *DuplicateNodeIDError) Error() string {
	return fmt.Sprintf("another node with the same ID is running at %s", e.Address)
}

// Unwrap returns paging.ErrIncompatible.
func (e *DuplicateNodeIDError) Unwrap() error { return paging.ErrIncompatible }

// checkDuplicateID fails startup if gossip places this node's ID at another address and a process
// with that ID responds there.
func (n *Node) checkDuplicateID() error {
	timer := time.NewTimer(duplicateCheckTimeout)
	defer timer.Stop()

	select {
	case <-n.members.JoinAttempted():
	case <-timer.C:
	}

	select {
	case address := <-n.members.Duplicates():
		if n.mux.IsDuplicate(n.ctx, address) {
			return &DuplicateNodeIDError{address}
		}
	default:
	}
	return nil
}

// watchDuplicateID stops the local replica if a duplicate appears later, for example when a
// partition heals. Of the two processes, the one that gossip did not accept stops.
func (n *Node) watchDuplicateID() {
	tick := time.NewTicker(duplicateCheckInterval)
	defer tick.Stop()

	for {
		select {
		case <-n.ctx.Done():
			return
		case <-tick.C:
		}

		select {
		case address := <-n.members.Duplicates():
			if n.mux.IsDuplicate(n.ctx, address) {
				n.Directory().Fail(&DuplicateNodeIDError{address})
				return
			}
		default:
		}
	}
}
