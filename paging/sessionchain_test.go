package paging

import (
	"encoding/binary"
	"errors"
	"testing"

	"github.com/zeebo/blake3"
)

// sessionHashes returns n distinct block hashes.
func sessionHashes(n int) []BlockHash {
	hashes := make([]BlockHash, n)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(i)+1)
	}
	return hashes
}

// The running hash does not depend on how appends are batched.
func TestSessionChainRunningHash(t *testing.T) {
	hashes := sessionHashes(3*SegmentBlocks + 7)
	referenceHash := func(n int) [32]byte {
		var b []byte
		for _, hash := range hashes[:n] {
			b = append(b, hash[:]...)
		}
		return blake3.Sum256(b)
	}

	for _, batchSize := range []int{1, 7, SegmentBlocks, SegmentBlocks + 1, len(hashes)} {
		c := NewSessionChain()
		for index := 0; index < len(hashes); index += batchSize {
			batch := hashes[index:min(index+batchSize, len(hashes))]
			c.Append(batch, uint64(16*len(batch)))
		}

		want := SessionEnd{
			Blocks:      uint64(len(hashes)),
			Tokens:      uint64(16 * len(hashes)),
			Tip:         hashes[len(hashes)-1],
			Hash:        referenceHash(len(hashes)),
			SegmentHash: referenceHash(3 * SegmentBlocks),
		}

		if c.End() != want {
			t.Errorf("batches of %d: %+v, want %+v", batchSize, c.End(), want)
		}
	}

	if end := NewSessionChain().Append(nil, 0); end != (SessionEnd{}) {
		t.Errorf("appending no blocks: got %+v, want the zero value", end)
	}
}

func TestVerifiedPrefix(t *testing.T) {
	hashes := sessionHashes(2*SegmentBlocks + 5)
	c := NewSessionChain()
	end := c.Append(hashes, 1)
	corruptAt := func(index int) []BlockHash {
		out := append([]BlockHash(nil), hashes...)
		out[index][31]++
		return out
	}

	for what, test := range map[string]struct {
		hashes []BlockHash
		want   uint64
	}{
		"complete chain": {hashes, 2*SegmentBlocks + 5},
		"extra hash": {
			append(hashes[:len(hashes):len(hashes)], BlockHash{9}), 2*SegmentBlocks + 5,
		},
		"partial segment missing":           {hashes[:2*SegmentBlocks], 2 * SegmentBlocks},
		"partial segment truncated":         {hashes[:2*SegmentBlocks+2], 2 * SegmentBlocks},
		"full segment truncated":            {hashes[:2*SegmentBlocks-1], 0},
		"no hashes":                         {nil, 0},
		"wrong hash in the partial segment": {corruptAt(2*SegmentBlocks + 1), 2 * SegmentBlocks},
		"wrong hash in a full segment":      {corruptAt(3), 0},
	} {
		if got := VerifiedPrefix(test.hashes, end); got != test.want {
			t.Errorf("%s: %d blocks verified, want %d", what, got, test.want)
		}
	}

	short := NewSessionChain()
	if got := VerifiedPrefix(hashes[:3], short.Append(hashes[:3], 1)); got != 3 {
		t.Errorf("short session: %d blocks verified, want 3", got)
	}

	fork, err := c.Fork(SegmentBlocks+1, 9)
	if err != nil || fork.End().Blocks != SegmentBlocks+1 || VerifiedPrefix(hashes, fork.End()) != SegmentBlocks+1 {
		t.Errorf("Fork = %+v, %v; want a verifiable chain of SegmentBlocks+1 blocks", fork, err)
	}
	if _, err := c.Fork(end.Blocks+1, 0); !errors.Is(err, ErrInvalid) {
		t.Errorf("a fork longer than the chain: got %v, want ErrInvalid", err)
	}
	if got, err := c.Hashes(1, 3); err != nil || len(got) != 2 || got[0] != hashes[1] {
		t.Errorf("Hashes(1, 3) = %v, %v; want hashes 1 and 2", got, err)
	}
}
