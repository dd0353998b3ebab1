package state

import (
	"encoding/binary"
	"slices"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// ChangeBytes is the encoded size of a claim change: a block key and a part set.
const ChangeBytes = 24

// Batch limits keep log entries small and quick to apply.
const (
	MaxBatchBytes   = 256 << 10
	MaxBatchChanges = 4096
)

// AppendChange encodes a change for a ClaimBatch. An empty part set releases the claim.
func AppendChange(b []byte, k placement.BlockKey, parts paging.PartSet) []byte {
	b = append(b, k[:]...)
	return binary.LittleEndian.AppendUint64(b, uint64(parts))
}

func decodeChange(b []byte) (k placement.BlockKey, parts paging.PartSet) {
	copy(k[:], b)
	return k, paging.PartSet(binary.LittleEndian.Uint64(b[len(k):]))
}

// checkSequence returns OK for the node's next sequence number, and otherwise Stale or Gap.
func (n *Node) checkSequence(sequence uint64) Result {
	switch {
	case sequence <= n.Sequence:
		return Stale
	case sequence > n.Sequence+1:
		return Gap
	}
	return OK
}

// claimBatch applies a node's next batch. An old sequence number is a retry and succeeds without
// effect. After a gap, the node is only flagged for repair.
func (s *State) claimBatch(c *kvtierv1.ClaimBatch) Result {
	changes := c.GetChanges()
	if len(changes)%ChangeBytes != 0 || len(changes) > MaxBatchChanges*ChangeBytes || len(changes) > MaxBatchBytes {
		return Invalid
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}

	switch n.checkSequence(c.GetSequence()) {
	case Stale:
		return OK
	case Gap:
		n.Gap = true
		return Gap
	}
	n.Sequence = c.GetSequence()
	return s.applyChanges(n, changes)
}

// applyChanges applies encoded changes. New claims beyond the budget are skipped with result Full;
// the node finds them by comparing digests.
func (s *State) applyChanges(n *Node, changes []byte) Result {
	result := OK
	var keys [prefetchKeys]placement.BlockKey
	for chunk := range slices.Chunk(changes, prefetchKeys*ChangeBytes) {
		for i := range len(chunk) / ChangeBytes {
			keys[i], _ = decodeChange(chunk[i*ChangeBytes:])
		}

		s.claims.prefetch(keys[:len(chunk)/ChangeBytes])
		for ; len(chunk) > 0; chunk = chunk[ChangeBytes:] {
			k, parts := decodeChange(chunk)
			if parts != 0 && s.claims.count >= s.maxClaims && s.claims.get(k, n.number) == 0 {
				result = Full
				continue
			}
			s.setClaim(n, k, parts)
		}
	}
	return result
}

// setClaim updates a claim together with the node's digest and count.
func (s *State) setClaim(n *Node, k placement.BlockKey, parts paging.PartSet) {
	before := s.claims.put(k, n.number, parts)
	if before == parts {
		return
	}

	digest := &n.digests[bucketOf(&k)]
	if before != 0 {
		*digest ^= claimHash(k, before)
		n.Claims--
	}
	if parts != 0 {
		*digest ^= claimHash(k, parts)
		n.Claims++
	}
}

// claimRepair replaces a node's claims in the given buckets. It consumes a sequence number like a
// batch, and may skip a gap.
func (s *State) claimRepair(c *kvtierv1.ClaimRepair) Result {
	var selected [BucketCount]bool
	if len(c.GetBuckets())%2 != 0 || len(c.GetBuckets()) > 2*BucketCount || len(c.GetClaims())%ChangeBytes != 0 ||
		len(c.GetClaims()) > MaxBatchBytes {
		return Invalid
	}

	for b := c.GetBuckets(); len(b) > 0; b = b[2:] {
		i := binary.LittleEndian.Uint16(b)
		if i >= BucketCount {
			return Invalid
		}
		selected[i] = true
	}

	for b := c.GetClaims(); len(b) > 0; b = b[ChangeBytes:] {
		if k, parts := decodeChange(b); !selected[bucketOf(&k)] || parts == 0 {
			return Invalid
		}
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}

	switch order := n.checkSequence(c.GetSequence()); {
	case order == Stale:
		return OK
	case order == Gap && !c.GetResetsSequence():
		n.Gap = true
		return Gap
	}

	n.Sequence = c.GetSequence()
	if c.GetResetsSequence() {
		n.Gap = false
	}
	s.clearBuckets(n, &selected)
	return s.applyChanges(n, c.GetClaims())
}

// clearBuckets removes a node's claims in the selected buckets.
func (s *State) clearBuckets(n *Node, selected *[BucketCount]bool) {
	var keys []placement.BlockKey
	for i := range s.claims.shards {
		if first := i * bucketsPerShard; !slices.Contains(selected[first:first+bucketsPerShard], true) {
			continue
		}

		// Collect first: removing a claim shifts its neighbors.
		keys = keys[:0]
		for _, c := range s.claims.shards[i].slots {
			if c.node == n.number && selected[bucketOf(&c.key)] {
				keys = append(keys, c.key)
			}
		}

		for _, k := range keys {
			s.setClaim(n, k, 0)
		}
	}
}

func (s *State) dropClaims(c *kvtierv1.DropClaims) Result {
	if c.GetFromShard() > c.GetToShard() || c.GetToShard() > Shards {
		return Invalid
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}
	if n.State == kvtierv1.NodeState_NODE_STATE_UP {
		return Stale
	}

	var selected [BucketCount]bool
	for i := int(c.GetFromShard()) * bucketsPerShard; i < int(c.GetToShard())*bucketsPerShard; i++ {
		selected[i] = true
	}

	s.clearBuckets(n, &selected)

	// If this incarnation comes back, it must repair its claims.
	n.Gap = true
	return OK
}
