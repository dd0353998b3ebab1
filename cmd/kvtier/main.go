// Command kvtier runs, administers and benchmarks nodes of the KV-cache tiering service.
//
// It exits with 0 on success, 1 on failure, and 2 for a usage or configuration error.
package main

import (
	"os"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
)

func main() {
	if version == "dev" {
		version = moduleVersion()
	}
	cli.Version = version
	os.Exit(run(os.Args[1:], os.Stdout, os.Stderr))
}
