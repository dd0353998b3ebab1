package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"runtime"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/ram"
)

// IndexConfig configures "kvtier-bench index".
type IndexConfig struct {
	Pages    int
	TempDir  string
	Progress report.Progress
}

const (
	indexRAM         = 256 << 20
	indexPageBytes   = 4 << 10
	indexChainBlocks = 4096 // blocks per chain
	indexWriters     = 4
)

// Index fills the NVMe tier with 4 KiB pages, reopens it, and measures the load time and the heap
// used per page. The heap of an empty node is subtracted.
func Index(ctx context.Context, cfg IndexConfig) (_ *IndexReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 2*int64(cfg.Pages)*indexPageBytes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	b := &indexBench{
		cfg:  &cfg,
		ns:   workload.NewNamespace("index", 16, indexPageBytes),
		page: make([]byte, indexPageBytes),
	}
	b.ns.Tenant = "default"
	emptyHeap, _, _, err := b.measureOpen(ctx, filepath.Join(work.Dir, "empty"))
	if err != nil {
		return nil, err
	}

	// Close and reopen the filled tiers, so that the heap holds only what recovery builds.
	dir := filepath.Join(work.Dir, "full")
	if err := b.fill(ctx, dir); err != nil {
		return nil, err
	}

	fullHeap, pages, loadTime, err := b.measureOpen(ctx, dir)
	if err != nil {
		return nil, err
	}
	if pages == 0 {
		return nil, fmt.Errorf("no pages were recovered: %w", paging.ErrNotFound)
	}

	return &IndexReport{
		Pages:        pages,
		BytesPerPage: float64(fullHeap-emptyHeap) / float64(pages),
		LoadSeconds:  loadTime.Seconds(),
		HeapBytes:    fullHeap,
	}, nil
}

// indexBench holds the state of one Index run.
type indexBench struct {
	cfg  *IndexConfig
	ns   paging.Namespace
	page []byte
}

// localTiers is an in-process RAM and NVMe hierarchy.
type localTiers struct {
	hierarchy *tier.Hierarchy
	ram       *ram.Arena
	nvme      *nvme.Tier
}

// open opens the tiers on the disk directory dir and loads its index.
func (b *indexBench) open(ctx context.Context, dir string) (t *localTiers, err error) {
	t = &localTiers{}
	defer func() {
		if err != nil {
			err = errors.Join(err, t.close(ctx))
		}
	}()

	if t.ram, err = ram.Open(ctx, ram.Config{BudgetBytes: indexRAM, StagingBytes: -1}); err != nil {
		return t, err
	}

	budget := int64(b.cfg.Pages)*indexPageBytes*5/4 + 64<<20
	if t.nvme, err = nvme.Open(ctx, nvme.Config{Dir: dir, BudgetBytes: budget}); err != nil {
		return t, err
	}
	if t.hierarchy, err = tier.OpenWithDisks(ctx, tier.Config{Arena: t.ram}, t.nvme); err != nil {
		return t, err
	}
	_, err = t.hierarchy.RegisterNamespace(&b.ns)
	return t, err
}

func (t *localTiers) close(ctx context.Context) error {
	var errs []error
	if t.hierarchy != nil {
		errs = append(errs, t.hierarchy.Close(ctx))
	}
	if t.nvme != nil {
		errs = append(errs, t.nvme.Close())
	}
	if t.ram != nil {
		errs = append(errs, t.ram.Close())
	}
	return errors.Join(errs...)
}

// fill commits all pages durably.
func (b *indexBench) fill(ctx context.Context, dir string) error {
	t, err := b.open(ctx, dir)
	if err != nil {
		return err
	}

	chains := (b.cfg.Pages + indexChainBlocks - 1) / indexChainBlocks
	step := report.Stepper(b.cfg.Progress, int64(chains))
	err = harness.Parallel(indexWriters, chains, func(_, i int) error {
		err := b.fillChain(ctx, t, i)
		step()
		return err
	})
	return errors.Join(err, t.close(ctx))
}

// fillChain durably commits the blocks of chain i, in as many reservations as it takes.
func (b *indexBench) fillChain(ctx context.Context, t *localTiers, i int) error {
	hashes := make([]paging.BlockHash, min(indexChainBlocks, b.cfg.Pages-i*indexChainBlocks))
	for j := range hashes {
		hashes[j] = workload.TraceBlock(uint64(i*indexChainBlocks + j))
	}

	for first := 0; first < len(hashes); {
		reservation, outcomes, _, err := t.hierarchy.Reserve(ctx, tier.ReserveRequest{
			Namespace:  b.ns.ID(),
			Hashes:     hashes[first:],
			FirstBlock: first,
			MaxRows:    1024,
			Deadline:   time.Now().Add(time.Minute),
		})
		if err != nil {
			return err
		}

		// Only the index is measured, so every block can have the same contents.
		var rows []tier.CommitRow
		for j, o := range outcomes {
			if o == paging.OutcomeGranted {
				rows = append(rows, tier.CommitRow{Row: j, Src: [][]byte{b.page}})
			}
		}

		if len(rows) == 0 {
			return fmt.Errorf("block %d of chain %d: %v: %w", first, i, outcomes[0], paging.ErrNoSpace)
		}
		if _, err := reservation.Commit(ctx, rows, tier.CommitOptions{Durable: true}); err != nil {
			return err
		}

		// Release whatever the reservation still holds, and continue after the committed blocks.
		reservation.Abort()
		first += len(rows)
	}
	return nil
}

// measureOpen opens the tiers, measures their heap use, page count and load time, and closes them.
func (b *indexBench) measureOpen(
	ctx context.Context,
	dir string,
) (heap, pages int64, elapsed time.Duration, err error) {
	before := heapBytes()
	start := time.Now()
	t, err := b.open(ctx, dir)
	if err != nil {
		return 0, 0, 0, err
	}
	elapsed = time.Since(start)
	heap = heapBytes() - before
	pages = t.nvme.Usage().Pages
	return heap, pages, elapsed, t.close(ctx)
}

// heapBytes returns the size of the live heap.
func heapBytes() int64 {
	runtime.GC()
	runtime.GC() // collects objects that finalizers kept alive
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}

// IndexReport is the result of "kvtier-bench index".
type IndexReport struct {
	Pages        int64   `json:"pages"`
	BytesPerPage float64 `json:"bytes_per_page"` // heap for indexes and eviction policies
	LoadSeconds  float64 `json:"load_s"`
	HeapBytes    int64   `json:"heap_bytes"`
}

// Rows implements Report.
func (r *IndexReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow("pages on NVMe", fmt.Sprint(r.Pages), ""),
		report.NewRow(
			"memory per page",
			fmt.Sprintf("%.1f B", r.BytesPerPage),
			"live heap after garbage collection, not process size; "+
				report.FormatTarget(r.BytesPerPage <= 200, "at most 200 B"),
		),
		report.NewRow("index load time", fmt.Sprintf("%.2f s", r.LoadSeconds), ""),
		report.NewRow("heap", units.FormatBytes(r.HeapBytes), ""),
	}
}

// Err implements Report.
func (r *IndexReport) Err() error { return nil }
