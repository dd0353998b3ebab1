package bench_test

import (
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/tools/demo"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/report"
)

var rewrite = flag.Bool("rewrite", false, "regenerate testdata/keys")

// sampleReports returns one report of each type, with optional fields set.
func sampleReports() map[string]any {
	return map[string]any{
		"policy": &bench.PolicyReport{},
		"replay": &replay.Report{Kills: 1, FlippedBits: 1, FirstErrors: []string{"x"}},
		"demo":   &demo.NodeReport{Report: replay.Report{FirstErrors: []string{"x"}}},
		"demo-nodes": &demo.ClusterReport{
			Report:  replay.Report{FirstErrors: []string{"x"}},
			Outages: []replay.Outage{{}},
			Session: &demo.SessionReport{},
			Steps:   []demo.Step{{}},
		},
		"local":    &bench.LocalReport{},
		"nvme":     &bench.NVMeReport{},
		"disk":     &bench.DiskReport{},
		"commit":   &bench.CommitReport{},
		"device":   &bench.DeviceReport{Copies: []bench.DeviceCopies{{PageBytes: 4096}}},
		"transfer": &bench.TransferReport{},
		"migrate":  &bench.MigrateReport{},
	}
}

// jsonKeys lists the dotted path and type of every key in a JSON object.
func jsonKeys(prefix string, v any) []string {
	var out []string
	object, ok := v.(map[string]any)
	if !ok {
		return []string{prefix + " " + strings.ReplaceAll(reflect.TypeOf(v).String(), "interface {}", "any")}
	}

	for k, inner := range object {
		path := k
		if prefix != "" {
			path = prefix + "." + k
		}
		out = append(out, jsonKeys(path, inner)...)
	}
	slices.Sort(out)
	return out
}

// The JSON keys are a public interface. Removing a key or changing its type is a breaking change.
func TestReportKeys(t *testing.T) {
	for name, r := range sampleReports() {
		data, err := json.Marshal(r)
		if err != nil {
			t.Fatal(err)
		}

		var v any
		if err := json.Unmarshal(data, &v); err != nil {
			t.Fatal(err)
		}

		got := strings.Join(jsonKeys("", v), "\n") + "\n"
		file := filepath.Join("testdata", "keys", name+".txt")
		if *rewrite {
			if err := os.MkdirAll(filepath.Dir(file), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(file, []byte(got), 0o600); err != nil {
				t.Fatal(err)
			}
		}

		want, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if got != string(want) {
			t.Errorf("%s: keys are\n%s\nwant\n%s", name, got, want)
		}
	}
}

// The keys that the documentation mentions exist, and each latency key holds all quantiles.
func TestDocumentedKeys(t *testing.T) {
	documented := map[string]string{
		"policy": "hit token_hit",
		"replay": "requests blocks hit_blocks hit_by_tier token_hit wrong_pages " +
			"failed_requests fetch_us commit_us bytes_by_path",
		"local": "fetch64_us empty_call_us ratio release_us bytes_copied",
		"nvme": "write_bytes_per_s read_bytes_per_s raw_write_bytes_per_s raw_read_bytes_per_s write_ratio read_ratio " +
			"write_amplification space_amplification read_under_write_us",
		"commit":  "commit_bytes_per_s memcpy_checksum_bytes_per_s ratio",
		"device":  "driver device copies",
		"migrate": "bytes seconds copy_seconds ratio_to_copy pause_ms bytes_sent bytes_lacking wrong_pages",
		"demo-nodes": "requests wrong_pages failed_requests unavailable_requests hit_by_tier token_hit " +
			"recovered_pages fetch_us seconds remote_hit_blocks hit_without_directory recovery_ms",
		"demo": "requests wrong_pages failed_requests unavailable_requests hit_by_tier token_hit " +
			"recovered_pages fetch_us seconds decoded_requests wrong_decodes decode_relerr",
	}

	all := sampleReports()
	for name, list := range documented {
		data, err := json.Marshal(all[name])
		if err != nil {
			t.Fatal(err)
		}

		var object map[string]any
		if err := json.Unmarshal(data, &object); err != nil {
			t.Fatal(err)
		}

		for key := range strings.FieldsSeq(list) {
			v, ok := object[key]
			if !ok {
				t.Errorf("%s lacks %s", name, key)
			}
			if strings.HasSuffix(key, "_us") {
				q, _ := v.(map[string]any)
				for _, part := range []string{"p50", "p95", "p99", "max"} {
					if _, ok := q[part]; !ok {
						t.Errorf("%s: %s lacks %s", name, key, part)
					}
				}
			}
		}
	}
}

func TestReplayReportErr(t *testing.T) {
	valid := replay.Report{
		Requests:            10,
		ServedRequests:      9,
		UnavailableRequests: 1,
		HitBlocks:           3,
		HitsByTier:          replay.TierHits{RAM: 1, NVMe: 2},
	}

	if err := valid.Err(); err != nil {
		t.Fatalf("valid report: %v", err)
	}

	for name, mutate := range map[string]func(*replay.Report){
		"requests do not add up":   func(r *replay.Report) { r.ServedRequests-- },
		"hits do not add up":       func(r *replay.Report) { r.HitsByTier.RAM++ },
		"wrong page":               func(r *replay.Report) { r.WrongPages = 1 },
		"page reused while leased": func(r *replay.Report) { r.LeaseViolations = 1 },
		"uncommitted block served": func(r *replay.Report) { r.PhantomBlocks = 1 },
		"durable block lost":       func(r *replay.Report) { r.LostDurableBlocks = 1 },
		"failed request": func(r *replay.Report) {
			r.FailedRequests = 1
			r.ServedRequests = 8
		},
		"corrupt page without bit flips": func(r *replay.Report) { r.CorruptPages = 1 },
	} {
		r := valid
		mutate(&r)
		if r.Err() == nil {
			t.Errorf("%s: Err() = nil, want an error", name)
		}
	}

	corrupted := valid
	corrupted.CorruptPages = 1
	corrupted.FlippedBits = 1
	if err := corrupted.Err(); err != nil {
		t.Errorf("injected corruption was reported as an error: %v", err)
	}
}

func TestMigrateReportErr(t *testing.T) {
	migration := bench.MigrateReport{BytesSent: 105, BytesMissing: 100, PauseMS: 500, RatioToCopy: 3}
	if err := migration.Err(); err != nil {
		t.Fatalf("slow but correct runs must pass: %v", err)
	}

	for want, r := range map[string]report.Report{
		"3 wrong pages":          &bench.MigrateReport{WrongPages: 3},
		"2 blocks were missing":  &bench.MigrateReport{AbsentBlocks: 2},
		"106 bytes sent for 100": &bench.MigrateReport{BytesSent: 106, BytesMissing: 100},
	} {
		if err := r.Err(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Err() = %v, want an error containing %q", err, want)
		}
	}
}

func TestEveryReportHasATable(t *testing.T) {
	for name, r := range sampleReports() {
		if name == "demo-nodes" {
			continue // it prints sentences
		}
		var b strings.Builder
		if err := report.WriteTable(&b, r.(report.Report)); err != nil || len(b.String()) < 50 {
			t.Errorf("%s: got table %q and error %v, want at least 50 bytes", name, b.String(), err)
		}
	}
}

// A missed target is noted in the table. Only correctness failures are errors.
func TestMissedTargets(t *testing.T) {
	countMissed := func(r report.Report) (n int) {
		for _, row := range r.Rows() {
			n += strings.Count(row.Note, ", missed")
		}
		return n
	}

	r := &bench.MigrateReport{RatioToCopy: 1.15, FirstFetchRatio: 1.2, PauseMS: 50, BytesSent: 105, BytesMissing: 100}
	if n := countMissed(r); n != 0 || r.Err() != nil {
		t.Errorf("%d missed targets, want 0; error: %v", n, r.Err())
	}

	r.RatioToCopy = 1.16
	r.FirstFetchRatio = 1.21
	r.PauseMS = 50.1
	if n := countMissed(r); n != 3 || r.Err() != nil {
		t.Errorf("%d missed targets, want 3; error: %v", n, r.Err())
	}

	for _, bad := range []*bench.MigrateReport{{WrongPages: 1}, {AbsentBlocks: 1}, {BytesSent: 106, BytesMissing: 100}} {
		if bad.Err() == nil {
			t.Errorf("Err() = nil for %+v, want an error", bad)
		}
	}
}
