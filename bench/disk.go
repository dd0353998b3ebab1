package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// rawReadBytes is the size of the baseline's large reads. The node also merges adjacent pages.
const rawReadBytes = 1 << 20

// diskBench holds the state of one Disk run.
type diskBench struct {
	transferBench // provides the node, the data set and the fetches
	raw           *baseline.RawFile
	buffer        []byte // the baseline's destination, as large as the data set
}

// Disk compares fetching pages from a running node's disk with reading a raw O_DIRECT file at the
// node's queue depth. It also measures the write amplification of a disk that is filled for the
// first time.
func Disk(ctx context.Context, cfg TransferConfig) (_ *DiskReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 3*cfg.Bytes)
	if err != nil {
		return nil, err
	}

	b := &diskBench{transferBench: transferBench{cfg: &cfg, durable: true}}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()

	// RAM is large enough to hold the leases on the whole data set at once.
	node := cfg.Node
	node.RAM = max(localRAM, 2*cfg.Bytes)
	node.NVMe = 2*cfg.Bytes + 64<<20
	if err := b.StartDaemon(ctx, node, filepath.Join(work.Dir, "node"), []string{"--http-listen", "off"}); err != nil {
		return nil, err
	}
	b.reader, err = workload.OpenClient(ctx, client.Config{Socket: b.Daemons[0].Socket(), Engine: "bench"})
	if err != nil {
		return nil, err
	}
	if err := b.prepare(ctx); err != nil {
		return nil, err
	}

	// The baseline is a raw file of the same size on the same file system.
	dataBytes := int64(len(b.hashes)) * cfg.PageBytes
	if b.buffer, err = baseline.AlignedMemory(dataBytes); err != nil {
		return nil, err
	}
	defer unix.Munmap(b.buffer) //nolint:errcheck // mapped above

	b.Content.Fill(b.buffer, paging.PageID{})
	if b.raw, err = baseline.NewRawFile(filepath.Join(work.Dir, "raw"), dataBytes, b.buffer); err != nil {
		return nil, err
	}
	defer b.raw.File.Close()

	return b.measure(ctx)
}

// measure alternates between the node and the raw file.
func (b *diskBench) measure(ctx context.Context) (*DiskReport, error) {
	step := report.Stepper(b.cfg.Progress, int64(b.cfg.Rounds))
	var rates []float64
	rawRates := map[int][]float64{int(b.cfg.PageBytes): nil, rawReadBytes: nil} // by the size of a read
	for range b.cfg.Rounds {
		if err := b.fetchCold(ctx); err != nil {
			return nil, err
		}
		rates = append(rates, float64(len(b.buffer))/b.elapsed.Seconds())

		for size := range rawRates {
			rate, err := measureRate(len(b.buffer), func() error { return b.readRaw(size) })
			if err != nil {
				return nil, err
			}
			rawRates[size] = append(rawRates[size], rate)
		}
		step()
	}

	// The data set was written once, so the node's total writes give the write amplification.
	written, err := b.Daemons[0].WrittenBytes()
	r := &DiskReport{
		PageBytes:          b.cfg.PageBytes,
		Bytes:              int64(len(b.buffer)),
		Rounds:             b.cfg.Rounds,
		BytesPerSecond:     report.Median(rates),
		WriteAmplification: float64(written) / float64(len(b.buffer)),
		WrongPages:         b.WrongPages,
	}

	// The faster read size is the baseline.
	for _, rates := range rawRates {
		r.RawBytesPerSecond = max(r.RawBytesPerSecond, report.Median(rates))
	}
	r.Ratio = r.BytesPerSecond / r.RawBytesPerSecond
	return r, err
}

// fetchCold evicts all pages from RAM and fetches them again. It fails unless all came from the disk.
func (b *diskBench) fetchCold(ctx context.Context) error {
	calls := slices.Collect(slices.Chunk(b.hashes, int(max(1, maxFetchBytes/b.cfg.PageBytes))))
	for _, hashes := range calls {
		if _, err := b.reader.Demote(ctx, b.Namespace, hashes, client.TierRAM); err != nil {
			return err
		}
	}

	// Compare the node's disk counter before and after, to detect pages that were still in RAM.
	socket := b.Daemons[0].Socket()
	before, err := harness.SumCounters(ctx, socket, harness.LoadedCounter)
	if err != nil {
		return err
	}

	b.elapsed = 0
	if err := b.fetchCalls(ctx, calls); err != nil {
		return err
	}

	after, err := harness.SumCounters(ctx, socket, harness.LoadedCounter)
	if err == nil && after-before < int64(len(b.buffer)) {
		return fmt.Errorf("only %d of %d bytes were read from the disk", after-before, len(b.buffer))
	}
	return err
}

// readRaw reads the whole raw file in order, in pieces of the given size.
func (b *diskBench) readRaw(size int) error {
	pieces := slices.Collect(slices.Chunk(b.buffer, size))
	var next atomic.Int64
	return harness.Parallel(nvme.DefaultReadDepth, len(pieces), func(int, int) error {
		i := next.Add(1) - 1
		_, err := b.raw.File.ReadAt(pieces[i], i*int64(size))
		return err
	})
}

// DiskReport is the result of "kvtier-bench disk". Rates are medians over rounds.
type DiskReport struct {
	PageBytes          int64   `json:"page_bytes"`
	Bytes              int64   `json:"bytes"` // data set size
	Rounds             int     `json:"rounds"`
	BytesPerSecond     float64 `json:"bytes_per_s"`
	RawBytesPerSecond  float64 `json:"raw_bytes_per_s"` // the faster of page-sized and 1 MiB reads
	Ratio              float64 `json:"ratio"`
	WriteAmplification float64 `json:"write_amplification"` // all of the node's writes, from an empty disk
	WrongPages         int64   `json:"wrong_pages"`
}

// Rows implements Report.
func (r *DiskReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow("workload", units.FormatBytes(r.Bytes),
			fmt.Sprintf("pages of %s, Go client; medians of %d rounds", units.FormatBytes(r.PageBytes), r.Rounds)),
		report.NewRow("fetched from disk", report.FormatRate(r.BytesPerSecond), "through a node, with checksums"),
		report.NewRow("raw O_DIRECT file", report.FormatRate(r.RawBytesPerSecond),
			fmt.Sprintf("baseline; %d readers, the faster of page-sized and 1 MiB reads", nvme.DefaultReadDepth)),
		report.NewRow("ratio to baseline", report.FormatRatio(r.Ratio), ""),
		report.NewRow("write amplification", report.FormatRatio(r.WriteAmplification),
			"first fill, including the index and any preallocation"),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
	}
}

// Err implements Report.
func (r *DiskReport) Err() error {
	if r.WrongPages != 0 {
		return fmt.Errorf("%d wrong pages", r.WrongPages)
	}
	return nil
}
