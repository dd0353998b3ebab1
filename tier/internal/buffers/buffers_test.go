package buffers

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

func TestBuffersNeverOverlapAndMergeWhenFreed(t *testing.T) {
	region := make([]byte, 32*paging.UnitBytes)
	pools, random := NewPools(region), rand.New(rand.NewPCG(1, 2))
	held := map[byte]*[]byte{}
	for range 2000 {
		owner := byte(random.IntN(16))
		if b := held[owner]; b != nil {
			if bytes.Count(*b, []byte{owner}) != len(*b) {
				t.Fatal("another owner has written to a buffer")
			}
			pools.Put(b)
		}
		size := 1 + random.IntN(4*paging.UnitBytes)
		held[owner] = pools.Get(size)
		copy(*held[owner], bytes.Repeat([]byte{owner}, size))
	}

	for _, b := range held {
		pools.Put(b)
	}
	if pools.takeFromRegion(len(region)) == nil {
		t.Errorf("the empty region is fragmented: %v", pools.free)
	}
}
