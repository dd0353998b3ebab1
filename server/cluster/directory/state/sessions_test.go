package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// Names for the arguments of the command builders. The fixture joins node1 to node4.
const (
	node1, node2, node3, node4 = 1, 2, 3, 4
	unknownNode                = 9

	epoch1, epoch2, epoch3, epoch4 = 1, 2, 3, 4
	noEpoch                        = 0 // an open has no epoch yet

	migration1, migration2, migration3, migration4 = 1, 2, 3, 4
	incarnation1, incarnation2                     = 1, 2
)

// position is a point in a session's history.
type position struct {
	sequence uint64 // number of the append within its epoch
	blocks   uint64 // length of the whole chain
}

// sessionFixture is a state with nodes 1 to 4 and one namespace.
type sessionFixture struct {
	t  *testing.T
	s  *State
	ns paging.NamespaceID
}

func newSessionFixture(t *testing.T) *sessionFixture {
	f := &sessionFixture{t: t, s: New(1000)}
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

	f.ns = ns.ID()
	f.mustApply(OK, &kvtierv1.DirectoryCommand{NowUnixMs: 1, Command: &kvtierv1.DirectoryCommand_PutNamespace{
		PutNamespace: &kvtierv1.PutNamespace{Namespace: paging.EncodeNamespace(&ns)}}})

	for i := byte(1); i <= 4; i++ {
		f.mustApply(OK, joinNode(i, incarnation1))
	}
	return f
}

// nodeID returns the ID of test node i.
func nodeID(i byte) []byte {
	id := ids.NodeID{i}
	return id[:]
}

// joinNode returns the command with which node i joins the cluster.
func joinNode(i byte, incarnation uint64) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_JoinNode{
			JoinNode: &kvtierv1.JoinNode{Node: nodeID(i), Incarnation: incarnation, Release: uint32(release.Current)},
		},
	}
}

// setNodeState returns a command that sets the state of node i in its first incarnation.
func setNodeState(i byte, state kvtierv1.NodeState) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{Node: nodeID(i), Incarnation: 1, State: state},
		},
	}
}

// mustApply applies a command and checks its result.
func (f *sessionFixture) mustApply(want Result, c *kvtierv1.DirectoryCommand) {
	f.t.Helper()
	got, err := f.s.Apply(c)
	if err != nil || got != want {
		f.t.Fatalf("Apply(%v) = %v, %v; want %v", c, got, err, want)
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

// sessionCommand wraps c as a command that node sends at the given epoch. The session defaults to
// "s".
func sessionCommand(node byte, epoch uint64, c *kvtierv1.SessionCommand) *kvtierv1.DirectoryCommand {
	c.Node = nodeID(node)
	c.Epoch = epoch
	if c.Session == "" {
		c.Session = "s"
	}
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Session{Session: c}}
}

// openSession returns the command with which node opens an empty session.
func (f *sessionFixture) openSession(node byte) *kvtierv1.DirectoryCommand {
	return sessionCommand(
		node,
		noEpoch,
		&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Open{Open: &kvtierv1.OpenSession{
			NamespaceId: f.ns[:], Retention: &kvtierv1.RetainSession{}}}},
	)
}

// appendBlocks returns the command with which node extends the session to the given position.
func appendBlocks(node byte, epoch uint64, at position) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_Append{
			Append: &kvtierv1.AppendSession{Sequence: at.sequence, Chain: chainOf(at.blocks, 1)},
		},
	})
}

// migrationID returns the ID of test migration i.
func migrationID(i byte) []byte { return bytes.Repeat([]byte{i}, 16) }

// prepareCommand returns the command with which node starts migrating the session to target.
func prepareCommand(node byte, epoch uint64, migration, target byte) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_Prepare{
			Prepare: &kvtierv1.PrepareMigration{Migration: migrationID(migration), Target: nodeID(target)},
		},
	})
}

// freezeCommand returns the command with which node stops appends for the migration's final copy.
func freezeCommand(node byte, epoch uint64, migration byte) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_Freeze{
			Freeze: &kvtierv1.FreezeMigration{Migration: migrationID(migration)},
		},
	})
}

// commitCommand returns the command with which node passes ownership to the migration's target.
func commitCommand(node byte, epoch uint64, migration byte) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_Commit{
			Commit: &kvtierv1.CommitMigration{Migration: migrationID(migration)},
		},
	})
}

// abortCommand returns the command with which node cancels a migration and keeps the session.
func abortCommand(node byte, epoch uint64, migration byte) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_Abort{Abort: &kvtierv1.AbortMigration{Migration: migrationID(migration)}},
	})
}

// takeOver returns the command with which node takes the session from a failed owner. epoch and
// at.sequence are the last that node has seen, and at.blocks is how many blocks it keeps.
func takeOver(node byte, epoch uint64, at position) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{
		Change: &kvtierv1.SessionCommand_TakeOver{
			TakeOver: &kvtierv1.TakeOver{Chain: chainOf(at.blocks, 1), Sequence: at.sequence},
		},
	})
}

// closeSession returns the command with which node closes the session.
func closeSession(node byte, epoch uint64, options *kvtierv1.CloseSession) *kvtierv1.DirectoryCommand {
	return sessionCommand(node, epoch, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_Close{Close: options}})
}

// One session goes through appends, a committed migration, an aborted one, a takeover and a close.
// At each stage, commands from the wrong node, epoch or sequence are rejected.
func TestSessionMoves(t *testing.T) {
	f := newSessionFixture(t)

	// The first node to open the session owns it.
	f.mustApply(Unknown, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 1}))
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, f.openSession(node1))       // a retry
	f.mustApply(NotOwner, f.openSession(node2)) // owned by another node

	// Only the owner appends, in sequence, and the chain never shrinks.
	f.mustApply(OK, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 1}))
	f.mustApply(OK, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 1})) // a retry
	f.mustApply(Stale, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 2}))
	f.mustApply(Gap, appendBlocks(node1, epoch1, position{sequence: 3, blocks: 3}))
	f.mustApply(NotOwner, appendBlocks(node2, epoch1, position{sequence: 2, blocks: 2}))
	f.mustApply(NotOwner, appendBlocks(node1, epoch2, position{sequence: 2, blocks: 2}))
	f.mustApply(Invalid, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 0})) // would shorten the chain

	// A migration needs another node that is known and accepts sessions. Only one runs at a time.
	f.mustApply(Invalid, prepareCommand(node1, epoch1, migration1, node1)) // to itself
	f.mustApply(Unknown, prepareCommand(node1, epoch1, migration1, unknownNode))
	f.mustApply(OK, setNodeState(node3, kvtierv1.NodeState_NODE_STATE_DRAINING))
	f.mustApply(Full, prepareCommand(node1, epoch1, migration1, node3)) // to a draining node
	f.mustApply(OK, prepareCommand(node1, epoch1, migration1, node2))
	f.mustApply(OK, prepareCommand(node1, epoch1, migration1, node2))       // a retry
	f.mustApply(NotOwner, prepareCommand(node1, epoch1, migration2, node4)) // a second migration

	// Appends continue until the freeze, which must precede the commit.
	f.mustApply(NotOwner, commitCommand(node1, epoch1, migration1)) // not frozen
	f.mustApply(OK, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 2}))
	f.mustApply(OK, freezeCommand(node1, epoch1, migration1))
	f.mustApply(Frozen, appendBlocks(node1, epoch1, position{sequence: 3, blocks: 3}))
	f.mustApply(OK, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 2})) // a retry still succeeds

	// The commit makes node 2 the owner in a new epoch, which fences node 1.
	f.mustApply(NotOwner, commitCommand(node1, epoch1, migration2))
	f.mustApply(OK, commitCommand(node1, epoch1, migration1))
	f.mustApply(Stale, commitCommand(node1, epoch1, migration1)) // the epoch has moved on
	f.mustApply(Stale, appendBlocks(node1, epoch1, position{sequence: 3, blocks: 3}))
	f.mustApply(Stale, abortCommand(node1, epoch1, migration1))
	f.mustApply(OK, appendBlocks(node2, epoch2, position{sequence: 1, blocks: 3}))

	// An abort ends the freeze and keeps the owner and the epoch.
	f.mustApply(OK, prepareCommand(node2, epoch2, migration3, node4))
	f.mustApply(OK, freezeCommand(node2, epoch2, migration3))
	f.mustApply(OK, abortCommand(node2, epoch2, migration3))
	f.mustApply(OK, abortCommand(node2, epoch2, migration3)) // a retry
	f.mustApply(OK, appendBlocks(node2, epoch2, position{sequence: 2, blocks: 4}))

	// A takeover needs an owner that is down and the latest sequence. It may shorten the chain.
	f.mustApply(OwnerAlive, takeOver(node4, epoch2, position{sequence: 2, blocks: 4}))
	f.mustApply(OK, setNodeState(node2, kvtierv1.NodeState_NODE_STATE_DOWN))
	f.mustApply(Invalid, takeOver(node4, epoch2, position{sequence: 2, blocks: 5})) // would lengthen the chain
	f.mustApply(OK, appendBlocks(node2, epoch2, position{sequence: 3, blocks: 5}))
	f.mustApply(Stale, takeOver(node4, epoch2, position{sequence: 2, blocks: 4}))
	f.mustApply(OK, takeOver(node4, epoch2, position{sequence: 3, blocks: 3}))
	f.mustApply(Stale, takeOver(node1, epoch2, position{sequence: 3, blocks: 3}))
	f.mustApply(Stale, appendBlocks(node2, epoch2, position{sequence: 4, blocks: 6}))

	record, _ := f.s.Session("s")
	takenOver := record.GetEpoch() == epoch3 && bytes.Equal(record.GetOwner(), nodeID(node4)) &&
		record.GetState() == active
	if !takenOver || record.GetChain().GetBlocks() != 3 || record.GetMigrations() != 2 {
		t.Errorf("got session %v, want it active on node 4 at epoch 3 with 3 blocks and 2 migrations", record)
	}

	// Another node can close the session only by force, and only at the current epoch.
	f.mustApply(NotOwner, closeSession(node1, epoch3, &kvtierv1.CloseSession{}))
	f.mustApply(Stale, closeSession(node1, epoch2, &kvtierv1.CloseSession{Forced: true}))
	f.mustApply(OK, closeSession(node1, epoch3, &kvtierv1.CloseSession{Forced: true}))
	if f.s.Sessions() != 0 {
		t.Error("the session still exists after a forced close")
	}
}

// A draining node can take over only a session that was migrating to it.
func TestDrainedTargetTakesOver(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, prepareCommand(node1, epoch1, migration1, node2))
	f.mustApply(OK, startDrain(plan1, node2))
	f.mustApply(OK, startDrain(plan2, node3))
	f.mustApply(OK, setNodeState(node1, kvtierv1.NodeState_NODE_STATE_DOWN))
	f.mustApply(Full, takeOver(node3, epoch1, position{sequence: 0, blocks: 0}))
	f.mustApply(OK, takeOver(node2, epoch1, position{sequence: 0, blocks: 0}))
}

// A recent append protects a session from takeover, even if its owner is marked down.
func TestNoTakeOverFromActiveOwner(t *testing.T) {
	f := newSessionFixture(t)
	atMillis := func(ms int64, c *kvtierv1.DirectoryCommand) *kvtierv1.DirectoryCommand {
		c.NowUnixMs = ms
		return c
	}

	f.mustApply(OK, atMillis(1000, f.openSession(node1)))
	f.mustApply(OK, atMillis(2000, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 10})))
	f.mustApply(OK, atMillis(7000, setNodeState(node1, kvtierv1.NodeState_NODE_STATE_DOWN)))
	f.mustApply(OK, atMillis(9000, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 13})))

	// A takeover must be based on that last append, and wait rejoinMillis after it.
	f.mustApply(Stale, atMillis(9001, takeOver(node2, epoch1, position{sequence: 1, blocks: 10})))
	f.mustApply(OwnerAlive, atMillis(9002, takeOver(node2, epoch1, position{sequence: 2, blocks: 13})))
	f.mustApply(OwnerAlive, atMillis(9000+rejoinMillis-1, takeOver(node2, epoch1, position{sequence: 2, blocks: 13})))
	f.mustApply(OK, atMillis(9000+rejoinMillis, takeOver(node2, epoch1, position{sequence: 2, blocks: 13})))
}

// After a recovery, no command of an earlier epoch is accepted, including epochs that only the lost
// voters knew.
func TestRecoveryFencesEarlierEpochs(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 5}))
	f.mustApply(OK, prepareCommand(node1, epoch1, migration1, node2))
	f.mustApply(OK, freezeCommand(node1, epoch1, migration1))

	// The recovery interrupts a frozen migration.
	epoch := f.s.Recover("test", 9, time.Time{})
	f.mustApply(Stale, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 6}))
	f.mustApply(Stale, commitCommand(node1, epoch1, migration1))
	f.mustApply(Stale, appendBlocks(node2, 1000, position{sequence: 1, blocks: 6}))
	f.mustApply(
		Invalid,
		appendBlocks(node1, epoch, position{sequence: 1, blocks: 4}),
	) // would shorten the chain of 5 blocks
	f.mustApply(
		OK,
		appendBlocks(node1, epoch, position{sequence: 1, blocks: 6}),
	) // the session is no longer frozen

	// A new session also starts above the fence, because the lost voters may have known its name.
	openNew := f.openSession(node2)
	openNew.GetSession().Session = "known only to the lost voters"
	f.mustApply(OK, openNew)
	if rec, _ := f.s.Session(openNew.GetSession().GetSession()); rec.GetEpoch() <= epoch {
		t.Errorf("a new session has epoch %d, the fence is %d", rec.GetEpoch(), epoch)
	}
}

// An expiry deletes a session only if the session was not used after the leader chose it.
func TestSessionsExpire(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(node1))
	record, _ := f.s.Session("s")
	expire := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_ExpireSessions{
		ExpireSessions: &kvtierv1.ExpireSessions{
			Sessions:   []string{"s", "missing"},
			UsedUnixMs: []int64{record.GetUsedUnixMs(), 0},
		},
	}}

	used := appendBlocks(node1, epoch1, position{sequence: 1, blocks: 1})
	used.NowUnixMs = 100
	f.mustApply(OK, used)
	f.mustApply(OK, expire)
	if f.s.Sessions() != 1 {
		t.Fatal("a session that was used in the meantime was expired")
	}

	expire.GetExpireSessions().UsedUnixMs[0] = 100
	f.mustApply(OK, expire)
	if f.s.Sessions() != 0 {
		t.Error("an expired session still exists")
	}
}

// The directory checks a change of namespace itself, because the proposer's replica may be out of date.
func TestChangeOfNamespaceIsChecked(t *testing.T) {
	f := newSessionFixture(t)
	variant := func(edit func(*paging.Namespace)) paging.NamespaceID {
		encoded, _ := f.s.Namespace(f.ns)
		ns, err := paging.DecodeNamespace(encoded)
		if err != nil {
			t.Fatal(err)
		}
		edit(ns)
		f.mustApply(OK, PutNamespaceCommand(ns))
		return ns.ID()
	}
	salted := variant(func(ns *paging.Namespace) { ns.Salt = []byte("new") })
	otherModel := variant(func(ns *paging.Namespace) { ns.Layout.Model = "other" })
	otherTenant := variant(func(ns *paging.Namespace) { ns.Tenant = "other" })

	apply := func(want Result, c *kvtierv1.DirectoryCommand, nowMillis int64) {
		t.Helper()
		c.GetSession().Session = "t/s"
		c.NowUnixMs = nowMillis
		f.mustApply(want, c)
	}
	change := func(epoch uint64, to []byte) *kvtierv1.DirectoryCommand {
		return sessionCommand(node2, epoch, &kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_ChangeNamespace{
			ChangeNamespace: &kvtierv1.ChangeNamespace{NamespaceId: to},
		}})
	}

	apply(Unknown, change(epoch1, salted[:]), 1)
	apply(OK, f.openSession(node1), 1)
	apply(OK, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 5}), 1)
	apply(Invalid, change(epoch1, salted[:5]), 1)
	apply(Invalid, change(epoch1, f.ns[:]), 1)
	apply(Invalid, change(epoch1, otherModel[:]), 1)
	apply(Invalid, change(epoch1, otherTenant[:]), 1)
	apply(Unknown, change(epoch1, make([]byte, len(salted))), 1)
	apply(Stale, change(epoch2, salted[:]), 1)
	apply(OK, prepareCommand(node1, epoch1, migration1, node2), 1)
	apply(Frozen, change(epoch1, salted[:]), 1)
	apply(OK, abortCommand(node1, epoch1, migration1), 1)

	apply(OK, change(epoch1, salted[:]), 1000)
	apply(Stale, appendBlocks(node1, epoch1, position{sequence: 2, blocks: 6}), 1000)
	if blocks := f.s.SessionBlocks("t"); blocks != 0 {
		t.Errorf("the tenant is charged for %d blocks of the old chain", blocks)
	}

	f.s = snapshotAndRestore(t, f.s)
	apply(Full, change(epoch3, f.ns[:]), 60_999)
	apply(OK, change(epoch3, f.ns[:]), 61_000)
}

// No takeover makes the pin of a drain or a rebalance permanent.
func TestTakeoverKeepsTheEndOfAPin(t *testing.T) {
	const pinnedUntil = 1 + planPinMillis // the fixture's clock stays at 1
	for name, test := range map[string]struct {
		isCommitted bool // the plan's migration from node1 to node2
		newOwner    byte
		isPinned    bool
	}{
		"by the migration's target":  {newOwner: node2, isPinned: true},
		"by the owner's replacement": {isCommitted: true, newOwner: node4, isPinned: true},
		"by another node":            {isCommitted: true, newOwner: node3},
	} {
		t.Run(name, func(t *testing.T) {
			f := newSessionFixture(t)
			f.mustApply(OK, f.openSession(node1))
			prepare := prepareCommand(node1, epoch1, migration1, node2)
			prepare.GetSession().GetPrepare().Pin = true
			f.mustApply(OK, prepare)
			if test.isCommitted {
				f.mustApply(OK, freezeCommand(node1, epoch1, migration1))
				f.mustApply(OK, commitCommand(node1, epoch1, migration1))
			}
			f.s = snapshotAndRestore(t, f.s)

			rec, _ := f.s.Session("s")
			owner := rec.GetOwner()[0]
			f.mustApply(OK, setNodeState(owner, kvtierv1.NodeState_NODE_STATE_DOWN))
			f.s.nodes[ids.NodeID{owner}].Successor = ids.NodeID{node4}
			takeOver := &kvtierv1.SessionCommand_TakeOver{TakeOver: &kvtierv1.TakeOver{}}
			f.mustApply(OK, sessionCommand(test.newOwner, rec.GetEpoch(), &kvtierv1.SessionCommand{Change: takeOver}))

			rec, _ = f.s.Session("s")
			if IsPinned(rec, pinnedUntil-1) != test.isPinned || IsPinned(rec, pinnedUntil) {
				t.Errorf("got %v; want pinned = %v before %d, and no pin afterwards", rec, test.isPinned, pinnedUntil)
			}
		})
	}
}

// A record takes at most 400 bytes, plus the migration fields.
func TestSessionRecordIsSmall(t *testing.T) {
	record := &Session{
		Session:      string(bytes.Repeat([]byte{'s'}, MaxSessionBytes)),
		NamespaceId:  make([]byte, 32),
		Owner:        make([]byte, 16),
		Epoch:        1 << 20,
		Sequence:     1 << 30,
		State:        frozen,
		Chain:        chainOf(1<<20, 1),
		Retention:    &kvtierv1.RetainSession{TtlMs: 1 << 40},
		UsedUnixMs:   1 << 41,
		Migration:    make([]byte, 16),
		Target:       make([]byte, 16),
		Backup:       make([]byte, 16),
		OpenedUnixMs: 1 << 41,
		Migrations:   1000,
	}

	if n := proto.Size(record); n > 400 {
		t.Errorf("got a record of %d bytes, want at most 400", n)
	}

	// Add the fields of a migration whose requester and timeout exceed their limits.
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(node1))
	request := prepareCommand(node1, epoch1, migration1, node2)
	p := request.GetSession().GetPrepare()
	p.Requester = strings.Repeat("m", 200)
	p.BytesPerSecond = 1 << 40
	p.Tier = kvtierv1.Tier_TIER_HBM
	p.TimeoutMs = 1 << 62
	request.NowUnixMs = 1 << 41
	f.mustApply(OK, request)
	migrating, _ := f.s.Session("s")
	record.MigrationRequester = migrating.GetMigrationRequester()
	record.MigrationBytesPerSecond = migrating.GetMigrationBytesPerSecond()
	record.MigrationTier = migrating.GetMigrationTier()
	record.MigrationDeadlineUnixMs = migrating.GetMigrationDeadlineUnixMs()
	n := proto.Size(record)
	if n > 490 || len(record.GetMigrationRequester()) != maxRequesterBytes ||
		record.GetMigrationDeadlineUnixMs() != 1<<41+maxMigrationMillis {
		t.Errorf("got %d bytes with a requester of %d; want at most 490, and a capped requester and deadline",
			n, len(record.GetMigrationRequester()))
	}
}

// Under random commands, the epoch increases by one exactly when the owner changes, only the owner
// appends, and snapshots preserve the state.
func TestRandomSessionCommands(t *testing.T) {
	const seed = 1
	rng := rand.New(rand.NewPCG(seed, 0))
	fixture := newSessionFixture(t)
	results := map[Result]int{}
	for i := range 60_000 {
		// Choose arguments close to the session's current values, so that many commands succeed.
		name := fmt.Sprint("s", rng.IntN(5))
		before, existed := fixture.s.Session(name)
		epoch := uint64(1)
		sequence := uint64(1)
		blocks := uint64(0)
		node := byte(1 + rng.IntN(4))
		if existed {
			epoch = max(1, before.GetEpoch()+uint64(rng.IntN(3))-1)
			sequence = before.GetSequence() + uint64(rng.IntN(3))
			blocks = before.GetChain().GetBlocks() + uint64(rng.IntN(3))
			if rng.IntN(3) > 0 {
				node = before.GetOwner()[0]
			}
		}

		migration := byte(1 + rng.IntN(3))
		var cmd *kvtierv1.DirectoryCommand
		switch rng.IntN(12) {
		case 0:
			cmd = fixture.openSession(node)
		case 1, 2, 3:
			cmd = appendBlocks(node, epoch, position{sequence: sequence, blocks: blocks})
		case 4, 5:
			cmd = prepareCommand(node, epoch, migration, byte(1+rng.IntN(4)))
		case 6:
			cmd = freezeCommand(node, epoch, migration)
		case 7, 8:
			cmd = commitCommand(node, epoch, migration)
		case 9:
			cmd = abortCommand(node, epoch, migration)
		case 10:
			cmd = takeOver(node, epoch, position{
				sequence: sequence - min(sequence, uint64(rng.IntN(2))),
				blocks:   blocks - min(blocks, uint64(rng.IntN(2))),
			})
		case 11:
			cmd = setNodeState(byte(1+rng.IntN(4)),
				[]kvtierv1.NodeState{kvtierv1.NodeState_NODE_STATE_UP, kvtierv1.NodeState_NODE_STATE_DOWN}[rng.IntN(2)])
		}

		if command := cmd.GetSession(); command != nil {
			command.Session = name
		}

		got, err := fixture.s.Apply(cmd)
		if err != nil {
			t.Fatal(err)
		}

		results[got]++
		after, exists := fixture.s.Session(name)
		switch {
		case existed && !exists:
			t.Fatalf("seed %d, step %d: session deleted by %v", seed, i, cmd)
		case !existed || before == after: // nothing to compare
		case got != OK:
			t.Fatalf("seed %d, step %d: changed by %v, which returned %v", seed, i, cmd, got)
		case !isLegalTransition(before, after, cmd.GetSession().GetNode()):
			t.Fatalf("seed %d, step %d: %v became %v by %v", seed, i, before, after, cmd)
		}

		if i%5000 == 0 {
			fixture.checkSnapshotIsPointInTime()
		}
	}

	// The run must have exercised every result.
	for _, want := range []Result{OK, Stale, Gap, Unknown, Frozen, NotOwner, OwnerAlive, Full, Invalid} {
		if results[want] == 0 {
			t.Errorf("no command returned %v: %v", want, results)
		}
	}
}

// isLegalTransition reports whether a command from sender may change a session from before to after.
func isLegalTransition(before, after *Session, sender []byte) bool {
	sameOwner := bytes.Equal(before.GetOwner(), after.GetOwner())
	sameEpoch := before.GetEpoch() == after.GetEpoch()
	if sameOwner != sameEpoch || after.GetEpoch() > before.GetEpoch()+1 {
		return false
	}

	appended := sameEpoch && after.GetSequence() != before.GetSequence()
	if !appended {
		return true
	}
	inSequence := after.GetSequence() == before.GetSequence()+1
	return inSequence && before.GetState() != frozen && bytes.Equal(sender, before.GetOwner())
}

// checkSnapshotIsPointInTime checks that a snapshot restores the state at the moment it was taken,
// and continues with the restored state.
func (f *sessionFixture) checkSnapshotIsPointInTime() {
	f.t.Helper()
	var b bytes.Buffer
	snap := f.s.Snapshot()
	hash := f.s.Hash()
	checkpoint := f.s.Checkpoint()

	// This session is opened after the snapshot was taken, so it must not appear in it.
	openLater := f.openSession(node1)
	openLater.GetSession().Session = "while-it-is-written"
	f.mustApply(OK, openLater)
	if err := snap.Write(&b); err != nil {
		f.t.Fatal(err)
	}

	s, err := Restore(&b, 1000)
	if err != nil {
		f.t.Fatal(err)
	}
	if s.Hash() != hash {
		f.t.Fatal("the restored state differs")
	}
	if digestOf(f.t, checkpoint) != digestOf(f.t, s.Checkpoint()) {
		f.t.Fatal("the restored state has another digest")
	}
	f.s = s
}

// All replicas use the leader's claim budget, whatever their own configuration.
func TestReplicasUseLeadersClaimBudget(t *testing.T) {
	small, large := New(2), New(1000)
	for _, s := range []*State{small, large} {
		if r, err := s.Apply(joinNode(node1, incarnation1)); r != OK || err != nil {
			t.Fatal(r, err)
		}

		var changes []byte
		for i := range byte(10) {
			changes = AppendChange(changes, ids.BlockKey{i}, runs.Claim{Parts: paging.PartsOf(0)})
		}

		r, err := s.Apply(&kvtierv1.DirectoryCommand{MaxClaims: 5, Command: &kvtierv1.DirectoryCommand_ClaimBatch{
			ClaimBatch: &kvtierv1.ClaimBatch{Node: nodeID(node1), Incarnation: 1, Sequence: 1, Changes: changes}}})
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
		t.Errorf("the leader's budget of 5 did not survive a snapshot (error: %v)", err)
	}
}

// A reused name gets a higher epoch, also after a snapshot.
func TestReusedNameGetsHigherEpoch(t *testing.T) {
	f := newSessionFixture(t)
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, prepareCommand(node1, epoch1, migration1, node2))
	f.mustApply(OK, freezeCommand(node1, epoch1, migration1))
	f.mustApply(OK, commitCommand(node1, epoch1, migration1))
	f.mustApply(OK, closeSession(node1, epoch2, &kvtierv1.CloseSession{Forced: true}))
	var b bytes.Buffer
	if err := f.s.Snapshot().Write(&b); err != nil {
		t.Fatal(err)
	}

	restored, err := Restore(&b, 1000)
	if err != nil {
		t.Fatal(err)
	}

	// The session was closed at epoch 2. The target of an unfinished migration could have stored
	// hashes under epoch 3, so the new session skips that epoch too.
	for _, s := range []*State{f.s, restored} {
		f.s = s
		f.mustApply(OK, f.openSession(node1))
		if record, _ := s.Session("s"); record.GetEpoch() != 4 {
			t.Errorf("epoch %d, want 4: a migration of the closed session could have used epoch 3", record.GetEpoch())
		}
		f.mustApply(Stale, appendBlocks(node1, epoch1, position{sequence: 1, blocks: 1}))
		f.mustApply(OK, appendBlocks(node1, epoch4, position{sequence: 1, blocks: 1}))
	}
}

// The audit log names a migration's requester or its plan's author, also across a snapshot. An
// aborted migration's requester is cleared, and an engine's own close is not audited.
func TestAuditNamesRequester(t *testing.T) {
	f := newSessionFixture(t)
	checkLastAudit := func(want string) {
		t.Helper()
		var got string
		f.s.Audit(func(r *AuditRecord) { got = r.GetRequester() + ": " + r.GetAction() + " " + r.GetOutcome() })
		if got != want {
			t.Errorf("last audit record: got %q, want %q", got, want)
		}
	}

	requestedBy := func(requester string, c *kvtierv1.DirectoryCommand) *kvtierv1.DirectoryCommand {
		c.GetSession().GetPrepare().Requester = requester
		return c
	}

	nodeName := func(i byte) string { return f.s.nodeDisplayName(nodeID(i)) }

	// The requester survives a snapshot taken during the migration.
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, requestedBy("maria", prepareCommand(node1, epoch1, migration1, node2)))
	var b bytes.Buffer
	if err := f.s.Snapshot().Write(&b); err != nil {
		t.Fatal(err)
	}

	var err error
	if f.s, err = Restore(&b, 1000); err != nil {
		t.Fatal(err)
	}

	f.mustApply(OK, freezeCommand(node1, epoch1, migration1))
	f.mustApply(OK, commitCommand(node1, epoch1, migration1))
	checkLastAudit("maria: session moved from " + nodeName(node1) + " to " + nodeName(node2) + ", epoch 2")

	// A migration without a requester does not inherit that of an aborted one.
	f.mustApply(OK, requestedBy("maria", prepareCommand(node2, epoch2, migration2, node3)))
	f.mustApply(OK, abortCommand(node2, epoch2, migration2))
	f.mustApply(OK, prepareCommand(node2, epoch2, migration3, node3))
	f.mustApply(OK, freezeCommand(node2, epoch2, migration3))
	f.mustApply(OK, commitCommand(node2, epoch2, migration3))
	checkLastAudit("cluster: session moved from " + nodeName(node2) + " to " + nodeName(node3) + ", epoch 3")

	// Two plans list this session. The record names the drain, whose step matches the migration.
	f.mustApply(OK, startDrain(plan9, node3, moveStep("s", node3, node4)))
	f.mustApply(OK, startRebalance(plan5, moveStep("s", node1, node2), moveStep("other", node3, node4)))
	f.mustApply(OK, prepareCommand(node3, epoch3, migration4, node4))
	f.mustApply(OK, freezeCommand(node3, epoch3, migration4))
	f.mustApply(OK, commitCommand(node3, epoch3, migration4))
	checkLastAudit("operator: session moved from " + nodeName(node3) + " to " + nodeName(node4) +
		", epoch 4, drain of " + nodeName(node3))

	// A takeover names its requester.
	f.mustApply(OK, setNodeState(node4, kvtierv1.NodeState_NODE_STATE_DOWN))
	takeover := takeOver(node1, epoch4, position{sequence: 0, blocks: 0})
	takeover.GetSession().GetTakeOver().Requester = "engine of tenant t"
	f.mustApply(OK, takeover)
	checkLastAudit(
		"engine of tenant t: session taken over from " + nodeName(node4) + " to " + nodeName(node1) + ", epoch 5",
	)

	forceClose := func(epoch uint64, requester string) *kvtierv1.DirectoryCommand {
		return closeSession(node2, epoch, &kvtierv1.CloseSession{Forced: true, Requester: requester})
	}

	// A forced close is audited only if it deletes the session and has a requester.
	f.mustApply(OK, forceClose(5, "maria"))
	checkLastAudit("maria: session closed by force owner " + nodeName(node1) + ", epoch 5")
	f.mustApply(OK, forceClose(5, "paul")) // already closed
	f.mustApply(OK, f.openSession(node1))
	f.mustApply(OK, forceClose(7, ""))
	checkLastAudit("maria: session closed by force owner " + nodeName(node1) + ", epoch 5")
}
