package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// NVMeConfig configures "kvtier-bench nvme".
type NVMeConfig struct {
	Bytes    int64 // data set size; a multiple of 64 MiB
	Rounds   int
	TempDir  string
	Progress report.Progress
}

const (
	nvmePageBytes      = 256 << 10
	nvmeLargePageBytes = 2 << 20
	nvmeChunkBytes     = 256 << 20 // maximum bytes written before alternating between tier and raw file
	nvmeWriters        = 2
	nvmeBatchPages     = 32       // pages per Store call
	nvmeMaxBatchBytes  = 16 << 20 // bytes per Store call, matching write-back
	rawWriteDepth      = nvme.DefaultWriteDepth
	nvmeReaders        = 4
	readBatches        = 8 // parts of a read pass, each timed separately
)

// NVMe compares the NVMe tier with a raw O_DIRECT file. The write baseline uses the fastest of three
// queue depths: the number of writers, the tier's own depth, and half of that.
func NVMe(ctx context.Context, cfg NVMeConfig) (_ *NVMeReport, err error) {
	// The workspace holds a tier and a raw file for each of the two page sizes, plus headroom.
	work, err := harness.NewWorkspace(cfg.TempDir, 5*cfg.Bytes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	b := &nvmeBench{cfg: &cfg, dir: work.Dir, rng: rand.New(rand.NewPCG(1, 2))}
	if b.chunk, err = baseline.AlignedMemory(min(nvmeChunkBytes, cfg.Bytes/4)); err != nil {
		return nil, err
	}
	defer unix.Munmap(b.chunk) //nolint:errcheck // mapped above

	rep := &NVMeReport{PageBytes: nvmePageBytes, Bytes: cfg.Bytes}
	b.step = report.Stepper(cfg.Progress, b.totalSteps())
	if err := b.measureSmallPages(ctx, rep); err != nil {
		return nil, err
	}
	if err := b.measureLargePages(ctx, rep); err != nil {
		return nil, fmt.Errorf("pages of 2 MiB: %w", err)
	}

	rep.WriteRatio = rep.WriteBytesPerSecond / rep.RawWriteBytesPerSecond
	rep.ReadRatio = rep.ReadBytesPerSecond / rep.RawReadBytesPerSecond
	rep.WrongPages = b.wrongPages
	return rep, nil
}

// nvmeBench holds the state of one NVMe run.
type nvmeBench struct {
	cfg        *NVMeConfig
	dir        string
	chunk      []byte // aligned buffer for the pages being written or read
	rng        *rand.Rand
	step       func() // reports progress after each chunk
	wrongPages int64  // pages read with wrong contents
}

// totalSteps returns the total number of progress steps in the write, churn and read phases.
func (b *nvmeBench) totalSteps() int64 {
	chunks := b.cfg.Bytes / int64(len(b.chunk))
	smallWrites, largeWrites, churnWrites := chunks*int64(b.cfg.Rounds), chunks, 2*chunks
	return smallWrites + largeWrites + churnWrites + 3*readBatches // there are three read passes
}

// tierFixture is an NVMe tier and the test pages that are stored in it.
type tierFixture struct {
	*nvmeBench
	tier      *nvme.Tier
	ns        paging.Namespace
	id        paging.NamespaceID
	content   workload.Content
	config    nvme.Config
	pageBytes int
	pages     []storage.Page
	refs      []storage.Ref // parallel to pages; 0 if not stored
}

// newTierFixture opens a tier in the subdirectory name, sized for a data set of the given bytes in
// pages of pageBytes. No page is stored yet.
func (b *nvmeBench) newTierFixture(ctx context.Context, name string, pageBytes int, bytes int64) (*tierFixture, error) {
	s := &tierFixture{nvmeBench: b, pageBytes: pageBytes, ns: workload.NewNamespace("nvme", 16, int64(pageBytes))}
	s.ns.Tenant = "default"
	s.id = s.ns.ID()

	// Add headroom so that writes never wait for freed slots, which become reusable only after
	// their records are deleted.
	budget := bytes + bytes/8
	s.config = nvme.Config{Dir: filepath.Join(b.dir, name), BudgetBytes: budget, PreallocateBytes: budget}
	for i := range int(bytes) / pageBytes {
		id := paging.PageID{BlockID: paging.BlockID{Namespace: s.id, Hash: workload.TraceBlock(uint64(i))}}
		s.pages = append(
			s.pages,
			storage.Page{ID: id, Key: paging.StorageKey(s.id, id.Hash, 0), Bytes: uint32(pageBytes)},
		)
	}

	s.refs = make([]storage.Ref, len(s.pages))
	if err := s.open(ctx); err != nil {
		return nil, err
	}
	if err := s.awaitSegments(ctx); err != nil {
		return nil, errors.Join(err, s.tier.Close())
	}
	return s, nil
}

// open opens the tier and recovers the references of the pages that it holds.
func (s *tierFixture) open(ctx context.Context) (err error) {
	if s.tier, err = nvme.Open(ctx, s.config); err != nil {
		return err
	}

	byKey := make(map[paging.Key]int, len(s.pages))
	for i := range s.pages {
		byKey[s.pages[i].Key] = i
	}

	clear(s.refs)
	err = s.tier.Recover(ctx, func(r storage.Record) (uint32, bool) {
		i, ok := byKey[r.Key]
		if ok {
			s.refs[i], s.pages[i] = r.Ref, r.Page
		}
		return uint32(i), ok
	}, nil)
	return errors.Join(err, s.tier.PutNamespace(&s.ns, 0))
}

// awaitSegments waits until the tier has preallocated segments for at least 15/16 of its budget.
func (s *tierFixture) awaitSegments(ctx context.Context) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for s.tier.Usage().AllocatedBytes+s.config.BudgetBytes/16 < s.config.BudgetBytes {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// prepareChunk fills the chunk with pages starting at first and computes their checksums.
func (s *tierFixture) prepareChunk(first int) (count int) {
	count = min(len(s.chunk)/s.pageBytes, len(s.pages)-first)
	for i := range count {
		b := s.chunk[i*s.pageBytes:][:s.pageBytes]
		s.content.Fill(b, s.pages[first+i].ID)
		s.pages[first+i].Checksum = paging.Checksum(b)
	}
	return count
}

// writeChunk stores prepared pages with two writers.
func (s *tierFixture) writeChunk(ctx context.Context, first, count int) error {
	batchPages := min(nvmeBatchPages, nvmeMaxBatchBytes/s.pageBytes)
	return harness.Parallel(nvmeWriters, (count+batchPages-1)/batchPages, func(_, batch int) error {
		from := batch * batchPages
		to := min(from+batchPages, count)
		src := make([][]byte, 0, batchPages)
		owners := make([]uint32, 0, batchPages)
		for i := from; i < to; i++ {
			src = append(src, s.chunk[i*s.pageBytes:][:s.pageBytes])
			owners = append(owners, uint32(first+i))
		}
		return s.tier.Store(ctx, s.pages[first+from:first+to], src, owners, s.refs[first+from:first+to])
	})
}

// freePages releases the pages' slots.
func (s *tierFixture) freePages(first, count int) {
	refs := s.refs[first : first+count]
	s.tier.Free(refs...)
	clear(refs)
}

// readPages loads and verifies the given pages with concurrent readers.
func (s *tierFixture) readPages(ctx context.Context, order []int, readers int, dst []byte) error {
	wrongPages := make([]int64, readers)
	err := harness.Parallel(readers, len(order), func(w, i int) error {
		page, buf := order[i], dst[w*s.pageBytes:][:s.pageBytes]
		if err := s.tier.Load(ctx, s.pages[page], s.refs[page], buf); err != nil {
			return err
		}
		if s.content.Check(buf, s.pages[page].ID) >= 0 {
			wrongPages[w]++
		}
		return nil
	})

	for _, n := range wrongPages {
		s.wrongPages += n
	}
	return err
}

// measureSmallPages measures writes, cold reads and churn with 256 KiB pages.
func (b *nvmeBench) measureSmallPages(ctx context.Context, rep *NVMeReport) (err error) {
	s, err := b.newTierFixture(ctx, "tier", nvmePageBytes, b.cfg.Bytes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.tier.Close()) }()

	raw, err := baseline.NewRawFile(filepath.Join(b.dir, "raw"), b.cfg.Bytes, b.chunk)
	if err != nil {
		return err
	}
	defer raw.File.Close()

	tierRate, rawRate, err := b.writeRounds(ctx, s, raw, b.cfg.Rounds)
	if err != nil {
		return fmt.Errorf("write: %w", err)
	}

	rep.WriteBytesPerSecond = tierRate
	rep.RawWriteBytesPerSecond = rawRate

	// Reopen the tier and drop the caches, so that the reads measure the disk.
	if err := s.reopenCold(ctx, rep); err != nil {
		return err
	}
	if rep.ReadBytesPerSecond, rep.RawReadBytesPerSecond, err = b.readRounds(ctx, s, raw, 1); err != nil {
		return fmt.Errorf("read: %w", err)
	}

	if rep.Read4BytesPerSecond, rep.RawRead4BytesPerSecond, err = b.readRounds(ctx, s, raw, nvmeReaders); err != nil {
		return fmt.Errorf("read: %w", err)
	}
	return b.measureChurn(ctx, s, rep)
}

// measureLargePages measures writes and reads with 2 MiB pages.
func (b *nvmeBench) measureLargePages(ctx context.Context, rep *NVMeReport) (err error) {
	s, err := b.newTierFixture(ctx, "tier2m", nvmeLargePageBytes, b.cfg.Bytes)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.tier.Close()) }()

	raw, err := baseline.NewRawFile(filepath.Join(b.dir, "raw2m"), b.cfg.Bytes, b.chunk)
	if err != nil {
		return err
	}
	defer raw.File.Close()

	if rep.Write2MBytesPerSecond, rep.RawWrite2MBytesPerSecond, err = b.writeRounds(ctx, s, raw, 1); err != nil {
		return err
	}
	rep.Read2MBytesPerSecond, rep.RawRead2MBytesPerSecond, err = b.readRounds(ctx, s, raw, 1)
	return err
}

// writeRounds rewrites all pages in each round, alternating between the tier and the raw file after
// each chunk. It returns the median rates and leaves all pages stored.
func (b *nvmeBench) writeRounds(
	ctx context.Context,
	s *tierFixture,
	raw *baseline.RawFile,
	rounds int,
) (tierRate, rawRate float64, err error) {
	var tierRates []float64
	var rawRates [3][]float64
	for round := range rounds {
		for first := 0; first < len(s.pages); {
			// After the first round, free the chunk's old slots to make room for its rewrite.
			if round > 0 {
				s.freePages(first, min(len(s.chunk)/s.pageBytes, len(s.pages)-first))
			}

			count := s.prepareChunk(first)
			src := s.chunk[:count*s.pageBytes]
			offset := int64(first * s.pageBytes)
			rate, err := measureRate(len(src), func() error { return s.writeChunk(ctx, first, count) })
			if err != nil {
				return 0, 0, err
			}

			// Write the same bytes to the raw file at each queue depth. The fastest depth is the
			// baseline.
			tierRates = append(tierRates, rate)
			for i, depth := range [...]int{nvmeWriters, rawWriteDepth / 2, rawWriteDepth} {
				writeRaw := func() error { return raw.Write(src, offset, s.pageBytes, depth) }
				if rate, err = measureRate(len(src), writeRaw); err != nil {
					return 0, 0, err
				}
				rawRates[i] = append(rawRates[i], rate)
			}
			first += count
			b.step()
		}
	}
	for _, rates := range rawRates {
		rawRate = max(rawRate, report.Median(rates))
	}
	return report.Median(tierRates), rawRate, nil
}

// readRounds reads all pages in random order, alternating between the tier and the raw file.
func (b *nvmeBench) readRounds(
	ctx context.Context,
	s *tierFixture,
	raw *baseline.RawFile,
	readers int,
) (tierRate, rawRate float64, err error) {
	// The tier and the raw file read the same pages in the same order.
	order := b.rng.Perm(len(s.pages))
	var tierRates, rawRates []float64
	for i := range readBatches {
		batch := order[i*len(order)/readBatches : (i+1)*len(order)/readBatches]
		b.step()
		bytes := len(batch) * s.pageBytes
		rate, err := measureRate(bytes, func() error { return s.readPages(ctx, batch, readers, s.chunk) })
		if err != nil {
			return 0, 0, err
		}

		tierRates = append(tierRates, rate)

		// The baseline also checks the contents, so that both sides do that work.
		rate, err = measureRate(bytes, func() error {
			return harness.Parallel(readers, len(batch), func(w, i int) error {
				buf := s.chunk[w*s.pageBytes:][:s.pageBytes]
				if _, err := raw.File.ReadAt(buf, int64(batch[i]*s.pageBytes)); err != nil {
					return err
				}
				if s.content.Check(buf, s.pages[batch[i]].ID) >= 0 {
					return fmt.Errorf("raw file: page %d: %w", batch[i], paging.ErrCorrupt)
				}
				return nil
			})
		})
		if err != nil {
			return 0, 0, err
		}
		rawRates = append(rawRates, rate)
	}
	return report.Median(tierRates), report.Median(rawRates), nil
}

// reopenCold reopens the tier with an empty block cache and OS page cache.
func (s *tierFixture) reopenCold(ctx context.Context, rep *NVMeReport) error {
	if err := s.tier.Close(); err != nil {
		return err
	}

	var err error
	if rep.CachedBytes, err = baseline.DropCaches(s.dir); err != nil {
		return err
	}
	if err := s.open(ctx); err != nil {
		return err
	}

	for i, ref := range s.refs {
		if ref == 0 {
			return fmt.Errorf("page %d is missing after reopening: %w", i, paging.ErrNotFound)
		}
	}
	return nil
}

// measureChurn rewrites random page ranges until it has written twice the data set. It measures
// write and space amplification and the latency of a concurrent reader.
func (b *nvmeBench) measureChurn(ctx context.Context, s *tierFixture, rep *NVMeReport) error {
	var latency report.Latency
	var writtenBytes int64
	dst, err := baseline.AlignedMemory(nvmePageBytes)
	if err != nil {
		return err
	}
	defer unix.Munmap(dst) //nolint:errcheck // mapped above

	before, err := baseline.WrittenBytes()
	if err != nil {
		return err
	}

	// Read one half while rewriting the other, so that the reader never sees a freed page.
	halfPages := len(s.pages) / 2
	for turn := 0; writtenBytes < 2*b.cfg.Bytes; turn++ {
		first, readFirst := halfPages, 0
		if turn%2 == 1 {
			first = 0
			readFirst = halfPages
		}

		first += b.rng.IntN(max(1, halfPages-len(s.chunk)/s.pageBytes+1))
		s.freePages(first, min(len(s.chunk)/s.pageBytes, halfPages))
		count := min(s.prepareChunk(first), halfPages)

		// The reader runs only while the write does, so every sample is taken under write load.
		stop := make(chan struct{})
		done := make(chan error)
		go func() { done <- s.readUntil(ctx, stop, readFirst, halfPages, dst, &latency) }()
		err := s.writeChunk(ctx, first, count)
		close(stop)
		if err := errors.Join(err, <-done); err != nil {
			return fmt.Errorf("churn: %w", err)
		}
		writtenBytes += int64(count * s.pageBytes)
		b.step()
	}

	// Write amplification compares the bytes sent to the disk with the page bytes, and space
	// amplification compares the size of the files with the stored pages.
	after, err := baseline.WrittenBytes()
	if err != nil {
		return err
	}

	space, err := baseline.DiskBytes(s.config.Dir)
	rep.ReadUnderWriteUS = latency.Quantiles()
	rep.WriteAmplification = float64(after-before) / float64(writtenBytes)
	rep.SpaceAmplification = float64(space) / float64(s.tier.Usage().PageBytes)
	return err
}

// readUntil reads random pages among the count pages from first, and records their latency, until
// stop is closed.
func (s *tierFixture) readUntil(
	ctx context.Context,
	stop <-chan struct{},
	first, count int,
	dst []byte,
	latency *report.Latency,
) error {
	rng := rand.New(rand.NewPCG(3, 4))
	for {
		select {
		case <-stop:
			return nil
		default:
		}
		start := time.Now()
		if err := s.readPages(ctx, []int{first + rng.IntN(count)}, 1, dst); err != nil {
			return err
		}
		latency.Add(time.Since(start))
	}
}

// measureRate runs do and returns its throughput in bytes per second.
func measureRate(bytes int, do func() error) (float64, error) {
	start := time.Now()
	err := do()
	return float64(bytes) / time.Since(start).Seconds(), err
}

// NVMeReport is the result of "kvtier-bench nvme".
type NVMeReport struct {
	PageBytes                int64            `json:"page_bytes"`
	Bytes                    int64            `json:"bytes"` // data set size
	WriteBytesPerSecond      float64          `json:"write_bytes_per_s"`
	ReadBytesPerSecond       float64          `json:"read_bytes_per_s"`
	RawWriteBytesPerSecond   float64          `json:"raw_write_bytes_per_s"`
	RawReadBytesPerSecond    float64          `json:"raw_read_bytes_per_s"`
	WriteRatio               float64          `json:"write_ratio"`
	ReadRatio                float64          `json:"read_ratio"`
	WriteAmplification       float64          `json:"write_amplification"`
	SpaceAmplification       float64          `json:"space_amplification"`
	ReadUnderWriteUS         report.Quantiles `json:"read_under_write_us"`
	CachedBytes              int64            `json:"cached_bytes"` // in the page cache before the cold read
	WrongPages               int64            `json:"wrong_pages"`
	Read4BytesPerSecond      float64          `json:"read4_bytes_per_s"` // 4 readers
	RawRead4BytesPerSecond   float64          `json:"raw_read4_bytes_per_s"`
	Write2MBytesPerSecond    float64          `json:"write_2m_bytes_per_s"` // pages of 2 MiB
	RawWrite2MBytesPerSecond float64          `json:"raw_write_2m_bytes_per_s"`
	Read2MBytesPerSecond     float64          `json:"read_2m_bytes_per_s"`
	RawRead2MBytesPerSecond  float64          `json:"raw_read_2m_bytes_per_s"`
}

// Rows implements Report.
func (r *NVMeReport) Rows() []report.Row {
	versusRaw := func(rate, raw float64) string {
		return fmt.Sprintf("%sx raw file (%s)", report.FormatRatio(rate/raw), report.FormatRate(raw))
	}

	return []report.Row{
		report.NewRow(
			"workload",
			units.FormatBytes(r.Bytes),
			fmt.Sprintf("pages of %s, the tier alone without a node, 2 writers, 1 read in flight; medians",
				units.FormatBytes(r.PageBytes)),
		),
		report.NewRow(
			"write",
			report.FormatRate(r.WriteBytesPerSecond),
			versusRaw(r.WriteBytesPerSecond, r.RawWriteBytesPerSecond)+", "+
				report.FormatTarget(r.WriteRatio >= .8, "at least 0.80"),
		),
		report.NewRow(
			"read, cold",
			report.FormatRate(r.ReadBytesPerSecond),
			versusRaw(r.ReadBytesPerSecond, r.RawReadBytesPerSecond)+", "+
				report.FormatTarget(r.ReadRatio >= .85, "at least 0.85"),
		),
		report.NewRow("write amplification", report.FormatRatio(r.WriteAmplification),
			"overwriting allocated segments, "+report.FormatTarget(r.WriteAmplification <= 1.15, "at most 1.15")),
		report.NewRow(
			"space amplification",
			report.FormatRatio(r.SpaceAmplification),
			"includes 12.5% headroom added by the benchmark, "+
				report.FormatTarget(r.SpaceAmplification <= 1.2, "at most 1.20"),
		),
		report.NewRow("read while writing", r.ReadUnderWriteUS.String(), ""),
		report.NewRow("read, 4 readers", report.FormatRate(r.Read4BytesPerSecond),
			versusRaw(r.Read4BytesPerSecond, r.RawRead4BytesPerSecond)),
		report.NewRow("write, 2 MiB pages", report.FormatRate(r.Write2MBytesPerSecond),
			versusRaw(r.Write2MBytesPerSecond, r.RawWrite2MBytesPerSecond)),
		report.NewRow("read, 2 MiB pages", report.FormatRate(r.Read2MBytesPerSecond),
			versusRaw(r.Read2MBytesPerSecond, r.RawRead2MBytesPerSecond)),
		report.NewRow("in the page cache", units.FormatBytes(r.CachedBytes), "when the cold read began"),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
	}
}

// Err implements Report.
func (r *NVMeReport) Err() error {
	if r.WrongPages != 0 {
		return fmt.Errorf("%d wrong pages", r.WrongPages)
	}
	if r.CachedBytes > 0 {
		return fmt.Errorf("cold read is invalid: %s remained in the page cache", units.FormatBytes(r.CachedBytes))
	}
	return nil
}
