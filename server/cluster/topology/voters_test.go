package topology

import (
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvtier/kvtier/internal/ids"
)

// TestVoters runs the scripts in testdata/voters. It prints the changes that the leader makes to the
// Raft configuration, and the final configuration. Node 1 is the leader, unless leader=N is given.
//
// Each input line is one node: "1 voter", "2 non-voter", or "3" for a
// gossip member that is not yet a replica. A node is healthy by default. These flags may follow:
//
//	down DURATION       neither Raft nor gossip has reached the node for this long
//	lagging DURATION    the replica has been behind for this long, but gossip reports it as alive
//	absent-from-gossip  only Raft reaches the node
//	left                the node has announced its departure
//	drained             the node is about to be stopped
//	dedicated           the node has directory-only set
//	never-votes         the node has never-vote set
//	no-record           the directory has no record of the node
//	superseded          the node lost this replica's state, and now runs a new replica
func TestVoters(t *testing.T) {
	datadriven.RunTest(t, "testdata/voters", func(t *testing.T, d *datadriven.TestData) string {
		leader := 1
		d.MaybeScanArgs(t, "leader", &leader)
		var replicas []Replica
		var members []Member
		for line := range strings.Lines(d.Input) {
			fields := strings.Fields(line)
			var number byte
			if _, err := fmt.Sscan(fields[0], &number); err != nil {
				d.Fatalf(t, "%q: %v", line, err)
			}

			member := Member{ID: ids.NodeID{number}, Seen: true}
			replica := Replica{ID: ids.NodeID{number}, CaughtUp: true}
			for i, word := range fields[1:] {
				switch word {
				case "voter":
					replica.Voter = true
				case "drained":
					replica.Drained = true
				case "superseded":
					replica.Instance = 1
					replica.Superseded = true
					replica.CaughtUp = false
				case "never-votes":
					replica.NeverVotes = true
				case "dedicated":
					replica.Dedicated = true
				case "no-record":
					replica.Unknown = true
				case "left":
					member.Left = true
					member.Seen = false
				case "absent-from-gossip":
					member.Seen = false
					member.AbsentFor = time.Hour
				case "down", "lagging":
					since, err := time.ParseDuration(fields[i+2])
					if err != nil {
						d.Fatalf(t, "%q: %v", line, err)
					}
					replica.CaughtUp = false
					replica.BehindFor = since
					if word == "down" {
						member.Seen = false
						member.AbsentFor = since
					}
				case "non-voter":
				default:
					if _, err := time.ParseDuration(word); err != nil { // the argument of "down" or "lagging"
						d.Fatalf(t, "unknown flag %q", word)
					}
				}
			}

			members = append(members, member)
			if len(fields) > 1 {
				replicas = append(replicas, replica)
			}
		}
		return runToCompletion(replicas, members, ids.NodeID{byte(leader)})
	})
}

// For any configuration, the changes preserve the quorum and terminate. Afterwards all drained
// nodes can be stopped together.
func TestVotersKeepTheQuorum(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	casesWithFailure := 0
	for range 20_000 {
		// Build a random configuration. Node 1 is the leader, and any other node may have failed.
		var replicas []Replica
		var members []Member
		failedNodes := 0
		for i := range 1 + rng.IntN(9) {
			id := ids.NodeID{byte(i + 1)}
			member := Member{ID: id, Seen: true}
			isVoter := i == 0 || (i < 5 && rng.IntN(3) > 0)
			replica := Replica{ID: id, Voter: isVoter, CaughtUp: true, Drained: rng.IntN(3) == 0}
			replica.SafeToStop = i > 0 && replica.Drained && rng.IntN(2) == 0
			if i > 0 && rng.IntN(4) == 0 {
				member.Seen = rng.IntN(2) == 0
				if !member.Seen {
					member.AbsentFor = time.Minute
					member.Left = rng.IntN(3) == 0
				}
				replica.CaughtUp = false
				replica.BehindFor = []time.Duration{time.Second, time.Minute}[rng.IntN(2)]
				failedNodes++
			}
			members = append(members, member)
			replicas = append(replicas, replica)
		}

		self := ids.NodeID{1}

		// countVoters returns the number of voters, of responsive voters, of responsive voters that
		// are not drained, and of responsive replicas that are not drained.
		countVoters := func() (voters, responsive, undrainedVoters, undrainedReplicas int) {
			for _, replica := range replicas {
				if replica.CaughtUp && !replica.Drained {
					undrainedReplicas++
				}
				if replica.Voter {
					voters++
					if replica.CaughtUp {
						responsive++
						if !replica.Drained {
							undrainedVoters++
						}
					}
				}
			}
			return voters, responsive, undrainedVoters, undrainedReplicas
		}

		// Apply changes until none is left, checking each one.
		initialConfig := describeReplicas(replicas)
		votersBefore, responsiveBefore, _, _ := countVoters()
		converged := false
		for range 40 {
			change, ok := NextChange(replicas, members, self, 10*time.Second)
			if !ok {
				converged = true
				break
			}

			voters, responsive, _, _ := countVoters()
			isTarget := func(replica Replica) bool { return replica.ID == change.Node }
			target := replicas[slices.IndexFunc(replicas, isTarget)]
			if (change.Kind == Promote || change.Kind == TransferLeadership) && !target.CaughtUp {
				t.Fatalf("%s %d, which has not caught up: %s", change.Kind, change.Node[0], initialConfig)
			}
			if change.Kind == TransferLeadership {
				self = change.Node
			}

			replicas = applyChange(replicas, change)
			votersAfter, responsiveAfter, _, _ := countVoters()
			if responsive > voters/2 && responsiveAfter <= votersAfter/2 {
				t.Fatalf("%s %d loses the quorum: %s", change.Kind, change.Node[0], initialConfig)
			}
			isNonVotingLeader := func(replica Replica) bool { return replica.ID == self && !replica.Voter }
			if slices.ContainsFunc(replicas, isNonVotingLeader) {
				t.Fatalf("the leader has no vote: %s", initialConfig)
			}
		}

		if !converged {
			t.Fatalf("the changes do not terminate: %s", initialConfig)
		}

		voters, responsive, undrainedVoters, undrainedReplicas := countVoters()

		// A replica that failed only recently will recover or be replaced, so a configuration with
		// one is not final and is not checked.
		failedRecently := func(replica Replica) bool { return replica.BehindFor == time.Second }
		recentFailure := slices.ContainsFunc(replicas, failedRecently)
		if !recentFailure && voters%2 == 0 && responsive > voters/2 {
			t.Fatalf("%s becomes %s: an even number of voters", initialConfig, describeReplicas(replicas))
		}

		// Drained nodes can be replaced only if the cluster had a quorum and an undrained replica.
		if recentFailure || undrainedReplicas == 0 || responsiveBefore <= votersBefore/2 {
			continue
		}
		if failedNodes > 0 {
			casesWithFailure++
		}

		// Neither the quorum nor the leadership may depend on a drained node any more.
		isDrainedLeader := func(replica Replica) bool { return replica.ID == self && replica.Drained }
		if undrainedVoters <= voters/2 || slices.ContainsFunc(replicas, isDrainedLeader) {
			t.Fatalf("%s, drained %v, becomes %s, led by %d: the drained nodes are still needed",
				initialConfig, replicas, describeReplicas(replicas), self[0])
		}
	}

	if casesWithFailure < 1000 {
		t.Errorf("only %d cases had a failed node", casesWithFailure)
	}
}

// A node that was called safe to stop may vanish between any two changes, while other nodes drain or fail.
func TestNoChangeNeedsANodeThatIsSafeToStop(t *testing.T) {
	survivesStops := func(replicas []Replica) bool {
		voters := slices.DeleteFunc(slices.Clone(replicas), func(r Replica) bool { return !r.Voter })
		needed := quorum(len(voters))
		remaining := slices.DeleteFunc(voters, func(r Replica) bool { return r.SafeToStop || !r.CaughtUp })
		return len(remaining) >= needed
	}

	rng := rand.New(rand.NewPCG(5, 6))
	for range 20_000 {
		var replicas []Replica
		var members []Member
		for i := range 1 + rng.IntN(8) {
			r := Replica{ID: ids.NodeID{byte(i + 1)}, Voter: i == 0 || (i < 5 && rng.IntN(3) > 0), CaughtUp: true}
			r.Drained, r.Stopping = rng.IntN(2) == 0, rng.IntN(8) == 0
			r.SafeToStop = i > 0 && r.Drained && rng.IntN(2) == 0
			if i > 0 && rng.IntN(5) == 0 {
				r.CaughtUp, r.BehindFor = false, []time.Duration{time.Second, time.Minute}[rng.IntN(2)]
			}
			replicas, members = append(replicas, r), append(members, Member{ID: r.ID, Seen: r.CaughtUp})
		}

		for step, change := range changesOf(replicas, members, ids.NodeID{1}) {
			after := applyChange(replicas, change)
			if step > 40 || (survivesStops(replicas) && !survivesStops(after)) {
				t.Fatalf("step %d is %s %d: %+v", step, change.Kind, change.Node[0], replicas)
			}
			replicas = after
		}
	}
}

// Whichever nodes stop or never vote, the changes end, and no such node keeps a vote that another could take.
// Stops alone never reduce the number of voters.
func TestVotesMoveToEligibleNodes(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	for range 20_000 {
		var replicas []Replica
		var members []Member
		size, eligible, successors := 1+rng.IntN(9), 0, 0
		hasDrains := rng.IntN(3) == 0
		for i := range size {
			r := Replica{ID: ids.NodeID{byte(i + 1)}, Voter: i < votersFor(size), CaughtUp: true}
			r.Stopping, r.NeverVotes, r.Drained = rng.IntN(3) == 0, rng.IntN(5) == 0, hasDrains && rng.IntN(3) == 0
			replicas, members = append(replicas, r), append(members, Member{ID: r.ID, Seen: true})
			if !r.NeverVotes {
				eligible++
			}
			if !r.NeverVotes && !r.Stopping {
				successors++
			}
		}

		initial, want := replicas, votersFor(eligible)
		voters := func() []Replica {
			return slices.DeleteFunc(slices.Clone(replicas), func(r Replica) bool { return !r.Voter })
		}
		for step, change := range changesOf(replicas, members, ids.NodeID{1}) {
			replicas = applyChange(replicas, change)
			target := replicas[change.Node[0]-1]
			isUnfit := target.Voter && (target.Stopping || target.NeverVotes)
			if step > 40 || isUnfit || (!hasDrains && len(voters()) < want) {
				t.Fatalf("step %d is %s %d: %+v", step, change.Kind, change.Node[0], initial)
			}
		}

		total, staying := len(voters()), len(slices.DeleteFunc(voters(), Replica.declinesVote))
		if total%2 == 0 || (!hasDrains && (total != want || staying != min(want, successors))) {
			t.Fatalf("%+v becomes %s", initial, describeReplicas(replicas))
		}
	}
}

// Whatever happens to the nodes, three dedicated voters stay three. While fewer work, none of them is safe to stop.
func TestDedicatedVotersNeverShrink(t *testing.T) {
	rng := rand.New(rand.NewPCG(7, 8))
	for range 20_000 {
		var replicas []Replica
		var members []Member
		for i := range 3 + rng.IntN(3) {
			r := Replica{ID: ids.NodeID{byte(i + 1)}, Voter: i < 3, CaughtUp: true, Dedicated: true}
			r.Drained, r.Stopping = rng.IntN(3) == 0, rng.IntN(8) == 0
			r.SafeToStop = i > 0 && r.Drained && rng.IntN(2) == 0
			if i > 0 && rng.IntN(3) == 0 {
				r.CaughtUp, r.BehindFor = false, []time.Duration{time.Second, time.Minute}[rng.IntN(2)]
				r.Superseded, r.Unknown = rng.IntN(3) == 0, rng.IntN(3) == 0
			}
			replicas, members = append(replicas, r), append(members, Member{ID: r.ID, Seen: r.CaughtUp})
		}
		gpu := Replica{ID: ids.NodeID{9}, NeverVotes: true, CaughtUp: true, Drained: true}
		replicas, members = append(replicas, gpu), append(members, Member{ID: gpu.ID, Seen: true})

		initial, leader := replicas, ids.NodeID{1}
		for step, change := range changesOf(replicas, members, leader) {
			if step > 40 {
				t.Fatalf("the changes do not terminate: %+v", initial)
			}
			if change.Kind == TransferLeadership {
				leader = change.Node
			}
			replicas = applyChange(replicas, change)
		}

		voters := slices.DeleteFunc(slices.Clone(replicas), func(r Replica) bool { return !r.Voter })
		if len(voters) < MinDedicatedVoters {
			t.Fatalf("%+v becomes %s", initial, describeReplicas(replicas))
		}
		working := slices.DeleteFunc(voters, func(r Replica) bool { return !r.CaughtUp })
		isSafeToStop := func(r Replica) bool { return r.Drained && CanStop(r.ID, replicas, leader) }
		if len(working) < MinDedicatedVoters && slices.ContainsFunc(working, isSafeToStop) {
			t.Fatalf("a voter is safe to stop: %+v", replicas)
		}
		if !isSafeToStop(gpu) {
			t.Fatalf("the never-voting node is not safe to stop: %+v", replicas)
		}
	}
}

// changesOf numbers the changes that self and the leaders after it make, until none is needed.
func changesOf(replicas []Replica, members []Member, self ids.NodeID) iter.Seq2[int, Change] {
	return func(yield func(int, Change) bool) {
		for step := 0; ; step++ {
			change, ok := NextChange(replicas, members, self, 10*time.Second)
			if !ok || !yield(step, change) {
				return
			}
			if change.Kind == TransferLeadership {
				self = change.Node
			}
			replicas = applyChange(replicas, change)
		}
	}
}

// runToCompletion applies changes, as a leader does, until none is needed, and returns a transcript.
func runToCompletion(replicas []Replica, members []Member, self ids.NodeID) string {
	var out strings.Builder
	for step, c := range changesOf(replicas, members, self) {
		if step == 40 {
			return out.String() + "the changes do not terminate\n"
		}
		fmt.Fprintf(&out, "%s %d: %s\n", c.Kind, c.Node[0], c.Reason)
		replicas = applyChange(replicas, c)
	}
	return out.String() + "final: " + describeReplicas(replicas) + "\n"
}

// applyChange returns the replicas after applying c.
func applyChange(replicas []Replica, c Change) []Replica {
	var out []Replica
	for _, r := range replicas {
		switch {
		case r.ID != c.Node || r.Instance != c.Instance:
			out = append(out, r)
		case c.Kind == RemoveReplica:
		default:
			r.Voter = c.Kind == Promote || c.Kind == TransferLeadership
			out = append(out, r)
		}
	}

	if c.Kind == AddReplica {
		out = append(out, Replica{ID: c.Node, CaughtUp: true})
	}
	return out
}

// describeReplicas lists the voters and the non-voters.
func describeReplicas(replicas []Replica) string {
	var voters, nonVoters []string
	for _, r := range replicas {
		if r.Voter {
			voters = append(voters, fmt.Sprint(r.ID[0]))
		} else {
			nonVoters = append(nonVoters, fmt.Sprint(r.ID[0]))
		}
	}
	return "voters " + strings.Join(voters, " ") + ", non-voters " + strings.Join(nonVoters, " ")
}
