package bench

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"time"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
)

// LocalConfig describes "bench local".
type LocalConfig struct {
	PageBytes int64
	Chains    int // of 64 blocks, all resident
	Calls     int // of each kind
	Seed      uint64
	Node      harness.NodeConfig // its Dir, RAM and NVMe are set by the workload
	TempDir   string
	Progress  func(done, total int64)
}

const (
	fetchPages   = 64
	localRAM     = 256 << 20
	localWarm    = 200 // calls that are not counted
	localVerify  = 64  // every so many calls all pages of the fetch are checked
	redisRepeats = 30
)

// Local measures the fetch of 64 resident pages against an empty call of the
// same kind on the same socket, alternating, on the attachment stream and as
// unary calls. Releases go one-way outside the timed region.
func Local(ctx context.Context, cfg LocalConfig) (_ *LocalReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 0)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()
	cfg.Node.Dir, cfg.Node.NVMe = work.Dir, 0
	// A quarter of the budget is kept for staging, and some of the rest is slack.
	cfg.Node.RAM = max(localRAM, int64(cfg.Chains)*fetchPages*slotBytes(cfg.PageBytes)*3/2)
	cfg.Node.Args = append([]string{"--http-listen", "off"}, cfg.Node.Args...)
	d, err := harness.StartDaemon(ctx, cfg.Node)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, harness.StopDaemon(ctx, d)) }()
	idle, err := d.PrivateBytes()
	if err != nil {
		return nil, err
	}
	l := &local{cfg: &cfg, rng: rand.New(rand.NewPCG(cfg.Seed, 0))}
	defer l.close()
	if err := l.open(ctx, d.Socket()); err != nil {
		return nil, err
	}
	if err := harness.AwaitGrown(ctx, d.Socket()); err != nil {
		return nil, err
	}
	if err := l.fill(ctx); err != nil {
		return nil, err
	}
	before, err := copiedBytes(ctx, d.Socket())
	if err != nil {
		return nil, err
	}
	if err := l.measure(ctx); err != nil {
		return nil, err
	}
	after, err := copiedBytes(ctx, d.Socket())
	if err != nil {
		return nil, err
	}
	rep := l.report()
	rep.BytesCopied, rep.IdleBytes = after-before, idle
	return rep, l.redis(ctx, work.Dir, rep)
}

// slotBytes is the room that a page takes: whole units of memory.
func slotBytes(pageBytes int64) int64 {
	return (pageBytes + paging.UnitBytes - 1) / paging.UnitBytes * paging.UnitBytes
}

// local is one run.
type local struct {
	cfg     *LocalConfig
	rng     *rand.Rand
	stream  *client.Client
	unary   *client.Client
	ns      paging.NamespaceID
	content workload.Content
	chains  [][]paging.BlockHash
	maps    workload.SharedReadOnly

	fetch, empty, unaryFetch, unaryEmpty, release report.Latency
	wrong                                         int64
}

func (l *local) open(ctx context.Context, socket string) (err error) {
	l.content = workload.Content{Seed: l.cfg.Seed}
	if l.stream, err = workload.OpenClient(ctx, client.Config{Socket: socket, Engine: "bench-stream"}); err != nil {
		return err
	}
	if l.unary, err = workload.OpenClient(ctx, client.Config{Socket: socket, Engine: "bench-unary", UnaryCalls: true}); err != nil {
		return err
	}
	ns := workload.NamespaceOf("local", 16, l.cfg.PageBytes)
	if l.ns, err = l.stream.RegisterNamespace(ctx, ns); err != nil {
		return err
	}
	_, err = l.unary.RegisterNamespace(ctx, ns)
	return err
}

func (l *local) close() {
	for _, c := range []*client.Client{l.stream, l.unary} {
		if c != nil {
			c.Close() //nolint:errcheck // the workload is over
		}
	}
}

// fill makes every chain resident.
func (l *local) fill(ctx context.Context) error {
	for i := range l.cfg.Chains {
		names := make([]paging.BlockHash, fetchPages)
		for j := range names {
			names[j] = workload.TraceBlock(uint64(i*fetchPages + j))
		}
		l.chains = append(l.chains, names)
		outcomes, err := l.stream.WriteBlocks(ctx, client.ReserveRequest{Namespace: l.ns, Hashes: names}, client.CommitOptions{},
			func(row, part int, dst []byte) error {
				l.content.Fill(dst, l.page(names[row], part))
				return nil
			})
		if err != nil {
			return fmt.Errorf("store chain %d: %w", i, err)
		}
		for _, o := range outcomes {
			if !o.Stored() {
				return fmt.Errorf("store chain %d: %v: %w", i, o, paging.ErrNoSpace)
			}
		}
	}
	return nil
}

// copyCounters count the bytes of pages that the node copied: to a client that is
// not co-located, from disk, from staging.
var copyCounters = []string{"kvtier_server_read_page_bytes_total", `kvtier_tier_transfer_bytes_total{dst="ram",src="nvme"}`, "kvtier_tier_committed_bytes_total"}

func copiedBytes(ctx context.Context, socket string) (int64, error) {
	return harness.SumOfCounters(ctx, socket, copyCounters...)
}

func (l *local) page(name paging.BlockHash, part int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: l.ns, Hash: name}, Part: part}
}

// measure alternates the four calls; which comes first changes with each round,
// so that neither side always finds the caches as the other left them.
func (l *local) measure(ctx context.Context) error {
	steps := []func(context.Context, int) error{
		func(ctx context.Context, i int) error { return l.timedFetch(ctx, l.stream, &l.fetch, i) },
		func(ctx context.Context, _ int) error { return l.timedEmpty(ctx, l.stream, &l.empty) },
		func(ctx context.Context, i int) error { return l.timedFetch(ctx, l.unary, &l.unaryFetch, i) },
		func(ctx context.Context, _ int) error { return l.timedEmpty(ctx, l.unary, &l.unaryEmpty) },
	}
	step := report.Stepper(l.cfg.Progress, int64(localWarm+l.cfg.Calls))
	for i := range localWarm + l.cfg.Calls {
		if i == localWarm {
			for _, times := range []*report.Latency{&l.fetch, &l.empty, &l.unaryFetch, &l.unaryEmpty, &l.release} {
				times.Reset()
			}
		}
		for s := range steps {
			if err := steps[(s+i)%len(steps)](ctx, i); err != nil {
				return err
			}
		}
		step()
	}
	return nil
}

func (l *local) timedFetch(ctx context.Context, c *client.Client, times *report.Latency, i int) error {
	names := l.chains[l.rng.IntN(len(l.chains))]
	start := time.Now()
	lease, err := c.Fetch(ctx, client.FetchRequest{Namespace: l.ns, Hashes: names})
	took := time.Since(start)
	if err != nil {
		return err
	}
	if lease.Usable != fetchPages {
		return fmt.Errorf("%d of %d resident blocks granted: %w", lease.Usable, fetchPages, paging.ErrNotFound)
	}
	times.Add(took)
	if err := l.look(lease, names, i%localVerify == 0); err != nil {
		return err
	}
	start = time.Now()
	lease.ReleaseAsync()
	l.release.Add(time.Since(start))
	return nil
}

// look opens every view and asserts that it lies in the mapping; if asked, it
// also reads every byte.
func (l *local) look(lease *client.Lease, names []paging.BlockHash, whole bool) error {
	for row, name := range names {
		view, ok := lease.Page(row, 0)
		if !ok {
			return fmt.Errorf("no view of block %d: %w", row, lease.Err())
		}
		inside, err := l.maps.Holds(view.Bytes())
		if err != nil {
			return err
		}
		if !inside {
			return fmt.Errorf("the view of block %d does not lie in shared memory: it was copied: %w", row, paging.ErrInvalid)
		}
		if whole && l.content.Check(view.Bytes(), l.page(name, 0)) >= 0 {
			l.wrong++
		}
		if err := view.Close(); err != nil {
			return err
		}
	}
	return nil
}

func (l *local) timedEmpty(ctx context.Context, c *client.Client, times *report.Latency) error {
	start := time.Now()
	if err := c.Renew(ctx, 0); err != nil {
		return err
	}
	times.Add(time.Since(start))
	return nil
}

func (l *local) report() *LocalReport {
	r := &LocalReport{
		PageBytes: l.cfg.PageBytes, ResidentBlocks: l.cfg.Chains * fetchPages, Calls: l.cfg.Calls,
		Fetch64US: l.fetch.Quantiles(), EmptyCallUS: l.empty.Quantiles(),
		UnaryFetch64US: l.unaryFetch.Quantiles(), UnaryEmptyCallUS: l.unaryEmpty.Quantiles(),
		ReleaseUS: l.release.Quantiles(), WrongPages: l.wrong,
	}
	r.Ratio = r.Fetch64US.P50 / r.EmptyCallUS.P50
	r.UnaryRatio = r.UnaryFetch64US.P50 / r.UnaryEmptyCallUS.P50
	return r
}

// redisChains bounds what is stored in redis: enough that it does not serve from
// the processor's cache.
const redisChains = 16

// redis measures GETs of the same bytes at the best of several depths. A machine
// without redis-server leaves the figure out.
func (l *local) redis(ctx context.Context, dir string, rep *LocalReport) error {
	chains := l.chains[:min(redisChains, len(l.chains))]
	r, err := baseline.StartRedis(ctx, dir, int64(len(chains)*fetchPages)*l.cfg.PageBytes*2+64<<20)
	if errors.Is(err, exec.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer r.Close()
	page := make([]byte, l.cfg.PageBytes)
	for _, names := range chains {
		for _, name := range names {
			l.content.Fill(page, l.page(name, 0))
			if err := r.Set(name[:], page); err != nil {
				return fmt.Errorf("store in redis: %w", err)
			}
		}
	}
	dst := make([]byte, fetchPages*l.cfg.PageBytes)
	for _, depth := range []int{1, 4, 8, 16, 64} {
		q, err := l.redisGets(ctx, r, chains, dst, depth)
		if err != nil {
			return fmt.Errorf("redis GET: %w", err)
		}
		if rep.RedisGet64US == nil || q.P50 < rep.RedisGet64US.P50 {
			rep.RedisGet64US, rep.RedisDepth = &q, depth
		}
	}
	return nil
}

func (l *local) redisGets(ctx context.Context, r *baseline.Redis, chains [][]paging.BlockHash, dst []byte, depth int) (report.Quantiles, error) {
	var times report.Latency
	for i := range redisRepeats {
		if ctx.Err() != nil {
			return report.Quantiles{}, ctx.Err()
		}
		names := chains[i%len(chains)]
		keys := make([][]byte, len(names))
		for j := range names {
			keys[j] = names[j][:]
		}
		start := time.Now()
		if err := r.Get(keys, dst, depth); err != nil {
			return report.Quantiles{}, err
		}
		times.Add(time.Since(start))
		for j, name := range names {
			if l.content.Check(dst[int64(j)*l.cfg.PageBytes:][:l.cfg.PageBytes], l.page(name, 0)) >= 0 {
				return report.Quantiles{}, fmt.Errorf("value of key %d: %w", j, paging.ErrCorrupt)
			}
		}
	}
	return times.Quantiles(), nil
}

// LocalReport is the answer of "bench local".
type LocalReport struct {
	PageBytes        int64             `json:"page_bytes"`
	ResidentBlocks   int               `json:"resident_blocks"`
	Calls            int               `json:"calls"` // of each kind
	Fetch64US        report.Quantiles  `json:"fetch64_us"`
	EmptyCallUS      report.Quantiles  `json:"empty_call_us"`
	Ratio            float64           `json:"ratio"`
	UnaryFetch64US   report.Quantiles  `json:"unary_fetch64_us"`
	UnaryEmptyCallUS report.Quantiles  `json:"unary_empty_call_us"`
	UnaryRatio       float64           `json:"unary_ratio"`
	ReleaseUS        report.Quantiles  `json:"release_us"` // the client's one-way call
	BytesCopied      int64             `json:"bytes_copied"`
	WrongPages       int64             `json:"wrong_pages"`
	IdleBytes        int64             `json:"idle_bytes"` // memory of the node beside its arenas, before the first client
	RedisGet64US     *report.Quantiles `json:"redis_get64_us,omitempty"`
	RedisDepth       int               `json:"redis_depth,omitempty"` // pipelined GETs, the best of several
}

// Rows implements Report.
func (r *LocalReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("workload", fmt.Sprintf("64 pages of %s", units.FormatBytes(r.PageBytes)), fmt.Sprintf("%d resident blocks, %d calls of each kind, alternating", r.ResidentBlocks, r.Calls)),
		report.NewRow("fetch, stream", r.Fetch64US.String(), ""),
		report.NewRow("empty call, stream", r.EmptyCallUS.String(), ""),
		report.NewRow("ratio", report.FormatRatio(r.Ratio), report.FormatTarget(r.Ratio <= 1.3, "at most 1.30")),
		report.NewRow("fetch, unary", r.UnaryFetch64US.String(), ""),
		report.NewRow("empty call, unary", r.UnaryEmptyCallUS.String(), ""),
		report.NewRow("ratio", report.FormatRatio(r.UnaryRatio), report.FormatTarget(r.UnaryRatio <= 1.3, "at most 1.30")),
		report.NewRow("release, one-way", r.ReleaseUS.String(), "outside the timed region"),
		report.NewRow("bytes copied", fmt.Sprint(r.BytesCopied), "must be 0"),
		report.NewRow("idle node", units.FormatBytes(r.IdleBytes), "of memory beside its arenas, "+report.FormatTarget(r.IdleBytes <= 100<<20, "at most 100 MiB")),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
	}
	if r.RedisGet64US != nil {
		rows = append(rows, report.NewRow("redis GET, same bytes", r.RedisGet64US.String(),
			fmt.Sprintf("%.0f times the fetch; %d GETs in a pipeline", r.RedisGet64US.P50/r.Fetch64US.P50, r.RedisDepth)))
	} else {
		rows = append(rows, report.NewRow("redis GET, same bytes", "not measured", "redis-server is not installed"))
	}
	return rows
}

// Err implements Report.
func (r *LocalReport) Err() error {
	if r.BytesCopied != 0 || r.WrongPages != 0 {
		return fmt.Errorf("%d bytes copied, %d wrong pages: both must be 0", r.BytesCopied, r.WrongPages)
	}
	return nil
}
