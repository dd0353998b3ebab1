// Package benchcmd implements kvtier-bench, and the demo and capacity commands of kvtier. It is the
// only part of the programs that imports the benchmark packages.
package benchcmd

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// Commands returns the demo and capacity commands. They report progress on stderr.
func Commands(out *cli.Output, stderr io.Writer) []*cobra.Command {
	return []*cobra.Command{newDemo(out, stderr), newCapacity(out, stderr)}
}
