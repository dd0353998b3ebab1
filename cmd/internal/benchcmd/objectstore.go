package benchcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/tools/harness/report"
)

func objectStoreBenchmark(tempDir *string) benchmark {
	var url string
	return benchmark{
		use: "object-store", short: "Compare loads from an object store with plain downloads",
		long: `Load a prompt of 256 KiB blocks from an object store into the RAM tier. The baselines are a
parallel download of the same packs and, with 30 ms added to every request, one object per
block. The prompt has 256 MiB, or 1 GiB with --full.`,
		bind: func(cmd *cobra.Command) {
			cmd.Flags().StringVar(&url, "object-store", "",
				"`URL` under which to create a temporary prefix (default: a temporary directory)")
		},
		run: func(ctx context.Context, size dataSize, onProgress func(done, total int64)) (report.Report, error) {
			cfg := bench.ObjectStoreConfig{
				URL:      url,
				TempDir:  *tempDir,
				Bytes:    pick[int64](size, 16<<20, 256<<20, 1<<30),
				Rounds:   pick(size, 1, 3, 5),
				Progress: onProgress,
			}
			return bench.ObjectStore(ctx, cfg)
		},
	}
}
