package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
)

// DeviceConfig configures "bench device".
type DeviceConfig struct {
	// Device is the device to measure. The caller closes it.
	Device gpu.Device
	// Bytes is the amount copied per direction, round and page size.
	Bytes    int64
	Rounds   int
	Progress report.Progress
}

// DeviceCopies holds the best rates for one page size. The baseline for the ratios is memcpy on the
// host device, and one contiguous copy on other devices.
type DeviceCopies struct {
	PageBytes      int64   `json:"page_bytes"`
	UpBytesPerS    float64 `json:"up_bytes_per_s"`   // host to device
	DownBytesPerS  float64 `json:"down_bytes_per_s"` // device to host
	OnBytesPerS    float64 `json:"on_bytes_per_s"`   // device to device
	MemcpyPerS     float64 `json:"memcpy_bytes_per_s"`
	BusUpPerS      float64 `json:"bus_up_bytes_per_s,omitempty"`
	BusDownPerS    float64 `json:"bus_down_bytes_per_s,omitempty"`
	WholeOnPerS    float64 `json:"whole_on_bytes_per_s,omitempty"` // contiguous, device to device
	UpRatio        float64 `json:"up_ratio"`
	DownRatio      float64 `json:"down_ratio"`
	OnRatio        float64 `json:"on_ratio"`
	WrongPages     int64   `json:"wrong_pages"`                         // after a round trip
	ChecksumsPerS  float64 `json:"page_sum_bytes_per_s"`                // checksums of device memory
	HostSumsPerS   float64 `json:"host_page_sum_bytes_per_s,omitempty"` // checksums of host memory
	WrongChecksums int64   `json:"wrong_checksums"`
}

// DeviceReport is the result of "bench device".
type DeviceReport struct {
	Driver     string         `json:"driver"`
	Device     string         `json:"device"`
	BatchBytes int64          `json:"batch_bytes"`
	Copies     []DeviceCopies `json:"copies"`
}

// hostDriver is the driver name of the emulated device.
const hostDriver = "host"

// devicePages are the page sizes measured.
var devicePages = []int64{16 << 10, 64 << 10, 256 << 10, 2 << 20}

// Device compares batched page copies to, from and within a device with their baselines.
func Device(ctx context.Context, cfg DeviceConfig) (_ *DeviceReport, err error) {
	b := &deviceBench{cfg: &cfg, bus: cfg.Device.Info().Driver != hostDriver}
	if err := b.open(); err != nil {
		return nil, errors.Join(err, b.close())
	}
	defer func() { err = errors.Join(err, b.close()) }()

	info := cfg.Device.Info()
	rep := &DeviceReport{Driver: info.Driver, Device: info.Name, BatchBytes: cfg.Bytes}
	step := report.Stepper(cfg.Progress, int64(len(devicePages)*cfg.Rounds))
	for _, page := range devicePages {
		c, err := b.measure(ctx, page, step)
		if err != nil {
			return nil, err
		}
		rep.Copies = append(rep.Copies, c)
	}
	return rep, nil
}

type deviceBench struct {
	cfg       *DeviceConfig
	allocator *host.Device // allocates host memory that can be registered
	memory    gpu.Mem
	host      gpu.Mem // memory, as registered with the device
	pools     [2]gpu.Mem
	sums      gpu.Mem
	stream    gpu.Stream
	rng       *rand.Rand
	bus       bool // copies cross a bus, so the baseline is a contiguous copy
}

func (b *deviceBench) open() (err error) {
	b.rng = rand.New(rand.NewPCG(5, 6))
	bytes := b.cfg.Bytes
	if b.allocator, err = host.Open(host.Config{MemoryBytes: 3 * bytes}); err != nil {
		return err
	}
	if b.memory, err = b.allocator.Alloc(2*bytes, gpu.Private); err != nil {
		return err
	}

	fill := b.memory.Bytes()
	for i := 0; i < len(fill); i += 8 {
		fill[i] = byte(b.rng.Uint64())
	}

	if b.host, err = b.cfg.Device.Register(fill); err != nil {
		return fmt.Errorf("register host memory with the device: %w", err)
	}

	for i := range b.pools {
		if b.pools[i], err = b.cfg.Device.Alloc(bytes, gpu.Pool); err != nil {
			return fmt.Errorf("allocate a %s device pool: %w", units.FormatBytes(bytes), err)
		}
	}

	if b.sums, err = b.cfg.Device.Alloc(8*bytes/devicePages[0], gpu.Private); err != nil {
		return err
	}
	b.stream, err = b.cfg.Device.NewStream()
	return err
}

func (b *deviceBench) close() error {
	var errs []error
	if b.stream != nil {
		errs = append(errs, b.stream.Close())
	}

	for _, m := range []gpu.Mem{b.sums, b.pools[0], b.pools[1], b.host, b.memory} {
		if m != nil {
			errs = append(errs, m.Free())
		}
	}

	if b.allocator != nil {
		errs = append(errs, b.allocator.Close())
	}
	return errors.Join(errs...)
}

// batch returns copies from shuffled source pages to consecutive destinations.
func (b *deviceBench) batch(to, from gpu.Addr, page int64) []gpu.Copy {
	batch := make([]gpu.Copy, 0, b.cfg.Bytes/page)
	for i, p := range b.rng.Perm(int(b.cfg.Bytes / page)) {
		batch = append(batch,
			gpu.Copy{Dst: to + gpu.Addr(int64(i)*page), Src: from + gpu.Addr(int64(p)*page), Bytes: page})
	}
	return batch
}

func (b *deviceBench) timed(ctx context.Context, work func() error) (time.Duration, error) {
	start := time.Now()
	err := errors.Join(work(), gpu.Sync(ctx, b.stream))
	return time.Since(start), err
}

// measure runs all rounds for one page size.
func (b *deviceBench) measure(ctx context.Context, page int64, step func()) (DeviceCopies, error) {
	c := DeviceCopies{PageBytes: page}
	best := func(rate *float64, elapsed time.Duration) {
		*rate = max(*rate, float64(b.cfg.Bytes/page*page)/elapsed.Seconds())
	}

	back := b.host.Addr() + gpu.Addr(b.cfg.Bytes)
	contiguous := func(to, from gpu.Addr) []gpu.Copy { return []gpu.Copy{{Dst: to, Src: from, Bytes: b.cfg.Bytes}} }
	for range b.cfg.Rounds {
		up := b.batch(b.pools[0].Addr(), b.host.Addr(), page)
		down := b.batch(back, b.pools[0].Addr(), page)
		work := []timedBatch{
			{&c.UpBytesPerS, up},
			{&c.DownBytesPerS, down},
			{&c.OnBytesPerS, b.batch(b.pools[1].Addr(), b.pools[0].Addr(), page)},
		}

		// Run the baselines first, because they overwrite the pages that are verified below.
		if b.bus {
			work = append(
				[]timedBatch{
					{&c.BusUpPerS, contiguous(b.pools[0].Addr(), b.host.Addr())},
					{&c.BusDownPerS, contiguous(back, b.pools[0].Addr())},
					{&c.WholeOnPerS, contiguous(b.pools[1].Addr(), b.pools[0].Addr())},
				},
				work...)
		}

		for _, x := range work {
			elapsed, err := b.timed(ctx, func() error { return b.stream.Copy(x.batch) })
			if err != nil {
				return c, fmt.Errorf("copy pages of %s: %w", units.FormatBytes(page), err)
			}
			best(x.rate, elapsed)
		}

		c.WrongPages += b.countWrongPages(up, down)
		best(&c.MemcpyPerS, b.memcpy(down))
		sums := []timedBatch{{&c.ChecksumsPerS, up}}
		if b.bus {
			onHost := slices.Clone(up)
			for i := range onHost {
				onHost[i].Dst = onHost[i].Src
			}
			sums = append(sums, timedBatch{&c.HostSumsPerS, onHost})
		}

		for _, x := range sums {
			if err := b.measureChecksums(ctx, &c, x, best); err != nil {
				return c, err
			}
		}
		step()
	}

	c.UpRatio = c.UpBytesPerS / c.MemcpyPerS
	c.DownRatio = c.DownBytesPerS / c.MemcpyPerS
	c.OnRatio = c.OnBytesPerS / c.MemcpyPerS
	if b.bus {
		c.UpRatio = c.UpBytesPerS / c.BusUpPerS
		c.DownRatio = c.DownBytesPerS / c.BusDownPerS
		c.OnRatio = c.OnBytesPerS / c.WholeOnPerS
	}
	return c, nil
}

// timedBatch pairs a batch with the result field that receives its rate.
type timedBatch struct {
	rate  *float64
	batch []gpu.Copy
}

// countWrongPages returns the number of pages that differ after the round trip.
func (b *deviceBench) countWrongPages(up, down []gpu.Copy) (n int64) {
	memory := b.memory.Bytes()
	for _, d := range down {
		u := up[int64(d.Src-b.pools[0].Addr())/d.Bytes] // up[i] wrote page i of the pool
		if !bytes.Equal(memory[d.Dst-b.host.Addr():][:d.Bytes], memory[u.Src-b.host.Addr():][:u.Bytes]) {
			n++
		}
	}
	return n
}

// memcpy times CPU copies with the same access pattern.
func (b *deviceBench) memcpy(down []gpu.Copy) time.Duration {
	src := b.memory.Bytes()[:b.cfg.Bytes]
	dst := b.memory.Bytes()[b.cfg.Bytes:]
	start := time.Now()
	for _, x := range down {
		copy(dst[x.Dst-b.host.Addr()-gpu.Addr(b.cfg.Bytes):][:x.Bytes], src[x.Src-b.pools[0].Addr():][:x.Bytes])
	}
	return time.Since(start)
}

// measureChecksums checksums the batch's destinations on the device, and compares a sample with CPU
// checksums of the sources.
func (b *deviceBench) measureChecksums(
	ctx context.Context,
	c *DeviceCopies,
	pages timedBatch,
	best func(*float64, time.Duration),
) error {
	k := gpu.PageSum{Bytes: c.PageBytes, Out: b.sums.Addr()}
	for _, x := range pages.batch {
		k.Pages = append(k.Pages, x.Dst)
	}

	elapsed, err := b.timed(ctx, func() error { return b.stream.Launch(&k) })
	if err != nil {
		return fmt.Errorf("checksum pages of %s: %w", units.FormatBytes(c.PageBytes), err)
	}

	best(pages.rate, elapsed)
	n := min(64, len(pages.batch))
	back := gpu.Copy{Dst: b.host.Addr() + gpu.Addr(b.cfg.Bytes), Src: b.sums.Addr(), Bytes: int64(8 * n)}
	if _, err := b.timed(ctx, func() error { return b.stream.Copy([]gpu.Copy{back}) }); err != nil {
		return err
	}

	got := b.memory.Bytes()[b.cfg.Bytes:]
	for i := range n {
		want := paging.Checksum(b.memory.Bytes()[pages.batch[i].Src-b.host.Addr():][:c.PageBytes])
		for j := range 8 {
			if got[8*i+j] != byte(want>>(8*j)) {
				c.WrongChecksums++
				break
			}
		}
	}
	return nil
}

// Rows implements Report.
func (r *DeviceReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("device", r.Device,
			fmt.Sprintf("%s, batches of %s, pages in random order", r.Driver, units.FormatBytes(r.BatchBytes))),
	}

	for _, c := range r.Copies {
		rows = append(
			rows,
			report.NewRow(
				"pages of "+units.FormatBytes(c.PageBytes),
				"H2D "+report.FormatRate(
					c.UpBytesPerS,
				)+"  D2H "+report.FormatRate(
					c.DownBytesPerS,
				)+"  D2D "+report.FormatRate(
					c.OnBytesPerS,
				),
				fmt.Sprintf(
					"%sx, %sx and %sx %s, %s; %d wrong pages; checksums %s, %d wrong",
					report.FormatRatio(c.UpRatio),
					report.FormatRatio(c.DownRatio),
					report.FormatRatio(c.OnRatio),
					c.describeBaseline(),
					report.FormatTarget(min(c.UpRatio, c.DownRatio, c.OnRatio) >= .9, "at least 0.90"),
					c.WrongPages,
					report.FormatRate(c.ChecksumsPerS),
					c.WrongChecksums,
				),
			),
		)
	}
	return rows
}

// describeBaseline formats the baseline rates.
func (c *DeviceCopies) describeBaseline() string {
	if c.BusUpPerS == 0 {
		return "memcpy at " + report.FormatRate(c.MemcpyPerS)
	}
	return fmt.Sprintf("a contiguous copy at %s, %s and %s",
		report.FormatRate(c.BusUpPerS), report.FormatRate(c.BusDownPerS), report.FormatRate(c.WholeOnPerS))
}

// Err implements Report.
func (r *DeviceReport) Err() error {
	for _, c := range r.Copies {
		if c.WrongPages > 0 {
			return fmt.Errorf("%d pages of %s differ after a round trip", c.WrongPages, units.FormatBytes(c.PageBytes))
		}
		if c.WrongChecksums > 0 {
			return fmt.Errorf("%d wrong checksums of pages of %s", c.WrongChecksums, units.FormatBytes(c.PageBytes))
		}
	}
	return nil
}
