package directory

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
)

// This file keeps a replica from overwriting committed history.
//
// Raft assumes that a voter never forgets an entry. Voters whose volumes were restored from a backup have, and can
// elect a leader that lacks committed entries. Raft would make the intact replicas discard those too. So a replica
// compares each request with what it has applied, and stops for good if the two contradict each other. See ADR 47.

// Both of these end together with the log.
const (
	appliedKey     = "Applied"  // an entryID in the stable store; see replica.saveApplied
	divergenceFile = "diverged" // exists once the replica has diverged, and holds the proof as text
)

// saveAppliedInterval is how much a crash makes a replica forget of what it knew to be committed.
const saveAppliedInterval = 5 * time.Second

// ErrDiverged means that the replica has committed entries which its cluster has lost. It learns of no further purge,
// so its node must serve nothing.
var ErrDiverged = errors.New("the cluster has lost committed changes that this node has")

func divergenceError(proof string) error {
	return fmt.Errorf("%w (%s), as happens when voters' volumes are restored from a backup; this node keeps its files "+
		"and serves nothing; stop all nodes, and run \"kvtier cluster recover\" on one that reports this, not on a "+
		"restored one (see docs/runbooks/lost-quorum.md): %w", ErrDiverged, proof, paging.ErrUnavailable)
}

// SavedDivergence returns ErrDiverged if the replica in dir has diverged, and otherwise nil. Unlike Open, it is quick.
func SavedDivergence(dir string) error {
	path := filepath.Join(dir, divergenceFile)
	_, err := os.Lstat(path)
	if isMarked := dir != "" && err == nil; !isMarked {
		return nil
	}
	proof, _ := os.ReadFile(path) // the file counts even if its text is unreadable
	return divergenceError(string(proof))
}

// entryID identifies a log entry.
type entryID struct{ index, term uint64 }

func (e entryID) encode() []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, e.index), e.term)
}

// decodeEntryID returns the zero value if nothing was saved.
func decodeEntryID(b []byte) entryID {
	if len(b) != 16 {
		return entryID{}
	}
	return entryID{index: binary.LittleEndian.Uint64(b), term: binary.LittleEndian.Uint64(b[8:])}
}

// contradicts reports whether no log can have both entries. Terms never decrease along a log.
func (e entryID) contradicts(other entryID) bool {
	return (e.index <= other.index && e.term > other.term) || (e.index >= other.index && e.term < other.term)
}

// committedHistory is what a replica knows to be committed. Every later leader must have all of it.
type committedHistory struct {
	// last is the latest command that the replica has applied. Loading a snapshot does not change it.
	last entryID
	log  raft.LogStore
}

// entry returns a committed entry, if the log still has it.
func (h committedHistory) entry(index uint64) (entry raft.Log, ok bool) {
	if index > h.last.index {
		return entry, false
	}

	// A log that the leader's snapshot has replaced may end in entries that were never committed. Only one that leads
	// to the last applied entry is evidence.
	if err := h.log.GetLog(h.last.index, &entry); err != nil || entry.Term != h.last.term {
		return entry, false
	}
	err := h.log.GetLog(index, &entry)
	return entry, err == nil
}

// disprove returns the proof that a leader's log lacks committed entries, or "". That log has the entry base, followed
// by entries.
func (h committedHistory) disprove(base entryID, entries []*raft.Log) (proof string) {
	if proof := h.disproveTerm(base); proof != "" {
		return proof
	}
	for _, theirs := range entries {
		if proof := h.disproveTerm(entryID{theirs.Index, theirs.Term}); proof != "" {
			return proof
		}

		// Restored voters have forgotten their terms too, and may use one again.
		if own, ok := h.entry(theirs.Index); ok && !bytes.Equal(own.Data, theirs.Data) {
			return fmt.Sprintf("the leader has another entry at index %d of term %d", own.Index, own.Term)
		}
	}
	return ""
}

func (h committedHistory) disproveTerm(theirs entryID) (proof string) {
	own := h.last
	if theirs.index < own.index {
		if entry, ok := h.entry(theirs.index); ok {
			own = entryID{entry.Index, entry.Term}
		}
	}
	if !theirs.contradicts(own) {
		return ""
	}
	return fmt.Sprintf("the leader has term %d at index %d, but this replica has applied term %d at index %d",
		theirs.term, theirs.index, own.term, own.index)
}

// guardHistory answers a request that could overwrite committed entries, and reports whether it has
// done so. Raft must then not see the request.
//
// The invariant is that a replica never replaces an entry that it has applied. The obvious check is to
// refuse every request that starts before the last applied entry. But a healthy leader sends such
// requests all the time: after an election, after a lost response, and while it searches for the end of
// a follower's log. And a deposed leader may rightly lack what its successors have committed. Stopping
// is permanent, so the replica stops only on proof, and there are three outcomes:
//
//   - The request is from a current leader, and contradicts an applied entry in its term or its contents.
//     No correct leader can send that, so the replica has diverged, and stops for good.
//   - The request goes back to entries that the replica can no longer compare, because it has compacted
//     them or the request is a snapshot, and the leader has the same term as the last applied entry.
//     Restored voters may be using that term for a second time, but the request may also be an innocent
//     repetition. The replica answers with a higher term, which forces an election. A new leader that
//     has all the applied entries then continues after them. A new leader that lacks some writes an
//     entry of its new term in their place, which is the proof that the first outcome needs.
//   - Every other request goes to Raft.
func (d *Directory) guardHistory(r *replica, rpc raft.RPC) (isRefused bool) {
	var leaderTerm uint64
	var base entryID
	var entries []*raft.Log
	var stepDown any // a response that ends the leader's term
	switch request := rpc.Command.(type) {
	case *raft.AppendEntriesRequest:
		leaderTerm, base, entries = request.Term, entryID{request.PrevLogEntry, request.PrevLogTerm}, request.Entries
		stepDown = &raft.AppendEntriesResponse{Term: leaderTerm + 1}
	case *raft.InstallSnapshotRequest:
		leaderTerm, base = request.Term, entryID{request.LastLogIndex, request.LastLogTerm}
		stepDown = &raft.InstallSnapshotResponse{Term: leaderTerm + 1}
	}
	if base.index == 0 && len(entries) == 0 { // a heartbeat, or part of an election
		return false
	}

	// A deposed leader may lack what its successors have committed, and Raft rejects it anyway.
	history := committedHistory{last: *r.fsm.lastApplied.Load(), log: r.stores.Log}
	if leaderTerm < r.raft.CurrentTerm() {
		return false
	}
	if proof := history.disprove(base, entries); proof != "" {
		d.stopDiverged(proof)
		rpc.Respond(nil, ErrDiverged)
		return true
	}

	// Without proof, ask for an election if the leader goes back to entries that cannot be compared.
	goesBack := leaderTerm == history.last.term && base.index < history.last.index
	if !goesBack {
		return false
	}
	if isSnapshot := rpc.Reader != nil; isSnapshot {
		_, _ = io.Copy(io.Discard, rpc.Reader) // the leader reads the response only after it has sent everything
	} else if _, canCompare := history.entry(base.index + 1); canCompare {
		return false
	}
	d.log.Warn("asking for an election, because the leader would take this replica back behind what it has applied",
		"term", leaderTerm, "index", base.index, "applied_index", history.last.index)
	rpc.Respond(stepDown, nil)
	return true
}

// stopDiverged stops the replica until Recover has run on it, or its files are removed.
func (d *Directory) stopDiverged(proof string) {
	d.Fail(divergenceError(proof))
	if d.cfg.Dir == "" { // the stores are in memory
		return
	}
	path := filepath.Join(d.cfg.Dir, divergenceFile)
	if err := atomicfile.WriteBytes(path, []byte(proof), true /* replace */); err != nil {
		d.log.Error("failed to save that the directory replica has diverged; do not restart this node", "error", err)
	}
}

// loadHistory restores what earlier runs of a replica knew, before its Raft instance starts.
func (d *Directory) loadHistory(r *replica) {
	// The stable store is in memory once it is open, so a read fails only for a key that was never set.
	applied, _ := r.stores.Stable.Get([]byte(appliedKey))
	r.fsm.lastApplied.Store(new(decodeEntryID(applied)))
	if err := SavedDivergence(d.cfg.Dir); err != nil {
		d.Fail(err)
	}
}

// saveAppliedLoop calls saveApplied until Close. It has its own goroutine, because the disk may hang.
func (d *Directory) saveAppliedLoop() {
	tick := time.NewTicker(saveAppliedInterval)
	defer tick.Stop()
	for {
		select {
		case <-d.ctx.Done():
			return
		case <-tick.C:
			d.current.Load().saveApplied()
		}
	}
}

// saveApplied saves the last applied entry, because a restarted Raft does not know which of its entries are committed.
// It leaves the files of an isolated replica alone, which may be failing, damaged or closed.
func (r *replica) saveApplied() {
	if r.transport.isolated.Load() {
		return
	}
	applied := *r.fsm.lastApplied.Load()
	if saved, _ := r.stores.Stable.Get([]byte(appliedKey)); decodeEntryID(saved) != applied {
		stable := monitoredStable{r.stores.Stable, r.disk}
		_ = stable.Set([]byte(appliedKey), applied.encode()) // the diskMonitor handles a failure
	}
}
