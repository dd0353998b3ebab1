//go:build e2e

package e2e

import (
	"context"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/harness"
)

func TestTransferWorkloads(t *testing.T) {
	testutil.SkipIfShort(t)
	remoteTLS := func(ctx context.Context, cfg bench.TransferConfig) (*bench.TransferReport, error) {
		cfg.TLS, cfg.Connections = true, 3
		return bench.Remote(ctx, cfg)
	}

	for name, run := range map[string]func(context.Context, bench.TransferConfig) (*bench.TransferReport, error){
		"remote":     bench.Remote,
		"remote-tls": remoteTLS,
		"stream":     bench.Stream,
	} {
		t.Run(name, func(t *testing.T) {
			r, err := run(
				t.Context(),
				bench.TransferConfig{
					PageBytes: 64 << 10,
					Bytes:     16 << 20,
					Rounds:    2,
					Node:      harness.NodeConfig{Program: daemonBinary(t)},
					TempDir:   t.TempDir(),
				},
			)
			if err != nil {
				t.Fatal(err)
			}

			if err := r.Err(); err != nil {
				t.Error(err)
			}
			measured := r.BytesPerSecond > 0 && r.TCPVerifiedBytesPerSecond > 0 && r.RatioToTCP > 0 && r.CPURatio >= 0
			if r.Bytes != 32<<20 || !measured {
				t.Errorf("got %+v, want 32 MiB transferred and positive rates", r)
			}
			if l := r.LimitedTransfer; (l.LimitedRatioToIPerf3 > 0) == (l.LimitedNotMeasured != "") {
				t.Errorf("%+v: want either a result or a reason for skipping", l)
			}
		})
	}
}

func TestDiskWorkload(t *testing.T) {
	testutil.SkipIfShort(t)
	r, err := bench.Disk(t.Context(), bench.TransferConfig{
		PageBytes: 32 << 10,
		Bytes:     16 << 20,
		Rounds:    2,
		Node:      harness.NodeConfig{Program: daemonBinary(t)},
		TempDir:   t.TempDir(),
	})
	if err != nil {
		t.Fatal(err)
	}
	if r.Err() != nil || r.BytesPerSecond <= 0 || r.RawBytesPerSecond <= 0 {
		t.Errorf("got %+v, want no wrong pages and positive rates", r)
	}
}

// The two halves of "kvtier-bench remote --host" find each other, and the source serves one reader after another.
func TestRemoteBetweenHosts(t *testing.T) {
	testutil.SkipIfShort(t)
	cfg := bench.TransferConfig{
		PageBytes: 256 << 10, Bytes: 16 << 20, Rounds: 1,
		Node: harness.NodeConfig{Program: daemonBinary(t)}, TempDir: t.TempDir(),
	}

	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	err := bench.ServeRemote(ctx, cfg, "127.0.0.1", func(address string) {
		defer stop()
		for range 2 {
			if r, err := bench.FetchRemote(ctx, cfg, "127.0.0.2", address); err != nil || r.BytesPerSecond <= 0 {
				t.Errorf("got %+v, %v", r, err)
			}
		}
	})
	if !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}
