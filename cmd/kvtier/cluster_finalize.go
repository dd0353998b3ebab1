package main

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// newClusterFinalize returns "cluster finalize".
func newClusterFinalize(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "finalize",
		Short: "Finish an upgrade, which then cannot be rolled back",
		Long: `Raise the cluster version to the release that the nodes run. Until then they write only the
formats of the previous release, and features that need new ones are unavailable. Afterwards the
previous release refuses their data directories, and any object in a new format.

The command changes nothing while any node has the previous release, even a stopped one unless it
never votes. It is safe to repeat. Run it on a standalone node too.`,
		Example: "  kvtier cluster finalize",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				result, err := a.FinalizeUpgrade(ctx)
				switch {
				case err != nil:
				case out.IsJSON():
					err = out.JSON(result)
				case result.Version == result.PreviousVersion:
					_, err = fmt.Fprintf(out.W, "the cluster version is already %s\n", result.Version)
				default:
					_, err = fmt.Fprintf(out.W, "raised the cluster version from %s to %s\n",
						result.PreviousVersion, result.Version)
				}
				return err
			})
		},
	}
	target.Bind(cmd)
	return cmd
}
