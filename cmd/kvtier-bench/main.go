// Command kvtier-bench runs the benchmarks of the KV-cache tiering service.
//
// It exits with 0 on success, 1 on failure, and 2 for a usage error.
package main

import (
	"os"

	"github.com/kvtier/kvtier/cmd/internal/benchcmd"
	"github.com/kvtier/kvtier/cmd/internal/cli"
)

func main() {
	os.Exit(cli.Run(benchcmd.NewRoot(os.Stdout, os.Stderr), os.Args[1:]))
}
