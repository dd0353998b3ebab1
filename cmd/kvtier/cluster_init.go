package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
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
It is safe to repeat and to run twice at once. It succeeds once the expected nodes are reachable
members, and otherwise names each advertised address that does not lead to its node.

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
			want := options.Expect
			if !cmd.Flags().Changed("expect") {
				want = max(want, int(result.Nodes))
			}
			var problems []string
			err = target.RunUntil(ctx, io.Discard, func(ctx context.Context, a *admin.Client) (err error) {
				problems, err = checkMembers(ctx, a, want)
				return err
			})
			if err != nil {
				return fmt.Errorf("cluster %s exists, but is incomplete: %w", result.Cluster, err)
			}

			for _, problem := range problems {
				fmt.Fprintln(stderr, "warning:", problem)
			}
			return printInit(out, result)
		},
	}

	target.Bind(cmd)
	cmd.Flags().IntVar(&options.Expect, "expect", 1,
		"wait until this `number` of nodes responds at the join addresses, and has joined")
	cmd.Flags().BoolVar(&options.Force, "force", false,
		"ignore join addresses that do not respond; if one belongs to a cluster, this creates a second")
	cmd.Flags().DurationVar(&timeout, "timeout", time.Minute, "how long to wait for the nodes")
	return cmd
}

// checkMembers fails unless at least want nodes are in the directory and respond at their advertised addresses.
// It returns the wrong addresses that any of them knows of.
func checkMembers(ctx context.Context, a *admin.Client, want int) ([]string, error) {
	nodes, err := a.Nodes(ctx)
	if err != nil {
		return nil, err
	}

	// The cluster exists, so this call only checks the addresses, including those of the nodes just listed.
	checked, err := a.InitCluster(ctx, admin.InitOptions{Expect: want})
	if err != nil {
		return nil, err
	}
	return judgeMembers(nodes, checked, want)
}

// judgeMembers returns the result of checkMembers, given the node's responses.
func judgeMembers(nodes []*kvtierv1.NodeStatus, checked *kvtierv1.InitClusterResponse, want int) ([]string, error) {
	// Only the nodes at its join addresses have checked a node that joined later.
	wrong := checked.GetWrongAddresses()
	for _, n := range nodes {
		wrong = append(wrong, n.GetWrongAddresses()...)
	}
	byName := map[string]string{}
	for _, d := range wrong {
		byName[d.GetNodeName()] = d.GetText()
	}
	problems := slices.Sorted(maps.Values(byName))

	reachable := 0
	for _, n := range nodes {
		isMember := n.GetState() == "up" || n.GetState() == "draining" || n.GetDrained()
		if isMember && n.GetTraffic() != nil && byName[n.GetName()] == "" {
			reachable++
		}
	}

	if reachable >= want {
		return problems, nil
	}

	return nil, fmt.Errorf("%d of %d expected nodes are reachable members; %s", reachable, want,
		cmp.Or(strings.Join(problems, "; "), "see kvtier status on the others, and check their peer-advertise"))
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
