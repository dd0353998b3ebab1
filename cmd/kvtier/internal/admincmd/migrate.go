package admincmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newMigrate returns the "migrate" command.
func newMigrate(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var request client.MigrateRequest
	var bandwidth cli.Bandwidth
	var tierName string
	var cancel bool
	cmd := &cobra.Command{
		Use:   "migrate [TENANT/]SESSION --to NODE",
		Short: "Migrate a live session and its pages to another node",
		Long: `Migrate a session while its engine keeps running. Missing pages are pre-copied in rounds.
Appends then pause while the rest is copied and ownership changes, which took up to about 40 ms
between nodes on one machine.
After any failure, exactly one of the two nodes owns the session.

The migration continues if this command is interrupted. Use --cancel to abort it.`,
		Example: `  kvtier migrate chat-42 --to gpu-8
  kvtier migrate chat-42 --to gpu-8 --dry-run
  kvtier migrate chat-42 --to gpu-8 --max-bandwidth 500MiB/s --deadline 2m
  kvtier migrate chat-42 --cancel`,
		Args: cli.OneArg("a session"),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if request.Tenant, request.Session, err = parseSession(args[0], request.Tenant); err != nil {
				return err
			}
			request.To = hexArgument(request.To)
			request.MaxBytesPerSecond = int64(bandwidth)
			if request.Tier, err = parseTargetTier(tierName); err != nil {
				return err
			}
			if (request.To == "") != cancel {
				return cli.Usagef("specify exactly one of --to NODE and --cancel")
			}

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				if cancel {
					return cancelMigration(ctx, out, a, request.Tenant, request.Session)
				}
				return migrate(ctx, out, stderr, a, request)
			})
		},
	}

	target.Bind(cmd)
	flags := cmd.Flags()
	flags.StringVar(&request.To, "to", "", "target `node`, by name or ID prefix")
	flags.StringVar(&request.Tenant, "tenant", "", "`tenant` that owns the session (default: the caller's)")
	flags.BoolVar(&request.DryRun, "dry-run", false, "estimate the cost without migrating")
	flags.Var(&bandwidth, "max-bandwidth", "bandwidth limit, such as 500MiB/s; 0 applies only the node's limit")
	flags.DurationVar(&request.Timeout, "deadline", 10*time.Minute, "abort the migration if it takes longer than this")
	flags.StringVar(&tierName, "tier", "ram", "destination `tier` on the target: ram or hbm")
	flags.BoolVar(&cancel, "cancel", false, "abort the session's running migration")
	target.CompleteNodeFlag(cmd, "to")
	return cmd
}

func parseTargetTier(s string) (client.Tier, error) {
	switch strings.ToLower(s) {
	case "ram":
		return client.TierRAM, nil
	case "hbm":
		return client.TierHBM, nil
	}
	return client.TierNone, cli.Usagef("--tier %q: want ram or hbm", s)
}

// cancelMigration aborts a session's migration. It reads the session first, to report whether one
// was running.
func cancelMigration(ctx context.Context, out *cli.Output, a *admin.Client, tenant, session string) error {
	before, err := a.Session(ctx, tenant, session)
	if err != nil {
		return err
	}
	if err := a.CancelMigration(ctx, tenant, session); err != nil {
		return err
	}
	if out.IsJSON() {
		return out.JSON(map[string]string{"cancelled": session})
	}

	if before.Session.State == kvtierv1.SessionState_SESSION_STATE_ACTIVE && before.Session.Migration == nil {
		_, err = fmt.Fprintf(out.W, "session %s is not migrating; node %s owns it\n", session, before.Session.OwnerName)
		return err
	}

	_, err = fmt.Fprintf(out.W,
		"cancelling the migration of session %s; check its owner with kvtier sessions show %s\n", session, session)
	return err
}

// errNotMigrated reports a migration that failed or whose outcome is unknown.
var errNotMigrated = errors.New("migration failed")

// migrate starts a migration and shows its progress until it ends.
func migrate(
	ctx context.Context,
	out *cli.Output,
	stderr io.Writer,
	a *admin.Client,
	request client.MigrateRequest,
) error {
	// The callback receives the plan first, and then progress updates.
	var plan *kvtierv1.MigrationPlan
	line := newStatusLine(stderr)
	finalProgress, err := a.MigrateSession(
		ctx,
		request,
		func(p *kvtierv1.MigrationPlan, m *kvtierv1.MigrationProgress) {
			if p != nil {
				plan = p
				if !out.IsJSON() {
					printMigrationPlan(out, p, request.DryRun)
				}
				return
			}
			line.show(formatMigrationProgress(m))
		},
	)

	line.close()
	if err != nil {
		// The node runs the migration, so it outlives this command.
		if !request.DryRun && (plan != nil || ctx.Err() != nil) {
			sessionArgs := request.Session
			if request.Tenant != "" {
				sessionArgs += " --tenant " + request.Tenant
			}
			return stillRunningError(ctx, err,
				fmt.Sprintf("the migration of session %s %s", request.Session, describeProgress(plan != nil)),
				"kvtier sessions show "+sessionArgs, "kvtier migrate "+sessionArgs+" --cancel")
		}
		return err
	}

	// Print the JSON output even if the migration failed. The exit code reports that.
	migrated := finalProgress.GetState() == "done"
	if out.IsJSON() {
		output := map[string]any{
			"plan":      cli.Message{Message: plan},
			"migration": cli.Message{Message: finalProgress}, // null after a dry run
			"migrated":  migrated,
		}
		if err := out.JSON(output); err != nil {
			return err
		}
	}

	// A call without an error does not imply success: an aborted migration reports its reason in
	// the final progress message.
	switch {
	case request.DryRun:
		return nil
	case !migrated:
		reason := "unknown reason"
		if finalProgress != nil {
			reason = finalProgress.Reason
		}
		return fmt.Errorf("session %s: %w: %s", request.Session, errNotMigrated, reason)
	case !out.IsJSON():
		fmt.Fprintf(
			out.W,
			"migrated: %s sent in %s, appends paused for %.1f ms; node %s owns it at epoch %d\n",
			units.FormatBytes(int64(finalProgress.SentBytes)),
			units.Count(int(finalProgress.Round), "round"),
			finalProgress.Pause.AsDuration().Seconds()*1e3,
			plan.TargetName,
			finalProgress.Epoch,
		)
		if finalProgress.LostBlocks > 0 {
			fmt.Fprintf(out.W, "%d blocks were no longer cached; the engine will recompute them when needed\n",
				finalProgress.LostBlocks)
		}
	}
	return nil
}

// printMigrationPlan prints how much must be copied, and how that compares with recomputing the
// blocks.
func printMigrationPlan(out *cli.Output, p *kvtierv1.MigrationPlan, dryRun bool) {
	verb := "copying"
	if dryRun {
		verb = "would copy"
	}

	fmt.Fprintf(out.W, "session %s (%d blocks, %d tokens) from %s to %s: %s %d blocks, %s", p.Session.Session,
		p.Session.Blocks, p.Session.Tokens, p.Session.OwnerName, p.TargetName, verb, p.MissingBlocks,
		units.FormatBytes(int64(p.MissingBytes)))
	if p.CopyTime.AsDuration() > 0 {
		fmt.Fprintf(out.W, ", %s", formatEstimate(p.CopyTime))
	}

	fmt.Fprintln(out.W)

	// An estimate of 0 means that it is unknown.
	switch {
	case p.RecomputeTime.AsDuration() > 0 && p.CopyTime.AsDuration() > 0 && p.RecomputeIsCheaper:
		fmt.Fprintf(out.W, "recomputing would be faster: %s\n", formatEstimate(p.RecomputeTime))
	case p.RecomputeTime.AsDuration() > 0:
		fmt.Fprintf(out.W, "recomputing would take %s\n", formatEstimate(p.RecomputeTime))
	case dryRun:
		fmt.Fprintln(out.W, "recompute time is unknown: no engine has reported its prefill rate")
	}

	if p.LostBlocks > 0 {
		fmt.Fprintf(out.W, "%d blocks are no longer cached on any node\n", p.LostBlocks)
	}
}

// formatMigrationProgress formats a migration's progress as one line.
func formatMigrationProgress(m *kvtierv1.MigrationProgress) string {
	line := m.State
	if m.Round > 0 {
		line += fmt.Sprintf(", round %d", m.Round)
	}

	line += fmt.Sprintf(": %s of %s", units.FormatBytes(int64(m.SentBytes)), units.FormatBytes(int64(m.MissingBytes)))
	if m.BytesPerSecond > 0 {
		line += fmt.Sprintf(", %s/s", units.FormatBytes(int64(m.BytesPerSecond)))
	}
	if m.TimeRemaining.AsDuration() > 0 {
		line += ", " + formatDuration(m.TimeRemaining) + " left"
	}
	return line
}
