package state

import (
	"bytes"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Locate appends the up or draining nodes that claim a block to out, sorted by ID.
func (s *State) Locate(k ids.BlockKey, out []Holder) []Holder { return s.locate(&k, out) }

// locate is Locate with the key passed by pointer; see shardOf.
func (s *State) locate(k *ids.BlockKey, out []Holder) []Holder {
	first := len(out)
	s.claims.each(k, func(tag uint16, mask uint64) {
		number, word := splitTag(tag)
		n := s.nodesByNumber[number]

		// The claims of a down node stay in the table until the leader drops them, but lookups do
		// not return them.
		if n.State != kvtierv1.NodeState_NODE_STATE_UP && n.State != kvtierv1.NodeState_NODE_STATE_DRAINING {
			return
		}

		// Each claim covers one 64-bit word of a part set. If an earlier word has already added
		// this node, merge the parts into that entry.
		for i := first; word > 0 && i < len(out); i++ {
			if out[i].Node == n.ID {
				out[i].Parts = out[i].Parts.WithWord(word, mask)
				return
			}
		}
		out = append(out, Holder{Node: n.ID, Parts: paging.PartSet{}.WithWord(word, mask)})
	})
	if len(out)-first > 1 {
		slices.SortFunc(out[first:], func(a, b Holder) int { return bytes.Compare(a.Node[:], b.Node[:]) })
	}
	return out
}

// ForEachDownHolder calls f with each down node that claims a block.
func (s *State) ForEachDownHolder(k ids.BlockKey, f func(node ids.NodeID)) {
	s.claims.each(&k, func(tag uint16, _ uint64) {
		number, word := splitTag(tag)
		// A node has one claim per 64-bit word of its part set. Report it only for the last.
		isLastWord := word+1 == s.claims.partsOf(&k, number).NumWords()
		if n := s.nodesByNumber[number]; isLastWord && n.State == kvtierv1.NodeState_NODE_STATE_DOWN {
			f(n.ID)
		}
	})
}

// LocateAll is a batched Locate, about three times as fast. It appends each key's number of holders
// to counts, and the holders themselves to holders.
func (s *State) LocateAll(keys []ids.BlockKey, counts []int, holders []Holder) ([]int, []Holder) {
	for chunk := range slices.Chunk(keys, prefetchBatchKeys) {
		s.claims.prefetch(chunk)
		for i := range chunk {
			before := len(holders)
			holders = s.locate(&chunk[i], holders)
			counts = append(counts, len(holders)-before)
		}
	}
	return counts, holders
}

// Nodes returns copies of the node records in order of id, except those of removed nodes.
func (s *State) Nodes() []Node {
	return slices.DeleteFunc(s.AllNodes(), func(n Node) bool { return n.Removed })
}

// AllNodes is like Nodes, but includes removed nodes.
func (s *State) AllNodes() []Node {
	out := make([]Node, 0, len(s.nodes))
	for _, n := range s.nodesByNumber {
		if n != nil {
			c := *n
			c.Capacity = slices.Clone(n.Capacity)
			c.digests = nil
			out = append(out, c)
		}
	}
	slices.SortFunc(out, func(a, b Node) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	return out
}

// Node returns a copy of a node's record.
func (s *State) Node(id ids.NodeID) (Node, bool) {
	n := s.nodes[id]
	if n == nil {
		return Node{}, false
	}
	c := *n
	c.Capacity = slices.Clone(n.Capacity)
	c.digests = nil
	return c, true
}

// Digests returns a copy of a node's per-bucket claim digests, or false for an unknown node.
func (s *State) Digests(id ids.NodeID) (*[BucketCount]uint64, bool) {
	n := s.nodes[id]
	if n == nil {
		return nil, false
	}
	out := *n.digests
	return &out, true
}

// ClaimDigest returns a claim's bucket and the value to XOR into that bucket's digest.
func ClaimDigest(k ids.BlockKey, parts paging.PartSet) (bucket int, contribution uint64) {
	for word := range parts.NumWords() {
		if mask := parts.Word(word); mask != 0 {
			contribution ^= claimHash(k, word, mask)
		}
	}
	return bucketOf(&k), contribution
}

// Namespace returns a namespace's canonical encoding, which the caller must not modify.
func (s *State) Namespace(id paging.NamespaceID) ([]byte, bool) {
	ns, ok := s.namespaces[id]
	return ns.GetNamespace(), ok
}

// Namespaces calls f with each namespace's encoding, which it must not modify, and the time at
// which a node last announced it (accurate to an hour).
func (s *State) Namespaces(f func(id paging.NamespaceID, encoded []byte, putMillis int64)) {
	for id, rec := range s.namespaces {
		f(id, rec.GetNamespace(), rec.GetSinceUnixMs())
	}
}

// MaxClaims returns the claim budget, as set by the leader.
func (s *State) MaxClaims() int64 { return s.maxClaims }

// Claims returns the number of claims.
func (s *State) Claims() int64 { return s.claims.count }

// NowMillis returns the state machine's clock: the latest timestamp of any command.
func (s *State) NowMillis() int64 { return s.nowMillis }

// NodeStateName returns the display name of a node state.
func NodeStateName(s kvtierv1.NodeState) string {
	switch s {
	case kvtierv1.NodeState_NODE_STATE_UP:
		return "up"
	case kvtierv1.NodeState_NODE_STATE_DOWN:
		return "down"
	case kvtierv1.NodeState_NODE_STATE_DRAINING:
		return "draining"
	case kvtierv1.NodeState_NODE_STATE_LEFT:
		return "left"
	default:
		return "unknown"
	}
}

// ClaimedParts returns the parts of a block that a node claims, regardless of the node's state.
func (s *State) ClaimedParts(id ids.NodeID, k ids.BlockKey) paging.PartSet {
	n := s.nodes[id]
	if n == nil {
		return paging.PartSet{}
	}
	return s.claims.partsOf(&k, n.number)
}

// ClaimsOf calls f with each block that a node claims in the given shard.
func (s *State) ClaimsOf(id ids.NodeID, shard int, f func(ids.BlockKey)) {
	n := s.nodes[id]
	if n == nil {
		return
	}

	// A block with more than 64 parts can have several adjacent claims. Report it only once.
	var last *ids.BlockKey
	slots := s.claims.shards[shard].slots
	for i := range slots {
		if number, _ := splitTag(slots[i].tag); number == n.number && (last == nil || *last != slots[i].key) {
			last = &slots[i].key
			f(*last)
		}
	}
}
