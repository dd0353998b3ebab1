// Package capacity predicts the prefill that caches of various sizes leave to the engines.
//
// It replays a trace through the real eviction policies, without page data. Each node has a RAM
// and a disk tier, which see the same requests and evict independently, as in the daemon. Nodes pool
// their capacity. Disks are assumed to keep up; a Point's Stages show whether they would.
//
// A recording brings its models' sizes, its replies and the hits in the engines' own caches (recording.go).
// Any other trace stands for one dense model, of a given size per token, and for engines without a cache.
package capacity

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tier/ram"
)

// Assumptions describes the model and the cluster. Rates are per node and per second.
type Assumptions struct {
	// For a recording, these two describe the full attention of its most requested model.
	BytesPerToken int64 `json:"bytes_per_token"`
	BlockTokens   int64 `json:"block_tokens"`

	Nodes       int    `json:"nodes"`
	EngineNodes int    `json:"engine_nodes"` // those that get requests; 0 means all
	Route       string `json:"route"`        // one of sim.Routes, or sim.RouteRecorded
	Policy      string `json:"policy"`

	PrefillTokensPerSecond float64 `json:"prefill_tokens_per_s"` // 0 if unknown; no time is shown then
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
	TraceName  string
	Requests   []sim.Request // all with Details, or else all of BytesPerToken
	SizeOrigin string        // where the sizes come from, for the report
	Warnings   []string      // what the trace lacks

	RAM, NVMe     []int64 // bytes per node; every combination is simulated
	TargetHitRate float64 // 0 for none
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

	HitRate       float64 `json:"hit_rate"` // fraction of prompt tokens
	BlockHitRate  float64 `json:"block_hit_rate"`
	PrefillTokens int64   `json:"prefill_tokens"` // that the engines compute
	SavedTokens   int64   `json:"saved_tokens"`   // that they load; hits in their own caches do not count

	// SavedSeconds is the prefill time of SavedTokens, less the time to load them, over the whole trace.
	// One second stands for all GPUs of one node. Both fields are nil without a prefill rate.
	SavedSeconds  *float64 `json:"gpu_seconds_saved,omitempty"`
	SavedFraction *float64 `json:"gpu_time_saved,omitempty"` // of the prefill time without kvtier

	DiskWriteBytesPerDay float64 `json:"nvme_write_bytes_per_day"` // per node
	SpilledBytesPerDay   float64 `json:"spilled_bytes_per_day"`    // by all nodes
	Stages               []Stage `json:"stages"`                   // without a prefill rate, only the transfers
	Limit                Stage   `json:"limiting_stage"`           // the busiest of Stages
}

// Report is the result of a sweep.
type Report struct {
	Trace       string      `json:"trace"`
	Requests    int         `json:"requests"`
	Seconds     float64     `json:"trace_seconds"`
	Assumptions Assumptions `json:"assumptions"`
	SizeOrigin  string      `json:"size_origin"`
	Models      []Model     `json:"models"` // the most requested first
	Warnings    []string    `json:"warnings"`

	InputTokens int64     `json:"input_tokens"`
	Observed    *Observed `json:"observed,omitempty"` // only for a recording

	// BestHitRate leaves only the tokens that are new in the trace. A longer trace may have seen them before.
	BestHitRate float64 `json:"best_hit_rate"`
	// UnlimitedHitRate is reached with unlimited capacity. It is lower if forks lack their windows or states.
	UnlimitedHitRate float64 `json:"unlimited_hit_rate"`

	Points []Point `json:"points"` // by RAM, then NVMe

	TargetHitRate float64 `json:"target_hit_rate"`
	// Smallest is the point with the least RAM, and then the least NVMe, that reaches the target.
	// It is nil if there is no target or no such point.
	Smallest *Point `json:"smallest"`
}

// maxParallel limits the number of concurrent simulations, to bound the memory of a sweep.
const maxParallel = 4

// Sweep simulates every size. It calls progress after each, never concurrently.
func Sweep(ctx context.Context, cfg Config, progress func(done, total int64)) (*Report, error) {
	cfg.addMissingDetails()
	unlimited, err := cfg.replay(sim.Unlimited, 0)
	if err != nil {
		return nil, err
	}

	report := &Report{
		Trace:            cfg.TraceName,
		Requests:         len(cfg.Requests),
		Seconds:          cfg.traceSeconds(),
		Assumptions:      cfg.Assumptions,
		SizeOrigin:       cfg.SizeOrigin,
		Models:           cfg.models(),
		Warnings:         append([]string{}, cfg.Warnings...),
		InputTokens:      unlimited.InputTokens,
		Observed:         cfg.observed(),
		BestHitRate:      sim.Rate(max(cfg.repeatedTokens(), unlimited.HitTokens), unlimited.InputTokens),
		UnlimitedHitRate: unlimited.TokenHitRate(),
		TargetHitRate:    cfg.TargetHitRate,
	}
	for _, ramBytes := range slices.Compact(slices.Sorted(slices.Values(cfg.RAM))) {
		for _, nvmeBytes := range slices.Compact(slices.Sorted(slices.Values(cfg.NVMe))) {
			report.Points = append(report.Points, Point{RAMBytes: ramBytes, NVMeBytes: nvmeBytes})
		}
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

// addMissingDetails gives the requests of a trace without sizes those of a dense model of BytesPerToken.
func (c *Config) addMissingDetails() {
	if c.Requests[0].Details != nil {
		return
	}
	details := &sim.Details{Sizes: sim.Sizes{Attention: c.BytesPerToken * c.BlockTokens}}
	c.Requests = slices.Clone(c.Requests)
	for i := range c.Requests {
		c.Requests[i].Details, c.Requests[i].BlockTokens = details, c.BlockTokens
	}
}

// traceSeconds returns the duration of the trace.
func (c *Config) traceSeconds() float64 {
	return (c.Requests[len(c.Requests)-1].Timestamp - c.Requests[0].Timestamp) / 1000
}

// replay simulates the trace on a cluster whose nodes have the given bytes. A remote hit is
// served by the least loaded node that holds the block.
func (c *Config) replay(ramBytes, diskBytes int64) (sim.ClusterResult, error) {
	route, err := sim.NewRoute(c.Route, c.engineNodes(), 1, c.Requests)
	if err != nil {
		return sim.ClusterResult{}, err
	}

	cluster := sim.Cluster{Nodes: c.Nodes, Route: route, DiskCapacity: diskBytes}
	cluster.Pool = &sim.Pool{SpillRate: float64(c.SpillBytes)}
	cluster.Source = func(holders []int, load []int64) int {
		return slices.MinFunc(holders, func(a, b int) int { return cmp.Compare(load[a], load[b]) })
	}
	return sim.ReplayCluster(c.Policy, ramBytes, sim.Trace{Requests: c.Requests, BlockTokens: c.BlockTokens}, cluster)
}

// predict simulates the RAM and NVMe sizes of p and fills in its other fields.
func (c *Config) predict(p *Point) error {
	usableRAM := p.RAMBytes - ram.DefaultStagingBytes(p.RAMBytes)
	result, err := c.replay(max(1, usableRAM), p.NVMeBytes)
	if err != nil {
		return err
	}
	engineTokens := c.sumTokens(func(d *sim.Details) int64 { return d.EngineTokens })
	p.HitRate, p.BlockHitRate = result.TokenHitRate(), result.HitRate()
	p.PrefillTokens, p.SavedTokens = result.InputTokens-result.HitTokens, result.HitTokens-engineTokens

	// Convert the bytes that each stage moves into the time for which it is busy.
	seconds := func(bytes, bytesPerSecond int64) float64 { return float64(bytes) / float64(bytesPerSecond) }
	gpuLoad := seconds(result.LocalHits+result.RemoteHits, c.GPULoadBytes)
	diskRead := seconds(result.DiskHits, c.DiskReadBytes)
	network := seconds(result.RemoteHits, c.NetworkBytes)

	spillRead := 0.0
	if p.NVMeBytes > 0 {
		spillRead = seconds(result.Spilled, c.DiskReadBytes)
	}

	// Utilization holds busy seconds at first and is normalized below. A trace without timestamps
	// has no duration, so pick the busiest stage before normalizing.
	gpuShare := float64(c.Nodes) / float64(c.engineNodes()) // only nodes with engines have GPUs
	if rate := c.PrefillTokensPerSecond; rate > 0 {
		// The loads of one request are counted as if they did not overlap, which understates the saving.
		saved := max(0, float64(p.SavedTokens)/rate-gpuLoad-diskRead-network)
		withoutCache := float64(max(p.PrefillTokens+p.SavedTokens, 1)) / rate
		p.SavedSeconds, p.SavedFraction = &saved, new(saved/withoutCache)
		p.Stages = append(p.Stages, Stage{"prefill", gpuShare * float64(p.PrefillTokens) / rate})
	}
	p.Stages = append(p.Stages,
		Stage{"gpu load", gpuShare * gpuLoad},
		Stage{"nvme read", diskRead + spillRead},
		Stage{"nvme write", seconds(result.DiskWrites, c.DiskWriteBytes)},
		Stage{"network", network + seconds(result.Spilled, c.NetworkBytes)},
	)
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
	p.DiskWriteBytesPerDay = float64(result.DiskWrites) * perNodeSecond * secondsPerDay
	p.SpilledBytesPerDay = float64(result.Spilled) * float64(c.Nodes) * perNodeSecond * secondsPerDay
	return nil
}
