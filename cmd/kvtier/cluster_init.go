package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newClusterInit returns "cluster init", which retries until the cluster exists or the timeout
// ends.
func newClusterInit(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var options admin.InitOptions
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Create the cluster, unless it exists",
		Long: `Create a cluster from nodes that were started with --join. Run it once, against any of them.
It is safe to repeat and to run twice at once, and succeeds if the cluster exists already.

It waits until every join address responds, because an unreachable node might be in a cluster.
A DNS name may list only some nodes at first, so also set --expect to the number of nodes.`,
		Example: "  kvtier cluster init --expect 3\n  kvtier cluster init --expect 3 --address 10.0.0.1:7440,10.0.0.2:7440",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if options.Expect < 1 || timeout <= 0 {
				return cli.Usagef("--expect and --timeout must be positive")
			}

			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()

			var result *kvtierv1.InitClusterResponse
			err := target.RunUntil(ctx, stderr, func(ctx context.Context, a *admin.Client) (err error) {
				result, err = a.InitCluster(ctx, options)
				return err
			})
			if err != nil {
				return err
			}

			// Until the others have joined, the first node looks like a healthy one-node cluster.
			if result.Created {
				if err := awaitNodes(ctx, &target, int(result.Nodes)); err != nil {
					fmt.Fprintf(stderr, "warning: %v; see kvtier status on the other nodes\n", err)
				}
			}
			return printInit(out, result)
		},
	}

	target.Bind(cmd)
	cmd.Flags().IntVar(&options.Expect, "expect", 1, "wait until this `number` of nodes responds at the join addresses")
	cmd.Flags().BoolVar(&options.Force, "force", false,
		"ignore join addresses that do not respond; if one belongs to a cluster, this creates a second")
	cmd.Flags().DurationVar(&timeout, "timeout", time.Minute, "how long to wait for the nodes")
	return cmd
}

// awaitNodes waits until the cluster directory lists at least want nodes.
func awaitNodes(ctx context.Context, target *cli.Target, want int) error {
	return target.RunUntil(ctx, io.Discard, func(ctx context.Context, a *admin.Client) error {
		status, err := a.Status(ctx)
		if err == nil && (status.Cluster == nil || int(status.Cluster.Nodes) < want) {
			return fmt.Errorf("fewer than %d nodes have joined", want)
		}
		return err
	})
}

func printInit(out *cli.Output, r *kvtierv1.InitClusterResponse) (err error) {
	switch {
	case out.IsJSON():
		err = out.JSON(r)
	case r.Created:
		_, err = fmt.Fprintf(out.W, "created cluster %s with %s\n", r.Cluster, units.Count(int(r.Nodes), "node"))
	default:
		_, err = fmt.Fprintf(out.W, "cluster %s already exists\n", r.Cluster)
	}
	return err
}
