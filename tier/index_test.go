package tier

import (
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// The index behaves like a map under random inserts, lookups and removals. The hashes differ only
// in their last bytes.
func TestIndexAgainstMap(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 1))
	idx := newIndex()
	idx.chargedByTenant = []int64{0}
	for num, parts := range []int{1, 2, 8, 72} {
		idx.namespaces = append(idx.namespaces, &namespace{num: uint32(num), numParts: parts, tenant: new(tenant)})
	}

	type key struct {
		ns   *namespace
		hash paging.BlockHash
	}

	// Look up a random key. Insert it if it is absent, and otherwise remove it half of the time.
	// Each block's checksums are set to its id, to detect rows that blocks share by mistake.
	model := map[key]*block{}
	for range 200_000 {
		randomKey := key{ns: idx.namespaces[rng.IntN(len(idx.namespaces))]}
		binary.LittleEndian.PutUint32(randomKey.hash[28:], rng.Uint32N(5000))
		b := idx.find(randomKey.ns, &randomKey.hash)
		switch {
		case b != model[randomKey]:
			t.Fatalf("found %+v, want %+v", b, model[randomKey])
		case b == nil:
			b = idx.insert(randomKey.ns, &randomKey.hash)
			model[randomKey] = b
			for part := range idx.sumsOf(b) {
				idx.sumsOf(b)[part] = uint64(b.id)
			}
		case rng.IntN(2) == 0:
			if sums := idx.sumsOf(b); slices.Min(sums) != uint64(b.id) || slices.Max(sums) != uint64(b.id) {
				t.Fatalf("block %d has checksums %v, want all equal to its id", b.id, sums)
			}
			ref := b.ref()
			idx.remove(b)
			delete(model, randomKey)
			if idx.resolve(ref) != nil {
				t.Fatal("a reference to a removed block resolves")
			}
		}
	}

	// A walk visits exactly the blocks of the model.
	seen := 0
	for from := blockID(1); from != 0; {
		from = idx.walk(from, func(b *block) {
			seen++
			if model[key{idx.namespaceOf(b), b.hash}] != b {
				t.Errorf("block %d is not in the model", b.id)
			}
		})
	}
	if seen != len(model) || idx.blocks.Len() != len(model) {
		t.Errorf("walked over %d of %d blocks, want %d", seen, idx.blocks.Len(), len(model))
	}
}

// The metadata stored on disk preserves a block's fields, and saturates those that are too large.
func TestMetaRoundTrip(t *testing.T) {
	for _, b := range []block{
		{},
		{lastUsed: 1<<32 - 1, position: 7, hits: 3, priority: 100},
		{lastUsed: 5, position: 1 << 30, hits: 255, priority: 1},
	} {
		var got block
		got.unpackMeta(newIndex().packMeta(&b))
		want := block{
			lastUsed: b.lastUsed,
			usedAt:   preciseTime(100 * b.lastUsed),
			position: min(b.position, metaPositionMax),
			hits:     min(b.hits, metaHitsMax),
			priority: b.priority,
		}
		if got != want {
			t.Errorf("got %+v, want %+v", got, want)
		}
	}
}
