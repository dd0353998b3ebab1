package sessions

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// countOwned returns how many blocks the node stores, other than borrowed ones.
func (m *testNode) countOwned() (count int) {
	m.Tiers.ScanBlocks(func(tier.BlockState) { count++ })
	return count
}

// A node keeps the blocks that it has only borrowed so far for a priority, a mirror or an operator, but not for a
// plain session.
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
		want          int
	}{
		"plain append": {
			func(_, reader *testNode) { reader.mustOpen("s", nil) },
			func(_, reader *testNode) { appendAll(reader) },
			0,
		},
		"plain session follows a request": {
			func(holder, _ *testNode) { holder.mustOpen("s", nil); appendAll(holder) },
			func(_, reader *testNode) { reader.mustOpen("s", followingRequest); appendAll(reader) },
			0,
		},
		"priority follows a request": {
			func(holder, _ *testNode) { holder.mustOpen("s", withPriority(10)); appendAll(holder) },
			func(_, reader *testNode) { reader.mustOpen("s", followingRequest) },
			blocks,
		},
		"append": {
			func(_, reader *testNode) { reader.mustOpen("s", withPriority(10)) },
			func(_, reader *testNode) { appendAll(reader) },
			blocks,
		},
		"later append": {
			func(_, reader *testNode) { reader.mustOpen("s", withPriority(10)); appendAll(reader) },
			func(_, reader *testNode) { _, _ = reader.append("s", blocks, chain(chainA, blocks, 1)) },
			blocks,
		},
		"migration": {
			func(holder, _ *testNode) { holder.mustOpen("s", nil); appendAll(holder) },
			func(holder, reader *testNode) { holder.mustMigrate("s", reader) },
			blocks,
		},
		"mirror": {
			func(holder, _ *testNode) { holder.mustOpen("s", withMirror) },
			func(holder, _ *testNode) { appendAll(holder); holder.awaitMirror(blocks) },
			blocks,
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

				if test.after(holder, reader); reader.countOwned() != test.want {
					t.Errorf("the node has adopted %d blocks, want %d", reader.countOwned(), test.want)
				}
			})
		})
	}
}

// A session's owner gets its blocks although their holder is cut off when they are appended.
func TestSessionOutlastsAFailedRead(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	hashes := chain(chainA, 0, 20)
	for name, test := range map[string]struct {
		isBorrowed    bool
		outage        time.Duration
		wantAbandoned int64
		wantOwned     int
	}{
		"borrowed":              {true, 30 * time.Second, 0, 20},
		"borrowed, long outage": {true, 3 * time.Minute, 1, 20},
		"appended":              {false, 30 * time.Second, 0, 20},
		"appended, long outage": {false, 3 * time.Minute, 1, 0},
	} {
		t.Run(name, func(t *testing.T) {
			if test.wantAbandoned > 0 {
				testutil.SkipIfShort(t)
			}
			withCluster(t, 4, nil, func(t *testing.T, tc *testCluster) {
				owner, holder := tc.Nodes[0], tc.Nodes[3]
				holder.writePages(hashes, 0)
				var options func(*kvtierv1.OpenSessionRequest) // even a plain session copies another node's append
				if test.isBorrowed {
					options = withPriority(10)
				}
				owner.mustOpen("s", options)
				req := &kvtierv1.AppendSessionRequest{Session: "s", Tenant: "t", BlockHashes: paging.PackHashes(hashes)}
				if test.isBorrowed {
					tc.Eventually(time.Minute, "the claims", func() bool { return owner.Read(hashes) == len(hashes) })
					_, _ = owner.Tiers.Drop(tc.NamespaceID, hashes)
				} else {
					req.Source = holder.ID[:]
				}

				tc.Net.Isolate(3, len(tc.Nodes), true)
				if _, err := owner.svc.Append(t.Context(), req); err != nil {
					t.Fatal(err)
				}
				time.Sleep(test.outage)
				tc.Net.Heal()
				time.Sleep(time.Minute)
				if test.wantAbandoned > 0 {
					_, _ = owner.append("s", 20, chain(chainA, 20, 1))
					time.Sleep(time.Second)
				}

				tiers, sessions := owner.Tiers.Metrics(), owner.svc.Metrics()
				retried := tiers.RetriedRefetches + sessions.RetriedPulls
				abandoned := tiers.AbandonedRefetches + sessions.AbandonedPulls
				if got := owner.countOwned(); got != test.wantOwned || retried == 0 || abandoned != test.wantAbandoned {
					t.Errorf("%d blocks are owned after %d retried and %d abandoned reads", got, retried, abandoned)
				}
			})
		})
	}
}

// A mirror stays behind while the only holder of its blocks is cut off, and catches up once that node is back.
func TestMirrorOutlastsAnUnreachableHolder(t *testing.T) {
	t.Parallel()
	const blocks = 20
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		owner, holder, hashes := tc.Nodes[0], tc.Nodes[2], chain(chainA, 0, blocks+1)
		holder.writePages(hashes[:blocks], 0)
		time.Sleep(2 * time.Second) // for the claims
		tc.Net.Isolate(holder.Index, len(tc.Nodes), true)
		time.Sleep(30 * time.Second)

		owner.mustOpen("s", withMirror)
		if _, err := owner.append("s", 0, hashes[:blocks]); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		if lag := owner.getSession("s").GetMirrorLagBlocks(); lag != blocks {
			t.Errorf("the mirror is %d blocks behind, want %d", lag, blocks)
		}

		tc.Net.Heal()
		time.Sleep(20 * time.Second)
		owner.writePages(hashes[blocks:], blocks)
		if _, err := owner.append("s", blocks, hashes[blocks:]); err != nil {
			t.Fatal(err)
		}
		if got := owner.awaitMirror(blocks + 1).countOwned(); got != blocks+1 {
			t.Errorf("the backup has %d of %d blocks", got, blocks+1)
		}
	})
}
