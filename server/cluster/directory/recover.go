package directory

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"
	walfs "github.com/hashicorp/raft-wal/fs"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/config"
)

// Recovery describes the state that a recovered cluster starts with.
type Recovery struct {
	LastIndex  uint64    // index of the last log entry that is kept, committed or not
	LastTerm   uint64    // term of that entry
	LastChange time.Time // the directory's clock at that entry
	Epoch      uint64    // the ownership epoch of every session after the recovery
	Sessions   int
	Claims     int64
	Nodes      []dirstate.Node
}

// PlanRecovery returns what Recover would do, and changes nothing. It returns paging.ErrNotFound if
// the replica is empty and paging.ErrCorrupt if it is damaged.
func PlanRecovery(dir string, node ids.NodeID) (*Recovery, error) {
	stores, err := raftstore.OpenReadOnly(walfs.New(), dir)
	if err != nil {
		return nil, err
	}
	return recoverStores(stores, node, "dry run")
}

// Recover makes the stopped replica in dir the only voter of its cluster. It keeps the whole log
// and fences all earlier session epochs. requester is recorded in the audit log.
//
// The caller must have given the node a new cluster ID, because this forks the Raft history. After
// a crash, Recover can be run again. It fails like PlanRecovery.
func Recover(dir string, node ids.NodeID, requester string) (*Recovery, error) {
	stores, err := raftstore.Open(dir)
	if err != nil {
		return nil, err
	}
	result, err := recoverStores(stores, node, requester)
	if err != nil {
		return nil, err
	}

	// This replica's history is the cluster's from now on.
	if err := os.RemoveAll(filepath.Join(dir, divergenceFile)); err != nil {
		return nil, err
	}
	return result, atomicfile.Sync(dir)
}

// recoverStores runs raft.RecoverCluster and closes the stores.
func recoverStores(stores *raftstore.Stores, node ids.NodeID, requester string) (_ *Recovery, err error) {
	defer func() { err = errors.Join(err, stores.Close()) }()

	result := &Recovery{}
	if result.LastIndex, result.LastTerm, err = lastPosition(stores); err != nil {
		return nil, err
	}
	if result.LastIndex == 0 {
		return nil, fmt.Errorf("the Raft log is empty: %w", paging.ErrNotFound)
	}
	id, err := loadReplicaID(node, stores.Stable)
	if err != nil {
		return nil, err
	}

	// An entry that cannot be applied stops the state machine, whose Snapshot then fails.
	machine := newFSM(config.DefaultMaxClaims, func(error) {}, func() {}, newSessionFeed())
	fencing := fencingFSM{fsm: machine, requester: requester, result: result}
	snapshots := monitoredSnapshots{SnapshotStore: stores.Snapshots, fsm: machine, progress: new(openProgress)}
	conf := raft.DefaultConfig()
	conf.LocalID = id.raftID()
	conf.LogLevel = "off"
	_, transport := raft.NewInmemTransport("") // only encodes addresses

	// RecoverCluster replays the log, writes a snapshot and replaces the configuration with this
	// node as the only voter.
	err = raft.RecoverCluster(conf, fencing, stores.Log, stores.Stable, snapshots, transport, id.asOnlyVoter())
	if machine.restoreErr != nil {
		return nil, machine.restoreErr
	}
	if err != nil {
		return nil, err
	}
	return result, nil
}

// lastPosition returns the index and term of the last entry in the log or the snapshot.
func lastPosition(stores *raftstore.Stores) (index, term uint64, err error) {
	snapshots, err := stores.Snapshots.List()
	if err != nil {
		return 0, 0, err
	}
	if len(snapshots) > 0 {
		index, term = snapshots[0].Index, snapshots[0].Term
	}

	last, err := stores.Log.LastIndex()
	if err != nil || last <= index {
		return index, term, err
	}
	var entry raft.Log
	err = stores.Log.GetLog(last, &entry)
	return last, entry.Term, err
}

// fencingFSM is the state machine that raft.RecoverCluster replays the log into. Just before the
// final snapshot, it raises every session's epoch, which fences off commands from before the
// recovery.
type fencingFSM struct {
	*fsm
	requester string
	result    *Recovery
}

// Snapshot implements raft.FSM.
func (f fencingFSM) Snapshot() (raft.FSMSnapshot, error) {
	f.mu.Lock()
	state := f.mu.state
	f.result.Epoch = state.Recover(f.requester, f.result.LastIndex, time.Now())
	f.result.LastChange = time.UnixMilli(state.NowMillis())
	f.result.Sessions = state.Sessions()
	f.result.Claims = state.Claims()
	f.result.Nodes = state.Nodes()
	f.mu.Unlock()
	return f.fsm.Snapshot()
}
