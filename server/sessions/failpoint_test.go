//go:build failpoint

package sessions

import (
	"bytes"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/check/failpoint"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// These are negative controls. Each failpoint injects a bug, which its test must detect as lost
// blocks, wrong pages or accepted stale appends.
func TestFailpointsAreDetected(t *testing.T) {
	t.Cleanup(func() { failpoint.Set() })
	for name, runScenario := range map[string]func(*testing.T) int{
		"skip-missing-block-query": countMissingAfterMigration,
		"skip-peer-checksum":       countWrongPagesAfterMigration,
		"ignore-freeze":            countMissingAfterLateAppends,
		"skip-epoch-check":         countAcceptedStaleAppends,
		"drop-segment-write":       countLostInTakeover,
	} {
		failpoint.Set()
		if n := runScenario(t); n != 0 {
			t.Errorf("%s: %d violations without the failpoint, want 0", name, n)
		}
		failpoint.Set(name)
		n := runScenario(t)
		t.Logf("%s: %d violations with the failpoint", name, n)
		if n == 0 {
			t.Errorf("failpoint %s was not detected", name)
		}
	}
}

// countMissingAfterMigration counts the blocks that the target is missing after a migration.
func countMissingAfterMigration(t *testing.T) (n int) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 100)
		source.mustMigrate("s", target)
		n = 100 - target.ReadLocal(chain(chainA, 0, 100))
	})
	return n
}

// countWrongPagesAfterMigration corrupts pages on the source, migrates, and counts wrong pages on
// the target.
func countWrongPagesAfterMigration(t *testing.T) (wrong int) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		hashes := chain(chainA, 0, 100)
		source.mustOpen("s", nil)
		source.writeAndAppend("s", chainA, 0, 100)
		fetch := func(node *testNode) *tier.PinnedPages {
			pinned, err := node.Tiers.Fetch(t.Context(),
				tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: hashes, Mode: tier.ModeSet})
			if err != nil {
				t.Fatal(err)
			}
			return pinned
		}

		// Flip one bit in every tenth page after the first, directly in the source's RAM.
		pinned := fetch(source)
		for row := 10; row < 100; row += 10 {
			pinned.Page(row, 0)[row] ^= 1
		}

		pinned.Release()
		source.mustMigrate("s", target)
		pinned = fetch(target)
		defer pinned.Release()

		for row := range hashes {
			if p := pinned.Page(row, 0); p != nil && !bytes.Equal(p, clustertest.Page(tc.NamespaceID, hashes[row])) {
				wrong++
			}
		}
	})
	return wrong
}

// countLostInTakeover crashes a session's owner, reopens the session on another node, and returns
// the number of blocks that the takeover reports as lost.
func countLostInTakeover(t *testing.T) (lost int) {
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner, successor := tc.Nodes[2], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 600)
		owner.writeAndAppend("s", chainA, 600, 600) // completes a segment of block hashes
		owner.Crash()
		isOwnerDown := func() bool { return !successor.svc.isServing(owner.ID) }
		tc.Eventually(30*time.Second, "the owner to be marked down", isOwnerDown)
		lost = int(successor.mustOpen("s", nil).GetLostBlocks())
	})
	return lost
}
