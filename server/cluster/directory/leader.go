package directory

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// leaderInterval is how often the leader commits a tick (an empty command) and reviews the Raft
// configuration.
const leaderInterval = time.Second

// maxChangesPerTick limits consecutive configuration changes.
const maxChangesPerTick = 8

// leaderLoop runs on every node and acts while that node is the leader. Acting just after losing
// leadership is safe, because Raft rejects the calls.
func (d *Directory) leaderLoop() {
	tick := time.NewTicker(leaderInterval)
	defer tick.Stop()

	var leader leaderState
	for {
		wokenEarly := false
		select {
		case <-d.ctx.Done():
			return
		case <-tick.C:
		case <-d.reviewRequests:
			wokenEarly = true
		}

		r := d.current.Load()
		if d.StallReason() != "" || d.Err() != nil || r.raft.State() != raft.Leader {
			continue
		}

		// Within a term, only the ticker raises the log index that a follower needs to count as caught
		// up. A requested review can come at any time, and would leave the followers no time to
		// reach it.
		switch {
		case !wokenEarly:
			leader.advance(r.raft)
		case leader.term != r.raft.CurrentTerm():
			leader.advance(r.raft)
			continue // no follower data for this term yet; requests are repeated
		}

		// Change the configuration only after proving that this leader can commit.
		if !d.commitTick(r, leader.digestDue(d.digestInterval())) {
			continue
		}

		if d.transferLeadershipIfImpaired(r, &leader) {
			continue
		}

		running := d.runningInstances(r)
		for range maxChangesPerTick {
			if !d.reconfigure(r, &leader, running) {
				break
			}
		}
	}
}

// requestReview makes leaderLoop review the Raft configuration without waiting for its next tick.
func (d *Directory) requestReview() {
	select {
	case d.reviewRequests <- struct{}{}:
	default:
	}
}

// leaderState tracks the followers during one term. It is owned by leaderLoop.
type leaderState struct {
	term          uint64
	since         time.Time               // when leaderLoop first saw this term
	lastIndex     uint64                  // last log index at the latest tick
	previousIndex uint64                  // at the tick before; a follower that has it is caught up
	caughtUpAt    map[replicaID]time.Time // when each replica was last caught up
	lastDigest    time.Time
	impairedSince time.Time // since when this node has had a broken link or no object store; else zero
}

// advance records the log's last index on each tick, and resets the state in a new term.
func (l *leaderState) advance(r *raft.Raft) {
	last := r.LastIndex()
	if term := r.CurrentTerm(); term != l.term {
		*l = leaderState{term: term, since: time.Now(), lastIndex: last}
	}
	l.previousIndex = l.lastIndex
	l.lastIndex = last
}

// digestDue reports whether the next tick should request a state digest. If so, it restarts the
// interval.
func (l *leaderState) digestDue(interval time.Duration) bool {
	due := time.Since(l.lastDigest) >= interval
	if due {
		l.lastDigest = time.Now()
	}
	return due
}

// runningInstances returns the instance (see replicaID) of the replica that each node runs, as far
// as it is known. A replica that responds to Raft is evidently running. Other live nodes are
// polled.
func (d *Directory) runningInstances(r *replica) map[ids.NodeID]uint64 {
	running := map[ids.NodeID]uint64{}
	responding := map[ids.NodeID]bool{}
	servers, _ := r.configuration()
	for _, s := range servers { // in the order in which they were added, so the latest wins
		lastContact, _ := r.transport.lastContact(s.raftID())
		if !responding[s.node] {
			running[s.node] = s.instance
			responding[s.node] = time.Since(lastContact) < d.cfg.ElectionTimeout
		}
	}

	// The replica of a removed node counts as gone, unless it still responds.
	d.Read(func(s *dirstate.State) {
		maps.DeleteFunc(running, func(node ids.NodeID, _ uint64) bool {
			return s.NodeRemoved(node) && !responding[node]
		})
	})
	running[d.cfg.ID] = r.id.instance

	unresponsive := func(node ids.NodeID) bool { return !responding[node] }
	timeout := max(d.cfg.ElectionTimeout, leaderInterval/2)
	for node, status := range d.pollReplicas(d.ctx, unresponsive, statusOnly, timeout) {
		if status.GetInstance() != 0 {
			running[node] = status.GetInstance()
		}
	}
	return running
}

// followerStatus reports whether a replica is caught up and has responded within the election
// timeout.
func (d *Directory) followerStatus(r *replica, l *leaderState, id replicaID) topology.Replica {
	lastContact, matchIndex := r.transport.lastContact(id.raftID())
	if time.Since(lastContact) < d.cfg.ElectionTimeout && matchIndex >= l.previousIndex {
		return topology.Replica{ID: id.node, Instance: id.instance, CaughtUp: true}
	}

	// A new leader has not observed its followers yet, so a follower counts as behind only since
	// the start of the term.
	last := l.caughtUpAt[id]
	if last.Before(l.since) {
		last = l.since
	}
	return topology.Replica{ID: id.node, Instance: id.instance, BehindFor: time.Since(last)}
}

// absentTimeouts is the number of election timeouts for which a leader that cannot commit stays isolated.
const absentTimeouts = 8

// commitTick proposes a tick, which advances the directory's clock and proves that this leader can
// commit. It reports whether the tick was committed, and isolates the replica if it timed out.
func (d *Directory) commitTick(r *replica, digest bool) bool {
	term, reached := r.raft.CurrentTerm(), r.fsm.reachedIndex.Load()
	ctx, cancel := context.WithTimeout(d.ctx, d.cfg.StallTimeout)
	defer cancel()

	_, err := d.Propose(ctx, tickCommand(digest))

	// A leader that cannot commit isolates itself: its disk may be failing in a way that no single
	// call shows. One that is restoring or replaying its log is merely busy.
	busy := len(r.restoring) > 0 || r.fsm.reachedIndex.Load() != reached
	timedOut := err != nil && d.ctx.Err() == nil && ctx.Err() != nil

	// Propose waits through elections. A leader that has only just been elected again has had no time to commit.
	hasLedThroughout := r.raft.State() == raft.Leader && r.raft.CurrentTerm() == term
	if timedOut && hasLedThroughout && !busy {
		// It has the longest log and would often win again, so it stays away while the others elect.
		if len(d.Status().VoterIDs) > 2 {
			r.absentUntil.Store(new(time.Now().Add(absentTimeouts * d.cfg.ElectionTimeout)))
		}
		d.isolate(fmt.Sprintf("stalled disk or network: the leader could not commit within %v", d.cfg.StallTimeout))
	}
	return err == nil
}

// tickCommand returns a tick. If digest is set, every replica hashes its state at that entry.
func tickCommand(digest bool) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{Digest: digest}}}
}

// reconfigure makes at most one configuration change and reports whether more may be needed.
// running is the result of runningInstances.
func (d *Directory) reconfigure(r *replica, leader *leaderState, running map[ids.NodeID]uint64) bool {
	servers, index := r.configuration()

	// Describe the current configuration for topology.NextChange.
	var replicas []topology.Replica
	caughtUpAt := map[replicaID]time.Time{}
	for _, s := range servers {
		follower := d.followerStatus(r, leader, s.replicaID)
		follower.Voter = s.voter
		follower.Superseded = running[s.node] != s.instance
		follower.Drained = d.retiring.isRetiring(s.node)
		follower.SafeToStop = follower.Drained && d.retiring.wasFoundSafe(s.node)
		follower.LinkBroken = s.voter && d.isLinkBroken(s.node)
		replicas = append(replicas, follower)
		caughtUpAt[s.replicaID] = time.Now().Add(-follower.BehindFor)
	}

	// A node can be added only once its Raft ID is known.
	var members []topology.Member
	neverVotes := map[ids.NodeID]bool{}
	for _, m := range d.cfg.Peers.Members() {
		// Gossip may still report the departure of a node that has joined again, which must not cost it its vote.
		rec := d.nodeRecord(m.ID)
		m.Left = m.Left && rec.Stopping()

		neverVotes[m.ID] = m.NeverVotes
		if m.Instance = running[m.ID]; m.Instance != 0 {
			members = append(members, m)
		}
	}

	leader.caughtUpAt = caughtUpAt

	// Add what the directory's state says about each replica's node.
	var waiting []dirstate.Node
	d.Read(func(s *dirstate.State) {
		for i := range replicas {
			follower := &replicas[i]
			rec, known := s.Node(follower.ID)
			stateAge := time.Duration(s.NowMillis()-rec.SinceMillis) * time.Millisecond
			abandoned := rec.State == kvtierv1.NodeState_NODE_STATE_DOWN && stateAge >= topology.AbandonedAfter

			follower.Unknown = !known || abandoned
			follower.Drained = follower.Drained || rec.Drained()
			follower.SafeToStop = follower.SafeToStop || rec.Drained()
			follower.Dedicated = rec.DirectoryOnly() && !rec.Removed
			follower.NeverVotes = rec.NeverVotes || neverVotes[follower.ID]
			follower.Stopping = rec.StopPhase != dirstate.NotStopping
			follower.Released = rec.StopPhase == dirstate.StopReleased
			if rec.StopPhase == dirstate.StopRequested {
				waiting = append(waiting, rec)
			}
		}
	})

	change, needed := topology.NextChange(replicas, members, d.cfg.ID, d.cfg.ReplaceAfter)

	// A leader that has released itself may exit at any moment, and would leave a leadership transfer half done.
	if d.nodeRecord(d.cfg.ID).StopPhase == dirstate.StopReleased && d.isStopping.Load() {
		needed = false
	}

	// The configuration is stable, so tell the nodes that wait for it that they are safe to stop.
	if !needed {
		d.release(waiting, topology.CanRelease(replicas, members, d.cfg.ID, d.cfg.ReplaceAfter))

		// Stopping a drained voter relies on the other voters as much as demoting it would.
		isRetiring := func(f topology.Replica) bool { return f.Voter && d.retiring.isRetiring(f.ID) }
		demotion := topology.Change{Kind: topology.Demote}
		if !slices.ContainsFunc(replicas, isRetiring) || d.confirmFollowers(r, replicas, demotion) {
			d.retiring.markRetired(replicas, d.cfg.ID)
		}
		return false
	}

	if !d.confirmFollowers(r, replicas, change) {
		return false
	}

	// After a leadership transfer, further changes are up to the new leader.
	return d.makeChange(r, index, change) && change.Kind != topology.TransferLeadership
}

// confirmFollowers waits for a new response from each follower that a change relies on, and reports
// whether all of them responded. A follower that has just died still counts as caught up for an
// election timeout, and a quorum that needs it could not even undo the change.
func (d *Directory) confirmFollowers(r *replica, replicas []topology.Replica, c topology.Change) bool {
	if c.Kind == topology.AddReplica || c.Kind == topology.RemoveReplica {
		return true // non-voters do not affect the quorum
	}

	decidedAt := time.Now()
	unconfirmed := func(f topology.Replica) bool {
		lastContact, _ := r.transport.lastContact(replicaID{f.ID, f.Instance}.raftID())
		reliedOn := f.CaughtUp && !f.Released && (f.Voter || f.ID == c.Node)
		return reliedOn && !lastContact.After(decidedAt)
	}

	for slices.ContainsFunc(replicas, unconfirmed) {
		// By now the silent follower counts as behind, so the next review plans without it.
		if time.Since(decidedAt) >= d.cfg.ElectionTimeout {
			return false
		}

		select {
		case <-time.After(contactPollInterval):
		case <-d.ctx.Done():
			return false
		}
	}
	return true
}

// makeChange applies and logs a change, and reports whether it succeeded.
func (d *Directory) makeChange(r *replica, index uint64, change topology.Change) bool {
	if err := d.applyChange(r, change, index); err != nil {
		d.log.Warn("failed to change the directory configuration",
			"change", change.Kind.String(), "name", d.NodeName(change.Node), "node", change.Node.Short(), "error", err)
		return false
	}

	d.log.Info("directory configuration changed",
		"change", change.Kind.String(), "name", d.NodeName(change.Node), "node", change.Node.Short(),
		"instance", fmt.Sprintf("%016x", change.Instance), "reason", change.Reason)
	return true
}

// applyChange makes a change, provided that the configuration is still at index.
func (d *Directory) applyChange(r *replica, c topology.Change, index uint64) error {
	if isRestoring := len(r.restoring) > 0; isRestoring { // see checkOnlyMember
		return fmt.Errorf("a snapshot is being restored, or the replica is closing: %w", paging.ErrUnavailable)
	}

	id := replicaID{c.Node, c.Instance}.raftID()
	address := raft.ServerAddress(id)
	switch c.Kind {
	case topology.AddReplica:
		return r.raft.AddNonvoter(id, address, index, d.cfg.StallTimeout).Error()
	case topology.Promote:
		return r.raft.AddVoter(id, address, index, d.cfg.StallTimeout).Error()
	case topology.Demote:
		return r.raft.DemoteVoter(id, index, d.cfg.StallTimeout).Error()
	case topology.RemoveReplica:
		return r.raft.RemoveServer(id, index, d.cfg.StallTimeout).Error()
	case topology.TransferLeadership:
		return r.raft.LeadershipTransferToServer(id, address).Error()
	}
	return fmt.Errorf("directory: unknown change kind %d", c.Kind)
}

// retireTTL is how long a RetireVoter request and its result stay valid.
const retireTTL = 3 * leaderInterval

// retiringVoters tracks, on the leader, the nodes whose drain is about to finish.
type retiringVoters struct {
	mu    sync.Mutex
	nodes map[ids.NodeID]*retirement
}

// retirement records when RetireVoter was last called for a node, and when the node was last found
// safe to stop.
type retirement struct{ requestedAt, safeAt time.Time }

// RetireVoter asks the leader to move a node's vote and leadership elsewhere. It reports whether
// the node can now be stopped without an election or a loss of quorum. Callers must poll: the
// request expires after a few seconds. It always returns false on a follower.
func (d *Directory) RetireVoter(id ids.NodeID) bool {
	retiring := &d.retiring
	retiring.mu.Lock()
	defer retiring.mu.Unlock()

	entry := retiring.nodes[id]
	if entry == nil {
		entry = &retirement{}
		retiring.nodes[id] = entry
	}

	entry.requestedAt = time.Now()
	if time.Since(entry.safeAt) < retireTTL {
		return true
	}

	d.requestReview()
	return false
}

// EndRetirement forgets the RetireVoter request of a drain that has ended. Otherwise a repeated drain would get its
// outdated result, and a node that is undrained at once would still count as drained while the next one drains.
func (d *Directory) EndRetirement(id ids.NodeID) {
	d.retiring.mu.Lock()
	defer d.retiring.mu.Unlock()
	delete(d.retiring.nodes, id)
}

// isRetiring reports whether a node has an unexpired RetireVoter request.
func (v *retiringVoters) isRetiring(id ids.NodeID) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	entry := v.nodes[id]
	return entry != nil && time.Since(entry.requestedAt) < retireTTL
}

// wasFoundSafe reports whether RetireVoter may have returned true for a node. Its record says so only a moment later.
func (v *retiringVoters) wasFoundSafe(id ids.NodeID) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	entry := v.nodes[id]
	return entry != nil && !entry.safeAt.IsZero()
}

// markRetired records which nodes are safe to stop, once the configuration is stable.
func (v *retiringVoters) markRetired(replicas []topology.Replica, self ids.NodeID) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for id, entry := range v.nodes {
		i := slices.IndexFunc(replicas, func(r topology.Replica) bool { return r.ID == id })
		switch {
		case time.Since(entry.requestedAt) >= retireTTL:
			delete(v.nodes, id)
		case (i < 0 || replicas[i].Drained) && topology.CanStop(id, replicas, self):
			entry.safeAt = time.Now()
		}
	}
}
