//go:build e2e

package e2e

import (
	"context"
	"testing"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/harness"
)

func TestTransferWorkloads(t *testing.T) {
	skipIfShort(t)
	for name, run := range map[string]func(context.Context, bench.TransferConfig) (*bench.TransferReport, error){"remote": bench.Remote, "stream": bench.Stream} {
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
			if r.Bytes != 32<<20 || r.BytesPerS <= 0 || r.TCPVerifiedBytesPerS <= 0 || r.RatioToTCP <= 0 ||
				r.CPURatio < 0 {
				t.Errorf("unexpected result: %+v", r)
			}
			if l := r.LimitedTransfer; (l.LimitedRatioToIPerf3 > 0) == (l.LimitedNotMeasured != "") {
				t.Errorf("%+v: want either a result or a reason for skipping", l)
			}
		})
	}
}
