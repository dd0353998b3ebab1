package admincmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file implements drain and undrain, and the plan output that rebalance shares. A plan is the
// list of session migrations that the cluster runs for a
// drain or a rebalance. A proposal is a plan that has been computed but not started.

// drainOutput returns the JSON output of drain. The plan is null after a dry run, and both fields are
// null if the node is drained and has stopped.
func drainOutput(proposal *kvtierv1.PlanProposal, plan *kvtierv1.PlanStatus) map[string]cli.Message {
	return map[string]cli.Message{"proposal": {Message: proposal}, "plan": {Message: plan}}
}

// planFlags holds the limits shared by drain and rebalance.
type planFlags struct {
	nodeBandwidth, totalBandwidth cli.Bandwidth
	deadline, hotWindow           time.Duration
}

func (f *planFlags) bind(cmd *cobra.Command, deadline time.Duration) {
	flags := cmd.Flags()
	flags.Var(&f.nodeBandwidth, "max-bandwidth",
		"per-node bandwidth limit for all plans, such as 2GiB/s; 0 is unlimited")
	flags.Var(&f.totalBandwidth, "max-total-bandwidth", "cluster-wide bandwidth limit for all plans; 0 is unlimited")
	flags.DurationVar(&f.deadline, "deadline", deadline,
		"stop after this long and report what remains; 0 is unlimited")
	flags.DurationVar(&f.hotWindow, "hot-window", time.Minute, "treat data used within this period as hot")
}

// options validates the flags and converts them to plan options.
func (f *planFlags) options() (admin.PlanOptions, error) {
	validHotWindow := f.hotWindow == 0 || f.hotWindow >= time.Millisecond
	if f.deadline < 0 || !validHotWindow || f.nodeBandwidth < 0 || f.totalBandwidth < 0 {
		return admin.PlanOptions{}, cli.Usagef(
			"--deadline and bandwidth limits must not be negative, and --hot-window must be at least 1ms")
	}
	return admin.PlanOptions{
		NodeBytesPerSecond:  int64(f.nodeBandwidth),
		TotalBytesPerSecond: int64(f.totalBandwidth),
		Timeout:             f.deadline,
		HotWindow:           f.hotWindow,
	}, nil
}

func newDrain(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var limits planFlags
	var dryRun, statusOnly bool
	cmd := &cobra.Command{
		Use:   "drain NODE",
		Short: "Move sessions and the most valuable blocks off a node",
		Long: `Prepare a node to stop without losing sessions or the quorum. The node is cordoned, which means
that it gets no new sessions. Its sessions and its vote move to other nodes. It then copies its
blocks to those nodes, hottest first. A full node accepts a block only in place of a less
valuable one. The drained node keeps serving until you stop it. It stays drained, even after a
restart, until you run kvtier undrain.

Exit code 0 means that the node is safe to stop, even if blocks were left behind. The result
lists those blocks by tenant, cause and idle time. After a failure, the node stays cordoned.
Draining a drained node checks the quorum again, and moves what has arrived since.

The deadline counts from the start of the drain. By default, it only stops the copying of blocks
to other nodes, and the last node of a cluster still finishes its upload to the object store. If
you set a deadline yourself, the drain also fails if sessions remain at that time.

The drain continues if this command is interrupted. Use --status to check on it, or run
drain again to change its limits.`,
		Example: `  kvtier drain gpu-7 --dry-run
  kvtier drain gpu-7
  kvtier drain gpu-7 --max-bandwidth 2GiB/s --deadline 2m
  kvtier drain gpu-7 --status
  kvtier drain gpu-7 --deadline 0 -o json`,
		Args: cli.OneArg("a node"),

		ValidArgsFunction: target.CompleteNodes,
		RunE: func(cmd *cobra.Command, args []string) error {
			options, err := limits.options()
			if err != nil {
				return err
			}

			if !cmd.Flags().Changed("deadline") {
				options.Timeout = 0 // the cluster applies the default, and a running drain keeps its deadline
			} else if options.Timeout == 0 {
				options.Timeout = admin.MaxTimeout
			}

			// --status only reads, so reject the flags that would suggest that it changes the drain.
			if statusOnly {
				for _, other := range []string{
					"dry-run", "max-bandwidth", "max-total-bandwidth", "deadline", "hot-window",
				} {
					if cmd.Flags().Changed(other) {
						return cli.Usagef("--status cannot be combined with --%s", other)
					}
				}

				return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
					p, err := a.DrainStatus(ctx, hexArgument(args[0]))
					if err != nil {
						return err
					}
					return showPlan(ctx, out, a, p)
				})
			}

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				return drain(ctx, out, stderr, a, hexArgument(args[0]), options, dryRun)
			})
		},
	}

	target.Bind(cmd)
	limits.bind(cmd, 10*time.Minute)
	cmd.Flags().BoolVar(&dryRun, "dry-run", false, "print the plan without running it")
	cmd.Flags().BoolVar(&statusOnly, "status", false, "show the status of the current or last drain")
	return cmd
}

// isRejection reports whether the node definitely refused a request, so that nothing is running.
func isRejection(err error) bool {
	return errors.Is(err, paging.ErrNotFound) || errors.Is(err, paging.ErrInvalid) ||
		errors.Is(err, paging.ErrDenied) ||
		errors.Is(err, paging.ErrNoSpace) ||
		errors.Is(err, paging.ErrIncompatible)
}

// stillRunningError reports that the command stopped while its operation continues, with the
// commands to monitor and cancel it.
func stillRunningError(ctx context.Context, err error, operation, monitorCommand, cancelCommand string) error {
	reason := err.Error()
	if ctx.Err() != nil {
		reason = "interrupted"
	}
	return fmt.Errorf("%s: %s in the background\nto monitor: %s\nto cancel:  %s",
		reason, operation, monitorCommand, cancelCommand)
}

// describeProgress returns the verb phrase for an operation whose command has stopped. confirmed is
// false if the node has not acknowledged the start. The node may have started the operation even
// so.
func describeProgress(confirmed bool) string {
	if confirmed {
		return "continues"
	}
	return "may have started"
}

// errIncomplete reports a plan that ended with work remaining.
var errIncomplete = errors.New("did not complete")

// drain starts a drain, or attaches to a running one, and shows its progress until it ends.
func drain(
	ctx context.Context,
	out *cli.Output,
	stderr io.Writer,
	a *admin.Client,
	node string,
	options admin.PlanOptions,
	dryRun bool,
) error {
	var proposal *kvtierv1.PlanProposal
	started := false
	nodes, _ := a.Nodes(ctx) // a connection error is reported by the next call

	// A node that is cut off must not vouch for a drained one, which may have been undrained since.
	isDrained := slices.ContainsFunc(nodes, func(n *kvtierv1.NodeStatus) bool {
		return isOutOfService(n) && (n.Name == node || hex.EncodeToString(n.Node) == node)
	})
	if err := cli.RequireCurrent(a); err != nil && isDrained {
		return err
	}

	// The callback receives the proposal first, and then status updates.
	line := newStatusLine(stderr)
	finalStatus, err := a.Drain(ctx, node, options, dryRun, func(p *kvtierv1.PlanProposal, st *kvtierv1.PlanStatus) {
		if p != nil {
			proposal = p
			if !out.IsJSON() {
				printProposal(out, p, nodes)
			}
			return
		}
		started = true
		line.showPlan(st)
	})

	line.close()
	if err != nil {
		// The cluster runs the drain, so it outlives this command.
		if !dryRun && !isRejection(err) && (started || ctx.Err() != nil) {
			return stillRunningError(ctx, err, fmt.Sprintf("the drain of %s %s", node, describeProgress(started)),
				"kvtier drain "+node+" --status", "kvtier undrain "+node)
		}
		return err
	}

	// Print the JSON output even if the drain is incomplete. The exit code reports that.
	if out.IsJSON() {
		if err := out.JSON(drainOutput(proposal, finalStatus)); err != nil {
			return err
		}
	}
	if proposal == nil {
		if !out.IsJSON() {
			_, err = fmt.Fprintf(out.W, "node %s is already drained and has stopped\n", node)
		}
		return err
	}
	if dryRun {
		return nil
	}
	return reportPlanResult(out, finalStatus)
}

// reportPlanResult prints the summary of a completed plan, or returns errIncomplete.
func reportPlanResult(out *cli.Output, p *kvtierv1.PlanStatus) error {
	if p == nil {
		return fmt.Errorf("the plan %w, or its result is unknown", errIncomplete)
	}

	name, record := planName(p), p.Record
	if !out.IsJSON() {
		_ = printLeft(out, record.Left) // best effort
	}
	if record.State != kvtierv1.PlanState_PLAN_STATE_DONE {
		return fmt.Errorf("%s %w: %s", name, errIncomplete, cmp.Or(record.Reason, enumName(record.State)))
	}
	if !out.IsJSON() {
		elapsed := time.Duration(record.EndedUnixMs-record.StartedUnixMs) * time.Millisecond
		fmt.Fprintf(out.W, "%s: done in %s: %s moved, %s copied between nodes\n", name, elapsed.Round(time.Second),
			units.Count(int(record.MigratedSessions), "session"), units.FormatBytes(int64(record.CopiedBytes)))
		if record.Reason != "" {
			fmt.Fprintln(out.W, record.Reason)
		}
	}
	return nil
}

// printLeft prints the blocks that a drain left behind, if there are any.
func printLeft(out *cli.Output, left []*kvtierv1.LeftBlocks) error {
	if len(left) == 0 {
		return nil
	}

	idle := func(ms uint64) string { return (time.Duration(ms/1000) * time.Second).String() }
	var rows [][]string
	for _, l := range left {
		rows = append(rows, []string{
			l.Tenant, units.FormatBytes(int64(l.Bytes)), fmt.Sprint(l.Blocks), fmt.Sprint(l.PriorityBlocks),
			idle(l.MinIdleMs) + " to " + idle(l.MaxIdleMs),
			strings.ToLower(strings.TrimPrefix(l.Cause.String(), "LEFT_CAUSE_")),
		})
	}
	return out.Table([]string{"tenant", "left", "blocks", "with priority", "idle", "cause"}, rows)
}

// planName describes a plan, for example as "drain of gpu-7".
func planName(p *kvtierv1.PlanStatus) string {
	if p.NodeName == "" {
		return enumName(p.Record.Kind)
	}
	return enumName(p.Record.Kind) + " of " + p.NodeName
}

// maxShownSteps limits the steps in table output. JSON output has all of them.
const maxShownSteps = 50

// printProposal prints a summary line, the steps, and the data for which no target node was found.
func printProposal(out *cli.Output, p *kvtierv1.PlanProposal, nodes nodeList) {
	// An entry with neither a session nor a size means that a node did not report its contents.
	hasUnreportedNode := slices.ContainsFunc(p.Unplaced,
		func(u *kvtierv1.UnplacedData) bool { return u.Session == "" && u.Bytes == 0 })
	switch {
	case len(p.Steps) == 0 && hasUnreportedNode:
		fmt.Fprintln(out.W, "plan: no known session to move")
	case len(p.Steps) == 0 && len(p.Unplaced) == 0:
		fmt.Fprintln(out.W, "plan: nothing to move")
	default:
		fmt.Fprintf(out.W, "plan: %s", units.Count(len(p.Steps), "migration"))
		if p.Bytes > 0 {
			fmt.Fprintf(out.W, ", %s", units.FormatBytes(int64(p.Bytes)))
		}
		if p.Expected.AsDuration() > 0 {
			fmt.Fprintf(out.W, ", %s", formatEstimate(p.Expected))
		}
		fmt.Fprintln(out.W)
	}

	var rows [][]string
	for _, planned := range p.Steps[:min(len(p.Steps), maxShownSteps)] {
		s := planned.Step
		rows = append(rows, []string{
			s.Session, nodes.displayName(s.From), nodes.displayName(s.To),
			units.FormatBytes(int64(s.Bytes)), s.Rationale,
		})
	}

	if len(rows) > 0 {
		_ = out.Table([]string{"session", "from", "to", "bytes", "reason"}, rows) // best effort
	}
	if n := len(p.Steps) - maxShownSteps; n > 0 {
		fmt.Fprintf(out.W, "and %d more steps\n", n)
	}

	for _, u := range p.Unplaced[:min(len(p.Unplaced), maxShownSteps)] {
		outcome, subject := "to copy", "blocks that no other node holds"
		switch {
		case u.Session != "":
			outcome, subject = "not placed", "session "+u.Session
		case u.Bytes == 0: // concerns the whole node
			fmt.Fprintln(out.W, u.Reason)
			continue
		}

		if u.ToObjectStore {
			outcome = "to the object store"
		}
		fmt.Fprintf(out.W, "%s: %s (%s): %s\n", outcome, subject, units.FormatBytes(int64(u.Bytes)), u.Reason)
	}

	if p.Truncated {
		fmt.Fprintln(out.W, "the plan was truncated by a limit; another round is needed")
	}
}

// formatPlanProgress formats a plan's progress as one line.
func formatPlanProgress(p *kvtierv1.PlanStatus) string {
	line := fmt.Sprintf("%s: %s moved, %s copied", enumName(p.Record.State),
		units.Count(int(p.Record.MigratedSessions), "session"), units.FormatBytes(int64(admin.CopiedBytes(p))))
	if rate := p.Live.GetBytesPerSecond(); rate > 0 {
		line += fmt.Sprintf(", %s/s", units.FormatBytes(int64(rate)))
	}
	if remaining := p.Live.GetTimeRemaining(); remaining.AsDuration() > 0 {
		line += ", about " + formatDuration(remaining) + " left"
	}
	if note := cmp.Or(p.Live.GetActivity(), p.Record.Reason); note != "" {
		line += "; " + note
	}
	if p.StaleReason != "" {
		line += "; as seen by a node that is cut off or behind"
	}
	return line
}

func newUndrain(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "undrain NODE",
		Short: "Return a draining or drained node to service",
		Long: `Cancel any running drain of the node and return it to service. The node publishes its
blocks again and accepts new sessions. Data that was already moved is not moved back, and
conversations stay where they are. Unless your router balances them itself, as llm-d does,
follow this with "kvtier rebalance".`,
		Example: "  kvtier undrain gpu-7",
		Args:    cli.OneArg("a node"),

		ValidArgsFunction: target.CompleteNodes,
		RunE: func(cmd *cobra.Command, args []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				resp, err := a.Undrain(ctx, hexArgument(args[0]))
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(resp)
				}
				if !resp.WasCordoned {
					_, err = fmt.Fprintf(out.W, "node %s was not drained; nothing changed\n", resp.Name)
					return err
				}

				nodes, _ := a.Nodes(ctx) // only refines the message
				_, err = fmt.Fprintln(out.W, undrainMessage(resp.Name, nodes))
				return err
			})
		},
	}
	target.Bind(cmd)
	return cmd
}

// undrainMessage describes a node's state after undrain.
func undrainMessage(name string, nodes nodeList) string {
	i := slices.IndexFunc(nodes,
		func(n *kvtierv1.NodeStatus) bool {
			return n.Name == name || strings.HasPrefix(hex.EncodeToString(n.Node), name)
		})
	if i >= 0 && (!nodes[i].InGossip || nodes[i].State == "down") {
		return fmt.Sprintf("node %s is undrained but not responding; it will rejoin when it restarts", name)
	}
	return fmt.Sprintf("node %s is back in service\n"+
		"to give it its share of the sessions: kvtier rebalance plan -f FILE && kvtier rebalance apply FILE", name)
}
