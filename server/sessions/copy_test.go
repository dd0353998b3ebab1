package sessions

import (
	"testing"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/migrate"
)

// Forks that migrate concurrently transfer and count their shared blocks once.
func TestForksMigrateTogether(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		tc.Net.SetDelay(source.Index, target.Index, 5*time.Millisecond)
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 300)
		all := []string{"s", "f1", "f2", "f3"}
		for i, fork := range all[1:] {
			source.mustOpen(fork, nil)
			source.writeAndAppend(fork, chainA, 0, 300)
			source.writeAndAppend(fork, 2+i, 300, 10)
		}

		for _, s := range all {
			source.startMigration(s, target, &kvtierv1.MigrateSessionRequest{})
		}

		var sent uint64
		for _, s := range all {
			p := source.waitForMigration(s)
			sent += p.GetSentBytes()
			if p.GetState() != migrate.Done.String() {
				t.Errorf("migration of %s: got %v, want state done", s, p)
			}
		}

		if sent != 330*pageBytes {
			t.Errorf("reported %d pages sent, want 330", sent/pageBytes)
		}
	})
}
