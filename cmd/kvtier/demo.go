package main

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/demo"
	"github.com/kvtier/kvtier/internal/harness"
	"github.com/kvtier/kvtier/internal/harness/replay"
	"github.com/kvtier/kvtier/internal/harness/report"
)

// liveDemoNodes is the default of --nodes with --ui.
const liveDemoNodes = 3

func newDemo(out *cli.Output, stderr io.Writer) *cobra.Command {
	var tempDir, trace string
	var nodes int
	var ui bool
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Replay coding-agent traffic through a node that is killed and restarted",
		Long: `Start a node in a temporary directory, replay a generated coding-agent workload through it,
and report the prefill tokens saved. Each request fetches its cached prefix, verifies every
byte in place and stores the rest. RAM is kept small, so many hits come from NVMe. Midway,
the node is killed with SIGKILL and restarted, and its contents are verified. The exit code
is 1 if a page is corrupt or a request fails.

With --trace, the demo replays as many requests of a file as fit in its 1 GiB disk tier. A
prompt that exceeds its RAM, about 1,000 blocks, hits only in part.

With --nodes, requests go to random nodes, first standalone and then as a cluster. The demo
kills the Raft leader and another node, migrates a live session, and drains a node under load.

With --ui, the demo keeps a three-node cluster under load from several tenants and models,
and prints the URL of its web console. It runs until it is interrupted, uses up to 2 GiB
of disk space, and then removes its files.`,
		Example: "  kvtier demo\n  kvtier demo --nodes 3\n  kvtier demo --trace prod.jsonl\n  kvtier demo --ui",
		Args:    cli.NoArgs,
	}

	cmd.Flags().StringVar(&tempDir, "temp-dir", "", "parent `directory` for temporary files (default: $TMPDIR or /tmp)")
	cmd.Flags().IntVar(&nodes, "nodes", 1, fmt.Sprintf("`number` of nodes, up to %d", demo.MaxNodes))
	cmd.Flags().StringVar(&trace, "trace", replay.AgentWorkload, replay.TraceUsage)
	cmd.Flags().BoolVar(&ui, "ui", false, "keep a cluster under load and print the URL of its web console")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if nodes < 1 || nodes > demo.MaxNodes {
			return cli.Usagef("--nodes: want 1 to %d", demo.MaxNodes)
		}
		if ui {
			if cmd.Flags().Changed("trace") {
				return cli.Usagef("--trace cannot be used with --ui")
			}

			// The default of one node is too small for the live demo, which needs a cluster.
			if !cmd.Flags().Changed("nodes") {
				nodes = liveDemoNodes
			}
			return runLiveDemo(cmd.Context(), nodes, tempDir, out, stderr)
		}

		input, err := demo.OpenInput(trace)
		if err != nil {
			return &cli.UsageError{Err: err}
		}

		bar := cli.NewProgressBar(stderr, "requests")
		rep, err := runDemo(cmd.Context(), input, nodes, tempDir, bar.Update)
		bar.Close()
		if err != nil {
			return err
		}
		return out.Report(rep)
	}
	return cmd
}

// runDemo runs the single-node or the cluster demo, depending on the number of nodes.
func runDemo(
	ctx context.Context,
	input demo.Input,
	nodes int,
	tempDir string,
	onProgress report.Progress,
) (report.Report, error) {
	if nodes < demo.MinNodes {
		rep, err := demo.Run(ctx, input, harness.NodeConfig{}, tempDir, onProgress)
		if err != nil {
			return nil, err
		}
		return rep, nil
	}

	rep, err := demo.RunCluster(ctx, demo.Config{Input: input, Nodes: nodes, TempDir: tempDir, Progress: onProgress})
	if err != nil {
		return nil, err
	}
	return rep, nil
}

// runLiveDemo implements --ui. It keeps a cluster under load until ctx ends.
func runLiveDemo(ctx context.Context, nodes int, tempDir string, out *cli.Output, stderr io.Writer) error {
	if nodes < demo.MinNodes {
		return cli.Usagef("--nodes: want %d to %d with --ui", demo.MinNodes, demo.MaxNodes)
	}

	fmt.Fprintf(stderr, "Starting %d nodes...\n", nodes)
	return demo.RunLive(ctx, demo.LiveConfig{
		Nodes:   nodes,
		TempDir: tempDir,
		OnReady: func(live *demo.LiveCluster) error { return printLiveCluster(out, live) },
		OnError: func(err error) { fmt.Fprintln(stderr, "kvtier:", err) },
	})
}

// printLiveCluster prints the console URL, the nodes, and commands to try.
func printLiveCluster(out *cli.Output, live *demo.LiveCluster) error {
	if out.IsJSON() {
		return out.JSON(live)
	}

	fmt.Fprintf(out.W, "Open the console at %s\n\n", live.URL)
	var rows [][]string
	for _, n := range live.Nodes {
		rows = append(rows, []string{n.Name, n.Console, strconv.Itoa(n.PID), n.Socket})
	}
	if err := out.Table([]string{"NODE", "CONSOLE", "PID", "SOCKET"}, rows); err != nil {
		return err
	}

	last := live.Nodes[len(live.Nodes)-1]
	_, err := fmt.Fprintf(out.W, `
To see a drain:      kvtier drain %s --socket %s
To see a dead node:  kill -9 %d
Press Ctrl-C to stop the cluster and remove its files.
`, last.Name, live.Nodes[0].Socket, last.PID)
	return err
}
