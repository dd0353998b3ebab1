package admincmd

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func newStatus(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show a node's health, tiers and attached engines",
		Long: `Show a node's health, tiers and attached engines. The state is ready, degraded, joining (it
has no cluster yet), draining, drained or stopping. "served" counts the tokens that have hit since
the node started, and "prefill" those that have missed.

The exit code is 1 if the node does not respond, or if it is cut off from its cluster or behind
it, as without a quorum. To check the whole cluster, use "kvtier health".`,
		Example: "  kvtier status\n  kvtier status -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				s, err := statusWithLeader(ctx, a)
				if err != nil {
					return err
				}

				if out.IsJSON() {
					err = out.JSON(s)
				} else {
					err = printStatus(out, s)
				}

				// The status is printed even without a leader. Only the exit code reports the
				// failure.
				if err == nil && lacksLeader(s) {
					return errors.Join(
						errors.New("the directory has no leader; see kvtier health"),
						cli.RequireCurrent(a),
					)
				}
				if err == nil && s.Cluster != nil {
					return cli.RequireCurrent(a)
				}
				return err
			})
		},
	}
	target.Bind(cmd)
	return cmd
}

// electionWait is how long "status" waits for an election before it reports a missing leader.
const electionWait = 2 * time.Second

// lacksLeader reports whether the node knows the cluster's voters, but no leader among them.
func lacksLeader(s *kvtierv1.GetStatusResponse) bool {
	return s.Cluster != nil && s.Cluster.Voters > 0 && len(s.Cluster.Leader) == 0
}

// statusWithLeader returns the node's status, after waiting up to electionWait for a leader to be
// elected and for the node to catch up with it.
func statusWithLeader(ctx context.Context, a *admin.Client) (*kvtierv1.GetStatusResponse, error) {
	for deadline := time.Now().Add(electionWait); ; time.Sleep(electionWait / 20) {
		s, err := a.Status(ctx)
		if err != nil || s.Cluster == nil || a.StaleReason() == "" || time.Now().After(deadline) {
			return s, err
		}
	}
}

// describeServed gives the tokens that have hit since the node started, by source.
func describeServed(u *kvtierv1.CacheUsage) string {
	var served uint64
	var sources []string
	for _, source := range []struct {
		name   string
		tokens uint64
	}{
		{"hbm", u.HbmHitTokens},
		{"ram", u.RamHitTokens},
		{"nvme", u.NvmeHitTokens},
		{"peers", u.PeerHitTokens},
		{"the object store", u.StoreHitTokens},
	} {
		if source.tokens > 0 {
			served += source.tokens
			sources = append(sources, fmt.Sprintf("%d from %s", source.tokens, source.name))
		}
	}

	text := fmt.Sprintf("%d of %d requested tokens", served, u.RequestedTokens)
	if served == 0 {
		return text
	}
	return text + ": " + strings.Join(sources, ", ")
}

// describePrefill gives the tokens that have missed, by the cause that the node has observed.
func describePrefill(u *kvtierv1.CacheUsage) string {
	var missed uint64
	for _, tokens := range u.MissedTokens {
		missed += tokens
	}

	var causes []string
	if u.EvictedTokens > 0 {
		causes = append(causes, fmt.Sprintf("%d evicted by this node", u.EvictedTokens))
	}
	if absent := u.NewTokens + u.EvictedTokens; missed > absent {
		causes = append(causes, fmt.Sprintf("%d stored but not delivered", missed-absent))
	}
	if u.NewTokens > 0 {
		causes = append(causes, fmt.Sprintf("%d without a known cause", u.NewTokens))
	}
	return fmt.Sprintf("%d missed tokens: %s", missed, strings.Join(causes, ", "))
}

// trafficRows answers what the cache has saved, and why engines still miss.
func trafficRows(s *kvtierv1.GetStatusResponse) (rows [][]string) {
	if s.Usage.GetRequestedTokens() > 0 {
		rows = append(rows, []string{"served", describeServed(s.Usage)})
	}
	if tokens := s.Usage.GetTransferredTokens(); tokens > 0 {
		rows = append(rows, []string{"handovers", fmt.Sprintf("%d tokens transferred from prefill engines", tokens)})
	}
	if len(s.Usage.GetMissedTokens()) > 0 {
		rows = append(rows, []string{"prefill", describePrefill(s.Usage)})
	}
	for _, stop := range s.CommonStops {
		rows = append(rows, []string{"prefill", stop})
	}
	return rows
}

// priorityRows shows the space of each tier that ordinary blocks cannot get, because priorities hold it.
func priorityRows(tiers []*kvtierv1.TierStatus) (rows [][]string) {
	size := func(bytes uint64) string { return units.FormatBytes(int64(bytes)) }
	for _, t := range tiers {
		if t.PriorityBytes == 0 {
			continue
		}
		text := fmt.Sprintf("hold %s of %s in %s, %s of it without a TTL",
			size(t.PriorityBytes), size(t.BudgetBytes), enumName(t.Tier), size(t.PermanentPriorityBytes))
		rows = append(rows, []string{"priorities", text})
	}
	return rows
}

// describePool summarizes what a node has exchanged with its peers instead of evicting it.
func describePool(p *kvtierv1.PoolStatus) string {
	size := func(bytes uint64) string { return units.FormatBytes(int64(bytes)) }
	limit := "spilling is off"
	if p.SpillBandwidth > 0 {
		limit = "spills up to " + size(p.SpillBandwidth) + "/s"
	}
	return fmt.Sprintf("%s spilled, %s refused, %s received, %s of duplicates given up; %s",
		size(p.SpilledBytes), size(p.RefusedBytes), size(p.ReceivedBytes), size(p.DuplicateBytes), limit)
}

// describeObjectStore summarizes the object store and this node's traffic with it.
func describeObjectStore(s *kvtierv1.ObjectStoreStatus) string {
	if s.Epoch == 0 {
		return s.Url + ", not in use"
	}
	size := func(bytes uint64) string { return units.FormatBytes(int64(bytes)) }
	text := fmt.Sprintf("%s, epoch %d: %s of %s in %s; %s loaded, %s uploaded", s.Url, s.Epoch, size(s.UsedBytes),
		size(s.BudgetBytes), units.Count(int(s.Packs), "pack"), size(s.ReadBytes), size(s.UploadedBytes))
	if s.QueuedBlocks+s.SkippedBlocks > 0 {
		text += fmt.Sprintf("; %s queued, %d skipped", units.Count(int(s.QueuedBlocks), "block"), s.SkippedBlocks)
	}
	return text
}

// printStatus prints the node's summary, its tiers and its attached engines.
func printStatus(out *cli.Output, s *kvtierv1.GetStatusResponse) error {
	rows := [][]string{
		{"state", s.State},
		{"node", fmt.Sprintf("%x, incarnation %d", s.Node, s.Incarnation)},
		{"version", fmt.Sprintf("%s, cluster version %s", s.Version, s.ClusterVersion)},
		{"up", formatSince(s.Started.AsTime())},
		{"leases", fmt.Sprintf("%d, %d overdue", s.Leases, s.OverdueLeases)},
		{"writes", fmt.Sprintf("%d in progress", s.Reservations)},
		{"attachments", fmt.Sprintf("%d, plus %d orphaned", s.Attachments, s.OrphanedClients)},
	}

	rows = append(rows, trafficRows(s)...)
	rows = append(rows, priorityRows(s.Tiers)...)

	// Only the NVMe tier has disks, and so a write-back queue.
	for _, t := range s.Tiers {
		if len(t.Disks) > 0 {
			rows = append(
				rows,
				[]string{"write-backs", fmt.Sprintf("%d queued, %d dropped", t.QueueLength, t.DroppedWritebacks)},
			)
		}
		if t.Pool != nil {
			rows = append(rows, []string{"pool", describePool(t.Pool)})
		}
	}
	if s.ObjectStore != nil {
		rows = append(rows, []string{"object store", describeObjectStore(s.ObjectStore)})
	}
	if s.State != "joining" { // a joining node has no cluster yet; its problems say why
		rows = append(rows, clusterRows(s.Cluster)...)
	}
	for _, p := range s.Problems {
		rows = append(rows, []string{"problem", p})
	}
	for _, w := range s.Warnings {
		rows = append(rows, []string{"warning", w})
	}

	if err := out.Table(nil, rows); err != nil {
		return err
	}

	fmt.Fprintln(out.W)
	if err := printTiers(out, s.Tiers); err != nil || len(s.Clients) == 0 {
		return err
	}

	fmt.Fprintln(out.W)
	rows = rows[:0]
	for _, a := range s.Clients {
		pid := ""
		if a.Pid != 0 {
			pid = fmt.Sprint(a.Pid)
		}
		rows = append(rows, []string{
			a.Id,
			a.Engine,
			a.Tenant,
			pid,
			a.State,
			fmt.Sprint(a.Leases),
			units.FormatBytes(int64(a.LeasedBytes)),
			units.FormatBytes(int64(a.StagingBytes)),
			formatDuration(a.Age),
		})
	}

	return out.Table([]string{"attachment", "engine", "tenant", "pid", "state", "leases", "leased", "staging", "age"},
		rows)
}

func newTiers(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:     "tiers",
		Short:   "Show the usage and activity of each tier",
		Example: "  kvtier tiers",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				tiers, err := a.Tiers(ctx)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(&kvtierv1.ListTiersResponse{Tiers: tiers})
				}
				return printTiers(out, tiers)
			})
		},
	}
	target.Bind(cmd)
	return cmd
}

// printTiers prints one row per tier, followed by each tier's problem, devices and disks.
func printTiers(out *cli.Output, tiers []*kvtierv1.TierStatus) error {
	formatSize := func(n uint64) string { return units.FormatBytes(int64(n)) }
	var rows [][]string
	for _, t := range tiers {
		name := enumName(t.Tier)
		if t.Device != "" {
			name += " (" + t.Device + ")"
		}

		rows = append(rows, []string{
			name,
			formatState(t.State, t.LoadedFraction),
			formatSize(t.BudgetBytes),
			formatSize(t.CapacityBytes),
			formatSize(t.PageBytes),
			formatSize(t.LeasedBytes),
			formatSize(t.InFlightBytes),
			fmt.Sprint(t.Blocks),
			fmt.Sprint(t.HitBlocks),
			fmt.Sprint(t.EvictedBlocks),
			fmt.Sprint(t.QueueLength),
			fmt.Sprint(t.CorruptPages),
			fmt.Sprint(t.IoErrors),
			t.Policy,
		})
	}

	const columns = "tier state budget allocated pages leased in-flight " +
		"blocks hits evicted queue corrupt io-errors policy"
	err := out.Table(strings.Fields(columns), rows)
	for _, t := range tiers {
		if t.Problem != "" && err == nil {
			_, err = fmt.Fprintf(out.W, "%s: %s\n", enumName(t.Tier), t.Problem)
		}

		// A single device would only repeat the tier's row.
		if len(t.Devices) > 1 && err == nil {
			fmt.Fprintln(out.W)
			err = printDevices(out, t.Devices)
		}
		if len(t.Disks) > 0 && err == nil {
			fmt.Fprintln(out.W)
			err = printDisks(out, t.Disks)
		}
	}
	return err
}

func printDevices(out *cli.Output, devices []*kvtierv1.TierStatus) error {
	var rows [][]string
	for _, d := range devices {
		budget, pages := units.FormatBytes(int64(d.BudgetBytes)), units.FormatBytes(int64(d.PageBytes))
		rows = append(rows, []string{d.Device, d.State, budget, pages})
	}
	return out.Table(strings.Fields("device state budget pages"), rows)
}

func printDisks(out *cli.Output, disks []*kvtierv1.DiskStatus) error {
	formatSize := func(n uint64) string { return units.FormatBytes(int64(n)) }
	var rows [][]string
	for _, d := range disks {
		writeBudget := "unlimited"
		if d.WriteBudgetBytes > 0 {
			writeBudget = formatSize(d.WriteBudgetSpentBytes) + " of " + formatSize(d.WriteBudgetBytes)
		}
		rows = append(rows, []string{
			d.Path,
			formatState(d.State, d.LoadedFraction),
			formatSize(d.BudgetBytes),
			formatSize(d.PageBytes),
			fmt.Sprint(d.QueuedPages),
			formatSize(d.ReadBytes),
			formatSize(d.WrittenBytes),
			writeBudget,
			fmt.Sprint(d.IoErrors),
			fmt.Sprint(d.Failures),
			fmt.Sprint(d.Resets),
		})
	}

	header := strings.Fields("disk state budget pages queue read written write-budget io-errors failures resets")
	err := out.Table(header, rows)
	for _, d := range disks {
		if d.Problem != "" && err == nil {
			_, err = fmt.Fprintf(out.W, "%s: %s\n", d.Path, d.Problem)
		}
	}
	return err
}

// formatState formats a tier's or disk's state, with a percentage while it is still loading.
func formatState(state string, loaded float64) string {
	if loaded < 1 {
		return fmt.Sprintf("%s %.0f %%", state, 100*loaded)
	}
	return state
}
