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

// DeviceConfig describes "bench device".
type DeviceConfig struct {
	// Device is what pages are copied to and from; Name is its kind. Closed by the
	// caller.
	Device gpu.Device
	// Bytes are copied in each direction and round, for each page size.
	Bytes    int64
	Rounds   int
	Progress report.Progress
}

// DeviceCopies are the rates of one page size, in the best round. Ratios are those to
// the bound: memcpy of the same pages for the host device, and for others the same
// bytes in one copy, which is what the bus gives.
type DeviceCopies struct {
	PageBytes      int64   `json:"page_bytes"`
	UpBytesPerS    float64 `json:"up_bytes_per_s"`   // from registered host memory to a pool
	DownBytesPerS  float64 `json:"down_bytes_per_s"` // back
	OnBytesPerS    float64 `json:"on_bytes_per_s"`   // between two pools
	MemcpyPerS     float64 `json:"memcpy_bytes_per_s"`
	BusUpPerS      float64 `json:"bus_up_bytes_per_s,omitempty"`
	BusDownPerS    float64 `json:"bus_down_bytes_per_s,omitempty"`
	WholeOnPerS    float64 `json:"whole_on_bytes_per_s,omitempty"` // between two pools in one copy
	UpRatio        float64 `json:"up_ratio"`
	DownRatio      float64 `json:"down_ratio"`
	OnRatio        float64 `json:"on_ratio"`
	WrongPages     int64   `json:"wrong_pages"`                         // after the way up and down
	ChecksumsPerS  float64 `json:"page_sum_bytes_per_s"`                // sums of pages computed on the device
	HostSumsPerS   float64 `json:"host_page_sum_bytes_per_s,omitempty"` // the same of pages in registered host memory
	WrongChecksums int64   `json:"wrong_checksums"`
}

// DeviceReport is the answer of "bench device".
type DeviceReport struct {
	Driver     string         `json:"driver"`
	Device     string         `json:"device"`
	BatchBytes int64          `json:"batch_bytes"`
	Copies     []DeviceCopies `json:"copies"`
}

// hostDriver is the device whose memory is that of the machine.
const hostDriver = "host"

// devicePages are the page sizes measured.
var devicePages = []int64{16 << 10, 64 << 10, 256 << 10, 2 << 20}

// Device measures batches of page copies between the host and a device, beside
// copies of the same pages by this process, alternating.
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
	cfg    *DeviceConfig
	plain  *host.Device // memory of this process that can be registered
	memory gpu.Mem
	host   gpu.Mem // the same, registered with the device
	pools  [2]gpu.Mem
	sums   gpu.Mem
	stream gpu.Stream
	rng    *rand.Rand
	bus    bool // copies cross one: its bound is a copy in one piece
}

func (b *deviceBench) open() (err error) {
	b.rng = rand.New(rand.NewPCG(5, 6))
	bytes := b.cfg.Bytes
	if b.plain, err = host.Open(host.Config{MemoryBytes: 3 * bytes}); err != nil {
		return err
	}
	if b.memory, err = b.plain.Alloc(2*bytes, gpu.Private); err != nil {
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
			return fmt.Errorf("pool of %s on the device: %w", units.FormatBytes(bytes), err)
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
	if b.plain != nil {
		errs = append(errs, b.plain.Close())
	}
	return errors.Join(errs...)
}

// batch is pages of from, in random order, to places of to in order.
func (b *deviceBench) batch(to, from gpu.Addr, page int64) []gpu.Copy {
	batch := make([]gpu.Copy, 0, b.cfg.Bytes/page)
	for i, p := range b.rng.Perm(int(b.cfg.Bytes / page)) {
		batch = append(batch, gpu.Copy{Dst: to + gpu.Addr(int64(i)*page), Src: from + gpu.Addr(int64(p)*page), Bytes: page})
	}
	return batch
}

func (b *deviceBench) timed(ctx context.Context, work func() error) (time.Duration, error) {
	start := time.Now()
	err := errors.Join(work(), gpu.Sync(ctx, b.stream))
	return time.Since(start), err
}

// measure has pages of one length copied, each round with others beside it.
func (b *deviceBench) measure(ctx context.Context, page int64, step func()) (DeviceCopies, error) {
	c := DeviceCopies{PageBytes: page}
	best := func(rate *float64, took time.Duration) {
		*rate = max(*rate, float64(b.cfg.Bytes/page*page)/took.Seconds())
	}
	back := b.host.Addr() + gpu.Addr(b.cfg.Bytes)
	whole := func(to, from gpu.Addr) []gpu.Copy { return []gpu.Copy{{Dst: to, Src: from, Bytes: b.cfg.Bytes}} }
	for range b.cfg.Rounds {
		up, down := b.batch(b.pools[0].Addr(), b.host.Addr(), page), b.batch(back, b.pools[0].Addr(), page)
		work := []timedBatch{{&c.UpBytesPerS, up}, {&c.DownBytesPerS, down}, {&c.OnBytesPerS, b.batch(b.pools[1].Addr(), b.pools[0].Addr(), page)}}
		if b.bus { // first: the pages that are copied after it are looked at
			work = append([]timedBatch{{&c.BusUpPerS, whole(b.pools[0].Addr(), b.host.Addr())}, {&c.BusDownPerS, whole(back, b.pools[0].Addr())},
				{&c.WholeOnPerS, whole(b.pools[1].Addr(), b.pools[0].Addr())}}, work...)
		}
		for _, x := range work {
			took, err := b.timed(ctx, func() error { return b.stream.Copy(x.batch) })
			if err != nil {
				return c, fmt.Errorf("copy pages of %s: %w", units.FormatBytes(page), err)
			}
			best(x.rate, took)
		}
		c.WrongPages += b.wrong(up, down)
		best(&c.MemcpyPerS, b.memcpy(down))
		sums := []timedBatch{{&c.ChecksumsPerS, up}}
		if b.bus {
			there := slices.Clone(up)
			for i := range there {
				there[i].Dst = there[i].Src
			}
			sums = append(sums, timedBatch{&c.HostSumsPerS, there})
		}
		for _, x := range sums {
			if err := b.sum(ctx, &c, x, best); err != nil {
				return c, err
			}
		}
		step()
	}
	c.UpRatio, c.DownRatio, c.OnRatio = c.UpBytesPerS/c.MemcpyPerS, c.DownBytesPerS/c.MemcpyPerS, c.OnBytesPerS/c.MemcpyPerS
	if b.bus {
		c.UpRatio, c.DownRatio, c.OnRatio = c.UpBytesPerS/c.BusUpPerS, c.DownBytesPerS/c.BusDownPerS, c.OnBytesPerS/c.WholeOnPerS
	}
	return c, nil
}

// timedBatch is copies and the rate that they set.
type timedBatch struct {
	rate  *float64
	batch []gpu.Copy
}

// wrong counts the pages that are not the same after the way up and down.
func (b *deviceBench) wrong(up, down []gpu.Copy) (n int64) {
	memory := b.memory.Bytes()
	for _, d := range down {
		u := up[int64(d.Src-b.pools[0].Addr())/d.Bytes] // page i of the pool came with entry i
		if !bytes.Equal(memory[d.Dst-b.host.Addr():][:d.Bytes], memory[u.Src-b.host.Addr():][:u.Bytes]) {
			n++
		}
	}
	return n
}

// memcpy copies as many pages by the CPU, from and to as random places.
func (b *deviceBench) memcpy(down []gpu.Copy) time.Duration {
	src, dst := b.memory.Bytes()[:b.cfg.Bytes], b.memory.Bytes()[b.cfg.Bytes:]
	start := time.Now()
	for _, x := range down {
		copy(dst[x.Dst-b.host.Addr()-gpu.Addr(b.cfg.Bytes):][:x.Bytes], src[x.Src-b.pools[0].Addr():][:x.Bytes])
	}
	return time.Since(start)
}

// sum has the device sum the destinations of a batch, and compares a few with what the CPU finds at their sources.
func (b *deviceBench) sum(ctx context.Context, c *DeviceCopies, pages timedBatch, best func(*float64, time.Duration)) error {
	k := gpu.PageSum{Bytes: c.PageBytes, Out: b.sums.Addr()}
	for _, x := range pages.batch {
		k.Pages = append(k.Pages, x.Dst)
	}
	took, err := b.timed(ctx, func() error { return b.stream.Launch(&k) })
	if err != nil {
		return fmt.Errorf("sum pages of %s: %w", units.FormatBytes(c.PageBytes), err)
	}
	best(pages.rate, took)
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
	rows := []report.Row{report.NewRow("device", r.Device, fmt.Sprintf("%s, batches of %s, pages in random order", r.Driver, units.FormatBytes(r.BatchBytes)))}
	for _, c := range r.Copies {
		rows = append(rows,
			report.NewRow("pages of "+units.FormatBytes(c.PageBytes), "up "+report.FormatRate(c.UpBytesPerS)+"  down "+report.FormatRate(c.DownBytesPerS)+"  on it "+report.FormatRate(c.OnBytesPerS),
				fmt.Sprintf("%s, %s and %s of %s, %s; %d wrong; sums %s, %d wrong", report.FormatRatio(c.UpRatio), report.FormatRatio(c.DownRatio), report.FormatRatio(c.OnRatio), c.bound(), report.FormatTarget(min(c.UpRatio, c.DownRatio, c.OnRatio) >= .9, "at least 0.90"),
					c.WrongPages, report.FormatRate(c.ChecksumsPerS), c.WrongChecksums)))
	}
	return rows
}

// bound says what the ratios are to.
func (c *DeviceCopies) bound() string {
	if c.BusUpPerS == 0 {
		return "memcpy's " + report.FormatRate(c.MemcpyPerS)
	}
	return fmt.Sprintf("one copy's %s, %s and %s", report.FormatRate(c.BusUpPerS), report.FormatRate(c.BusDownPerS), report.FormatRate(c.WholeOnPerS))
}

// Err implements Report.
func (r *DeviceReport) Err() error {
	for _, c := range r.Copies {
		if c.WrongPages > 0 {
			return fmt.Errorf("%d pages of %s came back with other bytes", c.WrongPages, units.FormatBytes(c.PageBytes))
		}
		if c.WrongChecksums > 0 {
			return fmt.Errorf("%d wrong checksums of pages of %s", c.WrongChecksums, units.FormatBytes(c.PageBytes))
		}
	}
	return nil
}
