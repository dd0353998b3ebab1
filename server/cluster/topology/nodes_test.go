package topology

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvtier/kvtier/internal/ids"
)

// TestNodes runs the scripts in testdata/nodes, and prints the actions that NextNodeActions returns.
// Node 1 is the leader. It has been running for an hour, unless leader-uptime says otherwise.
//
// Each input line gives a node's ID, its recorded status and the age of that status, such as
// "3 down 61s". Gossip reports the node as alive by default. These flags may follow:
//
//	claims N           the directory lists N blocks on the node
//	drained            the node has been drained
//	removed            an operator has removed the node
//	removal-due        the node has announced its stop, and asked to be removed by now
//	voter              the node holds a vote
//	responsive         the node responds to Raft
//	absent DURATION    gossip has not seen the node for this long
//	left               the node has announced its departure
//	unknown-to-gossip  gossip has never seen the node
func TestNodes(t *testing.T) {
	timeouts := NodeTimeouts{DownAfter: 5 * time.Second, GracePeriod: time.Minute, ForgetAfter: 24 * time.Hour}
	statuses := map[string]NodeStatus{"up": Up, "down": Down, "draining": Draining, "left": Departed}
	datadriven.RunTest(t, "testdata/nodes", func(t *testing.T, d *datadriven.TestData) string {
		leaderUptime := "1h"
		d.MaybeScanArgs(t, "leader-uptime", &leaderUptime)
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
				ID:          ids.NodeID{byte(n)},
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
				case "removed":
					record.Removed = true
				case "removal-due":
					record.RemovalDue = true
				case "voter":
					record.Voter = true
				case "responsive":
					record.Responsive = true
				case "claims":
					i++
					if record.Claims, err = strconv.ParseInt(fields[i], 10, 64); err != nil {
						d.Fatalf(t, "%v", err)
					}
				case "absent":
					i++
					member.Seen = false
					member.AbsentFor = parseDuration(fields[i])
				case "left":
					member.Seen = false
					member.Left = true
				case "unknown-to-gossip":
					inGossip = false
				default:
					d.Fatalf(t, "unknown flag %q", fields[i])
				}
			}

			records = append(records, record)
			if inGossip {
				members = append(members, member)
			}
		}

		var out strings.Builder
		for _, action := range NextNodeActions(records, members, ids.NodeID{1}, parseDuration(leaderUptime), timeouts) {
			fmt.Fprintf(&out, "%d: %v\n", action.Node.ID[0], action.Kind)
		}

		if out.Len() == 0 {
			return "no actions\n"
		}
		return out.String()
	})
}

// A drained node stays drained however long it is stopped, unless more than maxAbsentRecords
// such nodes are recorded. Then the one that has been stopped longest is forgotten.
func TestStoppedDrainedNodesAreRemembered(t *testing.T) {
	timeouts := NodeTimeouts{DownAfter: time.Second, GracePeriod: time.Minute, ForgetAfter: time.Hour}
	var records []NodeRecord
	for i := range maxAbsentRecords + 1 {
		if actions := NextNodeActions(records, nil, ids.NodeID{}, time.Hour, timeouts); len(actions) > 0 {
			t.Fatalf("with %d drained nodes: got %v, want no actions", i, actions)
		}
		records = append(records, NodeRecord{
			ID: ids.NodeID{1, byte(i), byte(i >> 8)}, Status: Departed, StatusAge: time.Duration(i+1) * time.Hour,
			Drained: true, Cordoned: true,
		})
	}

	actions := NextNodeActions(records, nil, ids.NodeID{}, time.Hour, timeouts)
	if len(actions) != 1 || actions[0] != (NodeAction{Forget, records[maxAbsentRecords]}) {
		t.Errorf("got %v, want the oldest node forgotten", actions)
	}
}
