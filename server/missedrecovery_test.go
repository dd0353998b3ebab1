package server

import (
	"strings"
	"testing"

	"github.com/kvtier/kvtier/server/cluster/directory"
	"github.com/kvtier/kvtier/server/formation"
)

// A diverged node asks for a recovery. After one on another node, following that advice would fork the cluster.
func TestDivergedNodeAsksForNoSecondRecovery(t *testing.T) {
	t.Parallel()
	const advice = "do not recover it again"
	m := &membership{savedDivergence: directory.ErrDiverged}
	m.recovery.Found.Store(&formation.Successor{Problem: advice})

	if err := m.checkServing(); err == nil || !strings.Contains(err.Error(), advice) {
		t.Errorf("got %v, want %q", err, advice)
	}
}
