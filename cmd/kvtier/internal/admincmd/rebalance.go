package admincmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions/placement"
)

// newRebalance returns the "rebalance" command, which groups plan, apply, status and cancel.
func newRebalance(out *cli.Output, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "rebalance",
		Short: "Even out load by migrating sessions between nodes",
		Long: `Migrate sessions from overloaded nodes to others. Create a plan with "plan", review or edit
it, and run it with "apply".`,
		Example: `  kvtier rebalance plan -f plan.yaml
  kvtier rebalance apply plan.yaml --max-bandwidth 1GiB/s
  kvtier rebalance status
  kvtier rebalance cancel`,
		Args: cli.NoArgs,
		RunE: cli.ShowHelp,
	}

	cmd.AddCommand(newRebalancePlan(out), newRebalanceApply(out, stderr), newRebalanceStatus(out),
		newRebalanceCancel(out))
	return cmd
}

func newRebalancePlan(out *cli.Output) *cobra.Command {
	var target cli.Target
	var request admin.RebalanceRequest
	var limits planFlags
	var maxBytes units.Size
	var file string
	cmd := &cobra.Command{
		Use:   "plan",
		Short: "Propose session migrations without running them",
		Long: `Print which sessions should migrate, where to and why. With -f, also write the plan to a
file that you can edit and pass to apply. By default, the plan evens out the sessions
in use, and ignores idle ones. If you set a weight, it evens out the weighted sum of session
bytes, sessions in use and hit traffic instead. A full node can receive sessions. While a
drain or another rebalance is running, the plan is empty.`,
		Example: `  kvtier rebalance plan
  kvtier rebalance plan --hot-sessions 1 --bytes 0.5 -f plan.yaml`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if request.Options, err = limits.options(); err != nil {
				return err
			}

			if !slices.ContainsFunc([]string{"bytes", "hot-sessions", "hit-traffic"}, cmd.Flags().Changed) {
				request.BytesWeight = 0 // selects the default plan
			}
			request.MaxBytes = int64(maxBytes)
			negativeLimit := request.MaxMigrations < 0 || request.MaxBytes < 0
			negativeWeight := request.BytesWeight < 0 || request.HotSessionsWeight < 0 || request.HitTrafficWeight < 0
			if negativeLimit || negativeWeight {
				return cli.Usagef("weights and limits must not be negative")
			}
			if request.Slack <= 0 {
				return cli.Usagef("--slack %v: must be positive, such as 0.05", request.Slack)
			}

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				proposal, err := a.PlanRebalance(ctx, request)
				if err != nil {
					return err
				}

				nodes, _ := a.Nodes(ctx) // on error, IDs are shown instead of names

				// Write the file first, so that -f also works with JSON output.
				if file != "" {
					if err := writePlan(file, proposal, nodes); err != nil {
						return err
					}
				}
				if out.IsJSON() {
					return out.JSON(proposal)
				}

				printProposal(out, proposal, nodes)
				if file != "" {
					fmt.Fprintf(out.W, "written to %s; run it with: kvtier rebalance apply %s\n", file, file)
				}
				return nil
			})
		},
	}

	target.Bind(cmd)
	limits.bind(cmd, 0)
	flags := cmd.Flags()
	flags.StringVarP(&file, "file", "f", "", "also write the plan to this `file`, which must not exist")
	flags.Float64Var(&request.BytesWeight, "bytes", 1, "`weight` of session bytes")
	flags.Float64Var(&request.HotSessionsWeight, "hot-sessions", 0,
		"`weight` of the number of sessions used within --hot-window")
	flags.Float64Var(&request.HitTrafficWeight, "hit-traffic", 0, "`weight` of cache hit traffic")
	flags.Float64Var(&request.Slack, "slack", 0.1, "`fraction` by which a node may exceed its fair share")
	flags.IntVar(&request.MaxMigrations, "max-migrations", 0, "maximum number of migrations; 0 means the limit of 2048")
	flags.Var(&maxBytes, "max-bytes", "maximum bytes to copy, such as 100GiB; 0 is unlimited")
	return cmd
}

// proposalToPlan converts a proposal for encodePlan.
func proposalToPlan(p *kvtierv1.PlanProposal) (*placement.Plan, error) {
	out := &placement.Plan{
		Truncated:        p.Truncated,
		Bytes:            int64(p.Bytes),
		ExpectedDuration: p.Expected.AsDuration(),
	}

	// Collect the errors of all node IDs, so that the conversions below need no checks.
	var errs []error
	parseNodeID := func(b []byte) ids.NodeID {
		id, err := ids.ParseNodeID(hex.EncodeToString(b))
		errs = append(errs, err)
		return id
	}

	for _, planned := range p.Steps {
		s := planned.Step
		out.Migrations = append(out.Migrations, placement.Migration{
			Session: ids.SessionID(s.Session),
			From:    parseNodeID(s.From),
			To:      parseNodeID(s.To),
			Epoch:   ids.Epoch(s.Epoch),
			Bytes:   int64(s.Bytes),
			Reason:  s.Rationale,
		})
	}

	for _, u := range p.Unplaced {
		out.Unplaced = append(out.Unplaced, placement.UnplacedData{
			Session: ids.SessionID(u.Session),
			Node:    parseNodeID(u.Node),
			Bytes:   int64(u.Bytes),
			Reason:  u.Reason,
		})
	}
	return out, errors.Join(errs...)
}

// writePlan saves a proposal to a new YAML file.
func writePlan(file string, p *kvtierv1.PlanProposal, nodes nodeList) error {
	plan, err := proposalToPlan(p)
	if err != nil {
		return err
	}

	b, err := encodePlan(plan, nodes)
	if err != nil {
		return err
	}

	_, err = createFile(file, func(f *os.File) (int64, error) {
		n, err := f.Write(b)
		return int64(n), err
	})
	return err
}

// parseSteps returns the migrations in a plan file.
func parseSteps(file string, text []byte, nodes nodeList) ([]*kvtierv1.PlanStep, error) {
	p, err := decodePlan(text, nodes)
	if err != nil {
		return nil, &cli.UsageError{Err: fmt.Errorf("%s: %w", file, err)}
	}

	var steps []*kvtierv1.PlanStep
	for _, m := range p.Migrations {
		steps = append(steps, &kvtierv1.PlanStep{
			Session:   string(m.Session),
			Epoch:     uint64(m.Epoch),
			From:      m.From[:],
			To:        m.To[:],
			Bytes:     uint64(m.Bytes),
			Rationale: m.Reason,
		})
	}
	return steps, nil
}

func newRebalanceApply(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var limits planFlags
	cmd := &cobra.Command{
		Use:   "apply FILE",
		Short: "Run a plan and show its progress",
		Long: `Run a plan file written by "rebalance plan". Sessions that have moved since then are
skipped. The plan continues if this command is interrupted; see "rebalance status" and
"rebalance cancel". An empty plan succeeds, and changes nothing.`,
		Example: "  kvtier rebalance apply plan.yaml\n  kvtier rebalance apply plan.yaml --max-bandwidth 1GiB/s --deadline 1h",
		Args:    cli.OneArg("a plan file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			options, err := limits.options()
			if err != nil {
				return err
			}

			text, err := os.ReadFile(args[0])
			if err != nil {
				return cli.Usagef("%w", err)
			}

			return target.Run(cmd.Context(), func(ctx context.Context, adminClient *admin.Client) error {
				// A plan file may refer to nodes by name, so parsing it needs the list of nodes.
				nodes, err := adminClient.Nodes(ctx)
				if err != nil {
					return err
				}

				steps, err := parseSteps(args[0], text, nodes)
				if err != nil {
					return err
				}

				// The cluster remembers only its latest plans, so a schedule must not fill that list with empty ones.
				if len(steps) == 0 {
					return reportEmptyPlan(out)
				}

				id, err := adminClient.ApplyPlan(ctx, steps, options)
				if err != nil {
					return err
				}
				return followPlan(ctx, out, stderr, adminClient, id)
			})
		},
	}

	target.Bind(cmd)
	limits.bind(cmd, 0)
	return cmd
}

// reportEmptyPlan prints the result of a rebalance that has no steps.
func reportEmptyPlan(out *cli.Output) error {
	if out.IsJSON() {
		return out.JSON(&kvtierv1.PlanStatus{Record: &kvtierv1.PlanRecord{
			Kind:  kvtierv1.PlanKind_PLAN_KIND_REBALANCE,
			State: kvtierv1.PlanState_PLAN_STATE_DONE,
		}})
	}
	_, err := fmt.Fprintln(out.W, "rebalance: nothing to move")
	return err
}

// planPollInterval is how often followPlan refreshes.
const planPollInterval = 500 * time.Millisecond

// followPlan shows a plan's progress until it ends.
func followPlan(ctx context.Context, out *cli.Output, stderr io.Writer, a *admin.Client, id []byte) error {
	line := newStatusLine(stderr)
	defer line.close()

	tick := time.NewTicker(planPollInterval)
	defer tick.Stop()

	// The cluster runs the plan, so a failed poll or an interrupt only ends this command.
	for {
		p, err := a.Plan(ctx, id)
		if err != nil {
			return stillRunningError(ctx, err, "the rebalance continues", "kvtier rebalance status",
				"kvtier rebalance cancel")
		}

		if admin.PlanEnded(p) {
			// End the progress line before printing the result.
			line.close()
			if out.IsJSON() {
				if err := out.JSON(p); err != nil {
					return err
				}
			}
			return reportPlanResult(out, p)
		}

		line.showPlan(p)
		select {
		case <-tick.C:
		case <-ctx.Done():
			return stillRunningError(ctx, ctx.Err(), "the rebalance continues", "kvtier rebalance status",
				"kvtier rebalance cancel")
		}
	}
}

func newRebalanceStatus(out *cli.Output) *cobra.Command {
	return newPlanCommand(out, "status", "Show the current or last rebalance",
		func(ctx context.Context, a *admin.Client) (*kvtierv1.PlanStatus, error) { return a.Plan(ctx, nil) })
}

func newRebalanceCancel(out *cli.Output) *cobra.Command {
	return newPlanCommand(out, "cancel", "Cancel the rebalance and abort its running migrations",
		func(ctx context.Context, a *admin.Client) (*kvtierv1.PlanStatus, error) {
			return a.CancelPlan(ctx, nil)
		})
}

// newPlanCommand returns a command that calls getPlan and prints the resulting plan status.
func newPlanCommand(
	out *cli.Output,
	verb, short string,
	getPlan func(context.Context, *admin.Client) (*kvtierv1.PlanStatus, error),
) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:     verb,
		Short:   short,
		Example: "  kvtier rebalance " + verb + "\n  kvtier rebalance " + verb + " -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				p, err := getPlan(ctx, a)
				if errors.Is(err, paging.ErrNotFound) {
					return fmt.Errorf("no rebalance found: %w", err)
				} else if err != nil {
					return err
				}

				// Cancelling a plan that has already ended is not an error, so say that nothing was
				// cancelled.
				if verb == "cancel" && p.Record.State != kvtierv1.PlanState_PLAN_STATE_CANCELLED && !out.IsJSON() {
					fmt.Fprintln(out.W, "no rebalance is running; the last one was:")
				}
				return showPlan(ctx, out, a, p)
			})
		},
	}
	target.Bind(cmd)
	return cmd
}

// showPlan prints a plan's progress and its steps.
func showPlan(ctx context.Context, out *cli.Output, a *admin.Client, p *kvtierv1.PlanStatus) error {
	if out.IsJSON() {
		return out.JSON(p)
	}

	all, _ := a.Nodes(ctx) // on error, IDs are shown instead of names
	nodes := nodeList(all)
	fmt.Fprintf(out.W, "%s, started by %s %s ago\n%s\n", planName(p), p.Record.Requester,
		formatSince(time.UnixMilli(p.Record.StartedUnixMs)), formatPlanProgress(p))
	var rows [][]string
	steps := p.Record.Steps
	for _, s := range steps[:min(len(steps), maxShownSteps)] {
		rows = append(rows, []string{
			cmp.Or(s.Session, "-"),
			nodes.displayName(s.From),
			nodes.displayName(s.To),
			units.FormatBytes(int64(s.Bytes)),
			enumName(s.State),
			s.Reason,
		})
	}

	if err := out.Table([]string{"session", "from", "to", "bytes", "state", "reason"}, rows); err != nil {
		return err
	}
	if n := len(steps) - maxShownSteps; n > 0 {
		fmt.Fprintf(out.W, "and %d more steps\n", n)
	}
	return printLeft(out, p.Record.Left)
}
