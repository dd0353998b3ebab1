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
// (gossip only), "unseen" (Raft only), "drained", "forgotten" (no node record) and "superseded"
// (the node now runs another replica). Node 1 leads by default.
func TestVoters(t *testing.T) {
	datadriven.RunTest(t, "testdata/voters", func(t *testing.T, d *datadriven.TestData) string {
		leader := 1
		d.MaybeScanArgs(t, "leader", &leader)
		var replicas []Replica
		var members []Member
		for line := range strings.Lines(d.Input) {
			f := strings.Fields(line)
			var n byte
			if _, err := fmt.Sscan(f[0], &n); err != nil {
				d.Fatalf(t, "%q: %v", line, err)
			}

			m := Member{ID: NodeID{n}, Seen: true}
			r := Replica{ID: NodeID{n}, CaughtUp: true}
			for i, word := range f[1:] {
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
					m.Gone = time.Hour
				case "gone", "silent":
					since, err := time.ParseDuration(f[i+2])
					if err != nil {
						d.Fatalf(t, "%q: %v", line, err)
					}
					r.CaughtUp = false
					r.BehindFor = since
					if word == "gone" {
						m.Seen = false
						m.Gone = since
					}
				}
			}

			members = append(members, m)
			if len(f) > 1 {
				replicas = append(replicas, r)
			}
		}
		return decide(replicas, members, NodeID{byte(leader)})
	})
}

// For any configuration, the changes preserve the quorum and terminate. Afterwards all drained
// nodes can be stopped together.
func TestVotersKeepTheQuorum(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	settled := 0
	for range 20_000 {
		var replicas []Replica
		var members []Member
		down := 0
		for i := range 1 + r.IntN(9) {
			id := NodeID{byte(i + 1)}
			m := Member{ID: id, Seen: true}
			x := Replica{ID: id, Voter: i == 0 || i < 5 && r.IntN(3) > 0, CaughtUp: true, Drained: r.IntN(3) == 0}
			if i > 0 && r.IntN(4) == 0 {
				m.Seen = r.IntN(2) == 0
				if !m.Seen {
					m.Gone = time.Minute
					m.Left = r.IntN(3) == 0
				}
				x.CaughtUp = false
				x.BehindFor = []time.Duration{time.Second, time.Minute}[r.IntN(2)]
				down++
			}
			members = append(members, m)
			replicas = append(replicas, x)
		}

		self := NodeID{1}
		counts := func() (voters, responsive, healthy, undrained int) {
			for _, x := range replicas {
				if x.CaughtUp && !x.Drained {
					undrained++
				}
				if x.Voter {
					voters++
					if x.CaughtUp {
						responsive++
						if !x.Drained {
							healthy++
						}
					}
				}
			}
			return voters, responsive, healthy, undrained
		}

		before := describe(replicas)
		votersBefore, responsiveBefore, _, _ := counts()
		ended := false
		for range 40 {
			c, ok := NextChange(replicas, members, self, 10*time.Second)
			if !ok {
				ended = true
				break
			}

			voters, responsive, _, _ := counts()
			if to := replicas[slices.IndexFunc(replicas, func(x Replica) bool { return x.ID == c.Node })]; (c.Kind == Promote || c.Kind == HandOver) &&
				(!to.CaughtUp) {
				t.Fatalf("%s %d, which is not following the leader: %s", c.Kind, c.Node[0], before)
			}
			if c.Kind == HandOver {
				self = c.Node
			}

			replicas = changed(replicas, c)
			if v, a, _, _ := counts(); responsive > voters/2 && a <= v/2 {
				t.Fatalf("%s %d loses the quorum: %s", c.Kind, c.Node[0], before)
			}
			if slices.ContainsFunc(replicas, func(x Replica) bool { return x.ID == self && !x.Voter }) {
				t.Fatalf("the leader has no vote: %s", before)
			}
		}

		if !ended {
			t.Fatalf("never settles: %s", before)
		}

		voters, responsive, healthy, undrained := counts()

		// A replica that failed only recently will recover or be replaced.
		wait := slices.ContainsFunc(replicas, func(x Replica) bool { return x.BehindFor == time.Second })
		if !wait && voters%2 == 0 && responsive > voters/2 {
			t.Fatalf("%s becomes %s: an even number of voters", before, describe(replicas))
		}
		if wait || undrained == 0 || responsiveBefore <= votersBefore/2 {
			continue
		}
		if down > 0 {
			settled++
		}

		if healthy <= voters/2 ||
			slices.ContainsFunc(replicas, func(x Replica) bool { return x.ID == self && x.Drained }) {
			t.Fatalf("%s, drained %v, becomes %s, led by %d: the drained nodes are still needed",
				before, replicas, describe(replicas), self[0])
		}
	}

	if settled < 1000 {
		t.Errorf("only %d cases had a failed node", settled)
	}
}

// decide applies changes, as a leader does, until none is needed.
func decide(replicas []Replica, members []Member, self NodeID) string {
	var out strings.Builder
	for range 40 {
		c, ok := NextChange(replicas, members, self, 10*time.Second)
		if !ok {
			return out.String() + "settled: " + describe(replicas) + "\n"
		}
		fmt.Fprintf(&out, "%s %d: %s\n", c.Kind, c.Node[0], c.Reason)
		if c.Kind == HandOver {
			self = c.Node
		}
		replicas = changed(replicas, c)
	}
	return out.String() + "never settles\n"
}

// changed returns the replicas after applying c.
func changed(replicas []Replica, c Change) []Replica {
	var out []Replica
	for _, r := range replicas {
		switch {
		case r.ID != c.Node || r.Instance != c.Instance:
			out = append(out, r)
		case c.Kind == RemoveReplica:
		default:
			r.Voter = c.Kind == Promote || c.Kind == HandOver
			out = append(out, r)
		}
	}

	if c.Kind == AddReplica {
		out = append(out, Replica{ID: c.Node, CaughtUp: true})
	}
	return out
}

func describe(replicas []Replica) string {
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
