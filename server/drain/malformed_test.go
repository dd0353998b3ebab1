package drain

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// writeAt stores a block at a position, without a parent.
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

	spec, _ := m.Tiers.Namespace(ns)
	row := tier.CommitRow{Src: make([][]byte, len(spec.Layout.Parts))}
	for _, part := range reservation.Parts(0).All() {
		row.Src[part] = clustertest.Page(ns, hash)
	}
	if _, err := reservation.Commit(t.Context(), []tier.CommitRow{row}, tier.CommitOptions{}); err != nil {
		t.Fatal(err)
	}
}

// openWithBlocks creates a session with the given chain.
func (m *testNode) openWithBlocks(ns paging.NamespaceID, hashes []paging.BlockHash) {
	t := m.tc.T
	t.Helper()
	_, err := m.sessionService.Open(
		t.Context(),
		&kvtierv1.OpenSessionRequest{Session: "s", Tenant: "t", NamespaceId: ns[:]},
	)
	if err != nil {
		t.Fatal(err)
	}
	_, err = m.sessionService.Append(t.Context(),
		&kvtierv1.AppendSessionRequest{Session: "s", Tenant: "t", BlockHashes: paging.PackHashes(hashes)})
	if err != nil {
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

				drained.openWithBlocks(id, c.session)

				p := drained.waitForPlanState(drained.startDrain(drained, nil), planDone)
				if strings.Contains(p.GetReason(), "skipped the pages of 2 blocks") != c.skips {
					t.Errorf("the drain reports %q", p.GetReason())
				}
			})
		})
	}
}

// A tenant fills its share of namespaces on other nodes, so that they refuse the one that the drained node has.
func TestDrainOfARefusedNamespace(t *testing.T) {
	t.Parallel()
	for name, refusing := range map[string]int{"by one node": 1, "by all nodes": 2} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 3, func(t *testing.T, tc *testCluster) {
				ns, drained := *tc.Namespace, tc.Follower()
				var peers []*testNode
				for _, m := range tc.Nodes {
					if m != drained {
						peers = append(peers, m)
					}
				}
				for _, m := range peers[:refusing] {
					for i, err := 0, error(nil); err == nil; i++ {
						filler := ns
						filler.Salt = fmt.Append(nil, i)
						_, err = m.Tiers.RegisterNamespace(&filler)
					}
				}

				ns.Salt = []byte("refused")
				id, err := drained.Tiers.RegisterNamespace(&ns)
				if err != nil {
					t.Fatal(err)
				}
				hashes := chain(1, 8)
				for i, hash := range hashes {
					drained.writeAt(id, hash, i)
				}
				drained.openWithBlocks(id, hashes)

				p := drained.waitForPlanState(drained.startDrain(drained, nil), planDone)
				if strings.Contains(p.GetReason(), "the other nodes refuse them") != (refusing == len(peers)) {
					t.Errorf("the drain reports %q", p.GetReason())
				}
				for _, m := range peers[refusing:] {
					if held, _, err := m.Tiers.StoredParts(id, hashes, paging.PartSet{}); err != nil ||
						slices.Contains(held, paging.PartSet{}) {
						t.Errorf("the node that accepts the namespace holds %v: %v", held, err)
					}
				}
			})
		})
	}
}
