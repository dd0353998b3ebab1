package benchcmd

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
)

// transferBenchmarks returns the benchmarks that send pages over the network.
func transferBenchmarks(nodeConfig func() harness.NodeConfig, tempDir *string, stderr io.Writer) []benchmark {
	var stream bench.TransferConfig
	return []benchmark{
		migrateBenchmark(nodeConfig, tempDir),
		remoteBenchmark(nodeConfig, tempDir, stderr),
		{
			use: "stream", short: "Compare gRPC page streaming with a checksummed TCP copy",
			bind: func(cmd *cobra.Command) { bindPageBytes(cmd, &stream.PageBytes, 256<<10) },
			run: func(ctx context.Context, size dataSize, onProgress func(done, total int64)) (report.Report, error) {
				stream.Node, stream.TempDir, stream.Progress = nodeConfig(), *tempDir, onProgress
				if err := setTransferSize(&stream, size); err != nil {
					return nil, err
				}
				return bench.Stream(ctx, stream)
			},
		},
	}
}

// remoteBenchmark fetches from a peer on this machine or on another.
func remoteBenchmark(nodeConfig func() harness.NodeConfig, tempDir *string, stderr io.Writer) benchmark {
	var cfg bench.TransferConfig
	var host, from, links string
	var rdma bool
	return benchmark{
		use: "remote", short: "Compare fetching from a peer with a TCP or TLS copy",
		long: `Start two nodes on this machine, and compare fetching pages with a copy over loopback.

To measure a real network instead, run it with --host on one machine, which then serves pages
until it is interrupted, and with --host and --from on another. These nodes use no TLS and
arbitrary ports, and there is no baseline.`,
		bind: func(cmd *cobra.Command) {
			flags := cmd.Flags()
			bindPageBytes(cmd, &cfg.PageBytes, 256<<10)
			flags.BoolVar(&cfg.TLS, "tls", false, "use TLS, and compare with a raw crypto/tls transfer")
			flags.IntVar(&cfg.Connections, "connections", 0,
				"number of connections between the nodes; the baseline uses the same number (default: as a node)")
			flags.StringVar(&host, "host", "", "`ip` of this machine, to measure between two machines")
			flags.StringVar(&from, "from", "", "with --host: the `address` that the serving machine has printed")
			flags.StringVar(&links, "peer-links", "", "with --host: the node's `links`, as for kvtier serve")
			flags.BoolVar(&rdma, "rdma", false, "with --host: use RDMA, as for kvtier serve")
		},
		run: func(ctx context.Context, size dataSize, onProgress func(done, total int64)) (report.Report, error) {
			cfg.Node, cfg.TempDir, cfg.Progress = nodeConfig(), *tempDir, onProgress
			cfg.Node.Args = []string{"--peer-links=" + links, "--rdma=" + strconv.FormatBool(rdma)}
			switch err := setTransferSize(&cfg, size); {
			case err != nil:
				return nil, err
			case cfg.Connections < 0 || cfg.Connections > config.MaxPeerConnections:
				return nil, cli.Usagef("--connections: want 1 to %d", config.MaxPeerConnections)
			case host == "" && (from != "" || links != "" || rdma):
				return nil, cli.Usagef("--from, --peer-links and --rdma need --host")
			case host == "":
				return bench.Remote(ctx, cfg)
			case cfg.TLS:
				return nil, cli.Usagef("--tls cannot be combined with --host")
			case from != "":
				return bench.FetchRemote(ctx, cfg, host, from)
			}

			return nil, bench.ServeRemote(ctx, cfg, host, func(address string) {
				fmt.Fprintf(stderr, "serving; on the other machine, add: --host ITS_IP --from %s\n", address)
			})
		},
	}
}

// bindPageBytes adds the --page-bytes flag.
func bindPageBytes(cmd *cobra.Command, pageBytes *int64, defaultBytes int64) {
	*pageBytes = defaultBytes
	cmd.Flags().Var((*units.Size)(pageBytes), "page-bytes", "page size")
}

// setTransferSize checks the page size of a transfer benchmark, and sets its size.
func setTransferSize(cfg *bench.TransferConfig, size dataSize) error {
	if cfg.PageBytes < 4<<10 || cfg.PageBytes > 64<<20 {
		return cli.Usagef("--page-bytes: want 4KiB to 64MiB")
	}

	cfg.Bytes, cfg.Rounds = pick[int64](size, 64<<20, 512<<20, 2<<30), pick(size, 1, 12, 20)
	return nil
}

// migrateBenchmark measures throughput by migrating one large session repeatedly, and the pause in
// appends by migrating many small ones.
func migrateBenchmark(nodeConfig func() harness.NodeConfig, tempDir *string) benchmark {
	pageBytes := units.Size(256 << 10)
	return benchmark{
		use: "migrate", short: "Measure session migration throughput and pause time",
		bind: func(cmd *cobra.Command) { cmd.Flags().Var(&pageBytes, "page-bytes", "page size") },
		run: func(ctx context.Context, size dataSize, onProgress func(done, total int64)) (report.Report, error) {
			cfg := bench.MigrateConfig{
				PageBytes:         int64(pageBytes),
				Bytes:             pick[int64](size, 32<<20, 512<<20, 2<<30),
				Rounds:            pick(size, 1, 5, 7),
				SmallSessions:     pick(size, 2, 20, 200),
				SmallSessionBytes: 16 << 20,
				Node:              nodeConfig(),
				TempDir:           *tempDir,
				Progress:          onProgress,
			}
			if cfg.PageBytes < 4<<10 || cfg.PageBytes > cfg.SmallSessionBytes {
				return nil, cli.Usagef("--page-bytes: want 4KiB to 16MiB")
			}

			rep, err := bench.Migrate(ctx, cfg)
			if err != nil {
				return nil, err
			}
			return rep, nil
		},
	}
}
