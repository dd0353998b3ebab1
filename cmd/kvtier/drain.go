package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// drainOut is what drain prints as JSON.
type drainOut struct {
	Proposal *admin.Proposal   `json:"proposal"`
	Plan     *admin.PlanStatus `json:"plan"` // null after a dry run; both are if the node was drained before
}

// planFlags are the bounds of carrying a plan out.
type planFlags struct {
	most, total   bandwidth
	deadline, hot time.Duration
}

func (f *planFlags) bind(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.Var(&f.most, "max-bandwidth", "most that a node sends or receives for all plans, such as 2GiB/s; 0: no limit")
	flags.Var(&f.total, "max-total-bandwidth", "most of all nodes and plans together; 0: no limit")
	flags.DurationVar(&f.deadline, "deadline", 0, "time after which it stops, and tells what is left; 0: none")
	flags.DurationVar(&f.hot, "hot-within", 0, "time after its last use that something is hot (default 1m0s)")
}

func (f *planFlags) options() (admin.PlanOptions, error) {
	if f.deadline < 0 || f.hot < 0 || f.hot > 0 && f.hot < time.Millisecond || f.most < 0 || f.total < 0 {
		return admin.PlanOptions{}, usagef("--deadline, --max-bandwidth and --max-total-bandwidth are not negative, --hot-within is at least 1ms")
	}
	return admin.PlanOptions{NodeBytesPerSecond: int64(f.most), TotalBytesPerSecond: int64(f.total), Deadline: f.deadline, HotWithin: f.hot}, nil
}

func newDrain(out *output, stderr io.Writer) *cobra.Command {
	var at target
	var bounds planFlags
	var dry, drop, status bool
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Empty a node: its sessions move, what nobody else holds is copied, it leaves",
		Long: `drain takes a node out while it runs: nothing new is placed there, its sessions move to
other nodes, blocks that no other node holds are copied, the hottest first, and then the
node leaves the cluster. It serves what it has until its process is stopped, so no fetch
fails. It stays out, also when it starts again, until kvtier undrain.

The drain goes on if this command is ended, by ctrl-C too: --status tells how far it is, or how it ended,
and begins nothing. Run drain again with other bounds to change those. At its deadline, which counts from its begin, it stops and tells what is left
(exit code 1); the node stays draining.`,
		Example: `  kvtier drain gpu-7 --dry-run
  kvtier drain gpu-7
  kvtier drain gpu-7 --max-bandwidth 2GiB/s --deadline 10m
  kvtier drain gpu-7 --status
  kvtier drain gpu-7 --drop-cold -o json`,
		Args: oneArg("a node"),
		RunE: func(cmd *cobra.Command, args []string) error {
			o, err := bounds.options()
			if err != nil {
				return err
			}
			o.DropCold = drop
			if status {
				for _, other := range []string{"dry-run", "drop-cold", "max-bandwidth", "max-total-bandwidth", "deadline", "hot-within"} {
					if cmd.Flags().Changed(other) {
						return usagef("--status changes nothing: leave out --%s", other)
					}
				}
				return at.ask(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
					p, err := a.DrainStatus(ctx, args[0])
					if err != nil {
						return err
					}
					return showPlan(ctx, out, a, p)
				})
			}
			return at.ask(cmd.Context(), func(ctx context.Context, a *admin.Client) error { return drain(ctx, out, stderr, a, args[0], o, dry) })
		},
	}
	at.bind(cmd)
	bounds.bind(cmd)
	cmd.Flags().BoolVar(&dry, "dry-run", false, "tell what would be done, and change nothing")
	cmd.Flags().BoolVar(&status, "status", false, "tell how the drain is that runs, or how the last one ended, and change nothing")
	cmd.Flags().BoolVar(&drop, "drop-cold", false, "give up blocks that nobody else holds and that were not used within --hot-within")
	return cmd
}

// refused reports whether a node said why it does not do something: then nothing goes on.
func refused(err error) bool {
	return errors.Is(err, paging.ErrNotFound) || errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrDenied) || errors.Is(err, paging.ErrNoSpace) || errors.Is(err, paging.ErrIncompatible)
}

// goesOn is why a command ends while what it began goes on in the cluster, and how to
// watch that and how to end it. Whoever pressed ctrl-C is not told of an error.
func goesOn(ctx context.Context, err error, what, watch, end string) error {
	why := err.Error()
	if ctx.Err() != nil {
		why = "interrupted"
	}
	return fmt.Errorf("%s: %s in the background\nwatch it:  %s\nend it:    %s", why, what, watch, end)
}

// errLeft is a plan that ended and left something.
var errLeft = errors.New("is not done")

func drain(ctx context.Context, out *output, stderr io.Writer, a *admin.Client, node string, o admin.PlanOptions, dry bool) error {
	found := drainOut{}
	begun := false
	nodes, _ := a.Nodes(ctx) // what is asked next tells why not
	for _, n := range nodes {
		if n.State == "left" && (n.Name == node || n.Node == node) {
			if out.json() {
				return out.value(drainOut{})
			}
			_, err := fmt.Fprintf(out.w, "node %s is drained: its process can be stopped; kvtier undrain %s has it take part again\n", n.Name, n.Name)
			return err
		}
	}
	live := newLive(stderr)
	last, err := a.Drain(ctx, node, o, dry, func(p *admin.Proposal, st *admin.PlanStatus) {
		if p != nil {
			found.Proposal = p
			if !out.json() {
				printProposal(out, p, nodes)
			}
			return
		}
		begun = true
		live.plan(st)
	})
	live.close()
	if err != nil {
		if begun && !refused(err) {
			return goesOn(ctx, err, fmt.Sprintf("the drain of %s goes on", node), "kvtier drain "+node+" --status", "kvtier undrain "+node)
		}
		return err
	}
	found.Plan = last
	if out.json() {
		if err := out.value(found); err != nil {
			return err
		}
	}
	if dry {
		return nil
	}
	return endOfPlan(out, last)
}

// endOfPlan prints how a plan ended; an error if something is left.
func endOfPlan(out *output, p *admin.PlanStatus) error {
	if p == nil {
		return fmt.Errorf("the plan %w, or how it ended is not known", errLeft)
	}
	name := planName(p)
	if p.State != "done" {
		return fmt.Errorf("%s %w: %s", name, errLeft, cmp.Or(p.Why, p.State))
	}
	if !out.json() {
		fmt.Fprintf(out.w, "%s: done in %s: %s moved, %s copied\n", name, seconds(p.TookS), counted(p.Moved, "session", "sessions"), bench.FormatBytes(int64(p.CopiedBytes))) //nolint:gosec // bytes of a machine
		if p.Why != "" {
			fmt.Fprintln(out.w, p.Why)
		}
	}
	return nil
}

func planName(p *admin.PlanStatus) string {
	if p.Node == "" {
		return p.Kind
	}
	return p.Kind + " of " + p.Node
}

// maxShownSteps is how many steps are printed for people; -o json has all.
const maxShownSteps = 50

func printProposal(out *output, p *admin.Proposal, nodes roster) {
	kinds := map[string]int{}
	for _, s := range p.Steps {
		kinds[s.Kind]++
	}
	silent := slices.ContainsFunc(p.Unplaced, func(u admin.PlanUnplaced) bool { return u.Session == "" && u.Bytes == 0 })
	switch {
	case len(p.Steps) == 0 && silent:
		fmt.Fprintln(out.w, "plan: nothing that is known has to move")
	case len(p.Steps) == 0:
		fmt.Fprintln(out.w, "plan: nothing has to move")
	default:
		fmt.Fprintf(out.w, "plan: %s", counted(kinds["move"], "session moves", "sessions move"))
		if n := kinds["copy"]; n > 0 {
			fmt.Fprintf(out.w, ", %s of blocks of no session", counted(n, "copy", "copies"))
		}
		if n := kinds["drop"]; n > 0 {
			fmt.Fprintf(out.w, ", %s of such blocks", counted(n, "drop", "drops"))
		}
		fmt.Fprintf(out.w, ", %s", bench.FormatBytes(int64(p.Bytes))) //nolint:gosec // bytes of a machine
		if p.ExpectedS > 0 {
			fmt.Fprintf(out.w, ", %s", about(p.ExpectedS))
		}
		fmt.Fprintln(out.w)
	}
	var rows [][]string
	for _, s := range p.Steps[:min(len(p.Steps), maxShownSteps)] {
		what := s.Session
		if what == "" {
			what = "-"
		}
		rows = append(rows, []string{s.Kind, what, nodes.short(s.From), nodes.short(s.To), bench.FormatBytes(int64(s.Bytes)), s.Why}) //nolint:gosec // likewise
	}
	if len(rows) > 0 {
		_ = out.table([]string{"step", "session", "from", "to", "bytes", "why"}, rows) // what is printed next fails the same way
	}
	if n := len(p.Steps) - maxShownSteps; n > 0 {
		fmt.Fprintf(out.w, "and %d more steps\n", n)
	}
	for _, u := range p.Unplaced[:min(len(p.Unplaced), maxShownSteps)] {
		what := "blocks of no session"
		switch {
		case u.Session != "":
			what = "session " + u.Session
		case u.Bytes == 0: // of the node itself
			fmt.Fprintln(out.w, u.Why)
			continue
		}
		fmt.Fprintf(out.w, "stays: %s (%s): %s\n", what, bench.FormatBytes(int64(u.Bytes)), u.Why) //nolint:gosec // likewise
	}
	if p.More {
		fmt.Fprintln(out.w, "a bound ended the plan: another one goes on after it")
	}
}

// planLine is how far a plan is, in a line.
func planLine(p *admin.PlanStatus) string {
	line := fmt.Sprintf("%s: %s moved, %s copied", p.State, counted(p.Moved, "session", "sessions"), bench.FormatBytes(int64(p.CopiedBytes))) //nolint:gosec // bytes of a machine
	if p.Rate > 0 {
		line += fmt.Sprintf(", %s/s", bench.FormatBytes(int64(p.Rate))) //nolint:gosec // likewise
	}
	if p.LeftS > 0 {
		line += ", about " + seconds(p.LeftS) + " left"
	}
	switch {
	case p.Doing != "":
		line += "; " + p.Doing
	case p.Why != "":
		line += "; " + p.Why
	}
	return line
}

func newUndrain(out *output) *cobra.Command {
	var at target
	cmd := &cobra.Command{
		Use:   "undrain NODE",
		Short: "Have a node take part again that is being drained, or was",
		Long: `undrain ends the drain of a node, if one runs, and has the node take part again: it
claims what it holds, and is given sessions and blocks. What was moved stays where it is.`,
		Example: "  kvtier undrain gpu-7",
		Args:    oneArg("a node"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return at.ask(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				name, err := a.Undrain(ctx, args[0])
				if err != nil {
					return err
				}
				if out.json() {
					return out.value(map[string]string{"undrained": name})
				}
				nodes, _ := a.Nodes(ctx) // else it counts as one that answers
				_, err = fmt.Fprintln(out.w, undrained(name, nodes))
				return err
			})
		},
	}
	at.bind(cmd)
	return cmd
}

// undrained is what has become of a node whose drain was ended.
func undrained(name string, nodes roster) string {
	i := slices.IndexFunc(nodes, func(n admin.NodeStatus) bool { return n.Name == name || strings.HasPrefix(n.Node, name) })
	if i >= 0 && (!nodes[i].Seen || nodes[i].State == "down") {
		return fmt.Sprintf("node %s is not drained any more, but does not answer: it takes part when it runs again", name)
	}
	return fmt.Sprintf("node %s takes part again", name)
}

func newAudit(out *output) *cobra.Command {
	var at target
	var since time.Duration
	var limit int
	cmd := &cobra.Command{
		Use:   "audit",
		Short: "List what was done in the cluster, and by whom",
		Long: `audit lists the last records of the audit trail, the latest last: what operators did,
and what the nodes did among themselves: sessions that moved or were taken over, nodes
that went down, left or came back. The cluster keeps 5,000 records of such sessions, and
5,000 of everything else.`,
		Example: "  kvtier audit\n  kvtier audit --since 1h --limit 1000 -o json",
		Args:    noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if since < 0 || limit < 1 {
				return usagef("--since is not negative and --limit at least 1")
			}
			return at.ask(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				var from time.Time
				if since > 0 {
					from = time.Now().Add(-since)
				}
				records, err := a.Audit(ctx, from, limit)
				if err != nil {
					return err
				}
				if out.json() {
					return out.value(map[string][]admin.AuditRecord{"records": records})
				}
				var rows [][]string
				for _, r := range records {
					rows = append(rows, []string{r.Time.Format(time.RFC3339), r.Who, r.What, r.Subject, r.Outcome})
				}
				return out.table([]string{"time", "who", "what", "of", "outcome"}, rows)
			})
		},
	}
	at.bind(cmd)
	cmd.Flags().DurationVar(&since, "since", 0, "only what was done within this time; 0: all that is kept")
	cmd.Flags().IntVar(&limit, "limit", 100, "most records, the latest of them; at most 10000")
	return cmd
}
