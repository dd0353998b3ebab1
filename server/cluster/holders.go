package cluster

import (
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// This file finds the holders of blocks in the directory, which lists runs. A block is found through
// its neighbors in the list that is looked up, through its ancestors on this node, or where an earlier
// lookup found it or its parent.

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

	places []runs.Place // where peers list the block, other than as an anchor
}

// FindClaimants looks blocks up in the local replica. They may be in any order, but a block that this
// node lacks should come with the blocks around it.
func (n *Node) FindClaimants(keys []ids.BlockKey) []Claimants {
	found := make([]Claimants, len(keys))
	add := func(i int, at runs.Place, h dirstate.Holder, isDown bool) {
		c := &found[i]
		if isDown {
			c.Down = dirstate.AddHolder(c.Down, h)
		} else {
			c.Up = dirstate.AddHolder(c.Up, h)
		}
		if at.Offset > 0 && h.Node != n.cfg.ID && !slices.Contains(c.places, at) {
			c.places = append(c.places, at)
		}
	}

	for from := 0; from < len(keys); from += locateChunk {
		n.Directory().Read(func(s *dirstate.State) { s.Find(keys, from, min(from+locateChunk, len(keys)), add) })
	}

	// Try the other places. Those of a local block are many, so skip them if a peer's run was found.
	var places []runs.Place
	for i := range keys {
		places = append(places[:0], n.places.Get(keys[i])...)
		if len(found[i].places) == 0 {
			places = n.claims.placesOf(keys[i], places)
		}
		if len(places) == 0 {
			continue
		}

		n.Directory().Read(func(s *dirstate.State) {
			for _, at := range places {
				s.FindAt(at, &keys[i], func(h dirstate.Holder, isDown bool) { add(i, at, h, isDown) })
			}
		})
	}
	return found
}

// findToFetch is FindClaimants for blocks that may be fetched next, in any order and grouping.
func (n *Node) findToFetch(keys []ids.BlockKey) []Claimants {
	found := n.FindClaimants(keys)
	for i := range found {
		if len(found[i].places) > 0 {
			n.places.Put(keys[i], found[i].places)
		}
	}
	return found
}

// Holders calls f with the nodes that claim each block in the local replica, including unreachable
// ones, and the sources of running pulls. See FindClaimants.
func (n *Node) Holders(ns paging.NamespaceID, hashes []paging.BlockHash, f func(i int, holders []dirstate.Holder)) {
	keys := ClaimKeys(ns, hashes)
	for i, c := range n.FindClaimants(keys) {
		f(i, n.pullSources.prepend(keys[i], c.Up))
	}
}
