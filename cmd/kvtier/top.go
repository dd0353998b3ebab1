package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
)

// topOut is one look of top as JSON.
type topOut struct {
	Nodes    []topNode            `json:"nodes"`
	Traffic  topTraffic           `json:"traffic"` // of all nodes that answer
	Moves    []client.SessionInfo `json:"moves"`   // sessions that move
	Plans    []admin.PlanStatus   `json:"plans"`   // drains and rebalances that run
	Problems []string             `json:"problems"`
}

type topNode struct {
	admin.NodeStatus
	Now topTraffic `json:"now"`
}

// topTraffic is what is served, since the last look where it is a rate.
type topTraffic struct {
	FetchesPerS   float64 `json:"fetches_per_s"`
	HitBlocksPerS float64 `json:"hit_blocks_per_s"`
	HitRate       float64 `json:"hit_rate"` // of blocks asked for
	RemoteBytesPS float64 `json:"remote_bytes_per_s"`
	Leases        uint64  `json:"leases"`
	Attachments   uint32  `json:"attachments"`
}

func newTop(out *output) *cobra.Command {
	var at target
	var every time.Duration
	var once bool
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Live view: nodes and tiers, traffic, leases, moves, drains",
		Long: `top shows the nodes of the cluster with what their tiers hold, their engines, leases and
traffic, and how far the drains, the rebalance and the sessions that move are, and looks
again every second. Without a terminal, or with --once, it looks twice and prints once.`,
		Example: "  kvtier top\n  kvtier top --every 5s\n  kvtier top --once -o json",
		Args:    noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if every < 100*time.Millisecond {
				return usagef("--every %v: at least 100ms", every)
			}
			terminal := false
			if f, ok := out.w.(*os.File); ok && !out.json() {
				terminal = isTerminal(f)
			}
			return at.ask(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				return top(ctx, out, a, every, !terminal || once)
			})
		},
	}
	at.bind(cmd)
	cmd.Flags().DurationVar(&every, "every", time.Second, "time between two looks")
	cmd.Flags().BoolVar(&once, "once", false, "print one look and end")
	return cmd
}

func top(ctx context.Context, out *output, a *admin.Client, every time.Duration, once bool) error {
	before, err := a.Nodes(ctx)
	if err != nil {
		return err
	}
	last := time.Now()
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		status, err := a.Status(ctx)
		if err != nil {
			return err
		}
		nodes, err := a.Nodes(ctx)
		if err != nil {
			return err
		}
		look := topOut{Problems: problemsOf(nodes), Moves: []client.SessionInfo{}, Plans: []admin.PlanStatus{}}
		look.Nodes, look.Traffic = trafficOf(before, nodes, time.Since(last))
		before, last = nodes, time.Now()
		if status.Cluster != nil {
			if err := look.underWay(ctx, a); err != nil {
				return err
			}
		}
		if out.json() {
			return out.value(look)
		}
		if !once {
			fmt.Fprint(out.w, "\x1b[H\x1b[2J") // home, clear
		}
		if err := printTop(out, &look); err != nil || once {
			return err
		}
	}
}

// underWay looks at what moves.
func (t *topOut) underWay(ctx context.Context, a *admin.Client) (err error) {
	for _, state := range []string{"migrating", "frozen"} {
		moves, _, err := a.Sessions(ctx, client.SessionFilter{State: state, Limit: 20, Usage: true})
		if err != nil {
			return err
		}
		t.Moves = append(t.Moves, moves...)
	}
	t.Plans, err = a.Plans(ctx)
	return err
}

// trafficOf is what each node serves, and all together. A node that started since, or did
// not answer both times, has no rates.
func trafficOf(before, now []admin.NodeStatus, took time.Duration) (out []topNode, all topTraffic) {
	was := map[string]admin.NodeTraffic{}
	for _, n := range before {
		was[fmt.Sprint(n.Node, n.Incarnation)] = n.Traffic
	}
	var sum admin.NodeTraffic // since then
	for _, n := range now {
		t, since := n.Traffic, was[fmt.Sprint(n.Node, n.Incarnation)]
		if since == (admin.NodeTraffic{}) || t == (admin.NodeTraffic{}) {
			since = t
		}
		t.Fetches -= since.Fetches
		t.RequestedBlocks -= since.RequestedBlocks
		t.MissedBlocks -= since.MissedBlocks
		t.RemoteBytes -= since.RemoteBytes
		out = append(out, topNode{n, ratesOf(t, took)})
		sum.Attachments += t.Attachments
		sum.Leases += t.Leases
		sum.Fetches += t.Fetches
		sum.RequestedBlocks += t.RequestedBlocks
		sum.MissedBlocks += t.MissedBlocks
		sum.RemoteBytes += t.RemoteBytes
	}
	return out, ratesOf(sum, took)
}

func ratesOf(t admin.NodeTraffic, took time.Duration) topTraffic {
	hits := float64(t.RequestedBlocks - t.MissedBlocks)
	return topTraffic{
		FetchesPerS: float64(t.Fetches) / took.Seconds(), HitBlocksPerS: hits / took.Seconds(), HitRate: hits / max(1, float64(t.RequestedBlocks)),
		RemoteBytesPS: float64(t.RemoteBytes) / took.Seconds(), Leases: t.Leases, Attachments: t.Attachments,
	}
}

func printTop(out *output, look *topOut) error {
	fmt.Fprintf(out.w, "%s  %d nodes  %d engines, %d leases  %.0f fetches/s, %.0f blocks/s hit (%.0f %%), %s/s from other nodes\n\n",
		time.Now().Format(time.TimeOnly), len(look.Nodes), look.Traffic.Attachments, look.Traffic.Leases, look.Traffic.FetchesPerS, look.Traffic.HitBlocksPerS,
		100*look.Traffic.HitRate, bench.FormatBytes(int64(look.Traffic.RemoteBytesPS)))
	var rows [][]string
	for i := range look.Nodes {
		n := &look.Nodes[i]
		mark := ""
		if n.Leader {
			mark = "leader"
		}
		rows = append(rows, []string{n.Name, stateShown(&n.NodeStatus), answers(&n.NodeStatus), tierBar(&n.NodeStatus, "hbm"), tierBar(&n.NodeStatus, "ram"), tierBar(&n.NodeStatus, "nvme"),
			fmt.Sprint(n.Now.Attachments), fmt.Sprint(n.Now.Leases), fmt.Sprintf("%.0f", n.Now.FetchesPerS), fmt.Sprintf("%.0f %%", 100*n.Now.HitRate), mark})
	}
	if err := out.table(strings.Fields("node state answers hbm ram nvme engines leases fetches/s hits note"), rows); err != nil {
		return err
	}
	return printTopRest(out.w, look)
}

func printTopRest(w io.Writer, look *topOut) error {
	if len(look.Moves)+len(look.Plans) > 0 {
		fmt.Fprintln(w)
	}
	for i := range look.Plans {
		p := &look.Plans[i]
		fmt.Fprintf(w, "%s, %s\n", planName(p), planLine(p))
	}
	for i := range look.Moves {
		s := &look.Moves[i]
		how := s.State
		if s.Move != nil {
			how = moveLine(s.Move)
		}
		fmt.Fprintf(w, "session %s of %s, from %s to %s, %s\n", s.Session, s.Tenant, s.OwnerName, s.TargetName, how)
	}
	for _, p := range look.Problems {
		fmt.Fprintf(w, "\n%s", p)
	}
	_, err := fmt.Fprintln(w)
	return err
}

// tierBar is how full a tier of a node is.
func tierBar(n *admin.NodeStatus, tier string) string {
	for _, t := range n.Tiers {
		if t.Tier != tier || t.BudgetBytes == 0 {
			continue
		}
		const width = 10
		full := min(width, int(width*t.PageBytes/t.BudgetBytes))                                                         //nolint:gosec // at most width
		return strings.Repeat("#", full) + strings.Repeat(".", width-full) + " " + bench.FormatBytes(int64(t.PageBytes)) //nolint:gosec // bytes of a machine
	}
	return "-"
}
