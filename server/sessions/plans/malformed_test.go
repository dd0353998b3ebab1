package plans

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// writeAt stores a block of two parts at a position, without a parent.
func (m *testNode) writeAt(ns paging.NamespaceID, hash paging.BlockHash, position int) {
	t := m.tc.T
	t.Helper()
	reservation, _, _, err := m.Tiers.Reserve(t.Context(), tier.ReserveRequest{
		Namespace: ns, Hashes: []paging.BlockHash{hash}, FirstBlock: position, Deadline: time.Now().Add(time.Minute),
	})
	if err != nil {
		t.Fatal(err)
	}
	if reservation == nil {
		return
	}
	defer reservation.Abort()

	row := tier.CommitRow{Src: make([][]byte, 2)}
	for _, part := range reservation.Parts(0).All() {
		row.Src[part] = clustertest.Page(ns, hash)
	}
	if _, err := reservation.Commit(t.Context(), []tier.CommitRow{row}, tier.CommitOptions{}); err != nil {
		t.Fatal(err)
	}
}

// One part of the layout has a page at every fourth position. Whichever positions a tenant gives its blocks, it
// cannot fail a drain.
func TestDrainOfMisplacedBlocks(t *testing.T) {
	t.Parallel()
	hashes := chain(1, 8)
	for name, c := range map[string]struct {
		session []paging.BlockHash
		offsets []int // each block is written at its position plus these
		skips   bool
	}{
		"one position off": {session: hashes, offsets: []int{1}},
		"repeated hash":    {session: slices.Repeat(hashes[3:4], 8), offsets: []int{0}},
		"two positions":    {session: hashes, offsets: []int{0, 1}, skips: true},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 2, func(t *testing.T, tc *testCluster) {
				ns := *tc.Namespace
				state := ns.Layout.Parts[0]
				state.Name, state.BlocksPerPage = "state", 4
				ns.Layout.Parts = []paging.Part{ns.Layout.Parts[0], state}

				drained := tc.Follower()
				id, err := drained.Tiers.RegisterNamespace(&ns)
				if err != nil {
					t.Fatal(err)
				}
				for _, offset := range c.offsets {
					for i, hash := range hashes {
						drained.writeAt(id, hash, i+offset)
					}
				}

				_, err = drained.sessionService.Open(t.Context(),
					&kvtierv1.OpenSessionRequest{Session: "s", Tenant: "t", NamespaceId: id[:]})
				if err != nil {
					t.Fatal(err)
				}
				_, err = drained.sessionService.Append(t.Context(), &kvtierv1.AppendSessionRequest{
					Session: "s", Tenant: "t", BlockHashes: paging.PackHashes(c.session),
				})
				if err != nil {
					t.Fatal(err)
				}

				p := drained.waitForPlanState(drained.startDrain(drained, nil), planDone)
				if strings.Contains(p.GetReason(), "skipped the pages of 2 blocks") != c.skips {
					t.Errorf("the drain reports %q", p.GetReason())
				}
			})
		})
	}
}
