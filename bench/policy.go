package bench

import (
	"fmt"
	"io"

	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/report"
)

// PolicyConfig configures "kvtier-bench policy".
type PolicyConfig struct {
	Trace       string // as for replay.OpenTrace
	Seed        uint64 // of a generated workload
	Policy      string
	Capacity    int64 // blocks
	BlockTokens int64 // as for replay.Trace.ResolveBlockTokens
}

// Policy simulates an eviction policy on a trace.
func Policy(cfg PolicyConfig, warnings io.Writer) (*PolicyReport, error) {
	trace, err := replay.OpenTrace(cfg.Trace, cfg.Seed, cfg.BlockTokens)
	if err != nil {
		return nil, err
	}
	if cfg.BlockTokens, err = trace.ResolveBlockTokens(cfg.BlockTokens, warnings); err != nil {
		return nil, err
	}

	input := sim.Trace{Requests: trace.Requests, BlockTokens: cfg.BlockTokens}
	res, err := sim.Replay(cfg.Policy, cfg.Capacity, input)
	if err != nil {
		return nil, err
	}

	return &PolicyReport{
		Trace:        trace.Name,
		Policy:       cfg.Policy,
		Capacity:     cfg.Capacity,
		BlockTokens:  cfg.BlockTokens,
		Requests:     res.Requests,
		Blocks:       res.Blocks,
		HitRate:      res.HitRate(),
		TokenHitRate: res.TokenHitRate(),
		Evicted:      res.Evicted,
		MaxHitRate:   sim.Optimal(cfg.Capacity, input).HitRate(),
	}, nil
}

// PolicyReport is the result of "kvtier-bench policy".
type PolicyReport struct {
	Trace        string  `json:"trace"`
	Policy       string  `json:"policy"`
	Capacity     int64   `json:"capacity"` // blocks
	BlockTokens  int64   `json:"block_tokens"`
	Requests     int64   `json:"requests"`
	Blocks       int64   `json:"blocks"`
	HitRate      float64 `json:"hit"`
	TokenHitRate float64 `json:"token_hit"`
	MaxHitRate   float64 `json:"best_hit"` // block hit rate of the offline optimum
	Evicted      int64   `json:"evicted"`
}

// Rows implements Report.
func (r *PolicyReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow("policy", r.Policy, fmt.Sprintf("%d blocks of %d tokens", r.Capacity, r.BlockTokens)),
		report.NewRow("trace", r.Trace, fmt.Sprintf("%d requests, %d blocks", r.Requests, r.Blocks)),
		report.NewRow("block hit rate", report.FormatFraction(r.HitRate),
			"offline optimum "+report.FormatFraction(r.MaxHitRate)),
		report.NewRow("token hit rate", report.FormatFraction(r.TokenHitRate), ""),
		report.NewRow("blocks evicted", fmt.Sprint(r.Evicted), ""),
	}
}

// Err implements Report: a simulation cannot fail.
func (r *PolicyReport) Err() error { return nil }
