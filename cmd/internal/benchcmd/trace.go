package benchcmd

import (
	"encoding/json"
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// newTrace returns the hidden command from which "make bench-cluster" reads its requests.
func newTrace(stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:    "trace",
		Short:  "Print a trace or a generated workload as JSON Lines, in time order",
		Hidden: true,
		Args:   cli.NoArgs,
	}
	name := cmd.Flags().String("trace", replay.ChatWorkload, replay.TraceUsage)
	blockTokens := cmd.Flags().Uint32("block-tokens", 0, replay.BlockTokensUsage)

	cmd.RunE = func(*cobra.Command, []string) error {
		trace, err := replay.OpenTrace(*name, 1, int64(*blockTokens))
		if err != nil {
			return &cli.UsageError{Err: err}
		}
		if _, err := trace.ResolveBlockTokens(int64(*blockTokens), stderr); err != nil {
			return &cli.UsageError{Err: err}
		}

		encoder := json.NewEncoder(stdout)
		for _, request := range trace.Requests {
			if err := encoder.Encode(request); err != nil {
				return err
			}
		}
		return nil
	}
	return cmd
}
