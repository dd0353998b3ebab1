package bench

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tools/harness/report"
)

// DeviceConfig configures Device.
type DeviceConfig struct {
	// Device is the device to measure. The caller closes it.
	Device gpu.Device
	// Bytes is the amount copied per direction, round and page size.
	Bytes  int64
	Rounds int
}

// DeviceCopies holds the best copy rates for one page size: host to device (H2D), device to host
// (D2H) and device to device (D2D). The baseline for the ratios is memcpy on the emulated host
// device, and one contiguous copy on other devices.
type DeviceCopies struct {
	PageBytes                   int64   `json:"page_bytes"`
	H2DBytesPerSecond           float64 `json:"up_bytes_per_s"`
	D2HBytesPerSecond           float64 `json:"down_bytes_per_s"`
	D2DBytesPerSecond           float64 `json:"on_bytes_per_s"`
	MemcpyBytesPerSecond        float64 `json:"memcpy_bytes_per_s"`
	ContiguousH2DBytesPerSecond float64 `json:"bus_up_bytes_per_s,omitempty"`
	ContiguousD2HBytesPerSecond float64 `json:"bus_down_bytes_per_s,omitempty"`
	ContiguousD2DBytesPerSecond float64 `json:"whole_on_bytes_per_s,omitempty"`
	H2DRatio                    float64 `json:"up_ratio"`
	D2HRatio                    float64 `json:"down_ratio"`
	D2DRatio                    float64 `json:"on_ratio"`
	WrongPages                  int64   `json:"wrong_pages"` // after a round trip
}

// DeviceReport is the result of Device.
type DeviceReport struct {
	Driver     string         `json:"driver"`
	Device     string         `json:"device"`
	BatchBytes int64          `json:"batch_bytes"`
	Copies     []DeviceCopies `json:"copies"`
}

// hostDriver is the driver name of the emulated device.
const hostDriver = "host"

// devicePageSizes lists the page sizes to measure, smallest first.
var devicePageSizes = []int64{16 << 10, 64 << 10, 256 << 10, 2 << 20}

// Device compares batched page copies to, from and within a device with their baselines.
func Device(ctx context.Context, cfg DeviceConfig) (_ *DeviceReport, err error) {
	b := &deviceBench{cfg: &cfg, crossesBus: cfg.Device.Info().Driver != hostDriver}
	if err := b.open(); err != nil {
		return nil, errors.Join(err, b.close())
	}
	defer func() { err = errors.Join(err, b.close()) }()

	info := cfg.Device.Info()
	rep := &DeviceReport{Driver: info.Driver, Device: info.Name, BatchBytes: cfg.Bytes}
	for _, pageBytes := range devicePageSizes {
		c, err := b.measure(ctx, pageBytes)
		if err != nil {
			return nil, err
		}
		rep.Copies = append(rep.Copies, c)
	}
	return rep, nil
}

// deviceBench holds the state of one Device run. Pages travel from the first half of host memory to
// pools[0], and from there to the second half of host memory and to pools[1].
type deviceBench struct {
	cfg        *DeviceConfig
	allocator  *host.Device // allocates host memory that can be registered
	memory     gpu.Mem
	host       gpu.Mem // memory, as registered with the device
	pools      [2]gpu.Mem
	stream     gpu.Stream
	rng        *rand.Rand
	crossesBus bool // copies cross a bus, so the baseline is a contiguous copy
}

// open allocates the host and device memory, and fills the host memory with random data.
func (b *deviceBench) open() (err error) {
	b.rng = rand.New(rand.NewPCG(5, 6))
	bytes := b.cfg.Bytes
	if b.allocator, err = host.Open(host.Config{MemoryBytes: 3 * bytes}); err != nil {
		return err
	}

	// Host memory has two halves: the source pages, and the destination of the round trip.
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

	b.stream, err = b.cfg.Device.NewStream()
	return err
}

func (b *deviceBench) close() error {
	var errs []error
	if b.stream != nil {
		errs = append(errs, b.stream.Close())
	}

	for _, m := range []gpu.Mem{b.pools[0], b.pools[1], b.host, b.memory} {
		if m != nil {
			errs = append(errs, m.Free())
		}
	}

	if b.allocator != nil {
		errs = append(errs, b.allocator.Close())
	}
	return errors.Join(errs...)
}

// shuffledCopies returns copies from shuffled source pages to consecutive destinations.
func (b *deviceBench) shuffledCopies(to, from gpu.Addr, pageBytes int64) []gpu.Copy {
	copies := make([]gpu.Copy, 0, b.cfg.Bytes/pageBytes)
	for i, p := range b.rng.Perm(int(b.cfg.Bytes / pageBytes)) {
		copies = append(
			copies,
			gpu.Copy{
				Dst:   to + gpu.Addr(int64(i)*pageBytes),
				Src:   from + gpu.Addr(int64(p)*pageBytes),
				Bytes: pageBytes,
			},
		)
	}
	return copies
}

// timeOnStream calls work, which queues operations on the stream, and returns the time until they
// have completed.
func (b *deviceBench) timeOnStream(ctx context.Context, work func() error) (time.Duration, error) {
	start := time.Now()
	err := errors.Join(work(), gpu.Sync(ctx, b.stream))
	return time.Since(start), err
}

// measure runs all rounds for one page size.
func (b *deviceBench) measure(ctx context.Context, pageBytes int64) (DeviceCopies, error) {
	result := DeviceCopies{PageBytes: pageBytes}
	keepBestRate := func(rate *float64, elapsed time.Duration) {
		*rate = max(*rate, float64(b.cfg.Bytes/pageBytes*pageBytes)/elapsed.Seconds())
	}

	roundTripDst := b.host.Addr() + gpu.Addr(b.cfg.Bytes)
	contiguous := func(to, from gpu.Addr) []gpu.Copy { return []gpu.Copy{{Dst: to, Src: from, Bytes: b.cfg.Bytes}} }
	for range b.cfg.Rounds {
		toDevice := b.shuffledCopies(b.pools[0].Addr(), b.host.Addr(), pageBytes)
		toHost := b.shuffledCopies(roundTripDst, b.pools[0].Addr(), pageBytes)
		work := []timedBatch{
			{&result.H2DBytesPerSecond, toDevice},
			{&result.D2HBytesPerSecond, toHost},
			{&result.D2DBytesPerSecond, b.shuffledCopies(b.pools[1].Addr(), b.pools[0].Addr(), pageBytes)},
		}

		// Run the baselines first, because they overwrite the pages that are verified below.
		if b.crossesBus {
			work = append(
				[]timedBatch{
					{&result.ContiguousH2DBytesPerSecond, contiguous(b.pools[0].Addr(), b.host.Addr())},
					{&result.ContiguousD2HBytesPerSecond, contiguous(roundTripDst, b.pools[0].Addr())},
					{&result.ContiguousD2DBytesPerSecond, contiguous(b.pools[1].Addr(), b.pools[0].Addr())},
				},
				work...)
		}

		for _, batch := range work {
			elapsed, err := b.timeOnStream(ctx, func() error { return b.stream.Copy(batch.copies) })
			if err != nil {
				return result, fmt.Errorf("copy pages of %s: %w", units.FormatBytes(pageBytes), err)
			}
			keepBestRate(batch.rate, elapsed)
		}

		// Verify before the memcpy baseline, which overwrites the destination of the round trip.
		result.WrongPages += b.countWrongPages(toDevice, toHost)
		keepBestRate(&result.MemcpyBytesPerSecond, b.timeMemcpy(toHost))
	}

	// memcpy is the baseline of an emulated device. A real device is compared with one contiguous
	// copy in the same direction.
	result.H2DRatio = result.H2DBytesPerSecond / result.MemcpyBytesPerSecond
	result.D2HRatio = result.D2HBytesPerSecond / result.MemcpyBytesPerSecond
	result.D2DRatio = result.D2DBytesPerSecond / result.MemcpyBytesPerSecond
	if b.crossesBus {
		result.H2DRatio = result.H2DBytesPerSecond / result.ContiguousH2DBytesPerSecond
		result.D2HRatio = result.D2HBytesPerSecond / result.ContiguousD2HBytesPerSecond
		result.D2DRatio = result.D2DBytesPerSecond / result.ContiguousD2DBytesPerSecond
	}
	return result, nil
}

// timedBatch pairs a batch with the result field that receives its rate.
type timedBatch struct {
	rate   *float64
	copies []gpu.Copy
}

// countWrongPages returns the number of pages that differ after the round trip.
func (b *deviceBench) countWrongPages(toDevice, toHost []gpu.Copy) (n int64) {
	memory := b.memory.Bytes()
	for _, back := range toHost {
		sent := toDevice[int64(back.Src-b.pools[0].Addr())/back.Bytes] // toDevice[i] wrote page i of the pool
		if !bytes.Equal(memory[back.Dst-b.host.Addr():][:back.Bytes], memory[sent.Src-b.host.Addr():][:sent.Bytes]) {
			n++
		}
	}
	return n
}

// timeMemcpy times CPU copies with the same access pattern.
func (b *deviceBench) timeMemcpy(toHost []gpu.Copy) time.Duration {
	src := b.memory.Bytes()[:b.cfg.Bytes]
	dst := b.memory.Bytes()[b.cfg.Bytes:]
	start := time.Now()
	for _, c := range toHost {
		copy(dst[c.Dst-b.host.Addr()-gpu.Addr(b.cfg.Bytes):][:c.Bytes], src[c.Src-b.pools[0].Addr():][:c.Bytes])
	}
	return time.Since(start)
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
				fmt.Sprintf("H2D %s  D2H %s  D2D %s", report.FormatRate(c.H2DBytesPerSecond),
					report.FormatRate(c.D2HBytesPerSecond), report.FormatRate(c.D2DBytesPerSecond)),
				fmt.Sprintf(
					"%sx, %sx and %sx %s, %s; %d wrong pages",
					report.FormatRatio(c.H2DRatio),
					report.FormatRatio(c.D2HRatio),
					report.FormatRatio(c.D2DRatio),
					c.describeBaseline(),
					report.FormatTarget(min(c.H2DRatio, c.D2HRatio, c.D2DRatio) >= .9, "at least 0.90"),
					c.WrongPages,
				),
			),
		)
	}
	return rows
}

// describeBaseline formats the baseline rates.
func (c *DeviceCopies) describeBaseline() string {
	if c.ContiguousH2DBytesPerSecond == 0 {
		return "memcpy at " + report.FormatRate(c.MemcpyBytesPerSecond)
	}
	return fmt.Sprintf(
		"a contiguous copy at %s, %s and %s",
		report.FormatRate(c.ContiguousH2DBytesPerSecond),
		report.FormatRate(c.ContiguousD2HBytesPerSecond),
		report.FormatRate(c.ContiguousD2DBytesPerSecond),
	)
}

// Err implements Report.
func (r *DeviceReport) Err() error {
	for _, c := range r.Copies {
		if c.WrongPages > 0 {
			return fmt.Errorf("%d pages of %s differ after a round trip", c.WrongPages, units.FormatBytes(c.PageBytes))
		}
	}
	return nil
}
