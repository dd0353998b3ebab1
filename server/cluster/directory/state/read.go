package state

import (
	"bytes"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// Locate appends the up or draining nodes that claim a block to out, sorted by ID.
func (s *State) Locate(k ids.BlockKey, out []Holder) []Holder {
	var holders []Holder
	s.Find([]ids.BlockKey{k}, func(_ int, h Holder, isDown bool) {
		if !isDown {
			holders = AddHolder(holders, h)
		}
	})
	return append(out, holders...)
}

// AddHolder adds h to holders, which are sorted by ID and have one entry per node.
func AddHolder(holders []Holder, h Holder) []Holder {
	i, found := slices.BinarySearchFunc(
		holders,
		h,
		func(a, b Holder) int { return bytes.Compare(a.Node[:], b.Node[:]) },
	)
	if !found {
		return slices.Insert(holders, i, h)
	}
	holders[i].Parts = holders[i].Parts.Union(h.Parts)
	return holders
}

// Find calls found with the nodes that claim each block and have not left. It may report a holder's parts
// in several calls. The claims of a down node stay until the leader drops them.
func (s *State) Find(keys []ids.BlockKey, found func(i int, h Holder, isDown bool)) {
	for i := range keys {
		if i%prefetchBatchKeys == 0 {
			s.claims.prefetch(keys[i:min(i+prefetchBatchKeys, len(keys))])
		}

		report := func(c *claim) {
			number, word := splitTag(c.tag)
			if n := s.nodesByNumber[number]; n.State != kvtierv1.NodeState_NODE_STATE_LEFT {
				h := Holder{Node: n.ID, Parts: paging.PartSet{}.WithWord(word, c.parts)}
				found(i, h, n.State == kvtierv1.NodeState_NODE_STATE_DOWN)
			}
		}
		s.claims.each(&keys[i], report)
		s.claims.eachListing(&keys[i], report)
	}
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
func ClaimDigest(k ids.BlockKey, c runs.Claim) (bucket int, contribution uint64) {
	for word := range c.Parts.NumWords() {
		if mask := c.Parts.Word(word); mask != 0 {
			contribution ^= claimHash(k, word, mask, &c.Run)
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

// StateName returns the node's state as operators see it. The directory records a drained node as having left,
// because both publish no blocks, but a drained node may well be running.
func (n *Node) StateName() string {
	if n.Drained() && n.State == kvtierv1.NodeState_NODE_STATE_LEFT {
		return "drained"
	}
	return nodeStateName(n.State)
}

// nodeStateName returns the display name of a node state.
func nodeStateName(s kvtierv1.NodeState) string {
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

// ClaimOf returns a node's claim under an anchor, regardless of the node's state.
func (s *State) ClaimOf(id ids.NodeID, anchor ids.BlockKey) runs.Claim {
	n := s.nodes[id]
	if n == nil {
		return runs.Claim{}
	}
	return s.claims.claimOf(&anchor, n.number)
}

// ClaimsOf calls f with each anchor that a node claims in the given shard.
func (s *State) ClaimsOf(id ids.NodeID, shard int, f func(ids.BlockKey)) {
	n := s.nodes[id]
	if n == nil {
		return
	}

	// A run with more than 64 parts can have several adjacent claims. Report it only once.
	var last *ids.BlockKey
	slots := s.claims.shards[shard].slots
	for i := range slots {
		if number, _ := splitTag(slots[i].tag); number == n.number && (last == nil || *last != slots[i].key) {
			last = &slots[i].key
			f(*last)
		}
	}
}
