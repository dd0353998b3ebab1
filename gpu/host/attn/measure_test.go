package attn

import (
	"context"
	"errors"
	"os"
	"testing"

	"github.com/kvtier/kvtier/gpu"
)

func TestMeasureReportsWhatItRan(t *testing.T) {
	m, err := Measure(t.Context(), MeasureConfig{Type: gpu.BF16, Threads: 2, MemoryBytes: 1, Rounds: 1})
	if err != nil {
		t.Fatal(err)
	}
	measured := m.BytesPerSecond > 0 && m.ReadBytesPerSecond > 0 && m.PerSequence > 0
	if m.Sequences != 2 || m.MemoryBytes != 2*16<<20 || !(m.RelErr <= tolerance) || !measured {
		t.Errorf("Measure = %+v, want 2 sequences in 32 MiB, positive rates and a small error", m)
	}

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := Measure(ctx, MeasureConfig{Type: gpu.BF16, Threads: 1, Rounds: 1}); !errors.Is(err, context.Canceled) {
		t.Errorf("Measure with a cancelled context = %v, want Canceled", err)
	}
	if _, err := Measure(t.Context(), MeasureConfig{Threads: 1}); !errors.Is(err, gpu.ErrShape) {
		t.Errorf("Measure without an element type = %v, want ErrShape", err)
	}
}

// Uses a 128 MiB pool, or 2 GiB with KVTIER_FULL=1.
func BenchmarkAttention(b *testing.B) {
	bytes := int64(128 << 20)
	if os.Getenv("KVTIER_FULL") != "" {
		bytes = 2 << 30
	}

	for _, typ := range []gpu.DType{gpu.BF16, gpu.FP16, gpu.FP32} {
		b.Run(typ.String(), func(b *testing.B) {
			for b.Loop() {
				m, err := Measure(b.Context(), MeasureConfig{Type: typ, Threads: 1, MemoryBytes: bytes, Rounds: 5})
				if err != nil {
					b.Fatal(err)
				}
				b.ReportMetric(m.BytesPerSecond/1e9, "GB/s")
				b.ReportMetric(m.ReadBytesPerSecond/1e9, "readGB/s")
				b.ReportMetric(m.Ratio, "ratio")
				b.ReportMetric(m.RelErr, "relerr")
				b.ReportMetric(float64(m.PerSequence.Microseconds())/1e3, "ms/seq")
			}
		})
	}
}
