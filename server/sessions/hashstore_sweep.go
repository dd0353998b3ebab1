package sessions

import (
	"errors"
	"math"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// markWritten protects a session's hashes from sweep until a record can refer to them.
func (h *hashStore) markWritten(fullName string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mu.written[fullName] = time.Now()
}

// sweep deletes stored hashes that this node no longer needs.
//
// The replica can lag by hours after a restart without a quorum, so deletion takes two passes. The
// first makes the session a candidate and notes the index of the end of the Raft log. A later one
// deletes the hashes if the replica has applied that index and they are still unneeded. sweep takes
// the previous pass's candidates and returns the new ones, as a map from session to log index.
func (h *hashStore) sweep(now time.Time, previous map[string]uint64) map[string]uint64 {
	// End the protection of hashes that have had enough time to appear in a record.
	h.mu.Lock()
	for fullName, writtenAt := range h.mu.written {
		if now.Sub(writtenAt) > sweepGracePeriod {
			delete(h.mu.written, fullName)
		}
	}
	h.mu.Unlock()

	// Classify each stored chain. A session that was already a candidate keeps its original log
	// index, so that the replica can reach it.
	status := h.directory().Status()
	candidates := map[string]uint64{}
	dropBefore := map[string]uint64{}
	err := h.cfg.Store.Each(func(fullName string, epoch uint64) {
		if epoch < h.obsoleteBefore(fullName) {
			if logIndex, seenBefore := previous[fullName]; seenBefore {
				candidates[fullName] = logIndex
			} else {
				candidates[fullName] = status.AppliedIndex + status.ApplyLag
			}
			return
		}

		// Older epochs can be deleted as soon as the current one is completely stored.
		rec := h.records.get(fullName)
		if end := rec.GetChain().GetBlocks(); rec != nil && h.isResponsible(rec) && epoch < rec.GetEpoch() &&
			(end == 0 || h.cfg.Store.HasHashAt(fullName, rec.GetEpoch(), end-1)) {
			dropBefore[fullName] = rec.GetEpoch()
		}
	})

	for fullName, before := range dropBefore {
		err = errors.Join(err, h.cfg.Store.Drop(fullName, before))
	}

	// This is the second pass for the previous candidates. deleteObsolete checks each one again.
	for fullName, logIndex := range candidates {
		if _, seenBefore := previous[fullName]; seenBefore && status.AppliedIndex >= logIndex {
			err = errors.Join(err, h.deleteObsolete(fullName))
		}
	}
	if err != nil && h.ctx.Err() == nil {
		h.log.Warn("failed to delete unused session hashes", "error", err)
	}
	return candidates
}

// obsoleteBefore returns the epoch below which this node can delete a session's hashes. 0 keeps
// everything.
func (h *hashStore) obsoleteBefore(fullName string) (before uint64) {
	h.mu.Lock()
	_, recentlyWritten := h.mu.written[fullName]
	h.mu.Unlock()

	rec := h.records.get(fullName)
	switch {
	case recentlyWritten || (rec != nil && (h.isResponsible(rec) || !h.isReplicatedElsewhere(rec))):
		// Keep everything while this node has a role in the session, or while its copy may be the
		// only one besides the owner's.
		return 0
	case rec != nil:
		return math.MaxUint64
	}

	// There is no record. Delete only the epochs that a closed session may have used. A higher
	// epoch may mean that the directory was recreated empty and awaits a snapshot restore, and
	// snapshots contain no hashes.
	h.directory().Read(func(dir *dirstate.State) { before = dir.ClosedEpoch() + 1 })
	return before
}

// deleteObsolete deletes a session's obsolete hashes. It checks again under the session lock,
// because the session may have been reopened.
func (h *hashStore) deleteObsolete(fullName string) error {
	_, release, err := h.lockSession(h.ctx, fullName)
	if err != nil {
		return err
	}

	before := h.obsoleteBefore(fullName)
	if before > 0 {
		err = h.cfg.Store.Drop(fullName, before)
	}

	release()
	if before > 0 {
		h.evict(fullName)
	}
	return err
}

// isResponsible reports whether this node is a session's owner, backup or migration target.
func (h *hashStore) isResponsible(rec *dirstate.Session) bool {
	var backup ids.NodeID
	copy(backup[:], rec.GetBackup())
	return ownerOf(rec) == h.cfg.Self || backup == h.cfg.Self || targetOf(rec) == h.cfg.Self
}

// isReplicatedElsewhere reports whether both the owner and the backup are serving, which makes a
// former owner's copy unnecessary.
func (h *hashStore) isReplicatedElsewhere(rec *dirstate.Session) bool {
	var backup ids.NodeID
	return rec.GetChain().GetBlocks() == 0 ||
		(copy(backup[:], rec.GetBackup()) > 0 && h.isServing(backup) && h.isServing(ownerOf(rec)))
}
