package state

import (
	"encoding/binary"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// A node publishes its claims in batches of changes, which it numbers consecutively in each
// incarnation. If the directory misses a batch, it flags a gap. The node then sends a repair, which
// replaces all its claims in some digest buckets (see BucketCount).

// ChangeBytes is the encoded size of a claim change: an anchor's key, one 64-bit word of the set of
// parts that the node holds, and the run. Each further word repeats the key and the run.
const ChangeBytes = runOffset + runs.MembersBytes

// runOffset is the position of the run in an encoded change.
const runOffset = 24

// Batch limits keep log entries small and quick to apply.
const (
	MaxBatchBytes   = 256 << 10
	MaxBatchChanges = 512
)

// AppendChange encodes a change for a ClaimBatch. An empty part set releases the claim.
func AppendChange(b []byte, k ids.BlockKey, c runs.Claim) []byte {
	for word := range max(c.Parts.NumWords(), 1) {
		b = append(b, k[:]...)
		b = binary.LittleEndian.AppendUint64(b, c.Parts.Word(word))
		b = c.Run.Append(b)
	}
	return b
}

// nextChange decodes the first change of b and returns the remaining ones.
func nextChange(b []byte) (k ids.BlockKey, parts paging.PartSet, run runs.Members, rest []byte) {
	k, run = ids.BlockKey(b), runs.DecodeMembers(b[runOffset:])
	for word := 0; word < paging.MaxPartWords && len(b) > 0 && ids.BlockKey(b) == k; word++ {
		parts = parts.WithWord(word, binary.LittleEndian.Uint64(b[len(k):]))
		b = b[ChangeBytes:]
	}
	return k, parts, run, b
}

// CutChanges splits encoded changes after at most limit entries, keeping the words of a change
// together. limit must be at least paging.MaxPartWords.
func CutChanges(b []byte, limit int) (head, rest []byte) {
	end := limit * ChangeBytes
	if len(b) < end+ChangeBytes {
		return b, nil
	}

	// While the cut falls between two words of the same claim, move it back.
	for range paging.MaxPartWords - 1 {
		if ids.BlockKey(b[end:]) == ids.BlockKey(b[end-ChangeBytes:]) {
			end -= ChangeBytes
		}
	}
	return b[:end], b[end:]
}

// ClaimCost returns how much of the claim budget a run with these parts takes: one claim for each
// word that is not zero.
func ClaimCost(parts paging.PartSet) (claims int64) {
	for word := range parts.NumWords() {
		if parts.Word(word) != 0 {
			claims++
		}
	}
	return claims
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

// applyClaimBatch applies a node's next batch. An old sequence number is a retry and succeeds
// without effect. After a gap, the node is only flagged for repair.
func (s *State) applyClaimBatch(c *kvtierv1.ClaimBatch) Result {
	changes := c.GetChanges()
	if len(changes)%ChangeBytes != 0 || len(changes) > MaxBatchChanges*ChangeBytes || len(changes) > MaxBatchBytes {
		return Invalid
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}

	// A node retries a batch until it learns the outcome, so a duplicate must succeed without
	// effect.
	switch n.checkSequence(c.GetSequence()) {
	case Stale:
		return OK
	case Gap:
		n.MissedBatch = true
		return Gap
	}
	n.Sequence = c.GetSequence()
	return s.applyChanges(n, changes)
}

// applyChanges applies encoded changes. New claims beyond the budget are skipped with result Full;
// the node finds them by comparing digests.
func (s *State) applyChanges(n *Node, changes []byte) Result {
	result := OK
	var keys [prefetchBatchKeys]ids.BlockKey
	for len(changes) > 0 {
		// Prefetch the table slots of a chunk of keys before applying it, so that the CPU cache
		// misses overlap.
		var chunk []byte
		chunk, changes = CutChanges(changes, prefetchBatchKeys)
		for i := range len(chunk) / ChangeBytes {
			keys[i] = ids.BlockKey(chunk[i*ChangeBytes:])
		}

		s.claims.prefetch(keys[:len(chunk)/ChangeBytes])
		for len(chunk) > 0 {
			k, parts, run, rest := nextChange(chunk)
			chunk = rest

			// Only growth is checked against the budget, so a full directory still accepts
			// releases.
			before := s.claims.claimOf(&k, n.number).Parts
			if growth := ClaimCost(parts) - ClaimCost(before); growth > 0 && s.claims.count+growth > s.maxClaims {
				result = Full
				continue
			}

			// Visit the words of the old part set too, so that those that became empty are removed.
			for word := range parts.Union(before).NumWords() {
				s.setClaim(n, claim{key: k, parts: parts.Word(word), tag: wordTag(n.number, word), run: run})
			}
		}
	}
	return result
}

// setClaim updates one word of a node's part set, together with the node's digest and count.
func (s *State) setClaim(n *Node, c claim) {
	before := s.claims.put(c)
	if before == c || before.parts|c.parts == 0 {
		return
	}

	// The digest is an XOR of claim hashes, so XOR removes the old claim and adds the new one.
	_, word := splitTag(c.tag)
	digest := &n.digests[bucketOf(&c.key)]
	if before.parts != 0 {
		*digest ^= claimHash(c.key, word, before.parts, &before.run)
		n.Claims--
	}
	if c.parts != 0 {
		*digest ^= claimHash(c.key, word, c.parts, &c.run)
		n.Claims++
	}

	if s.watcher != nil {
		s.watcher(s, c.key)
	}
}

// applyClaimRepair replaces a node's claims in the given buckets. It consumes a sequence number
// like a batch, and may skip a gap.
func (s *State) applyClaimRepair(c *kvtierv1.ClaimRepair) Result {
	var selected [BucketCount]bool
	validBuckets := len(c.GetBuckets())%2 == 0 && len(c.GetBuckets()) <= 2*BucketCount // 2 bytes each
	validClaims := len(c.GetClaims())%ChangeBytes == 0 && len(c.GetClaims()) <= MaxBatchBytes
	if !validBuckets || !validClaims {
		return Invalid
	}

	for b := c.GetBuckets(); len(b) > 0; b = b[2:] {
		i := binary.LittleEndian.Uint16(b)
		if i >= BucketCount {
			return Invalid
		}
		selected[i] = true
	}

	// Every claim must be non-empty and belong to a selected bucket.
	for b := c.GetClaims(); len(b) > 0; {
		k, parts, _, rest := nextChange(b)
		if !selected[bucketOf(&k)] || parts.IsEmpty() {
			return Invalid
		}
		b = rest
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}

	// As for a batch, an old sequence number is a retry and succeeds without effect.
	switch order := n.checkSequence(c.GetSequence()); {
	case order == Stale:
		return OK
	case order == Gap && !c.GetResetsSequence():
		n.MissedBatch = true
		return Gap
	}

	n.Sequence = c.GetSequence()
	if c.GetResetsSequence() {
		n.MissedBatch = false
	}

	// Clear the buckets first, so that claims that the node no longer has disappear.
	s.clearBuckets(n, &selected)
	return s.applyChanges(n, c.GetClaims())
}

// clearBuckets removes a node's claims in the selected buckets.
func (s *State) clearBuckets(n *Node, selected *[BucketCount]bool) {
	var owned []claim
	for i := range s.claims.shards {
		if first := i * bucketsPerShard; !slices.Contains(selected[first:first+bucketsPerShard], true) {
			continue
		}

		// Collect first: removing a claim shifts its neighbors.
		owned = owned[:0]
		for j := range s.claims.shards[i].slots {
			c := &s.claims.shards[i].slots[j]
			if number, _ := splitTag(c.tag); number == n.number && selected[bucketOf(&c.key)] {
				owned = append(owned, *c)
			}
		}

		for _, c := range owned {
			s.setClaim(n, claim{key: c.key, tag: c.tag})
		}
	}
}

// dropClaims removes the claims of a node that is not up, in a range of shards.
func (s *State) dropClaims(c *kvtierv1.DropClaims) Result {
	if c.GetFromShard() > c.GetToShard() || c.GetToShard() > Shards {
		return Invalid
	}

	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}

	// The node may have come back since the leader decided to drop its claims.
	if n.State == kvtierv1.NodeState_NODE_STATE_UP {
		return Stale
	}

	var selected [BucketCount]bool
	for i := int(c.GetFromShard()) * bucketsPerShard; i < int(c.GetToShard())*bucketsPerShard; i++ {
		selected[i] = true
	}

	s.clearBuckets(n, &selected)

	// If this incarnation comes back, it must repair its claims.
	n.MissedBatch = true
	return OK
}
