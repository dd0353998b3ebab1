package benchcmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench/demo"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

func newDemo(out *cli.Output, stderr io.Writer) *cobra.Command {
	var dir string
	var nodes int
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Replay a real trace through a node that is killed and restarted",
		Long: `Start a node in a temporary directory and replay a production LLM trace through it. Each
request fetches its cached prefix, verifies every byte in place and stores the rest. RAM is
kept small, so most hits come from NVMe. Midway, the node is killed with SIGKILL and
restarted, and its contents are verified. The exit code is 1 if a page is corrupt or a
request fails.

With --nodes, requests go to random nodes, first standalone and then as a cluster. The demo
kills the Raft leader and another node, migrates a live session, and drains a node under load.`,
		Example: "  kvtier demo\n  kvtier demo --nodes 3",
		Args:    cli.NoArgs,
	}

	cmd.Flags().StringVar(&dir, "temp-dir", "", "parent `directory` for temporary files (default: $TMPDIR or /tmp)")
	cmd.Flags().IntVar(&nodes, "nodes", 1, fmt.Sprintf("`number` of nodes, up to %d", demo.MaxNodes))
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if nodes < 1 || nodes > demo.MaxNodes {
			return cli.Usagef("--nodes: want 1 to %d", demo.MaxNodes)
		}
		bar := newProgress(stderr, "requests")
		rep, err := runDemo(cmd.Context(), nodes, dir, bar.update)
		bar.close()
		if err != nil {
			return err
		}
		return printReport(out, rep)
	}
	return cmd
}

func runDemo(ctx context.Context, nodes int, dir string, update report.Progress) (report.Report, error) {
	if nodes < demo.MinNodes {
		rep, err := demo.Run(ctx, harness.NodeConfig{}, dir, update)
		if err != nil {
			return nil, err
		}
		return rep, nil
	}

	rep, err := demo.RunCluster(ctx, demo.Config{Nodes: nodes, TempDir: dir, Progress: update})
	if err != nil {
		return nil, err
	}
	return rep, nil
}
