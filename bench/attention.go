package bench

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host/attn"
)

// AttentionConfig configures "bench attention".
type AttentionConfig struct {
	Threads     int
	MemoryBytes int64 // working set per element type
	Rounds      int
	Progress    report.Progress
}

// AttentionResult holds the measurements for one element type.
type AttentionResult struct {
	BytesPerS         float64 `json:"bytes_per_s"`
	ReadBandwidth     float64 `json:"read_bandwidth_bytes_per_s"`
	Ratio             float64 `json:"ratio"`
	RelErr            float64 `json:"relerr"`
	MS                float64 `json:"ms"` // milliseconds to decode one sequence
	Sequences         int     `json:"sequences"`
	WorkingSetBytes   int64   `json:"working_set_bytes"`
	InstructionSet    string  `json:"isa"`
	ToleranceExceeded bool    `json:"tolerance_exceeded"`
}

// AttentionReport is the result of "bench attention".
type AttentionReport struct {
	Threads int             `json:"threads"`
	BF16    AttentionResult `json:"bf16"`
	FP16    AttentionResult `json:"fp16"`
	FP32    AttentionResult `json:"fp32"`
}

// attentionTolerance is the maximum relative error against a float64 reference.
const attentionTolerance = 3e-6

// Attention compares CPU paged decode attention with sequential reads of the same memory by the
// same number of threads. It uses 4096 tokens in shuffled 64-token pages, 32 query heads, 8 KV
// heads and a head dimension of 128.
func Attention(ctx context.Context, cfg AttentionConfig) (*AttentionReport, error) {
	rep := &AttentionReport{Threads: cfg.Threads}
	step := report.Stepper(cfg.Progress, 3)
	for _, x := range []struct {
		t   gpu.DType
		out *AttentionResult
	}{{gpu.BF16, &rep.BF16}, {gpu.FP16, &rep.FP16}, {gpu.FP32, &rep.FP32}} {
		m, err := attn.Measure(ctx,
			attn.Measurement{Type: x.t, Threads: cfg.Threads, MemoryBytes: cfg.MemoryBytes, Rounds: cfg.Rounds})
		if err != nil {
			return nil, err
		}

		*x.out = AttentionResult{
			BytesPerS:         m.BytesPerSec,
			ReadBandwidth:     m.ReadBytesPerSec,
			Ratio:             m.Ratio,
			RelErr:            m.RelErr,
			MS:                float64(m.PerSequence.Microseconds()) / 1e3,
			Sequences:         m.Sequences,
			WorkingSetBytes:   m.MemoryBytes,
			InstructionSet:    m.ISA.String(),
			ToleranceExceeded: !(m.RelErr <= attentionTolerance),
		}
		step()
	}
	return rep, nil
}

// Rows implements Report.
func (r *AttentionReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow(
			"workload",
			"4096 tokens, 32 query heads, 8 KV heads, dim 128",
			fmt.Sprintf(
				"64-token pages, %d threads, %s; baseline: sequential reads",
				r.Threads,
				r.BF16.InstructionSet,
			),
		),
		report.NewRow("timing", "best of all rounds", "taken piece by piece, for the kernel and the baseline"),
	}
	for _, x := range []struct {
		name string
		f    *AttentionResult
	}{{"bf16", &r.BF16}, {"fp16", &r.FP16}, {"fp32", &r.FP32}} {
		rows = append(rows, report.NewRow(
			x.name,
			report.FormatRate(x.f.BytesPerS),
			fmt.Sprintf(
				"%sx baseline (%s), %s; %.2f ms per sequence; relative error %.1g (limit 3e-06)",
				report.FormatRatio(x.f.Ratio),
				report.FormatRate(x.f.ReadBandwidth),
				report.FormatTarget(x.f.Ratio >= .8, "at least 0.80"),
				x.f.MS,
				x.f.RelErr,
			),
		))
	}
	return rows
}

// Err implements Report.
func (r *AttentionReport) Err() error {
	for _, f := range []*AttentionResult{&r.BF16, &r.FP16, &r.FP32} {
		if f.ToleranceExceeded {
			return fmt.Errorf("relative error %g against float64 exceeds %g", f.RelErr, attentionTolerance)
		}
	}
	return nil
}
