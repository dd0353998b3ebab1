package migrate

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/datadriven"

	"github.com/kvtier/kvtier/internal/ids"
)

var (
	nodeA = ids.NodeID{0xa}
	nodeB = ids.NodeID{0xb}
	nodeC = ids.NodeID{0xc}
	start = time.Unix(1000, 0)
)

func parseNode(t *testing.T, s string) ids.NodeID {
	id, ok := map[string]ids.NodeID{"a": nodeA, "b": nodeB, "c": nodeC}[s]
	if !ok {
		t.Fatalf("unknown node %q", s)
	}
	return id
}

var phasesByName = map[string]Phase{"closed": Gone, "active": Active, "migrating": Migrating, "frozen": Frozen}

var failuresByName = map[string]Failure{
	"unreachable":  Unreachable,
	"unreadable":   Unreadable,
	"no-space":     NoSpace,
	"incompatible": Incompatible,
	"no-tier":      NoTier,
}

// TestMachine replays the scripts in testdata. The machine runs on node A and migrates a session of
// epoch 7 to node B. Each input line is one event:
//
//	start [timeout-minutes=N]                       start a migration
//	resume PHASE                                    resume a migration after a restart
//	record PHASE [owner=c] [epoch=8] [migration=2]  the directory reported the session's record
//	missing BLOCKS BYTES [unavailable=N] [pages=N]  a query found blocks missing on the target
//	copied BYTES                                    a copy finished
//	failed FAILURE [BYTES]                          a query or copy failed after transferring BYTES
//	refused PROPOSAL                                the directory rejected a proposal
//	outcome-unknown PROPOSAL                        a proposal may or may not have been applied
//	target-ineligible                               the target can no longer take the session
//	cancel                                          an operator cancelled the migration
//	+250ms [BYTES]                                  time passed; the copy has transferred BYTES so far
//
// PHASE is a key of phasesByName, FAILURE is a key of failuresByName, and PROPOSAL is prepare,
// freeze, commit or abort. Queries and copies are numbered in the order they start. A result belongs
// to the latest one, unless work-number=N says otherwise.
//
// The output repeats each event, followed by the machine's actions, indented. Its last line starts
// with "=" and shows the final progress.
func TestMachine(t *testing.T) {
	datadriven.Walk(t, "testdata", func(t *testing.T, path string) {
		now := start
		var m Machine
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			var out strings.Builder
			for line := range strings.Lines(d.Input) {
				line = strings.TrimSpace(line)
				actions := runScriptLine(t, &m, &now, strings.Fields(line))
				fmt.Fprintf(&out, "%s\n%s", line, formatActions(actions))
			}

			p := m.Progress()
			fmt.Fprintf(&out, "= %v, round %d, missing %d, sent %d", p.State, p.Round, p.MissingBytes, p.SentBytes)
			if p.UnavailableBlocks > 0 {
				fmt.Fprintf(&out, ", %d unavailable", p.UnavailableBlocks)
			}
			if p.State.Ended() {
				fmt.Fprintf(&out, ", pause %v, %q", p.Pause, p.Reason)
			}
			return out.String() + "\n"
		})
	})
}

// runScriptLine parses the fields of one script line, applies it to m and returns the resulting
// actions.
func runScriptLine(t *testing.T, m *Machine, now *time.Time, fields []string) (actions []Action) {
	t.Helper()
	if duration, ok := strings.CutPrefix(fields[0], "+"); ok {
		after, err := time.ParseDuration(duration)
		if err != nil {
			t.Fatal(err)
		}

		*now = now.Add(after)
		tick := Event{Kind: Tick, Now: *now}
		if len(fields) > 1 {
			if _, err := fmt.Sscan(fields[1], &tick.Bytes); err != nil {
				t.Fatal(err)
			}
		}
		return m.Step(tick)
	}

	event := Event{Now: *now, Number: m.workNumber}
	record := Record{Owner: nodeA, Epoch: 7, MigrationID: ids.MigrationID{1}, Target: nodeB}

	// Options of the form key=value override the defaults. The other words are arguments.
	var args []string
	var limits Limits
	for _, field := range fields[1:] {
		var number int
		switch key, value, named := strings.Cut(field, "="); {
		case !named:
			args = append(args, field)
			continue
		case key == "owner":
			record.Owner = parseNode(t, value)
		default:
			if _, err := fmt.Sscan(value, &number); err != nil {
				t.Fatal(err)
			}

			switch key {
			case "epoch":
				record.Epoch = ids.Epoch(number)
			case "migration":
				record.MigrationID[0] = byte(number)
			case "work-number":
				event.Number = number
			case "pages":
				event.Pages = number
			case "unavailable":
				event.UnavailableBlocks = number
			case "timeout-minutes":
				limits.Timeout = time.Duration(number) * time.Minute
			default:
				t.Fatalf("unknown argument %q", key)
			}
		}
	}

	// intArgument returns argument i as a number, or 0 if it was omitted.
	intArgument := func(i int) (n int64) {
		if i < len(args) {
			_, _ = fmt.Sscan(args[i], &n)
		}
		return n
	}

	switch fields[0] {
	case "start":
		*m, actions = Start(record.MigrationID, record, nodeB, limits, *now)
		return actions
	case "resume":
		record.Phase = phasesByName[args[0]]
		next, actions, ok := Resume(record, nodeA, Limits{}, *now)
		if !ok {
			return []Action{{Text: "nothing to resume"}}
		}
		*m = next
		return actions
	case "record":
		event.Kind = Recorded
		event.Record = record
		event.Record.Phase = phasesByName[args[0]]
	case "missing":
		event.Kind = QueryResult
		event.Blocks = int(intArgument(0))
		event.Bytes = intArgument(1)
	case "copied":
		event.Kind = Copied
		event.Bytes = intArgument(0)
	case "failed":
		event.Kind = Failed
		event.Bytes = intArgument(1)
		event.Failure = failuresByName[args[0]]
	case "refused", "outcome-unknown":
		event.Kind = map[string]EventKind{"refused": Refused, "outcome-unknown": OutcomeUnknown}[fields[0]]
		for kind, name := range actionNames {
			if name == args[0] {
				event.Proposal = ActionKind(kind)
			}
		}
		event.Text = "precondition failed"
	case "target-ineligible":
		event.Kind = TargetIneligible
		event.Text = "is down"
	case "cancel":
		event.Kind = Cancel
		event.Text = "cancelled by an operator"
	default:
		t.Fatalf("unknown event %q", fields)
	}
	return m.Step(event)
}

// formatActions prints one indented line per action, as in the expected output of the scripts.
func formatActions(actions []Action) string {
	var b strings.Builder
	for _, a := range actions {
		fmt.Fprintf(&b, "    %v", a.Kind)
		switch {
		case a.Kind == Notify:
			fmt.Fprintf(&b, " %v", a.State)
		case a.Number > 0:
			fmt.Fprintf(&b, " %d", a.Number)
		case a.Kind == Prepare || a.Kind == Freeze || a.Kind == Commit || a.Kind == Abort:
			fmt.Fprintf(&b, " at epoch %d", a.Epoch)
		}

		if a.Text != "" {
			fmt.Fprintf(&b, ": %s", a.Text)
		}
		b.WriteString("\n")
	}
	return b.String()
}

// Only the target of a running migration takes over, and only if the owner is down.
func TestShouldTakeOver(t *testing.T) {
	for _, phase := range []Phase{Gone, Active, Migrating, Frozen} {
		for _, down := range []bool{false, true} {
			r := Record{Phase: phase, Owner: nodeA, Target: nodeB}
			want := down && phase >= Migrating
			if got := ShouldTakeOver(r, nodeB, down); got != want {
				t.Errorf("phase %d, owner down %v: ShouldTakeOver = %v, want %v", phase, down, got, want)
			}
			if ShouldTakeOver(r, nodeC, down) || ShouldTakeOver(r, nodeA, down) {
				t.Error("a node other than the target would take the session over")
			}
		}
	}
}

// Advise recommends recomputing only if both rates are known and recomputing is faster.
func TestAdvise(t *testing.T) {
	for _, c := range []struct {
		bytes, tokens int64
		rates         Rates
		want          Advice
	}{
		// Rates are prefill tokens per second, then copied bytes per second. Advice is the copy
		// time, the recompute time, and whether to recompute.
		{0, 0, Rates{1000, 1e9}, Advice{}},
		{2e9, 10_000, Rates{1000, 1e9}, Advice{2 * time.Second, 10 * time.Second, false}},
		{2e9, 1_000, Rates{1000, 1e9}, Advice{2 * time.Second, time.Second, true}},
		{2e9, 1_000, Rates{0, 1e9}, Advice{2 * time.Second, 0, false}},
		{2e9, 1_000, Rates{1000, 0}, Advice{0, time.Second, false}},
		{0, 1_000, Rates{1000, 1e9}, Advice{0, time.Second, false}},
		{1e18, 1, Rates{1, 1e-9}, Advice{365 * 24 * time.Hour, time.Second, true}},
	} {
		if got := Advise(c.bytes, c.tokens, c.rates); got != c.want {
			t.Errorf("%d bytes, %d tokens, %+v: got %+v, want %+v", c.bytes, c.tokens, c.rates, got, c.want)
		}
	}
}
