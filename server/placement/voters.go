package placement

import (
	"bytes"
	"cmp"
	"slices"
	"time"
)

// Member is a node as gossip sees it.
type Member struct {
	ID   NodeID
	Seen bool          // currently alive
	Gone time.Duration // downtime; 0 while Seen
	Left bool          // announced its departure

	Instance uint64 // of the replica that it runs; see Replica
}

// Replica is a member of the Raft configuration. A node that loses its Raft state returns as a new
// instance, so the configuration can briefly hold several replicas of one node.
type Replica struct {
	ID         NodeID
	Instance   uint64
	Superseded bool // another replica has taken its place, so it will never respond again

	Voter     bool
	CaughtUp  bool          // responsive and caught up
	BehindFor time.Duration // time since it was last caught up, within the current term
	Drained   bool          // about to be stopped
	Unknown   bool          // has no node record: removed, or just joined
}

// ChangeKind is a kind of configuration change.
type ChangeKind uint8

// Kinds of change.
const (
	AddReplica ChangeKind = iota + 1 // as a non-voter
	Promote                          // a follower becomes a voter
	Demote                           // a voter becomes a follower
	RemoveReplica
	HandOver // transfer leadership
)

// String is the lower-case verb.
func (k ChangeKind) String() string {
	return [...]string{"none", "add", "promote", "demote", "remove", "hand over to"}[k]
}

// Change is one change of the directory's configuration.
type Change struct {
	Kind     ChangeKind
	Node     NodeID
	Instance uint64
	Reason   string
}

func (r Replica) change(kind ChangeKind, reason string) Change {
	return Change{Kind: kind, Node: r.ID, Instance: r.Instance, Reason: reason}
}

// is reports whether r is the replica that a node runs.
func (r Replica) is(node NodeID) bool { return r.ID == node && !r.Superseded }

// votersFor returns the desired number of voters for n nodes. Two nodes get one voter, because two
// voters would tolerate no failure either.
func votersFor(n int) int {
	switch {
	case n >= 7:
		return 5
	case n >= 3:
		return 3
	case n >= 1:
		return 1
	}
	return 0
}

// ExpectedVoters returns how many healthy voters NextChange arrives at, at least, with some running
// nodes of which some are not drained.
func ExpectedVoters(running, undrained int) int {
	if want := votersFor(running); undrained >= quorum(want) {
		return want
	}
	return 1
}

// NextChange returns the next Raft configuration change for the leader self, if any. The caller
// applies it and asks again. The rules are:
//
//   - Only a replica that follows the log gets a vote or the leadership.
//   - No change may leave the following voters without a quorum.
//   - An even number of voters adds no fault tolerance, so it is only a transitional step.
//   - A voter that has been away for replaceAfter is demoted once its replacement is promoted, or
//     if another voter is drained.
//   - A superseded replica is treated like one whose node has left.
//   - A drained node hands over the leadership, then its vote. Without a replacement it keeps the
//     vote, unless stopping all drained nodes would lose the quorum. On the same terms, it fills a
//     vacancy that no other node can.
func NextChange(replicas []Replica, members []Member, self NodeID, replaceAfter time.Duration) (Change, bool) {
	byID := make(map[NodeID]Member, len(members))
	known := 0
	for _, m := range members {
		byID[m.ID] = m
	}

	replicas = slices.SortedFunc(slices.Values(replicas),
		func(a, b Replica) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	in := make(map[NodeID]bool, len(replicas))
	for _, r := range replicas {
		in[r.ID] = in[r.ID] || !r.Superseded
	}

	if c, ok := addNewMember(members, in); ok {
		return c, true
	}

	v := electorate{byID: byID, self: self, replaceAfter: replaceAfter}
	for _, r := range replicas {
		// Nodes that will not come back do not count towards the cluster size.
		if v.hasLeft(r) || ((r.Drained || r.Unknown) && v.lost(r)) {
			continue
		}
		known++
	}

	v.want = votersFor(known)
	v.count(replicas)
	v.addDrainedCandidates(replicas)
	c, ok := v.next(replicas)
	return c, ok && v.keepsQuorum(c, replicas)
}

// addNewMember adds the first live member that is not a replica yet.
func addNewMember(members []Member, in map[NodeID]bool) (Change, bool) {
	members = slices.SortedFunc(slices.Values(members),
		func(a, b Member) int { return bytes.Compare(a.ID[:], b.ID[:]) })
	for _, m := range members {
		if m.Seen && !m.Left && !in[m.ID] {
			return Replica{ID: m.ID, Instance: m.Instance}.change(AddReplica, "it joined"), true
		}
	}
	return Change{}, false
}

// electorate summarizes the configuration for one decision.
type electorate struct {
	byID         map[NodeID]Member
	self         NodeID
	replaceAfter time.Duration
	want         int

	voters        int // in the configuration
	gone          int // lost voters
	drained       int // drained voters that are not lost
	following     int // voters that follow the log, including the leader
	leaderDrained bool
	candidates    []Replica // non-voters eligible for promotion
}

// hasLeft reports whether a replica is gone for good.
func (v *electorate) hasLeft(r Replica) bool { return r.Superseded || v.byID[r.ID].Left }

// follows reports whether a replica is currently following the log.
func (v *electorate) follows(r Replica) bool {
	return r.is(v.self) || (r.CaughtUp && !v.hasLeft(r))
}

// lost reports whether a replica has left or has been away for too long.
func (v *electorate) lost(r Replica) bool {
	return !v.follows(r) && (v.hasLeft(r) || r.BehindFor >= v.replaceAfter)
}

func (v *electorate) count(replicas []Replica) {
	for _, r := range replicas {
		if !r.Voter {
			if v.follows(r) && v.byID[r.ID].Seen && !r.Drained {
				v.candidates = append(v.candidates, r)
			}
			continue
		}

		v.voters++
		v.leaderDrained = v.leaderDrained || (r.is(v.self) && r.Drained)
		if v.follows(r) {
			v.following++
		}

		switch {
		case v.lost(r):
			v.gone++
		case r.Drained:
			v.drained++
		}
	}
}

// addDrainedCandidates lets drained nodes fill the vacancies that remain after all other candidates.
// Otherwise three nodes, of which one is drained and replaced, could never tolerate a failure again.
func (v *electorate) addDrainedCandidates(replicas []Replica) {
	if undrained := v.voters - v.gone - v.drained + len(v.candidates); undrained < quorum(v.want) {
		return
	}

	for _, r := range replicas {
		vacant := v.voters-v.gone+len(v.candidates) < v.want
		if vacant && !r.Voter && r.Drained && v.follows(r) && v.byID[r.ID].Seen {
			v.candidates = append(v.candidates, r)
		}
	}
}

func quorum(voters int) int { return voters/2 + 1 }

// keepsQuorum reports whether the caught-up voters form a quorum after a change.
func (v *electorate) keepsQuorum(c Change, replicas []Replica) bool {
	switch c.Kind {
	case Promote:
		return v.following+1 >= quorum(v.voters+1)
	case Demote:
		rest := v.following
		i := slices.IndexFunc(replicas, func(r Replica) bool { return r.ID == c.Node && r.Instance == c.Instance })
		if v.follows(replicas[i]) {
			rest--
		}
		return rest >= quorum(v.voters-1)
	case AddReplica, RemoveReplica, HandOver:
	}
	return true
}

// CanStopDrained reports whether all drained nodes can stop without losing the quorum or the
// leader.
func CanStopDrained(replicas []Replica, self NodeID) bool {
	voters, stay := 0, 0
	for _, r := range replicas {
		if r.is(self) && r.Drained {
			return false
		}
		if r.Voter {
			voters++
			if !r.Drained && (r.CaughtUp || r.is(self)) {
				stay++
			}
		}
	}
	return stay >= quorum(voters)
}

func (v *electorate) next(replicas []Replica) (Change, bool) {
	healthy := v.voters - v.gone - v.drained
	even := v.voters%2 == 0

	// Promote first, but a lone candidate only if the result can end up odd.
	if healthy < v.want && (len(v.candidates) > 1 || (len(v.candidates) == 1 && (even || v.gone+v.drained > 0))) {
		return v.candidates[0].change(Promote, "more responsive voters are needed"), true
	}
	if even || v.voters > v.want || (v.drained > 0 && healthy > 0) {
		if i := slices.IndexFunc(replicas, func(r Replica) bool { return r.Voter && v.lost(r) }); i >= 0 {
			return replicas[i].change(Demote, "it is unresponsive"), true
		}
	}

	if c, ok := v.retireDrained(replicas, healthy); ok {
		return c, true
	}

	// A drained leader is about to hand over, and its vote goes next.
	if healthy > v.want || (even && (healthy == 0 || !v.leaderDrained)) {
		if c, ok := v.demoteSurplus(replicas); ok {
			return c, true
		}
	}

	for _, r := range replicas {
		stopped := !v.byID[r.ID].Seen && (r.Unknown || (r.Drained && v.lost(r)))
		if !r.Voter && !r.is(v.self) && (v.hasLeft(r) || stopped) {
			return r.change(RemoveReplica, "it has left permanently"), true
		}
	}
	return Change{}, false
}

// demoteSurplus demotes the least useful voter: an unresponsive one, else a drained one, else the
// highest ID.
func (v *electorate) demoteSurplus(replicas []Replica) (Change, bool) {
	rest := slices.DeleteFunc(slices.Clone(replicas), func(r Replica) bool { return !r.Voter || r.is(v.self) })
	if len(rest) == 0 {
		return Change{}, false
	}

	usefulness := func(r Replica) int {
		switch {
		case !v.follows(r):
			return 0
		case r.Drained:
			return 1
		}
		return 2
	}

	least := slices.MinFunc(rest, func(a, b Replica) int {
		return cmp.Or(cmp.Compare(usefulness(a), usefulness(b)), bytes.Compare(b.ID[:], a.ID[:]))
	})
	return least.change(Demote, "fewer voters are enough"), true
}

// retireDrained moves the leadership off a drained leader, or demotes a drained voter.
func (v *electorate) retireDrained(replicas []Replica, healthy int) (Change, bool) {
	if healthy == 0 {
		return Change{}, false
	}
	if v.leaderDrained {
		i := slices.IndexFunc(replicas, func(to Replica) bool { return to.Voter && !to.Drained && v.follows(to) })
		if i < 0 {
			return Change{}, false
		}
		return replicas[i].change(HandOver, "the leader is drained"), true
	}

	// Keep the vote if it has no replacement and losing it is harmless, or if it is needed right
	// now.
	if (healthy < v.want && v.voters <= v.want && healthy >= quorum(v.voters)) || v.following-1 < quorum(v.voters-1) {
		return Change{}, false
	}

	for _, r := range replicas {
		if r.Voter && r.Drained && !v.lost(r) {
			return r.change(Demote, "it is drained and can be stopped"), true
		}
	}
	return Change{}, false
}
