package bench

import "testing"

func TestNVMeBenchmark(t *testing.T) {
	var done, total int64
	onProgress := func(d, n int64) { done, total = d, n }
	r, err := NVMe(t.Context(), NVMeConfig{Bytes: 64 << 20, Rounds: 2, TempDir: t.TempDir(), Progress: onProgress})
	if err != nil {
		t.Fatal(err)
	}

	if err := r.Err(); err != nil {
		t.Error(err)
	}

	for name, v := range map[string]float64{
		"write": r.WriteRatio, "read": r.ReadRatio, "read under write": r.ReadUnderWriteUS.P50,
		"4 readers": r.Read4BytesPerSecond, "2 MiB write": r.Write2MBytesPerSecond, "2 MiB read": r.Read2MBytesPerSecond,
	} {
		if v <= 0 {
			t.Errorf("%s = %v, want a positive measurement", name, v)
		}
	}

	if r.WriteAmplification < 1 || r.WriteAmplification > 1.15 || r.SpaceAmplification < 1 || r.SpaceAmplification > 2 {
		t.Errorf("write amplification %v, want 1 to 1.15; space amplification %v, want 1 to 2",
			r.WriteAmplification, r.SpaceAmplification)
	}
	if done != total {
		t.Errorf("progress ended at %d of %d", done, total)
	}
}
