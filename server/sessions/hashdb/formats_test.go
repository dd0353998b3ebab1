package hashdb

import (
	"errors"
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

	s, err := Open(t.TempDir(), nil, nil)
	golden.NoError(t, err)
	defer s.Close()
	golden.NoError(t, errors.Join(s.Put("t/s", 3, 0, hashes), s.Scrub(t.Context(), 4)))
	golden.NoError(t, s.write("", func(db chunkDB) error {
		it, err := db.NewIter(nil)
		if err != nil {
			return err
		}
		for it.First(); it.Valid(); it.Next() {
			if len(it.Value()) > 0 {
				golden.Bytes(t, fmt.Sprintf("key %x", it.Key()), it.Value())
			}
		}
		return it.Close()
	}))

	got, err := s.Hashes("t/s", 3)
	golden.Decoded(t, hashes, got, err)
	golden.Decoded(t, 4, s.ErasedGeneration(), nil)
}
