package state

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// claimingNode is a simulated node that sends claim batches, with its last sequence number.
type claimingNode struct {
	id          ids.NodeID
	incarnation uint64
	sequence    uint64
}

// modelKey identifies one node's claim on one block. node is an index into modelTest.owners.
type modelKey struct {
	node int
	key  ids.BlockKey
}

// modelTest applies the same commands to several replicas and tracks the expected claims in a map.
type modelTest struct {
	r        *rand.Rand
	nodes    []*claimingNode
	model    map[modelKey]paging.PartSet
	replicas []*State
	millis   int64
}

// newModelTest returns a modelTest in which all nodes have joined.
func newModelTest(seed uint64, nodes, replicas int) *modelTest {
	mt := &modelTest{r: rand.New(rand.NewPCG(seed, 1)), model: map[modelKey]paging.PartSet{}}
	for i := range nodes {
		mt.nodes = append(mt.nodes, &claimingNode{id: statetest.NodeID(i + 1), incarnation: 1})
	}
	for range replicas {
		mt.replicas = append(mt.replicas, New(1<<40))
	}
	for i := range nodes {
		mt.apply(mt.joinCommand(i))
	}
	return mt
}

// apply stamps c with a time and applies it to every replica. It panics if their results differ.
func (mt *modelTest) apply(c *kvtierv1.DirectoryCommand) Result {
	mt.millis += int64(mt.r.IntN(10)) - 2 // a leader's clock may be behind
	c.NowUnixMs = mt.millis
	var first Result
	for i, s := range mt.replicas {
		r, err := s.Apply(c)
		if err != nil {
			panic(err)
		}
		if i == 0 {
			first = r
		} else if r != first {
			panic("the replicas returned different results")
		}
	}
	return first
}

// joinCommand returns the command with which node i joins in its current incarnation.
func (mt *modelTest) joinCommand(i int) *kvtierv1.DirectoryCommand {
	node := mt.nodes[i]
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_JoinNode{JoinNode: &kvtierv1.JoinNode{
		Node: node.id[:], Incarnation: node.incarnation, Name: "n", PeerAddress: "127.0.0.1:1",
		Release: uint32(release.Current),
	}}}
}

// randomBatch returns node i's next claim batch, with up to the given number of changes, and a
// function that applies the batch to the model.
func (mt *modelTest) randomBatch(i, changes int) (*kvtierv1.DirectoryCommand, func()) {
	node := mt.nodes[i]
	var b []byte
	seen := map[ids.BlockKey]paging.PartSet{}
	for range changes {
		k := statetest.RandomKey(mt.r, 5000)
		if _, dup := seen[k]; dup {
			continue
		}
		parts := paging.PartMask(mt.r.Uint64N(4)) // an empty mask releases the claim
		if mt.r.IntN(4) == 0 {
			parts = parts.With(mt.r.IntN(paging.MaxParts))
		}
		seen[k] = parts
		b = AppendChange(b, k, runs.Claim{Parts: parts})
	}

	updateModel := func() {
		for k, parts := range seen {
			if parts.IsEmpty() {
				delete(mt.model, modelKey{i, k})
			} else {
				mt.model[modelKey{i, k}] = parts
			}
		}
	}
	return statetest.ClaimBatch(node.id, node.incarnation, node.sequence+1, b), updateModel
}

// checkAgainstModel compares the replicas with each other, and their claims and digests with the
// model.
func (mt *modelTest) checkAgainstModel(t *testing.T) {
	t.Helper()
	var claims int64
	for _, parts := range mt.model {
		claims += ClaimCost(parts)
	}

	hash := mt.replicas[0].Hash()
	for i, s := range mt.replicas {
		if got := s.Hash(); got != hash {
			t.Fatalf("replica %d has state %x, replica 0 %x", i, got, hash)
		}
		if got := s.Claims(); got != claims {
			t.Fatalf("replica %d holds %d claims, model %d", i, got, claims)
		}
	}

	var digests [64][BucketCount]uint64
	for mk, parts := range mt.model {
		bucket, c := ClaimDigest(mk.key, runs.Claim{Parts: parts})
		digests[mk.node][bucket] ^= c
		holders := mt.replicas[0].Locate(mk.key, nil)
		found := false
		for _, h := range holders {
			found = found || (h.Node == mt.nodes[mk.node].id && h.Parts == parts)
		}
		if !found {
			t.Fatalf("block %v of node %d with parts %v is not among %v", mk.key, mk.node, parts, holders)
		}
	}

	for i, node := range mt.nodes {
		if got, ok := mt.replicas[0].Digests(node.id); !ok || *got != digests[i] {
			t.Fatalf("digests of node %d differ from those of the model", i)
		}
	}
}

// applyRandomCommand applies one random command and updates the model.
func (mt *modelTest) applyRandomCommand(t *testing.T) {
	i := mt.r.IntN(len(mt.nodes))
	node := mt.nodes[i]
	switch p := mt.r.IntN(100); {
	case p < 80: // the next batch
		c, updateModel := mt.randomBatch(i, 1+mt.r.IntN(40))
		if r := mt.apply(c); r != OK {
			t.Fatalf("batch %d of node %d: got %v, want OK", node.sequence+1, i, r)
		}
		node.sequence++
		updateModel()
		if p < 10 { // a retry changes nothing
			if r := mt.apply(c); r != OK {
				t.Fatalf("retried batch: got %v, want OK", r)
			}
		}
	case p < 85: // a batch that skips sequence numbers
		c, _ := mt.randomBatch(i, 5)
		c.GetClaimBatch().Sequence += 1 + uint64(mt.r.IntN(3))
		if r := mt.apply(c); r != Gap {
			t.Fatalf("batch after a sequence gap: got %v, want Gap", r)
		}
		mt.sendRepair(t, i)
	case p < 90: // a batch from before a restart
		c, _ := mt.randomBatch(i, 5)
		c.GetClaimBatch().Incarnation--
		if r := mt.apply(c); r != Stale && r != Invalid {
			t.Fatalf("batch of an older incarnation: got %v, want Stale or Invalid", r)
		}
	case p < 94: // a restart
		node.incarnation++
		node.sequence = 0
		mt.apply(mt.joinCommand(i))
		mt.sendRepair(t, i)
	case p < 97: // a drain
		mt.apply(&kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
				Node: node.id[:], Incarnation: node.incarnation, State: kvtierv1.NodeState_NODE_STATE_DRAINING,
			}},
		})
	default:
		mt.sendRepair(t, i)
	}
}

// sendRepair resends all of node i's claims in a random range of digest buckets.
func (mt *modelTest) sendRepair(t *testing.T, i int) {
	node := mt.nodes[i]
	from := mt.r.IntN(BucketCount)
	to := min(BucketCount, from+1+mt.r.IntN(64)) // more could exceed MaxBatchBytes
	var buckets, claims []byte
	for b := from; b < to; b++ {
		buckets = binary.LittleEndian.AppendUint16(buckets, uint16(b))
	}

	for mk, parts := range mt.model {
		if b := bucketOf(&mk.key); mk.node == i && from <= b && b < to {
			claims = AppendChange(claims, mk.key, runs.Claim{Parts: parts})
		}
	}

	c := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_ClaimRepair{ClaimRepair: &kvtierv1.ClaimRepair{
		Node:           node.id[:],
		Incarnation:    node.incarnation,
		Sequence:       node.sequence + 1,
		Buckets:        buckets,
		Claims:         claims,
		ResetsSequence: true,
	}}}

	if r := mt.apply(c); r != OK {
		t.Fatalf("repair: got %v, want OK", r)
	}
	node.sequence++
}

// Under random claim commands, replicas agree with each other and with the model, even if they are
// restored from snapshots along the way.
func TestReplicasAgreeThroughSnapshots(t *testing.T) {
	seed := testutil.Seed(t)
	mt := newModelTest(seed, 5, 3)
	for i := range randomSteps() {
		mt.applyRandomCommand(t)
		if mt.r.IntN(randomSteps()/40) == 0 { // one replica goes through a snapshot
			restored := mt.r.IntN(3)
			mt.replicas[restored] = snapshotAndRestore(t, mt.replicas[restored])
		}
		if i%(randomSteps()/4) == 0 {
			mt.checkAgainstModel(t)
		}
	}
	mt.checkAgainstModel(t)
}

// snapshotAndRestore writes a snapshot of s and returns the state restored from it.
func snapshotAndRestore(t *testing.T, s *State) *State {
	t.Helper()
	var buf bytes.Buffer
	if err := s.Snapshot().Write(&buf); err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(&buf, s.maxClaims)
	if err != nil {
		t.Fatal(err)
	}
	return restored
}

// A snapshot is unaffected by commands applied while it is written.
func TestSnapshotIsPointInTime(t *testing.T) {
	mt := newModelTest(testutil.Seed(t), 3, 1)
	for range 300 {
		mt.applyRandomCommand(t)
	}

	var claims int64
	for _, parts := range mt.model {
		claims += ClaimCost(parts)
	}

	hash := mt.replicas[0].Hash()
	snap := mt.replicas[0].Snapshot()
	for range 300 {
		mt.applyRandomCommand(t)
	}

	var buf bytes.Buffer
	if err := snap.Write(&buf); err != nil {
		t.Fatal(err)
	}

	restored, err := Restore(&buf, 1<<40)
	if err != nil {
		t.Fatal(err)
	}
	if restored.Hash() != hash {
		t.Fatal("the snapshot is not the state at the moment it was taken")
	}
	mt.checkAgainstModel(t)
}

// Restore rejects a snapshot that is truncated or has a flipped bit.
func TestDamagedSnapshotIsRefused(t *testing.T) {
	mt := newModelTest(testutil.Seed(t), 3, 1)
	for range 100 {
		mt.applyRandomCommand(t)
	}

	var buf bytes.Buffer
	if err := mt.replicas[0].Snapshot().Write(&buf); err != nil {
		t.Fatal(err)
	}

	intact := buf.Bytes()
	for range 200 {
		b := bytes.Clone(intact)
		if mt.r.IntN(2) == 0 {
			b = b[:mt.r.IntN(len(b))]
		} else {
			b[mt.r.IntN(len(b))] ^= 1 << mt.r.IntN(8)
		}
		_, err := Restore(bytes.NewReader(b), 1<<40)
		if !errors.Is(err, paging.ErrCorrupt) && !errors.Is(err, paging.ErrIncompatible) {
			t.Fatalf("damaged snapshot: got %v, want ErrCorrupt or ErrIncompatible", err)
		}
	}
}

// FuzzRestore checks that any input that Restore accepts can be saved and restored again.
func FuzzRestore(f *testing.F) {
	mt := newModelTest(7, 2, 1)
	var buf bytes.Buffer
	if err := mt.replicas[0].Snapshot().Write(&buf); err != nil {
		f.Fatal(err)
	}

	f.Add(buf.Bytes())
	f.Add([]byte{0})
	f.Fuzz(func(t *testing.T, b []byte) {
		if s, err := Restore(bytes.NewReader(b), 1000); err == nil {
			snapshotAndRestore(t, s)
		}
	})
}

// A command with a known request ID is not applied again, even after a snapshot.
func TestRequestAppliesOnce(t *testing.T) {
	model := newModelTest(testutil.Seed(t), 1 /* nodes */, 1 /* replicas */)
	join := model.joinCommand(0)
	join.GetJoinNode().Incarnation = 2
	join.RequestId = bytes.Repeat([]byte{9}, 16)
	if result := model.apply(join); result != OK {
		t.Fatal(result)
	}

	join.GetJoinNode().Name = "changed by a retry"
	if result := model.apply(join); result != OK {
		t.Fatal(result)
	}
	if got := model.replicas[0].Nodes()[0].Name; got != "n" {
		t.Fatalf("a retry was applied: name %q", got)
	}

	model.replicas[0] = snapshotAndRestore(t, model.replicas[0])
	model.apply(join)
	if got := model.replicas[0].Nodes()[0].Name; got != "n" {
		t.Fatalf("a retry was applied after a snapshot: name %q", got)
	}
}

// Lookups skip a node that is down. The leader can then drop its claims and delete its record.
func TestDeadNodeIsSkippedThenForgotten(t *testing.T) {
	model := newModelTest(testutil.Seed(t), 2 /* nodes */, 1 /* replicas */)
	replica := model.replicas[0]
	key := ids.BlockKey{1}
	for i, node := range model.nodes {
		changes := AppendChange(nil, key, runs.Claim{Parts: paging.PartMask(uint64(i + 1))})
		model.apply(statetest.ClaimBatch(node.id, node.incarnation, 1 /* sequence */, changes))
	}

	node := model.nodes[0]
	setState := func(state kvtierv1.NodeState) Result {
		return model.apply(&kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
				Node: node.id[:], Incarnation: node.incarnation, State: state,
			}},
		})
	}

	// Lookups skip a node that is down.
	setState(kvtierv1.NodeState_NODE_STATE_DOWN)
	if got := replica.Locate(key, nil); len(got) != 1 || got[0].Node != model.nodes[1].id {
		t.Fatalf("holders while node 0 is down: got %v, want only node 1", got)
	}

	drop := func() Result {
		return model.apply(
			&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_DropClaims{DropClaims: &kvtierv1.DropClaims{
				Node: node.id[:], Incarnation: node.incarnation, ToShard: Shards,
			}}},
		)
	}

	remove := func() Result {
		return model.apply(&kvtierv1.DirectoryCommand{
			Command: &kvtierv1.DirectoryCommand_RemoveNode{RemoveNode: &kvtierv1.RemoveNode{Node: node.id[:]}},
		})
	}

	// A node can be removed only after its claims are dropped, which requires it to be down.
	if result := remove(); result != Stale {
		t.Fatalf("a node with claims was removed: %v", result)
	}

	setState(kvtierv1.NodeState_NODE_STATE_UP)
	if result := drop(); result != Stale {
		t.Fatalf("claims of a node that is up were dropped: %v", result)
	}

	setState(kvtierv1.NodeState_NODE_STATE_DOWN)
	if result := drop(); result != OK || replica.Claims() != 1 {
		t.Fatalf("drop: got %v with %d claims left, want OK with 1", result, replica.Claims())
	}
	if result := remove(); result != OK || len(replica.Nodes()) != 1 {
		t.Fatalf("remove: got %v with %d nodes left, want OK with 1", result, len(replica.Nodes()))
	}
}

func TestUnknownCommandStopsTheReplica(t *testing.T) {
	if _, err := New(1).Apply(&kvtierv1.DirectoryCommand{}); !errors.Is(err, paging.ErrIncompatible) {
		t.Fatalf("empty command: got %v, want ErrIncompatible", err)
	}
}

// randomSteps returns how many random commands a model test applies.
func randomSteps() int { return testutil.Rounds(4000, 100_000) }

// A tenant can fill only its share of the namespace table, also on a replica that was restored from
// a snapshot.
func TestTenantCannotTakeAllNamespaces(t *testing.T) {
	state := New(1)
	namespace := func(tenant string, layers int) *paging.Namespace {
		ns := &paging.Namespace{Tenant: tenant, Salt: make([]byte, 60<<10)}
		ns.Layout.Layers = uint32(layers)
		return ns
	}
	announce := func(tenant string, layers int) Result {
		result, _ := state.Apply(PutNamespaceCommand(namespace(tenant, layers)))
		return result
	}

	admitted := 0
	for admitted < 1000 && announce("hostile", admitted) == OK {
		admitted++
	}
	state = snapshotAndRestore(t, state)
	if got := announce("hostile", admitted); got != Full || state.AdmitsNamespace(namespace("hostile", admitted)) {
		t.Fatalf("namespace %d of one tenant: got %v, want Full and no admission", admitted, got)
	}
	if got := announce("hostile", 0); got != OK {
		t.Errorf("renewing at the limit: got %v, want OK", got)
	}

	// A removal frees room for the tenant, and other tenants are unaffected.
	id := namespace("hostile", 0).ID()
	_, _ = state.Apply(&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNamespace{
		RemoveNamespace: &kvtierv1.RemoveNamespace{NamespaceId: id[:]},
	}})
	if again, other := announce("hostile", admitted), announce("other", 0); again != OK || other != OK {
		t.Errorf("after a removal: %v; another tenant: %v; want OK for both", again, other)
	}
}

// Hash returns a hash of the whole state, for comparing replicas. It is as expensive as writing a
// snapshot.
func (s *State) Hash() [sha256.Size]byte {
	w := &recordWriter{w: io.Discard, hash: sha256.New()}
	snap := s.Snapshot()
	defer snap.Close()
	for record := range snap.records() {
		if err := w.write(record); err != nil {
			panic(err) // unreachable: encoding cannot fail
		}
	}
	return [sha256.Size]byte(w.hash.Sum(nil))
}
