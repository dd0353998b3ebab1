package admincmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

var errUnhealthy = errors.New("the cluster is not healthy")

// newHealth returns the "health" command.
func newHealth(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var wait bool
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "health",
		Short: "Check the cluster and show how many failures it tolerates",
		Long: `Check the whole cluster, and exit with 0 only if it is healthy: it has a quorum, every voter
works, every node is ready or is drained and stopped, no link between nodes is broken, and every
session's block hashes have two copies. Each node tests its links every few seconds with a 64 KiB
transfer. If a tenant has a maximum age, the check also fails when a node's clock differs from
most other clocks by more than a minute.

The check does not fail if a node with never-vote is absent. It only warns of a node that a drain
has cordoned, or whose data directory is running out of space.

The failure tolerance is the number of voters that can fail without a loss of quorum. It is 0
in a healthy cluster of one or two nodes.`,
		Example: "  kvtier health\n  kvtier health --wait --timeout 10m",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if timeout <= 0 {
				return cli.Usagef("--timeout must be positive")
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()

			// Keep the latest report, so that it is printed even if the cluster is unhealthy.
			var lastReport *kvtierv1.GetHealthResponse
			checkHealth := func(ctx context.Context, a *admin.Client) error {
				health, err := a.Health(ctx)
				if err != nil {
					return err
				}
				if lastReport = health; !health.Healthy {
					return fmt.Errorf("%w: %s", errUnhealthy, health.Problems[0])
				}
				return nil
			}

			var err error
			if wait {
				err = target.RunUntil(ctx, stderr, checkHealth)
			} else {
				err = target.Run(ctx, checkHealth)
			}
			if lastReport == nil {
				return err
			}
			if errors.Is(err, errUnhealthy) {
				err = errUnhealthy // the report lists the problems, so do not repeat the first one
			}
			return errors.Join(printHealth(out, lastReport), err)
		},
	}

	target.Bind(cmd)
	cmd.Flags().BoolVar(&wait, "wait", false,
		"retry until the cluster is healthy, even while the node does not respond")
	cmd.Flags().DurationVar(&timeout, "timeout", 5*time.Minute, "how long to wait at most")
	return cmd
}

func printHealth(out *cli.Output, h *kvtierv1.GetHealthResponse) error {
	if out.IsJSON() {
		return out.JSON(h)
	}

	rows := [][]string{{"healthy", yesNo(h.Healthy)}, {"nodes", fmt.Sprintf("%d of %d ready", h.ReadyNodes, h.Nodes)}}
	if h.Voters > 0 {
		rows = append(rows,
			[]string{"quorum", yesNo(h.Quorum)},
			[]string{"voters", fmt.Sprintf("%d of %d healthy", h.HealthyVoters, h.Voters)})
	}
	rows = append(rows, []string{"failure tolerance", fmt.Sprint(h.FailureTolerance)})
	for _, p := range h.Problems {
		rows = append(rows, []string{"problem", p})
	}
	for _, w := range h.Warnings {
		rows = append(rows, []string{"warning", w})
	}
	return out.Table(nil, rows)
}
