package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strconv"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/tools/demo"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

func newDemo(out *cli.Output, stderr io.Writer) *cobra.Command {
	var tempDir, trace string
	var nodes int
	var ui bool
	cmd := &cobra.Command{
		Use:   "demo",
		Short: "Show tiers, sharing, migration and failover on three local nodes",
		Long: `Start three nodes in a temporary directory, and show in about a minute what they do: hits from
each tier and from a peer, a prefetch, attention that reads pages in place, a live migration, a
rebalance and a drain. The demo runs the commands that it prints. It then replays generated
coding-agent traffic through new nodes, first standalone and then as a cluster in which it kills
the Raft leader and a follower. The exit code is 1 if a step did not happen or a page was wrong.
With -o json, it prints the full figures.

The engines are simulated. HBM is emulated in host memory and attention runs on the CPU, even
on a machine with a GPU. The demo needs 2 GiB of memory and 2 GiB of disk space.

--nodes sets the size of the replay. With --nodes 1, only the replay runs, and prints a table.
Midway, the node is killed and restarted, and its contents are verified.

With --trace, the demo replays as many requests of a file as fit in its 1 GiB disk tier. A
prompt that exceeds its RAM, about 1,000 blocks, hits only in part.

With --ui, the demo keeps a three-node cluster under load from several tenants and models,
and prints the URL of its web console. It runs until it is interrupted, uses up to 2 GiB
of disk space, and then removes its files.`,
		Example: "  kvtier demo\n  kvtier demo --nodes 1\n  kvtier demo --trace prod.jsonl\n  kvtier demo --ui",
		Args:    cli.NoArgs,
	}

	cmd.Flags().StringVar(&tempDir, "temp-dir", "", "parent `directory` for temporary files (default: $TMPDIR or /tmp)")
	cmd.Flags().IntVar(&nodes, "nodes", 3, fmt.Sprintf("`number` of nodes, up to %d", demo.MaxNodes))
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
			return runLiveDemo(cmd.Context(), nodes, tempDir, out, stderr)
		}

		input, err := demo.OpenInput(trace)
		if err != nil {
			return &cli.UsageError{Err: err}
		}

		// If the reader goes away, as in "kvtier demo | head", the next write must fail instead of
		// killing the process, which would leave the nodes' files behind.
		brokenPipe := make(chan os.Signal, 1)
		signal.Notify(brokenPipe, syscall.SIGPIPE)
		defer signal.Stop(brokenPipe)

		err = runDemo(cmd.Context(), demo.Config{Input: input, Nodes: nodes, TempDir: tempDir}, out, stderr)
		if err != nil && cmd.Context().Err() != nil {
			// Each node and client would report the cancellation on a line of its own.
			return errors.New("the demo was interrupted")
		}
		return err
	}
	return cmd
}

// runDemo runs the single-node or the cluster demo, depending on the number of nodes.
func runDemo(ctx context.Context, cfg demo.Config, out *cli.Output, stderr io.Writer) error {
	run := runClusterDemo
	if cfg.Nodes < demo.MinNodes {
		run = runNodeDemo
	}
	if out.IsJSON() {
		return run(ctx, cfg, out, stderr)
	}

	fmt.Fprint(out.W, demo.Emulation+"\n")
	if err := run(ctx, cfg, out, stderr); err != nil {
		return err
	}
	_, err := fmt.Fprintf(out.W, "\n"+demo.TryNext, os.Args[0])
	return err
}

// runNodeDemo implements --nodes 1.
func runNodeDemo(ctx context.Context, cfg demo.Config, out *cli.Output, stderr io.Writer) error {
	bar := cli.NewProgressBar(stderr, "requests")
	rep, err := demo.Run(ctx, cfg.Input, cfg.Node, cfg.TempDir, bar.Update)
	bar.Close()
	if err != nil {
		return err
	}
	return out.Report(rep)
}

// runClusterDemo prints each step when it ends, or else the whole report as JSON.
func runClusterDemo(ctx context.Context, cfg demo.Config, out *cli.Output, stderr io.Writer) error {
	bar := cli.NewProgressBar(stderr, "Replay   ")
	defer bar.Close()

	cfg.Progress = bar.Update
	if !out.IsJSON() {
		cfg.OnStep = func(step demo.Step) error {
			bar.Close() // a redraw of the bar would overwrite the step's last line
			_, err := fmt.Fprintln(out.W, step)
			return err
		}
	}

	rep, err := demo.RunCluster(ctx, cfg)
	if err != nil {
		return err
	}
	if out.IsJSON() {
		err = out.JSON(rep)
	}
	return errors.Join(err, rep.Err())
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

	fmt.Fprintf(out.W, "%s\nOpen the console at %s\n\n", demo.Emulation, live.URL)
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
