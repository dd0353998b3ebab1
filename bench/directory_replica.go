package bench

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"runtime"
	"runtime/metrics"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// ReplicaConfig configures one replica process of "kvtier-bench directory".
type ReplicaConfig struct {
	Node        int    // 1, 2, 3
	Dir         string // Raft log directory, preserved across restarts
	Incarnation uint64
	PriorClaims int64 // claims made by earlier incarnations
	MaxClaims   int64
}

// replicaRequest is a command from the parent process, sent as one line of JSON. Field comments
// start with the operations that use the field.
type replicaRequest struct {
	Op          string         `json:"do"`
	Addresses   map[int]string `json:"addresses,omitempty"` // peers: address of each node
	Count       int64          `json:"count,omitempty"`     // claim, release, await: claims; pace: changes per second
	Node        int            `json:"node,omitempty"`      // await-claim: node that made the claim
	Key         int64          `json:"key,omitempty"`       // await-claim: index of the claim
	ClaimCounts []int64        `json:"held,omitempty"`      // lookup: claim count of each node
	Timeout     time.Duration  `json:"within,omitempty"`    // await: defaults to convergeTimeout
}

// replicaResponse is the reply to a replicaRequest.
type replicaResponse struct {
	Error      string             `json:"error,omitempty"`
	Address    string             `json:"address,omitempty"`
	StartNanos int64              `json:"from,omitempty"` // Unix time at which the operation started
	EndNanos   int64              `json:"to,omitempty"`   // Unix time at which it ended
	Count      int64              `json:"count"`          // claims, or misses (lookup), voters (leader), snapshots
	Leader     int                `json:"leader,omitempty"`
	Latency    []report.Quantiles `json:"latency,omitempty"` // lookup: a single entry
	HeapBytes  int64              `json:"heap_bytes,omitempty"`
	// GC pauses, their thread-stopping phase, and scheduler delay since the last "memory" request.
	GCPauses, GCStopping, SchedulerDelay report.Quantiles
	// MaxApplyLatency covers the time since the last "memory" request, or the "pace" request.
	MaxApplyLatency time.Duration `json:"apply,omitempty"`
}

const (
	convergeTimeout     = 30 * time.Second // limits waits for the nodes of a cluster to agree
	replicaPollInterval = 200 * time.Microsecond
	maxPendingClaims    = 512 << 10 // maximum claims queued in the claimer
	lookupKeys          = 512
	lookupRounds        = 4000
)

// claimKey deterministically derives the key of a node's ith claim.
func claimKey(node int, i int64) (k ids.BlockKey) {
	x := uint64(i)<<8 | uint64(node)
	mix := func() uint64 { // splitmix64
		x += 0x9e3779b97f4a7c15
		z := (x ^ x>>30) * 0xbf58476d1ce4e5b9
		z = (z ^ z>>27) * 0x94d049bb133111eb
		return z ^ z>>31
	}
	binary.LittleEndian.PutUint64(k[:], mix())
	binary.LittleEndian.PutUint64(k[8:], mix())
	return k
}

// replicaID returns the node ID of a replica. Its first byte is the node number.
func replicaID(node int) ids.NodeID { return ids.NodeID{0: byte(node), 15: 0xbe} }

// replica is a child process of "kvtier-bench directory". It runs the production directory, claimer and
// peer transport without the rest of a node, and executes the parent's replicaRequests.
//
// A claim is a directory record stating that a node holds a block. A replica stores no blocks: it
// claims the synthetic keys claimKey(node, 0) to claimKey(node, claimCount-1).
type replica struct {
	kvtierv1.UnimplementedPeerServiceServer

	cfg        ReplicaConfig
	mux        *peer.Mux
	server     *peer.Server
	clients    *peer.Clients
	dir        *directory.Directory
	isOpen     atomic.Bool // dir is set, so RPC handlers may read it
	claimer    *directory.Claimer
	claimCount atomic.Int64 // claims that this node has made
	// Histograms as of the last "memory" request.
	pauses, stopping *metrics.Float64Histogram

	schedulerDelay atomic.Pointer[report.Latency] // recorded by probeScheduler

	stopSnapshots  chan struct{}        // closed to stop the snapshot loop
	snapshotResult chan replicaResponse // receives the snapshot loop's result

	mu        sync.Mutex
	addresses map[ids.NodeID]string
}

// RunReplica serves requests from in until EOF and writes the responses to out.
func RunReplica(ctx context.Context, cfg ReplicaConfig, in io.Reader, out io.Writer) (err error) {
	r := &replica{cfg: cfg, addresses: map[ids.NodeID]string{}}
	r.claimCount.Store(cfg.PriorClaims)
	r.mux, err = peer.OpenMux(
		peer.MuxConfig{ID: replicaID(cfg.Node), Cluster: "bench", Listen: "127.0.0.1:0", Resolve: r.resolve},
	)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, r.close()) }()

	r.schedulerDelay.Store(new(report.Latency))

	// Deferred calls run in reverse order, so the probe is cancelled before it is waited for.
	ctx, cancel := context.WithCancel(ctx)
	var probe sync.WaitGroup
	defer probe.Wait()
	defer cancel()

	probe.Go(func() { r.probeScheduler(ctx) })
	r.clients = peer.NewClients(r.mux, nil)
	r.server = peer.Serve(r.mux, r)

	// The first response is unsolicited. It gives the parent the port that the kernel chose.
	enc := json.NewEncoder(out)
	if err := enc.Encode(replicaResponse{Address: r.mux.Addr().String()}); err != nil {
		return err
	}

	lines := bufio.NewScanner(in)
	for lines.Scan() {
		var req replicaRequest
		if err := json.Unmarshal(lines.Bytes(), &req); err != nil {
			return fmt.Errorf("decode request: %w", err)
		}

		// A failed request is reported to the parent, and does not end the replica.
		resp, err := r.handle(ctx, &req)
		if err != nil {
			resp.Error = err.Error()
		}
		if err := enc.Encode(resp); err != nil {
			return err
		}
	}
	return lines.Err()
}

func (r *replica) close() error {
	var errs []error
	if r.claimer != nil {
		r.claimer.Close()
	}
	if r.dir != nil {
		errs = append(errs, r.dir.Close())
	}
	r.clients.Close()
	r.server.Close()
	return errors.Join(append(errs, r.mux.Close())...)
}

// resolve returns the peer address of a node.
func (r *replica) resolve(id ids.NodeID) (string, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	a, ok := r.addresses[id]
	return a, ok
}

// Accept implements directory.Peers.
func (r *replica) Accept(ctx context.Context) (net.Conn, error) { return r.mux.Accept(ctx) }

// Dial implements directory.Peers.
func (r *replica) Dial(ctx context.Context, id ids.NodeID) (net.Conn, error) {
	return r.mux.Dial(ctx, id)
}

// Forward implements directory.Peers.
func (r *replica) Forward(ctx context.Context, leader ids.NodeID, command []byte) (dirstate.Result, error) {
	resp, err := r.clients.For(leader).Propose(ctx, &kvtierv1.ProposeRequest{Command: command})
	if err != nil {
		return dirstate.Invalid, err
	}
	return dirstate.Result(resp.GetResult()), nil
}

// Propose implements the PeerService.
func (r *replica) Propose(ctx context.Context, req *kvtierv1.ProposeRequest) (*kvtierv1.ProposeResponse, error) {
	if !r.isOpen.Load() {
		return nil, paging.ErrUnavailable
	}
	res, err := r.dir.ProposeAsLeader(ctx, req.GetCommand())
	return &kvtierv1.ProposeResponse{Result: uint32(res)}, err
}

// ReplicaStatus implements directory.Peers.
func (r *replica) ReplicaStatus(
	ctx context.Context,
	node ids.NodeID,
	confirmQuorum bool,
) (*directory.ReplicaStatus, error) {
	return r.clients.For(node).GetReplicaStatus(ctx, &kvtierv1.GetReplicaStatusRequest{ConfirmQuorum: confirmQuorum})
}

// GetReplicaStatus implements the PeerService.
func (r *replica) GetReplicaStatus(
	ctx context.Context,
	req *kvtierv1.GetReplicaStatusRequest,
) (*kvtierv1.GetReplicaStatusResponse, error) {
	if !r.isOpen.Load() {
		return nil, paging.ErrUnavailable
	}
	return r.dir.ReplicaStatus(ctx, req.GetConfirmQuorum()), nil
}

// Members implements directory.Peers. It reports every node as alive, so that restarts do not
// change the voter set.
func (r *replica) Members() []topology.Member {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []topology.Member
	for id := range r.addresses {
		out = append(out, topology.Member{ID: id, Seen: true})
	}
	slices.SortFunc(out, func(a, b topology.Member) int { return int(a.ID[0]) - int(b.ID[0]) })
	return out
}

// ForEachStored implements directory.Inventory.
func (r *replica) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, runs.Claim)) {
	for i := range r.claimCount.Load() {
		k := claimKey(r.cfg.Node, i)
		if b, _ := dirstate.ClaimDigest(k, runs.Claim{}); buckets[b] {
			f(k, runs.Claim{Parts: paging.PartsOf(0)})
		}
	}
}

// Digests implements directory.Inventory.
func (r *replica) Digests() (digests [dirstate.BucketCount]uint64) {
	for i := range r.claimCount.Load() {
		bucket, digest := dirstate.ClaimDigest(claimKey(r.cfg.Node, i), runs.Claim{Parts: paging.PartsOf(0)})
		digests[bucket] ^= digest
	}
	return digests
}

// handle executes one request of the parent process.
func (r *replica) handle(ctx context.Context, req *replicaRequest) (resp replicaResponse, err error) {
	switch req.Op {
	case "peers":
		r.mu.Lock()
		defer r.mu.Unlock()
		for node, address := range req.Addresses {
			r.addresses[replicaID(node)] = address
		}
	case "open":
		err = r.open(ctx)
	case "ready":
		err = r.waitFor(ctx, "initial directory reconciliation",
			func() bool { return r.claimer.Metrics().DigestComparisons > 0 })
	case "claim":
		resp, err = r.changeClaims(ctx, req.Count)
	case "release":
		resp, err = r.changeClaims(ctx, -req.Count)
	case "pace":
		resp, err = r.runPacedLoad(ctx, req.Count)
	case "await":
		resp, err = r.awaitClaimCount(ctx, req.Count, req.Timeout)
	case "claim-one":
		resp, err = r.claimOne(ctx)
	case "await-claim":
		resp, err = r.awaitClaim(ctx, req.Node, req.Key)
	case "lookup":
		resp, err = r.measureLookups(req.ClaimCounts)
	case "flush-log-cache":
		err = r.flushLogCache(ctx)
	case "memory":
		resp = r.memoryStats()
	case "start-snapshots":
		r.startSnapshots(ctx)
	case "stop-snapshots":
		close(r.stopSnapshots)
		resp = <-r.snapshotResult
	case "leader":
		leader, ok := r.dir.Leader()
		if ok {
			resp.Leader = int(leader[0])
		}
		resp.Count = int64(r.dir.Status().Voters)
	default:
		err = fmt.Errorf("unknown operation %q: %w", req.Op, paging.ErrInvalid)
	}
	return resp, err
}

// open starts the Raft replica and its claimer. Node 1 bootstraps the cluster.
func (r *replica) open(ctx context.Context) (err error) {
	cfg := directory.Config{
		ID:        replicaID(r.cfg.Node),
		Dir:       r.cfg.Dir,
		Peers:     r,
		Bootstrap: r.cfg.Node == 1,
		MaxClaims: r.cfg.MaxClaims,
	}

	if r.dir, err = directory.Open(ctx, cfg); err != nil {
		return err
	}
	r.isOpen.Store(true)

	id := replicaID(r.cfg.Node)
	r.claimer, err = directory.NewClaimer(directory.ClaimerConfig{
		Directory: r.dir,
		Inventory: r,
		Self: &kvtierv1.JoinNode{
			Node:        id[:],
			Incarnation: r.cfg.Incarnation,
			Name:        fmt.Sprint(r.cfg.Node),
			PeerAddress: r.mux.Addr().String(),
		},
	})
	return err
}

// changeClaims queues n new claims, or releases the last -n. It does not wait for them to be
// applied.
func (r *replica) changeClaims(ctx context.Context, n int64) (resp replicaResponse, err error) {
	from := r.claimCount.Load()
	parts := paging.PartsOf(0)

	// Setting an empty part set releases a claim. claimCount changes before the claimer is
	// notified, because it defines the inventory that the claimer reconciles with the directory.
	if n < 0 {
		n = -n
		parts = paging.PartSet{}
		from -= n
		r.claimCount.Store(from)
	}

	resp.StartNanos = time.Now().UnixNano()
	for i := from; i < from+n && err == nil; i++ {
		if !parts.IsEmpty() {
			r.claimCount.Store(i + 1)
		}
		r.claimer.Set(claimKey(r.cfg.Node, i), runs.Claim{Parts: parts})

		// Apply backpressure, so that the claimer's queue does not grow without bound.
		if i%4096 == 0 {
			err = r.waitFor(ctx, "space in the claim queue",
				func() bool { return r.claimer.Metrics().Pending < maxPendingClaims })
		}
	}
	resp.Count = r.claimCount.Load()
	return resp, err
}

// Duration and tick interval of a paced run, and the number of ticks before a claim is released.
const (
	paceDuration = 1500 * time.Millisecond
	paceStep     = 5 * time.Millisecond
	paceLagSteps = 20
)

// runPacedLoad claims and releases blocks at rate changes per second, leaving the claim set
// unchanged.
func (r *replica) runPacedLoad(ctx context.Context, rate int64) (resp replicaResponse, err error) {
	const steps = int64(paceDuration / paceStep)

	// Half of the changes are claims and half are releases. Their keys lie beyond claimCount, so
	// they do not collide with the node's lasting claims.
	perStep := max(1, rate*int64(paceStep)/int64(2*time.Second))
	setStepClaims := func(step int64, parts paging.PartSet) {
		for i := range perStep {
			r.claimer.Set(claimKey(r.cfg.Node, r.claimCount.Load()+step*perStep+i), runs.Claim{Parts: parts})
		}
	}

	// Reading the maximum resets it.
	r.dir.LongestApply()
	tick := time.NewTicker(paceStep)
	defer tick.Stop()

	// Each step releases the claims of paceLagSteps steps earlier. The extra steps release the last
	// ones.
	for step := range steps + paceLagSteps {
		if step < steps {
			setStepClaims(step, paging.PartsOf(0))
		}
		if step >= paceLagSteps {
			setStepClaims(step-paceLagSteps, paging.PartSet{})
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return resp, ctx.Err()
		}
	}
	resp.MaxApplyLatency = r.dir.LongestApply()
	return resp, nil
}

// waitFor polls ok with the default timeout.
func (r *replica) waitFor(ctx context.Context, what string, ok func() bool) error {
	return r.waitWithTimeout(ctx, 0, what, ok)
}

// waitWithTimeout polls ok until it returns true. A zero timeout means convergeTimeout, and what
// describes the condition in the error.
func (*replica) waitWithTimeout(ctx context.Context, timeout time.Duration, what string, ok func() bool) error {
	if ok() {
		return nil
	}
	if timeout == 0 {
		timeout = convergeTimeout
	}

	tick := time.NewTicker(replicaPollInterval)
	defer tick.Stop()

	for deadline := time.Now().Add(timeout); !ok(); {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			if time.Now().After(deadline) {
				return fmt.Errorf("waiting for %s timed out after %v: %w", what, timeout, paging.ErrUnavailable)
			}
		}
	}
	return nil
}

// totalClaims returns the number of claims of all nodes in the local directory state.
func (r *replica) totalClaims() (n int64) {
	r.dir.Read(func(s *dirstate.State) { n = s.Claims() })
	return n
}

// awaitClaimCount waits until the local state has exactly n claims.
func (r *replica) awaitClaimCount(ctx context.Context, n int64, timeout time.Duration) (replicaResponse, error) {
	err := r.waitWithTimeout(ctx, timeout, fmt.Sprintf("%d claims", n), func() bool { return r.totalClaims() == n })
	return replicaResponse{EndNanos: time.Now().UnixNano(), Count: r.totalClaims()}, err
}

// claimOne claims one more block and waits until the claim is committed.
func (r *replica) claimOne(ctx context.Context) (resp replicaResponse, err error) {
	i := r.claimCount.Add(1) - 1
	before := r.claimer.Metrics().Changes
	resp.StartNanos = time.Now().UnixNano()
	r.claimer.Set(claimKey(r.cfg.Node, i), runs.Claim{Parts: paging.PartsOf(0)})
	err = r.waitFor(ctx, "commit of a claim", func() bool { return r.claimer.Metrics().Changes > before })
	resp.EndNanos = time.Now().UnixNano()
	resp.Count = i
	return resp, err
}

// awaitClaim waits until another node's claim is visible locally.
func (r *replica) awaitClaim(ctx context.Context, node int, key int64) (replicaResponse, error) {
	var holders []dirstate.Holder
	err := r.waitFor(ctx, "a remote claim", func() bool {
		r.dir.Read(func(s *dirstate.State) { holders = s.Locate(claimKey(node, key), holders[:0]) })
		return len(holders) > 0
	})
	return replicaResponse{EndNanos: time.Now().UnixNano()}, err
}

// measureLookups measures repeated lookups of random claimed blocks.
func (r *replica) measureLookups(claimsByNode []int64) (replicaResponse, error) {
	var total int64
	for _, n := range claimsByNode {
		total += n
	}

	if total == 0 {
		return replicaResponse{}, fmt.Errorf("no claims to look up: %w", paging.ErrInvalid)
	}

	random := rand.New(rand.NewPCG(1, uint64(r.cfg.Node)))
	keys := make([]ids.BlockKey, lookupKeys)
	var elapsed report.Latency
	missing := int64(0)
	for range lookupRounds {
		// Draw uniformly from the claims of all nodes. Generating the keys is not timed.
		for i := range keys {
			index, node := random.Int64N(total), 1
			for index >= claimsByNode[node-1] {
				index -= claimsByNode[node-1]
				node++
			}
			keys[i] = claimKey(node, index)
		}

		found := make([]bool, len(keys))
		start := time.Now()
		r.dir.Read(func(s *dirstate.State) {
			s.Find(keys, func(i int, _ dirstate.Holder, _ bool) { found[i] = true })
		})
		elapsed.Add(time.Since(start))
		for _, isFound := range found {
			if !isFound {
				missing++
			}
		}
	}
	return replicaResponse{Latency: []report.Quantiles{elapsed.Quantiles()}, Count: missing}, nil
}

// flushLogCache displaces large entries from the Raft log cache, so that heap measurements reflect
// only the directory state.
func (r *replica) flushLogCache(ctx context.Context) error {
	// Fill the cache with small entries, by proposing ticks.
	const entries, callers = 600, 30
	errs := make(chan error, callers)
	for range callers {
		go func() {
			var err error
			for range entries / callers {
				c := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{}}}
				if _, e := r.dir.Propose(ctx, c); e != nil {
					err = e
				}
			}
			errs <- err
		}()
	}

	var all []error
	for range callers {
		all = append(all, <-errs)
	}
	return errors.Join(all...)
}

// startSnapshots writes snapshots continuously until the "stop-snapshots" request.
func (r *replica) startSnapshots(ctx context.Context) {
	r.stopSnapshots = make(chan struct{})
	r.snapshotResult = make(chan replicaResponse, 1)
	go func() {
		var resp replicaResponse
		for done := false; !done && resp.Error == ""; {
			if err := r.writeSnapshot(ctx); err != nil {
				resp.Error = err.Error()
			}
			resp.Count++
			select {
			case <-r.stopSnapshots:
				done = true
			default:
			}
		}
		r.snapshotResult <- resp
	}()
}

// writeSnapshot saves a snapshot to a temporary file and removes it.
func (r *replica) writeSnapshot(ctx context.Context) (err error) {
	f, err := os.Create(r.cfg.Dir + ".saved")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
	return r.dir.SaveSnapshot(ctx, f)
}

// memoryStats returns the pauses and the maximum apply latency since the previous call, and the heap
// size after a forced garbage collection.
func (r *replica) memoryStats() (resp replicaResponse) {
	resp.GCPauses = histogramDelta("/sched/pauses/total/gc:seconds", &r.pauses)
	resp.GCStopping = histogramDelta("/sched/pauses/stopping/gc:seconds", &r.stopping)
	resp.SchedulerDelay = r.schedulerDelay.Swap(new(report.Latency)).Quantiles()
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	resp.HeapBytes = int64(m.HeapAlloc)
	if r.dir != nil {
		resp.Count = r.totalClaims()
		resp.MaxApplyLatency = r.dir.LongestApply()
	}
	return resp
}

// histogramDelta returns the quantiles of a runtime histogram's samples since *before, and updates
// *before. Values are bucket upper bounds in microseconds.
func histogramDelta(name string, before **metrics.Float64Histogram) report.Quantiles {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	if sample[0].Value.Kind() != metrics.KindFloat64Histogram {
		return report.Quantiles{}
	}

	// The runtime's histogram is cumulative, so subtract the previous reading.
	now := sample[0].Value.Float64Histogram()
	counts := slices.Clone(now.Counts)
	var total uint64
	for i := range counts {
		if *before != nil {
			counts[i] -= (*before).Counts[i]
		}
		total += counts[i]
	}

	*before = now
	quantile := func(q float64) (us float64) {
		rank := uint64(math.Ceil(q * float64(total)))
		seen := uint64(0)
		for i, n := range counts {
			seen += n
			if n > 0 && seen >= rank {
				us = now.Buckets[i+1]

				// The last bucket has no finite upper bound, so use its lower bound.
				if math.IsInf(us, 1) {
					us = now.Buckets[i]
				}
				break
			}
		}
		return us * 1e6
	}
	return report.Quantiles{P50: quantile(.5), P95: quantile(.95), P99: quantile(.99), Max: quantile(1)}
}

// probeSleep is the sleep interval of the scheduler probe.
const probeSleep = 5 * time.Millisecond

// probeScheduler records how late a sleeping thread wakes up, which estimates the OS scheduler's
// contribution to pauses.
func (r *replica) probeScheduler(ctx context.Context) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for ctx.Err() == nil {
		began := time.Now()
		left := unix.NsecToTimespec(int64(probeSleep))
		if err := unix.Nanosleep(&left, nil); err == nil { // skip sleeps interrupted by a signal
			r.schedulerDelay.Load().Add(time.Since(began) - probeSleep)
		}
	}
}
