package admincmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newAudit returns the "audit" command.
func newAudit(out *cli.Output) *cobra.Command {
	var target cli.Target
	var since time.Duration
	var limit int
	cmd := &cobra.Command{
		Use:   "audit",
		Short: "Show the cluster's audit log",
		Long: `Show recent audit records, oldest first: operator actions, session migrations and
takeovers, and node state changes. The cluster keeps 5,000 records caused by engines,
5,000 other session moves and 5,000 other actions.`,
		Example: "  kvtier audit\n  kvtier audit --since 1h --limit 1000 -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if since < 0 || limit < 1 {
				return cli.Usagef("--since must not be negative and --limit must be at least 1")
			}

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				// Without --since, the zero time selects all retained records.
				var from time.Time
				if since > 0 {
					from = time.Now().Add(-since)
				}

				records, err := a.Audit(ctx, from, limit)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(&kvtierv1.ListAuditResponse{Records: records})
				}

				var rows [][]string
				for _, r := range records {
					rows = append(rows,
						[]string{formatUnixMillis(r.UnixMs), r.Requester, r.Action, r.Subject, r.Outcome})
				}
				return out.Table([]string{"time", "actor", "action", "subject", "outcome"}, rows)
			})
		},
	}

	target.Bind(cmd)
	cmd.Flags().DurationVar(&since, "since", 0, "show only records newer than this; 0 for all")
	cmd.Flags().IntVar(&limit, "limit", 100, "maximum number of recent records, up to 15000")
	return cmd
}
