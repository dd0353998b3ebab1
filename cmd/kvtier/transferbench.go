package main

import (
	"context"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/paging/units"
	"github.com/spf13/cobra"
)

// transferWorkloads measure pages that travel.
func transferWorkloads(node func() bench.NodeConfig, dir *string) []workload {
	one := func(use, short string, measure func(context.Context, bench.TransferConfig) (*bench.TransferReport, error)) workload {
		pageBytes := units.Size(256 << 10)
		return workload{
			use: use, short: short,
			bind: func(cmd *cobra.Command) { cmd.Flags().Var(&pageBytes, "page-bytes", "bytes of a page") },
			run: func(ctx context.Context, full bool, update func(done, total int64)) (bench.Report, error) {
				cfg := bench.TransferConfig{PageBytes: int64(pageBytes), Bytes: 512 << 20, Rounds: 12, Node: node(), TempDir: *dir, Progress: update}
				if full {
					cfg.Bytes, cfg.Rounds = 2<<30, 20
				}
				if cfg.PageBytes < 4<<10 || cfg.PageBytes > 64<<20 {
					return nil, usagef("--page-bytes: want 4KiB to 64MiB")
				}
				rep, err := measure(ctx, cfg)
				if err != nil {
					return nil, err
				}
				return rep, nil
			},
		}
	}
	return []workload{
		migrateWorkload(node, dir),
		drainWorkload(node, dir),
		one("remote", "Pages of another node through Fetch, against a plain TCP copy that checks them", bench.Remote),
		one("stream", "Pages over the gRPC stream of a client on another machine, against the same", bench.Stream),
	}
}

// migrateWorkload measures sessions that move.
func migrateWorkload(node func() bench.NodeConfig, dir *string) workload {
	pageBytes := units.Size(256 << 10)
	return workload{
		use: "migrate", short: "Sessions that move between nodes, against a plain TCP copy, and how long their appends are held back",
		bind: func(cmd *cobra.Command) { cmd.Flags().Var(&pageBytes, "page-bytes", "bytes of a page") },
		run: func(ctx context.Context, full bool, update func(done, total int64)) (bench.Report, error) {
			cfg := bench.MigrateConfig{
				PageBytes: int64(pageBytes), Bytes: 512 << 20, Rounds: 5, Moves: 20, MoveBytes: 16 << 20, Node: node(), TempDir: *dir, Progress: update,
			}
			if full {
				cfg.Bytes, cfg.Rounds, cfg.Moves = 2<<30, 7, 200
			}
			if cfg.PageBytes < 4<<10 || cfg.PageBytes > cfg.MoveBytes {
				return nil, usagef("--page-bytes: want 4KiB to 16MiB")
			}
			rep, err := bench.Migrate(ctx, cfg)
			if err != nil {
				return nil, err
			}
			return rep, nil
		},
	}
}

// drainWorkload empties a node under load.
func drainWorkload(node func() bench.NodeConfig, dir *string) workload {
	var limit bandwidth
	return workload{
		use: "drain", short: "A node that is emptied under load: failed fetches, bandwidth against its limit, and whether all is elsewhere",
		long: `Three nodes; one has what no other node has, most of it on its disk. It is drained while
a client of another node fetches from it, and stopped. Every byte is then read at the others.

It fails if a fetch of the load failed, a block is lost or a page wrong, or the drain copied
at more than 1.05 times its limit or at less than half of it. --full takes about two minutes
and 40 GiB of disk.`,
		bind: func(cmd *cobra.Command) {
			cmd.Flags().Var(&limit, "max-bandwidth", "most that the drain copies (default 100MiB/s, with --full 200MiB/s)")
		},
		run: func(ctx context.Context, full bool, update func(done, total int64)) (bench.Report, error) {
			cfg := bench.DrainConfig{PageBytes: 256 << 10, Bytes: 1 << 30, Limit: int64(limit), Node: node(), TempDir: *dir, Progress: update}
			if full {
				cfg.Bytes = 10 << 30
			}
			if limit == 0 {
				cfg.Limit = 100 << 20
				if full {
					cfg.Limit = 200 << 20
				}
			}
			if cfg.Limit < 1<<20 {
				return nil, usagef("--max-bandwidth: want at least 1MiB")
			}
			rep, err := bench.Drain(ctx, cfg)
			if err != nil {
				return nil, err
			}
			return rep, nil
		},
	}
}
