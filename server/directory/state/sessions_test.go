package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/placement"
)

// sessionFixture is a state with nodes 1 to 4 and one namespace.
type sessionFixture struct {
	t  *testing.T
	s  *State
	ns paging.NamespaceID
}

func newSessionFixture(t *testing.T) *sessionFixture {
	w := &sessionFixture{t: t, s: New(1000)}
	ns := paging.Namespace{Tenant: "t", Layout: paging.Layout{
		Model:         "m",
		DType:         "bf16",
		KVDType:       "bf16",
		Attention:     "gqa",
		Layers:        1,
		KVHeads:       1,
		HeadDim:       8,
		EngineLayout:  "l",
		TP:            1,
		PP:            1,
		CP:            1,
		HashAlgorithm: "h",
		BlockTokens:   16,
		Parts:         []paging.Part{{Name: "kv", PageBytes: 4096, BlocksPerPage: 1}},
	}}

	w.ns = ns.ID()
	w.must(OK, &kvtierv1.DirectoryCommand{NowUnixMs: 1, Command: &kvtierv1.DirectoryCommand_PutNamespace{
		PutNamespace: &kvtierv1.PutNamespace{Namespace: paging.EncodeNamespace(&ns)}}})

	for i := byte(1); i <= 4; i++ {
		w.must(OK, joinNode(i, 1))
	}
	return w
}

func nodeN(i byte) []byte {
	id := placement.NodeID{i}
	return id[:]
}

func joinNode(i byte, incarnation uint64) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_JoinNode{
			JoinNode: &kvtierv1.JoinNode{Node: nodeN(i), Incarnation: incarnation},
		},
	}
}

func nodeState(i byte, state kvtierv1.NodeState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{Node: nodeN(i), Incarnation: 1, State: state},
		},
	}
}

// must applies a command and checks its result.
func (w *sessionFixture) must(want Result, c *kvtierv1.DirectoryCommand) {
	w.t.Helper()
	got, err := w.s.Apply(c)
	if err != nil || got != want {
		w.t.Fatalf("Apply(%v) = %v, %v; want %v", c, got, err, want)
	}
}

// chainOf returns a chain of the given length. Different salts give different chains.
func chainOf(blocks uint64, salt byte) *kvtierv1.SessionChain {
	if blocks == 0 {
		return &kvtierv1.SessionChain{}
	}

	c := &kvtierv1.SessionChain{
		Blocks: blocks,
		Tokens: blocks * 16,
		Tip:    bytes.Repeat([]byte{byte(blocks), salt}, 16),
		Hash:   bytes.Repeat([]byte{salt, byte(blocks)}, 16),
	}

	if blocks >= paging.SegmentBlocks {
		c.SegmentHash = bytes.Repeat([]byte{7}, 32)
	}
	return c
}

// change wraps c as a command of the given node and epoch. The session defaults to "s".
func change(node byte, epoch uint64, c *kvtierv1.SessionCommand) *kvtierv1.DirectoryCommand {
	c.Node = nodeN(node)
	c.Epoch = epoch
	if c.Session == "" {
		c.Session = "s"
	}
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Session{Session: c}}
}

func (w *sessionFixture) open(node byte) *kvtierv1.DirectoryCommand {
	return change(node, 0, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
		NamespaceId: w.ns[:], Chain: &kvtierv1.SessionChain{}, Retention: &kvtierv1.RetainSession{Priority: 10}}}})
}

func appendTo(node byte, epoch, sequence, blocks uint64) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Append{
				Append: &kvtierv1.AppendSession{Sequence: sequence, Chain: chainOf(blocks, 1)},
			},
		},
	)
}

func moveID(i byte) []byte { return bytes.Repeat([]byte{i}, 16) }

func prepare(node byte, epoch uint64, move, target byte) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Prepare{
				Prepare: &kvtierv1.PrepareMigration{Migration: moveID(move), Target: nodeN(target)},
			},
		},
	)
}

func freeze(node byte, epoch uint64, move byte) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Freeze{Freeze: &kvtierv1.FreezeMigration{Migration: moveID(move)}},
		},
	)
}

func commitMove(node byte, epoch uint64, move byte) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Commit{Commit: &kvtierv1.CommitMigration{Migration: moveID(move)}},
		},
	)
}

func abort(node byte, epoch uint64, move byte) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_Abort{Abort: &kvtierv1.AbortMigration{Migration: moveID(move)}},
		},
	)
}

func takeOver(node byte, epoch, sequence, blocks uint64) *kvtierv1.DirectoryCommand {
	return change(
		node,
		epoch,
		&kvtierv1.SessionCommand{
			Change: &kvtierv1.SessionCommand_TakeOver{
				TakeOver: &kvtierv1.TakeOver{Chain: chainOf(blocks, 1), Sequence: sequence},
			},
		},
	)
}

func TestSessionMoves(t *testing.T) {
	w := newSessionFixture(t)
	w.must(Unknown, appendTo(1, 1, 1, 1))
	w.must(OK, w.open(1))
	w.must(OK, w.open(1))       // a retry
	w.must(NotOwner, w.open(2)) // owned by another node
	w.must(OK, appendTo(1, 1, 1, 1))
	w.must(OK, appendTo(1, 1, 1, 1)) // a retry
	w.must(Stale, appendTo(1, 1, 1, 2))
	w.must(Gap, appendTo(1, 1, 3, 3))
	w.must(NotOwner, appendTo(2, 1, 2, 2))
	w.must(NotOwner, appendTo(1, 2, 2, 2))
	w.must(Invalid, appendTo(1, 1, 2, 0)) // shorter

	w.must(Invalid, prepare(1, 1, 1, 1)) // to itself
	w.must(Unknown, prepare(1, 1, 1, 9))
	w.must(OK, nodeState(3, kvtierv1.NodeState_NODE_STATE_DRAINING))
	w.must(Full, prepare(1, 1, 1, 3)) // to a node that drains
	w.must(OK, prepare(1, 1, 1, 2))
	w.must(OK, prepare(1, 1, 1, 2))       // a retry
	w.must(NotOwner, prepare(1, 1, 2, 4)) // two at once
	w.must(NotOwner, commitMove(1, 1, 1)) // not frozen
	w.must(OK, appendTo(1, 1, 2, 2))
	w.must(OK, freeze(1, 1, 1))
	w.must(Frozen, appendTo(1, 1, 3, 3))
	w.must(OK, appendTo(1, 1, 2, 2)) // a retry still succeeds
	w.must(NotOwner, commitMove(1, 1, 2))
	w.must(OK, commitMove(1, 1, 1))
	w.must(Stale, commitMove(1, 1, 1)) // the epoch has moved on
	w.must(Stale, appendTo(1, 1, 3, 3))
	w.must(Stale, abort(1, 1, 1))
	w.must(OK, appendTo(2, 2, 1, 3))

	w.must(OK, prepare(2, 2, 3, 4))
	w.must(OK, freeze(2, 2, 3))
	w.must(OK, abort(2, 2, 3))
	w.must(OK, abort(2, 2, 3)) // a retry
	w.must(OK, appendTo(2, 2, 2, 4))

	w.must(OwnerAlive, takeOver(4, 2, 2, 4))
	w.must(OK, nodeState(2, kvtierv1.NodeState_NODE_STATE_DOWN))
	w.must(Invalid, takeOver(4, 2, 2, 5)) // longer than it was
	w.must(OK, appendTo(2, 2, 3, 5))
	w.must(Stale, takeOver(4, 2, 2, 4))
	w.must(OK, takeOver(4, 2, 3, 3))
	w.must(Stale, takeOver(1, 2, 3, 3))
	w.must(Stale, appendTo(2, 2, 4, 6))
	x, _ := w.s.Session("s")
	if x.GetEpoch() != 3 || !bytes.Equal(x.GetOwner(), nodeN(4)) || x.GetChain().GetBlocks() != 3 ||
		x.GetMigrations() != 2 ||
		x.GetState() != active {
		t.Errorf("got session %v, want it active on node 4 at epoch 3 with 3 blocks and 2 migrations", x)
	}

	w.must(
		NotOwner,
		change(1, 3, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{}}}),
	)
	w.must(
		Stale,
		change(
			1,
			2,
			&kvtierv1.SessionCommand{
				Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true}},
			},
		),
	)
	w.must(
		OK,
		change(
			1,
			3,
			&kvtierv1.SessionCommand{
				Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true}},
			},
		),
	)
	if w.s.Sessions() != 0 {
		t.Error("the session still exists after a forced close")
	}
}

// A draining node can take over only a session that was migrating to it.
func TestDrainedTargetTakesOver(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	w.must(OK, prepare(1, 1, 1, 2))
	w.must(OK, startDrain(1, 2))
	w.must(OK, startDrain(2, 3))
	w.must(OK, nodeState(1, kvtierv1.NodeState_NODE_STATE_DOWN))
	w.must(Full, takeOver(3, 1, 0, 0))
	w.must(OK, takeOver(2, 1, 0, 0))
}

// A recent append protects a session from takeover, even if its owner is marked down.
func TestNoTakeOverFromActiveOwner(t *testing.T) {
	w := newSessionFixture(t)
	atMillis := func(ms int64, c *kvtierv1.DirectoryCommand) *kvtierv1.DirectoryCommand {
		c.NowUnixMs = ms
		return c
	}

	w.must(OK, atMillis(1000, w.open(1)))
	w.must(OK, atMillis(2000, appendTo(1, 1, 1, 10)))
	w.must(OK, atMillis(7000, nodeState(1, kvtierv1.NodeState_NODE_STATE_DOWN)))
	w.must(OK, atMillis(9000, appendTo(1, 1, 2, 13)))
	w.must(Stale, atMillis(9001, takeOver(2, 1, 1, 10))) // based on a stale record
	w.must(OwnerAlive, atMillis(9002, takeOver(2, 1, 2, 13)))
	w.must(OwnerAlive, atMillis(9000+rejoinMillis-1, takeOver(2, 1, 2, 13)))
	w.must(OK, atMillis(9000+rejoinMillis, takeOver(2, 1, 2, 13)))
}

// After a recovery, no command of an earlier epoch is accepted, including epochs that only the lost
// voters knew.
func TestRecoveryFencesEarlierEpochs(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	w.must(OK, appendTo(1, 1, 1, 5))
	w.must(OK, prepare(1, 1, 1, 2))
	w.must(OK, freeze(1, 1, 1))

	epoch := w.s.FenceSessions("test", 9)
	w.must(Stale, appendTo(1, 1, 2, 6))
	w.must(Stale, commitMove(1, 1, 1))
	w.must(Stale, appendTo(2, 1000, 1, 6))
	w.must(Invalid, appendTo(1, epoch, 1, 4)) // the blocks are kept
	w.must(OK, appendTo(1, epoch, 1, 6))      // and the freeze has ended

	unknown := w.open(2)
	unknown.GetSession().Session = "known only to the lost voters"
	w.must(OK, unknown)
	if rec, _ := w.s.Session(unknown.GetSession().GetSession()); rec.GetEpoch() <= epoch {
		t.Errorf("a new session has epoch %d, the fence is %d", rec.GetEpoch(), epoch)
	}
}

func TestForkedSession(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	w.must(OK, appendTo(1, 1, 1, 5))
	fork := func(blocks uint64, parent string) *kvtierv1.DirectoryCommand {
		return change(
			2,
			0,
			&kvtierv1.SessionCommand{Session: "fork", Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
				NamespaceId: w.ns[:], Parent: parent, Chain: chainOf(blocks, 1)}}},
		)
	}

	w.must(Unknown, fork(3, "missing"))
	w.must(Invalid, fork(6, "s")) // longer than its parent
	w.must(Invalid, fork(3, ""))  // a chain without a parent
	w.must(OK, fork(3, "s"))
	x, _ := w.s.Session("fork")
	if x.GetChain().GetBlocks() != 3 || x.GetParent() != "s" || x.GetEpoch() != 1 {
		t.Errorf("got fork %v, want 3 blocks, parent s and epoch 1", x)
	}
}

func TestSessionsExpire(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	x, _ := w.s.Session("s")
	expire := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_ExpireSessions{
		ExpireSessions: &kvtierv1.ExpireSessions{
			Sessions:   []string{"s", "missing"},
			UsedUnixMs: []int64{x.GetUsedUnixMs(), 0},
		},
	}}

	used := appendTo(1, 1, 1, 1)
	used.NowUnixMs = 100
	w.must(OK, used)
	w.must(OK, expire)
	if w.s.Sessions() != 1 {
		t.Fatal("a session that was used in the meantime was expired")
	}

	expire.GetExpireSessions().UsedUnixMs[0] = 100
	w.must(OK, expire)
	if w.s.Sessions() != 0 {
		t.Error("an expired session still exists")
	}
}

// A record takes at most 400 bytes, plus the migration fields.
func TestSessionRecordIsSmall(t *testing.T) {
	x := &Session{
		Session:      string(bytes.Repeat([]byte{'s'}, MaxSessionBytes)),
		NamespaceId:  make([]byte, 32),
		Owner:        make([]byte, 16),
		Epoch:        1 << 20,
		Sequence:     1 << 30,
		State:        frozen,
		Chain:        chainOf(1<<20, 1),
		Retention:    &kvtierv1.RetainSession{Priority: 100, TtlMs: 1 << 40, Refresh: true},
		UsedUnixMs:   1 << 41,
		Migration:    make([]byte, 16),
		Target:       make([]byte, 16),
		Backup:       make([]byte, 16),
		OpenedUnixMs: 1 << 41,
		Migrations:   1000,
	}

	if n := proto.Size(x); n > 400 {
		t.Errorf("got a record of %d bytes, want at most 400", n)
	}

	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	request := prepare(1, 1, 1, 2)
	p := request.GetSession().GetPrepare()
	p.Requester = strings.Repeat("m", 200)
	p.BytesPerSecond = 1 << 40
	p.Tier = kvtierv1.Tier_TIER_HBM
	p.TimeoutMs = 1 << 62
	request.NowUnixMs = 1 << 41
	w.must(OK, request)
	y, _ := w.s.Session("s")
	x.MigrationRequester = y.GetMigrationRequester()
	x.MigrationBytesPerSecond = y.GetMigrationBytesPerSecond()
	x.MigrationTier = y.GetMigrationTier()
	x.MigrationDeadlineUnixMs = y.GetMigrationDeadlineUnixMs()
	n := proto.Size(x)
	if n > 490 || len(x.GetMigrationRequester()) != maxRequesterBytes ||
		x.GetMigrationDeadlineUnixMs() != 1<<41+maxMoveMillis {
		t.Errorf("%d bytes while migrating, with a requester of %d bytes", n, len(x.GetMigrationRequester()))
	}
}

// Under random commands, the epoch increases by one exactly when the owner changes, only the owner
// appends, and snapshots preserve the state.
func TestRandomSessionCommands(t *testing.T) {
	const seed = 1
	r := rand.New(rand.NewPCG(seed, 0))
	w := newSessionFixture(t)
	results := map[Result]int{}
	for i := range 60_000 {
		name := fmt.Sprint("s", r.IntN(5))
		before, existed := w.s.Session(name)
		epoch := uint64(1)
		sequence := uint64(1)
		blocks := uint64(0)
		node := byte(1 + r.IntN(4))
		if existed {
			epoch = max(1, before.GetEpoch()+uint64(r.IntN(3))-1)
			sequence = before.GetSequence() + uint64(r.IntN(3))
			blocks = before.GetChain().GetBlocks() + uint64(r.IntN(3))
			if r.IntN(3) > 0 {
				node = before.GetOwner()[0]
			}
		}

		move := byte(1 + r.IntN(3))
		var c *kvtierv1.DirectoryCommand
		switch r.IntN(12) {
		case 0:
			c = w.open(node)
		case 1, 2, 3:
			c = appendTo(node, epoch, sequence, blocks)
		case 4, 5:
			c = prepare(node, epoch, move, byte(1+r.IntN(4)))
		case 6:
			c = freeze(node, epoch, move)
		case 7, 8:
			c = commitMove(node, epoch, move)
		case 9:
			c = abort(node, epoch, move)
		case 10:
			c = takeOver(node, epoch, sequence-min(sequence, uint64(r.IntN(2))), blocks-min(blocks, uint64(r.IntN(2))))
		case 11:
			c = nodeState(byte(1+r.IntN(4)),
				[]kvtierv1.NodeState{kvtierv1.NodeState_NODE_STATE_UP, kvtierv1.NodeState_NODE_STATE_DOWN}[r.IntN(2)])
		}

		if x := c.GetSession(); x != nil {
			x.Session = name
		}

		got, err := w.s.Apply(c)
		if err != nil {
			t.Fatal(err)
		}

		results[got]++
		after, exists := w.s.Session(name)
		switch {
		case existed && !exists:
			t.Fatalf("seed %d, step %d: session deleted by %v", seed, i, c)
		case !existed || before == after:
		case got != OK:
			t.Fatalf("seed %d, step %d: changed by %v, which returned %v", seed, i, c, got)
		case bytes.Equal(before.GetOwner(), after.GetOwner()) != (before.GetEpoch() == after.GetEpoch()) || after.GetEpoch() > before.GetEpoch()+1:
			t.Fatalf("seed %d, step %d: %v became %v by %v", seed, i, before, after, c)
		case after.GetSequence() != before.GetSequence() && after.GetEpoch() == before.GetEpoch() &&
			(after.GetSequence() != before.GetSequence()+1 || before.GetState() == frozen || !bytes.Equal(c.GetSession().GetNode(), before.GetOwner())):
			t.Fatalf("seed %d, step %d: %v became %v by %v", seed, i, before, after, c)
		}

		if i%5000 == 0 {
			w.throughSnapshot()
		}
	}

	for _, want := range []Result{OK, Stale, Gap, Unknown, Frozen, NotOwner, OwnerAlive, Full, Invalid} {
		if results[want] == 0 {
			t.Errorf("no command returned %v: %v", want, results)
		}
	}
}

// throughSnapshot round-trips the state through a snapshot.
func (w *sessionFixture) throughSnapshot() {
	w.t.Helper()
	var b bytes.Buffer
	snap := w.s.Snapshot()
	hash := w.s.Hash()
	checkpoint := w.s.Checkpoint()
	w.must(OK, appendOrOpen(w)) // must not appear in the snapshot
	if err := snap.Write(&b); err != nil {
		w.t.Fatal(err)
	}

	s, err := Restore(&b, 1000)
	if err != nil {
		w.t.Fatal(err)
	}
	if s.Hash() != hash {
		w.t.Fatal("the restored state differs")
	}
	if digestOf(w.t, checkpoint) != digestOf(w.t, s.Checkpoint()) {
		w.t.Fatal("the restored state has another digest")
	}
	w.s = s
}

func appendOrOpen(w *sessionFixture) *kvtierv1.DirectoryCommand {
	c := w.open(1)
	c.GetSession().Session = "while-it-is-written"
	return c
}

// All replicas use the leader's claim budget, whatever their own configuration.
func TestReplicasUseLeadersClaimBudget(t *testing.T) {
	small, large := New(2), New(1000)
	for _, s := range []*State{small, large} {
		if r, err := s.Apply(joinNode(1, 1)); r != OK || err != nil {
			t.Fatal(r, err)
		}

		var changes []byte
		for i := range byte(10) {
			changes = AppendChange(changes, placement.BlockKey{i}, paging.PartsOf(0))
		}

		r, err := s.Apply(&kvtierv1.DirectoryCommand{MaxClaims: 5, Command: &kvtierv1.DirectoryCommand_ClaimBatch{
			ClaimBatch: &kvtierv1.ClaimBatch{Node: nodeN(1), Incarnation: 1, Sequence: 1, Changes: changes}}})
		if r != Full || err != nil || s.Claims() != 5 || s.MaxClaims() != 5 {
			t.Errorf("got %v, %v with %d of %d claims; want Full with 5 of 5", r, err, s.Claims(), s.MaxClaims())
		}
	}

	if small.Hash() != large.Hash() {
		t.Error("the states differ")
	}

	var b bytes.Buffer
	if err := large.Snapshot().Write(&b); err != nil {
		t.Fatal(err)
	}
	if s, err := Restore(&b, 7); err != nil || s.MaxClaims() != 5 {
		t.Errorf("through a snapshot: %v", err)
	}
}

// A reused name gets a higher epoch, also after a snapshot.
func TestReusedNameGetsHigherEpoch(t *testing.T) {
	w := newSessionFixture(t)
	w.must(OK, w.open(1))
	w.must(OK, prepare(1, 1, 1, 2))
	w.must(OK, freeze(1, 1, 1))
	w.must(OK, commitMove(1, 1, 1))
	w.must(
		OK,
		change(
			1,
			2,
			&kvtierv1.SessionCommand{
				Change: &kvtierv1.SessionCommand_Close{Close: &kvtierv1.CloseSession{Forced: true}},
			},
		),
	)
	var b bytes.Buffer
	if err := w.s.Snapshot().Write(&b); err != nil {
		t.Fatal(err)
	}

	restored, err := Restore(&b, 1000)
	if err != nil {
		t.Fatal(err)
	}

	for _, s := range []*State{w.s, restored} {
		w.s = s
		w.must(OK, w.open(1))
		if x, _ := s.Session("s"); x.GetEpoch() != 4 {
			t.Errorf("epoch %d, want 4: hashes may be stored for epoch 3", x.GetEpoch())
		}
		w.must(Stale, appendTo(1, 1, 1, 1))
		w.must(OK, appendTo(1, 4, 1, 1))
	}
}

// The audit log names a migration's requester or its plan's author, also across a snapshot. An
// aborted migration's requester is cleared, and an engine's own close is not audited.
func TestAuditNamesRequester(t *testing.T) {
	w := newSessionFixture(t)
	checkLastAudit := func(want string) {
		t.Helper()
		var got string
		w.s.Audit(func(r *AuditRecord) { got = r.GetRequester() + ": " + r.GetAction() + " " + r.GetOutcome() })
		if got != want {
			t.Errorf("last audit record: got %q, want %q", got, want)
		}
	}

	requestedBy := func(requester string, c *kvtierv1.DirectoryCommand) *kvtierv1.DirectoryCommand {
		c.GetSession().GetPrepare().Requester = requester
		return c
	}

	nodeName := func(i byte) string { return w.s.nameOf(nodeN(i)) }
	w.must(OK, w.open(1))
	w.must(OK, requestedBy("maria", prepare(1, 1, 1, 2)))
	var b bytes.Buffer
	if err := w.s.Snapshot().Write(&b); err != nil {
		t.Fatal(err)
	}

	var err error
	if w.s, err = Restore(&b, 1000); err != nil {
		t.Fatal(err)
	}

	w.must(OK, freeze(1, 1, 1))
	w.must(OK, commitMove(1, 1, 1))
	checkLastAudit("maria: session moved from " + nodeName(1) + " to " + nodeName(2) + ", epoch 2")

	w.must(OK, requestedBy("maria", prepare(2, 2, 2, 3)))
	w.must(OK, abort(2, 2, 2))
	w.must(OK, prepare(2, 2, 3, 3))
	w.must(OK, freeze(2, 2, 3))
	w.must(OK, commitMove(2, 2, 3))
	checkLastAudit("cluster: session moved from " + nodeName(2) + " to " + nodeName(3) + ", epoch 3")

	// Two plans have the step: all replicas name the same one.
	w.must(OK, startDrain(9, 3, moveStep("s", 3, 4)))
	w.must(OK, startRebalance(5, moveStep("s", 1, 2), moveStep("other", 3, 4)))
	w.must(OK, prepare(3, 3, 4, 4))
	w.must(OK, freeze(3, 3, 4))
	w.must(OK, commitMove(3, 3, 4))
	checkLastAudit("operator: session moved from " + nodeName(3) + " to " + nodeName(4) +
		", epoch 4, drain of " + nodeName(3))

	w.must(OK, nodeState(4, kvtierv1.NodeState_NODE_STATE_DOWN))
	takeover := takeOver(1, 4, 0, 0)
	takeover.GetSession().GetTakeOver().Requester = "engine of tenant t"
	w.must(OK, takeover)
	checkLastAudit("engine of tenant t: session taken over from " + nodeName(4) + " to " + nodeName(1) + ", epoch 5")

	forceClose := func(epoch uint64, requester string) *kvtierv1.DirectoryCommand {
		return change(
			2,
			epoch,
			&kvtierv1.SessionCommand{
				Change: &kvtierv1.SessionCommand_Close{
					Close: &kvtierv1.CloseSession{Forced: true, Requester: requester},
				},
			},
		)
	}

	w.must(OK, forceClose(5, "maria"))
	checkLastAudit("maria: session closed by force owner " + nodeName(1) + ", epoch 5")
	w.must(OK, forceClose(5, "paul")) // already closed
	w.must(OK, w.open(1))
	w.must(OK, forceClose(7, ""))
	checkLastAudit("maria: session closed by force owner " + nodeName(1) + ", epoch 5")
}
