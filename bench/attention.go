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
	BytesPerSecond    float64 `json:"bytes_per_s"`
	ReadBandwidth     float64 `json:"read_bandwidth_bytes_per_s"`
	Ratio             float64 `json:"ratio"`
	RelErr            float64 `json:"relerr"` // relative error against float64
	DecodeMS          float64 `json:"ms"`     // milliseconds to decode one sequence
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
	for _, dtype := range []struct {
		typ gpu.DType
		out *AttentionResult
	}{{gpu.BF16, &rep.BF16}, {gpu.FP16, &rep.FP16}, {gpu.FP32, &rep.FP32}} {
		measured, err := attn.Measure(ctx,
			attn.MeasureConfig{Type: dtype.typ, Threads: cfg.Threads, MemoryBytes: cfg.MemoryBytes, Rounds: cfg.Rounds})
		if err != nil {
			return nil, err
		}

		// The tolerance check is negated so that a NaN error also fails it.
		*dtype.out = AttentionResult{
			BytesPerSecond:    measured.BytesPerSecond,
			ReadBandwidth:     measured.ReadBytesPerSecond,
			Ratio:             measured.Ratio,
			RelErr:            measured.RelErr,
			DecodeMS:          float64(measured.PerSequence.Microseconds()) / 1e3,
			Sequences:         measured.Sequences,
			WorkingSetBytes:   measured.MemoryBytes,
			InstructionSet:    measured.ISA.String(),
			ToleranceExceeded: !(measured.RelErr <= attentionTolerance),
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
		report.NewRow("timing", "best of all rounds", "per batch of sequences, for both kernel and baseline"),
	}
	for _, dtype := range []struct {
		name   string
		result *AttentionResult
	}{{"bf16", &r.BF16}, {"fp16", &r.FP16}, {"fp32", &r.FP32}} {
		rows = append(rows, report.NewRow(
			dtype.name,
			report.FormatRate(dtype.result.BytesPerSecond),
			fmt.Sprintf(
				"%sx baseline (%s), %s; %.2f ms per sequence; relative error %.1g (limit 3e-06)",
				report.FormatRatio(dtype.result.Ratio),
				report.FormatRate(dtype.result.ReadBandwidth),
				report.FormatTarget(dtype.result.Ratio >= .8, "at least 0.80"),
				dtype.result.DecodeMS,
				dtype.result.RelErr,
			),
		))
	}
	return rows
}

// Err implements Report.
func (r *AttentionReport) Err() error {
	for _, result := range []*AttentionResult{&r.BF16, &r.FP16, &r.FP32} {
		if result.ToleranceExceeded {
			return fmt.Errorf("relative error %g against float64 exceeds %g", result.RelErr, attentionTolerance)
		}
	}
	return nil
}
