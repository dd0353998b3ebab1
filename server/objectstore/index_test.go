package objectstore

import (
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// packOf returns a full pack of consecutive blocks, and their keys.
func packOf(first int) (packID, []ids.BlockKey) {
	keys := make([]ids.BlockKey, paging.RunBlocks)
	for i := range keys {
		binary.LittleEndian.PutUint32(keys[i][2:], uint32(first+i))
	}
	return packID{anchor: keys[0], run: runs.MembersOf(keys), previous: keys[1], epoch: 1<<32 - 1}, keys
}

func TestPackNameFitsAFileSystem(t *testing.T) {
	id, _ := packOf(1)
	if parsed, ok := parsePackName(id.name()); parsed != id || !ok {
		t.Errorf("got %+v, want %+v", parsed, id)
	}
	for element := range strings.SplitSeq(id.name()+".0123456789abcdef.tmp", "/") {
		if len(element) > 255 {
			t.Errorf("an element has %d bytes", len(element))
		}
	}
}

// Overlapping packs come and go. Each block is found by its key alone, in exactly the packs that have it.
func TestBlocksAreFoundInTheirPacks(t *testing.T) {
	const packs = 40
	x, stored, random := newTestKeeper(1, packs).index, map[int]bool{}, rand.New(rand.NewPCG(1, 1))
	for range 300 {
		first := random.IntN(packs)
		id, keys := packOf(first)
		if stored[first] = !stored[first]; stored[first] {
			x.add(&id, 1, time.Time{}, true /* listed */)
		} else {
			x.remove(&id)
		}

		for i := range keys {
			x.eachCopy(id.namespace, 1, &keys[i], func(*pack, int) { t.Fatal("found a pack of another generation") })

			var got, want []int
			x.eachCopy(id.namespace, 0, &keys[i], func(_ *pack, offset int) { got = append(got, offset) })
			for offset := range paging.RunBlocks {
				if stored[first+i-offset] {
					want = append(want, offset)
				}
			}
			if slices.Sort(got); !slices.Equal(got, want) {
				t.Fatalf("block %d is at offsets %v, want %v", first+i, got, want)
			}
		}
	}
}

func TestIndexStaysWithinItsCharge(t *testing.T) {
	heapBytes := func() int64 {
		runtime.GC()
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		return int64(m.HeapAlloc)
	}

	// The maps double, so try sizes across one doubling.
	before, x := heapBytes(), newTestKeeper(1, 2000).index
	for i := range x.limit {
		id, _ := packOf(i * paging.RunBlocks)
		x.add(&id, 1, time.Time{}, true /* listed */)
		if i < 900 || i%200 != 0 {
			continue
		}
		if got := (heapBytes() - before) / int64(x.len()); got > PackIndexBytes {
			t.Errorf("each of %d packs takes %d bytes, want at most %d", i, got, PackIndexBytes)
		}
	}
}
