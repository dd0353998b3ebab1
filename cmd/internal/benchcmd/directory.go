package benchcmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// directoryBenchmark measures the directory, the cluster's Raft-replicated record of which node
// holds which block. Each of its entries is called a claim.
func directoryBenchmark(program, tempDir *string) benchmark {
	return benchmark{
		use: "directory", short: "Measure the Raft directory with three processes and synced commits",
		long: `Start three directory replicas and preload them with claims (block location records).
Measure commit throughput, lookup latency, memory, propagation delay and leader failover
time. Then start three nodes, and measure how soon a new prompt is found in a full directory.
The exit code is 1 if a claim is missing or a released claim is still present.`,
		run: func(ctx context.Context, size dataSize, onProgress func(done, total int64)) (report.Report, error) {
			cfg := bench.DirectoryConfig{
				Claims:             pick[int64](size, 20_000, 1_000_000, 5_000_000),
				ExtraClaims:        pick[int64](size, 10_000, 900_000, 3_000_000),
				PropagationSamples: pick(size, 6, 200, 1000),
				Failovers:          pick(size, 1, 3, 5),
				FullBudget:         pick[int64](size, 125, 1500, 1500), // claim limit that the last stage exceeds
				Program:            *program,
				TempDir:            *tempDir,
				Progress:           onProgress,
			}
			return bench.Directory(ctx, cfg)
		},
	}
}

// newDirectoryReplica returns the hidden command that "kvtier-bench directory" runs for each replica and
// controls through standard input.
func newDirectoryReplica(stdin io.Reader, stdout io.Writer) *cobra.Command {
	var cfg bench.ReplicaConfig
	cmd := &cobra.Command{
		Use:    "directory-replica",
		Short:  "One process of the directory benchmark",
		Hidden: true,
		Args:   cli.NoArgs,
		RunE:   func(cmd *cobra.Command, _ []string) error { return bench.RunReplica(cmd.Context(), cfg, stdin, stdout) },
	}

	flags := cmd.Flags()
	flags.IntVar(&cfg.Node, "node", 0, "replica `number`")
	flags.StringVar(&cfg.Dir, "dir", "", "`directory` for the Raft log")
	flags.Uint64Var(&cfg.Incarnation, "incarnation", 0, "restart count of the replica")
	flags.Int64Var(&cfg.PriorClaims, "held", 0, "number of claims made before the restart")
	flags.Int64Var(&cfg.MaxClaims, "max-claims", 0, "claim budget")
	return cmd
}
