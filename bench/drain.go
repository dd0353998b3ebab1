package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
)

// DrainConfig describes "bench drain".
type DrainConfig struct {
	PageBytes int64
	Bytes     int64 // that only the drained node holds, most of them on its disk
	Limit     int64 // bytes a second
	Node      harness.NodeConfig
	TempDir   string
	Progress  report.Progress
}

// Load beside a drain: so little that it does not copy by itself what the drain is to
// copy.
const (
	drainLoadEvery = 10 * time.Millisecond
	drainBefore    = 2 * time.Second // of load, to compare with
	drainRAM       = 256 << 20       // of each node: the rest of the pages is on disk
	drainWithin    = 10 * time.Minute
	drainSlowest   = 0.5 // of the limit: no busy machine, but something that holds the drain up
)

// Drain empties one of three daemons while a client of another one fetches its blocks,
// stops it, and checks every byte of what it had at the others.
func Drain(ctx context.Context, cfg DrainConfig) (_ *DrainReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 3*cfg.Bytes)
	if err != nil {
		return nil, err
	}
	// Each byte is written, copied and read again.
	told := func(phase, done int64) {
		if cfg.Progress != nil {
			cfg.Progress(phase*cfg.Bytes+min(done, cfg.Bytes), 3*cfg.Bytes)
		}
	}
	b := &transfer{cfg: &TransferConfig{PageBytes: cfg.PageBytes, Bytes: cfg.Bytes}, filled: func(bytes int64) { told(0, bytes) }}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()
	node := cfg.Node
	node.RAM, node.NVMe, node.HBM = drainRAM, cfg.Bytes*5/4+64<<20, 0
	first := ""
	for i := range 3 {
		if err := b.start(ctx, node, filepath.Join(work.Dir, harness.NodeName(i)), append([]string{"--http-listen", "off"}, harness.MemberArgs(i, first)...)); err != nil {
			return nil, err
		}
		first = b.daemons[0].Ready("peers")
	}
	source := b.daemons[1]
	if b.writer, err = workload.OpenClient(ctx, client.Config{Socket: source.Socket(), Engine: "bench", StagingBytes: 16 << 20}); err != nil {
		return nil, err
	}
	if b.reader, err = workload.OpenClient(ctx, client.Config{Socket: b.daemons[0].Socket(), Engine: "bench"}); err != nil {
		return nil, err
	}
	for _, d := range b.daemons {
		if err := harness.AwaitGrown(ctx, d.Socket()); err != nil {
			return nil, err
		}
	}
	if err := b.fill(ctx); err != nil {
		return nil, err
	}
	load := startDrainLoad(ctx, b)
	defer load.stop()
	timer := time.NewTimer(drainBefore)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	rep := &DrainReport{Bytes: cfg.Bytes, BandwidthLimit: cfg.Limit}
	before := load.so()
	if err := rep.drain(ctx, b, cfg.Limit, func(copied int64) { told(1, copied) }); err != nil {
		return nil, err
	}
	during := load.stop()
	rep.FailedFetches, rep.Fetches = during.failed, during.fetches
	rep.HitRateDrop = before.rate() - drainTally{during.fetches - before.fetches, during.failed - before.failed}.rate()
	if err := b.writer.Close(); err != nil {
		return nil, err
	}
	b.writer = nil
	if err := harness.StopDaemon(ctx, source); err != nil {
		return nil, err
	}
	b.daemons = slices.Delete(b.daemons, 1, 2)
	return rep, rep.audit(ctx, b, func(read int64) { told(2, read) })
}

// drain carries the drain out and measures its bandwidth.
func (r *DrainReport) drain(ctx context.Context, b *transfer, limit int64, told func(copied int64)) error {
	adminClient, err := admin.Open(client.Config{Socket: b.daemons[0].Socket()})
	if err != nil {
		return err
	}
	defer adminClient.Close() //nolint:errcheck // only asked
	type mark struct {
		at    time.Time
		bytes uint64
	}
	var marks []mark
	o := admin.PlanOptions{NodeBytesPerSecond: limit, Deadline: drainWithin}
	start := time.Now()
	last, err := adminClient.Drain(ctx, harness.NodeName(1), o, false, func(_ *admin.Proposal, p *admin.PlanStatus) {
		if p == nil || p.CopiedBytes == 0 || len(marks) > 0 && marks[len(marks)-1].bytes == p.CopiedBytes {
			return
		}
		marks = append(marks, mark{time.Now(), p.CopiedBytes})
		told(int64(p.CopiedBytes)) //nolint:gosec // bytes of a machine
	})
	if err != nil {
		return err
	}
	if last == nil || last.State != "done" {
		return fmt.Errorf("the drain did not end well: %+v: %w", last, paging.ErrUnavailable)
	}
	r.Seconds, r.Copied = time.Since(start).Seconds(), int64(last.CopiedBytes) //nolint:gosec // bytes of a machine
	// The last one is seen when the drain has settled, some time after the last byte.
	if n := len(marks) - 1; n > 1 {
		if took := marks[n-1].at.Sub(marks[0].at).Seconds(); took > 0 {
			r.Bandwidth = float64(marks[n-1].bytes-marks[0].bytes) / took
		}
	}
	return nil
}

// audit fetches all blocks from the nodes that are left, and counts what is not there.
func (r *DrainReport) audit(ctx context.Context, b *transfer, told func(read int64)) error {
	read := int64(0)
	for names := range slices.Chunk(b.names, int(max(1, transferCall/b.cfg.PageBytes/2))) {
		lease, err := b.reader.Fetch(ctx, client.FetchRequest{Namespace: b.ns, Hashes: names, Mode: client.ModeSet, Timeout: workload.FetchTime})
		if err != nil {
			return err
		}
		if short := int64(len(names) - lease.Rows); short > 0 || len(lease.Misses) > 0 {
			for _, s := range lease.Misses {
				r.LostBlocks += int64(s.Count)
			}
			if err := lease.Release(ctx); err != nil {
				return err
			}
			continue
		}
		if err := b.check(ctx, lease, names); err != nil {
			return err
		}
		read += int64(len(names)) * b.cfg.PageBytes
		told(read)
	}
	r.WrongPages = b.wrong
	return nil
}

// drainTally counts fetches of the load.
type drainTally struct{ fetches, failed int64 }

func (t drainTally) rate() float64 {
	if t.fetches == 0 {
		return 1
	}
	return 1 - float64(t.failed)/float64(t.fetches)
}

// drainLoad fetches blocks one by one at the reader's node.
type drainLoad struct {
	cancel context.CancelFunc
	loop   sync.WaitGroup
	mu     sync.Mutex
	tally  drainTally
}

func startDrainLoad(ctx context.Context, b *transfer) *drainLoad {
	l := &drainLoad{}
	ctx, l.cancel = context.WithCancel(ctx)
	l.loop.Go(func() { // owner: the workload; exit: stop
		tick := time.NewTicker(drainLoadEvery)
		defer tick.Stop()
		for i := 0; ; i++ {
			select {
			case <-ctx.Done():
				return
			case <-tick.C:
			}
			name := b.names[i*7919%len(b.names)] // spread over all of them
			lease, err := b.reader.Fetch(ctx, client.FetchRequest{Namespace: b.ns, Hashes: []paging.BlockHash{name}, Mode: client.ModeSet, Timeout: workload.FetchTime})
			if ctx.Err() != nil {
				if err == nil {
					_ = lease.Release(context.WithoutCancel(ctx)) // the run has ended
				}
				return
			}
			bad := err != nil || len(lease.Misses) > 0
			if err == nil {
				bad = lease.Release(ctx) != nil || bad
			}
			l.mu.Lock()
			l.tally.fetches++
			if bad {
				l.tally.failed++
			}
			l.mu.Unlock()
		}
	})
	return l
}

func (l *drainLoad) so() drainTally {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.tally
}

// stop ends the load. Idempotent.
func (l *drainLoad) stop() drainTally {
	l.cancel()
	l.loop.Wait()
	return l.so()
}

// DrainReport is the answer of "bench drain".
type DrainReport struct {
	Bytes          int64   `json:"bytes"`  // that only the node held
	Copied         int64   `json:"copied"` // by the drain; the load copied the rest before
	Seconds        float64 `json:"seconds"`
	Fetches        int64   `json:"fetches"` // of the load
	FailedFetches  int64   `json:"failed_fetches"`
	HitRateDrop    float64 `json:"hit_rate_drop"` // while it was drained, against before
	Bandwidth      float64 `json:"bandwidth"`     // bytes a second, while it copied
	BandwidthLimit int64   `json:"bandwidth_limit"`
	LostBlocks     int64   `json:"lost_blocks"` // that the others have not when it is stopped
	WrongPages     int64   `json:"wrong_pages"`
}

// Rows implements Report.
func (r *DrainReport) Rows() []report.Row {
	part := r.Bandwidth / float64(r.BandwidthLimit)
	return []report.Row{
		report.NewRow("drained", units.FormatBytes(r.Bytes), fmt.Sprintf("%s copied in %.1f s", units.FormatBytes(r.Copied), r.Seconds)),
		report.NewRow("bandwidth", report.FormatRate(r.Bandwidth), fmt.Sprintf("%s of the limit of %s; %s", report.FormatRatio(part), report.FormatRate(float64(r.BandwidthLimit)), report.FormatTarget(part >= .95 && part <= 1.05, ".95 to 1.05"))),
		report.NewRow("failed fetches", fmt.Sprint(r.FailedFetches), fmt.Sprintf("of %d, must be 0; hit rate lower by %s, %s", r.Fetches, report.FormatFraction(r.HitRateDrop), report.FormatTarget(r.HitRateDrop <= .01, "at most .01"))),
		report.NewRow("lost blocks", fmt.Sprint(r.LostBlocks), fmt.Sprintf("%d wrong pages, when it was stopped", r.WrongPages)),
	}
}

// Err implements Report. It is about what must never be: a fetch that fails, which is also all
// that lowers the hit rate, a byte that is lost or wrong, a limit that is not kept. A goal that
// is missed, as may happen where others compute, is in Rows beside the goal.
func (r *DrainReport) Err() error {
	var errs []error
	if r.FailedFetches > 0 {
		errs = append(errs, fmt.Errorf("%d of %d fetches failed while the node was drained", r.FailedFetches, r.Fetches))
	}
	if r.LostBlocks > 0 || r.WrongPages > 0 {
		errs = append(errs, fmt.Errorf("%d blocks are lost and %d pages wrong after the node was stopped", r.LostBlocks, r.WrongPages))
	}
	if r.BandwidthLimit > 0 && r.Bandwidth > 1.05*float64(r.BandwidthLimit) {
		errs = append(errs, fmt.Errorf("%s, more than 1.05 times the limit of %s", report.FormatRate(r.Bandwidth), report.FormatRate(float64(r.BandwidthLimit))))
	}
	if r.Bandwidth > 0 && r.Bandwidth < drainSlowest*float64(r.BandwidthLimit) {
		errs = append(errs, fmt.Errorf("%s, less than half of the limit of %s: what holds the drain up?", report.FormatRate(r.Bandwidth), report.FormatRate(float64(r.BandwidthLimit))))
	}
	return errors.Join(errs...)
}
