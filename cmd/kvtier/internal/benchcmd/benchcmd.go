// Package benchcmd implements the bench, demo and capacity commands. It is the only part of the
// program that imports the benchmark packages.
package benchcmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

// Commands returns the bench, demo and capacity commands. They report progress on stderr.
func Commands(out *cli.Output, stderr io.Writer) []*cobra.Command {
	return []*cobra.Command{newDemo(out, stderr), newBench(out, stderr), newCapacity(out, stderr)}
}
