package server_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

func TestWrongClockFailsHealthOnlyWithAMaximumAge(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	first := startMember(t, "first", "")
	cfg, drivers := clusterConfig(t, first.PeerAddr()), servertest.Drivers()
	cfg.Name = "late"
	drivers.Clock = func() time.Time { return time.Now().Add(-5 * time.Minute) }
	lateAdmin := testNode{servertest.Start(t, cfg, drivers)}.adminClient(t)

	testutil.Eventually(t, "the clocks are compared", func() bool {
		return slices.ContainsFunc(must(lateAdmin.Status(t.Context())).Problems,
			func(problem string) bool { return strings.HasPrefix(problem, "clock:") })
	})
	awaitHealthy(t, first.a, 2)

	third := startMember(t, "third", first.PeerAddr(), func(cfg *config.Config) { cfg.MaxAge = time.Hour })
	for _, asked := range []*admin.Client{first.a, lateAdmin, third.a} {
		testutil.Eventually(t, "health fails for that node alone", func() bool {
			health := must(asked.Health(t.Context()))
			return !health.Healthy && len(health.Problems) == 1 &&
				strings.HasPrefix(health.Problems[0], "node late: clock:")
		})
	}
}
