package directory

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

func TestProofOfDivergence(t *testing.T) {
	t.Parallel()
	log := raft.NewInmemStore()
	for i, term := range []uint64{2, 2, 4, 4, 4} { // at the indexes 10 to 14
		if err := log.StoreLog(&raft.Log{Index: 10 + uint64(i), Term: term}); err != nil {
			t.Fatal(err)
		}
	}

	applied := entryID{13, 4}
	for name, test := range map[string]struct {
		last, base entryID
		entries    []*raft.Log
		isProof    bool
	}{
		"new replica":             {entryID{}, entryID{12, 9}, nil, false},
		"far behind":              {applied, entryID{900, 7}, nil, false},
		"repeated entry":          {applied, entryID{11, 2}, []*raft.Log{{Index: 12, Term: 4}}, false},
		"uncommitted entry":       {applied, applied, []*raft.Log{{Index: 14, Term: 5}}, false},
		"compacted entry":         {applied, entryID{5, 1}, nil, false},
		"log before a snapshot":   {entryID{50, 6}, entryID{14, 5}, nil, false},
		"later term":              {applied, entryID{13, 5}, nil, true},
		"earlier term":            {applied, entryID{12, 3}, nil, true},
		"later term, compacted":   {applied, entryID{5, 5}, nil, true},
		"earlier term, ahead":     {applied, entryID{900, 3}, nil, true},
		"conflict within a batch": {applied, entryID{10, 2}, []*raft.Log{{Index: 11, Term: 3}}, true},
		"reused term":             {applied, entryID{12, 4}, []*raft.Log{{Index: 13, Term: 4, Data: []byte{1}}}, true},
	} {
		proof := committedHistory{last: test.last, log: log}.disprove(test.base, test.entries)
		if (proof != "") != test.isProof {
			t.Errorf("%s: got the proof %q, want one: %v", name, proof, test.isProof)
		}
	}
}

// backUp copies the disk of a stopped node that has no snapshot.
func (s *testDisk) backUp(t *testing.T) *testDisk {
	t.Helper()
	backup := newTestDisk()
	last, err := s.LastIndex()
	for index := uint64(1); index <= last; index++ {
		var entry raft.Log
		err = errors.Join(err, s.GetLog(index, &entry), backup.StoreLog(&entry))
	}
	for _, key := range []string{instanceKey, "CurrentTerm"} {
		value, readErr := s.GetUint64([]byte(key))
		err = errors.Join(err, readErr, backup.SetUint64([]byte(key), value))
	}
	if err != nil {
		t.Fatal(err)
	}
	return backup
}

// compactAll takes a snapshot and deletes the log before it.
func (tc *testCluster) compactAll(t *testing.T, id ids.NodeID) {
	t.Helper()
	r := tc.node(id).current.Load()
	applied := r.fsm.index.Load()
	if err := errors.Join(r.raft.Snapshot().Error(), r.stores.Log.DeleteRange(1, applied-1)); err != nil {
		t.Fatal(err)
	}
}

// volumeRestore says how an intact replica meets a voter that was restored from a backup.
type volumeRestore struct {
	lostTerms       int // with one, the restored voter uses the same term again
	isRestarted     bool
	isCompacted     bool
	hasNewSnapshot  bool // the voter has compacted its new history
	hasLongerNewLog bool
}

func TestReplicaKeepsWhatARestoredVoterHasLost(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]volumeRestore{
		"earlier term":         {lostTerms: 3},
		"restarted":            {lostTerms: 2, isRestarted: true},
		"compacted":            {lostTerms: 2, isCompacted: true, isRestarted: true},
		"snapshot":             {lostTerms: 2, hasNewSnapshot: true},
		"longer log":           {lostTerms: 2, hasLongerNewLog: true},
		"same term":            {lostTerms: 1},
		"same term, compacted": {lostTerms: 1, isCompacted: true, isRestarted: true},
		"same term, snapshot":  {lostTerms: 1, hasNewSnapshot: true},
	} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, test.run) })
	}
}

func (test volumeRestore) run(t *testing.T) {
	tc, voter, intact := newCluster(t, 2), statetest.NodeID(1), statetest.NodeID(2)
	commit := func(entries int) {
		for range entries {
			tc.propose(t, voter, tickCommand(false), 10*time.Second)
		}
	}
	tc.propose(t, voter, statetest.Join(intact, 1, "intact"), 10*time.Second)
	tc.awaitSameState(t, 10*time.Second)
	tc.kill(t, voter)
	backup := tc.disk(voter).backUp(t)

	for range test.lostTerms {
		tc.start(t, voter, joinExisting)
		commit(50)
		time.Sleep(time.Second)
		tc.kill(t, voter)
	}
	if test.isCompacted {
		tc.compactAll(t, intact)
	}
	if test.isRestarted {
		tc.kill(t, intact)
		tc.start(t, intact, joinExisting)
	}
	position := func() entryID {
		index, term, err := lastPosition(tc.node(intact).current.Load().stores)
		if err != nil {
			t.Fatal(err)
		}
		return entryID{index, term}
	}
	before := position()

	tc.setLinkDown(voter, intact, true)
	backup.writeDelay = 5 * time.Millisecond // so that a new leader sends a request before its first entry
	tc.nodes[voter].disk = backup
	tc.start(t, voter, joinExisting)
	commit(5)
	if test.hasLongerNewLog {
		commit(200)
	}
	if test.hasNewSnapshot {
		tc.compactAll(t, voter)
	}
	tc.setLinkDown(voter, intact, false)
	hasDiverged := func() bool { return errors.Is(tc.node(intact).Err(), ErrDiverged) }
	testutil.EventuallyWithin(t, 20*time.Second, "the replica to stop", hasDiverged)

	tc.kill(t, voter)
	tc.kill(t, intact)
	tc.start(t, intact, joinExisting)
	if after := position(); !hasDiverged() || after != before {
		t.Errorf("after a restart, the error is %v, and the log ends at %v instead of %v",
			tc.node(intact).Err(), after, before)
	}
}

// Requests that a rightful leader can cause neither stop a replica nor take it back.
func TestOutdatedRequestsAreNoDivergence(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		tc, leader, spare := newClusterWithSpare(t)
		transport, term := tc.node(leader).current.Load().transport, tc.node(leader).Term()
		to := tc.node(spare).current.Load().id.raftID()
		header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}

		deposed := &raft.AppendEntriesRequest{RPCHeader: header, Term: term - 1, PrevLogEntry: 4, PrevLogTerm: term - 1}
		err := transport.AppendEntries(to, raft.ServerAddress(to), deposed, &raft.AppendEntriesResponse{})
		if err != nil {
			t.Errorf("the request of a deposed leader: %v", err)
		}

		var response raft.InstallSnapshotResponse
		repeated := &raft.InstallSnapshotRequest{Term: term, LastLogIndex: 4, LastLogTerm: term, Size: 1}
		err = transport.InstallSnapshot(to, raft.ServerAddress(to), repeated, &response, bytes.NewReader([]byte{0}))
		if err != nil || response.Success || response.Term <= term {
			t.Errorf("an old snapshot: got %+v, %v; want a refusal with a later term", response, err)
		}
		if err := tc.node(spare).Barrier(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
