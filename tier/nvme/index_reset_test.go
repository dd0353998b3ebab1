package nvme

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// A corrupt index is reported, and the next Open starts empty even if the wipe was interrupted.
func TestDamagedIndex(t *testing.T) {
	t.Parallel()
	for _, interrupted := range []bool{false, true} {
		cfg := diskConfig(t)
		tr := mustOpen(t, cfg)
		storeBatch(t, tr, 1, 200, 4096)
		if err := errors.Join(tr.manifest.Pebble().Flush(), tr.Close()); err != nil {
			t.Fatal(err)
		}

		tables, err := filepath.Glob(filepath.Join(cfg.Dir, indexName, "*.sst"))
		if err != nil || len(tables) != 1 {
			t.Fatal(tables, err)
		}

		b, err := os.ReadFile(tables[0])
		if err != nil {
			t.Fatal(err)
		}

		b[len(b)/2] ^= 1 // a page record, which Open does not read
		write(t, tables[0], string(b))
		if interrupted {
			if err := os.RemoveAll(filepath.Join(cfg.Dir, segmentDir)); err != nil {
				t.Fatal(err)
			}
		}

		tr = mustOpenOnly(t, cfg)
		err = tr.Recover(t.Context(), func(tier.Record) (uint32, bool) { return 1, true }, nil)
		if !errors.Is(err, paging.ErrCorrupt) {
			t.Errorf("a damaged index: %v, want %v", err, paging.ErrCorrupt)
		}
		if err := tr.Close(); err != nil {
			t.Error(err)
		}

		tr, found := reopen(t, cfg)
		if len(found) != 0 || tr.Usage().HeldBytes > testSegment*2 {
			t.Errorf("%d pages, %+v", len(found), tr.Usage())
		}
		p, r := mustStore(t, tr, 2, 4096)
		mustLoad(t, tr, 2, p, r)
	}
}
