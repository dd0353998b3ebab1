package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func newNodes(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "nodes",
		Short: "List the cluster's nodes and their usage",
		Long: `List the nodes as seen by the node you connect to, with their state, Raft vote, version,
reachability, tier usage, number of claimed runs of blocks and any problems.

The state is up, draining, drained, down (failed, or stopped without a drain), unresponsive (not
yet recorded as down), left (stopped after a drain that was undone meanwhile), or unknown (seen
by gossip, but not yet in the directory).`,
		Example: "  kvtier nodes\n  kvtier nodes --address 10.0.0.7:7440 -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				nodes, err := a.Nodes(ctx)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(&kvtierv1.ListNodesResponse{Nodes: nodes})
				}
				return printNodes(out, nodes)
			})
		},
	}
	target.Bind(cmd)
	cmd.AddCommand(newNodesRemove(out, &target))
	return cmd
}

// removeTimeout is long enough for the cluster to confirm that a node has stopped.
const removeTimeout = time.Minute

func newNodesRemove(out *cli.Output, target *cli.Target) *cobra.Command {
	return &cobra.Command{
		Use:   "remove NODE",
		Short: "Remove a stopped node from the cluster",
		Long: `Remove a permanently lost node. Its vote and its block claims are dropped, and other nodes take
over its sessions. A node that returns under the same name needs no removal, even if it is wiped.

The command changes nothing if the node is running, or if the cluster has no quorum without it.
To retire a running node, drain and stop it first.`,
		Example: "  kvtier nodes remove gpu-7",
		Args:    cli.OneArg("a node"),

		ValidArgsFunction: target.CompleteNodes,
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), removeTimeout)
			defer cancel()

			return target.Run(ctx, func(ctx context.Context, a *admin.Client) error {
				removed, err := a.RemoveNode(ctx, hexArgument(args[0]))
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(removed)
				}
				_, err = fmt.Fprintf(out.W, "removed node %s\n", removed.Name)
				return err
			})
		},
	}
}

// printNodes prints one row per node, followed by the nodes' problems.
func printNodes(out *cli.Output, nodes []*kvtierv1.NodeStatus) error {
	var rows [][]string
	for _, n := range nodes {
		state := displayState(n)
		since := formatSince(n.Since.AsTime())
		note := ""
		if state != n.State || n.Since == nil { // Since refers to the directory's state
			since = "-"
		}
		if n.Leader {
			note = "leader"
		}

		if n.Self {
			note = strings.TrimSpace(note + " self")
		}

		rows = append(rows, []string{
			n.Name,
			shortHex(n.Node, 8),
			state,
			since,
			voterCell(n),
			cmp.Or(n.Version, "-"),
			reachability(n),
			tierUsage(n, "hbm"),
			tierUsage(n, "ram"),
			tierUsage(n, "nvme"),
			fmt.Sprint(n.Claims),
			formatRTT(n),
			n.PeerAddress,
			note,
		})
	}

	header := strings.Fields("name id state since voter version reachable hbm ram nvme claims rtt peer-address note")
	if err := out.Table(header, rows); err != nil {
		return err
	}

	for _, p := range collectProblems(nodes) {
		if _, err := fmt.Fprintf(out.W, "\n%s\n", p); err != nil {
			return err
		}
	}
	return nil
}

// collectProblems returns the problems of all nodes, without duplicates.
func collectProblems(nodes []*kvtierv1.NodeStatus) []string {
	out := []string{}
	seen := map[string]bool{}
	for i := range nodes {
		for _, p := range nodes[i].Problems {
			if !seen[p] {
				seen[p] = true
				out = append(out, nodes[i].Name+": "+p)
			}
		}
	}
	return out
}

// displayState returns a node's state as recorded in the cluster directory, or "unresponsive" if
// gossip no longer sees the node. The directory records a failure only after a delay, and not at
// all without a quorum.
func displayState(n *kvtierv1.NodeStatus) string {
	if !n.InGossip && (n.State == "up" || n.State == "draining") {
		return "unresponsive"
	}
	return n.State
}

// isOutOfService reports whether a node has been drained, or has announced that it left the cluster.
func isOutOfService(n *kvtierv1.NodeStatus) bool { return n.State == "drained" || n.State == "left" }

// reachability formats the REACHABLE column.
func reachability(n *kvtierv1.NodeStatus) string {
	switch {
	case !n.InGossip:
		return "no"
	case !n.Reachable:
		return "unhealthy"
	}
	return "yes"
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// formatRTT formats the round-trip time to a node, or "-" if it is unknown.
func formatRTT(n *kvtierv1.NodeStatus) string {
	if n.RoundTrip.AsDuration() == 0 {
		return "-"
	}
	return fmt.Sprintf("%d us", n.RoundTrip.AsDuration().Microseconds())
}

// tierUsage formats a node's usage of one tier.
func tierUsage(n *kvtierv1.NodeStatus, tier string) string {
	for _, t := range n.Tiers {
		if enumName(t.Tier) == tier {
			return units.FormatBytes(int64(t.PageBytes)) + " of " + units.FormatBytes(int64(t.BudgetBytes))
		}
	}
	return "-"
}

// clusterRows returns the cluster section of "status".
func clusterRows(c *kvtierv1.ClusterStatus) [][]string {
	if c == nil {
		return [][]string{{"cluster", "none (standalone)"}}
	}

	leader := "no leader is known"
	if len(c.Leader) > 0 {
		leader = "leader " + shortHex(c.Leader, 8)
	}

	role := c.Role
	if c.Voter {
		role += ", voter"
	}

	return [][]string{
		{"cluster", c.Cluster},
		{"name", fmt.Sprintf("%s, peer address %s", c.Name, c.PeerAddress)},
		{
			"directory",
			fmt.Sprintf("%s; this node: %s; %s, %s; %d entries applied, %d behind",
				leader, role, units.Count(int(c.Voters), "voter"), units.Count(int(c.Replicas), "replica"),
				c.AppliedIndex, c.ApplyLag),
		},
		{"nodes", fmt.Sprintf("%d total, %d live, %d unhealthy", c.Nodes, c.NodesSeen, c.UnhealthyPeers)},
		{
			"claims",
			fmt.Sprintf("%d of %d; this node has %d pending changes and %d unpublished blocks",
				c.Claims, c.MaxClaims, c.PendingClaims, c.UnclaimedBlocks),
		},
	}
}

// voterCell says whether a node votes: yes, no or never.
func voterCell(n *kvtierv1.NodeStatus) string {
	if n.NeverVotes && !n.Voter {
		return "never"
	}
	return yesNo(n.Voter)
}
