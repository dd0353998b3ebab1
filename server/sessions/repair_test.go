package sessions

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// hasStoredChain reports whether a node's own store has a session's whole chain.
func (m *testNode) hasStoredChain(session string, want []paging.BlockHash) bool {
	hashes, err := m.store.Hashes("t/"+session, m.svc.records.get("t/"+session).GetEpoch())
	return err == nil && slices.Equal(hashes, want)
}

// The owner and the backup each restore a lost store from the other, without waiting for the
// session to be used. So they can lose their stores in turn.
func TestLostStoresAreRestoredInTurn(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, backup := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)

		for _, m := range []*testNode{backup, owner, backup} {
			m.Crash()
			m.wipeStore()
			m.Start()
			tc.Eventually(20*time.Second, "the hashes to be restored",
				func() bool { return m.hasStoredChain("s", chain(chainA, 0, 100)) && len(m.svc.Problems()) == 0 })
		}

		// If the store is emptied while the session is cached in memory, an append refills it.
		owner.writeAndAppend("s", chainA, 100, 1)
		if err := owner.store.Drop("t/s", 1<<62); err != nil {
			t.Fatal(err)
		}
		owner.writeAndAppend("s", chainA, 101, 1)
		if !owner.hasStoredChain("s", chain(chainA, 0, 102)) {
			t.Error("the append did not restore the earlier hashes")
		}
	})
}

// Hashes that cannot be restored are reported until their other copy returns.
func TestMissingHashesAreReported(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, backup := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)
		backup.Crash()
		owner.Crash()
		owner.wipeStore()
		owner.Start()

		time.Sleep(time.Minute)
		if problems := owner.svc.Problems(); len(problems) != 1 || !strings.Contains(problems[0], "of 1 session") {
			t.Errorf("got problems %q, want one that reports the missing hashes of 1 session", problems)
		}

		backup.Start()
		tc.Eventually(2*time.Minute, "the hashes to be restored",
			func() bool { return owner.hasStoredChain("s", chain(chainA, 0, 100)) && len(owner.svc.Problems()) == 0 })
	})
}

// A node that has restarted without a quorum has applied nothing. It must not report that there are
// no sessions.
func TestListFailsBeforeTheLogIsReplayed(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		survivor := tc.Nodes[0]
		survivor.mustOpen("s", nil)
		for _, m := range tc.Nodes {
			m.Crash()
		}

		survivor.Start()
		resp, err := survivor.svc.List(t.Context(), &kvtierv1.ListSessionsRequest{})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("List = %v, %v; want ErrUnavailable", resp, err)
		}
	})
}
