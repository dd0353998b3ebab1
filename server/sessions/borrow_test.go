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

// A node keeps the blocks that it has only borrowed so far for an operator's migration, but not for a session.
func TestOnlyMigrationsAdoptBorrowedBlocks(t *testing.T) {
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
		"append": {
			func(_, reader *testNode) { reader.mustOpen("s", nil) },
			func(_, reader *testNode) { appendAll(reader) },
			0,
		},
		"session follows a request": {
			func(holder, _ *testNode) { holder.mustOpen("s", nil); appendAll(holder) },
			func(_, reader *testNode) { reader.mustOpen("s", followingRequest); appendAll(reader) },
			0,
		},
		"migration": {
			func(holder, _ *testNode) { holder.mustOpen("s", nil); appendAll(holder) },
			func(holder, reader *testNode) { holder.mustMigrate("s", reader) },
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

// A node gets the blocks that it relies on, although their holder is cut off when they gain a priority or are appended.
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
				owner.mustOpen("s", nil)
				relyOnBlocks := func() {
					req := &kvtierv1.AppendSessionRequest{
						Session: "s", Tenant: "t", BlockHashes: paging.PackHashes(hashes), Source: holder.ID[:],
					}
					if _, err := owner.svc.Append(t.Context(), req); err != nil {
						t.Fatal(err)
					}
				}
				if test.isBorrowed {
					owner.borrowAndEvict(hashes)
					relyOnBlocks = func() { owner.mustRetain(hashes, 10) }
				}

				tc.Net.Isolate(3, len(tc.Nodes), true)
				relyOnBlocks()
				time.Sleep(test.outage)
				tc.Net.Heal()
				time.Sleep(time.Minute)
				if test.wantAbandoned > 0 {
					relyOnBlocks()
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
