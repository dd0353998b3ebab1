//go:build e2e

package e2e

import (
	"fmt"
	"math"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/capacity"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// The capacity planner's predicted hit rate matches that of a real node replaying the same trace.
func TestCapacityPredictsReplay(t *testing.T) {
	testutil.SkipIfShort(t)
	trace, err := replay.OpenTrace(replay.ChatWorkload, 1 /* seed */, replay.DefaultBlockTokens)
	if err != nil {
		t.Fatal(err)
	}
	trace.Requests = trace.Requests[:4000]

	sizes := []struct{ ram, nvme int64 }{{8 << 20, 64 << 20}, {8 << 20, 0}, {32 << 20, 0}, {96 << 20, 0}}
	for _, size := range testutil.StudyCases(sizes) {
		t.Run(fmt.Sprintf("ram-%d-nvme-%d", size.ram>>20, size.nvme>>20), func(t *testing.T) {
			cfg := smallReplay(t)
			cfg.Trace, cfg.Requests = trace, 0
			cfg.Node.RAM, cfg.Node.NVMe, cfg.Node.Args = size.ram, size.nvme, nil
			measured := mustReplay(t, cfg)

			predicted, err := capacity.Sweep(t.Context(), capacity.Config{
				Requests: trace.Requests,
				RAM:      []int64{size.ram},
				NVMe:     []int64{size.nvme},
				Assumptions: capacity.Assumptions{
					BytesPerToken: cfg.BlockBytes / replay.DefaultBlockTokens,
					BlockTokens:   replay.DefaultBlockTokens,
					Nodes:         1,
					Route:         sim.RoutePrefix,
					Policy:        policy.Default,
				},
			}, func(int64, int64) {})
			if err != nil {
				t.Fatal(err)
			}

			got := predicted.Points[0].HitRate
			t.Logf("predicted %.4f, measured %.4f", got, measured.TokenHitRate)
			if math.Abs(got-measured.TokenHitRate) > 0.01 {
				t.Error("the token hit rates differ by more than 0.01")
			}
		})
	}
}
