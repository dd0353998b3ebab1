package nvme

import (
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// sharedVolume is a real directory on a file system of a pretended size, which only the segments fill.
type sharedVolume struct {
	volume
	bytes atomic.Int64
}

func (v *sharedVolume) FreeBytes() (free, total int64, err error) {
	entries, err := v.List(segmentDir)
	free = v.bytes.Load()
	for _, e := range entries {
		free -= max(0, e.bytes)
	}
	return free, 0, err
}

const (
	reserveBytes    = 8 * testSegmentBytes
	pagesPerSegment = 4
	quarterSegment  = testSegmentBytes / pagesPerSegment
)

// openWithReserve returns a full tier that has room for eight segments beside its reserve.
func openWithReserve(t *testing.T) (*Tier, *sharedVolume, []storage.Ref) {
	t.Helper()
	cfg := memConfig(nil, nil)
	cfg.Dir, cfg.index, cfg.bounceBuffers = t.TempDir(), nil, &bouncePool{}
	vol := &sharedVolume{volume: &diskVolume{dir: cfg.Dir, bounceBuffers: cfg.bounceBuffers}}
	vol.bytes.Store(reserveBytes + 8*testSegmentBytes + cfg.headroomBytes)
	cfg.volume, cfg.Reserve = vol, func() int64 { return reserveBytes }

	tr := mustOpen(t, cfg)
	refs := fillTier(t, tr, 0, quarterSegment)
	if len(refs) != 8*pagesPerSegment {
		t.Fatalf("the tier holds %d pages, want %d", len(refs), 8*pagesPerSegment)
	}
	return tr, vol, refs
}

// The tier restores its reserve even if the caller evicts nothing. It names the pages that this costs, keeps the
// others, and stores nothing more in the space that it has given up.
func TestReserveIsRestored(t *testing.T) {
	t.Parallel()
	tr, vol, refs := openWithReserve(t)
	vol.bytes.Add(-3 * testSegmentBytes)
	testutil.Eventually(t, "the reserve to be free", func() bool { return missingReserve(vol, reserveBytes) == 0 })

	recalled := tr.Recalled()
	if len(recalled) != 3*pagesPerSegment {
		t.Fatalf("%d pages are recalled, want %d", len(recalled), 3*pagesPerSegment)
	}
	for n, ref := range refs {
		page, _ := tiertest.Page(testNS, uint64(n), quarterSegment)
		if !slices.Contains(recalled, uint32(n)) {
			mustLoad(t, tr, uint64(n), page, ref)
		} else if _, err := load(t.Context(), tr, page, ref); !errors.Is(err, paging.ErrCorrupt) {
			t.Errorf("load of the recalled page %d: got %v, want ErrCorrupt", n, err)
		}
	}

	tr.Free(refs[recalled[0]])
	if _, _, err := store(t.Context(), tr, 1000, quarterSegment); !isNoSpace(err) {
		t.Errorf("store after freeing a recalled page: got %v, want ErrNoSpace", err)
	}

	// Once the caller has evicted the pages, their segments leave the budget.
	for _, n := range recalled[1:] {
		tr.Free(refs[n])
	}
	testutil.Eventually(t, "the segments to be deleted", func() bool {
		return tr.Usage().AllocatedBytes == 5*testSegmentBytes && tr.Metrics().SegmentsRemoved == 3
	})
}

// Open and MakeRoom delete segments before anything needs space, and no more than are missing.
func TestReserveIsRestoredBeforeTheIndexOpens(t *testing.T) {
	t.Parallel()
	tr, vol, _ := openWithReserve(t)
	cfg := tr.cfg
	if _, err := MakeRoom(cfg.Dir, math.MaxInt64); !errors.Is(err, ErrInUse) {
		t.Errorf("MakeRoom on an open tier: got %v, want ErrInUse", err)
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	vol.bytes.Add(-3 * testSegmentBytes)
	tr = mustOpen(t, cfg)
	if u := tr.Usage(); u.Pages != 5*pagesPerSegment || u.AllocatedBytes > 6*testSegmentBytes {
		t.Errorf("got %+v, want %d pages", u, 5*pagesPerSegment)
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	if deleted, err := MakeRoom(cfg.Dir, math.MaxInt64); err != nil || deleted != 5*testSegmentBytes {
		t.Errorf("MakeRoom = %d, %v; want %d", deleted, err, 5*testSegmentBytes)
	}
}
