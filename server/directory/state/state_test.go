package state

import (
	"bytes"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory/statetest"
	"github.com/kvtier/kvtier/server/placement"
)

// claimingNode is a simulated node's side of the claim protocol.
type claimingNode struct {
	id          placement.NodeID
	incarnation uint64
	sequence    uint64
}

// modelKey identifies one node's claim on one block. node is an index into modelTest.owners.
type modelKey struct {
	node int
	key  placement.BlockKey
}

// modelTest applies the same commands to several replicas and tracks the expected claims in a map.
type modelTest struct {
	r        *rand.Rand
	owners   []*claimingNode
	model    map[modelKey]paging.PartSet
	replicas []*State
	millis   int64
}

// newModelTest returns a modelTest in which all nodes have joined.
func newModelTest(seed uint64, nodes, replicas int) *modelTest {
	w := &modelTest{r: rand.New(rand.NewPCG(seed, 1)), model: map[modelKey]paging.PartSet{}}
	for i := range nodes {
		w.owners = append(w.owners, &claimingNode{id: statetest.NodeID(i + 1), incarnation: 1})
	}
	for range replicas {
		w.replicas = append(w.replicas, New(1<<40))
	}
	for i := range nodes {
		w.apply(w.joinCommand(i))
	}
	return w
}

// apply stamps c with a time and applies it to every replica. It panics if their results differ.
func (w *modelTest) apply(c *kvtierv1.DirectoryCommand) Result {
	w.millis += int64(w.r.IntN(10)) - 2 // a leader's clock may be behind
	c.NowUnixMs = w.millis
	var first Result
	for i, s := range w.replicas {
		r, err := s.Apply(c)
		if err != nil {
			panic(err)
		}
		if i == 0 {
			first = r
		} else if r != first {
			panic("replicas answer differently")
		}
	}
	return first
}

// joinCommand returns the command with which node i joins in its current incarnation.
func (w *modelTest) joinCommand(i int) *kvtierv1.DirectoryCommand {
	o := w.owners[i]
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_JoinNode{JoinNode: &kvtierv1.JoinNode{
		Node: o.id[:], Incarnation: o.incarnation, Name: "n", PeerAddress: "127.0.0.1:1",
	}}}
}

// randomBatch returns node i's next claim batch, with up to the given number of changes, and a
// function that applies the batch to the model.
func (w *modelTest) randomBatch(i, changes int) (*kvtierv1.DirectoryCommand, func()) {
	o := w.owners[i]
	var b []byte
	seen := map[placement.BlockKey]paging.PartSet{}
	for range changes {
		k := statetest.RandomKey(w.r, 5000)
		if _, dup := seen[k]; dup {
			continue
		}
		parts := paging.PartMask(w.r.Uint64N(4)) // 0 releases
		if w.r.IntN(4) == 0 {
			parts = parts.With(w.r.IntN(paging.MaxParts))
		}
		seen[k] = parts
		b = AppendChange(b, k, parts)
	}

	commit := func() {
		for k, parts := range seen {
			if parts.IsEmpty() {
				delete(w.model, modelKey{i, k})
			} else {
				w.model[modelKey{i, k}] = parts
			}
		}
	}
	return statetest.ClaimBatch(o.id, o.incarnation, o.sequence+1, b), commit
}

// checkAgainstModel compares the replicas with each other, and their claims and digests with the
// model.
func (w *modelTest) checkAgainstModel(t *testing.T) {
	t.Helper()
	var claims int64
	for _, parts := range w.model {
		claims += ClaimCost(parts)
	}

	hash := w.replicas[0].Hash()
	for i, s := range w.replicas {
		if got := s.Hash(); got != hash {
			t.Fatalf("replica %d has state %x, replica 0 %x", i, got, hash)
		}
		if got := s.Claims(); got != claims {
			t.Fatalf("replica %d holds %d claims, model %d", i, got, claims)
		}
	}

	var digests [64][BucketCount]uint64
	for mk, parts := range w.model {
		bucket, c := ClaimDigest(mk.key, parts)
		digests[mk.node][bucket] ^= c
		holders := w.replicas[0].Locate(mk.key, nil)
		found := false
		for _, h := range holders {
			found = found || (h.Node == w.owners[mk.node].id && h.Parts == parts)
		}
		if !found {
			t.Fatalf("block %v of node %d with parts %v is not among %v", mk.key, mk.node, parts, holders)
		}
	}

	for i, o := range w.owners {
		if got, ok := w.replicas[0].Digests(o.id); !ok || *got != digests[i] {
			t.Fatalf("digests of node %d differ from its inventory", i)
		}
	}
}

// applyRandomCommand applies one random command and updates the model.
func (w *modelTest) applyRandomCommand(t *testing.T) {
	i := w.r.IntN(len(w.owners))
	o := w.owners[i]
	switch p := w.r.IntN(100); {
	case p < 80: // the next batch
		c, commit := w.randomBatch(i, 1+w.r.IntN(40))
		if r := w.apply(c); r != OK {
			t.Fatalf("batch %d of node %d: %v", o.sequence+1, i, r)
		}
		o.sequence++
		commit()
		if p < 10 { // a retry changes nothing
			if r := w.apply(c); r != OK {
				t.Fatalf("retried batch: %v", r)
			}
		}
	case p < 85: // a batch that skips sequence numbers
		c, _ := w.randomBatch(i, 5)
		c.GetClaimBatch().Sequence += 1 + uint64(w.r.IntN(3))
		if r := w.apply(c); r != Gap {
			t.Fatalf("batch after a sequence gap: %v", r)
		}
		w.repair(t, i)
	case p < 90: // a batch from before a restart
		c, _ := w.randomBatch(i, 5)
		c.GetClaimBatch().Incarnation--
		if r := w.apply(c); r != Stale && r != Invalid {
			t.Fatalf("batch of an older incarnation: %v", r)
		}
	case p < 94: // a restart
		o.incarnation++
		o.sequence = 0
		w.apply(w.joinCommand(i))
		w.repair(t, i)
	case p < 97: // a drain
		w.apply(
			&kvtierv1.DirectoryCommand{
				Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
					Node: o.id[:], Incarnation: o.incarnation, State: kvtierv1.NodeState_NODE_STATE_DRAINING,
				}},
			},
		)
	default:
		w.repair(t, i)
	}
}

// repair sends a node's full inventory for some buckets.
func (w *modelTest) repair(t *testing.T, i int) {
	o := w.owners[i]
	from := w.r.IntN(BucketCount)
	to := min(BucketCount, from+1+w.r.IntN(200))
	var buckets, claims []byte
	for b := from; b < to; b++ {
		buckets = binary.LittleEndian.AppendUint16(buckets, uint16(b))
	}

	for mk, parts := range w.model {
		if b := bucketOf(&mk.key); mk.node == i && from <= b && b < to {
			claims = AppendChange(claims, mk.key, parts)
		}
	}

	c := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_ClaimRepair{ClaimRepair: &kvtierv1.ClaimRepair{
		Node:           o.id[:],
		Incarnation:    o.incarnation,
		Sequence:       o.sequence + 1,
		Buckets:        buckets,
		Claims:         claims,
		ResetsSequence: true,
	}}}

	if r := w.apply(c); r != OK {
		t.Fatalf("repair: %v", r)
	}
	o.sequence++
}

func TestReplicasAgreeThroughSnapshots(t *testing.T) {
	seed := testutil.Seed(t)
	w := newModelTest(seed, 5, 3)
	for i := range randomSteps() {
		w.applyRandomCommand(t)
		if w.r.IntN(randomSteps()/40) == 0 { // one replica goes through a snapshot
			victim := w.r.IntN(3)
			w.replicas[victim] = snapshotAndRestore(t, w.replicas[victim])
		}
		if i%(randomSteps()/4) == 0 {
			w.checkAgainstModel(t)
		}
	}
	w.checkAgainstModel(t)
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
	w := newModelTest(testutil.Seed(t), 3, 1)
	for range 300 {
		w.applyRandomCommand(t)
	}

	var claims int64
	for _, parts := range w.model {
		claims += ClaimCost(parts)
	}

	hash := w.replicas[0].Hash()
	snap := w.replicas[0].Snapshot()
	for range 300 {
		w.applyRandomCommand(t)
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
	w.checkAgainstModel(t)
}

func TestDamagedSnapshotIsRefused(t *testing.T) {
	w := newModelTest(testutil.Seed(t), 3, 1)
	for range 100 {
		w.applyRandomCommand(t)
	}

	var buf bytes.Buffer
	if err := w.replicas[0].Snapshot().Write(&buf); err != nil {
		t.Fatal(err)
	}

	intact := buf.Bytes()
	for range 200 {
		b := bytes.Clone(intact)
		if w.r.IntN(2) == 0 {
			b = b[:w.r.IntN(len(b))]
		} else {
			b[w.r.IntN(len(b))] ^= 1 << w.r.IntN(8)
		}
		_, err := Restore(bytes.NewReader(b), 1<<40)
		if !errors.Is(err, paging.ErrCorrupt) && !errors.Is(err, paging.ErrIncompatible) {
			t.Fatalf("damaged snapshot: %v", err)
		}
	}
}

func FuzzRestore(f *testing.F) {
	w := newModelTest(7, 2, 1)
	var buf bytes.Buffer
	if err := w.replicas[0].Snapshot().Write(&buf); err != nil {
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
	w := newModelTest(testutil.Seed(t), 1, 1)
	c := w.joinCommand(0)
	c.GetJoinNode().Incarnation = 2
	c.RequestId = bytes.Repeat([]byte{9}, 16)
	if r := w.apply(c); r != OK {
		t.Fatal(r)
	}

	c.GetJoinNode().Name = "changed by a retry"
	if r := w.apply(c); r != OK {
		t.Fatal(r)
	}
	if got := w.replicas[0].Nodes()[0].Name; got != "n" {
		t.Fatalf("a retry was applied: name %q", got)
	}

	w.replicas[0] = snapshotAndRestore(t, w.replicas[0])
	w.apply(c)
	if got := w.replicas[0].Nodes()[0].Name; got != "n" {
		t.Fatalf("a retry was applied after a snapshot: name %q", got)
	}
}

func TestDeadNodeIsSkippedThenForgotten(t *testing.T) {
	w := newModelTest(testutil.Seed(t), 2, 1)
	s := w.replicas[0]
	k := placement.BlockKey{1}
	for i, o := range w.owners {
		w.apply(statetest.ClaimBatch(o.id, o.incarnation, 1, AppendChange(nil, k, paging.PartMask(uint64(i+1)))))
	}

	o := w.owners[0]
	setState := func(state kvtierv1.NodeState) Result {
		return w.apply(
			&kvtierv1.DirectoryCommand{
				Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: &kvtierv1.SetNodeState{
					Node: o.id[:], Incarnation: o.incarnation, State: state,
				}},
			},
		)
	}

	// Lookups skip a node that is down.
	setState(kvtierv1.NodeState_NODE_STATE_DOWN)
	if got := s.Locate(k, nil); len(got) != 1 || got[0].Node != w.owners[1].id {
		t.Fatalf("holders while node 0 is down: %v", got)
	}

	drop := func() Result {
		return w.apply(
			&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_DropClaims{DropClaims: &kvtierv1.DropClaims{
				Node: o.id[:], Incarnation: o.incarnation, ToShard: Shards,
			}}},
		)
	}

	remove := func() Result {
		return w.apply(
			&kvtierv1.DirectoryCommand{
				Command: &kvtierv1.DirectoryCommand_RemoveNode{RemoveNode: &kvtierv1.RemoveNode{Node: o.id[:]}},
			},
		)
	}

	// A node can be removed only after its claims are dropped, which requires it to be down.
	if r := remove(); r != Stale {
		t.Fatalf("a node with claims was removed: %v", r)
	}

	setState(kvtierv1.NodeState_NODE_STATE_UP)
	if r := drop(); r != Stale {
		t.Fatalf("claims of a node that is up were dropped: %v", r)
	}

	setState(kvtierv1.NodeState_NODE_STATE_DOWN)
	if r := drop(); r != OK || s.Claims() != 1 {
		t.Fatalf("drop: %v, %d claims left", r, s.Claims())
	}
	if r := remove(); r != OK || len(s.Nodes()) != 1 {
		t.Fatalf("remove: %v, %d nodes left", r, len(s.Nodes()))
	}
}

func TestUnknownCommandStopsTheReplica(t *testing.T) {
	if _, err := New(1).Apply(&kvtierv1.DirectoryCommand{}); !errors.Is(err, paging.ErrIncompatible) {
		t.Fatalf("empty command: %v", err)
	}
}

// randomSteps returns how many random commands a model test applies.
func randomSteps() int { return testutil.Rounds(4000, 100_000) }

// A tenant can fill only its share of the namespace table, also on a replica that was restored from
// a snapshot.
func TestTenantCannotTakeAllNamespaces(t *testing.T) {
	s := New(1)
	namespace := func(tenant string, n int) *paging.Namespace {
		ns := &paging.Namespace{Tenant: tenant, Salt: make([]byte, 60<<10)}
		ns.Layout.Layers = uint32(n)
		return ns
	}
	put := func(tenant string, n int) Result {
		r, _ := s.Apply(PutNamespaceCommand(namespace(tenant, n)))
		return r
	}

	n := 0
	for n < 1000 && put("hostile", n) == OK {
		n++
	}
	s = snapshotAndRestore(t, s)
	if got := put("hostile", n); got != Full || s.AdmitsNamespace(namespace("hostile", n)) {
		t.Fatalf("namespace %d of one tenant: %v", n, got)
	}
	if got := put("hostile", 0); got != OK {
		t.Errorf("renewing at the limit: %v", got)
	}

	// A removal frees room for the tenant, and other tenants are unaffected.
	id := namespace("hostile", 0).ID()
	_, _ = s.Apply(&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNamespace{
		RemoveNamespace: &kvtierv1.RemoveNamespace{NamespaceId: id[:]},
	}})
	if again, other := put("hostile", n), put("other", 0); again != OK || other != OK {
		t.Errorf("after a removal: %v; another tenant: %v", again, other)
	}
}
