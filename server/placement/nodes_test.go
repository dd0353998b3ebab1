package placement

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"
)

// TestNodes runs scripts with one node per line, such as "3 down 61s claims 5". Optional flags are
// "seen" (the default), "gone 12s", "left", "unseen" (unknown to gossip), "drained" and "responsive"
// (reachable by Raft). Node 1 is the leader, and the argument "watched" is its uptime, by default
// an hour. Each script prints the actions that NextNodeActions returns.
func TestNodes(t *testing.T) {
	timeouts := NodeTimeouts{DownAfter: 5 * time.Second, GracePeriod: time.Minute, ForgetAfter: 24 * time.Hour}
	statuses := map[string]NodeStatus{"up": Up, "down": Down, "draining": Draining, "left": Departed}
	datadriven.RunTest(t, "testdata/nodes", func(t *testing.T, d *datadriven.TestData) string {
		watched := "1h"
		d.MaybeScanArgs(t, "watched", &watched)
		parseDuration := func(s string) time.Duration {
			v, err := time.ParseDuration(s)
			if err != nil {
				d.Fatalf(t, "%v", err)
			}
			return v
		}

		var records []NodeRecord
		var members []Member
		for line := range strings.Lines(d.Input) {
			fields := strings.Fields(line)
			n, err := strconv.Atoi(fields[0])
			if err != nil || statuses[fields[1]] == 0 {
				d.Fatalf(t, "%q: %v", line, err)
			}

			record := NodeRecord{
				ID:          NodeID{byte(n)},
				Incarnation: 1,
				Status:      statuses[fields[1]],
				StatusAge:   parseDuration(fields[2]),
			}
			member := Member{ID: record.ID, Seen: true}
			inGossip := true
			for i := 3; i < len(fields); i++ {
				switch fields[i] {
				case "drained":
					record.Drained = true
					record.Cordoned = true
				case "responsive":
					record.Responsive = true
				case "claims":
					i++
					if record.Claims, err = strconv.ParseInt(fields[i], 10, 64); err != nil {
						d.Fatalf(t, "%v", err)
					}
				case "gone":
					i++
					member.Seen = false
					member.AbsentFor = parseDuration(fields[i])
				case "left":
					member.Seen = false
					member.Left = true
				case "unseen":
					inGossip = false
				}
			}

			records = append(records, record)
			if inGossip {
				members = append(members, member)
			}
		}

		var out strings.Builder
		for _, x := range NextNodeActions(records, members, NodeID{1}, parseDuration(watched), timeouts) {
			fmt.Fprintf(&out, "%d: %v\n", x.Node.ID[0], x.Kind)
		}

		if out.Len() == 0 {
			return "nothing\n"
		}
		return out.String()
	})
}

// A drained node stays drained however long it is stopped, unless more than maxStoppedCordoned
// such nodes are recorded. Then the one that has been stopped longest is forgotten.
func TestStoppedDrainedNodesAreRemembered(t *testing.T) {
	timeouts := NodeTimeouts{DownAfter: time.Second, GracePeriod: time.Minute, ForgetAfter: time.Hour}
	var records []NodeRecord
	for i := range maxStoppedCordoned + 1 {
		if actions := NextNodeActions(records, nil, NodeID{}, time.Hour, timeouts); len(actions) > 0 {
			t.Fatalf("with %d drained nodes: %v", i, actions)
		}
		records = append(records, NodeRecord{
			ID: NodeID{1, byte(i), byte(i >> 8)}, Status: Departed, StatusAge: time.Duration(i+1) * time.Hour,
			Drained: true, Cordoned: true,
		})
	}

	actions := NextNodeActions(records, nil, NodeID{}, time.Hour, timeouts)
	if len(actions) != 1 || actions[0] != (NodeAction{Forget, records[maxStoppedCordoned]}) {
		t.Errorf("got %v, want the oldest node forgotten", actions)
	}
}
