package directory

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/placement"
)

// leaderInterval is how often the leader commits a tick and reviews the Raft configuration.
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
		woken := false
		select {
		case <-d.ctx.Done():
			return
		case <-tick.C:
		case <-d.retiring.wake:
			woken = true
		}

		r := d.current.Load()
		if d.Stalled() != "" || d.Err() != nil || r.raft.State() != raft.Leader {
			continue
		}

		switch {
		case !woken:
			leader.advance(r.raft)
		case leader.term != r.raft.CurrentTerm():
			continue // no follower data for this term yet
		}

		if !d.commitTick(r) {
			continue
		}

		for range maxChangesPerTick {
			if !d.reconfigure(r, &leader) {
				break
			}
		}
	}
}

// leaderState tracks the followers during one term. It is owned by leaderLoop.
type leaderState struct {
	term          uint64
	since         time.Time
	lastIndex     uint64                         // at the latest tick
	previousIndex uint64                         // at the tick before; a follower that has it is caught up
	followed      map[placement.NodeID]time.Time // when each replica was last caught up
}

// advance updates the state on each tick.
func (l *leaderState) advance(r *raft.Raft) {
	last := r.LastIndex()
	if term := r.CurrentTerm(); term != l.term {
		*l = leaderState{term: term, since: time.Now(), lastIndex: last}
	}
	l.previousIndex = l.lastIndex
	l.lastIndex = last
}

// followerStatus reports whether a replica is caught up and has responded within the election
// timeout.
func (d *Directory) followerStatus(r *replica, l *leaderState, id placement.NodeID) placement.Replica {
	lastContact, matchIndex := r.transport.lastContact(serverID(id))
	if time.Since(lastContact) < d.cfg.ElectionTimeout && matchIndex >= l.previousIndex {
		return placement.Replica{ID: id, Follows: true}
	}
	last := l.followed[id]
	if last.Before(l.since) {
		last = l.since
	}
	return placement.Replica{ID: id, Away: time.Since(last)}
}

// commitTick proposes a tick, which advances the directory's clock and proves that this leader can
// commit.
func (d *Directory) commitTick(r *replica) bool {
	reached := r.fsm.reached.Load()
	ctx, cancel := context.WithTimeout(d.ctx, d.cfg.StallTimeout)
	defer cancel()

	_, err := d.Propose(ctx,
		&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{}}})

	// A leader that cannot commit isolates itself: its disk may be failing in a way that no single
	// call shows. One that is restoring or replaying its log is merely busy.
	busy := len(r.restoring) > 0 || r.fsm.reached.Load() != reached
	if err != nil && d.ctx.Err() == nil && ctx.Err() != nil && r.raft.State() == raft.Leader && !busy {
		d.isolate(fmt.Sprintf("stalled disk: the leader could not commit within %v", d.cfg.StallTimeout))
	}
	return err == nil
}

// reconfigure makes at most one configuration change and reports whether more may be needed.
func (d *Directory) reconfigure(r *replica, l *leaderState) bool {
	f := r.raft.GetConfiguration()
	if f.Error() != nil {
		return false
	}

	var replicas []placement.Replica
	followed := map[placement.NodeID]time.Time{}
	for _, s := range f.Configuration().Servers {
		id, err := nodeOf(s.ID)
		if err != nil {
			d.log.Error("Raft configuration contains an invalid node ID", "id", string(s.ID))
			return false
		}
		x := d.followerStatus(r, l, id)
		x.Voter = s.Suffrage == raft.Voter
		x.Drained = d.retiring.isRetiring(id)
		replicas = append(replicas, x)
		followed[id] = time.Now().Add(-x.Away)
	}

	l.followed = followed
	d.Read(func(s *dirstate.State) {
		for i := range replicas {
			_, drained := s.NodeCordoned(replicas[i].ID)
			replicas[i].Drained = replicas[i].Drained || drained
			_, known := s.Node(replicas[i].ID)
			replicas[i].Unknown = !known
		}
	})

	change, needed := placement.NextChange(replicas, d.cfg.Peers.Members(), d.cfg.ID, d.cfg.ReplaceAfter)
	if !needed {
		d.retiring.markRetired(replicas, d.cfg.ID)
		return false
	}
	if err := d.applyChange(r, change, f.Index()); err != nil {
		d.log.Warn("failed to change the directory configuration",
			"change", change.Kind.String(), "node", change.Node.Short(), "err", err)
		return false
	}

	d.log.Info("directory configuration changed",
		"change", change.Kind.String(), "node", change.Node.Short(), "reason", change.Reason)
	return change.Kind != placement.HandOver
}

// applyChange makes a change, provided that the configuration is still at index.
func (d *Directory) applyChange(r *replica, c placement.Change, index uint64) error {
	id := serverID(c.Node)
	at := raft.ServerAddress(id)
	switch c.Kind {
	case placement.AddReplica:
		return r.raft.AddNonvoter(id, at, index, d.cfg.StallTimeout).Error()
	case placement.Promote:
		return r.raft.AddVoter(id, at, index, d.cfg.StallTimeout).Error()
	case placement.Demote:
		return r.raft.DemoteVoter(id, index, d.cfg.StallTimeout).Error()
	case placement.RemoveReplica:
		return r.raft.RemoveServer(id, index, d.cfg.StallTimeout).Error()
	case placement.HandOver:
		return r.raft.LeadershipTransferToServer(id, at).Error()
	}
	return fmt.Errorf("directory: unknown change kind %d", c.Kind)
}

// retireTTL is how long a RetireVoter request and its result stay valid.
const retireTTL = 3 * leaderInterval

// retiringVoters tracks, on the leader, the nodes whose drain is about to finish.
type retiringVoters struct {
	wake  chan struct{}
	mu    sync.Mutex
	nodes map[placement.NodeID]*retirement
}

type retirement struct{ requested, done time.Time }

// RetireVoter asks the leader to move a node's vote and leadership elsewhere. It reports whether
// the node can now be stopped without an election or a loss of quorum. Callers must poll: the
// request expires after a few seconds. It always returns false on a follower.
func (d *Directory) RetireVoter(id placement.NodeID) bool {
	l := &d.retiring
	l.mu.Lock()
	defer l.mu.Unlock()

	x := l.nodes[id]
	if x == nil {
		x = &retirement{}
		l.nodes[id] = x
	}

	x.requested = time.Now()
	if time.Since(x.done) < retireTTL {
		return true
	}

	select {
	case l.wake <- struct{}{}:
	default:
	}
	return false
}

func (l *retiringVoters) isRetiring(id placement.NodeID) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	x := l.nodes[id]
	return x != nil && time.Since(x.requested) < retireTTL
}

// markRetired records which nodes are safe to stop, once the configuration is stable.
func (l *retiringVoters) markRetired(replicas []placement.Replica, self placement.NodeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, x := range l.nodes {
		i := slices.IndexFunc(replicas, func(r placement.Replica) bool { return r.ID == id })
		switch {
		case time.Since(x.requested) >= retireTTL:
			delete(l.nodes, id)
		case (i < 0 || replicas[i].Drained) && placement.CanStopDrained(replicas, self):
			x.done = time.Now()
		}
	}
}
