package bench

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/paging/units"
)

// DirectoryConfig describes "bench directory".
type DirectoryConfig struct {
	Claims    int64 // preloaded
	More      int64 // claimed while the rate is measured, then released
	Sights    int   // claims of which it is measured when another node sees them
	Failovers int   // leaders killed
	// Within bounds the time until all nodes have applied what was claimed. 0: 30 s.
	Within   time.Duration
	Program  string // of the processes; empty: the running one
	TempDir  string
	Progress report.Progress
}

const DirectoryNodes = 3

// logBytesPerClaim is what a claim takes in the logs of one node, with room for
// what is written again after a restart.
const logBytesPerClaim = 40

// Directory runs a directory of three processes whose logs are synced at each
// commit, and measures it: see DirectoryReport.
func Directory(ctx context.Context, cfg DirectoryConfig) (_ *DirectoryReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, DirectoryNodes*logBytesPerClaim*(cfg.Claims+3*cfg.More))
	if err != nil {
		return nil, err
	}
	b := &directoryRun{cfg: &cfg, dir: work.Dir}
	defer func() { b.close(); err = errors.Join(err, work.Close()) }()
	for _, stage := range []func(context.Context) error{b.start, b.preload, b.measure, b.watch, b.failover} {
		if err := stage(ctx); err != nil {
			return nil, err
		}
	}
	return &b.rep, nil
}

// directoryRun is one run. One goroutine uses it.
type directoryRun struct {
	cfg   *DirectoryConfig
	dir   string
	nodes [DirectoryNodes]*replicaProcess
	held  [DirectoryNodes]int64
	empty [DirectoryNodes]int64 // heap before there were claims
	rep   DirectoryReport
}

func (b *directoryRun) total() (n int64) {
	for _, held := range b.held {
		n += held
	}
	return n
}

func (b *directoryRun) step(done int64) {
	if b.cfg.Progress != nil {
		b.cfg.Progress(done, 6)
	}
}

// replicaProcess is one process and the pipes to it. One order at a time.
type replicaProcess struct {
	cmd         *exec.Cmd
	in          io.WriteCloser
	out         *bufio.Scanner
	log         *os.File
	exited      chan struct{}
	address     string
	incarnation int
}

func (b *directoryRun) launch(i int) error {
	old := b.nodes[i]
	p := &replicaProcess{exited: make(chan struct{}), incarnation: 1}
	if old != nil {
		p.incarnation = old.incarnation + 1
	}
	program := b.cfg.Program
	if program == "" {
		var err error
		if program, err = os.Executable(); err != nil {
			return fmt.Errorf("find the kvtier program: %w", err)
		}
	}
	dir := filepath.Join(b.dir, strconv.Itoa(i+1))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	var err error
	if p.log, err = os.OpenFile(filepath.Join(dir, "log.txt"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600); err != nil {
		return err
	}
	p.cmd = exec.Command(program, "bench", "directory-replica", "--node", strconv.Itoa(i+1), "--dir", filepath.Join(dir, "raft"),
		"--incarnation", strconv.Itoa(p.incarnation), "--held", strconv.FormatInt(b.held[i], 10),
		"--max-claims", strconv.FormatInt(2*(b.cfg.Claims+b.cfg.More)+1<<20, 10))
	// Each process is a node and has its share of the cores, as it has its own machine
	// elsewhere: with more threads than cores a pause is mostly the others' time slices.
	p.cmd.Env = append(harness.CleanEnv(os.Environ()), fmt.Sprintf("GOMAXPROCS=%d", max(1, runtime.NumCPU()/DirectoryNodes)))
	p.cmd.Stderr = p.log
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if p.in, err = p.cmd.StdinPipe(); err != nil {
		return err
	}
	// A pipe of our own: the one of exec is closed by Wait, perhaps before the
	// last answer was read.
	r, w, err := os.Pipe()
	if err != nil {
		return err
	}
	p.cmd.Stdout = w
	if err := harness.Launch(p.cmd, func(error) { close(p.exited) }); err != nil {
		return errors.Join(fmt.Errorf("start %s: %w", program, err), r.Close(), w.Close(), p.log.Close())
	}
	b.nodes[i] = p
	p.out = bufio.NewScanner(r)
	if err := w.Close(); err != nil {
		return err
	}
	a, err := p.answer()
	p.address = a.Address
	return err
}

// answer reads one answer. It ends with the process at the latest.
func (p *replicaProcess) answer() (a answer, err error) {
	if !p.out.Scan() {
		tail, _ := os.ReadFile(p.log.Name())
		return a, fmt.Errorf("a process of the directory ended: %w\n%s", errors.Join(p.out.Err(), io.ErrUnexpectedEOF), tail[max(0, len(tail)-2000):])
	}
	if err := json.Unmarshal(p.out.Bytes(), &a); err != nil {
		return a, err
	}
	if a.Error != "" {
		err = errors.New(a.Error)
	}
	return a, err
}

func (p *replicaProcess) do(o *order) (answer, error) {
	b, err := json.Marshal(o)
	if err == nil {
		_, err = p.in.Write(append(b, '\n'))
	}
	if err != nil {
		return answer{}, fmt.Errorf("order to a process of the directory: %w", err)
	}
	a, err := p.answer()
	if err != nil {
		err = fmt.Errorf("%s: %w", o.Do, err)
	}
	return a, err
}

func (p *replicaProcess) kill() {
	_ = p.cmd.Process.Kill() // gone already is what is wanted
	<-p.exited
	p.in.Close()
	p.log.Close()
}

func (b *directoryRun) close() {
	for _, p := range b.nodes {
		if p != nil {
			p.kill()
		}
	}
}

// all gives each node an order at the same time, and returns their answers.
func (b *directoryRun) all(ctx context.Context, order func(i int) *order) ([]answer, error) {
	answers := make([]answer, len(b.nodes))
	errs := make([]error, len(b.nodes))
	stop := context.AfterFunc(ctx, func() { // what they wait for ends with them
		for _, p := range b.nodes {
			_ = p.cmd.Process.Kill()
		}
	})
	defer stop()
	var wait sync.WaitGroup
	for i, p := range b.nodes {
		if o := order(i); o != nil {
			wait.Go(func() { answers[i], errs[i] = p.do(o) })
		}
	}
	wait.Wait()
	return answers, errors.Join(errors.Join(errs...), ctx.Err())
}

func same(o order) func(int) *order { return func(int) *order { return &o } }

func (b *directoryRun) tellAddresses(ctx context.Context) error {
	at := map[int]string{}
	for i, p := range b.nodes {
		at[i+1] = p.address
	}
	_, err := b.all(ctx, same(order{Do: "peers", Addresses: at}))
	return err
}

// start makes a cluster of three voters.
func (b *directoryRun) start(ctx context.Context) error {
	for i := range b.nodes {
		if err := b.launch(i); err != nil {
			return err
		}
	}
	if err := b.tellAddresses(ctx); err != nil {
		return err
	}
	for _, o := range []order{{Do: "open"}, {Do: "ready"}} {
		if _, err := b.all(ctx, same(o)); err != nil {
			return err
		}
	}
	if err := b.voters(ctx); err != nil {
		return err
	}
	memory, err := b.all(ctx, same(order{Do: "memory"}))
	for i, a := range memory {
		b.empty[i] = a.HeapBytes
	}
	b.step(1)
	return err
}

const votersWithin = 20 * time.Second

// voters waits until all three vote.
func (b *directoryRun) voters(ctx context.Context) error {
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(votersWithin); ; {
		answers, err := b.all(ctx, same(order{Do: "leader"}))
		if err != nil {
			return err
		}
		agree := 0
		for _, a := range answers {
			if a.Leader == answers[0].Leader && a.Leader > 0 && a.Count == DirectoryNodes {
				agree++
			}
		}
		if agree == DirectoryNodes {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("no %d voters within %v", DirectoryNodes, votersWithin)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// claim lets each node claim its share of n blocks, or release it, and returns
// the time until all nodes have applied all.
func (b *directoryRun) claim(ctx context.Context, n int64) (time.Duration, error) {
	do, share := "claim", func(i int) int64 { return n/DirectoryNodes + min(1, max(0, n%DirectoryNodes-int64(i))) }
	if n < 0 {
		do, n = "release", -n
	}
	answers, err := b.all(ctx, func(i int) *order { return &order{Do: do, Count: share(i)} })
	if err != nil {
		return 0, err
	}
	first := answers[0].From
	for i, a := range answers {
		b.held[i] = a.Count
		first = min(first, a.From)
	}
	answers, err = b.all(ctx, same(order{Do: "await", Count: b.total(), Within: b.cfg.Within}))
	var last int64
	for _, a := range answers {
		last = max(last, a.To)
		if err != nil {
			b.rep.WrongClaims += max(a.Count-b.total(), b.total()-a.Count)
		}
	}
	if err != nil && b.rep.WrongClaims > 0 && ctx.Err() == nil {
		err = nil // the report tells
	}
	return time.Duration(last - first), err
}

func (b *directoryRun) preload(ctx context.Context) error {
	took, err := b.claim(ctx, b.cfg.Claims)
	if err != nil {
		return err
	}
	b.rep.Preloaded, b.rep.PreloadS = b.cfg.Claims, took.Seconds()
	b.step(2)
	return nil
}

// measure takes memory, the rate of claims, the pauses meanwhile, and lookups, and
// releases what was claimed for it.
func (b *directoryRun) measure(ctx context.Context) error {
	if _, err := b.nodes[0].do(&order{Do: "settle"}); err != nil {
		return err
	}
	memory, err := b.all(ctx, same(order{Do: "memory"})) // and the pauses from now on
	if err != nil {
		return err
	}
	for i, a := range memory {
		b.rep.HeapBytes = max(b.rep.HeapBytes, a.HeapBytes)
		b.rep.BytesPerClaim = max(b.rep.BytesPerClaim, float64(a.HeapBytes-b.empty[i])/float64(max(1, a.Count)))
	}
	took, err := b.claim(ctx, b.cfg.More)
	if err != nil {
		return err
	}
	b.rep.Claimed, b.rep.ClaimsPerS = b.cfg.More, float64(b.cfg.More)/took.Seconds()
	paused, err := b.all(ctx, same(order{Do: "memory"}))
	if err != nil {
		return err
	}
	for _, a := range paused {
		b.rep.GCPauseUS = worse(b.rep.GCPauseUS, a.Pauses)
		b.rep.GCStoppingUS = worse(b.rep.GCStoppingUS, a.Stopping)
		b.rep.LateUS = worse(b.rep.LateUS, a.Late)
		b.rep.ApplyBusyMS = max(b.rep.ApplyBusyMS, a.Apply.Seconds()*1e3)
	}
	for i, p := range b.nodes { // one after another: each alone on the machine
		a, err := p.do(&order{Do: "lookup", Held: b.held[:]})
		if err != nil {
			return err
		}
		b.rep.WrongClaims += a.Count
		if i == 0 || a.Latency[0].P50 > b.rep.Lookup512US.P50 {
			b.rep.Lookup512US = a.Latency[0]
		}
	}
	if _, err := b.claim(ctx, -b.cfg.More); err != nil {
		return err
	}
	b.step(3)
	return b.save(ctx)
}

// save lets all nodes claim and release at a tenth of the rate that they reach, one after
// another of which writes snapshots all the time: how long do commands wait there, and how
// long on another node, which writes none? At the full rate three processes keep this
// machine busy, and a command waits for a processor.
func (b *directoryRun) save(ctx context.Context) error {
	if b.rep.WrongClaims > 0 { // no number of claims is reached any more
		return nil
	}
	paced := order{Do: "pace", Count: max(DirectoryNodes, int64(b.rep.ClaimsPerS/10)) / DirectoryNodes}
	for i, p := range b.nodes {
		if _, err := p.do(&order{Do: "save"}); err != nil {
			return err
		}
		applied, err := b.all(ctx, same(paced))
		if err != nil {
			return err
		}
		saved, err := p.do(&order{Do: "saved"})
		if err != nil {
			return err
		}
		b.rep.Snapshots += saved.Count
		b.rep.ApplyStallMS = max(b.rep.ApplyStallMS, applied[i].Apply.Seconds()*1e3)
		b.rep.ApplyMS = max(b.rep.ApplyMS, applied[(i+1)%DirectoryNodes].Apply.Seconds()*1e3)
	}
	b.step(4)
	_, err := b.all(ctx, same(order{Do: "await", Count: b.total(), Within: b.cfg.Within}))
	return err
}

// worse has the larger of each quantile.
func worse(a, b report.Quantiles) report.Quantiles {
	return report.Quantiles{P50: max(a.P50, b.P50), P95: max(a.P95, b.P95), P99: max(a.P99, b.P99), Max: max(a.Max, b.Max)}
}

// watch measures the time from a claim on one node to its sight on another.
func (b *directoryRun) watch(ctx context.Context) error {
	var took report.Latency
	for n := range b.cfg.Sights {
		from, to := n%DirectoryNodes, (n+1+n/DirectoryNodes%2)%DirectoryNodes
		key := b.held[from]
		answers, err := b.all(ctx, func(i int) *order {
			switch i {
			case from:
				return &order{Do: "put"}
			case to:
				return &order{Do: "see", Node: from + 1, Key: key}
			}
			return nil
		})
		if err != nil {
			return err
		}
		b.held[from]++
		took.Add(time.Duration(answers[to].To - answers[from].From))
	}
	b.rep.VisibleMS = millis(took.Quantiles())
	b.step(5)
	return nil
}

// millis makes microseconds milliseconds.
func millis(q report.Quantiles) report.Quantiles {
	return report.Quantiles{P50: q.P50 / 1e3, P95: q.P95 / 1e3, P99: q.P99 / 1e3, Max: q.Max / 1e3}
}

// failover kills leaders, and measures the time until a claim of another node is
// committed. Each comes back and catches up before the next one goes.
func (b *directoryRun) failover(ctx context.Context) error {
	var took report.Latency
	for range b.cfg.Failovers {
		a, err := b.nodes[0].do(&order{Do: "leader"})
		if err != nil {
			return err
		}
		if a.Leader < 1 || a.Leader > DirectoryNodes {
			return errors.New("the directory has no leader")
		}
		leader := a.Leader - 1
		other := (leader + 1) % DirectoryNodes
		killed := time.Now()
		b.nodes[leader].kill()
		if a, err = b.nodes[other].do(&order{Do: "put"}); err != nil {
			return err
		}
		b.held[other]++
		took.Add(time.Duration(a.To - killed.UnixNano()))
		if err := b.restart(ctx, leader); err != nil {
			return err
		}
	}
	b.rep.FailoverMS = millis(took.Quantiles()).Max
	b.rep.Failovers = b.cfg.Failovers
	b.step(6)
	return nil
}

func (b *directoryRun) restart(ctx context.Context, i int) error {
	if err := b.launch(i); err != nil {
		return err
	}
	if err := b.tellAddresses(ctx); err != nil {
		return err
	}
	for _, o := range []order{{Do: "open"}, {Do: "ready"}} {
		if _, err := b.nodes[i].do(&o); err != nil {
			return err
		}
	}
	answers, err := b.all(ctx, same(order{Do: "await", Count: b.total(), Within: b.cfg.Within}))
	if err != nil && ctx.Err() == nil {
		for _, a := range answers {
			b.rep.WrongClaims += max(a.Count-b.total(), b.total()-a.Count)
		}
		if b.rep.WrongClaims > 0 {
			return nil // the report tells
		}
	}
	return errors.Join(err, b.voters(ctx))
}

// DirectoryReport is the answer of "bench directory": three processes on this
// machine, every commit synced to the logs of two of them.
type DirectoryReport struct {
	Preloaded     int64            `json:"preloaded"` // claims
	PreloadS      float64          `json:"preload_s"`
	Claimed       int64            `json:"claimed"`         // more, while the rate was measured
	ClaimsPerS    float64          `json:"claims_per_s"`    // until all three have applied all
	Lookup512US   report.Quantiles `json:"lookup512_us"`    // 512 random present blocks, of the slowest node
	BytesPerClaim float64          `json:"bytes_per_claim"` // of heap, of the largest node, with the preloaded claims
	HeapBytes     int64            `json:"heap_bytes"`      // all of it
	// The longest that a command waited for the state and took to be applied, on the worst
	// node. At the full rate, and at a tenth of it: on the node that writes snapshots all
	// the time, and on one that writes none, in the same seconds.
	ApplyBusyMS  float64          `json:"apply_busy_ms"`
	ApplyStallMS float64          `json:"apply_stall_ms"`
	ApplyMS      float64          `json:"apply_ms"`
	Snapshots    int64            `json:"snapshots"`   // written meanwhile
	VisibleMS    report.Quantiles `json:"visible_ms"`  // claim on one node to sight on another, in milliseconds
	FailoverMS   float64          `json:"failover_ms"` // kill of the leader to a commit elsewhere, the worst, in milliseconds
	Failovers    int              `json:"failovers"`   // leaders killed
	// While claims are made, of the worst node. A pause is mostly the time until the
	// last thread has stopped, and a thread stops when the machine lets it run: three
	// processes that keep two cores busy wait for each other's time slices.
	GCPauseUS    report.Quantiles `json:"gc_pause_us"`
	GCStoppingUS report.Quantiles `json:"gc_stopping_us"` // of these, until all threads had stopped
	LateUS       report.Quantiles `json:"late_us"`        // by how much a thread that sleeps 5 ms sleeps too long, beside them
	WrongClaims  int64            `json:"wrong_claims"`   // missing, or there although they were released
}

// Rows implements Report.
func (r *DirectoryReport) Rows() []report.Row {
	ms := func(q report.Quantiles) string {
		return report.Quantiles{P50: q.P50 * 1e3, P95: q.P95 * 1e3, P99: q.P99 * 1e3, Max: q.Max * 1e3}.String()
	}
	return []report.Row{
		report.NewRow("claims preloaded", fmt.Sprint(r.Preloaded), fmt.Sprintf("in %.1f s", r.PreloadS)),
		report.NewRow("claims a second", fmt.Sprintf("%.0f", r.ClaimsPerS), fmt.Sprintf("%d more, applied by all three; %s", r.Claimed, report.FormatTarget(r.ClaimsPerS >= 300_000, "at least 300000"))),
		report.NewRow("lookup of 512", r.Lookup512US.String(), "random present blocks; "+report.FormatTarget(r.Lookup512US.P50 <= 100, "p50 at most 100 us")),
		report.NewRow("memory per claim", fmt.Sprintf("%.1f B", r.BytesPerClaim), fmt.Sprintf("of a heap of %s with those preloaded; %s", units.FormatBytes(r.HeapBytes), report.FormatTarget(r.BytesPerClaim <= 64, "at most 64 B, and 400 MiB for 5 M"))),
		report.NewRow("longest Apply during snapshots", fmt.Sprintf("%.1f ms", r.ApplyStallMS),
			fmt.Sprintf("%d of them, at a tenth of that rate; %.1f ms on a node beside it that writes none; %s", r.Snapshots, r.ApplyMS, report.FormatTarget(r.ApplyStallMS < 10, "below 10 ms"))),
		report.NewRow("longest Apply at the full rate", fmt.Sprintf("%.1f ms", r.ApplyBusyMS), "no snapshots; three processes share this machine's processors"),
		report.NewRow("visible elsewhere", ms(r.VisibleMS), report.FormatTarget(r.VisibleMS.P99 <= 50, "p99 at most 50 ms")),
		report.NewRow("leader killed", fmt.Sprintf("%.0f ms", r.FailoverMS), fmt.Sprintf("to a commit, the worst of %d; %s", r.Failovers, report.FormatTarget(r.FailoverMS <= 2000, "at most 2 s"))),
		report.NewRow("pauses of the collector", fmt.Sprintf("p50 %s  p99 %s  max %s", report.FormatMicros(r.GCPauseUS.P50), report.FormatMicros(r.GCPauseUS.P99), report.FormatMicros(r.GCPauseUS.Max)), report.FormatTarget(r.GCPauseUS.P99 < 1000, "p99 below 1 ms")),
		report.NewRow("of these, until all threads stopped", r.GCStoppingUS.String(), "those that the machine does not run meanwhile stop late"),
		report.NewRow("a thread that only sleeps is late by", r.LateUS.String(), "the machine's share of a pause"),
		report.NewRow("wrong claims", fmt.Sprint(r.WrongClaims), "must be 0"),
	}
}

// Err implements Report.
func (r *DirectoryReport) Err() error {
	if r.WrongClaims != 0 {
		return fmt.Errorf("%d wrong claims", r.WrongClaims)
	}
	return nil
}
