package cluster

import (
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// locateChunk limits the lookups per hold of the directory lock.
const locateChunk = 512

// ClaimKey returns a block's key in the directory.
func ClaimKey(ns paging.NamespaceID, hash paging.BlockHash) ids.BlockKey {
	return ids.KeyOfBlock(paging.BlockID{Namespace: ns, Hash: hash})
}

// ClaimKeys returns the ClaimKey of each block.
func ClaimKeys(ns paging.NamespaceID, hashes []paging.BlockHash) []ids.BlockKey {
	keys := make([]ids.BlockKey, len(hashes))
	for i := range hashes {
		keys[i] = ClaimKey(ns, hashes[i])
	}
	return keys
}

// Claimants are the nodes whose claims list a block. A claim is a hint, and no proof of the block.
type Claimants struct {
	Up   []dirstate.Holder // up or draining, though perhaps unreachable; sorted by ID
	Down []dirstate.Holder
}

// FindClaimants looks blocks up in the local replica.
func (n *Node) FindClaimants(keys []ids.BlockKey) []Claimants {
	found := make([]Claimants, len(keys))
	for from := 0; from < len(keys); from += locateChunk {
		n.Directory().Read(func(s *dirstate.State) {
			s.Find(keys[from:min(from+locateChunk, len(keys))], func(i int, h dirstate.Holder, isDown bool) {
				if c := &found[from+i]; isDown {
					c.Down = dirstate.AddHolder(c.Down, h)
				} else {
					c.Up = dirstate.AddHolder(c.Up, h)
				}
			})
		})
	}
	return found
}

// Holders calls f with the nodes that claim each block in the local replica, including unreachable
// ones, and the sources of running pulls.
func (n *Node) Holders(ns paging.NamespaceID, hashes []paging.BlockHash, f func(i int, holders []dirstate.Holder)) {
	keys := ClaimKeys(ns, hashes)
	for i, c := range n.FindClaimants(keys) {
		f(i, n.pullSources.prepend(keys[i], c.Up))
	}
}
