package drain

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

func TestWhenAnOfferedBlockHasMoved(t *testing.T) {
	t.Parallel()
	const blocks = 4
	for name, test := range map[string]struct {
		onDisk    bool
		diskDelay time.Duration // of the peer
		quota     tier.Quota    // of the sender only
		isDropped bool

		cause   kvtierv1.LeftCause // noFault if the blocks have moved
		flushed int64              // pages on the peer's disk at that moment
	}{
		"from disk to a slow disk": {onDisk: true, diskDelay: flushTimeout / 2, flushed: blocks},
		"from disk to a hung disk": {onDisk: true, diskDelay: 2 * flushTimeout, cause: leftPeerDisks},
		"from RAM to a hung disk":  {diskDelay: 2 * flushTimeout},
		"to a laxer peer":          {quota: tier.Quota{MaxAge: time.Hour}, cause: leftRefused},
		"gone before the offer":    {isDropped: true, cause: leftUnreadable},
	} {
		withCluster(t, 2, func(t *testing.T, tc *testCluster) {
			from, to := tc.Nodes[0], tc.Nodes[1]
			if err := from.Tiers.SetQuotas(map[string]tier.Quota{tc.Namespace.Tenant: test.quota}); err != nil {
				t.Fatal(err)
			}
			from.write(1, 0, blocks)
			to.delayDisk(test.diskDelay)

			finder := from.runner.newReplicaFinder()
			group := finder.describeOrdinary(tc.NamespaceID, chain(1, blocks)...)
			for i := range group {
				group[i].onDisk = test.onDisk
			}
			if test.isDropped {
				if _, err := from.Tiers.Drop(tc.NamespaceID, chain(1, blocks)); err != nil {
					t.Fatal(err)
				}
			}

			e := &evacuation{
				r: from.runner, backlog: newBacklog(),
				progress: &kvtierv1.EvacuateResponse{}, targets: map[ids.NodeID]*target{},
			}
			e.offerAll(t.Context(), finder, slices.Values([][]unreplicatedBlock{group}))

			if flushed := to.Disk.Usage().Pages; flushed != test.flushed {
				t.Errorf("%s: the peer's disk has %d pages, want %d", name, flushed, test.flushed)
			}
			for i := range blocks {
				cause, hasMoved := e.backlog.outcomeOf(group[i].id).cause, e.backlog.hasMoved(group[i].id)
				if cause != test.cause || hasMoved != (test.cause == noFault) {
					t.Errorf("%s: block %d has cause %v, want %v; moved: %v", name, i, cause, test.cause, hasMoved)
				}
			}
		})
	}
}

func TestHolderCrashesAfterTheLastOffer(t *testing.T) {
	t.Parallel()
	for nodes, want := range map[int]kvtierv1.LeftCause{2: leftUnreachable, 3: leftDeadline} {
		withCluster(t, nodes, func(t *testing.T, tc *testCluster) {
			from, holder := tc.Leader(), tc.Follower()
			from.write(1, 0, 1)
			blocks := newBacklog()
			blocks.markMoved(paging.BlockID{Namespace: tc.NamespaceID, Hash: chain(1, 1)[0]}, &holder.ID)
			holder.Crash()

			left := tally{}
			blocks.countLeft(t.Context(), from.runner.newReplicaFinder(), leftDeadline, left)
			if left[tallyKey{tc.Namespace.Tenant, want}].blocks != 1 {
				t.Errorf("%d nodes: got %v, want one block left with %v", nodes, left, want)
			}
		})
	}
}

func TestDrainLeavesLowValueBlocks(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		other := tc.Running(drained)[0]
		drained.put(1, 10)
		if _, err := drained.Tiers.LowerChain(tc.NamespaceID, chain(1, 10)); err != nil {
			t.Fatal(err)
		}
		checkLeft(t, other.waitForPlanState(other.startDrain(drained, nil), planDone), leftLowValue, 10)
	})
}

func TestBatchHasBlocksOfOneKind(t *testing.T) {
	finder := &replicaFinder{namespaces: map[paging.NamespaceID]*paging.Namespace{{}: {}, {1}: {}}}
	for name, test := range map[string]struct {
		changeSecond func(*unreplicatedBlock)
		sizes        []int
	}{
		"alike":       {func(*unreplicatedBlock) {}, []int{3}},
		"namespace":   {func(b *unreplicatedBlock) { b.id.Namespace[0] = 1 }, []int{2, 1}},
		"purged":      {func(b *unreplicatedBlock) { b.id.Namespace[0] = 2 }, []int{2}},
		"parts":       {func(b *unreplicatedBlock) { b.parts = paging.PartsOf(1) }, []int{2, 1}},
		"peer":        {func(b *unreplicatedBlock) { b.peer[0] = 1 }, []int{2, 1}},
		"sorted rank": {func(b *unreplicatedBlock) { b.Rank = 1 }, []int{2, 1}},
		"own rank":    {func(b *unreplicatedBlock) { b.ownRank = 1 }, []int{2, 1}},
		"oversized":   {func(b *unreplicatedBlock) { b.bytes = 4 }, []int{1, 1, 1}},
	} {
		blocks := slices.Repeat([]unreplicatedBlock{{bytes: 1}}, 3)
		test.changeSecond(&blocks[1])
		var sizes []int
		for _, work := range makeBatches(finder, blocks, 3) {
			sizes = append(sizes, len(work.blocks))
		}
		if !slices.Equal(sizes, test.sizes) {
			t.Errorf("%s: got batches of %v blocks, want %v", name, sizes, test.sizes)
		}
	}
}

// Peer 1 comes first if nothing else decides.
func TestWhichPeerIsAskedFirst(t *testing.T) {
	for name, test := range map[string]struct {
		one, two     target
		oneLacksDisk bool
		want         byte
	}{
		"equal":         {want: 1},
		"less assigned": {one: target{assignedBytes: 1}, want: 2},
		"free room":     {one: target{victimIdle: time.Hour}, two: target{assignedBytes: 1}, want: 2},
		"much colder":   {one: target{victimIdle: 4}, two: target{victimIdle: 10, assignedBytes: 1}, want: 2},
		"about as cold": {one: target{victimIdle: 5}, two: target{victimIdle: 10, assignedBytes: 1}, want: 1},
		"disks":         {oneLacksDisk: true, two: target{victimIdle: 1}, want: 2},
		"no fault":      {one: target{fault: leftPeerDisks}, two: target{victimIdle: 1}, want: 2},
	} {
		test.one.id = ids.NodeID{1}
		test.two.id = ids.NodeID{2}
		e := &evacuation{targets: map[ids.NodeID]*target{{1}: &test.one, {2}: &test.two}}
		finder := &replicaFinder{
			r:        &Runner{},
			up:       map[ids.NodeID]bool{{1}: true, {2}: true},
			hasDisks: map[ids.NodeID]bool{{}: true, {1}: !test.oneLacksDisk, {2}: true},
		}
		first := e.chooseTargets(finder, []unreplicatedBlock{{bytes: 100}})[0]
		if first.id[0] != test.want || first.assignedBytes < 100 {
			t.Errorf("%s: got %+v, want peer %d with the group's bytes", name, first, test.want)
		}
	}
}

// delayDisk makes the node's disk finish no write for the given time.
func (m *testNode) delayDisk(d time.Duration) {
	until := time.Now().Add(d)
	m.FaultyDisk.SetStore(func(ctx context.Context, _ []storage.Page) error {
		sleep(ctx, time.Until(until))
		return ctx.Err()
	})
}
