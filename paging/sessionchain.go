package paging

import (
	"fmt"

	"github.com/zeebo/blake3"
)

// SegmentBlocks is the number of block hashes in a full session segment. A session's running hash
// is also recorded at its last full segment, so that a copy which lacks the newest blocks can still
// be verified up to there.
const SegmentBlocks = 1024

// SessionEnd is a fixed-size summary of a session's chain. The directory stores it in place of the
// block hashes. The zero value describes an empty chain.
type SessionEnd struct {
	Blocks, Tokens uint64
	Tip            BlockHash // hash of the last block
	Hash           [32]byte  // running BLAKE3 of all block hashes
	SegmentHash    [32]byte  // Hash as of the last full segment; zero if there is none
}

// SessionChain holds a session's block hashes in order, with their running hash. Create it with
// NewSessionChain. It is not safe for concurrent use.
type SessionChain struct {
	hashes []BlockHash
	hash   *blake3.Hasher
	end    SessionEnd
}

// NewSessionChain returns an empty chain.
func NewSessionChain() *SessionChain { return &SessionChain{hash: blake3.New()} }

// Append adds blocks that together hold the given number of tokens, and returns the new end.
func (c *SessionChain) Append(hashes []BlockHash, tokens uint64) SessionEnd {
	for i := range hashes {
		_, _ = c.hash.Write(hashes[i][:]) // never fails
		c.hashes = append(c.hashes, hashes[i])
		if len(c.hashes)%SegmentBlocks == 0 {
			c.end.SegmentHash = c.sum()
		}
	}

	if len(hashes) > 0 {
		c.end.Tip, c.end.Hash = hashes[len(hashes)-1], c.sum()
	}

	c.end.Blocks = uint64(len(c.hashes))
	c.end.Tokens += tokens
	return c.end
}

// sum returns the running hash of all block hashes so far.
func (c *SessionChain) sum() (sum [32]byte) {
	c.hash.Digest().Read(sum[:]) //nolint:errcheck // never fails
	return sum
}

// End returns the chain's summary.
func (c *SessionChain) End() SessionEnd { return c.end }

// Hashes returns the hashes of blocks [from, to), which the caller must not modify. It returns
// ErrInvalid if the range is out of bounds.
func (c *SessionChain) Hashes(from, to uint64) ([]BlockHash, error) {
	if from > to || to > uint64(len(c.hashes)) {
		return nil, fmt.Errorf("block range %d to %d is outside the session's %d blocks: %w",
			from, to, len(c.hashes), ErrInvalid)
	}
	return c.hashes[from:to:to], nil
}

// Fork returns a new chain with the first blocks of c, which hold the given number of tokens.
func (c *SessionChain) Fork(blocks, tokens uint64) (*SessionChain, error) {
	hashes, err := c.Hashes(0, blocks)
	if err != nil {
		return nil, err
	}
	fork := NewSessionChain()
	fork.Append(hashes, tokens)
	return fork, nil
}

// VerifiedPrefix returns how many leading hashes provably belong to the session summarized by end:
// the whole session, its full segments, or 0. A new owner keeps that prefix and discards the rest.
func VerifiedPrefix(hashes []BlockHash, end SessionEnd) (blocks uint64) {
	// Verify the full segments first, then the partial segment after them.
	full := end.Blocks / SegmentBlocks * SegmentBlocks
	c := NewSessionChain()
	if n := uint64(len(hashes)); full > 0 && n >= full {
		if c.Append(hashes[:full], 0).Hash != end.SegmentHash {
			return 0
		}
		blocks = full
	} else if full > 0 {
		return 0
	}

	n := uint64(len(hashes))
	if end.Blocks > full && n >= end.Blocks && c.Append(hashes[full:end.Blocks], 0).Hash == end.Hash {
		blocks = end.Blocks
	}
	return blocks
}
