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
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
)

// DirectoryConfig configures "kvtier-bench directory".
type DirectoryConfig struct {
	Claims             int64 // claims to preload
	ExtraClaims        int64 // claims added to measure throughput, then released
	PropagationSamples int   // samples of propagation delay
	Failovers          int   // number of leader kills
	FullBudget         int64 // claim budget of the stage that overfills the directory
	// ApplyTimeout limits the wait for all nodes to apply the claims. The default is 30 s.
	ApplyTimeout   time.Duration
	Program        string // kvtier binary
	ReplicaProgram string // kvtier-bench binary; defaults to the current executable
	TempDir        string
	Progress       report.Progress
}

// DirectoryNodes is the number of Raft replicas in the directory benchmark.
const DirectoryNodes = 3

// logBytesPerClaim estimates a claim's size in one node's Raft log, including rewrites after a
// restart.
const logBytesPerClaim = 170

// Directory measures a three-process Raft directory that syncs every commit. The directory stores
// claims, which are records that a node holds a run of blocks. Each replica is a child process that takes
// commands over a pipe; see directory_replica.go.
func Directory(ctx context.Context, cfg DirectoryConfig) (_ *DirectoryReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, DirectoryNodes*logBytesPerClaim*(cfg.Claims+3*cfg.ExtraClaims))
	if err != nil {
		return nil, err
	}

	b := &directoryRun{cfg: &cfg, dir: work.Dir}
	defer func() {
		b.close()
		err = errors.Join(err, work.Close())
	}()

	stages := []func(context.Context) error{
		b.start,
		b.preload,
		b.measureThroughput,
		b.measurePropagation,
		b.measureFailover,
	}
	if cfg.FullBudget > 0 {
		stages = append(stages, b.measureFullDirectory)
	}
	for _, stage := range stages {
		if err := stage(ctx); err != nil {
			return nil, err
		}
	}
	return &b.rep, nil
}

// directoryRun holds the state of one Directory run.
type directoryRun struct {
	cfg         *DirectoryConfig
	dir         string
	nodes       [DirectoryNodes]*replicaProcess
	claimCounts [DirectoryNodes]int64 // claims made by each node
	baseHeap    [DirectoryNodes]int64 // heap bytes before preloading
	rep         DirectoryReport
}

// totalClaims returns the number of claims that every replica should have.
func (b *directoryRun) totalClaims() (n int64) {
	for _, count := range b.claimCounts {
		n += count
	}
	return n
}

// directorySteps is the number of progress steps.
const directorySteps = 7

func (b *directoryRun) reportProgress(done int64) {
	if b.cfg.Progress != nil {
		b.cfg.Progress(done, directorySteps)
	}
}

// replicaProcess controls a replica over pipes, one request at a time.
type replicaProcess struct {
	cmd         *exec.Cmd
	in          io.WriteCloser
	out         *bufio.Scanner
	log         *os.File
	exited      chan struct{}
	address     string
	incarnation int
}

// launch starts or restarts the process of replica i and reads its peer address.
func (b *directoryRun) launch(i int) error {
	// A restarted replica gets the next incarnation. It also gets its claim count, from which it
	// regenerates the keys that it has claimed.
	old := b.nodes[i]
	proc := &replicaProcess{exited: make(chan struct{}), incarnation: 1}
	if old != nil {
		proc.incarnation = old.incarnation + 1
	}

	program := b.cfg.ReplicaProgram
	if program == "" {
		var err error
		if program, err = os.Executable(); err != nil {
			return fmt.Errorf("locate the kvtier-bench binary: %w", err)
		}
	}

	dir := filepath.Join(b.dir, strconv.Itoa(i+1))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	var err error
	logPath := filepath.Join(dir, "log.txt")
	if proc.log, err = os.OpenFile(logPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600); err != nil {
		return err
	}

	proc.cmd = exec.Command(program, "directory-replica",
		"--node", strconv.Itoa(i+1),
		"--dir", filepath.Join(dir, "raft"),
		"--incarnation", strconv.Itoa(proc.incarnation),
		"--held", strconv.FormatInt(b.claimCounts[i], 10),
		"--max-claims", strconv.FormatInt(2*(b.cfg.Claims+b.cfg.ExtraClaims)+1<<20, 10),
	)

	// Divide the cores between the replicas. With more threads than cores, pauses would mostly
	// measure the other replicas' time slices.
	proc.cmd.Env = append(harness.CleanEnv(os.Environ()),
		fmt.Sprintf("GOMAXPROCS=%d", max(1, runtime.NumCPU()/DirectoryNodes)))
	proc.cmd.Stderr = proc.log
	proc.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if proc.in, err = proc.cmd.StdinPipe(); err != nil {
		return err
	}

	// Avoid StdoutPipe, which Wait may close before the last response is read.
	stdoutReader, stdoutWriter, err := os.Pipe()
	if err != nil {
		return err
	}

	proc.cmd.Stdout = stdoutWriter
	if err := harness.Launch(proc.cmd, func(error) { close(proc.exited) }); err != nil {
		startErr := fmt.Errorf("start %s: %w", program, err)
		return errors.Join(startErr, stdoutReader.Close(), stdoutWriter.Close(), proc.log.Close())
	}

	// Record the process first, so that close kills it on any later error. Closing this process's
	// write end lets reads see EOF when the replica exits.
	b.nodes[i] = proc
	proc.out = bufio.NewScanner(stdoutReader)
	if err := stdoutWriter.Close(); err != nil {
		return err
	}

	resp, err := proc.readResponse()
	proc.address = resp.Address
	return err
}

// readResponse blocks until the replica responds or exits.
func (p *replicaProcess) readResponse() (resp replicaResponse, err error) {
	if !p.out.Scan() {
		tail, _ := os.ReadFile(p.log.Name())
		return resp, fmt.Errorf("directory replica exited: %w\n%s",
			errors.Join(p.out.Err(), io.ErrUnexpectedEOF), tail[max(0, len(tail)-2000):])
	}

	if err := json.Unmarshal(p.out.Bytes(), &resp); err != nil {
		return resp, err
	}
	if resp.Error != "" {
		err = errors.New(resp.Error)
	}
	return resp, err
}

// call sends a request and waits for the response.
func (p *replicaProcess) call(req *replicaRequest) (replicaResponse, error) {
	b, err := json.Marshal(req)
	if err == nil {
		_, err = p.in.Write(append(b, '\n'))
	}
	if err != nil {
		return replicaResponse{}, fmt.Errorf("send request to directory replica: %w", err)
	}

	resp, err := p.readResponse()
	if err != nil {
		err = fmt.Errorf("%s: %w", req.Op, err)
	}
	return resp, err
}

func (p *replicaProcess) kill() {
	_ = p.cmd.Process.Kill() // it may have exited already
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

// callAll sends requests to all nodes concurrently, skipping nodes whose request is nil.
func (b *directoryRun) callAll(ctx context.Context, requestFor func(i int) *replicaRequest) ([]replicaResponse, error) {
	responses := make([]replicaResponse, len(b.nodes))
	errs := make([]error, len(b.nodes))

	// Pipe reads ignore ctx, so unblock them by killing the replicas.
	stop := context.AfterFunc(ctx, func() {
		for _, p := range b.nodes {
			_ = p.cmd.Process.Kill()
		}
	})
	defer stop()

	var wg sync.WaitGroup
	for i, p := range b.nodes {
		if req := requestFor(i); req != nil {
			wg.Go(func() { responses[i], errs[i] = p.call(req) })
		}
	}
	wg.Wait()
	return responses, errors.Join(errors.Join(errs...), ctx.Err())
}

// broadcast returns an argument for callAll that sends req to every node.
func broadcast(req replicaRequest) func(int) *replicaRequest {
	return func(int) *replicaRequest { return &req }
}

// sendAddresses sends every replica the peer addresses of all replicas.
func (b *directoryRun) sendAddresses(ctx context.Context) error {
	addresses := map[int]string{}
	for i, p := range b.nodes {
		addresses[i+1] = p.address
	}
	_, err := b.callAll(ctx, broadcast(replicaRequest{Op: "peers", Addresses: addresses}))
	return err
}

// start forms a cluster of three voters.
func (b *directoryRun) start(ctx context.Context) error {
	for i := range b.nodes {
		if err := b.launch(i); err != nil {
			return err
		}
	}

	if err := b.sendAddresses(ctx); err != nil {
		return err
	}

	// Each replica now knows its peers. Open them all before waiting for any to become ready.
	for _, req := range []replicaRequest{{Op: "open"}, {Op: "ready"}} {
		if _, err := b.callAll(ctx, broadcast(req)); err != nil {
			return err
		}
	}

	if err := b.awaitVoters(ctx); err != nil {
		return err
	}

	// Record the heap of the empty directory, which is subtracted from the memory per claim.
	memory, err := b.callAll(ctx, broadcast(replicaRequest{Op: "memory"}))
	for i, resp := range memory {
		b.baseHeap[i] = resp.HeapBytes
	}
	b.reportProgress(1)
	return err
}

const votersTimeout = 20 * time.Second

// awaitVoters waits until all nodes are voters and agree on the leader.
func (b *directoryRun) awaitVoters(ctx context.Context) error {
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()

	for deadline := time.Now().Add(votersTimeout); ; {
		responses, err := b.callAll(ctx, broadcast(replicaRequest{Op: "leader"}))
		if err != nil {
			return err
		}

		// In a "leader" response, Count is the number of voters.
		agreeingNodes := 0
		for _, resp := range responses {
			if resp.Leader == responses[0].Leader && resp.Leader > 0 && resp.Count == DirectoryNodes {
				agreeingNodes++
			}
		}

		if agreeingNodes == DirectoryNodes {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("cluster did not reach %d voters within %v", DirectoryNodes, votersTimeout)
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// changeClaims adds n claims across the nodes, or releases -n if n is negative. It returns the time
// until every node has applied them.
func (b *directoryRun) changeClaims(ctx context.Context, n int64) (time.Duration, error) {
	// share divides the claims evenly, and gives the remainder to the first nodes.
	op := "claim"
	share := func(i int) int64 { return n/DirectoryNodes + min(1, max(0, n%DirectoryNodes-int64(i))) }
	if n < 0 {
		op = "release"
		n = -n
	}

	responses, err := b.callAll(ctx, func(i int) *replicaRequest { return &replicaRequest{Op: op, Count: share(i)} })
	if err != nil {
		return 0, err
	}

	// The time runs from the first node's start until the last node has applied every claim.
	startNanos := responses[0].StartNanos
	for i, resp := range responses {
		b.claimCounts[i] = resp.Count
		startNanos = min(startNanos, resp.StartNanos)
	}

	responses, err = b.callAll(ctx,
		broadcast(replicaRequest{Op: "await", Count: b.totalClaims(), Timeout: b.cfg.ApplyTimeout}))
	var endNanos int64
	for _, resp := range responses {
		endNanos = max(endNanos, resp.EndNanos)
		if err != nil {
			b.rep.WrongClaims += max(resp.Count-b.totalClaims(), b.totalClaims()-resp.Count)
		}
	}

	// A timeout with the wrong number of claims is a result to report, not a reason to abort the
	// run.
	if err != nil && b.rep.WrongClaims > 0 && ctx.Err() == nil {
		err = nil // reported as WrongClaims
	}
	return time.Duration(endNanos - startNanos), err
}

// preload adds the initial claims, so that the later stages run against a large directory.
func (b *directoryRun) preload(ctx context.Context) error {
	elapsed, err := b.changeClaims(ctx, b.cfg.Claims)
	if err != nil {
		return err
	}
	b.rep.PreloadedClaims = b.cfg.Claims
	b.rep.PreloadSeconds = elapsed.Seconds()
	b.reportProgress(2)
	return nil
}

// measureThroughput records memory use, claim throughput, GC pauses and lookup latency. It then
// releases the extra claims and runs measureSnapshotStalls.
func (b *directoryRun) measureThroughput(ctx context.Context) error {
	// Displace the preload's large log entries first, so that they do not count as directory
	// memory.
	if _, err := b.nodes[0].call(&replicaRequest{Op: "flush-log-cache"}); err != nil {
		return err
	}

	memory, err := b.callAll(ctx, broadcast(replicaRequest{Op: "memory"})) // also resets the pause statistics
	if err != nil {
		return err
	}

	for i, resp := range memory {
		b.rep.HeapBytes = max(b.rep.HeapBytes, resp.HeapBytes)
		b.rep.BytesPerClaim = max(
			b.rep.BytesPerClaim,
			float64(resp.HeapBytes-b.baseHeap[i])/float64(max(1, resp.Count)),
		)
	}

	// Add claims at full speed, and collect the pauses that occurred meanwhile.
	elapsed, err := b.changeClaims(ctx, b.cfg.ExtraClaims)
	if err != nil {
		return err
	}

	b.rep.AddedClaims, b.rep.ClaimsPerSecond = b.cfg.ExtraClaims, float64(b.cfg.ExtraClaims)/elapsed.Seconds()
	afterLoad, err := b.callAll(ctx, broadcast(replicaRequest{Op: "memory"}))
	if err != nil {
		return err
	}

	for _, resp := range afterLoad {
		b.rep.GCPauseUS = maxQuantiles(b.rep.GCPauseUS, resp.GCPauses)
		b.rep.GCStoppingUS = maxQuantiles(b.rep.GCStoppingUS, resp.GCStopping)
		b.rep.SchedulerDelayUS = maxQuantiles(b.rep.SchedulerDelayUS, resp.SchedulerDelay)
		b.rep.ApplyBusyMS = max(b.rep.ApplyBusyMS, resp.MaxApplyLatency.Seconds()*1e3)
	}

	// Run lookups on one node at a time to avoid CPU contention.
	for i, p := range b.nodes {
		resp, err := p.call(&replicaRequest{Op: "lookup", ClaimCounts: b.claimCounts[:]})
		if err != nil {
			return err
		}
		b.rep.WrongClaims += resp.Count // in a "lookup" response, the number of misses
		if i == 0 || resp.Latency[0].P50 > b.rep.Lookup512US.P50 {
			b.rep.Lookup512US = resp.Latency[0]
		}
	}

	if _, err := b.changeClaims(ctx, -b.cfg.ExtraClaims); err != nil {
		return err
	}
	b.reportProgress(3)
	return b.measureSnapshotStalls(ctx)
}

// measureSnapshotStalls compares apply latency on a node that writes snapshots continuously with a
// node that writes none. It runs at a tenth of peak throughput, because at the full rate CPU
// contention would dominate.
func (b *directoryRun) measureSnapshotStalls(ctx context.Context) error {
	if b.rep.WrongClaims > 0 { // the expected claim count is unreachable
		return nil
	}

	// Each node takes a turn at writing snapshots, and its neighbour serves as the baseline.
	paced := replicaRequest{Op: "pace", Count: max(DirectoryNodes, int64(b.rep.ClaimsPerSecond/10)) / DirectoryNodes}
	for i, p := range b.nodes {
		if _, err := p.call(&replicaRequest{Op: "start-snapshots"}); err != nil {
			return err
		}

		applied, err := b.callAll(ctx, broadcast(paced))
		if err != nil {
			return err
		}

		snapshots, err := p.call(&replicaRequest{Op: "stop-snapshots"})
		if err != nil {
			return err
		}

		b.rep.Snapshots += snapshots.Count
		b.rep.ApplyStallMS = max(b.rep.ApplyStallMS, applied[i].MaxApplyLatency.Seconds()*1e3)
		b.rep.ApplyMS = max(b.rep.ApplyMS, applied[(i+1)%DirectoryNodes].MaxApplyLatency.Seconds()*1e3)
	}

	b.reportProgress(4)
	_, err := b.callAll(
		ctx,
		broadcast(replicaRequest{Op: "await", Count: b.totalClaims(), Timeout: b.cfg.ApplyTimeout}),
	)
	return err
}

// maxQuantiles returns the element-wise maximum.
func maxQuantiles(a, b report.Quantiles) report.Quantiles {
	return report.Quantiles{
		P50: max(a.P50, b.P50),
		P95: max(a.P95, b.P95),
		P99: max(a.P99, b.P99),
		Max: max(a.Max, b.Max),
	}
}

// measurePropagation measures how long a claim takes to become visible on another node.
func (b *directoryRun) measurePropagation(ctx context.Context) error {
	var elapsed report.Latency
	for n := range b.cfg.PropagationSamples {
		// Cycle through all ordered pairs of nodes.
		from := n % DirectoryNodes
		to := (n + 1 + n/DirectoryNodes%2) % DirectoryNodes

		// All replicas run on one machine, so the timestamps of two of them can be subtracted.
		key := b.claimCounts[from]
		responses, err := b.callAll(ctx, func(i int) *replicaRequest {
			switch i {
			case from:
				return &replicaRequest{Op: "claim-one"}
			case to:
				return &replicaRequest{Op: "await-claim", Node: from + 1, Key: key}
			}
			return nil
		})
		if err != nil {
			return err
		}
		b.claimCounts[from]++
		elapsed.Add(time.Duration(responses[to].EndNanos - responses[from].StartNanos))
	}

	b.rep.VisibleMS = toMillis(elapsed.Quantiles())
	b.reportProgress(5)
	return nil
}

// toMillis converts quantiles from microseconds to milliseconds.
func toMillis(q report.Quantiles) report.Quantiles {
	return report.Quantiles{P50: q.P50 / 1e3, P95: q.P95 / 1e3, P99: q.P99 / 1e3, Max: q.Max / 1e3}
}

// measureFailover measures the time from killing the leader to the next commit. Each killed node
// restarts and catches up before the next kill.
func (b *directoryRun) measureFailover(ctx context.Context) error {
	var elapsed report.Latency
	for range b.cfg.Failovers {
		resp, err := b.nodes[0].call(&replicaRequest{Op: "leader"})
		if err != nil {
			return err
		}
		if resp.Leader < 1 || resp.Leader > DirectoryNodes {
			return errors.New("the directory has no leader")
		}

		// Kill the leader and have a survivor add a claim, which only commits after an election.
		leader := resp.Leader - 1
		other := (leader + 1) % DirectoryNodes
		killed := time.Now()
		b.nodes[leader].kill()
		if resp, err = b.nodes[other].call(&replicaRequest{Op: "claim-one"}); err != nil {
			return err
		}

		b.claimCounts[other]++
		elapsed.Add(time.Duration(resp.EndNanos - killed.UnixNano()))
		if err := b.restart(ctx, leader); err != nil {
			return err
		}
	}

	b.rep.FailoverMS = toMillis(elapsed.Quantiles()).Max
	b.rep.Failovers = b.cfg.Failovers
	b.reportProgress(6)
	return nil
}

// restart restarts replica i and waits until it has caught up and votes again.
func (b *directoryRun) restart(ctx context.Context, i int) error {
	if err := b.launch(i); err != nil {
		return err
	}

	// The new process listens on a new port, so every replica needs the addresses again.
	if err := b.sendAddresses(ctx); err != nil {
		return err
	}

	for _, req := range []replicaRequest{{Op: "open"}, {Op: "ready"}} {
		if _, err := b.nodes[i].call(&req); err != nil {
			return err
		}
	}

	// The restarted replica must end up with the same claims as the others.
	responses, err := b.callAll(ctx,
		broadcast(replicaRequest{Op: "await", Count: b.totalClaims(), Timeout: b.cfg.ApplyTimeout}))
	if err != nil && ctx.Err() == nil {
		for _, resp := range responses {
			b.rep.WrongClaims += max(resp.Count-b.totalClaims(), b.totalClaims()-resp.Count)
		}
		if b.rep.WrongClaims > 0 {
			return nil // reported as WrongClaims
		}
	}
	return errors.Join(err, b.awaitVoters(ctx))
}

// DirectoryReport is the result of "kvtier-bench directory".
type DirectoryReport struct {
	PreloadedClaims int64            `json:"preloaded"` // claims
	PreloadSeconds  float64          `json:"preload_s"`
	AddedClaims     int64            `json:"claimed"`         // claims in the throughput phase
	ClaimsPerSecond float64          `json:"claims_per_s"`    // applied on all nodes
	Lookup512US     report.Quantiles `json:"lookup512_us"`    // 512 random hits, slowest node
	BytesPerClaim   float64          `json:"bytes_per_claim"` // heap after preloading, largest node
	HeapBytes       int64            `json:"heap_bytes"`      // total heap
	// Maximum apply latency, including lock waits. ApplyBusyMS is measured at full throughput.
	// ApplyStallMS and ApplyMS are measured at a tenth of it, with and without concurrent
	// snapshots.
	ApplyBusyMS  float64          `json:"apply_busy_ms"`
	ApplyStallMS float64          `json:"apply_stall_ms"`
	ApplyMS      float64          `json:"apply_ms"`
	Snapshots    int64            `json:"snapshots"`   // snapshots written
	VisibleMS    report.Quantiles `json:"visible_ms"`  // propagation delay
	FailoverMS   float64          `json:"failover_ms"` // maximum time from leader kill to commit
	Failovers    int              `json:"failovers"`   // leaders killed
	// GC pauses under load on the worst node. With few cores, most of a pause is spent waiting for
	// descheduled threads to stop.
	GCPauseUS        report.Quantiles `json:"gc_pause_us"`
	GCStoppingUS     report.Quantiles `json:"gc_stopping_us"` // part of the pause spent stopping threads
	SchedulerDelayUS report.Quantiles `json:"late_us"`        // wakeup delay of a thread that sleeps 5 ms
	WrongClaims      int64            `json:"wrong_claims"`   // missing, or present after release

	// Time until another node finds a new prompt, in a directory with room and in a full one.
	PromptVisibleMS     report.Quantiles `json:"prompt_visible_ms"`
	FullPromptVisibleMS report.Quantiles `json:"full_prompt_visible_ms"`
	FullBudget          int64            `json:"full_budget"` // claims
}

// Rows implements Report.
func (r *DirectoryReport) Rows() []report.Row {
	formatMillis := func(q report.Quantiles) string {
		return report.Quantiles{P50: q.P50 * 1e3, P95: q.P95 * 1e3, P99: q.P99 * 1e3, Max: q.Max * 1e3}.String()
	}

	return []report.Row{
		report.NewRow("claims preloaded", fmt.Sprint(r.PreloadedClaims),
			fmt.Sprintf("in %.1f s; three replicas on loopback, plaintext, with room to spare", r.PreloadSeconds)),
		report.NewRow(
			"claims per second",
			fmt.Sprintf("%.0f", r.ClaimsPerSecond),
			fmt.Sprintf(
				"%d claims applied on all nodes; %s",
				r.AddedClaims,
				report.FormatTarget(
					r.ClaimsPerSecond*paging.RunBlocks >= 300_000,
					"at least 300000 blocks, in full runs",
				),
			),
		),
		report.NewRow("512-block lookup", r.Lookup512US.String(),
			"random hits; "+report.FormatTarget(r.Lookup512US.P50 <= 100, "p50 at most 100 us")),
		report.NewRow(
			"memory per claim",
			fmt.Sprintf("%.1f B", r.BytesPerClaim),
			fmt.Sprintf("%s heap after preloading; %s", units.FormatBytes(r.HeapBytes),
				report.FormatTarget(r.BytesPerClaim <= 8*paging.RunBlocks, "at most 8 B per block of a full run")),
		),
		report.NewRow(
			"max apply latency, snapshotting",
			fmt.Sprintf("%.1f ms", r.ApplyStallMS),
			fmt.Sprintf("%d snapshots at 1/10 load; %.1f ms without snapshots; %s",
				r.Snapshots, r.ApplyMS, report.FormatTarget(r.ApplyStallMS < 10, "below 10 ms")),
		),
		report.NewRow("max apply latency, full load", fmt.Sprintf("%.1f ms", r.ApplyBusyMS),
			"no snapshots; three replicas share the CPUs"),
		report.NewRow("propagation delay", formatMillis(r.VisibleMS),
			report.FormatTarget(r.VisibleMS.P99 <= 50, "p99 at most 50 ms")),
		report.NewRow(
			"leader failover",
			fmt.Sprintf("%.0f ms", r.FailoverMS),
			fmt.Sprintf("kill to next commit, worst of %d; %s",
				r.Failovers, report.FormatTarget(r.FailoverMS <= 2000, "at most 2 s")),
		),
		report.NewRow(
			"GC pauses",
			fmt.Sprintf("p50 %s  p99 %s  max %s", report.FormatMicros(r.GCPauseUS.P50),
				report.FormatMicros(r.GCPauseUS.P99), report.FormatMicros(r.GCPauseUS.Max)),
			report.FormatTarget(r.GCPauseUS.P99 < 1000, "p99 below 1 ms"),
		),
		report.NewRow("  stopping threads", r.GCStoppingUS.String(), "includes waiting for descheduled threads"),
		report.NewRow("scheduler delay", r.SchedulerDelayUS.String(), "baseline: wakeup delay of an idle thread"),
		report.NewRow(
			"new prompt visible",
			formatMillis(r.PromptVisibleMS),
			"64 blocks, from one running node to another",
		),
		report.NewRow("  in a full directory", formatMillis(r.FullPromptVisibleMS),
			fmt.Sprintf("1.5 times as many runs as its budget of %d claims", r.FullBudget)),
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
