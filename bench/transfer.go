package bench

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/units"
)

// TransferConfig describes "bench remote" and "bench stream".
type TransferConfig struct {
	PageBytes int64
	Bytes     int64 // of a round
	Rounds    int
	Node      harness.NodeConfig
	TempDir   string
	Progress  report.Progress
}

// transferCall is the most that one Fetch asks for: what an engine waits for at
// once.
const transferCall = 64 << 20

// Remote measures the pages of another daemon through a client's Fetch, in place
// at the end, against a plain TCP copy that checks what it gets, alternating.
func Remote(ctx context.Context, cfg TransferConfig) (*TransferReport, error) {
	r, err := transferRun(ctx, &cfg, (*transfer).openPair)
	if err != nil {
		return nil, err
	}
	r.leastRatio, r.mostCPU = .9, 1.25
	return r, nil
}

// openPair starts two nodes of one cluster, and a reader at the second.
func (b *transfer) openPair(ctx context.Context, dir string) error {
	// A quarter of the budget is kept for staging, and some of the rest is slack.
	node := b.cfg.Node
	node.RAM = max(localRAM, 2*b.cfg.Bytes)
	// A node of a cluster has a disk. At the source all pages are on it from the start:
	// to write them when they are read again is no part of a transfer. At the reader's,
	// none has a reason to be.
	node.NVMe, node.HBM = b.cfg.Bytes*5/4+64<<20, 0
	for i, name := range []string{"a", "b"} {
		args := []string{"--http-listen", "off", "--flush-after", "24h"}
		at := "127.0.0.1"
		if b.link != nil {
			var err error
			if node.Program, err = b.link.Program(i, b.cfg.Node.Program); err != nil {
				return err
			}
			at = b.link.Address(i)
			args = append(args, "--insecure")
		}
		args = append(args, "--peer-listen", at+":0", "--gossip-listen", at+":0")
		if i == 0 {
			args = append(args, "--bootstrap")
		} else {
			args = append(args, "--join", b.daemons[0].Ready("peers"))
			node.NVMe = 64 << 20
		}
		if err := b.start(ctx, node, filepath.Join(dir, name), args); err != nil {
			return err
		}
	}
	var err error
	b.reader, err = workload.OpenClient(ctx, client.Config{Socket: b.daemons[1].Socket(), Engine: "bench"})
	b.pair = true
	return err
}

// Stream measures the pages of a daemon through the Fetch of a client that is not
// co-located: a gRPC stream into private memory.
func Stream(ctx context.Context, cfg TransferConfig) (*TransferReport, error) {
	r, err := transferRun(ctx, &cfg, (*transfer).openStream)
	if err != nil {
		return nil, err
	}
	r.leastRatio = .5
	return r, nil
}

// openStream starts a node, and a reader that is not on its machine.
func (b *transfer) openStream(ctx context.Context, dir string) error {
	node := b.cfg.Node
	node.RAM, node.NVMe, node.HBM = max(localRAM, 2*b.cfg.Bytes), 0, 0
	reader := client.Config{Engine: "bench", PrivateBytes: 2 * transferCall}
	args := []string{"--http-listen", "off", "--listen", "127.0.0.1:0"}
	if b.link != nil {
		var err error
		if node.Program, err = b.link.Program(0, b.cfg.Node.Program); err != nil {
			return err
		}
		args = []string{"--http-listen", "off", "--listen", b.link.Address(0) + ":0", "--insecure"}
		reader.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			return b.link.Dial(ctx, 1, network, address)
		}
	}
	if err := b.start(ctx, node, filepath.Join(dir, "a"), args); err != nil {
		return err
	}
	var err error
	reader.Address = b.daemons[0].Ready("listen")
	b.reader, err = workload.OpenClient(ctx, reader)
	return err
}

// transfer is one run. One goroutine uses it.
type transfer struct {
	cfg     *TransferConfig
	daemons []*harness.Daemon
	writer  *client.Client
	reader  *client.Client
	pair    bool // two nodes: what is written at the source is on its disk, and the reader's node drops what was fetched after each round
	ns      paging.NamespaceID
	content workload.Content
	names   []paging.BlockHash
	plain   *baseline.TCPCopy
	link    *harness.SlowLink // between source and reader; nil: loopback
	filled  func(bytes int64) // is told how much fill has written; nil: nobody

	took, plainTook, cpu, plainCPU time.Duration // of a round
	wrong                          int64
}

// transferOpen starts the nodes and the reader of a run in a directory.
type transferOpen func(b *transfer, ctx context.Context, dir string) error

// transferRun measures over loopback, then over a limited link.
func transferRun(ctx context.Context, cfg *TransferConfig, open transferOpen) (*TransferReport, error) {
	r, err := transferLocal(ctx, cfg, open)
	if err == nil {
		r.LimitedTransfer, err = runLimitedTransfer(ctx, *cfg, open)
	}
	return r, err
}

func transferLocal(ctx context.Context, cfg *TransferConfig, open transferOpen) (_ *TransferReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 2*cfg.Bytes)
	if err != nil {
		return nil, err
	}
	b := &transfer{cfg: cfg}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()
	if err := open(b, ctx, work.Dir); err != nil {
		return nil, err
	}
	if err := b.ready(ctx); err != nil {
		return nil, err
	}
	if b.plain, err = baseline.NewTCPCopy(ctx, b.content, cfg.PageBytes, int64(len(b.names))*cfg.PageBytes); err != nil {
		return nil, err
	}
	return b.measure(ctx)
}

// ready fills the first node, when all of them have their memory.
func (b *transfer) ready(ctx context.Context) (err error) {
	if b.writer, err = workload.OpenClient(ctx, client.Config{Socket: b.daemons[0].Socket(), Engine: "bench", StagingBytes: transferCall / 2}); err != nil {
		return err
	}
	for _, d := range b.daemons {
		if err := harness.AwaitGrown(ctx, d.Socket()); err != nil {
			return err
		}
	}
	return b.fill(ctx)
}

func (b *transfer) start(ctx context.Context, cfg harness.NodeConfig, dir string, args []string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	cfg.Dir = dir
	cfg.Args = append(args, cfg.Args...)
	d, err := harness.StartDaemon(ctx, cfg)
	if err != nil {
		return err
	}
	b.daemons = append(b.daemons, d)
	return nil
}

func (b *transfer) close(ctx context.Context) error {
	var errs []error
	for _, c := range []*client.Client{b.reader, b.writer} {
		if c != nil {
			errs = append(errs, c.Close())
		}
	}
	for _, d := range b.daemons {
		errs = append(errs, harness.StopDaemon(ctx, d))
	}
	if b.plain != nil {
		errs = append(errs, b.plain.Close())
	}
	return errors.Join(errs...)
}

// fill stores the pages of a round at the first node, and waits until the reader
// knows of them.
func (b *transfer) fill(ctx context.Context) error {
	layout := workload.NamespaceOf("transfer", 16, b.cfg.PageBytes)
	for _, c := range []*client.Client{b.writer, b.reader} {
		var err error
		if b.ns, err = c.RegisterNamespace(ctx, layout); err != nil {
			return err
		}
	}
	for i := range b.cfg.Bytes / b.cfg.PageBytes {
		b.names = append(b.names, workload.TraceBlock(uint64(i)))
	}
	outcomes, err := b.writer.WriteBlocks(ctx, client.ReserveRequest{Namespace: b.ns, Hashes: b.names, Timeout: workload.ReserveTime}, client.CommitOptions{Durable: b.pair},
		func(row, part int, dst []byte) error {
			b.content.Fill(dst, b.page(b.names[row], part))
			if b.filled != nil {
				b.filled(int64(row) * b.cfg.PageBytes)
			}
			return nil
		})
	if err != nil {
		return err
	}
	for i, o := range outcomes {
		if o != client.OutcomeCommitted {
			return fmt.Errorf("block %d: %v: %w", i, o, paging.ErrNoSpace)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, replicaPatience)
	defer cancel()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for {
		known, err := b.reader.Lookup(ctx, b.ns, b.names, 0)
		if err == nil && known.Usable == len(b.names) {
			return nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("the reader's node knows of %d of %d blocks: %w", known.Usable, len(b.names), errors.Join(err, ctx.Err()))
		}
	}
}

func (b *transfer) page(name paging.BlockHash, part int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: b.ns, Hash: name}, Part: part}
}

// iperfEvery is after how many rounds iperf3 has its second.
const iperfEvery = 3

// measure alternates the two copies. Figures are medians of rounds: what else the
// machine does meanwhile meets one side or the other, and not always the same.
func (b *transfer) measure(ctx context.Context) (*TransferReport, error) {
	step := report.Stepper(b.cfg.Progress, int64(b.cfg.Rounds+1))
	bytes := float64(len(b.names)) * float64(b.cfg.PageBytes)
	var rates, plainRates, ratios, cpus, cpuRatios, iperfs []float64
	for round := range b.cfg.Rounds + 1 {
		b.took, b.plainTook, b.cpu, b.plainCPU = 0, 0, 0, 0
		order := []func(context.Context) error{b.fetch, b.copyPlain}
		if round%2 == 1 {
			order[0], order[1] = order[1], order[0]
		}
		for _, do := range order {
			if err := do(ctx); err != nil {
				return nil, err
			}
		}
		step()
		if round == 0 { // it touched all memory
			continue
		}
		rates, plainRates = append(rates, bytes/b.took.Seconds()), append(plainRates, bytes/b.plainTook.Seconds())
		ratios = append(ratios, b.plainTook.Seconds()/b.took.Seconds())
		cpus, cpuRatios = append(cpus, b.cpu.Seconds()/bytes*1e9), append(cpuRatios, b.cpu.Seconds()/b.plainCPU.Seconds())
		if round%iperfEvery == 1 {
			rate, err := baseline.IPerfLoopback(ctx)
			if err != nil {
				return nil, err
			}
			iperfs = append(iperfs, rate)
		}
	}
	return &TransferReport{
		PageBytes: b.cfg.PageBytes, Bytes: int64(bytes) * int64(b.cfg.Rounds), Rounds: b.cfg.Rounds, WrongPages: b.wrong,
		BytesPerS: report.Median(rates), TCPVerifiedBytesPerS: report.Median(plainRates), IPerf3BytesPerS: report.Median(iperfs), RatioToTCP: report.Median(ratios),
		CPUSecondsPerGB: report.Median(cpus), CPURatio: report.Median(cpuRatios),
	}, nil
}

func (b *transfer) copyPlain(context.Context) error {
	cpu, start := harness.SelfCPU(), time.Now()
	if err := b.plain.Run(); err != nil {
		return err
	}
	b.plainTook += time.Since(start)
	b.plainCPU += harness.SelfCPU() - cpu
	return nil
}

// allCPU is the processor time of the daemons and of this process.
func (b *transfer) allCPU() (time.Duration, error) {
	sum := harness.SelfCPU()
	for _, d := range b.daemons {
		cpu, err := harness.ProcessCPU(d.PID())
		if err != nil {
			return 0, err
		}
		sum += cpu
	}
	return sum, nil
}

// callsInFlight is how many calls run at once where what they bring has room: an
// engine has more than one request that waits for pages.
const callsInFlight = 2

// fetch brings all pages over once. What is timed ends when the client has its
// leases; then every byte is checked.
func (b *transfer) fetch(ctx context.Context) error {
	perCall := int(max(1, transferCall/b.cfg.PageBytes))
	if !b.pair { // a stream fills private memory, which has room for so much at once
		for names := range slices.Chunk(b.names, perCall) {
			if err := b.fetchCalls(ctx, slices.Collect(slices.Chunk(names, max(1, perCall/callsInFlight)))); err != nil {
				return err
			}
		}
		return nil
	}
	if err := b.fetchCalls(ctx, slices.Collect(slices.Chunk(b.names, perCall))); err != nil {
		return err
	}
	outcomes, err := b.reader.Drop(ctx, b.ns, b.names)
	if err != nil {
		return err
	}
	for i, o := range outcomes {
		if o != client.ItemAccepted {
			return fmt.Errorf("drop of block %d: %v: %w", i, o, paging.ErrInvalid)
		}
	}
	return nil
}

// fetchCalls fetches with callsInFlight calls at once, and checks when all are done.
func (b *transfer) fetchCalls(ctx context.Context, calls [][]paging.BlockHash) error {
	cpu, err := b.allCPU()
	if err != nil {
		return err
	}
	leases, errs := make([]*client.Lease, len(calls)), make([]error, len(calls))
	var next atomic.Int64
	var running sync.WaitGroup
	start := time.Now()
	for range min(callsInFlight, len(calls)) {
		running.Go(func() { // owner: this call; exits with the last call
			for i := next.Add(1) - 1; i < int64(len(calls)); i = next.Add(1) - 1 {
				leases[i], errs[i] = b.reader.Fetch(ctx, client.FetchRequest{Namespace: b.ns, Hashes: calls[i], Mode: client.ModeSet, Timeout: workload.FetchTime})
			}
		})
	}
	running.Wait()
	b.took += time.Since(start)
	after, err := b.allCPU()
	b.cpu += after - cpu
	err = errors.Join(err, errors.Join(errs...))
	for i, lease := range leases {
		if lease != nil {
			err = errors.Join(err, b.check(ctx, lease, calls[i]))
		}
	}
	return err
}

// check compares every byte of a lease and releases it.
func (b *transfer) check(ctx context.Context, lease *client.Lease, names []paging.BlockHash) error {
	if len(lease.Misses) > 0 || lease.Rows != len(names) {
		return errors.Join(fmt.Errorf("%d of %d blocks came, the first shortfall: %+v: %w", lease.Rows, len(names), lease.Misses, paging.ErrUnavailable), lease.Release(ctx))
	}
	for row := range lease.Rows {
		v, ok := lease.Page(row, 0)
		if !ok || int64(len(v.Bytes())) != b.cfg.PageBytes || b.content.Check(v.Bytes(), b.page(names[row], 0)) >= 0 {
			b.wrong++
		}
		if ok {
			if err := v.Close(); err != nil {
				b.wrong++
			}
		}
	}
	return lease.Release(ctx)
}

// TransferReport is the answer of "bench remote" and "bench stream". The time
// ends with the client's lease; processor time is that of both ends. All figures and
// ratios are medians of rounds.
type TransferReport struct {
	PageBytes            int64   `json:"page_bytes"`
	Bytes                int64   `json:"bytes"` // in all rounds
	Rounds               int     `json:"rounds"`
	BytesPerS            float64 `json:"bytes_per_s"`
	TCPVerifiedBytesPerS float64 `json:"tcp_verified_bytes_per_s"` // plain TCP, XXH3 by 64 KiB
	IPerf3BytesPerS      float64 `json:"iperf3_bytes_per_s"`       // 0: not installed
	RatioToTCP           float64 `json:"ratio_to_tcp"`
	CPURatio             float64 `json:"cpu_ratio"`
	CPUSecondsPerGB      float64 `json:"cpu_s_per_gb"`
	WrongPages           int64   `json:"wrong_pages"`
	LimitedTransfer

	leastRatio, mostCPU float64 // goals; 0: none
}

// Rows implements Report.
func (r *TransferReport) Rows() []report.Row {
	cpu := ""
	if r.mostCPU > 0 {
		cpu = report.FormatTarget(r.CPURatio <= r.mostCPU, "at most "+report.FormatRatio(r.mostCPU))
	}
	rows := []report.Row{
		report.NewRow("workload", units.FormatBytes(r.Bytes), fmt.Sprintf("%d rounds, pages of %s, over loopback", r.Rounds, units.FormatBytes(r.PageBytes))),
		report.NewRow("fetched", report.FormatRate(r.BytesPerS), fmt.Sprintf("%.2f CPU s/GB at both ends", r.CPUSecondsPerGB)),
		report.NewRow("plain TCP and XXH3", report.FormatRate(r.TCPVerifiedBytesPerS), "alternating, in one process"),
	}
	if r.IPerf3BytesPerS > 0 {
		rows = append(rows, report.NewRow("iperf3", report.FormatRate(r.IPerf3BytesPerS), "cubic, nothing checked"))
	}
	rows = append(rows, []report.Row{
		report.NewRow("ratio to plain TCP", report.FormatRatio(r.RatioToTCP), report.FormatTarget(r.RatioToTCP >= r.leastRatio, "at least "+report.FormatRatio(r.leastRatio))),
		report.NewRow("CPU ratio", report.FormatRatio(r.CPURatio), cpu),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
	}...)
	if l := &r.LimitedTransfer; l.LimitedNotMeasured != "" {
		rows = append(rows, report.NewRow("over 5 Gbit/s", "not measured", l.LimitedNotMeasured))
	} else {
		rows = append(rows, report.NewRow("over 5 Gbit/s", report.FormatRate(l.LimitedBytesPerS), fmt.Sprintf("%s of iperf3's %s; %s", report.FormatRatio(l.LimitedRatioToIPerf3), report.FormatRate(l.LimitedIPerf3BytesPerS), report.FormatTarget(l.LimitedRatioToIPerf3 >= .95, "at least 0.95"))))
	}
	return rows
}

// Err implements Report.
func (r *TransferReport) Err() error {
	if r.WrongPages != 0 {
		return fmt.Errorf("%d wrong pages", r.WrongPages)
	}
	return nil
}
