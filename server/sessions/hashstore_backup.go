package sessions

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/sessions/hashdb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file keeps a second copy of each session's hashes on a backup node, and uses the copies to
// take a session over from a failed owner.

// hashesPerCall limits the hashes in one peer call.
const hashesPerCall = 16 << 10

// persistAndReplicateLocked writes the hashes from position first to the local Store and to the
// backup in parallel. A failed backup is not an error; the session just has none until it is
// repaired.
func (h *hashStore) persistAndReplicateLocked(
	ctx context.Context,
	state *sessionState,
	fullName string,
	first uint64,
) error {
	end := state.chain.End()

	// A newly chosen backup is assumed to have none of the hashes.
	backup := h.chooseBackup(fullName, state.backup)
	if backup != state.backup {
		state.backup = backup
		state.backupLen = 0
	}

	// Send the backup every hash that it lacks, while this goroutine writes the local copy.
	backupDone := make(chan error, 1)
	if backup == (ids.NodeID{}) {
		backupDone <- nil
	} else {
		from := min(first, state.backupLen)
		hashes, err := state.chain.Hashes(from, end.Blocks)
		if err != nil {
			return err
		}

		hashes = slices.Clone(hashes)
		go func() {
			ctx, cancel := context.WithTimeout(ctx, backupTimeout)
			defer cancel()
			err := h.sendHashes(ctx, backup, fullName, state.epoch, from, hashes)
			if errors.Is(err, paging.ErrNotFound) && from > 0 { // the backup lacks the earlier hashes
				var all []paging.BlockHash
				if all, err = state.chain.Hashes(0, end.Blocks); err == nil {
					err = h.sendHashes(ctx, backup, fullName, state.epoch, 0, all)
				}
			}
			backupDone <- err
		}()
	}

	hashes, err := state.chain.Hashes(first, end.Blocks)
	if err == nil {
		err = h.cfg.Store.Put(fullName, state.epoch, first, hashes)
	}
	if errors.Is(err, hashdb.ErrGap) { // the Store was damaged and has lost the earlier hashes
		if hashes, err = state.chain.Hashes(0, end.Blocks); err == nil {
			err = h.cfg.Store.Put(fullName, state.epoch, 0, hashes)
		}
	}

	// Wait for the backup even if the local write failed, because its goroutine reads state, which
	// only the session lock protects.
	if backupErr := <-backupDone; backupErr != nil {
		h.log.Warn("failed to back up session hashes", "session", fullName, "node", backup.Short(), "error", backupErr)
		state.backup = ids.NodeID{}
		state.backupLen = 0
	} else {
		state.backupLen = end.Blocks
	}
	return err
}

// chooseBackup picks a session's backup node by rendezvous hashing, but keeps the current one while
// it is healthy. It returns the zero ID if no other node is available.
func (h *hashStore) chooseBackup(fullName string, current ids.NodeID) ids.NodeID {
	var nodes []dirstate.Node
	h.directory().Read(func(dir *dirstate.State) { nodes = dir.Nodes() })
	best := ids.NodeID{}
	bestScore := uint64(0)
	for _, n := range nodes {
		isAvailable := n.State == kvtierv1.NodeState_NODE_STATE_UP && h.cluster.Reachable(n.ID)
		if n.ID == h.cfg.Self || !isAvailable {
			continue
		}

		// Keeping the current backup avoids sending the whole chain to another node.
		if n.ID == current {
			return current
		}
		if n.Stopping() {
			continue
		}

		digest := fnv.New64a()
		_, _ = digest.Write([]byte(fullName))

		// Hash the node ID last: FNV mixes trailing bytes poorly, and session names often differ
		// only at the end.
		_, _ = digest.Write(n.ID[:])
		score := digest.Sum64() >> 1

		// A directory-only node wins, because the others may all be scaled away at once.
		if n.DirectoryOnly() {
			score |= 1 << 63
		}
		if best == (ids.NodeID{}) || score > bestScore {
			best = n.ID
			bestScore = score
		}
	}
	return best
}

// sendHashes stores hashes on a peer, starting at position first.
func (h *hashStore) sendHashes(
	ctx context.Context,
	to ids.NodeID,
	fullName string,
	epoch, first uint64,
	hashes []paging.BlockHash,
) error {
	for len(hashes) > 0 {
		n := min(len(hashes), hashesPerCall)
		req := &kvtierv1.PutSessionHashesRequest{
			Session:     fullName,
			Epoch:       epoch,
			FirstBlock:  first,
			BlockHashes: paging.PackHashes(hashes[:n]),
		}

		if _, err := h.cluster.Peer(to).PutSessionHashes(ctx, req); err != nil {
			return err
		}
		first += uint64(n)
		hashes = hashes[n:]
	}
	return nil
}

// storeBackup stores block hashes that a session's owner sent to this node.
func (h *hashStore) storeBackup(ctx context.Context, req *kvtierv1.PutSessionHashesRequest) error {
	hashes, err := decodeHashes(req.GetBlockHashes())
	if err != nil {
		return err
	}

	// The session lock serializes backup writes with each other and with a takeover.
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	_, release, err := h.lockSession(ctx, req.GetSession())
	if err != nil {
		return err
	}

	// A node that is only the backup needs no cache entry for the session once the write is done.
	rec := h.records.get(req.GetSession())
	defer func() {
		release()
		if rec == nil || ownerOf(rec) != h.cfg.Self {
			h.evict(req.GetSession())
		}
	}()

	// Ignore writes for a past epoch, and for one in which this node has the authoritative copy.
	epochEnded := req.GetEpoch() < max(rec.GetEpoch(), h.closedBefore(req.GetSession()))
	ownsEpoch := rec != nil && rec.GetEpoch() == req.GetEpoch() && ownerOf(rec) == h.cfg.Self
	if len(hashes) == 0 || epochEnded || ownsEpoch {
		return nil
	}

	// A node that is shutting down keeps its backups up to date, but becomes neither the backup nor the owner of
	// another session. The sender may be draining, and would count that session as safe.
	isCurrentBackup := backupOf(rec) == h.cfg.Self && rec.GetEpoch() == req.GetEpoch()
	if h.directory().IsStopping() && !isCurrentBackup {
		return fmt.Errorf("this node is shutting down: %w", paging.ErrUnavailable)
	}

	// The record may not name this node as the backup yet, so protect the hashes from sweep.
	h.markWritten(req.GetSession())
	return h.cfg.Store.PutIfChanged(req.GetSession(), req.GetEpoch(), req.GetFirstBlock(), hashes)
}

// takeOver makes this node the owner of a session whose owner is down. The chain is truncated to
// the hashes that can be recovered or that the engine supplied, and the next Open reports the loss.
//
// It refuses to truncate while an unresponsive live node may have more hashes, even one that was
// recently marked down. With waitForRestart, it also refuses while a recently failed one may. It returns
// paging.ErrMoved if rec is out of date.
func (h *hashStore) takeOver(
	ctx context.Context,
	rec *dirstate.Session,
	engineHashes []paging.BlockHash,
	requester string,
	waitForRestart bool,
) error {
	fullName := rec.GetSession()
	state, release, err := h.lockSession(ctx, fullName)
	if err != nil {
		return err
	}
	defer release()

	// The caller read rec without the session lock, so check that it is still current.
	latest := h.records.get(fullName)
	switch {
	case latest == nil:
		return notFound(fullName)
	case !isSameVersion(rec, latest): // a concurrent takeover won, or the chain grew
		return h.movedError(latest)
	}

	// Find the longest verified prefix of the chain, in the cluster or in the engine's request.
	rec = latest
	state.chain = nil
	end := decodeChainEnd(rec.GetChain())
	found, unreachable, err := h.recoverHashes(ctx, rec)
	if err != nil {
		return err
	}
	if n := paging.VerifiedPrefix(engineHashes, end); n > uint64(len(found)) {
		found = engineHashes[:n]
	}

	// Truncation is permanent, so avoid it while a node that may have the rest could still respond.
	if uint64(len(found)) < end.Blocks {
		if unreachable == (ids.NodeID{}) {
			unreachable = h.returningHolder(rec, waitForRestart)
		}
		if unreachable != (ids.NodeID{}) {
			return h.unreachableHolderError(rec, unreachable)
		}
	}

	tokens, err := h.tokensOf(rec, len(found))
	if err != nil {
		return err
	}

	// Store the hashes under the new epoch before proposing the takeover.
	epoch := rec.GetEpoch() + 1
	chain := paging.NewSessionChain()
	newEnd := chain.Append(found, tokens)

	// For a complete chain, keep the token count of the record instead of the one derived from the
	// blocks.
	if uint64(len(found)) == end.Blocks {
		newEnd.Tokens = end.Tokens
	}
	if err := h.cfg.Store.Put(fullName, epoch, 0, found); err != nil {
		return err
	}

	lost := end.Blocks - uint64(len(found))
	state.takeoverEpoch = epoch
	state.takeoverLost = lost // before proposing, because the response may be lost

	// The command names the sequence that the recovered chain was checked against. The directory
	// rejects it if the old owner has committed an append since.
	_, err = h.records.propose(
		ctx,
		fullName,
		h.cfg.Self,
		rec.GetEpoch(),
		&kvtierv1.SessionCommand{Change: &kvtierv1.SessionCommand_TakeOver{
			TakeOver: &kvtierv1.TakeOver{
				Chain:     encodeChainEnd(newEnd),
				Requester: requester,
				Sequence:  rec.GetSequence(),
			},
		}},
	)
	if err != nil {
		return err
	}

	// The takeover has committed. Publish the new owner without waiting for the replica.
	h.takenOver.Add(1)
	h.lostBlocks.Add(int64(lost))
	latest = dirstate.NextOwner(rec, h.cfg.Self, h.directory().NowMillis())
	latest.Chain = encodeChainEnd(newEnd)
	h.records.setProvisional(latest)
	h.log.Info("took over session from a failed owner",
		"session", fullName, "epoch", epoch, "blocks", newEnd.Blocks, "lost", lost)
	_, err = h.records.await(ctx, fullName,
		func(latest *dirstate.Session) bool { return latest == nil || latest.GetEpoch() >= epoch })
	return err
}

// restoreFromEngine stores hashes that an engine supplied, if they verify as the whole chain.
// Otherwise it returns lostErr.
func (h *hashStore) restoreFromEngine(
	ctx context.Context,
	fullName string,
	engineHashes []paging.BlockHash,
	lostErr error,
) error {
	_, release, err := h.lockSession(ctx, fullName)
	if err != nil {
		return err
	}
	defer release()

	rec := h.records.get(fullName)
	end := decodeChainEnd(rec.GetChain())

	// The record's running hash proves that the engine's hashes are the session's own.
	if rec == nil || ownerOf(rec) != h.cfg.Self || end.Blocks == 0 ||
		paging.VerifiedPrefix(engineHashes, end) != end.Blocks {
		return lostErr
	}
	return h.cfg.Store.Put(fullName, rec.GetEpoch(), 0, engineHashes[:end.Blocks])
}

// recoverHashes returns the longest verifiable prefix of a session's hashes that any node has. If
// the prefix is incomplete, unreachable is a live node that did not respond and may have the rest.
func (h *hashStore) recoverHashes(
	ctx context.Context,
	rec *dirstate.Session,
) (hashes []paging.BlockHash, unreachable ids.NodeID, err error) {
	// Start with the local copies of all epochs, and ask other nodes only until the chain is
	// complete.
	end := decodeChainEnd(rec.GetChain())
	found, verified, err := h.cfg.Store.LongestVerified(rec.GetSession(), end)
	if err != nil {
		return nil, unreachable, err
	}

	polled := map[ids.NodeID]bool{h.cfg.Self: true, {}: true}
	for _, id := range h.recoveryCandidates(rec) {
		if verified == end.Blocks {
			break
		}

		// A node that is marked down but reachable may have just come back.
		if polled[id] || (!h.isServing(id) && !h.cluster.Reachable(id)) {
			continue
		}

		polled[id] = true
		peerHashes, err := h.fetchHashes(ctx, id, rec)

		// ErrNotFound is a definite answer. After any other error, the node may still have the
		// hashes.
		if err != nil && !errors.Is(err, paging.ErrNotFound) {
			unreachable = id
			continue // another node may have them
		}

		// Trust a peer's copy only as far as it verifies against the record, because it may be from
		// another epoch.
		if n := paging.VerifiedPrefix(peerHashes, end); n > verified {
			found = peerHashes[:n]
			verified = n
		}
	}
	return found[:verified], unreachable, nil
}

// recoveryCandidates lists the nodes that the record names, then all nodes, since former owners
// have copies too.
func (h *hashStore) recoveryCandidates(rec *dirstate.Session) (nodeIDs []ids.NodeID) {
	for _, b := range [][]byte{rec.GetOwner(), rec.GetBackup(), rec.GetTarget()} {
		var id ids.NodeID
		copy(id[:], b)
		nodeIDs = append(nodeIDs, id)
	}
	h.directory().Read(func(dir *dirstate.State) {
		for _, n := range dir.Nodes() {
			nodeIDs = append(nodeIDs, n.ID)
		}
	})
	return nodeIDs
}

// fetchHashes reads a peer's copy of a session's hashes.
func (h *hashStore) fetchHashes(
	ctx context.Context,
	from ids.NodeID,
	rec *dirstate.Session,
) (out []paging.BlockHash, err error) {
	for first, to := uint64(0), rec.GetChain().GetBlocks(); first < to; {
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		resp, err := h.cluster.Peer(from).GetSessionHashes(ctx, &kvtierv1.GetSessionHashesRequest{
			Session:   rec.GetSession(),
			FromBlock: first,
			ToBlock:   min(to, first+hashesPerCall),
			Chain:     rec.GetChain(),
		})
		cancel()
		if err != nil {
			return nil, err
		}

		chunk, err := decodeHashes(resp.GetBlockHashes())
		if err != nil {
			return nil, err
		}

		// The peer has only a prefix of the chain.
		if len(chunk) == 0 {
			return out, nil
		}
		out = append(out, chunk...)
		first += uint64(len(chunk))
	}
	return out, nil
}

// returningHolder returns the session's owner or backup if it has been down for less than the
// grace period and so may come back. Otherwise it returns the zero ID.
//
// Without waitForRestart, only a node that gossip still sees counts. Such a node is cut off, and the same
// network fault may have kept it from backing up the appends that it acknowledged.
func (h *hashStore) returningHolder(rec *dirstate.Session, waitForRestart bool) ids.NodeID {
	var now int64
	h.directory().Read(func(dir *dirstate.State) { now = dir.NowMillis() })
	for _, b := range [][]byte{rec.GetOwner(), rec.GetBackup()} {
		var id ids.NodeID
		copy(id[:], b)
		node, ok := h.nodeRecord(id)
		if info, _ := h.cluster.Members().View().Find(id); !waitForRestart && (!info.Seen || info.Left) {
			continue
		}

		// A node that was drained or removed is not expected back.
		mayReturn := node.State == kvtierv1.NodeState_NODE_STATE_DOWN ||
			(node.State == kvtierv1.NodeState_NODE_STATE_LEFT && !node.Drained() && !node.Removed)
		if ok && mayReturn && !h.cluster.Reachable(id) &&
			now-node.SinceMillis < h.cluster.GracePeriod().Milliseconds() {
			return id
		}
	}
	return ids.NodeID{}
}

// unreachableHolderError reports that only an unresponsive node may have the missing hashes.
func (h *hashStore) unreachableHolderError(rec *dirstate.Session, holder ids.NodeID) error {
	node, _ := h.nodeRecord(holder)
	_, name := splitName(rec.GetSession())
	return fmt.Errorf("the hashes of session %q may exist only on node %s, which is not responding; try again: %w",
		name, node.Name, paging.ErrUnavailable)
}

// isSameVersion reports whether two records have the same epoch and sequence. The second may be nil.
func isSameVersion(rec, latest *dirstate.Session) bool {
	return latest != nil && latest.GetEpoch() == rec.GetEpoch() && latest.GetSequence() == rec.GetSequence()
}
