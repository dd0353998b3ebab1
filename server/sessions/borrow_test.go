package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// countOwned returns how many blocks the node stores, other than borrowed ones.
func (m *testNode) countOwned() (count int) {
	m.Tiers.ScanBlocks(func(tier.BlockState) { count++ })
	return count
}

// A node keeps the blocks of a session that it has only borrowed so far.
func TestSessionsAdoptBorrowedBlocks(t *testing.T) {
	t.Parallel()
	const blocks = 20
	hashes := chain(chainA, 0, blocks)
	appendAll := func(m *testNode) {
		if _, err := m.append("s", 0, hashes); err != nil {
			m.tc.T.Fatal(err)
		}
	}

	for name, test := range map[string]struct {
		before, after func(holder, reader *testNode)
	}{
		"append": {
			func(_, reader *testNode) { reader.mustOpen("s", nil) },
			func(_, reader *testNode) { appendAll(reader) },
		},
		"later append": {
			func(_, reader *testNode) { reader.mustOpen("s", nil); appendAll(reader) },
			func(_, reader *testNode) { _, _ = reader.append("s", blocks, chain(chainA, blocks, 1)) },
		},
		"migration": {
			func(holder, _ *testNode) { holder.mustOpen("s", nil); appendAll(holder) },
			func(holder, reader *testNode) { holder.mustMigrate("s", reader) },
		},
		"mirror": {
			func(holder, _ *testNode) { holder.mustOpen("s", withMirror) },
			func(holder, _ *testNode) { appendAll(holder); holder.awaitMirror(blocks) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
				holder, reader := tc.Nodes[0], tc.Nodes[1]
				holder.writePages(hashes, 0)
				test.before(holder, reader)
				time.Sleep(2 * time.Second) // for the claims
				if read := reader.Read(hashes); read != blocks || reader.countOwned() > 0 {
					t.Fatalf("read %d blocks and kept %d, want to borrow %d", read, reader.countOwned(), blocks)
				}

				if test.after(holder, reader); reader.countOwned() != blocks {
					t.Errorf("the node has adopted %d of %d blocks", reader.countOwned(), blocks)
				}
			})
		})
	}
}
