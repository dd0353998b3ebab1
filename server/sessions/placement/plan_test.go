package placement

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// TestPlans runs the scripts in testdata/plans. The "usage" command describes a cluster with lines
// like these, in which sizes are bytes of HBM/RAM/NVMe:
//
//	node 1 budget=0/100/1000 session-bytes=50 [draining|down]
//	shared-run 1:0/10/0 2:0/10/0
//	session s owner=1 bytes=0/10/0 shared-runs=0,1 idle=5m
//
// A shared run is part of a prefix that several sessions share. Its line lists NODE:SIZE for each
// node that holds it, and sessions refer to it by index. See parseUsage for the other attributes.
//
// The commands "drain node=1" and "rebalance" print a plan. See parseOptions for their
// arguments. With "apply", later commands see the cluster after the plan.
func TestPlans(t *testing.T) {
	datadriven.Walk(t, "testdata/plans", func(t *testing.T, path string) {
		var usage *Usage
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if d.Cmd == "usage" {
				usage = parseUsage(t, d)
				return ""
			}

			var plan *Plan
			var err error
			opts := parseOptions(t, d)
			switch d.Cmd {
			case "drain":
				var node int
				d.ScanArgs(t, "node", &node)
				plan, err = PlanDrain(usage, ids.NodeID{byte(node)}, opts)
			case "rebalance":
				plan, err = PlanRebalance(usage, opts)
			default:
				d.Fatalf(t, "unknown command")
			}
			if err != nil {
				return fmt.Sprintf("%v (ErrNoTarget: %v)\n", err, errors.Is(err, ErrNoTarget))
			}

			checkPlan(t, usage, plan, d.Cmd == "rebalance")
			if d.HasArg("apply") {
				usage = applyPlan(usage, plan)
			}
			return formatPlan(plan)
		})
	})
}

func atoi(t *testing.T, s string) int64 {
	t.Helper()
	n, err := strconv.ParseInt(s, 10, 64)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// parseTiers parses three numbers separated by slashes.
func parseTiers(t *testing.T, s string) (b TierBytes) {
	for i, f := range strings.Split(s, "/") {
		b[i] = atoi(t, f)
	}
	return b
}

// parseOptions converts a command's arguments to planner options.
func parseOptions(t *testing.T, d *datadriven.TestData) (o Options) {
	for _, a := range d.CmdArgs {
		switch a.Key {
		case "slack":
			o.Slack, _ = strconv.ParseFloat(a.Vals[0], 64)
		case "max-migrations":
			o.MaxMigrations = int(atoi(t, a.Vals[0]))
		case "max-bytes":
			o.MaxBytes = atoi(t, a.Vals[0])
		case "bytes-per-sec":
			o.BytesPerSecond = atoi(t, a.Vals[0])
		case "object-store":
			o.HasObjectStore = true
		case "weights": // bytes/hot sessions/hit traffic
			w := parseTiers(t, a.Vals[0])
			o.Weights = Weights{float64(w[0]), float64(w[1]), float64(w[2])}
		case "node", "apply": // read by TestPlans
		default:
			d.Fatalf(t, "unknown option %q", a.Key)
		}
	}
	return o
}

// parseUsage parses the input of a "usage" command; see TestPlans.
func parseUsage(t *testing.T, d *datadriven.TestData) *Usage {
	usage := &Usage{}
	for line := range strings.Lines(d.Input) {
		fields := strings.Fields(line)
		switch fields[0] {
		case "node":
			node := NodeUsage{ID: ids.NodeID{byte(atoi(t, fields[1]))}, Name: "n" + fields[1], Status: topology.Up}
			for _, word := range fields[2:] {
				key, value, _ := strings.Cut(word, "=")
				switch key {
				case "budget":
					node.Budget = parseTiers(t, value)
				case "session-bytes":
					node.SessionBytes = atoi(t, value)
				case "draining":
					node.Status = topology.Draining
				case "down":
					node.Status = topology.Down
				case "hit-bytes-per-sec":
					node.HitBytesPerSecond = atoi(t, value)
				case "unreplicated":
					node.UnreplicatedBytes = atoi(t, value)
				default:
					t.Fatalf("unknown node attribute %q", word)
				}
			}
			usage.Nodes = append(usage.Nodes, node)
		case "shared-run":
			var run SharedRun
			for _, word := range fields[1:] {
				node, bytes, _ := strings.Cut(word, ":")
				location := RunCopy{ids.NodeID{byte(atoi(t, node))}, parseTiers(t, bytes)}
				run.Bytes = location.Bytes.Sum()
				run.Copies = append(run.Copies, location)
			}
			usage.Shared = append(usage.Shared, run)
		case "session":
			session := SessionUsage{ID: ids.SessionID(fields[1]), Epoch: 1}
			for _, word := range fields[2:] {
				key, value, _ := strings.Cut(word, "=")
				switch key {
				case "owner":
					session.Owner = ids.NodeID{byte(atoi(t, value))}
				case "bytes":
					session.Bytes = parseTiers(t, value)
				case "shared-runs":
					for _, runIndex := range strings.Split(value, ",") {
						session.Shared = append(session.Shared, int32(atoi(t, runIndex)))
					}
				case "idle":
					session.Idle, _ = time.ParseDuration(value)
				case "hit-bytes-per-sec":
					session.HitBytesPerSecond = atoi(t, value)
				default:
					t.Fatalf("unknown session attribute %q", word)
				}
			}
			usage.Sessions = append(usage.Sessions, session)
		default:
			t.Fatalf("unknown usage line %q", line)
		}
	}
	return usage
}

// formatPlan formats a plan with one line per step.
func formatPlan(p *Plan) string {
	var b strings.Builder
	for _, m := range p.Migrations {
		fmt.Fprintf(&b, "migrate %s %d -> %d, %d bytes: %s\n",
			m.Session, m.From[0], m.To[0], m.Bytes, m.Reason)
	}

	for _, x := range p.Unplaced {
		fmt.Fprintf(&b, "unplaced at %d: %q, %d bytes: %s\n", x.Node[0], x.Session, x.Bytes, x.Reason)
	}

	if b.Len() == 0 {
		b.WriteString("nothing to do\n")
	}
	if p.ExpectedDuration > 0 {
		fmt.Fprintf(&b, "%d bytes in %v\n", p.Bytes, p.ExpectedDuration)
	}
	if p.Truncated {
		b.WriteString("truncated\n")
	}
	return b.String()
}
