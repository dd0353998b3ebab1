package directory

import (
	"errors"
	"io"
	"strconv"

	"github.com/hashicorp/raft"
)

// This file adds the rules of the Raft paper (figures 2 and 13) that a follower in hashicorp/raft v1.8 lacks. They
// matter when a request arrives late or twice, or meets entries of a deposed leader:
//
//  1. A request commits nothing beyond its own last entry.
//  2. An append may follow the last entry of the follower's snapshot.
//  3. An append never stores entries that the snapshot has replaced.
//  4. A snapshot that the log covers succeeds, and is not installed.
//  5. A snapshot that is no newer than the follower's own is not installed either.
//  6. Entries that conflict with a snapshot are deleted before it is installed.
//
// The rules run in receiveLoop, so no other request changes the log between their steps. Each step leaves a valid Raft
// state, so a crash or an election may come between any two.

// logTruncation marks a batch that logCache does not store; see truncateLog.
const logTruncation raft.LogType = 255

var errSnapshotRefused = errors.New("the snapshot would take this replica back, or leave it a log that conflicts")

// applyLogRules reports whether it has answered a request. Raft must then not see the request.
func (r *replica) applyLogRules(rpc raft.RPC) (isAnswered bool) {
	switch request := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		rpc.Respond(r.appendEntries(*request))
		return true

	case *raft.InstallSnapshotRequest:
		response, err := r.prepareForSnapshot(request)
		if mayInstall := response == nil && err == nil; mayInstall {
			return false
		}
		_, _ = io.Copy(io.Discard, rpc.Reader) // the leader reads the response only after it has sent everything
		rpc.Respond(response, err)
		return true
	}
	return false
}

// appendEntries passes a request to Raft, and returns the response.
func (r *replica) appendEntries(request raft.AppendEntriesRequest) (*raft.AppendEntriesResponse, error) {
	// Raft would commit up to the end of its own log, which may differ from the leader's after this request's entries.
	request.LeaderCommitIndex = min(request.LeaderCommitIndex, request.PrevLogEntry+uint64(len(request.Entries)))

	// Raft checks nothing about a request that starts at the first entry. It would store those entries in a log that a
	// snapshot has emptied, and return to their configuration. So make it look the first entry up.
	startsAtFirstEntry := request.PrevLogEntry == 0 && len(request.Entries) > 0
	if startsAtFirstEntry && r.snapshotEnd().index > 0 {
		first := request.Entries[0]
		request.PrevLogEntry, request.PrevLogTerm, request.Entries = first.Index, first.Term, request.Entries[1:]
	}

	response, err := r.transport.askRaft(&request)
	if err != nil || response.Success {
		return response, err
	}

	// Once the log continues after a snapshot, Raft no longer recognizes the snapshot's last entry. That entry matches,
	// so repeat the request without the check.
	if previous := (entryID{request.PrevLogEntry, request.PrevLogTerm}); previous == r.snapshotEnd() {
		request.PrevLogEntry, request.PrevLogTerm = 0, 0
		return r.transport.askRaft(&request)
	}
	return response, nil
}

// prepareForSnapshot returns neither a response nor an error if Raft may install the snapshot. Raft then deletes the
// whole log but remembers its end, which is harmless only if the log ends before the snapshot does.
func (r *replica) prepareForSnapshot(request *raft.InstallSnapshotRequest) (*raft.InstallSnapshotResponse, error) {
	// An empty append at the snapshot's position makes Raft itself check the sender's term, and compare the logs.
	probe := raft.AppendEntriesRequest{
		RPCHeader: request.RPCHeader, Term: request.Term,
		PrevLogEntry: request.LastLogIndex, PrevLogTerm: request.LastLogTerm,
	}
	answer, err := r.appendEntries(probe)

	switch {
	case err != nil:
		return nil, err
	case answer.Success || answer.Term > request.Term: // the log covers the snapshot, or the sender is deposed
		return &raft.InstallSnapshotResponse{Term: answer.Term, Success: answer.Success}, nil
	case answer.LastLog < request.LastLogIndex: // the usual case: the replica is behind
		return nil, nil
	}
	return nil, r.truncateLog(probe)
}

// truncateLog deletes the log's entries from the one at which probe has found a conflict. None of those
// entries is committed. The function returns errSnapshotRefused if it has deleted nothing, for example
// because the replica's own snapshot covers that entry, so that nothing proves a conflict.
//
// A follower may have entries of a deposed leader that reach beyond the snapshot that it is about to
// install. The library, hashicorp/raft, would delete the whole log, but would go on believing that the
// log ends where it used to. The follower would then vote and answer appends on the basis of entries
// that it does not have. The invariant is that the library installs a snapshot only if the log ends
// before the snapshot does.
//
// The obvious fix is to call DeleteRange on the log store. That fails in the same way, because the
// library caches the index and term of its last entry, and has no call that changes them. Only its
// handler for appends both deletes entries and updates that cache. So this function sends the local
// Raft instance a made-up append with two entries. The first has the index and the term of the last
// entry in the leader's snapshot. That conflicts with the follower's entry, and so makes the library
// delete everything from that index on. The second is the last entry that stays, which the library
// remembers as the new end of its log, since it is the last in the request. Both have the type
// logTruncation, for which logCache.StoreLogs stores nothing.
func (r *replica) truncateLog(probe raft.AppendEntriesRequest) error {
	snapshot := r.snapshotEnd()
	if snapshot.index >= probe.PrevLogEntry {
		return errSnapshotRefused
	}

	kept := raft.Log{Index: snapshot.index, Term: snapshot.term}
	if index := probe.PrevLogEntry - 1; index > snapshot.index {
		err := r.stores.Log.GetLog(index, &kept)
		if errors.Is(err, raft.ErrLogNotFound) { // the log has just been compacted; the leader tries again
			return errSnapshotRefused
		}
		if err != nil {
			return r.disk.fail(err)
		}
	}

	_, err := r.transport.askRaft(&raft.AppendEntriesRequest{
		RPCHeader: probe.RPCHeader, Term: probe.Term,
		Entries: []*raft.Log{
			{Type: logTruncation, Index: probe.PrevLogEntry, Term: probe.PrevLogTerm},
			{Type: logTruncation, Index: kept.Index, Term: kept.Term},
		},
	})

	// The log is unchanged if a later term has begun, or if another version of the library rejects such a request.
	if err == nil && r.raft.LastIndex() >= probe.PrevLogEntry {
		return errSnapshotRefused
	}
	return err
}

// snapshotEnd returns the last entry in the snapshot that Raft uses, or the zero value.
func (r *replica) snapshotEnd() (end entryID) {
	stats := r.raft.Stats()
	end.index, _ = strconv.ParseUint(stats["last_snapshot_index"], 10, 64)
	end.term, _ = strconv.ParseUint(stats["last_snapshot_term"], 10, 64)
	return end
}

// askRaft passes a request to the local Raft instance, and returns its response.
func (t *raftTransport) askRaft(request *raft.AppendEntriesRequest) (*raft.AppendEntriesResponse, error) {
	responses := make(chan raft.RPCResponse, 1)
	select {
	case t.consumer <- raft.RPC{Command: request, RespChan: responses}:
	case <-t.done:
		return nil, errIsolated
	}

	select {
	case answer := <-responses:
		response, _ := answer.Response.(*raft.AppendEntriesResponse)
		return response, answer.Error
	case <-t.done:
		return nil, errIsolated
	}
}
