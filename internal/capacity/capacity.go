// Package capacity predicts the hit rate and the GPU time saved by caches of various sizes.
//
// It replays a trace through the real eviction policies, without page data. Each node has a RAM
// and a disk tier, which see the same requests and evict independently, as in the daemon. Nodes pool
// their capacity. Disks are assumed to keep up; a Point's Stages show whether they would. The engines'
// own prefix caches are not modelled, so some of the predicted hits would also have been hits
// without kvtier.
package capacity

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tier/ram"
)

// Assumptions describes the model and the cluster. Rates are per node and per second.
type Assumptions struct {
	BytesPerToken int64  `json:"bytes_per_token"`
	BlockTokens   int64  `json:"block_tokens"`
	Nodes         int    `json:"nodes"`
	EngineNodes   int    `json:"engine_nodes"` // those that get requests; 0 means all
	Route         string `json:"route"`        // one of sim.Routes
	Policy        string `json:"policy"`

	PrefillTokensPerSecond float64 `json:"prefill_tokens_per_s"`
	GPULoadBytes           int64   `json:"gpu_load_bytes_per_s"` // RAM to GPU
	DiskReadBytes          int64   `json:"nvme_read_bytes_per_s"`
	DiskWriteBytes         int64   `json:"nvme_write_bytes_per_s"`
	NetworkBytes           int64   `json:"network_bytes_per_s"`
	SpillBytes             int64   `json:"spill_bytes_per_s"` // 0 turns spilling off
}

func (a *Assumptions) engineNodes() int { return cmp.Or(a.EngineNodes, a.Nodes) }

// Config describes a sweep.
type Config struct {
	Assumptions
	TraceName string
	Requests  []sim.Request

	RAM, NVMe     []int64         // bytes per node; every combination is simulated
	TargetHitRate float64         // 0 for none
	Lifetimes     []time.Duration // of grants, to be sized
}

// Stage is the load on one step of the pipeline.
type Stage struct {
	Name string `json:"name"`
	// Utilization is the fraction of the trace's duration for which the stage is busy on an average
	// node. Above 1, it cannot keep up.
	Utilization float64 `json:"utilization"`
}

// Point is the prediction for one combination of RAM and NVMe size.
type Point struct {
	RAMBytes  int64 `json:"ram_bytes"`
	NVMeBytes int64 `json:"nvme_bytes"`

	HitRate      float64 `json:"hit_rate"` // fraction of prompt tokens
	BlockHitRate float64 `json:"block_hit_rate"`
	// SavedSeconds is the prefill time that hits avoid, less the time to load them, over the whole
	// trace. One second stands for all GPUs of one node.
	SavedSeconds  float64 `json:"gpu_seconds_saved"`
	SavedFraction float64 `json:"gpu_time_saved"` // of the prefill time without a cache

	DiskWriteBytesPerDay float64 `json:"nvme_write_bytes_per_day"` // per node
	SpilledBytesPerDay   float64 `json:"spilled_bytes_per_day"`    // by all nodes
	Stages               []Stage `json:"stages"`
	Limit                Stage   `json:"limiting_stage"` // the busiest of Stages
}

// Report is the result of a sweep.
type Report struct {
	Trace       string      `json:"trace"`
	Requests    int         `json:"requests"`
	Seconds     float64     `json:"trace_seconds"`
	Assumptions Assumptions `json:"assumptions"`

	BestHitRate float64         `json:"best_hit_rate"` // with unlimited capacity
	Points      []Point         `json:"points"`        // by RAM, then NVMe
	Lifetimes   []LifetimeSpace `json:"lifetimes"`

	TargetHitRate float64 `json:"target_hit_rate"`
	// Smallest is the point with the least RAM, and then the least NVMe, that reaches the target.
	// It is nil if there is no target or no such point.
	Smallest *Point `json:"smallest"`
}

// maxParallel limits the number of concurrent simulations, to bound the memory of a sweep.
const maxParallel = 4

// Sweep simulates every size. It calls progress after each, never concurrently.
func Sweep(ctx context.Context, cfg Config, progress func(done, total int64)) (*Report, error) {
	// A replay with unlimited capacity gives the upper bound on the hit rate.
	best, err := cfg.replay(sim.Unlimited, 0)
	if err != nil {
		return nil, err
	}

	report := &Report{
		Trace:         cfg.TraceName,
		Requests:      len(cfg.Requests),
		Seconds:       cfg.traceSeconds(),
		Assumptions:   cfg.Assumptions,
		BestHitRate:   best.TokenHitRate(),
		TargetHitRate: cfg.TargetHitRate,
	}
	for _, ramBytes := range slices.Compact(slices.Sorted(slices.Values(cfg.RAM))) {
		for _, nvmeBytes := range slices.Compact(slices.Sorted(slices.Values(cfg.NVMe))) {
			report.Points = append(report.Points, Point{RAMBytes: ramBytes, NVMeBytes: nvmeBytes})
		}
	}

	for _, lifetime := range cfg.Lifetimes {
		space, err := cfg.lifetimeSpace(lifetime)
		if err != nil {
			return nil, err
		}
		report.Lifetimes = append(report.Lifetimes, space)
	}

	// Each simulation writes only to its own point. mu serializes the progress calls.
	var mu sync.Mutex
	var done int64
	var runs errgroup.Group
	runs.SetLimit(min(runtime.GOMAXPROCS(0), maxParallel))
	for i := range report.Points {
		runs.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			err := cfg.predict(&report.Points[i])

			mu.Lock()
			defer mu.Unlock()
			done++
			progress(done, int64(len(report.Points)))
			return err
		})
	}
	if err := runs.Wait(); err != nil {
		return nil, err
	}

	// The points are sorted by RAM and then by NVMe, so the first match is the smallest.
	reachesTarget := func(p Point) bool { return cfg.TargetHitRate > 0 && p.HitRate >= cfg.TargetHitRate }
	if i := slices.IndexFunc(report.Points, reachesTarget); i >= 0 {
		report.Smallest = &report.Points[i]
	}
	return report, nil
}

// traceSeconds returns the duration of the trace.
func (c *Config) traceSeconds() float64 {
	return (c.Requests[len(c.Requests)-1].Timestamp - c.Requests[0].Timestamp) / 1000
}

// replay simulates the trace on a cluster whose nodes have the given capacities. A remote hit is
// served by the least loaded node that holds the block.
func (c *Config) replay(ramBlocks, diskBlocks int64) (sim.ClusterResult, error) {
	route, err := sim.NewRoute(c.Route, c.engineNodes(), 1, c.Requests)
	if err != nil {
		return sim.ClusterResult{}, err
	}

	cluster := sim.Cluster{Nodes: c.Nodes, Route: route, DiskCapacity: diskBlocks}
	cluster.Pool = &sim.Pool{SpillRate: float64(c.SpillBytes) / float64(c.BytesPerToken*c.BlockTokens)}
	cluster.Source = func(holders []int, load []int64) int {
		return slices.MinFunc(holders, func(a, b int) int { return cmp.Compare(load[a], load[b]) })
	}
	return sim.ReplayCluster(c.Policy, ramBlocks, sim.Trace{Requests: c.Requests, BlockTokens: c.BlockTokens}, cluster)
}

// predict simulates the RAM and NVMe sizes of p and fills in its other fields.
func (c *Config) predict(p *Point) error {
	blockBytes := c.BytesPerToken * c.BlockTokens
	usableRAM := p.RAMBytes - ram.DefaultStagingBytes(p.RAMBytes)
	result, err := c.replay(max(1, usableRAM/blockBytes), p.NVMeBytes/blockBytes)
	if err != nil {
		return err
	}
	p.HitRate, p.BlockHitRate = result.TokenHitRate(), result.HitRate()

	// Convert the blocks that each stage moves into the time for which it is busy.
	seconds := func(blocks, bytesPerSecond int64) float64 {
		return float64(blocks) * float64(blockBytes) / float64(bytesPerSecond)
	}
	gpuLoad := seconds(result.Hits, c.GPULoadBytes)
	diskRead := seconds(result.DiskHits, c.DiskReadBytes)
	network := seconds(result.RemoteHits, c.NetworkBytes)

	spillRead := 0.0
	if p.NVMeBytes >= blockBytes {
		spillRead = seconds(result.Spilled, c.DiskReadBytes)
	}

	// The loads of one request are counted as if they did not overlap, which understates the saving.
	p.SavedSeconds = max(0, float64(result.HitTokens)/c.PrefillTokensPerSecond-gpuLoad-diskRead-network)
	if result.InputTokens > 0 {
		p.SavedFraction = p.SavedSeconds / (float64(result.InputTokens) / c.PrefillTokensPerSecond)
	}

	// Utilization holds busy seconds at first and is normalized below. A trace without timestamps
	// has no duration, so pick the busiest stage before normalizing.
	gpuShare := float64(c.Nodes) / float64(c.engineNodes()) // only nodes with engines have GPUs
	p.Stages = []Stage{
		{"prefill", gpuShare * float64(result.InputTokens-result.HitTokens) / c.PrefillTokensPerSecond},
		{"gpu load", gpuShare * gpuLoad},
		{"nvme read", diskRead + spillRead},
		{"nvme write", seconds(result.DiskWrites, c.DiskWriteBytes)},
		{"network", network + seconds(result.Spilled, c.NetworkBytes)},
	}
	busiest := slices.MaxFunc(p.Stages, func(a, b Stage) int { return cmp.Compare(a.Utilization, b.Utilization) })
	perNodeSecond := 0.0
	if c.traceSeconds() > 0 {
		perNodeSecond = 1 / (c.traceSeconds() * float64(c.Nodes))
	}
	for i := range p.Stages {
		p.Stages[i].Utilization *= perNodeSecond
	}

	const secondsPerDay = 24 * 60 * 60
	p.Limit = Stage{busiest.Name, busiest.Utilization * perNodeSecond}
	p.DiskWriteBytesPerDay = float64(result.DiskWrites) * float64(blockBytes) * perNodeSecond * secondsPerDay
	p.SpilledBytesPerDay = float64(result.Spilled*blockBytes) * float64(c.Nodes) * perNodeSecond * secondsPerDay
	return nil
}
