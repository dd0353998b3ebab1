package placement

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
)

// TestVoters runs scripts with one node per line: "1 voter", "2 follower", or "3" for a member that
// is not a replica. Optional flags are "seen" (the default), "gone 12s", "left", "silent 12s"
// (only gossip reaches it), "unseen" (only Raft reaches it), "drained", "forgotten" (no node record)
// and "superseded" (the node now runs another replica). Node 1 leads by default.
func TestVoters(t *testing.T) {
	datadriven.RunTest(t, "testdata/voters", func(t *testing.T, d *datadriven.TestData) string {
		leader := 1
		d.MaybeScanArgs(t, "leader", &leader)
		var replicas []Replica
		var members []Member
		for line := range strings.Lines(d.Input) {
			fields := strings.Fields(line)
			var n byte
			if _, err := fmt.Sscan(fields[0], &n); err != nil {
				d.Fatalf(t, "%q: %v", line, err)
			}

			m := Member{ID: NodeID{n}, Seen: true}
			r := Replica{ID: NodeID{n}, CaughtUp: true}
			for i, word := range fields[1:] {
				switch word {
				case "voter":
					r.Voter = true
				case "drained":
					r.Drained = true
				case "superseded":
					r.Instance = 1
					r.Superseded = true
					r.CaughtUp = false
				case "forgotten":
					r.Unknown = true
				case "left":
					m.Left = true
					m.Seen = false
				case "unseen":
					m.Seen = false
					m.AbsentFor = time.Hour
				case "gone", "silent":
					since, err := time.ParseDuration(fields[i+2])
					if err != nil {
						d.Fatalf(t, "%q: %v", line, err)
					}
					r.CaughtUp = false
					r.BehindFor = since
					if word == "gone" {
						m.Seen = false
						m.AbsentFor = since
					}
				}
			}

			members = append(members, m)
			if len(fields) > 1 {
				replicas = append(replicas, r)
			}
		}
		return runToCompletion(replicas, members, NodeID{byte(leader)})
	})
}

// For any configuration, the changes preserve the quorum and terminate. Afterwards all drained
// nodes can be stopped together.
func TestVotersKeepTheQuorum(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	casesWithFailure := 0
	for range 20_000 {
		// Build a random configuration. Node 1 is the leader, and any other node may have failed.
		var replicas []Replica
		var members []Member
		failedNodes := 0
		for i := range 1 + r.IntN(9) {
			id := NodeID{byte(i + 1)}
			m := Member{ID: id, Seen: true}
			replica := Replica{ID: id, Voter: i == 0 || i < 5 && r.IntN(3) > 0, CaughtUp: true, Drained: r.IntN(3) == 0}
			if i > 0 && r.IntN(4) == 0 {
				m.Seen = r.IntN(2) == 0
				if !m.Seen {
					m.AbsentFor = time.Minute
					m.Left = r.IntN(3) == 0
				}
				replica.CaughtUp = false
				replica.BehindFor = []time.Duration{time.Second, time.Minute}[r.IntN(2)]
				failedNodes++
			}
			members = append(members, m)
			replicas = append(replicas, replica)
		}

		self := NodeID{1}

		// countVoters returns the number of voters, of responsive voters, of responsive voters that
		// are not drained, and of responsive replicas that are not drained.
		countVoters := func() (voters, responsive, healthy, undrained int) {
			for _, replica := range replicas {
				if replica.CaughtUp && !replica.Drained {
					undrained++
				}
				if replica.Voter {
					voters++
					if replica.CaughtUp {
						responsive++
						if !replica.Drained {
							healthy++
						}
					}
				}
			}
			return voters, responsive, healthy, undrained
		}

		// Apply changes until none is left, checking each one.
		before := describeReplicas(replicas)
		votersBefore, responsiveBefore, _, _ := countVoters()
		converged := false
		for range 40 {
			c, ok := NextChange(replicas, members, self, 10*time.Second)
			if !ok {
				converged = true
				break
			}

			voters, responsive, _, _ := countVoters()
			to := replicas[slices.IndexFunc(replicas, func(replica Replica) bool { return replica.ID == c.Node })]
			if (c.Kind == Promote || c.Kind == TransferLeadership) && !to.CaughtUp {
				t.Fatalf("%s %d, which is not following the leader: %s", c.Kind, c.Node[0], before)
			}
			if c.Kind == TransferLeadership {
				self = c.Node
			}

			replicas = applyChange(replicas, c)
			votersAfter, responsiveAfter, _, _ := countVoters()
			if responsive > voters/2 && responsiveAfter <= votersAfter/2 {
				t.Fatalf("%s %d loses the quorum: %s", c.Kind, c.Node[0], before)
			}
			isNonVotingLeader := func(replica Replica) bool { return replica.ID == self && !replica.Voter }
			if slices.ContainsFunc(replicas, isNonVotingLeader) {
				t.Fatalf("the leader has no vote: %s", before)
			}
		}

		if !converged {
			t.Fatalf("the changes do not terminate: %s", before)
		}

		voters, responsive, healthy, undrained := countVoters()

		// A replica that failed only recently will recover or be replaced.
		failedRecently := func(replica Replica) bool { return replica.BehindFor == time.Second }
		recentFailure := slices.ContainsFunc(replicas, failedRecently)
		if !recentFailure && voters%2 == 0 && responsive > voters/2 {
			t.Fatalf("%s becomes %s: an even number of voters", before, describeReplicas(replicas))
		}
		if recentFailure || undrained == 0 || responsiveBefore <= votersBefore/2 {
			continue
		}
		if failedNodes > 0 {
			casesWithFailure++
		}

		// Neither the quorum nor the leadership may depend on a drained node any more.
		if healthy <= voters/2 ||
			slices.ContainsFunc(replicas, func(replica Replica) bool { return replica.ID == self && replica.Drained }) {
			t.Fatalf("%s, drained %v, becomes %s, led by %d: the drained nodes are still needed",
				before, replicas, describeReplicas(replicas), self[0])
		}
	}

	if casesWithFailure < 1000 {
		t.Errorf("only %d cases had a failed node", casesWithFailure)
	}
}

// runToCompletion applies changes, as a leader does, until none is needed, and returns a transcript.
func runToCompletion(replicas []Replica, members []Member, self NodeID) string {
	var out strings.Builder
	for range 40 {
		c, ok := NextChange(replicas, members, self, 10*time.Second)
		if !ok {
			return out.String() + "settled: " + describeReplicas(replicas) + "\n"
		}
		fmt.Fprintf(&out, "%s %d: %s\n", c.Kind, c.Node[0], c.Reason)
		if c.Kind == TransferLeadership {
			self = c.Node
		}
		replicas = applyChange(replicas, c)
	}
	return out.String() + "never settles\n"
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
	var voters, followers []string
	for _, r := range replicas {
		if r.Voter {
			voters = append(voters, fmt.Sprint(r.ID[0]))
		} else {
			followers = append(followers, fmt.Sprint(r.ID[0]))
		}
	}
	return "voters " + strings.Join(voters, " ") + ", followers " + strings.Join(followers, " ")
}
