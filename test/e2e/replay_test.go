//go:build e2e

package e2e

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// smallReplay returns a scaled-down replay with 4 KiB pages.
func smallReplay(t *testing.T) replay.Config {
	t.Helper()
	trace, err := replay.OpenTrace(replay.ChatWorkload, 1 /* seed */, replay.DefaultBlockTokens)
	if err != nil {
		t.Fatal(err)
	}

	return replay.Config{
		Trace:       trace,
		Requests:    200,
		BlockBytes:  4 << 10,
		BlockTokens: replay.DefaultBlockTokens,
		Clients:     1,
		Seed:        1,
		Node: harness.NodeConfig{
			Program: daemonBinary(t),
			RAM:     2 << 20,
			NVMe:    32 << 20,
			Args:    []string{"--staging", "128KiB"},
		},
		TempDir: t.TempDir(),
	}
}

// mustReplay runs a replay and fails the test on any correctness error or leftover file.
func mustReplay(t *testing.T, cfg replay.Config) *replay.Report {
	t.Helper()
	r, err := replay.Run(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Err(); err != nil {
		t.Errorf("%v\n%+v", err, r)
	}

	if r.HitBlocks == 0 || r.CommittedBlocks == 0 {
		t.Errorf("got %+v, want both hits and committed blocks", r)
	}

	left, err := os.ReadDir(cfg.TempDir)
	if err != nil || len(left) > 0 {
		t.Errorf("leftover files: %v, error: %v", left, err)
	}
	return r
}

func TestReplayReachesOptimalHitRate(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	var last, total int64
	cfg.Progress = func(done, steps int64) {
		last = done
		total = steps
	}

	r := mustReplay(t, cfg)
	if r.HitRate != r.MaxHitRate || r.TokenHitRate != r.MaxTokenHitRate {
		t.Errorf("block and token hit rates = %v and %v, want %v and %v",
			r.HitRate, r.TokenHitRate, r.MaxHitRate, r.MaxTokenHitRate)
	}
	if r.HitsByTier.NVMe == 0 || r.BytesByPath.InPlace != r.HitBlocks*cfg.BlockBytes {
		t.Errorf("got hits %+v and bytes %+v, want NVMe hits and every hit read in place", r.HitsByTier, r.BytesByPath)
	}
	if want := r.HitsByTier.NVMe * cfg.BlockBytes; r.BytesByPath.NVMeRead < want ||
		r.BytesByPath.NVMeRead > want+want/10 {
		t.Errorf("read %d bytes from disk for %d bytes of NVMe hits", r.BytesByPath.NVMeRead, want)
	}

	if last != total || total != int64(cfg.Requests) {
		t.Errorf("progress ended at %d of %d", last, total)
	}
}

func TestReplaySurvivesKills(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	cfg.KillAt = []float64{0.3, 0.7}
	cfg.DurableEvery = 4
	r := mustReplay(t, cfg)
	if r.Kills != 2 || r.RecoveredPages == 0 || r.DurableBlocks == 0 || r.UnavailableRequests > 2 {
		t.Errorf("got %+v, want 2 kills, recovered and durable blocks, and at most 2 unavailable requests", r)
	}
}

func TestReplayWithManyClients(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	cfg.Clients = 4
	cfg.KillAt = []float64{0.5}
	mustReplay(t, cfg)
}

func TestReplayOverTCP(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	cfg.Stream = true
	cfg.Requests = 100
	cfg.KillAt = []float64{0.5}
	r := mustReplay(t, cfg)
	if r.BytesByPath.InPlace != 0 || r.BytesByPath.StreamRead == 0 || r.BytesByPath.StreamSent == 0 {
		t.Errorf("bytes by path = %+v, want all of them streamed", r.BytesByPath)
	}
}

func TestReplayWithoutDisk(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	cfg.Node.NVMe = 0
	r := mustReplay(t, cfg)
	if r.HitsByTier.NVMe != 0 || r.HitRate >= r.MaxHitRate {
		t.Errorf(
			"hit rate %v (optimum %v) with hits %+v, want a lower rate and no NVMe hits",
			r.HitRate,
			r.MaxHitRate,
			r.HitsByTier,
		)
	}
}

// The node must detect bit flips on disk and report the affected pages as misses.
func TestReplayDetectsCorruption(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	cfg.KillAt = []float64{0.5}
	cfg.DamageFlips = 400
	cfg.DurableEvery = 1
	r := mustReplay(t, cfg)
	if r.FlippedBits != 400 || r.CorruptPages == 0 {
		t.Errorf("%d bits flipped, %d pages found corrupt; want 400 bits and some pages", r.FlippedBits, r.CorruptPages)
	}
}

func TestReplayStopsOnCancel(t *testing.T) {
	t.Parallel()
	cfg := smallReplay(t)
	ctx, cancel := context.WithCancel(t.Context())
	cfg.Progress = func(done, _ int64) {
		if done == 10 {
			cancel()
		}
	}

	if _, err := replay.Run(ctx, cfg); err == nil {
		t.Error("canceled replay succeeded")
	}
	if left, err := os.ReadDir(cfg.TempDir); err != nil || len(left) > 0 {
		t.Errorf("leftover files: %v, error: %v", left, err)
	}
}

func TestStartDaemonErrors(t *testing.T) {
	dir := t.TempDir()
	_, err := harness.StartDaemon(t.Context(), harness.NodeConfig{Program: daemonBinary(t), Dir: dir, RAM: 1, NVMe: 0})
	if err == nil {
		t.Fatal("a node with one byte of RAM started")
	}
	_, err = harness.StartDaemon(t.Context(), harness.NodeConfig{Program: filepath.Join(dir, "absent"), Dir: dir})
	if err == nil {
		t.Fatal("StartDaemon succeeded with a missing binary")
	}
}

func TestLocalIsZeroCopy(t *testing.T) {
	r, err := bench.Local(
		t.Context(),
		bench.LocalConfig{
			PageBytes: 8 << 10,
			Chains:    8,
			Calls:     100,
			Seed:      1,
			Node:      harness.NodeConfig{Program: daemonBinary(t)},
			TempDir:   t.TempDir(),
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	measured := r.Fetch64US.P50 != 0 && r.EmptyCallUS.P50 != 0 && r.Ratio != 0
	if err := r.Err(); err != nil || !measured {
		t.Errorf("got error %v and report %+v, want no error and nonzero measurements", err, r)
	}
}

func TestCommitBenchmark(t *testing.T) {
	r, err := bench.Commit(
		t.Context(),
		bench.CommitConfig{
			PageBytes:  64 << 10,
			BatchBytes: 4 << 20,
			Bytes:      16 << 20,
			Node:       harness.NodeConfig{Program: daemonBinary(t)},
			TempDir:    t.TempDir(),
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	if r.Bytes != 16<<20 || r.Ratio <= 0 {
		t.Errorf("got %+v, want 16 MiB committed and a positive ratio", r)
	}
}

func TestReplayChecksFreeSpace(t *testing.T) {
	cfg := smallReplay(t)
	cfg.Node.NVMe = 1 << 60
	_, err := replay.Run(t.Context(), cfg)
	if !errors.Is(err, paging.ErrNoSpace) ||
		!strings.Contains(err.Error(), "--temp-dir") {
		t.Errorf("got %v, want ErrNoSpace mentioning --temp-dir", err)
	}
}
