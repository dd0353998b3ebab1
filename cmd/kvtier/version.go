package main

import (
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
)

// version is set at link time, or else by main from the build information.
var version = "dev"

// moduleVersion returns the version that the go command recorded, as it does for "go install".
func moduleVersion() string {
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Version != "" && info.Main.Version != "(devel)" {
		return info.Main.Version
	}
	return "dev"
}

func newVersion(out *cli.Output) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Print the version of this program",
		Long:    "Print the version of this program. kvtier nodes shows the version that each node runs.",
		Example: "  kvtier version\n  kvtier version -o json",
		Args:    cli.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			platform := runtime.GOOS + "/" + runtime.GOARCH
			if out.IsJSON() {
				return out.JSON(map[string]string{"version": version, "go": runtime.Version(), "platform": platform})
			}
			_, err := fmt.Fprintf(out.W, "kvtier version %s (%s, %s)\n", version, runtime.Version(), platform)
			return err
		},
	}
}
