package server

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/cluster/directory"
)

// A diverged node asks for a recovery. After one on another node, following that advice would fork the cluster.
func TestDivergedNodeAsksForNoSecondRecovery(t *testing.T) {
	t.Parallel()
	const advice = "do not recover it again"
	m := &membership{savedDivergence: directory.ErrDiverged}
	m.recovery.found.Store(&successor{problem: advice})

	if err := m.checkServing(); err == nil || !strings.Contains(err.Error(), advice) {
		t.Errorf("got %v, want %q", err, advice)
	}
}
