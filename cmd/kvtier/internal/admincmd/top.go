package admincmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/charmbracelet/x/ansi"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// topOutput is one sample of the "top" command.
type topOutput struct {
	Nodes      []topNode
	Traffic    topTraffic              // summed over responding nodes
	Migrations []*kvtierv1.SessionInfo // migrating sessions
	Plans      []*kvtierv1.PlanStatus  // running drains and rebalances
	Problems   []string
}

// MarshalJSON implements json.Marshaler.
func (t *topOutput) MarshalJSON() ([]byte, error) {
	nodes := make([]map[string]any, len(t.Nodes))
	for i, n := range t.Nodes {
		nodes[i] = map[string]any{"status": cli.Message{Message: n.NodeStatus}, "current": n.Current}
	}
	return json.Marshal(map[string]any{
		"nodes":      nodes,
		"traffic":    t.Traffic,
		"migrations": cli.Messages(t.Migrations),
		"plans":      cli.Messages(t.Plans),
		"problems":   t.Problems,
	})
}

// topNode is a node's status with its current traffic.
type topNode struct {
	*kvtierv1.NodeStatus
	Current topTraffic
}

// topTraffic holds current gauges and the rates since the previous sample.
type topTraffic struct {
	FetchesPerSecond     float64 `json:"fetchesPerSecond"`
	HitBlocksPerSecond   float64 `json:"hitBlocksPerSecond"`
	HitRate              float64 `json:"hitRate"` // fraction of requested blocks
	RemoteBytesPerSecond float64 `json:"remoteBytesPerSecond"`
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
		Long: `Show how full each node's tiers are, its traffic, and the progress of drains, rebalances
and migrations. Remote traffic is what nodes read from peers and the object store. CLIENTS counts
the connections from engines: vLLM has one for its scheduler and one for each worker.
Press q to quit. With --once, or without a terminal, print a single sample.`,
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
	previous  []*kvtierv1.NodeStatus // the nodes as of sampledAt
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

	sample := &topOutput{Problems: collectProblems(nodes)}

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
func computeTraffic(before, now []*kvtierv1.NodeStatus, elapsed time.Duration) (out []topNode, total topTraffic) {
	// A restart resets a node's counters, so samples are matched by both node and incarnation, which
	// counts the node's starts.
	previous := map[string]*kvtierv1.NodeTraffic{}
	for _, n := range before {
		previous[fmt.Sprintf("%x/%d", n.Node, n.Incarnation)] = n.Traffic
	}

	sum := &kvtierv1.NodeTraffic{}
	for _, n := range now {
		t := proto.CloneOf(cmp.Or(n.Traffic, &kvtierv1.NodeTraffic{}))
		baseline := previous[fmt.Sprintf("%x/%d", n.Node, n.Incarnation)]

		// Missing counters mean that the node is new or did not respond. Subtracting zero would report
		// its lifetime total as one interval's traffic, or underflow.
		if baseline == nil || n.Traffic == nil {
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
func ratesOf(t *kvtierv1.NodeTraffic, elapsed time.Duration) topTraffic {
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
		units.Count(len(sample.Nodes), "node"), units.Count(int(total.Attachments), "client"),
		units.Count(int(total.Leases), "lease"))
	fmt.Fprintf(out.W, "%.0f fetches/s, %.0f blocks/s hit (%.0f%%), %s/s remote\n\n",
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
		state := displayState(n.NodeStatus)

		// There is no room for a REACHABLE column, so the state shows an unhealthy node instead.
		if n.InGossip && !n.Reachable {
			state = reachability(n.NodeStatus)
		}

		rows = append(rows, []string{
			name,
			state,
			tierPercent(n.NodeStatus, "hbm"),
			tierPercent(n.NodeStatus, "ram"),
			tierPercent(n.NodeStatus, "nvme"),
			fmt.Sprint(n.Current.Attachments),
			fmt.Sprintf("%.0f", n.Current.FetchesPerSecond),
			fmt.Sprintf("%.0f%%", 100*n.Current.HitRate),
		})
	}
	if err := out.Table(strings.Fields("node state hbm ram nvme clients fetches/s hits"), rows); err != nil {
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

	for _, p := range sample.Plans {
		fmt.Fprintf(w, "%s, %s\n", planName(p), formatPlanProgress(p))
	}

	for _, s := range sample.Migrations {
		progress := enumName(s.State)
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
func tierPercent(n *kvtierv1.NodeStatus, tier string) string {
	for _, t := range n.Tiers {
		if enumName(t.Tier) == tier && t.BudgetBytes > 0 {
			return fmt.Sprintf("%d%%", 100*t.PageBytes/t.BudgetBytes)
		}
	}
	return "-"
}
