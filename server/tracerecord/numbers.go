package tracerecord

import (
	"hash/maphash"
	"math"
	"slices"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Values of numberedBlock.parent that are no sequence numbers.
const (
	noParent      = math.MaxUint32 // the block begins a prompt
	unknownParent = math.MaxUint32 - 1
)

// blockNumbers replaces the digests of blocks with sequence numbers, in order of first appearance.
type blockNumbers struct {
	blocks map[uint64]numberedBlock
	seed   maphash.Seed
}

// numberedBlock is a block that has appeared in the trace.
type numberedBlock struct{ number, parent uint32 }

func newBlockNumbers() *blockNumbers {
	return &blockNumbers{blocks: map[uint64]numberedBlock{}, seed: maphash.MakeSeed()}
}

// ofPrompt numbers a request's blocks. hasStart is false if they begin inside the prompt.
func (n *blockNumbers) ofPrompt(digests []uint64, hasStart bool) []uint32 {
	parent := uint32(unknownParent)
	if hasStart {
		parent = noParent
	}

	numbers := make([]uint32, len(digests))
	for i, digest := range digests {
		numbers[i] = n.of(digest, parent)
		parent = numbers[i]
	}
	return numbers
}

// of returns the number of a block that follows parent.
//
// A number must stand for a whole prefix, or the trace would be unreadable. Clients choose their hashes, so a hash that
// has followed another block before is taken for a new block.
func (n *blockNumbers) of(digest uint64, parent uint32) uint32 {
	for {
		block, isKnown := n.blocks[digest]
		if !isKnown {
			block = numberedBlock{number: uint32(len(n.blocks)), parent: unknownParent}
		}
		if block.parent == unknownParent {
			block.parent = parent
			n.blocks[digest] = block
		}
		if block.parent == parent || parent == unknownParent {
			return block.number
		}
		digest = maphash.Comparable(n.seed, [2]uint64{digest, uint64(parent)})
	}
}

// ofReply numbers the blocks of a save that continue a known block, but that nothing has named before. It returns nil
// if there are none.
func (n *blockNumbers) ofReply(digests []uint64) *kvtierv1.TraceReply {
	for i := len(digests) - 1; i >= 0; i-- {
		last, isKnown := n.blocks[digests[i]]
		if !isKnown {
			continue
		}
		if i == len(digests)-1 {
			return nil
		}

		// A prompt may list further blocks between these, so their parents stay open.
		reply := &kvtierv1.TraceReply{Blocks: []uint32{last.number}}
		for _, digest := range digests[i+1:] {
			reply.Blocks = append(reply.Blocks, n.of(digest, unknownParent))
		}
		return reply
	}
	return nil
}

// unnumberedTail returns the set of a chain's digests after the last one that has a number.
func (n *blockNumbers) unnumberedTail(digests []uint64) map[uint64]bool {
	tail := map[uint64]bool{}
	for _, digest := range slices.Backward(digests) {
		if _, isKnown := n.blocks[digest]; isKnown {
			break
		}
		tail[digest] = true
	}
	return tail
}

// sequenceNumber returns the number of a key, and gives it the next one if it has none.
func sequenceNumber[K comparable](numbers map[K]uint32, key K) uint32 {
	if _, isKnown := numbers[key]; !isKnown {
		numbers[key] = uint32(len(numbers))
	}
	return numbers[key]
}
