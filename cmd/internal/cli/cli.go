// Package cli holds what all kvtier commands share: argument checks, output formats, configuration
// flags and the connection to a node.
package cli

import (
	"cmp"
	"os"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/server/config"
)

// Version is the program version reported to nodes. Package main sets it at startup.
var Version = "dev"

// ConfigFlags adds the node's settings and --config to cmd. The returned function loads the
// configuration once the flags are parsed; its errors are usage errors.
func ConfigFlags(cmd *cobra.Command) (load func() (*config.Config, error)) {
	config.BindFlags(cmd.Flags())
	file := cmd.Flags().String("config", "", "YAML configuration `file` (env KVTIER_CONFIG)")
	cmd.SetUsageFunc(printGroupedUsage)

	var fromPipe *config.Config // cached result, if the file is a pipe
	return func() (*config.Config, error) {
		if fromPipe != nil {
			return fromPipe, nil
		}

		loader := config.Loader{File: cmp.Or(*file, os.Getenv("KVTIER_CONFIG")), Env: os.Environ(), Flags: cmd.Flags()}
		c, err := loader.Load()
		if err != nil {
			return nil, &UsageError{Err: err}
		}

		// A pipe, as in --config <(...), can be read only once.
		if info, err := os.Stat(loader.File); err == nil && !info.Mode().IsRegular() {
			fromPipe = c
		}
		return c, nil
	}
}
