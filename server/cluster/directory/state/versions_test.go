package state

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	golden "github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// Each version's fixtures are a log of commands and the resulting snapshot. Released ones never
// change.
const fixtureDir = "testdata/v6"

// sampleCommands returns a history of node, namespace, claim, plan and audit commands. The fixtures
// were generated from it.
func sampleCommands() []*kvtierv1.DirectoryCommand {
	nodeA := &claimingNode{id: statetest.NodeID(1), incarnation: 3}
	nodeB := &claimingNode{id: statetest.NodeID(2), incarnation: 1}
	removedNode := statetest.NodeID(3)
	ns := paging.Namespace{Tenant: "t", Layout: paging.Layout{
		Model:         "m",
		KVDType:       "bf16",
		Attention:     "gqa",
		Layers:        2,
		KVHeads:       2,
		HeadDim:       8,
		DType:         "bf16",
		EngineLayout:  "test/v1",
		TP:            1,
		PP:            1,
		CP:            1,
		HashAlgorithm: "test/hash",
		BlockTokens:   16,
		Parts:         []paging.Part{{Name: "a", PageBytes: 4096, BlocksPerPage: 1}},
	}}

	encoded := paging.EncodeNamespace(&ns)
	id := ns.ID()
	ns.Salt = []byte("s")
	salted := paging.EncodeNamespace(&ns)
	draining := kvtierv1.NodeState_NODE_STATE_DRAINING
	down := kvtierv1.NodeState_NODE_STATE_DOWN
	joinA := statetest.Join(nodeA.id, nodeA.incarnation, "a")
	joinA.RequestId = bytes.Repeat([]byte{7}, 16)
	joinA.GetJoinNode().Capacity = []*kvtierv1.TierCapacity{{Tier: kvtierv1.Tier_TIER_RAM, Bytes: 1 << 30}}
	changes := func(from, to int, parts paging.PartSet) (batch []byte) {
		for i := from; i < to; i++ {
			batch = AppendChange(batch, statetest.SpreadKey(i), runs.Claim{Parts: parts})
		}
		return batch
	}

	// Three nodes join. Two of them claim blocks, and the third is marked down and removed.
	bucket := bucketOf(new(statetest.SpreadKey(70)))
	commands := []*kvtierv1.DirectoryCommand{
		joinA,
		statetest.Join(nodeB.id, 1, "b"),
		statetest.Join(removedNode, 1, "gone"),
		{Command: &kvtierv1.DirectoryCommand_PutNamespace{PutNamespace: &kvtierv1.PutNamespace{Namespace: encoded}}},
		{Command: &kvtierv1.DirectoryCommand_PutNamespace{PutNamespace: &kvtierv1.PutNamespace{Namespace: salted}}},
		{
			Command: &kvtierv1.DirectoryCommand_RemoveNamespace{
				RemoveNamespace: &kvtierv1.RemoveNamespace{NamespaceId: id[:]},
			},
		},
		statetest.ClaimBatch(nodeA.id, nodeA.incarnation, 1,
			changes(0, 100, paging.PartMask(3))),
		statetest.ClaimBatch(nodeB.id, nodeB.incarnation, 1, changes(50, 60, paging.PartsOf(0))),
		statetest.ClaimBatch(nodeA.id, nodeA.incarnation, 2, changes(90, 95, paging.PartSet{})),
		{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{}}},
		{Command: &kvtierv1.DirectoryCommand_ClaimRepair{ClaimRepair: &kvtierv1.ClaimRepair{
			Node:           nodeA.id[:],
			Incarnation:    nodeA.incarnation,
			Sequence:       3,
			Buckets:        []byte{byte(bucket), byte(bucket >> 8)},
			Claims:         changes(70, 71, paging.PartsOf(0)),
			ResetsSequence: true,
		}}},
		{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{
				SetNodeState: &kvtierv1.SetNodeState{Node: nodeB.id[:], Incarnation: 1, State: draining},
			},
		},
		{
			Command: &kvtierv1.DirectoryCommand_DropClaims{
				DropClaims: &kvtierv1.DropClaims{Node: nodeB.id[:], Incarnation: 1, FromShard: 0, ToShard: 128},
			},
		},
		{
			Command: &kvtierv1.DirectoryCommand_SetNodeState{
				SetNodeState: &kvtierv1.SetNodeState{Node: removedNode[:], Incarnation: 1, State: down},
			},
		},
		{Command: &kvtierv1.DirectoryCommand_RemoveNode{RemoveNode: &kvtierv1.RemoveNode{Node: removedNode[:]}}},
	}

	commands = append(commands, samplePlanCommands(nodeA, nodeB)...)
	for i, command := range commands {
		command.NowUnixMs = 1_700_000_000_000 + int64(i)
	}
	return commands
}

// applyLog applies a log and returns each command's result.
func applyLog(t testing.TB, log []byte) (*State, []Result) {
	t.Helper()
	s := New(1 << 40)
	in := bytes.NewReader(log)
	var results []Result
	for in.Len() > 0 {
		c := &kvtierv1.DirectoryCommand{}
		if err := protodelim.UnmarshalFrom(in, c); err != nil {
			t.Fatal(err)
		}
		r, err := s.Apply(c)
		if err != nil {
			t.Fatal(err)
		}
		results = append(results, r)
	}
	return s, results
}

// readFixture returns a file in fixtureDir.
func readFixture(t *testing.T, name string) []byte {
	t.Helper()
	if golden.MayRecord(fixtureDir) {
		recordFixtures(t)
	}
	content, err := os.ReadFile(filepath.Join(fixtureDir, name))
	golden.NoError(t, err)
	return content
}

func recordFixtures(t *testing.T) {
	var log, snap bytes.Buffer
	for _, c := range sampleCommands() {
		_, err := protodelim.MarshalTo(&log, c)
		golden.NoError(t, err)
	}
	s, _ := applyLog(t, log.Bytes())
	golden.NoError(t, s.Snapshot().Write(&snap))
	sum := s.Hash()

	golden.NoError(t, os.MkdirAll(fixtureDir, 0o755))
	for name, content := range map[string][]byte{
		"commands": log.Bytes(), "snapshot": snap.Bytes(), "hash": []byte(hex.EncodeToString(sum[:]) + "\n"),
	} {
		golden.NoError(t, os.WriteFile(filepath.Join(fixtureDir, name), content, 0o644))
	}
}

// The recorded log and snapshot still produce the same state, and that state is still encoded to the same bytes.
func TestFrozenLogAndSnapshot(t *testing.T) {
	// Replaying the log and restoring the snapshot must both give the recorded hash.
	want := strings.TrimSpace(string(readFixture(t, "hash")))
	s, results := applyLog(t, readFixture(t, "commands"))
	for i, r := range results {
		if r != OK {
			t.Errorf("command %d: got %v, want OK", i, r)
		}
	}

	for what, s := range map[string]*State{"log": s, "snapshot": mustRestore(t, readFixture(t, "snapshot"))} {
		if sum := s.Hash(); hex.EncodeToString(sum[:]) != want {
			t.Errorf("the %s gives state %x, want %s", what, sum, want)
		}
	}

	var again bytes.Buffer
	if err := s.Snapshot().Write(&again); err != nil || !bytes.Equal(again.Bytes(), readFixture(t, "snapshot")) {
		t.Errorf("the snapshot encoding has changed (%v); gate the change by the cluster version", err)
	}
}

// mustRestore returns the state in snapshot b.
func mustRestore(t testing.TB, b []byte) *State {
	t.Helper()
	s, err := Restore(bytes.NewReader(b), 1<<40)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// A valid snapshot is rejected if its version is newer than the program, or from before the first release.
func TestOtherVersionsAreRefused(t *testing.T) {
	for version, want := range map[release.Version]string{
		release.Current + 1: "cannot be rolled back",
		release.First - 1:   "written by a release before 0.6",
	} {
		snap := New(1).Snapshot()
		snap.header.Version = uint32(version)
		var b bytes.Buffer
		if err := snap.Write(&b); err != nil {
			t.Fatal(err)
		}
		if _, err := Restore(&b, 1); !errors.Is(err, paging.ErrIncompatible) || !strings.Contains(err.Error(), want) {
			t.Errorf("version %v: got %v, want ErrIncompatible with %q", version, err, want)
		}
	}

	// A record of an unknown type (field 99) is rejected too.
	var unknown bytes.Buffer
	w := &recordWriter{w: &unknown, hash: sha256.New()}
	header := &kvtierv1.DirectoryRecord{
		Record: &kvtierv1.DirectoryRecord_Header{Header: &kvtierv1.SnapshotHeader{Version: uint32(release.Current)}},
	}

	other := &kvtierv1.DirectoryRecord{}
	other.ProtoReflect().SetUnknown([]byte{0x9a, 0x06, 0x01, 0x00})
	for _, r := range []*kvtierv1.DirectoryRecord{header, other} {
		if err := w.write(r); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := Restore(&unknown, 1); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("unknown record: %v, want %v", err, paging.ErrIncompatible)
	}
}

// FuzzApply feeds a log to two replicas, one of which is restored from a snapshot after every
// command. They must stay equal and consistent. Run it with -fuzzminimizetime 10x, or minimizing
// takes most of the time.
func FuzzApply(f *testing.F) {
	var log bytes.Buffer
	for _, c := range sampleCommands() {
		if _, err := protodelim.MarshalTo(&log, c); err != nil {
			f.Fatal(err)
		}
	}

	f.Add(log.Bytes(), int64(1<<40))
	f.Add(log.Bytes(), int64(20))
	mt := newModelTest(3, 3, 1)
	var history bytes.Buffer
	for i := range 12 {
		c, _ := mt.randomBatch(i%3, 20)
		mt.nodes[i%3].sequence++
		if _, err := protodelim.MarshalTo(&history, c); err != nil {
			f.Fatal(err)
		}
	}

	f.Add(history.Bytes(), int64(1000))
	f.Fuzz(func(t *testing.T, log []byte, budget int64) {
		budget = min(max(budget, 0), 1<<40)
		replayed, restored := New(budget), New(budget)
		in := bytes.NewReader(log)
		for range 64 {
			c := &kvtierv1.DirectoryCommand{}
			if err := (protodelim.UnmarshalOptions{MaxSize: 512 << 10}).UnmarshalFrom(in, c); err != nil {
				break
			}

			r1, err1 := replayed.Apply(proto.CloneOf(c))
			r2, err2 := restored.Apply(c)
			if r1 != r2 || (err1 == nil) != (err2 == nil) {
				t.Fatalf("one replica returned %v, %v, the other %v, %v", r1, err1, r2, err2)
			}
			if err1 != nil {
				return // an unknown command stops both replicas
			}
			restored = snapshotAndRestore(t, restored)
		}

		if replayed.Hash() != restored.Hash() {
			t.Fatal("two replicas that applied the same log differ")
		}
		checkCounts(t, replayed)
		checkCounts(t, restored)
	})
}

// checkCounts compares a state's counters with its contents.
func checkCounts(t *testing.T, s *State) {
	t.Helper()
	claims := map[uint16]int64{}
	digests := map[uint16]*[BucketCount]uint64{}
	total := int64(0)
	for i := range s.claims.shards {
		for _, c := range s.claims.shards[i].slots {
			if c.tag == 0 {
				continue
			}
			total++
			number, word := splitTag(c.tag)
			claims[number]++
			if digests[number] == nil {
				digests[number] = new([BucketCount]uint64)
			}
			bucket, contribution := ClaimDigest(c.key, runs.Claim{Parts: paging.PartSet{}.WithWord(word, c.parts)})
			digests[number][bucket] ^= contribution
		}
	}

	if total != s.claims.count || (total > s.maxClaims && s.maxClaims > 0) {
		t.Fatalf("%d claims, counted %d, budget %d", total, s.claims.count, s.maxClaims)
	}

	for _, n := range s.nodes {
		want := digests[n.number]
		if want == nil {
			want = new([BucketCount]uint64)
		}
		if claims[n.number] != n.Claims || *want != *n.digests {
			t.Fatalf("node %v: %d claims, counted %d; digests equal: %v",
				n.ID, claims[n.number], n.Claims, *want == *n.digests)
		}
		delete(claims, n.number)
	}

	if len(claims) != 0 {
		t.Fatalf("claims of unknown nodes: %v", claims)
	}
}
