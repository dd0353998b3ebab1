package directory

import (
	"bytes"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// fakeInventory is an in-memory Inventory.
type fakeInventory struct {
	mu   sync.Mutex
	held map[ids.BlockKey]paging.PartSet
}

func newFakeInventory() *fakeInventory {
	return &fakeInventory{held: map[ids.BlockKey]paging.PartSet{}}
}

func (inventory *fakeInventory) ForEachStored(buckets *dirstate.Buckets, f func(ids.BlockKey, runs.Claim)) {
	inventory.mu.Lock()
	defer inventory.mu.Unlock()
	for k, parts := range inventory.held {
		if buckets[bucketOf(&k)] {
			f(k, runs.Claim{Parts: parts})
		}
	}
}

func (inventory *fakeInventory) Digests() (digests [dirstate.BucketCount]uint64) {
	inventory.mu.Lock()
	defer inventory.mu.Unlock()
	for k, parts := range inventory.held {
		bucket, digest := dirstate.ClaimDigest(k, runs.Claim{Parts: parts})
		digests[bucket] ^= digest
	}
	return digests
}

// set records the parts held of a block, without notifying the claimer. Empty parts delete it.
func (inventory *fakeInventory) set(k ids.BlockKey, parts paging.PartSet) {
	inventory.mu.Lock()
	defer inventory.mu.Unlock()
	if parts.IsEmpty() {
		delete(inventory.held, k)
	} else {
		inventory.held[k] = parts
	}
}

// matchesDirectory reports whether node id's claims in st are exactly this inventory.
func (inventory *fakeInventory) matchesDirectory(st *dirstate.State, id ids.NodeID) bool {
	inventory.mu.Lock()
	defer inventory.mu.Unlock()

	n, ok := st.Node(id)
	if !ok || n.Claims != int64(len(inventory.held)) {
		return false
	}

	for k, parts := range inventory.held {
		if claimedParts(st, k, id) != parts {
			return false
		}
	}
	return true
}

// startClaimer starts a Claimer that publishes an inventory as the given incarnation of node id.
func startClaimer(
	t *testing.T,
	tc *testCluster,
	id ids.NodeID,
	incarnation uint64,
	inventory *fakeInventory,
) *Claimer {
	t.Helper()
	c, err := NewClaimer(ClaimerConfig{
		Directory: tc.node(id), Inventory: inventory,
		Self: &kvtierv1.JoinNode{
			Node: id[:], Incarnation: incarnation, Name: "n", PeerAddress: "127.0.0.1:1",
			Release: uint32(release.Current),
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

// waitForClaims waits until every replica matches the inventory.
func (tc *testCluster) waitForClaims(
	t *testing.T,
	id ids.NodeID,
	inventory *fakeInventory,
	within time.Duration,
) {
	t.Helper()
	testutil.EventuallyWithin(t, within, "the claims to match the inventory", func() bool {
		equal := true
		for _, n := range tc.upNodes() {
			n.dir.Read(func(st *dirstate.State) { equal = equal && inventory.matchesDirectory(st, id) })
		}
		return equal
	})
}

// Claims converge despite lost updates, a leader crash and a restart.
func TestClaimsFollowTheInventory(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		r := rand.New(rand.NewPCG(testutil.Seed(t), 5))
		id := statetest.NodeID(2)
		inventory := newFakeInventory()
		for range 2000 {
			inventory.set(statetest.RandomKey(r, 100_000), paging.PartsOf(0)) // from an earlier run
		}

		claimer := startClaimer(t, tc, id, 1, inventory)
		tc.waitForClaims(t, id, inventory, 10*time.Second)

		// Change the inventory, and drop some of the notifications.
		lost := 0
		for i := range 3000 {
			k := statetest.RandomKey(r, 5000)
			parts := paging.PartMask(r.Uint64N(3))
			inventory.set(k, parts)
			if r.IntN(20) == 0 {
				lost++ // 5 % of the updates never reach the claimer
			} else {
				claimer.Set(k, runs.Claim{Parts: parts})
			}
			if i%100 == 0 {
				time.Sleep(10 * time.Millisecond)
			}
		}

		// Crash the leader. Reconciliation must still repair the dropped updates.
		leader := tc.leader(t, 10*time.Second)
		if leader != id {
			tc.kill(t, leader)
			tc.leader(t, 10*time.Second)
			tc.start(t, leader, joinExisting)
		}

		claimer.RequestReconcile() // as when a peer asks for a claimed block that the node lacks
		tc.waitForClaims(t, id, inventory, 20*time.Second)
		if m := claimer.Metrics(); (lost > 0 && m.RepairedBuckets == 0) || m.Pending != 0 {
			t.Errorf("%d updates were lost; got metrics %+v, want repaired buckets and nothing pending", lost, m)
		}

		// A new incarnation releases the blocks that were evicted while the node was down.
		claimer.Close()
		for range 100 {
			inventory.set(statetest.RandomKey(r, 5000), paging.PartSet{}) // evicted while the node was down
		}
		startClaimer(t, tc, id, 2, inventory)
		tc.waitForClaims(t, id, inventory, 20*time.Second)
	})
}

// Multi-batch proposals are applied once and in order, even when responses are lost.
func TestManyClaimsAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 10*time.Second)
		for i := range 2 { // on the leader, then on a follower
			id := leader
			if i == 1 {
				id = nodeAfter(leader)
			}
			inventory := newFakeInventory()
			claimer := startClaimer(t, tc, id, 1, inventory)

			// Wait for the initial reconciliation, which would otherwise publish some claims.
			for claimer.Metrics().DigestComparisons == 0 {
				time.Sleep(time.Millisecond)
			}

			// Drop every other response to a forwarded proposal.
			tc.mu.Lock()
			responses := 0
			tc.dropResponse = func() bool { responses++; return responses%2 == 1 }
			tc.mu.Unlock()

			const claims = 3*maxBatchesPerProposal*dirstate.MaxBatchChanges/2 + 1
			for j := range claims {
				k := statetest.SpreadKey(i*claims + j)
				inventory.set(k, paging.PartsOf(0))
				claimer.Set(k, runs.Claim{Parts: paging.PartsOf(0)})
			}

			tc.waitForClaims(t, id, inventory, 20*time.Second)

			// The last response may be lost, so the metrics can lag behind the replicas.
			for start := time.Now(); claimer.Metrics().Changes < claims && time.Since(start) < 20*time.Second; {
				time.Sleep(time.Millisecond)
			}

			if m := claimer.Metrics(); m.Gaps != 0 || m.DigestComparisons != 1 || m.Changes != claims {
				t.Errorf("got metrics %+v, want no gaps, 1 comparison and %d changes", m, claims)
			}

			tc.mu.Lock()
			tc.dropResponse = nil
			tc.mu.Unlock()
		}
	})
}

// Only large claim batches are split into several entries.
func TestProposalSplitting(t *testing.T) {
	var changes []byte
	for i := range 2*dirstate.MaxBatchChanges + 1 {
		changes = dirstate.AppendChange(changes, statetest.SpreadKey(i), runs.Claim{Parts: paging.PartsOf(0)})
	}

	node := &claimingNode{id: statetest.NodeID(1), incarnation: 1}
	entries, err := encodeEntries(statetest.ClaimBatch(node.id, node.incarnation, 7, changes))
	if err != nil || len(entries) != 3 {
		t.Fatalf("got %d entries, %v; want 3", len(entries), err)
	}

	var got []byte
	for i, b := range entries {
		var c kvtierv1.DirectoryCommand
		if err := proto.Unmarshal(b, &c); err != nil {
			t.Fatal(err)
		}
		n := len(c.GetClaimBatch().GetChanges())
		if c.GetClaimBatch().GetSequence() != uint64(7+i) || n > dirstate.MaxBatchChanges*dirstate.ChangeBytes {
			t.Errorf("entry %d has sequence %d and %d bytes of changes", i, c.GetClaimBatch().GetSequence(), n)
		}
		got = append(got, c.GetClaimBatch().GetChanges()...)
	}

	if !bytes.Equal(got, changes) {
		t.Error("the entries do not add up to the original changes")
	}
	if entries, err := encodeEntries(statetest.Join(node.id, 1, "n")); err != nil || len(entries) != 1 {
		t.Errorf("a join takes %d entries, %v; want 1", len(entries), err)
	}
}

// A new claim is visible on every replica within 60 ms.
func TestClaimPropagationDelay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		id := statetest.NodeID(1)
		inventory := newFakeInventory()
		c := startClaimer(t, tc, id, 1, inventory)
		tc.waitForClaims(t, id, inventory, 10*time.Second)
		for i := range 50 {
			k := statetest.SpreadKey(i)
			inventory.set(k, paging.PartsOf(0))
			c.Set(k, runs.Claim{Parts: paging.PartsOf(0)})
			start := time.Now()
			tc.waitForClaims(t, id, inventory, time.Second)
			if took := time.Since(start); took > 60*time.Millisecond {
				t.Errorf("claim %d was seen everywhere after %v, want at most 60ms", i, took)
			}
		}
	})
}

// If two processes use the same node ID, the one with the older incarnation cannot join.
func TestOlderIncarnationIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		inventory := &fakeInventory{
			held: map[ids.BlockKey]paging.PartSet{statetest.SpreadKey(1): paging.PartsOf(0)},
		}
		startClaimer(t, tc, statetest.NodeID(1), 7, inventory)
		tc.waitForClaims(t, statetest.NodeID(1), inventory, 10*time.Second)
		old := startClaimer(t, tc, statetest.NodeID(1), 6, newFakeInventory())
		testutil.EventuallyWithin(
			t,
			10*time.Second,
			"the join to be rejected",
			func() bool { return old.Metrics().Refused > 0 },
		)
		tc.waitForClaims(t, statetest.NodeID(1), inventory, 10*time.Second)
	})
}

// Reconciliation must wait until the replica has applied the batch in flight, or that batch's
// claims would escape the comparison. If it never appears, all buckets are repaired.
func TestReconcileWaitsForBatchInFlight(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		id := statetest.NodeID(1)
		other := statetest.NodeID(9)
		proposeBatch := func(sequence uint64, key ids.BlockKey) {
			changes := dirstate.AppendChange(nil, key, runs.Claim{Parts: paging.PartsOf(0)})
			tc.propose(t, id, statetest.ClaimBatch(other, 1, sequence, changes), 5*time.Second)
		}

		// A node joins and claims a block. It is then marked down and its claims are dropped.
		self := &kvtierv1.JoinNode{Node: other[:], Incarnation: 1, Release: uint32(release.Current)}
		tc.propose(t, id, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_JoinNode{JoinNode: self}},
			5*time.Second)
		const keySpace = 1000
		rng := rand.New(rand.NewPCG(1, 1))
		proposeBatch(1, statetest.RandomKey(rng, keySpace))
		markDown := &kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
				Node: other[:], Incarnation: 1, State: kvtierv1.NodeState_NODE_STATE_DOWN}},
		}
		tc.propose(t, id, markDown, 5*time.Second)
		dropClaims := &kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_DropClaims{DropClaims: &kvtierv1.DropClaims{
				Node: other[:], Incarnation: 1, ToShard: dirstate.Shards}},
		}
		tc.propose(t, id, dropClaims, 5*time.Second)

		// Its claimer has sent batch 2, which commits only while awaitDigests is waiting.
		claimer := &Claimer{
			cfg:         ClaimerConfig{Directory: tc.node(id), Self: self},
			self:        other,
			ctx:         t.Context(),
			joined:      true,
			sequence:    2,
			sequenceGap: true,
		}

		lateKey := statetest.RandomKey(rng, keySpace)
		var inFlight sync.WaitGroup
		inFlight.Go(func() {
			time.Sleep(sequenceWaitTimeout / 2)
			proposeBatch(2, lateKey)
		})

		digests, err := claimer.awaitDigests()
		inFlight.Wait()
		_, want := dirstate.ClaimDigest(lateKey, runs.Claim{Parts: paging.PartsOf(0)})
		if err != nil || digests == nil || digests[bucketOf(&lateKey)] != want {
			t.Errorf("got digests that lack the batch in flight: %v", err)
		}

		claimer.sequence = 7 // as after a restore of an older snapshot
		if digests, err := claimer.awaitDigests(); err != nil || digests != nil {
			t.Errorf("got digests although the sequences never match: %v", err)
		}
	})
}

// Changes are published promptly even if the leader's log fails.
func TestClaimsOutliveAFailedAppend(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		leader := tc.leader(t, 5*time.Second)
		inventory := newFakeInventory()
		c := startClaimer(t, tc, leader, 1, inventory)
		for c.Metrics().DigestComparisons == 0 {
			time.Sleep(time.Millisecond)
		}

		tc.disk(leader).failAppends(1)
		for i := range 3 * dirstate.MaxBatchChanges {
			inventory.set(statetest.SpreadKey(i), paging.PartsOf(0))
			c.Set(statetest.SpreadKey(i), runs.Claim{Parts: paging.PartsOf(0)})
		}
		tc.waitForClaims(t, leader, inventory, 20*time.Second)
	})
}

// Claims converge after two snapshot restores. The first snapshot predates the node's join, so the
// node must rejoin and reset its sequence number. The second brings back a higher sequence number.
func TestClaimsAfterTwoRestores(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, id := newCluster(t, 1), statetest.NodeID(1)
		save := func() *bytes.Buffer {
			b := &bytes.Buffer{}
			if err := tc.node(tc.leader(t, 5*time.Second)).SaveSnapshot(t.Context(), b); err != nil {
				t.Fatal(err)
			}
			return b
		}

		restore := func(b *bytes.Buffer) {
			if err := tc.node(tc.leader(t, 5*time.Second)).RestoreSnapshot(t.Context(), b); err != nil {
				t.Fatal(err)
			}
		}

		beforeJoin := save()
		inventory := newFakeInventory()
		claimer := startClaimer(t, tc, id, 1, inventory)
		claimKeys := func(from, to int) {
			for i := from; i < to; i++ {
				inventory.set(statetest.SpreadKey(i), paging.PartsOf(0))
				claimer.Set(statetest.SpreadKey(i), runs.Claim{Parts: paging.PartsOf(0)})
				time.Sleep(10 * time.Millisecond) // so that each claim gets its own batch
			}
			tc.waitForClaims(t, id, inventory, 20*time.Second)
		}

		claimKeys(0, 200)
		afterClaims := save()
		restore(beforeJoin)
		claimKeys(200, 210)
		restore(afterClaims)
		claimKeys(210, 220)
	})
}

// A digest bucket whose claims do not fit in one log entry is repaired completely.
func TestRepairOfALargeBucket(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 1)
		inventory := newFakeInventory()
		for i := range dirstate.MaxBatchBytes/dirstate.ChangeBytes + maxBatchesPerProposal*dirstate.MaxBatchChanges + 1 {
			k := statetest.SpreadKey(i)
			k[14], k[15] = 0, 0 // put every key in one bucket
			inventory.set(k, paging.PartsOf(0))
		}

		c := startClaimer(t, tc, statetest.NodeID(1), 1, inventory)
		tc.waitForClaims(t, statetest.NodeID(1), inventory, 20*time.Second)
		if m := c.Metrics(); m.RepairedBuckets > 1 || m.DigestComparisons != 1 || m.Gaps != 0 {
			t.Errorf("got metrics %+v, want no gaps, 1 comparison and at most 1 repaired bucket", m)
		}
	})
}

// bucketOf returns the digest bucket of a block.
func bucketOf(k *ids.BlockKey) int {
	bucket, _ := dirstate.ClaimDigest(*k, runs.Claim{Parts: paging.PartsOf(0)})
	return bucket
}
