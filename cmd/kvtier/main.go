// Command kvtier runs and administers nodes of the KV-cache tiering service.
//
// It exits with 0 on success, 1 on failure, and 2 for a usage or configuration error.
package main

import (
	"os"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

func main() {
	if version == "dev" {
		version = moduleVersion()
	}
	cli.Version = version
	os.Exit(cli.Run(newRoot(os.Stdout, os.Stderr), os.Args[1:]))
}
