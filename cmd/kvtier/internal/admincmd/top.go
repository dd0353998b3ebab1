package admincmd

import (
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/charmbracelet/x/ansi"
	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
)

// topOutput is one sample of the "top" command, and its JSON output.
type topOutput struct {
	Nodes      []topNode            `json:"nodes"`
	Traffic    topTraffic           `json:"traffic"`    // summed over responding nodes
	Migrations []client.SessionInfo `json:"migrations"` // migrating sessions
	Plans      []admin.PlanStatus   `json:"plans"`      // running drains and rebalances
	Problems   []string             `json:"problems"`
}

// topNode is a node's status with its current traffic.
type topNode struct {
	admin.NodeStatus
	Current topTraffic `json:"current"`
}

// topTraffic holds current gauges and the rates since the previous sample.
type topTraffic struct {
	FetchesPerSecond     float64 `json:"fetches_per_s"`
	HitBlocksPerSecond   float64 `json:"hit_blocks_per_s"`
	HitRate              float64 `json:"hit_rate"` // fraction of requested blocks
	RemoteBytesPerSecond float64 `json:"remote_bytes_per_s"`
	Leases               uint64  `json:"leases"`
	Attachments          uint32  `json:"attachments"`
}

func newTop(out *cli.Output) *cobra.Command {
	var target cli.Target
	var interval time.Duration
	var once bool
	cmd := &cobra.Command{
		Use:   "top",
		Short: "Show a live view of nodes, traffic, migrations and drains",
		Long: `Show how full each node's tiers are, its engines and traffic, and the progress of drains,
rebalances and migrations. Press q to quit. With --once, or without a terminal, print a
single sample.`,
		Example: "  kvtier top\n  kvtier top --interval 5s\n  kvtier top --once -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if interval < 100*time.Millisecond {
				return cli.Usagef("--interval %v: at least 100ms", interval)
			}

			// The interactive screen needs a terminal. Pipes and structured output get a single
			// sample.
			terminal := false
			if f, ok := out.W.(*os.File); ok && !out.IsJSON() {
				terminal = cli.IsTerminal(f)
			}
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				return top(ctx, out, a, interval, !terminal || once)
			})
		},
	}

	target.Bind(cmd)
	cmd.Flags().DurationVar(&interval, "interval", time.Second, "time between samples")
	cmd.Flags().BoolVar(&once, "once", false, "print one sample and exit")
	return cmd
}

// top shows the interactive screen, or prints a single sample if once is set.
func top(ctx context.Context, out *cli.Output, a *admin.Client, interval time.Duration, once bool) error {
	nodes, err := a.Nodes(ctx)
	if err != nil {
		return err
	}

	sampler := &topSampler{client: a, previous: nodes, sampledAt: time.Now()}
	if !once {
		return runTopScreen(ctx, out, sampler, interval)
	}

	sample, err := sampler.next(ctx, interval)
	switch {
	case err != nil:
		return err
	case out.IsJSON():
		return out.JSON(sample)
	}
	return printTop(out, sample)
}

// topSampler turns the nodes' counters into rates.
type topSampler struct {
	client    *admin.Client
	previous  []admin.NodeStatus // the nodes as of sampledAt
	sampledAt time.Time
}

// next waits for interval and returns a sample.
func (s *topSampler) next(ctx context.Context, interval time.Duration) (*topOutput, error) {
	select {
	case <-time.After(interval):
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	status, err := s.client.Status(ctx)
	if err != nil {
		return nil, err
	}
	nodes, err := s.client.Nodes(ctx)
	if err != nil {
		return nil, err
	}

	sample := &topOutput{
		Problems:   collectProblems(nodes),
		Migrations: []client.SessionInfo{},
		Plans:      []admin.PlanStatus{},
	}

	// Use the measured time between samples, which also includes the calls above.
	sample.Nodes, sample.Traffic = computeTraffic(s.previous, nodes, time.Since(s.sampledAt))
	s.previous, s.sampledAt = nodes, time.Now()

	// A standalone node has no sessions or plans to list.
	if status.Cluster == nil {
		return sample, nil
	}
	return sample, sample.addOperations(ctx, s.client)
}

// addOperations fetches the running migrations and plans.
func (t *topOutput) addOperations(ctx context.Context, a *admin.Client) (err error) {
	for _, state := range []string{"migrating", "frozen"} {
		sessions, _, err := a.Sessions(ctx, client.SessionFilter{State: state, Limit: 20, Usage: true})
		if err != nil {
			return err
		}
		t.Migrations = append(t.Migrations, sessions...)
	}
	t.Plans, err = a.Plans(ctx)
	return err
}

// computeTraffic returns per-node and total rates between two samples. A node that restarted or
// missed a sample has zero rates.
func computeTraffic(before, now []admin.NodeStatus, elapsed time.Duration) (out []topNode, total topTraffic) {
	// A restart resets a node's counters, so samples are matched by both node and incarnation, which
	// counts the node's starts.
	previous := map[string]admin.NodeTraffic{}
	for _, n := range before {
		previous[fmt.Sprint(n.Node, n.Incarnation)] = n.Traffic
	}

	var sum admin.NodeTraffic
	for _, n := range now {
		t := n.Traffic
		baseline := previous[fmt.Sprint(n.Node, n.Incarnation)]

		// Zero counters mean that the node is new or did not respond. Subtracting them would report
		// its lifetime total as one interval's traffic, or underflow.
		if baseline == (admin.NodeTraffic{}) || t == (admin.NodeTraffic{}) {
			baseline = t
		}

		t.Fetches -= baseline.Fetches
		t.RequestedBlocks -= baseline.RequestedBlocks
		t.MissedBlocks -= baseline.MissedBlocks
		t.RemoteBytes -= baseline.RemoteBytes
		out = append(out, topNode{n, ratesOf(t, elapsed)})
		sum.Attachments += t.Attachments
		sum.Leases += t.Leases
		sum.Fetches += t.Fetches
		sum.RequestedBlocks += t.RequestedBlocks
		sum.MissedBlocks += t.MissedBlocks
		sum.RemoteBytes += t.RemoteBytes
	}
	return out, ratesOf(sum, elapsed)
}

// ratesOf converts counter increments over the elapsed time to rates.
func ratesOf(t admin.NodeTraffic, elapsed time.Duration) topTraffic {
	hits := float64(t.RequestedBlocks - t.MissedBlocks)
	return topTraffic{
		FetchesPerSecond:     float64(t.Fetches) / elapsed.Seconds(),
		HitBlocksPerSecond:   hits / elapsed.Seconds(),
		HitRate:              hits / max(1, float64(t.RequestedBlocks)),
		RemoteBytesPerSecond: float64(t.RemoteBytes) / elapsed.Seconds(),
		Leases:               t.Leases,
		Attachments:          t.Attachments,
	}
}

const (
	topColumns   = 80
	topNameWidth = 20 // the width that remains after the other columns
)

// printTop prints a sample in at most topColumns columns.
func printTop(out *cli.Output, sample *topOutput) error {
	total := &sample.Traffic
	fmt.Fprintf(out.W, "%s  %s (* is the leader), %s, %s\n", time.Now().Format(time.TimeOnly),
		units.Count(len(sample.Nodes), "node"), units.Count(int(total.Attachments), "engine"),
		units.Count(int(total.Leases), "lease"))
	fmt.Fprintf(out.W, "%.0f fetches/s, %.0f blocks/s hit (%.0f%%), %s/s from peers\n\n",
		total.FetchesPerSecond, total.HitBlocksPerSecond, 100*total.HitRate,
		units.FormatBytes(int64(total.RemoteBytesPerSecond)))

	var rows [][]string
	for i := range sample.Nodes {
		n := &sample.Nodes[i]

		// Truncate on the left, because generated host names differ at the end.
		name := ansi.TruncateLeft(n.Name, ansi.StringWidth(n.Name)-topNameWidth, "")
		if n.Leader {
			name += "*"
		}
		state := displayState(&n.NodeStatus)

		// There is no room for a REACHABLE column, so the state shows an unhealthy node instead.
		if n.InGossip && !n.Reachable {
			state = reachability(&n.NodeStatus)
		}

		rows = append(rows, []string{
			name,
			state,
			tierPercent(&n.NodeStatus, "hbm"),
			tierPercent(&n.NodeStatus, "ram"),
			tierPercent(&n.NodeStatus, "nvme"),
			fmt.Sprint(n.Current.Attachments),
			fmt.Sprintf("%.0f", n.Current.FetchesPerSecond),
			fmt.Sprintf("%.0f%%", 100*n.Current.HitRate),
		})
	}
	if err := out.Table(strings.Fields("node state hbm ram nvme engines fetches/s hits"), rows); err != nil {
		return err
	}

	// Plans and problems are free text of any length, so they are wrapped to the screen's width.
	var operations strings.Builder
	if err := printOperations(&operations, sample); err != nil {
		return err
	}
	_, err := fmt.Fprint(out.W, ansi.Wrap(operations.String(), topColumns, ""))
	return err
}

// printOperations prints the running plans and migrations, and the nodes' problems.
func printOperations(w io.Writer, sample *topOutput) error {
	if len(sample.Migrations)+len(sample.Plans) > 0 {
		fmt.Fprintln(w)
	}

	for i := range sample.Plans {
		p := &sample.Plans[i]
		fmt.Fprintf(w, "%s, %s\n", planName(p), formatPlanProgress(p))
	}

	for i := range sample.Migrations {
		s := &sample.Migrations[i]
		progress := s.State
		if s.Migration != nil {
			progress = formatMigrationProgress(s.Migration)
		}

		fmt.Fprintf(w, "session %s of %s, from %s to %s, %s\n", s.Session, s.Tenant, s.OwnerName, s.TargetName,
			progress)
	}

	for _, p := range sample.Problems {
		fmt.Fprintf(w, "\n%s", p)
	}
	_, err := fmt.Fprintln(w)
	return err
}

// tierPercent formats how full a tier is.
func tierPercent(n *admin.NodeStatus, tier string) string {
	for _, t := range n.Tiers {
		if t.Tier == tier && t.BudgetBytes > 0 {
			return fmt.Sprintf("%d%%", 100*t.PageBytes/t.BudgetBytes)
		}
	}
	return "-"
}
