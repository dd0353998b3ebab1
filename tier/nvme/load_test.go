package nvme

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// loadAll loads pages of equal size with one LoadAll call, and returns each page's error.
func loadAll(t *testing.T, tr *Tier, pages []storage.Page, refs []storage.Ref) []error {
	errs := make([]error, len(pages))
	tr.LoadAll(t.Context(), pages, refs, alignedBuffers(t, len(pages), pages[0].Bytes), errs)
	return errs
}

func TestAdjacentPagesAreReadTogether(t *testing.T) {
	t.Parallel()
	tr := mustOpen(t, diskConfig(t))
	pages, refs := storeBatch(t, tr, 0, 30, 5000)

	// Leave out one page, which splits the rest into two adjacent ranges, and request them in
	// reverse order.
	pages, refs = slices.Delete(pages, 10, 11), slices.Delete(refs, 10, 11)
	slices.Reverse(pages)
	slices.Reverse(refs)
	if err := errors.Join(loadAll(t, tr, pages, refs)...); err != nil || tr.Metrics().Reads != 2 {
		t.Errorf("got %d reads and error %v, want 2 reads and no error", tr.Metrics().Reads, err)
	}
}

func TestBadSectorInAMergedReadCostsOnePage(t *testing.T) {
	t.Parallel()
	f := &faults{afterRead: func(_ string, _ []byte, offset int64) error {
		if offset == 3*4096 {
			return unix.EIO
		}
		return nil
	}}

	tr := mustOpen(t, memConfig(vfs.NewMem(), f))
	pages, refs := storeBatch(t, tr, 0, 8, 4096)
	want := [8]error{3: paging.ErrIO}
	for i, err := range loadAll(t, tr, pages, refs) {
		if !errors.Is(err, want[i]) {
			t.Errorf("page %d: %v, want %v", i, err, want[i])
		}
	}
}

// With all I/O blocked, every reader is busy and the writes of two concurrent stores have started.
func TestReadsAndStoresOverlap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &faults{}
		tr := mustOpen(t, memConfig(vfs.NewMem(), f))
		pages, refs := storeBatch(t, tr, 0, 6, testSegmentBytes)
		reading, writing, release := make(chan bool, 6), make(chan bool, 4), make(chan struct{})
		f.set(func(f *faults) {
			f.beforeRead = func(string) error { reading <- true; <-release; return nil }
			f.beforeWrite = func(string, int64) error { writing <- true; <-release; return nil }
		})

		var calls sync.WaitGroup
		calls.Go(func() { loadAll(t, tr, pages, refs) })
		synctest.Wait()
		calls.Go(func() { storeBatch(t, tr, 10, 2, testSegmentBytes) })
		calls.Go(func() { storeBatch(t, tr, 20, 2, testSegmentBytes) })
		synctest.Wait()
		if len(reading) != tr.cfg.ReadDepth || len(writing) != 4 {
			t.Errorf("%d reads and %d writes in flight, want %d and 4", len(reading), len(writing), tr.cfg.ReadDepth)
		}
		close(release)
		calls.Wait()
	})
}

// A probe needs no stored page, ends with its context if the disk hangs, and leaves a directory that opens.
func TestProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs, f := vfs.NewMem(), &faults{}
		tr := mustOpen(t, memConfig(fs, f))
		if bytes, _ := tr.Probe(t.Context()); bytes < speedProbeBytes {
			t.Errorf("a probe of an empty disk read %d bytes, want %d", bytes, speedProbeBytes)
		}

		f.set(func(f *faults) { f.beforeRead = func(string) error { time.Sleep(time.Second); return nil } })
		if bytes, took := tr.Probe(t.Context()); bytes != firstSpeedProbeBytes || took == 0 {
			t.Errorf("a probe of a slow disk read %d bytes in %v, want one small read", bytes, took)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
		defer cancel()
		if bytes, _ := tr.Probe(ctx); bytes != 0 {
			t.Errorf("an abandoned probe reports %d bytes", bytes)
		}

		if err := tr.Close(); err != nil {
			t.Fatal(err)
		}
		mustOpen(t, memConfig(fs, &faults{}))
	})
}
