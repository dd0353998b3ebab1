package sessions

import (
	"fmt"
	"testing"

	golden "github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	hashes := make([]paging.BlockHash, paging.SegmentBlocks+2)
	for i := range hashes {
		hashes[i] = golden.ID(byte(i))
	}
	end := paging.NewSessionChain().Append(hashes, 7)
	golden.Text(t, "chain hashes", fmt.Sprintf("%x %x", end.Hash[:], end.SegmentHash[:]))
}
